//! The steps of placement: handling peers' messages and admin commands, creating and evicting replicas, changing voters,
//! and closing unneeded connections.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use synod_core::{Configuration, Slot, Voter};

use super::INCARNATIONS_MAX;
use super::commands::{GREETING_NS, INTERNAL_TIMEOUT_NS, PendingPlacement, check_profiles, version_conflict};
use super::connections::{CHECK_NS, LINGER_NS, mark_needed};
use super::layout::{NODE_IDS_MAX, group_layout, node_layouts};
use super::replicas::Clearance;
use super::voters::{RETRY_NS, TRANSFER_TIMEOUT_NS, await_peer, has_released, on_reached};
use crate::api::limits::{GROUP_ORDERS_MAX, GROUPS_TOLD_MAX};
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, NodeId, Outcome, Overload, Rejection, TransferError};
use crate::api::placement::choice::{choose, first_choice};
use crate::api::placement::{
    GroupLayout, Layout, Move, NodeLayout, PlacementCommand, PlacementError, PlacementOutcome, Policy, Replicas,
};
use crate::api::reads::ReadError;
use crate::codec::wire::Malformed;
use crate::codec::wire::placement::PlacementMessage;
use crate::protocol::log_requests::check_reader_name;
use crate::protocol::texts::ALREADY_MOVING;
use crate::shard::Shard;
use crate::shard::catalog::dynamic_groups::NewReplica;
use crate::shard::catalog::migration::MigrationBody;
use crate::shard::clients::replies::Callback;
use crate::shard::context::Notice;
use crate::shard::context::due::Part;
use crate::shard::context::events::Event;
use crate::shard::group::move_pacer::MovePacer;
use crate::shard::group::{GroupKind, ReplicaPlacement};
use crate::shard::peers::peer::Peer;
use crate::shard::storage::copies::{leaving_nodes, request_holdings};
use crate::shard::storage::cursor_sharing;
use crate::shard::storage::pins::PINS_MAX;
use crate::state::catalog::CatalogCommand;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::{Assignment, Command, Holder, Stage};

impl Shard {
    /// Retries deferred reconciliations, advances replica moves and updates the needed peers. Called on ticks.
    pub(crate) fn step_placement(&mut self) {
        self.catalog.placing.changed.append(&mut self.catalog.placing.deferred);
        self.catalog.start_reads.tick(&self.cx, &self.groups);
        self.step_voters();
        self.step_connections();
        self.catalog.report_room(&self.cx, &self.groups, &mut self.peers, &self.storage);
    }

    /// Sends a message to all voters of a group's catalog, since a learner of the catalog may not know its leader.
    pub(crate) fn send_to_catalog(&mut self, id: GroupId, message: PlacementMessage) {
        let Some((idx, _)) = self.groups.catalog_of(id) else {
            let shard = self.cx.shard_table.catalog_shard(id);
            return self.catalog.mail.forward(id, shard, MigrationBody::ToCatalog(Box::new(message)), &self.cx);
        };
        let knows_voters = !self.groups[idx].replica.members().is_empty();
        for peer in self.peers.replica_peers(&self.groups[idx]) {
            let may_vote = !knows_voters || self.peers.member_id_of(&self.groups[idx], peer).learner_peer().is_none();
            if may_vote {
                self.peers.send_placement(peer, &message);
            }
        }
        self.on_catalog_message(message);
    }

    pub(crate) fn on_placement(&mut self, peer: PeerIdx, body: &[u8]) -> Result<(), Malformed> {
        match PlacementMessage::decode(body)? {
            PlacementMessage::Profile(profile) => self.peers[peer].greeting.profile = Some(profile),
            PlacementMessage::Stays(_) if self.peers[peer].identity().incarnations.len() > INCARNATIONS_MAX => {
                return Err(Malformed("too many replica incarnations"));
            }
            PlacementMessage::Stays(incarnations) => {
                for (uid, incarnation) in incarnations {
                    self.change_peer_replica(peer, uid, |identity| {
                        if incarnation == 0 {
                            identity.incarnations.remove(&uid);
                        } else {
                            identity.incarnations.insert(uid, incarnation);
                        }
                    });
                }
            }
            PlacementMessage::Needs(needs) => self.peers[peer].need.by_peer = needs,
            PlacementMessage::Awaited { uid, readers } => self.on_awaited(peer, uid, readers),
            PlacementMessage::InitialMembers { first_shard, members } => {
                if let Some(initial) = self.catalog.accept_initial_members(first_shard, members, &self.cx) {
                    self.begin_groups_with(first_shard as usize, &initial);
                }
            }
            PlacementMessage::Cursors { uid, updates } => {
                if updates.iter().any(|(name, _)| check_reader_name(name).is_err()) {
                    return Err(Malformed("the name of a reader"));
                }
                if let Some(idx) = self.groups.find_uid(uid) {
                    cursor_sharing::on_updates(&mut self.groups[idx], peer, updates, &mut self.cx, &mut self.peers);
                }
            }
            PlacementMessage::LateStarts { uid, starts } => {
                if let Some(idx) = self.groups.find_uid(uid) {
                    self.on_late_starts(idx, starts);
                }
            }
            PlacementMessage::Stranded(..) => {}
            PlacementMessage::Room(report) => self.peers[peer].room = Some(Box::new(report)),
            PlacementMessage::Reached { uid, chosen } => {
                on_reached(peer, uid, Slot(chosen), &self.cx, &mut self.groups, &self.peers)
            }
            message @ (PlacementMessage::Settled { .. } | PlacementMessage::Wish(_)) => {
                self.on_catalog_message(message)
            }
        }
        Ok(())
    }

    /// Takes a group's listing from the shard of its catalog.
    pub(crate) fn on_listing(&mut self, id: GroupId, listing: Option<(Slot, Assignment)>) {
        if listing.is_none() && self.groups.find(id).is_none() {
            self.writes.forwarding.forget_groups(|other| other == id);
        }
        self.groups.listings.set(id, listing);
        self.catalog.placing.in_use = true;
        self.catalog.placing.schedule(id);
        self.cx.due.mark(Part::Catalog);
    }

    fn step_connections(&mut self) {
        if !self.catalog.placing.in_use || self.cx.now_ns < self.catalog.placing.connections_due_ns {
            return;
        }
        self.catalog.placing.connections_due_ns = self.groups.next_sweep_ns(CHECK_NS, &self.cx);
        let mut needed = vec![false; self.peers.nodes().len()];
        if !self.groups.iter().all(|group| mark_needed(group, &mut needed, &self.peers)) {
            needed.fill(true);
        }
        let holders = self.writes.forwarding.groups().flat_map(|group| self.groups.assigned_nodes(group));
        for node_idx in holders.filter_map(|node| self.peers.nodes().index_of(node)) {
            needed[node_idx] = true;
        }
        for (node_idx, needed) in needed.into_iter().enumerate() {
            self.peers.set_needed(node_idx, needed);
        }
        for peer in self.peers.iter_mut() {
            if peer.need.by_this_shard || peer.need.by_peer {
                peer.need.last_ns = self.cx.now_ns;
            } else if let Some(connection) = peer.connection
                && peer.need.last_ns + LINGER_NS <= self.cx.now_ns
            {
                self.cx.notices.push(Notice::Close(connection));
            }
        }
        for number in self.cx.shard_map.catalogs(self.cx.shard) {
            self.update_catalog_sources(self.groups.catalog(number).expect("the catalog is on this shard"));
        }
    }

    /// Points a catalog's learners at its voters. The initial members are in no log, so the leader also writes them as
    /// a configuration, for nodes that join later.
    fn update_catalog_sources(&mut self, idx: GroupIdx) {
        let configuration = self.groups[idx].replica.configuration();
        let voters = configuration.voters.iter().filter_map(|voter| self.peers.peer_on(&self.groups[idx], voter.node));
        // A peer that needs a connection to this node may be a newer voter.
        let dialers = self.peers.indexes().filter(|peer| {
            let peer = &self.peers[*peer];
            peer.is_up() && peer.need.by_peer && !peer.need.by_this_shard
        });
        let is_voter_up = voters.clone().any(|peer| self.peers[peer].is_up());
        let sources = if is_voter_up {
            voters.chain(dialers).map(|peer| self.peers[peer].node_idx).collect()
        } else {
            Vec::new()
        };
        let unchanged = configuration
            .resize(configuration.phase_2)
            .filter(|next| next.version == 1 && self.peers.has_quorums(&self.groups[idx], next, &self.cx));
        let group = &mut self.groups[idx];
        group.replica.learn_only_from(sources);
        if let Some(unchanged) = unchanged
            && group.replica.leads()
            && !self.leadership.has_change(group.idx)
            && self.writes[group.idx].open().is_empty()
        {
            self.reconfigure(idx, unchanged);
        }
    }

    /// The nodes, and up to `count` groups from id `from` on, in the catalog of group `key`.
    pub(crate) fn layout(&self, key: GroupId, from: GroupId, count: usize) -> Layout {
        let (idx, catalog) = self.groups.catalog_of(key).expect("routed to the catalog's shard");
        let map = self.cx.shard_map;
        let number = self.cx.shard_map.catalog(key);
        let static_ids = (from.max(1)..=map.groups).filter(|id| map.catalog(*id) == number);
        let ids = static_ids.chain(catalog.ids_from(from)).take(count.min(GROUPS_TOLD_MAX));
        let mut node_ids = 0;
        let fits = |layout: &GroupLayout| {
            node_ids += layout.nodes.len() + layout.leaving.len();
            node_ids <= NODE_IDS_MAX
        };
        let page = Vec::from_iter(
            ids.map(|id| group_layout(catalog, id, &self.cx, &self.groups, &self.peers)).take_while(fits),
        );
        // A caller that locates one group plans no move.
        let listed = if count > 1 { &page[..] } else { &[] }.iter().map(|layout| layout.group);
        Layout {
            room: self.catalog.placing.room_map(idx, listed, &self.cx, &self.groups, &self.peers),
            directories: map.first_shards,
            nodes: node_layouts(idx, &self.cx, &self.groups, &self.peers, &self.storage),
            groups: page,
        }
    }

    /// Proposes a command, in pieces, to a catalog or a group. `reply` gets the outcome of the last piece.
    pub(crate) fn propose_command(
        &mut self,
        idx: GroupIdx,
        command: &Command,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        self.propose_command_with(idx, command, None, reply)
    }

    fn propose_command_with(
        &mut self,
        idx: GroupIdx,
        command: &Command,
        token: Option<u64>,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        let pieces = command.pieces();
        let (last, others) = pieces.split_last().expect("a command has bytes");
        for piece in others {
            self.propose_catalog_command(idx, CatalogCommand::Piece(*piece), drop)?;
        }
        self.propose_catalog_command_with(idx, CatalogCommand::Piece(*last), token, reply)
    }

    /// Executes an admin command, if this node leads the responsible catalog.
    pub(crate) fn execute_placement(
        &mut self,
        request: &PlacementCommand,
        deadline_ns: u64,
        reply: Callback<PlacementOutcome>,
    ) {
        self.execute_placement_with(request, None, deadline_ns, reply);
    }

    /// Executes an admin command with a client's idempotency token.
    pub(crate) fn execute_placement_with(
        &mut self,
        request: &PlacementCommand,
        token: Option<u64>,
        deadline_ns: u64,
        reply: Callback<PlacementOutcome>,
    ) {
        match self.command_for(request, None) {
            Ok((idx, command)) => self.submit_placement(idx, command, token, deadline_ns, reply),
            Err(error) => reply(Err(error)),
        }
    }

    /// Handles a replica's message to the catalog's leader. The sender retries until it sees the effect.
    fn on_catalog_message(&mut self, message: PlacementMessage) {
        let validated = match message {
            PlacementMessage::Wish(wish) => self.command_for(&PlacementCommand::Move(wish), Some(Policy::Pinned)).ok(),
            PlacementMessage::Settled { id, version } => {
                let Ok(idx) = self.led_catalog_idx(id) else { return };
                let Some(assignment) = self.groups[idx].apply.catalog.assignment(id) else { return };
                if assignment.stage == Stage::Settled || self.catalog.placing.has_command_for(id) {
                    return;
                }
                Some((idx, Command::Settle { id, version }))
            }
            _ => None,
        };
        if let Some((idx, command)) = validated {
            self.submit_placement(idx, command, None, self.cx.now_ns + INTERNAL_TIMEOUT_NS, Box::new(drop));
        }
    }

    /// Proposes a validated placement command, and tracks it until it has an outcome.
    fn submit_placement(
        &mut self,
        catalog: GroupIdx,
        command: Command,
        token: Option<u64>,
        deadline_ns: u64,
        reply: Callback<PlacementOutcome>,
    ) {
        let outcome = Arc::new(OnceLock::new());
        let cell = Arc::clone(&outcome);
        let on_outcome = move |result| cell.set(result).expect("a proposal has one outcome");
        match self.propose_command_with(catalog, &command, token, on_outcome) {
            Ok(()) => {
                let pending = PendingPlacement { catalog, command, outcome, deadline_ns, reply };
                let is_first = |id| !self.catalog.placing.has_command_for(id);
                debug_assert!(pending.group().is_none_or(is_first), "one command per group is in flight");
                self.catalog.placing.commands.pending.push(pending);
                self.cx.due.mark(Part::Catalog);
            }
            Err(rejection) => reply(Err(rejection.into())),
        }
    }

    /// The index of the catalog of group `key`, if it accepts a command on this node now.
    fn led_catalog_idx(&self, key: GroupId) -> Result<GroupIdx, Rejection> {
        let (idx, _) = self.groups.catalog_of(key).ok_or(Rejection::UnknownGroup)?;
        let releases_entries = false;
        self.writes.admit_command(&self.groups[idx], releases_entries, &self.cx, &self.peers, &self.storage)?;
        if self.catalog.placing.commands.pending.len() >= GROUP_ORDERS_MAX {
            return Err(Overload::Group.rejection());
        }
        Ok(idx)
    }

    /// Validates a placement request and chooses nodes for it. Returns the catalog's index and the command to propose.
    fn command_for(
        &mut self,
        request: &PlacementCommand,
        policy: Option<Policy>,
    ) -> Result<(GroupIdx, Command), PlacementError> {
        let idx = self.led_catalog_idx(request.key())?;
        let is_awaited = |peer: &Peer| {
            peer.is_up()
                && peer.greeting.profile.is_none()
                && self.cx.now_ns < peer.greeting.profile_requested_ns + GREETING_NS
        };
        if self.groups[idx].apply.catalog.placements().is_none()
            && self.peers.counterparts(&self.groups[idx]).any(is_awaited)
        {
            return Err(Overload::Wait.rejection().into());
        }
        self.catalog.refresh_usage(idx, &self.groups);
        let mut nodes = node_layouts(idx, &self.cx, &self.groups, &self.peers, &self.storage);
        self.catalog.mark_crowded(idx, &mut nodes, &self.cx, &self.groups, &self.peers);
        let command = self.check_placement(idx, &nodes, request, policy).map_err(PlacementError::Refused)?;
        if let Command::Create { nodes: chosen, .. } | Command::Set { nodes: chosen, .. } = &command {
            for node in nodes.into_iter().filter(|layout| layout.up && chosen.contains(&layout.node)) {
                self.register_in_catalog(idx, node);
            }
            self.catalog.placing.commands.usage.entry(idx).or_default().counts.add(chosen.iter().copied());
        }
        Ok((idx, command))
    }

    /// Records a node's replica id and zone in the catalog, unless they are already recorded or in flight.
    fn register_in_catalog(&mut self, idx: GroupIdx, NodeLayout { node, zone, .. }: NodeLayout) {
        let group = &self.groups[idx];
        let peer = self.peers.peer_on(group, node).map(|peer| &self.peers[peer]);
        let replica = peer
            .map_or(&self.catalog.dynamic.factory.replica_ids, |peer| &peer.identity().replica_ids)
            .of(group.ids.home);
        let known = group.apply.catalog.placements().and_then(|placements| placements.nodes.get(&node));
        let is_known = known.is_some_and(|known| known.replica == replica && known.zone == zone);
        let command = Command::Node { node, replica, zone };
        let pending = &self.catalog.placing.commands.pending;
        if !is_known && !pending.iter().any(|other| other.catalog == idx && other.command == command) {
            self.submit_placement(idx, command, None, self.cx.now_ns + INTERNAL_TIMEOUT_NS, Box::new(drop));
        }
    }

    fn check_placement(
        &self,
        idx: GroupIdx,
        nodes: &[NodeLayout],
        request: &PlacementCommand,
        policy: Option<Policy>,
    ) -> Result<Command, String> {
        let id = request.key();
        let catalog = &self.groups[idx].apply.catalog;
        check_profiles(idx, catalog, request, &self.cx, &self.groups, &self.peers)?;
        let is_unknown = |node| nodes.iter().all(|layout| layout.node != node);
        let replicas = match request {
            PlacementCommand::Drain { node, .. } | PlacementCommand::DrainBeside { node, .. } if is_unknown(*node) => {
                return Err(format!("there is no node {node}: see `synod status --placement`"));
            }
            &PlacementCommand::Drain { node, drained, .. } => return Ok(Command::Drain { node, drained }),
            PlacementCommand::DrainBeside { node, drained, .. } => {
                return self.catalog.check_drain(idx, nodes, *node, drained);
            }
            PlacementCommand::Create { replicas, .. } | PlacementCommand::Place { replicas, .. } => replicas,
            PlacementCommand::Move(Move { nodes, .. }) => &Replicas::Nodes(nodes.clone()),
        };
        let usage = &self.catalog.placing.commands.usage[&idx];
        let is_new = matches!(request, PlacementCommand::Create { .. });
        self.catalog.check_group(catalog, usage, id, is_new, &self.cx)?;
        let mut nodes = nodes.to_vec();
        let first = first_choice(self.cx.shard_map.catalog(id), replicas.copies(), nodes.len());
        nodes.rotate_left(first);
        if let PlacementCommand::Create { phase_2, .. } = *request {
            let nodes = choose(&nodes, &usage.counts, (&[], phase_2), replicas)?;
            return Ok(Command::Create { id, phase_2, policy: replicas.policy(), nodes });
        }
        let current = group_layout(catalog, id, &self.cx, &self.groups, &self.peers);
        let (policy, replaces) = match request {
            PlacementCommand::Move(Move { version, .. }) if *version != current.version => {
                return Err(version_conflict(id));
            }
            PlacementCommand::Place { force, .. } => (replicas.policy(), *force),
            _ => {
                let drains = nodes.iter().any(|layout| layout.drained && current.nodes.contains(&layout.node));
                (policy.or(current.policy).unwrap_or(Policy::Free), drains)
            }
        };
        if current.moving && !replaces {
            return Err(format!("group {id} {ALREADY_MOVING}: wait for that, or replace the move (`--force`)"));
        }
        // Only a node with a replica knows the group's quorum sizes.
        let phase_2 = self.groups.find(id).map_or(0, |idx| self.groups[idx].replica.configuration().phase_2);
        let holders: Vec<NodeId> =
            catalog.assignment(id).map_or(current.nodes, |placed| placed.holders().map(|holder| holder.node).collect());
        let room = self.catalog.placing.room_map(idx, [id].into_iter(), &self.cx, &self.groups, &self.peers);
        let shortage = |node| if holders.contains(&node) { None } else { room.shortage(id, node) };
        let chosen = choose(&nodes, &usage.counts, (&holders, phase_2), replicas)?;
        let nodes = match chosen.iter().find_map(|node| shortage(*node)) {
            None => chosen,
            Some(first) => {
                nodes.retain(|layout| shortage(layout.node).is_none());
                choose(&nodes, &usage.counts, (&holders, phase_2), replicas)
                    .map_err(|_| format!("group {id} cannot move: {first}"))?
            }
        };
        Ok(Command::Set { id, version: current.version, policy, nodes })
    }

    /// Creates or deletes replicas of the groups whose placement changed. Called once per event loop turn.
    pub(crate) fn reconcile_replicas(&mut self) {
        while let Some(id) = self.catalog.placing.changed.pop_first() {
            let is_published = self.catalog.publish(id, &self.cx, &self.groups, &self.catch_up);
            if !self.reconcile_replica(id) || !is_published {
                self.catalog.placing.deferred.insert(id);
            }
        }
        if let Some(write) = self.catalog.placing.roster_writer.start(self.catalog.migrations.write_meta.as_ref()) {
            self.catch_up.store_ops().push(write);
        }
    }

    /// Makes one group's local replica match the catalog. Returns false if it must be retried.
    fn reconcile_replica(&mut self, id: GroupId) -> bool {
        let Some((slot, assignment)) = self.groups.listing_of(id) else { return true };
        let assignment = match self.catalog.request_clearance(id, slot, assignment, &self.cx, &mut self.storage) {
            Clearance::Now => assignment.clone(),
            Clearance::Later => return false,
            Clearance::Never => return true,
        };
        let incarnation = assignment.incarnation_of(self.cx.node);
        if let Some(idx) = self.groups.find(id) {
            let group = &self.groups[idx];
            if group.kind != GroupKind::from_creation_slot(slot) {
                return false;
            }
            if incarnation == Some(group.incarnation) {
                self.assign(idx, assignment);
                return true;
            }
            if !self.cx.started || !self.catalog.may_evict(idx, &self.groups, &mut self.storage) {
                return false;
            }
            self.evict(idx);
        }
        let Some(incarnation) = incarnation else { return true };
        if !self.cx.started {
            return false;
        }
        self.create_replica(NewReplica { id, slot, incarnation }, assignment);
        true
    }

    fn create_replica(&mut self, replica: NewReplica, assignment: Assignment) {
        let NewReplica { id, slot, incarnation } = replica;
        let Some(machine) = self.catalog.claim_machine(id, slot, &mut self.cx) else { return };
        // The catalog's slot enters the WAL before the replica's first record, so recovery knows the replica.
        if let Some((catalog_idx, _)) = self.groups.catalog_of(id) {
            self.storage.wal.persist_applied_slot(&self.groups[catalog_idx]);
        }
        if incarnation > 0 {
            let uid = self.cx.config.uid_of_group(id, slot);
            self.storage.wal.persist_incarnation(uid, incarnation);
            self.peers.broadcast_placement(&PlacementMessage::Stays(vec![(uid, incarnation)]));
        }
        let idx = self.catalog.add_group(replica, machine, &self.cx, &mut self.groups, &self.storage);
        self.leadership.add_group(&self.groups[idx], &self.cx.config);
        self.storage.wal.push_summary(&self.groups[idx]);
        self.assign(idx, assignment);
        self.start_group(idx);
    }

    /// Updates a replica with its group's assigned nodes.
    pub(crate) fn assign(&mut self, idx: GroupIdx, assignment: Assignment) {
        let group = &mut self.groups[idx];
        let config = &self.cx.config;
        let first = assignment.wanted.iter().map(|holder| holder.node).find(|node| !config.is_witness(*node));
        let preferred = config.preferred_leader.filter(|node| assignment.wants(*node)).or(first);
        self.leadership.prefer(idx, preferred.unwrap_or(0));
        if group.placed.is_none() {
            let campaigns_early = self.leadership.preferred(idx) == self.cx.node && group.incarnation == 0;
            self.leadership.campaign_early(idx, campaigns_early);
        }
        if assignment.stage != Stage::Settled {
            self.catalog.placing.moving.insert(idx);
        }
        let is_dropping = assignment.wanted.is_empty();
        if group.placed.as_ref().is_none_or(|placed| placed.assignment != assignment) {
            group.placed = Some(Box::new(ReplicaPlacement {
                assignment,
                due_ns: 0,
                goal: None,
                caught_up: Vec::new(),
                transfer_attempted: false,
                released_ns: BTreeMap::new(),
                pacer: MovePacer::default(),
            }));
        }
        if is_dropping && !group.dropping {
            group.dropping = true;
            self.writes.reject_open(idx, Rejection::GroupDropped);
        }
        let sources: Vec<usize> =
            self.peers.replica_peers(&self.groups[idx]).into_iter().map(|peer| self.peers[peer].node_idx).collect();
        for node_idx in &sources {
            self.peers.set_needed(*node_idx, true);
        }
        self.groups[idx].replica.learn_only_from(sources);
        if self.groups[idx].replica.leads() {
            self.leadership.track_unpreferred(idx, &self.cx);
        }
    }

    /// Deletes this node's replica of a group that has moved away or was dropped.
    fn evict(&mut self, idx: GroupIdx) {
        let id = self.groups[idx].ids.id;
        self.end_own_removal(idx);
        let group = &mut self.groups[idx];
        group.forget_cursors(&mut self.cx);
        // After a WAL reset, the node replays the catalog's past evictions. These must not delete current data.
        let owns_data = group.apply.next_index > 1 || group.kind != GroupKind::Static;
        if owns_data {
            self.catalog.delete_machine_data(group);
        }
        if let GroupKind::Dynamic(slot) = group.kind {
            self.catalog.dynamic.unregister_moved(group, slot);
        }
        let is_dropped = self.groups.assignment_of(id).is_some_and(|assignment| assignment.wanted.is_empty());
        tracing::info!(group = id, is_dropped, "replica removed from this node");
        // Queries need a replica, but readers of the log continue at the leader.
        self.fail_group_index_reads(idx, &ReadError::UnknownGroup(id));
        let read = if is_dropped { ReadError::UnknownGroup(id) } else { ReadError::Moving };
        self.remove_group(idx, TransferError::UnknownGroup(id), MembershipError::Unknown, &read);
        self.cx.emit_event(if is_dropped { Event::GroupDropped { group: id } } else { Event::GroupLeft { group: id } });
    }

    fn step_voters(&mut self) {
        let mut moving = std::mem::take(&mut self.catalog.placing.moving);
        moving.retain(|idx| {
            let placed = self.groups[*idx].placed.as_ref().filter(|placed| placed.assignment.stage != Stage::Settled);
            let Some(placed) = placed else { return false };
            if placed.due_ns <= self.cx.now_ns && !self.cx.stopping {
                self.step_move(*idx);
            }
            true
        });
        self.catalog.placing.moving = moving;
    }

    fn step_move(&mut self, idx: GroupIdx) {
        let version = self.groups[idx].placed().assignment.version;
        let is_dropping = self.groups[idx].placed().assignment.wanted.is_empty();
        let group = &self.groups[idx];
        let configuration = group.replica.configuration();
        let followed = group.apply.catalog.followed();
        if is_dropping && configuration.is_end() {
            return self.report_move_done(idx);
        }
        // The versions of the node assignment that earlier leaders proposed must be applied first.
        if group.replica.epoch().is_none() || group.has_chosen_slots || self.leadership.transfer(idx).is_some() {
            return;
        }
        if is_dropping {
            if group.is_ready_to_end() {
                self.reconfigure(idx, configuration.end());
            }
        } else if followed < version {
            self.propose_command(idx, &Command::Follow { version }, drop).ok();
            self.groups[idx].placed().due_ns = self.cx.now_ns + RETRY_NS;
        } else if followed == version {
            self.step_towards_target(idx);
        }
    }

    /// Takes one step of a replica move, towards the voters that the catalog specifies.
    fn step_towards_target(&mut self, idx: GroupIdx) {
        let assignment = self.groups[idx].placed().assignment.clone();
        let ready = self.poll_wanted_nodes(idx, &assignment);
        let current = self.groups[idx].replica.configuration();
        let joining: Vec<&Holder> =
            assignment.wanted.iter().filter(|holder| current.voter_on(holder.node).is_none()).collect();
        let leaving: Vec<&Voter> = current.voters.iter().filter(|voter| !assignment.wants(voter.node)).collect();
        if joining.is_empty() && leaving.is_empty() {
            return self.report_move_if_done(idx, &assignment, &ready);
        }
        let Some(next) = self.next_configuration(idx, &assignment, &joining, leaving, &ready) else { return };
        let version = current.version;
        if !self.groups[idx].placed().pacer.allows_change(version, self.cx.now_ns) {
            return;
        }
        // A leadership transfer is faster than the election after a leader removes itself.
        let removes_leader = next.voter_on(self.cx.node).is_none();
        if removes_leader && self.try_transfer_once(idx, &assignment) {
            return;
        }
        self.groups[idx].placed().pacer.on_change(version, self.cx.now_ns);
        self.reconfigure(idx, next);
    }

    /// Returns this node and the wanted nodes whose replicas have caught up. Asks the other replicas to catch up.
    fn poll_wanted_nodes(&mut self, idx: GroupIdx, assignment: &Assignment) -> Vec<NodeId> {
        let mut ready = vec![self.cx.node];
        for node in assignment.wanted.iter().map(|holder| holder.node) {
            let Some(peer) = self.peers.peer_on(&self.groups[idx], node) else { continue };
            if self.groups[idx].placed().caught_up.contains(&peer)
                && self.peers.is_current_incarnation(&self.groups[idx], peer)
            {
                ready.push(node);
            } else {
                await_peer(&mut self.groups[idx], peer, &self.cx, &mut self.peers);
            }
        }
        ready
    }

    /// Reports a move as done once the old replicas may be deleted. The voters already match the assignment.
    fn report_move_if_done(&mut self, idx: GroupIdx, assignment: &Assignment, ready: &[NodeId]) {
        let mut is_done = self.releases_leaving_copies(idx);
        for node in assignment.wanted.iter().map(|holder| holder.node).filter(|node| *node != self.cx.node) {
            let peer = if ready.contains(&node) { self.peers.peer_on(&self.groups[idx], node) } else { None };
            is_done &= peer.is_some_and(|peer| has_released(&mut self.groups[idx], peer, &self.cx, &mut self.peers));
        }
        let group = &self.groups[idx];
        if is_done && !group.lacks_state() && group.replica.low() > group.replica.configured_at() {
            self.report_move_done(idx);
        }
    }

    /// Whether the rule lets the leaving replicas go, as far as this replica is concerned. If not, asks for their reports.
    fn releases_leaving_copies(&mut self, idx: GroupIdx) -> bool {
        let Self { cx, groups, peers, storage, .. } = self;
        let group = &groups[idx];
        let is_current =
            group.placed.as_ref().is_some_and(|placed| placed.assignment.version >= group.apply.catalog.followed());
        // A stale catalog does not show who leaves. Node 0 never reports, so it counts as having everything.
        let leaving = if is_current { leaving_nodes(group, cx, peers) } else { vec![0] };
        let Some(needed) = storage.repairs.needed_copy(group, &leaving, cx) else { return true };
        if let Some(peer) = peers.peer_on(group, needed.node) {
            request_holdings(group, peer, peers);
        }
        false
    }

    /// The first change of one voter that advances a move and keeps the quorums reachable. Only `ready` nodes join.
    fn next_configuration(
        &self,
        idx: GroupIdx,
        assignment: &Assignment,
        joining: &[&Holder],
        mut leaving: Vec<&Voter>,
        ready: &[NodeId],
    ) -> Option<Configuration> {
        let Self { cx, groups, peers, .. } = self;
        let group = &groups[idx];
        let current = group.replica.configuration();
        // Remove unreachable voters first, and the leader last.
        leaving.sort_by_key(|voter| (voter.node == cx.node, peers.is_up(voter.node, cx)));
        let mut steps = Vec::new();
        let promotable = joining.iter().filter(|holder| ready.contains(&holder.node));
        for peer in promotable.filter_map(|holder| peers.peer_on(group, holder.node)) {
            let node = peers[peer].node;
            let replica = peers.replica_of(group, peer);
            steps.extend(leaving.iter().filter_map(|old| current.exchange(old.node, node, replica)));
            steps.extend(current.add(node, replica));
        }
        // Never drop below both the old and the new replica count. But a witness may have to leave to make room for
        // another.
        let has_surplus = current.voters.len() > assignment.wanted.len();
        for old in &leaving {
            if joining.is_empty() || (old.is_witness() && has_surplus) {
                steps.extend(current.remove(old.node));
            }
        }
        steps.into_iter().find(|next| peers.has_quorums(group, next, cx))
    }

    /// Tries, once per assignment, to transfer the leadership to a wanted node. Returns whether a transfer has begun.
    fn try_transfer_once(&mut self, idx: GroupIdx, assignment: &Assignment) -> bool {
        let Self { cx, groups, peers, leadership, .. } = self;
        let placed = groups[idx].placed();
        if placed.transfer_attempted {
            return false;
        }
        placed.transfer_attempted = true;
        for holder in &assignment.wanted {
            if leadership.begin_transfer(idx, holder.node, TRANSFER_TIMEOUT_NS, cx, groups, peers).is_ok() {
                return true;
            }
        }
        false
    }

    /// Proposes a configuration. A rejection is ignored: the callers retry on ticks.
    pub(crate) fn reconfigure(&mut self, idx: GroupIdx, next: Configuration) {
        self.step_replica(idx, |replica, out| {
            replica.reconfigure(next, out);
        });
    }

    fn report_move_done(&mut self, idx: GroupIdx) {
        self.groups[idx].placed().due_ns = self.cx.now_ns + 4 * RETRY_NS;
        let id = self.groups[idx].ids.id;
        let version = self.groups[idx].placed().assignment.version;
        self.send_to_catalog(id, PlacementMessage::Settled { id, version });
    }

    /// Handles a leader's request to catch up. Reports this replica's commit index once it has its state and all
    /// readers' cursors. A voter's report also says that it needs no leaving replica's copy.
    fn on_awaited(&mut self, peer: PeerIdx, uid: u128, mut cursors: Vec<(String, u64)>) {
        let Some(idx) = self.groups.find_uid(uid) else { return };
        // Holes do not keep a replica from voting. But a leader of release 0.1.3 asks only once.
        let is_asked_again = !self.groups[idx].replica.votes() && self.peers[peer].greeting.knows_holes;
        let may_report = is_asked_again || self.releases_leaving_copies(idx);
        let group = &self.groups[idx];
        let id = group.ids.id;
        let chosen = group.replica.log().chosen();
        cursors.truncate(if self.cx.is_witness() { 0 } else { PINS_MAX });
        // No new cursor can precede a truncation.
        for (_, index) in &mut cursors {
            *index = group.apply.control().first_index().max(*index);
        }
        let has_state = !group.lacks_state() && !group.checkpoints.is_restore_pending();
        let is_complete = group.has_cursors(&cursors) && has_state && group.missing_requests().is_none() && may_report;
        cursors.retain(|(name, index)| group.cursor_is_behind(name, *index));
        // Unless it is known to be catching up, the replica may be polling a peer that has nothing new.
        if self.catch_up.is_current(group) {
            let leader = self.peers.member_id_of(&self.groups[idx], peer);
            self.redirect_learner(idx, leader);
        }
        if is_complete {
            self.peers.send_placement(peer, &PlacementMessage::Reached { uid, chosen: chosen.0 });
        }
        for (name, index) in cursors {
            self.catalog.placing.cursor_updates.push((id, uid, name, Some(index)));
        }
    }
}

//! Steps that drive a replica or span many parts: placement commands, and the replica moves that follow them.

use std::sync::{Arc, OnceLock};

use synod_core::planted::{Bug, is};
use synod_core::{Configuration, Slot, Voter};

use super::commands::{GREETING_NS, INTERNAL_TIMEOUT_NS, PendingPlacement, check_releases, version_conflict};
use super::connections::{CHECK_NS, LINGER_NS, mark_needed};
use super::layout::{NODE_IDS_MAX, group_layout, node_layouts};

use super::voters::{RETRY_NS, TRANSFER_TIMEOUT_NS, await_peer, on_reached};
use super::{INCARNATIONS_MAX, ReplicaPlacement};
use crate::api::limits::GROUPS_TOLD_MAX;
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, NodeId, Outcome, Overload, Rejection, TransferError};
use crate::api::placement::choice::choose;
use crate::api::placement::{
    GroupLayout, Layout, Move, NodeLayout, Order, PlacementError, PlacementOutcome, Policy, Replicas,
};
use crate::api::reads::ReadError;
use crate::client::texts::ALREADY_MOVING;
use crate::codec::wire::Malformed;
use crate::codec::wire::placement::PlacementMessage;
use crate::shard::Shard;
use crate::shard::context::events::Event;
use crate::shard::group::{GroupIds, GroupKind};
use crate::shard::leadership::elections::early_tries;
use crate::shard::peers::peer::Peer;
use crate::shard::request::{Callback, Notice};
use crate::shard::storage::pins::PINS_MAX;
use crate::state::catalog;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Command, Holder, Stage};

impl Shard {
    /// Called on ticks.
    pub(crate) fn step_placement(&mut self) {
        self.catalog.placing.changed.append(&mut self.catalog.placing.deferred);
        self.step_voters();
        self.step_connections();
    }

    /// Sends a message to all voters of a group's catalog, since a learner of the catalog may not know its leader.
    pub(crate) fn send_to_catalog(&mut self, id: GroupId, message: PlacementMessage) {
        let Some((place, _)) = self.groups.catalog_of(id) else { return };
        let knows_voters = !self.groups[place].replica.members().is_empty();
        for peer in self.peers.replica_peers(&self.groups[place]) {
            if !knows_voters || self.peers.member_id_of(&self.groups[place], peer).learner_peer().is_none() {
                self.peers.send_placement(peer, &message, &self.cx);
            }
        }
        self.on_catalog_message(message);
    }

    pub(crate) fn on_placement(&mut self, peer: usize, body: &[u8]) -> Result<(), Malformed> {
        match PlacementMessage::decode(body)? {
            PlacementMessage::Profile(profile) => self.peers[peer].profile = Some(profile),
            PlacementMessage::Stays(_) if self.peers[peer].incarnations.len() > INCARNATIONS_MAX => {
                return Err(Malformed("more stays than there can be"));
            }
            PlacementMessage::Stays(stays) => {
                for (uid, stay) in stays {
                    self.change_peer_replica(peer, uid, |peer| {
                        if stay == 0 {
                            peer.incarnations.remove(&uid)
                        } else {
                            peer.incarnations.insert(uid, stay)
                        };
                    });
                }
            }
            PlacementMessage::Needs(needs) => self.peers[peer].needed_by_peer = needs,
            PlacementMessage::Awaited { uid, readers } => self.on_awaited(peer, uid, readers),
            PlacementMessage::Reached { uid, chosen } => {
                on_reached(peer, uid, Slot(chosen), &mut self.groups, &self.peers)
            }
            message @ (PlacementMessage::Settled { .. } | PlacementMessage::Wish(_)) => {
                self.on_catalog_message(message)
            }
        }
        Ok(())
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
        let holders = self.writes.forwarding().groups().flat_map(|group| self.groups.assigned_nodes(group));
        holders.filter_map(|node| self.peers.nodes().index_of(node)).for_each(|place| needed[place] = true);
        needed.into_iter().enumerate().for_each(|(place, needed)| self.peers.set_needed(place, needed, &self.cx));
        for peer in self.peers.iter_mut() {
            if peer.needed || peer.needed_by_peer {
                peer.needed_ns = self.cx.now_ns;
            } else if let Some(connection) = peer.connection.filter(|_| peer.needed_ns + LINGER_NS <= self.cx.now_ns) {
                self.cx.notices.push(Notice::Close(connection));
            }
        }
        for number in self.cx.shard_map.catalogs(self.cx.shard) {
            self.update_catalog_sources(self.groups.catalog(number).expect("it is one of this shard's"));
        }
    }

    /// Points a catalog's learners at its voters. The initial members are in no log, so the leader also writes them as
    /// a configuration, for nodes that join later.
    fn update_catalog_sources(&mut self, idx: GroupIdx) {
        let configuration = self.groups[idx].replica.configuration();
        let voters = configuration.voters.iter().filter_map(|voter| self.peers.peer_on(&self.groups[idx], voter.node));
        // A peer that needs this node may be a newer voter.
        let callers = (0..self.peers.len()).filter(|peer| {
            let peer = &self.peers[*peer];
            peer.is_up() && peer.needed_by_peer && !peer.needed
        });
        let is_any_up = voters.clone().any(|peer| self.peers[peer].is_up());
        let sources = voters.chain(callers).filter(|_| is_any_up).map(|peer| self.peers[peer].node_idx).collect();
        let same = configuration
            .resize(configuration.phase_2)
            .filter(|next| next.version == 1 && self.peers.has_quorums(&self.groups[idx], next, &self.cx));
        let group = &mut self.groups[idx];
        group.replica.learn_only_from(sources);
        if let Some(same) =
            same.filter(|_| group.replica.leads() && group.change.is_none() && group.proposals.open().is_empty())
        {
            self.reconfigure(idx, same);
        }
    }

    /// The nodes, and up to `count` groups from id `from` on, in the catalog of group `key`.
    pub(crate) fn layout(&self, key: GroupId, from: GroupId, count: usize) -> Layout {
        let (place, directory) = self.groups.catalog_of(key).expect("it was sent to the directory's shard");
        let (map, number) = (self.cx.shard_map, self.cx.shard_map.catalog(key));
        let configured = (from.max(1)..=map.groups).filter(|id| map.catalog(*id) == number);
        let ids = configured.chain(directory.ids_from(from)).take(count.min(GROUPS_TOLD_MAX));
        let mut named = 0;
        let fits = |of: &GroupLayout| {
            named += of.nodes.len() + of.leaving.len();
            named <= NODE_IDS_MAX
        };
        let page =
            ids.map(|id| group_layout(directory, id, &self.cx, &self.groups, &self.peers)).take_while(fits).collect();
        Layout {
            directories: map.first_shards,
            nodes: node_layouts(place, &self.cx, &self.groups, &self.peers, &self.storage),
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
        others
            .iter()
            .try_for_each(|piece| self.propose_catalog_command(idx, catalog::CatalogCommand::Piece(*piece), drop))?;
        self.propose_catalog_command_with(idx, catalog::CatalogCommand::Piece(*last), token, reply)
    }

    /// Executes an admin command, if this node leads the responsible catalog.
    pub(crate) fn execute_placement(&mut self, order: &Order, until_ns: u64, reply: Callback<PlacementOutcome>) {
        self.execute_placement_with(order, None, until_ns, reply);
    }

    /// Executes an admin command with a client's idempotency token.
    pub(crate) fn execute_placement_with(
        &mut self,
        order: &Order,
        token: Option<u64>,
        until_ns: u64,
        reply: Callback<PlacementOutcome>,
    ) {
        match self.command_for(order, None) {
            Ok((directory, command)) => self.submit_placement(directory, command, token, until_ns, reply),
            Err(error) => reply(Err(error)),
        }
    }

    /// Handles a group leader's message to the catalog's leader. The sender retries until it sees the effect.
    fn on_catalog_message(&mut self, message: PlacementMessage) {
        let heard = match message {
            PlacementMessage::Wish(wish) => self.command_for(&Order::Move(wish), Some(Policy::Pinned)).ok(),
            PlacementMessage::Settled { id, version } => self
                .catalog
                .led_catalog_idx(id, &self.cx, &self.groups, &self.peers, &self.storage, &self.writes)
                .ok()
                .and_then(|place| {
                    let assignment = self.groups[place].apply.catalog.assignment(id)?;
                    let is_news = assignment.stage != Stage::Settled && !self.catalog.placing.commands.is_for(id);
                    is_news.then_some((place, Command::Settle { id, version }))
                }),
            _ => None,
        };
        if let Some((directory, command)) = heard {
            self.submit_placement(directory, command, None, self.cx.now_ns + INTERNAL_TIMEOUT_NS, Box::new(drop));
        }
    }

    pub(crate) fn submit_placement(
        &mut self,
        directory: GroupIdx,
        command: Command,
        token: Option<u64>,
        until_ns: u64,
        reply: Callback<PlacementOutcome>,
    ) {
        let told = Arc::new(OnceLock::new());
        let tell = Arc::clone(&told);
        match self.propose_command_with(directory, &command, token, move |outcome| {
            tell.set(outcome).expect("it is told once")
        }) {
            Ok(()) => self.catalog.placing.commands.pending.push(PendingPlacement {
                catalog: directory,
                command,
                outcome: told,
                deadline_ns: until_ns,
                reply,
            }),
            Err(rejection) => reply(Err(rejection.into())),
        }
    }

    fn command_for(&mut self, order: &Order, policy: Option<Policy>) -> Result<(GroupIdx, Command), PlacementError> {
        let place = self.catalog.led_catalog_idx(
            order.key(),
            &self.cx,
            &self.groups,
            &self.peers,
            &self.storage,
            &self.writes,
        )?;
        let is_awaited = |peer: &Peer| {
            peer.is_up() && peer.profile.is_none() && self.cx.now_ns < peer.profile_requested_ns + GREETING_NS
        };
        if self.groups[place].apply.catalog.placements().is_none()
            && self.peers.counterparts(&self.groups[place]).any(is_awaited)
        {
            return Err(Overload::Wait.rejection().into());
        }
        self.catalog.refresh_usage(place, &self.groups);
        let mut nodes = node_layouts(place, &self.cx, &self.groups, &self.peers, &self.storage);
        self.catalog.mark_crowded(place, &mut nodes, &self.cx, &self.groups, &self.peers);
        let command = self.check_placement(place, &nodes, order, policy).map_err(PlacementError::Refused)?;
        if let Command::Create { nodes: chosen, .. } | Command::Set { nodes: chosen, .. } = &command {
            for node in nodes.into_iter().filter(|of| of.up && chosen.contains(&of.node)) {
                self.register_in_catalog(place, node);
            }
            self.catalog.placing.commands.usage.entry(place).or_default().counts.add(chosen.iter().copied());
        }
        Ok((place, command))
    }

    /// Records a node's replica id and zone in the catalog, unless they are already recorded or in flight.
    fn register_in_catalog(&mut self, place: GroupIdx, NodeLayout { node, zone, .. }: NodeLayout) {
        let directory = &self.groups[place];
        let peer = self.peers.peer_on(&self.groups[place], node).map(|peer| &self.peers[peer]);
        let replica =
            peer.map_or(&self.catalog.dynamic.factory.replica_ids, |peer| &peer.replica_ids).of(directory.ids.home);
        let known = directory.apply.catalog.placements().and_then(|all| all.nodes.get(&node));
        let is_known = known.is_some_and(|known| (known.replica, &known.zone) == (replica, &zone));
        let command = Command::Node { node, replica, zone };
        let pending = &self.catalog.placing.commands.pending;
        if !is_known && !pending.iter().any(|of| (of.catalog, &of.command) == (place, &command)) {
            self.submit_placement(place, command, None, self.cx.now_ns + INTERNAL_TIMEOUT_NS, Box::new(drop));
        }
    }

    fn check_placement(
        &self,
        place: GroupIdx,
        nodes: &[NodeLayout],
        order: &Order,
        policy: Option<Policy>,
    ) -> Result<Command, String> {
        let (id, directory) = (order.key(), &self.groups[place].apply.catalog);
        check_releases(place, directory, order, &self.cx, &self.groups, &self.peers)?;
        let replicas = match order {
            Order::Drain { node, .. } | Order::DrainBeside { node, .. } if nodes.iter().all(|of| of.node != *node) => {
                return Err(format!("there is no node {node}: see `synod status --placement`"));
            }
            &Order::Drain { node, drained, .. } => return Ok(Command::Drain { node, drained }),
            Order::DrainBeside { node, drained, .. } => return self.catalog.check_drain(place, nodes, *node, drained),
            Order::Create { replicas, .. } | Order::Place { replicas, .. } => replicas,
            Order::Move(Move { nodes, .. }) => &Replicas::Nodes(nodes.clone()),
        };
        let census = &self.catalog.placing.commands.usage[&place];
        self.catalog.check_group(
            directory,
            census,
            id,
            matches!(order, Order::Create { .. }),
            &self.cx,
            &self.peers,
        )?;
        // Each catalog counts only its own groups, so each starts at different nodes to spread the load.
        let mut nodes = nodes.to_vec();
        let first = 3 * self.cx.shard_map.catalog(id) as usize % nodes.len();
        nodes.rotate_left(first);
        if let Order::Create { phase_2, .. } = *order {
            let nodes = choose(&nodes, &census.counts, (&[], phase_2), replicas)?;
            return Ok(Command::Create { id, phase_2, policy: replicas.policy(), nodes });
        }
        let now = group_layout(directory, id, &self.cx, &self.groups, &self.peers);
        let (policy, replaces) = match order {
            Order::Move(Move { version, .. }) if *version != now.version => return Err(version_conflict(id)),
            Order::Place { force, .. } => (replicas.policy(), *force),
            _ => {
                let drains = nodes.iter().any(|of| of.drained && now.nodes.contains(&of.node));
                (policy.or(now.policy).unwrap_or(Policy::Free), drains)
            }
        };
        if now.moving && !replaces {
            return Err(format!("group {id} {ALREADY_MOVING}: wait for that, or replace the move (`--force`)"));
        }
        // Only a node with a replica knows the group's quorum sizes.
        let phase_2 = self.groups.find(id).map_or(0, |idx| self.groups[idx].replica.configuration().phase_2);
        let holders: Vec<NodeId> =
            directory.assignment(id).map_or(now.nodes, |of| of.holders().map(|of| of.node).collect());
        let nodes = choose(&nodes, &census.counts, (&holders, phase_2), replicas)?;
        Ok(Command::Set { id, version: now.version, policy, nodes })
    }

    /// Reconciles the changed groups. Called once a turn.
    pub(crate) fn reconcile_replicas(&mut self) {
        while let Some(id) = self.catalog.placing.changed.pop_first() {
            if !self.reconcile_replica(id) {
                self.catalog.placing.deferred.insert(id);
            }
        }
    }

    /// Reconciles one group. Returns false if it must be retried.
    fn reconcile_replica(&mut self, id: GroupId) -> bool {
        let Some((place, directory)) = self.groups.catalog_of(id) else {
            return true;
        };
        let Some(assignment) = directory.assignment(id).cloned() else { return true };
        if let Err(reason) = self.cx.shard_map.check_with_catalog(id) {
            self.cx.fail(reason);
            return true;
        }
        let made = directory.find(id).map_or(Slot::ZERO, |(slot, _)| slot);
        // The group must first migrate back to its home shard.
        if self.catalog.migrations.is_migrating(id) || self.cx.placement.away(id).is_some() {
            return false;
        }
        let stay = assignment.incarnation_of(self.cx.node);
        if let Some(idx) = self.groups.find(id) {
            let group = &self.groups[idx];
            if group.kind != GroupKind::from_creation_slot(made) {
                return false;
            }
            if stay == Some(group.incarnation) || is(Bug::MovedReplicasComeBack) && group.placed.is_none() {
                self.assign(idx, assignment);
                return true;
            }
            if !self.cx.started || !self.catalog.may_evict(place, idx, &self.groups, &mut self.storage) {
                return false;
            }
            self.evict(idx);
        }
        let Some(stay) = stay else { return true };
        if self.cx.started {
            self.create_replica(place, (id, made), stay, assignment);
        }
        self.cx.started
    }

    fn create_replica(&mut self, directory: GroupIdx, (id, made): (GroupId, Slot), stay: u64, assignment: Assignment) {
        self.storage.persist_catalog_slot(&self.groups[directory]);
        if stay > 0 {
            let uid = self.cx.config.uid_of_group(id, made);
            self.storage.persist_incarnation(uid, stay);
            self.peers.broadcast_placement(&PlacementMessage::Stays(vec![(uid, stay)]), &self.cx);
        }
        let Some(idx) = self.catalog.add_group(id, made, stay, &mut self.cx, &mut self.groups, &self.storage) else {
            return;
        };
        self.storage.push_summary(idx, &self.groups);
        self.assign(idx, assignment);
        self.start_group(idx);
    }

    /// Updates a replica with its group's assigned nodes.
    fn assign(&mut self, idx: GroupIdx, assignment: Assignment) {
        let group = &mut self.groups[idx];
        let config = &self.cx.config;
        let first = assignment.wanted.iter().map(|of| of.node).find(|node| !config.is_witness(*node));
        group
            .preference
            .set_preferred(config.preferred_leader.filter(|node| assignment.wants(*node)).or(first).unwrap_or(0));
        if group.placed.is_none() {
            group
                .election
                .set_early_tries(early_tries(group.preference.preferred() == self.cx.node && group.incarnation == 0));
        }
        if assignment.stage != Stage::Settled {
            self.catalog.placing.moving.insert(idx);
        }
        let ends = assignment.wanted.is_empty();
        if group.placed.as_ref().is_none_or(|placed| placed.assignment != assignment) {
            let placed = ReplicaPlacement {
                assignment,
                due_ns: 0,
                goal: None,
                caught_up: Vec::new(),
                transfer_attempted: false,
                awaited_by: None,
            };
            group.placed = Some(Box::new(placed));
        }
        if ends && !std::mem::replace(&mut group.dropping, true) {
            self.writes.reject_open(idx, Rejection::GroupDropped, &mut self.groups);
        }
        let sources: Vec<usize> =
            self.peers.replica_peers(&self.groups[idx]).into_iter().map(|peer| self.peers[peer].node_idx).collect();
        sources.iter().for_each(|place| self.peers.set_needed(*place, true, &self.cx));
        self.groups[idx].replica.learn_only_from(sources);
        if self.groups[idx].replica.leads() {
            self.leadership.track_unpreferred(idx, &self.cx, &mut self.groups);
        }
    }

    fn evict(&mut self, idx: GroupIdx) {
        let GroupIds { id, .. } = self.groups[idx].ids;
        self.end_own_removal(idx);
        let readers: Vec<_> = self.groups[idx].cursors().map(|(name, _)| (id, name.to_owned(), None)).collect();
        self.catalog.placing.readers.extend(readers);
        let group = &mut self.groups[idx];
        // After a WAL reset, the node replays the catalog's past evictions. These must not delete current data.
        if let Some(machine) = group.delivery.machine_mut().filter(|_| group.apply.next_index > 1) {
            machine.dropped();
        }
        if let GroupKind::Dynamic(slot) = group.kind {
            self.catalog.dynamic.unregister_moved(group, slot);
        }
        let is_dropped = self.groups.catalog_of(id).is_some_and(|(_, directory)| directory.is_dropping(id));
        tracing::info!(group = id, is_dropped, "a group has left this node");
        self.remove_group(idx, TransferError::UnknownGroup(id), MembershipError::Unknown, &ReadError::UnknownGroup(id));
        self.cx.emit_event(if is_dropped { Event::GroupDropped { group: id } } else { Event::GroupLeft { group: id } });
    }

    fn step_voters(&mut self) {
        let mut moving = std::mem::take(&mut self.catalog.placing.moving);
        moving.retain(|idx| {
            let placed = self.groups[*idx].placed.as_ref().filter(|of| of.assignment.stage != Stage::Settled);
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
        let ends = self.groups[idx].placed().assignment.wanted.is_empty();
        let group = &self.groups[idx];
        let (configuration, followed) = (group.replica.configuration(), group.apply.catalog.followed());
        if ends && configuration.is_end() {
            return self.report_move_done(idx);
        }
        // The assignment versions that earlier leaders proposed must be applied first.
        if group.replica.epoch().is_none() || group.delivery.has_chosen_slots() || group.transfer.is_some() {
            return;
        }
        if ends {
            self.reconfigure(idx, configuration.end());
        } else if followed < version {
            self.propose_command(idx, &Command::Follow { version }, drop).ok();
            self.groups[idx].placed().due_ns = self.cx.now_ns + RETRY_NS;
        } else if followed == version || is(Bug::OldPlacementsAreFollowed) {
            self.step_towards_target(idx);
        }
    }

    /// Takes one step towards the target voters.
    fn step_towards_target(&mut self, idx: GroupIdx) {
        let assignment = self.groups[idx].placed().assignment.clone();
        let mut ready = vec![self.cx.node];
        for (node, peer) in assignment
            .wanted
            .iter()
            .filter_map(|of| Some((of.node, self.peers.peer_on(&self.groups[idx], of.node)?)))
            .collect::<Vec<_>>()
        {
            if self.groups[idx].placed().caught_up.contains(&peer)
                && self.peers.is_current_incarnation(&self.groups[idx], peer)
            {
                ready.push(node);
            } else {
                await_peer(&mut self.groups[idx], peer, &self.cx, &mut self.peers);
            }
        }
        let replica = &self.groups[idx].replica;
        let now = replica.configuration().clone();
        let coming: Vec<&Holder> = assignment.wanted.iter().filter(|of| now.voter_on(of.node).is_none()).collect();
        let mut going: Vec<&Voter> = now.voters.iter().filter(|of| !assignment.wants(of.node)).collect();
        if coming.is_empty() && going.is_empty() {
            let is_durable = replica.low() > replica.configured_at();
            if is_durable && assignment.wanted.iter().all(|of| ready.contains(&of.node)) || is(Bug::MovesSettleEarly) {
                self.report_move_done(idx);
            }
            return;
        }
        // Remove unreachable voters first, and the leader last.
        going.sort_by_key(|of| (of.node == self.cx.node, self.peers.is_up(of.node, &self.cx)));
        let mut steps = Vec::new();
        for peer in coming
            .iter()
            .filter(|of| ready.contains(&of.node))
            .filter_map(|of| self.peers.peer_on(&self.groups[idx], of.node))
        {
            let (node, replica) = (self.peers[peer].node, self.peers.replica_of(&self.groups[idx], peer));
            steps.extend(going.iter().filter_map(|old| now.exchange(old.node, node, replica)));
            steps.extend(now.add(node, replica));
        }
        // Never drop below both the old and the new replica count. But a witness may have to leave to make room for
        // another.
        let may_go =
            |old: &&&Voter| coming.is_empty() || old.is_witness() && now.voters.len() > assignment.wanted.len();
        steps.extend(going.iter().filter(may_go).filter_map(|old| now.remove(old.node)));
        let Some(next) = steps.into_iter().find(|next| self.peers.has_quorums(&self.groups[idx], next, &self.cx))
        else {
            return;
        };
        // A leadership transfer is faster than the election after a leader removes itself.
        if next.voter_on(self.cx.node).is_none()
            && !std::mem::replace(&mut self.groups[idx].placed().transfer_attempted, true)
            && assignment.wanted.iter().any(|heir| {
                self.leadership
                    .begin_transfer(idx, heir.node, TRANSFER_TIMEOUT_NS, &self.cx, &mut self.groups, &self.peers)
                    .is_ok()
            })
        {
            return;
        }
        self.reconfigure(idx, next);
    }

    pub(crate) fn reconfigure(&mut self, idx: GroupIdx, next: Configuration) {
        self.step_replica(idx, &[], |r, out| {
            r.reconfigure(next, out);
        });
    }

    fn report_move_done(&mut self, idx: GroupIdx) {
        self.groups[idx].placed().due_ns = self.cx.now_ns + 4 * RETRY_NS;
        let (id, version) = (self.groups[idx].ids.id, self.groups[idx].placed().assignment.version);
        self.send_to_catalog(id, PlacementMessage::Settled { id, version });
    }

    fn on_awaited(&mut self, peer: usize, uid: u128, mut readers: Vec<(String, u64)>) {
        let Some(idx) = self.groups.find_uid(uid) else { return };
        let group = &self.groups[idx];
        let (id, chosen) = (group.ids.id, group.replica.log().chosen());
        readers.truncate(if self.cx.is_witness() { 0 } else { PINS_MAX });
        let keeps_all = group.has_cursors(&readers);
        readers.retain(|(name, index)| group.cursor_is_behind(name, *index));
        // Unless it is known to be catching up, the replica may be polling a peer that has nothing new.
        if group.catch_up.known_chosen() <= chosen && !group.checkpoints.is_fetching() && group.missing.since_ns() == 0
        {
            let leader = self.peers.member_id_of(&self.groups[idx], peer);
            self.step_replica(idx, &[], |r, out| r.learn_now(leader, out));
        }
        self.groups[idx].placed.iter_mut().for_each(|placed| placed.awaited_by = Some(peer));
        if keeps_all {
            self.peers.send_placement(peer, &PlacementMessage::Reached { uid, chosen: chosen.0 }, &self.cx);
        }
        self.catalog.placing.readers.extend(readers.into_iter().map(|(name, index)| (id, name, Some(index))));
    }
}

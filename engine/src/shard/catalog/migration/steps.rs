//! The steps of a migration: starting it, handling its messages, freezing and removing the group on the source shard,
//! and resuming it on the target.

use std::collections::btree_map::Entry;
use std::collections::{BTreeSet, HashSet};

use synod_core::{Replica, Slot};

use super::arrive::{ArrivalStage, Arriving, VerifiedCopy};
use super::depart::{Departing, DepartureStage, Unsent};
use super::{
    CHECK_NS, Handoff, HandoffMemory, MIGRATIONS_MAX, MigrationBody, MigrationMessage, REPLICA_IDS_MAX, RETRY_NS,
    STUCK_NS, assignments, migration_message, room,
};
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, NodeId, Rejection, TransferError};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::api::roster::RosterEntry;
use crate::api::shard_table::MigratedTo;
use crate::checkpoint::StoreOp;
use crate::checkpoint::export::Exported;
use crate::checkpoint::format::FormatError;
use crate::codec::persist::{Summary, arrival_header};
use crate::codec::wire;
use crate::codec::wire::placement::PlacementMessage;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catalog::dynamic_groups::CreationKey;
use crate::shard::catalog::placement::replicas::is_on_roster;
use crate::shard::context::due::Part;
use crate::shard::context::events::Event;
use crate::shard::group::checkpoints::Restored;
use crate::shard::group::{Group, GroupIds, GroupKind};
use crate::shard::peers::identity::Identity;
use crate::shard::storage::recovery::{RecoveredGroup, Recoverer};
use crate::shard::storage::wal::ledger::Purpose;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::replica_in;

impl Shard {
    /// Starts the migrations that this shard's catalogs call for, and notifies the shards that host dropped groups.
    /// Called on ticks.
    pub(crate) fn reconcile_migrations(&mut self) {
        if self.cx.now_ns < self.catalog.migrations.check_due_ns || !self.cx.started || self.cx.stopping {
            return;
        }
        self.catalog.migrations.check_due_ns = self.cx.now_ns + CHECK_NS;
        self.catalog.dynamic.unreconciled.retry();
        self.catalog.submit_meta_deletions(&mut self.storage, &mut self.catch_up);
        self.publish_room();
        for peer in self.peers.indexes() {
            if self.peers[peer].identity().replica_ids.override_count() > 0 {
                let is_connected = self.peers[peer].connection.is_some();
                self.peers
                    .identity_mut(peer)
                    .replica_ids
                    .forget_withdrawn(is_connected, |uid| self.groups.find_uid(uid).is_some());
            }
        }
        let mut messages = Vec::new();
        let mut keyed = BTreeSet::new();
        for number in self.cx.shard_map.catalogs(self.cx.shard) {
            let catalog = &self.groups[self.groups.catalog(number).expect("the catalog is on this shard")];
            self.cx.shard_table.publish_claim(number, catalog.apply.backup().claim());
            let assigned = assignments::evaluate(catalog, &self.cx, &self.catch_up);
            self.cx.shard_table.publish_keys(number, &assigned.keys);
            keyed.extend(assigned.keys.keys());
            messages.extend(assigned.starts);
        }
        self.catalog.refresh_listings(keyed, &self.cx, &self.groups, &self.catch_up);
        let migrated = self.cx.shard_table.migrated_dynamic_groups();
        let keys: HashSet<CreationKey> =
            migrated.iter().map(|(id, to)| CreationKey::new(self.cx.shard_map.catalog(*id), to.created_slot)).collect();
        self.catalog.migrations.dropped_frames.retain(|key, _| keys.contains(key));
        for (id, MigratedTo { created_slot, shard }) in migrated {
            if let Some(status) = self.catalog.drop_status(id, created_slot, &self.cx, &self.groups, &mut self.storage)
            {
                let body = MigrationBody::DropStatus { created_slot, status };
                messages.push((shard, migration_message(id, 0, body, &self.cx)));
            }
        }
        for (to, message) in messages {
            self.send_migration(to, message);
        }
    }

    /// Takes over the keys that the catalogs' shards have published. On a node with another shard count, a new key may
    /// mean a new counterpart, even if the group stays on this shard.
    fn follow_keys(&mut self) {
        let Some(keys) = self.cx.shard_table.keys_other_than(self.peers.keys()) else { return };
        let hosted = self.peers.rerouted_by(&keys).into_iter().filter_map(|id| self.groups.find(id));
        let rerouted: Vec<GroupIdx> = hosted.filter(|idx| !self.groups[*idx].frozen).collect();
        for idx in &rerouted {
            mark(Mark::CounterpartChanged);
            self.freeze_group(*idx);
        }
        self.peers.set_keys(keys);
        for idx in rerouted {
            self.unfreeze_group(idx);
        }
    }

    fn publish_room(&self) {
        if self.cx.shards > 1 {
            self.catalog.migrations.measure_room(&self.cx, &self.groups, &self.storage);
        }
    }

    /// Notifies the catalog's shard that a dynamic group's final slot is chosen.
    pub(crate) fn send_final_slot(&mut self, group: GroupId, created_slot: Slot) {
        let message = migration_message(group, 0, MigrationBody::FinalSlotChosen { created_slot }, &self.cx);
        self.send_migration(self.cx.shard_table.catalog_shard(group), message);
    }

    /// Whether a migrating group has persisted and applied everything, and responded to its proposals and commands.
    fn is_group_drained(&self, idx: GroupIdx) -> bool {
        self.writes[idx].is_empty()
            && !self.has_admin_command(idx)
            && !self.groups[idx].has_unsaved_state()
            && !self.applier.is_applying(idx, &self.groups)
    }

    fn send_migration(&mut self, to: usize, message: MigrationMessage) {
        if to == self.cx.shard {
            self.on_migration_message(message);
        } else {
            self.catalog.mail.post(to, message);
        }
    }

    /// Handles a migration message from a shard of this node.
    pub(crate) fn on_migration_message(&mut self, message: MigrationMessage) {
        let MigrationMessage { group, number, from, body } = message;
        match body {
            MigrationBody::Start { created_slot, to } => self.start_migration(group, created_slot, to),
            MigrationBody::Begin(handoff) => self.begin_arrival(group, number, from, *handoff),
            MigrationBody::More => {
                self.catalog.send_next_records(group, number, &self.cx, &self.groups, &mut self.storage)
            }
            MigrationBody::Records { records, last } => {
                self.catalog.on_migration_records(group, number, records, last, &mut self.groups, &mut self.storage)
            }
            MigrationBody::Committed => self.finish_departure(group, number),
            MigrationBody::HandoffMemory(memory) => self.finish_arrival(group, number, *memory),
            MigrationBody::Abort { reason } => {
                self.catalog.abort_arrival(group, number, &reason, &mut self.cx, &mut self.storage, &mut self.catch_up)
            }
            MigrationBody::Aborted { reason } => self.abort_departure(group, number, &reason),
            MigrationBody::DropStatus { created_slot, status } => self.on_drop_status(group, created_slot, status),
            MigrationBody::FinalSlotChosen { created_slot } => self.propose_finish_drop(group, created_slot),
            MigrationBody::Submitter(submitter) => self.writes.forwarding.adopt(group, *submitter),
            MigrationBody::Request(call) => self.on_request(group, call.resume(&self.cx)),
            MigrationBody::Listing(listing) => self.on_listing(group, listing.map(|listing| *listing)),
            MigrationBody::ToCatalog(message) => self.send_to_catalog(group, *message),
            MigrationBody::Relayed { node, uid, record } => {
                if let Some(idx) = self.groups.find_uid(uid) {
                    self.on_relayed_record(idx, node, &record);
                }
            }
        }
    }

    /// Handles a record of a [repair](super::repair_traffic) as if the group's counterpart on `node` had sent it.
    pub(crate) fn on_relayed_record(&mut self, idx: GroupIdx, node: NodeId, record: &[u8]) {
        if let Some(peer) = self.peers.peer_on(&self.groups[idx], node) {
            self.on_records(peer, record).expect("the record was decoded before");
        }
    }

    /// Advances the migrations in progress. Called on ticks.
    pub(crate) fn step_migrations(&mut self) {
        self.follow_keys();
        self.step_departures();
        self.catalog.step_arrivals(&mut self.cx, &mut self.storage, &mut self.catch_up);
    }

    /// Records a peer's replica id in a group.
    pub(crate) fn on_replica_id(&mut self, peer: PeerIdx, uid: u128, replica: u128) -> Result<(), wire::Malformed> {
        let replica_ids = &self.peers[peer].identity().replica_ids;
        if replica_ids.override_of(uid) == Some(replica) {
            return Ok(());
        }
        if replica_ids.override_count() >= REPLICA_IDS_MAX {
            return Err(wire::Malformed("too many replica ids"));
        }
        self.change_peer_replica(peer, uid, |peer| peer.replica_ids.set_override(uid, replica));
        Ok(())
    }

    /// Changes a peer's replica id in a group, and reconnects the local replica to it.
    pub(crate) fn change_peer_replica(&mut self, peer: PeerIdx, uid: u128, change: impl FnOnce(&mut Identity)) {
        let idx = self.groups.find_uid(uid);
        let before = idx.map(|idx| self.peers.member_id_of(&self.groups[idx], peer));
        change(self.peers.identity_mut(peer));
        if let Some(idx) = idx
            && let Some(before) = before
        {
            self.groups[idx].replica.disconnected(before);
            self.notify_connected(idx, peer);
        }
    }

    /// Starts to receive a migrating group, or aborts the migration if this shard cannot host it.
    fn begin_arrival(&mut self, id: GroupId, number: u64, from: usize, handoff: Handoff) {
        let is_here = self.groups.find(id).is_some() || self.catalog.migrations.arriving.contains_key(&id);
        let has_room = !self.storage.wal.memory_full()
            && handoff.needed_bytes <= self.catalog.migrations.measure_room(&self.cx, &self.groups, &self.storage);
        let is_refused =
            is_here || !has_room || self.cx.stopping || self.storage.wal.has_lost_votes() || !self.cx.started;
        let grant = if is_refused { None } else { self.storage.wal.grant(Purpose::Backfill, || 0) };
        let Some(grant) = grant else {
            let reason = "the target shard cannot accept the group now".into();
            let message = migration_message(id, number, MigrationBody::Aborted { reason }, &self.cx);
            return self.catalog.mail.post(from, message);
        };
        let Handoff { uid, home, creation, replica, roster_entry, initial_members, summary, needed_bytes, checkpoint } =
            handoff;
        let ids = GroupIds { id, uid, home };
        let summary = Summary { arrival: number, ..summary };
        let idx = self.groups.push(self.catalog.dynamic.factory.tombstone(ids.clone()));
        self.storage.forget_records(idx, uid);
        let importing = checkpoint.is_some();
        if let Some(from) = checkpoint {
            self.catch_up.store_ops().push(StoreOp::Import { group: idx, uid, from });
        }
        let (header, body) = summary.encode(uid);
        let arriving = Arriving {
            idx,
            from,
            number,
            ids,
            creation,
            replica,
            roster_entry,
            initial_members,
            summary,
            needed_bytes,
            recoverer: Recoverer::default(),
            grant,
            frame: 0,
            first_generation: self.storage.wal.writer().newest_generation(),
            stage: ArrivalStage::Persisting { last: false },
            checkpoint: None,
            importing,
        };
        self.catalog.migrations.arriving.insert(id, arriving);
        self.publish_room();
        self.cx.shard_table.end_reservation(id);
        self.catalog.push_arriving(id, &arrival_header(uid, number), &[], &mut self.groups, &mut self.storage);
        self.catalog.push_arriving(id, &header, &body, &mut self.groups, &mut self.storage);
    }

    /// Resumes a migrated group on this shard.
    fn finish_arrival(&mut self, id: GroupId, number: u64, memory: HandoffMemory) {
        let Entry::Occupied(entry) = self.catalog.migrations.arriving.entry(id) else { return };
        if entry.get().number != number {
            return;
        }
        let Arriving { idx, ids, creation, replica, initial_members, checkpoint, stage, first_generation, .. } =
            entry.remove();
        let ArrivalStage::Committing { found, .. } = stage else {
            unreachable!("the source sends its memory only after the commit")
        };
        mark(Mark::GroupArrived);
        let VerifiedCopy { replica: state, group: mut recovered } = *found;
        let log = recovered.take_extent();
        let RecoveredGroup { apply, incarnation, .. } = recovered;
        let HandoffMemory { machine, machine_next, responses, pins, requests, dropping, promises_from_ns } = memory;
        if let Some(members) = &initial_members {
            self.catalog.dynamic.set_initial_members(self.cx.shard_map.catalog(id) as usize, members);
        }
        let uid = ids.uid;
        let factory = &mut self.catalog.dynamic.factory;
        let genesis = match &creation {
            Some((_, initial)) => initial.genesis().or(initial_members.map(|members| initial.sized(members))),
            None => initial_members.and_then(|members| members.with_phase_2(self.cx.config.phase_2)),
        };
        factory.replica_ids.set_override(uid, replica.0);
        let restored = Restored { newest: checkpoint, index: machine_next - 1 };
        let replica_id = replica.0;
        let replica = factory.replica(replica_in(replica, incarnation), genesis, state);
        let kind = creation.as_ref().map_or(GroupKind::Static, |(slot, _)| GroupKind::Dynamic(*slot));
        let mut group = Group::new(ids, kind, replica, apply, log, machine, restored);
        group.migration = number;
        group.dropping = dropping;
        group.incarnation = incarnation;
        group.continue_migrated(&mut self.groups[idx], first_generation, pins);
        group.requests = requests;
        group.delivery.adopt_responses(responses);
        self.groups.replace_tombstone(idx, group);
        let group = &mut self.groups[idx];
        self.storage.pages.save_requests(group, group.apply.next_index);
        self.storage.repairs.watch(group);
        self.writes.forwarding.upkeep.schedule(group);
        self.leadership.add_group(&self.groups[idx], &self.cx.config);
        // A lease that the voter granted on the source shard binds it here too.
        self.leadership.withhold_promises_until(idx, promises_from_ns);
        let is_home = self.cx.shard_map.shard(id) == self.cx.shard;
        if let Some((_, initial)) = creation {
            let initial = if is_home { None } else { Some(initial) };
            self.catalog.dynamic.register_migrated(idx, &self.groups[idx], initial);
        }
        tracing::info!(group = id, number, shard = self.cx.shard, "group migrated to this shard");
        self.catalog.placing.schedule(id);
        self.cx.due.mark(Part::Catalog);
        if incarnation > 0 {
            self.peers.broadcast_placement(&PlacementMessage::Stays(vec![(uid, incarnation)]));
        }
        for peer in self.peers.indexes() {
            self.peers.send_replica_id(peer, uid, replica_id);
        }
        self.connect_group(idx);
        self.restart_timer(idx);
        self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
        self.cx.emit_event(Event::GroupMoved { group: id, shard: self.cx.shard });
    }

    /// Freezes a group and starts its migration to shard `to`, if that is possible now.
    fn start_migration(&mut self, id: GroupId, created_slot: Slot, to: usize) {
        let Some(idx) = self.groups.find(id) else { return };
        let group = &self.groups[idx];
        let may_start = group.kind == GroupKind::from_creation_slot(created_slot)
            && (group.kind != GroupKind::Static || !self.is_placed_here(group))
            && to < self.cx.shards
            && to != self.cx.shard
            && !group.frozen
            && !self.catalog.placing.roster_writer.is_unconfirmed((id, created_slot))
            && self.catalog.migrations.departing.len() < MIGRATIONS_MAX
            && self.catalog.migrations.retry_ns.get(&id).is_none_or(|retry_ns| *retry_ns <= self.cx.now_ns);
        // A full WAL is no obstacle: a replica that stayed behind would never learn the trims that free it.
        if !may_start
            || self.cx.stopping
            || self.storage.wal.has_lost_votes()
            || !self.storage.may_vote(&self.cx, &self.peers)
        {
            return;
        }
        // A frozen group is not repaired.
        if self.storage.repairs.holds_up_migration(idx) || self.catch_up.awaits_checkpoint_repair(group) {
            return;
        }
        if let Err(reason) = room::check(group, to, &self.cx, &self.storage) {
            return self.catalog.migrations.postpone(id, reason, &self.cx);
        }
        let number = group.migration + 1;
        tracing::info!(group = id, number, from = self.cx.shard, to, "migration started");
        self.freeze_group(idx);
        let departing = Departing { idx, to, number, stage: DepartureStage::Draining, progress_ns: self.cx.now_ns };
        let earlier = self.catalog.migrations.departing.insert(id, departing);
        assert!(earlier.is_none(), "a departing group is frozen, and starts no second migration");
    }

    /// Whether this node has acted on a placement of the group.
    fn is_placed_here(&self, group: &Group) -> bool {
        group.placed.is_some() || group.incarnation > 0 || is_on_roster(group, &self.cx)
    }

    /// Steps down and stops all of the group's messages.
    fn freeze_group(&mut self, idx: GroupIdx) {
        self.step_replica(idx, Replica::quorum_lost);
        // A migrating replica would miss its leader's failure, and follow it forever if the migration were aborted.
        self.step_replica(idx, Replica::leader_lost);
        let Self { cx, groups, peers, clients, .. } = self;
        self.writes.reject_open(idx, Rejection::NotLeader { leader: None });
        self.leadership.cancel_change(idx, MembershipError::Unknown, cx, clients);
        self.leadership.end_transfer(&groups[idx], Err(TransferError::Busy), cx, clients, peers);
        self.fail_group_index_reads(idx, &ReadError::Moving);
        self.leadership.cancel_election(idx);
        self.leadership.forget_leader(idx);
        // The checkpoint's sender may already have migrated.
        self.catch_up.cancel_fetch(idx);
        // The replica misses its peers' messages from now on.
        for peer in self.peers.indexes() {
            let member = self.peers.member_id_of(&self.groups[idx], peer);
            self.groups[idx].replica.disconnected(member);
        }
        self.groups.freeze(idx);
    }

    fn unfreeze_group(&mut self, idx: GroupIdx) {
        self.groups.thaw(idx);
        self.connect_group(idx);
        self.restart_timer(idx);
        self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
    }

    /// Unfreezes a group after an aborted migration.
    pub(crate) fn abort_departure(&mut self, id: GroupId, number: u64, reason: &str) {
        let Some(Departing { idx, .. }) = self.catalog.take_departing(id, number) else { return };
        mark(Mark::GroupStayed);
        tracing::warn!(group = id, number, reason, "migration aborted: retrying later");
        self.catalog.migrations.retry_ns.insert(id, self.cx.now_ns + RETRY_NS);
        self.unfreeze_group(idx);
        self.catalog.dynamic.on_migration_ended(self.cx.shard_map.catalog(id));
        self.cx.due.mark(Part::Catalog);
    }

    /// Starts to copy each migrating group whose pending work has finished, and aborts migrations that are stuck.
    fn step_departures(&mut self) {
        for (id, Departing { idx, number, stage, progress_ns, .. }) in self.catalog.migrations.departing.clone() {
            if stage == DepartureStage::Draining && self.is_group_drained(idx) {
                self.export_or_depart(id, idx, number);
            } else if self.cx.now_ns >= progress_ns + STUCK_NS {
                let reason = "timed out without progress";
                match stage {
                    DepartureStage::Draining | DepartureStage::Exporting { .. } => {
                        self.abort_departure(id, number, reason)
                    }
                    DepartureStage::Reading { .. } | DepartureStage::Waiting(_) | DepartureStage::Sent => {
                        self.catalog.set_stage(id, stage, &self.cx);
                        self.catalog.request_abort(id, reason.into(), &self.cx);
                    }
                }
            }
        }
    }

    /// Continues the migration of a drained group. If the group has a checkpoint, the store first opens it.
    fn export_or_depart(&mut self, id: GroupId, idx: GroupIdx, number: u64) {
        let group = &self.groups[idx];
        if self.catch_up.awaits_checkpoint_repair(group) {
            self.abort_departure(id, number, "its damaged checkpoint is not replaced yet");
        } else if group.role.has_checkpoints()
            && let Some(kept) = group.checkpoints.newest()
        {
            let slot = kept.slot();
            self.catch_up.store_ops().push(StoreOp::Export { group: idx, uid: group.ids.uid, slot: slot.0 });
            self.catalog.set_stage(id, DepartureStage::Exporting { slot }, &self.cx);
        } else {
            self.begin_departure(id, None);
        }
    }

    /// Continues a migration once the group's checkpoint is open for the target shard.
    pub(crate) fn on_exported(&mut self, idx: GroupIdx, result: Result<Exported, FormatError>) {
        let Some((id, Departing { number, stage: DepartureStage::Exporting { slot }, .. })) =
            self.catalog.departing_at(idx)
        else {
            return;
        };
        match result {
            Ok(exported) => self.begin_departure(id, Some(exported)),
            Err(error) => {
                self.abort_departure(id, number, "its checkpoint cannot be used");
                self.catch_up.replace_checkpoint(idx, slot, &error, &self.cx, &mut self.groups);
            }
        }
    }

    /// Sends a migrating group's state to the target shard, once its pending work has finished.
    fn begin_departure(&mut self, id: GroupId, checkpoint: Option<Exported>) {
        let Departing { idx, number, .. } = self.catalog.migrations.departing[&id];
        let group = &self.groups[idx];
        debug_assert!(group.frozen, "a group does not vote while it is copied");
        let GroupIds { uid, home, .. } = group.ids;
        let creation = match group.kind {
            GroupKind::Dynamic(slot) => match self.catalog.initial_config_of(home, slot, &self.groups) {
                Some(initial) => Some((slot, initial.clone())),
                None => return self.abort_departure(id, number, "the group was dropped"),
            },
            _ => None,
        };
        let initial_members = self.catalog.dynamic.initial_members_of(self.cx.shard_map.catalog(id)).cloned();
        let replica = self.catalog.dynamic.factory.replica_id(uid, home);
        let next = group.retention.reclaimed_to.next();
        let roster_entry = self.is_placed_here(group).then(|| RosterEntry::migrated(group.incarnation));
        let handoff = Handoff {
            uid,
            home,
            creation,
            replica,
            roster_entry,
            initial_members,
            summary: group.to_summary(),
            needed_bytes: self.storage.replica_bytes(group, &self.cx).wal,
            checkpoint,
        };
        self.catalog.set_stage(id, DepartureStage::Waiting(Unsent::from_slot(next)), &self.cx);
        self.catalog.send_to_new_shard(id, MigrationBody::Begin(Box::new(handoff)), &self.cx);
    }

    /// Completes a committed migration: passes the in-memory state to the target and removes the group here.
    pub(crate) fn finish_departure(&mut self, id: GroupId, number: u64) {
        let Some(Departing { idx, to, .. }) = self.catalog.take_departing(id, number) else { return };
        debug_assert!(self.groups[idx].frozen, "a group stays frozen until the commit");
        mark(Mark::GroupLeft);
        let promises_from_ns = self.leadership.lease_promised_until(&self.groups[idx], &self.cx, &self.peers);
        let waiters = self.reads.take_waiters(idx);
        let group = &mut self.groups[idx];
        let uid = group.ids.uid;
        let next_index = group.apply.next_index;
        let kind = group.kind;
        let home = group.ids.home;
        let memory = HandoffMemory {
            machine: group.delivery.take_machine(),
            machine_next: group.delivery.machine_next,
            responses: group.delivery.take_responses(),
            pins: std::mem::take(&mut group.retention.pins),
            requests: std::mem::take(&mut group.requests).without_pages(),
            dropping: group.dropping,
            promises_from_ns,
        };
        // Waiting readers get an empty response, retry, and are routed to the new shard.
        for request in waiters {
            let empty = CommittedEntries { first_index: request.from_index, next_index, ..CommittedEntries::default() };
            self.clients.send_response(request.reply, Ok(empty), &mut self.cx);
        }
        self.remove_group(idx, TransferError::Busy, MembershipError::Unknown, &ReadError::Moving);
        if let GroupKind::Dynamic(slot) = kind {
            self.catalog.dynamic.unregister(CreationKey::new(home, slot));
        }
        self.catalog.withdraw_replica_id(uid, &mut self.peers);
        self.writes.forwarding.forget_groups(|other| other == id);
        self.publish_room();
        let message = migration_message(id, number, MigrationBody::HandoffMemory(Box::new(memory)), &self.cx);
        self.catalog.mail.post(to, message);
    }
}

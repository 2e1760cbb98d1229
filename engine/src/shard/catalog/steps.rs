//! The steps that create and drop groups: validating and proposing the admin commands, reconciling the shard's groups
//! with its catalogs, and starting and removing replicas.

use std::sync::{Arc, Mutex};

use synod_core::{Configuration, ReplicaId, Slot};

use super::Catalog;
use super::dynamic_groups::{
    CreationKey, FINISH_DROP_RETRY_NS, NewReplica, PendingGroupCommand, describe_group, mismatched_group,
};
use super::migration::DropStatus;
use super::receipts::token_entries;
use super::unreconciled::{ALL, Slots};
use crate::api::groups::{CATALOG_IDS_START, DynamicGroup, GroupChange, GroupError, GroupOutcome};
use crate::api::limits::GROUP_ORDERS_MAX;
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, Outcome, Overload, Rejection, TransferError};
use crate::api::reads::ReadError;
use crate::data_dir::peers::Genesis;
use crate::shard::Shard;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::events::Event;
use crate::shard::group::{Group, GroupIds, GroupKind};
use crate::shard::writes::batches::{ProposalReply, ProposalRun};
use crate::state::apply::ApplyState;
use crate::state::catalog::{CatalogCommand, TargetShard};
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Command};

impl Shard {
    /// Sets the initial voters, including this node's first replica, of all groups of one of the cluster's original
    /// shards. Called once: when the shard is created, or after mutual contact with the last initial member. A group
    /// does not vote until its initial members are known.
    pub(crate) fn set_initial_members(&mut self, first_shard: usize, genesis: &Genesis) {
        let mut members = genesis.clone();
        members.sort_unstable();
        let config = &self.cx.config;
        let mismatch =
            members.iter().find(|(node, replica)| config.is_witness(*node) != ReplicaId(*replica).is_witness());
        if let Some((node, replica)) = mismatch {
            let is = if ReplicaId(*replica).is_witness() { "is a witness" } else { "is not a witness" };
            self.cx.fail(format!(
                "node {node} {is} according to its data directory, but this node's config disagrees: correct \
                 `witnesses`, which must be the same on all nodes"
            ));
            return;
        }
        let genesis = Configuration::genesis(members.into_iter().map(|(node, replica)| (node, ReplicaId(replica))));
        self.begin_groups_with(first_shard, &genesis);
    }

    /// Lets this shard take initial members from its peers. Its data directory must not be an initial member's.
    pub(crate) fn learn_initial_members(&mut self) {
        self.catalog.dynamic.learns_initial_members = true;
    }

    /// Gives the groups of one of the cluster's original shards their initial voters.
    pub(super) fn begin_groups_with(&mut self, first_shard: usize, genesis: &Configuration) {
        self.catalog.dynamic.set_initial_members(first_shard, genesis);
        for peer in self.peers.indexes() {
            self.catalog.send_initial_members(peer, &self.cx, &mut self.peers);
        }
        let first_shards = self.cx.shard_map.first_shards;
        for idx in self.groups.indexes() {
            let group = &self.groups[idx];
            if group.ids.home % first_shards != first_shard as u64 {
                continue;
            }
            let genesis = match group.kind {
                GroupKind::Static => {
                    let phase_2 = self.cx.config.phase_2;
                    genesis.clone().with_phase_2(phase_2).expect("phase_2 is at most the member count")
                }
                GroupKind::Dynamic(slot) => match self.catalog.initial_config_of(group.ids.home, slot, &self.groups) {
                    Some(initial) => initial.sized(genesis.clone()),
                    None => continue,
                },
                GroupKind::Catalog | GroupKind::Vacant => genesis.clone(),
            };
            self.step_replica(idx, |replica, out| replica.set_genesis(genesis, out));
        }
    }

    /// Creates and deletes groups to match the changed catalogs.
    pub(crate) fn reconcile_catalogs(&mut self) {
        let dynamic = &mut self.catalog.dynamic;
        if dynamic.lingering.keys().any(|idx| dynamic.may_delete(*idx, &self.groups, &self.storage)) {
            dynamic.unreconciled.retry();
        }
        while let Some((number, slots)) = self.catalog.dynamic.unreconciled.take_due() {
            // A group that migrated here belongs to a catalog on another shard.
            if let Some(idx) = self.groups.catalog(number) {
                self.reconcile_catalog(number, idx, slots);
                self.catalog.migrations.check_soon();
            }
        }
    }

    fn reconcile_catalog(&mut self, number: u64, catalog_idx: GroupIdx, slots: Slots) {
        let Self { cx, groups, .. } = self;
        if slots == ALL {
            self.catalog.schedule_placed(catalog_idx, groups);
        }
        let Catalog { dynamic, migrations, placing, .. } = &mut self.catalog;
        let ApplyState { slot: applied, catalog, .. } = &groups[catalog_idx].apply;
        let keys = CreationKey::range(number, &slots);
        let gone = dynamic.by_slot.range(keys.clone()).filter(|(key, _)| catalog.get(key.slot).is_none());
        let mut gone: Vec<GroupIdx> = gone.map(|(_, idx)| *idx).collect();
        let has_migrated = |slot: Slot, id: GroupId| cx.shard_table.away(id).is_some_and(|to| to.created_slot == slot);
        let mut new: Vec<(Slot, GroupId)> = Vec::new();
        for (slot, group) in catalog.created_in(slots.clone()) {
            let id = group.id;
            if catalog.assignment(id).is_some() {
                placing.schedule(id);
            }
            if dynamic.by_slot.contains_key(&CreationKey::new(number, slot)) || has_migrated(slot, id) {
                continue;
            }
            // `reconcile_replicas` creates the replicas of placed groups.
            let is_placed = catalog.assignment(id).is_some() || cx.shard_table.roster_entry((id, slot)).is_some();
            if !is_placed {
                new.push((slot, id));
            }
        }
        for idx in gone.iter().filter(|idx| groups[**idx].role.has_machine()) {
            dynamic
                .lingering
                .entry(*idx)
                .or_insert_with(|| self.storage.wal.persist_applied_slot(&groups[catalog_idx]));
        }

        // Defer a group that is migrating or waits for its state machine, and a new group whose id is still in use.
        let stays = |idx: GroupIdx| !dynamic.may_delete(idx, groups, &self.storage);
        let is_busy = |id: GroupId| {
            migrations.is_migrating(id) || cx.shard_table.away(id).is_some() || groups.find(id).is_some_and(stays)
        };
        let changes = gone.len() + new.len();
        gone.retain(|idx| !migrations.is_migrating(groups[*idx].ids.id) && !stays(*idx));
        new.retain(|(_, id)| !is_busy(*id));
        if gone.len() + new.len() < changes {
            dynamic.unreconciled.defer(number, slots);
        }
        // Dropped groups of which only the entry in the `meta` file is left.
        let orphans = dynamic.vacated.range(keys.clone()).map(|(key, vacated)| (key.slot, vacated.id));
        let orphans: Vec<_> = orphans.filter(|(slot, _)| slot <= applied && catalog.get(*slot).is_none()).collect();
        let is_unlisted =
            |id| id > cx.shard_map.groups && cx.shard_map.catalog(id) == number && catalog.find(id).is_none();
        self.writes.forwarding.forget_groups(is_unlisted);

        // The catalog's slot enters the WAL before a new group's first record, so recovery knows each group whose votes
        // it finds. After a deletion, `deleting` keeps all segments until that record is durable.
        if !gone.is_empty() || !new.is_empty() || !orphans.is_empty() {
            let frame = self.storage.wal.persist_applied_slot(&groups[catalog_idx]);
            if !gone.is_empty() || !orphans.is_empty() {
                dynamic.deleting = Some(frame);
            }
        }
        for (slot, id) in orphans {
            self.forget_vacated(id, slot);
        }
        for idx in gone {
            self.delete_group(idx);
        }
        for (slot, id) in new {
            if let Some(machine) = self.catalog.claim_machine(id, slot, &mut self.cx) {
                let replica = NewReplica { id, slot, incarnation: 0 };
                let idx = self.catalog.add_group(replica, machine, &self.cx, &mut self.groups, &self.storage);
                self.leadership.add_group(&self.groups[idx], &self.cx.config);
                self.start_group(idx);
            }
        }
        let is_dropping = |slot| self.groups[catalog_idx].apply.catalog.get(slot).is_none_or(|group| group.dropping);
        let dropping = self.catalog.dynamic.by_slot.range(keys).filter(|(key, _)| is_dropping(key.slot));
        let dropping: Vec<GroupIdx> = dropping.map(|(_, idx)| *idx).collect();
        for idx in dropping {
            self.catalog.begin_drop(idx, &mut self.groups, &mut self.writes);
        }
    }

    /// Forgets a dropped group that has migrated to this shard, if only its entry in the `meta` file is left.
    fn forget_vacated(&mut self, id: GroupId, slot: Slot) {
        let key = CreationKey::new(self.cx.shard_map.catalog(id), slot);
        if self.catalog.dynamic.vacated.remove(&key).is_some() {
            self.catalog.dynamic.unregister(key);
            // No migration uses the first index, and deletions with one index complete in order.
            self.catalog.schedule_meta_deletion(GroupIdx::new(0), id, slot);
            self.catalog.withdraw_replica_id(self.cx.config.uid_of_group(id, slot), &mut self.peers);
        }
    }

    /// Starts a replica that [`Catalog::add_group`] has added.
    pub(super) fn start_group(&mut self, idx: GroupIdx) {
        self.connect_group(idx);
        self.reads.audit_machine(idx, &self.cx, &self.groups, &mut self.peers);
        if self.cx.started {
            self.restart_timer(idx);
        }
        let Group { ids: GroupIds { id, uid, .. }, incarnation, .. } = self.groups[idx];
        if incarnation == 0 {
            tracing::info!(group = id, uid = format!("{uid:032x}"), "group created");
            self.cx.emit_event(Event::GroupMade { group: id });
        } else {
            tracing::info!(group = id, incarnation, "replica added to this node");
            self.cx.emit_event(Event::GroupArrived { group: id });
        }
    }

    /// Deletes a dynamic group: its state machine's data, its pending requests and its replica.
    fn delete_group(&mut self, idx: GroupIdx) {
        let group = &mut self.groups[idx];
        let GroupKind::Dynamic(slot) = group.kind else { unreachable!("only dynamic groups are deleted") };
        let GroupIds { id, uid, home } = group.ids;
        debug_assert!(!self.catalog.migrations.is_migrating(id), "a deletion waits for the migration to end");
        tracing::info!(group = id, uid = format!("{uid:032x}"), "group dropped");
        group.dropping = true;
        self.catalog.delete_machine_data(group);
        group.forget_cursors(&mut self.cx);
        let has_migrated = group.migration > 0;
        let change = MembershipError::Rejected(Rejection::UnknownGroup);
        self.remove_group(idx, TransferError::UnknownGroup(id), change, &ReadError::UnknownGroup(id));
        self.catalog.dynamic.unregister(CreationKey::new(home, slot));
        self.catalog.withdraw_replica_id(uid, &mut self.peers);
        for peer in self.peers.indexes() {
            self.peers.identity_mut(peer).replica_ids.forget(uid);
        }
        self.writes.forwarding.forget_groups(|other| other == id);
        if has_migrated {
            self.catalog.schedule_meta_deletion(idx, id, slot);
        }
        self.cx.emit_event(Event::GroupDropped { group: id });
    }

    /// Applies the catalog's drop status to a migrated group. The status is sent repeatedly, so ignoring it is safe.
    pub(super) fn on_drop_status(&mut self, id: GroupId, slot: Slot, status: DropStatus) {
        if status == DropStatus::Dropped {
            // A stale listing would create the replica again.
            if self.groups.listings.get(id).is_some_and(|(listed, _)| listed == slot) {
                self.on_listing(id, None);
            }
            if !self.catalog.is_opening(id) {
                self.forget_vacated(id, slot);
            }
        }
        let Some(idx) = self.groups.find(id).filter(|idx| self.groups[*idx].kind == GroupKind::Dynamic(slot)) else {
            return;
        };
        match status {
            _ if self.catalog.migrations.is_migrating(id) => {}
            DropStatus::Dropped if !self.groups[idx].is_machine_in_use() => self.delete_group(idx),
            DropStatus::Dropping | DropStatus::Dropped => {
                self.catalog.begin_drop(idx, &mut self.groups, &mut self.writes)
            }
        }
    }

    /// Removes a group from this shard: fails its pending requests and replaces it with a tombstone.
    pub(super) fn remove_group(
        &mut self,
        idx: GroupIdx,
        transfer: TransferError,
        change: MembershipError,
        read: &ReadError,
    ) {
        let Self { cx, groups, peers, clients, storage, .. } = self;
        let GroupIds { id, uid, home } = groups[idx].ids;
        storage.space.account_departure(&groups[idx], &storage.wal, &mut storage.scan);
        self.catalog.dynamic.lingering.remove(&idx);
        self.catalog.migrations.retry_ns.remove(&id);
        self.leadership.cancel_election(idx);
        self.catalog.forget_placement(idx, groups, peers);
        self.writes.fail_in_flight(idx, groups);
        self.applier.cancel_reassemblies(idx, read, cx, clients);
        self.writes.forget_proposals(idx);
        self.catch_up.cancel_queued_checkpoint(idx, groups);
        self.applier.drop_apply_queue(idx, cx, groups, peers, storage);
        let waiters = self.reads.take_waiters(idx);
        let role = groups[idx].role;
        let checkpoints = std::mem::take(&mut groups[idx].checkpoints);
        self.leadership.cancel_change(idx, change, cx, clients);
        storage.fail_group_trims(idx, cx, clients);
        self.leadership.end_transfer(&groups[idx], Err(transfer), cx, clients, peers);
        self.reads.forget_reads(idx, waiters, read, cx, clients, storage);
        self.fail_group_index_reads(idx, read);
        self.catch_up.forget_checkpoints(uid, role, checkpoints);
        self.catch_up.forget_learning(idx);
        self.leadership.forget_group(idx);
        self.storage.forget_records(idx, uid);

        assert!(
            !self.reads.wait_in(idx) && !self.has_admin_command(idx),
            "pending requests are failed before a group is removed"
        );
        self.groups.remove(idx, self.catalog.dynamic.factory.tombstone(GroupIds { id, uid, home }));
    }

    /// Advances the groups that are being dropped.
    pub(crate) fn step_drops(&mut self) {
        for (key, idx) in self.catalog.dynamic.dropping.clone() {
            let replica = &self.groups[idx].replica;
            if self.catalog.dynamic.lingering.contains_key(&idx) {
                continue;
            }
            if replica.configuration().is_end() {
                self.report_final_slot(key, idx);
            } else if replica.epoch().is_some() && self.groups[idx].is_ready_to_end() {
                self.reconfigure(idx, replica.configuration().end());
            }
        }
    }

    /// Periodically notifies the catalog's shard that a dropped group's final slot is chosen.
    fn report_final_slot(&mut self, key: CreationKey, idx: GroupIdx) {
        if self.catalog.dynamic.finish_drop_retry_ns.get(&key).is_none_or(|due_ns| *due_ns <= self.cx.now_ns) {
            self.catalog.dynamic.finish_drop_retry_ns.insert(key, self.cx.now_ns + FINISH_DROP_RETRY_NS);
            self.send_final_slot(self.groups[idx].ids.id, key.slot);
        }
    }

    /// Proposes to unlist a dropped group whose final slot is chosen, if this node leads its catalog.
    pub(crate) fn propose_finish_drop(&mut self, id: GroupId, slot: Slot) {
        let idx = self.groups.catalog(self.cx.shard_map.catalog(id)).expect("routed to the catalog's shard");
        if self.groups[idx].epoch().is_some() {
            // The command is retried if it is rejected or lost in a leader change.
            let _ = self.propose_catalog_command(idx, CatalogCommand::FinishDrop { made: slot }, drop);
        }
    }

    pub(crate) fn propose_catalog_command(
        &mut self,
        idx: GroupIdx,
        command: CatalogCommand,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        self.propose_catalog_command_with(idx, command, None, reply)
    }

    /// Proposes a catalog command with a client's idempotency token: see [`super::receipts`].
    pub(super) fn propose_catalog_command_with(
        &mut self,
        idx: GroupIdx,
        command: CatalogCommand,
        token: Option<u64>,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        let reply = ProposalReply::Callback(Box::new(reply));
        let run = ProposalRun { reply, tag: 0, count: 0, submitted_ns: self.cx.now_ns, handle: None };
        let proposed = self.propose(idx, token_entries(token), Some(command.kind_fields()), run);
        proposed.map_err(|(_, rejection)| rejection)
    }

    /// Creates, drops or migrates a group, if this node leads its catalog.
    pub(crate) fn change_groups(&mut self, change: GroupChange, deadline_ns: u64, reply: ReplyTo<GroupOutcome>) {
        self.change_groups_with(change, None, deadline_ns, reply);
    }

    /// Like [`Self::change_groups`], with a client's idempotency token.
    pub(crate) fn change_groups_with(
        &mut self,
        change: GroupChange,
        token: Option<u64>,
        deadline_ns: u64,
        reply: ReplyTo<GroupOutcome>,
    ) {
        if let Some(other) = mismatched_group(change, &self.cx, &self.groups) {
            return self.clients.send_response(reply, Ok(other), &mut self.cx);
        }
        let outcome = Arc::default();
        match self.begin_group_command(change, token, &outcome) {
            Ok((catalog, created_slot)) => {
                let command = PendingGroupCommand { change, catalog, created_slot, outcome, deadline_ns, reply };
                self.catalog.dynamic.commands.push(command);
            }
            Err(error) => self.clients.send_response(reply, Err(error), &mut self.cx),
        }
    }

    /// Validates and proposes a command. Returns the catalog's index and, for an existing group, its creation slot.
    fn begin_group_command(
        &mut self,
        change: GroupChange,
        token: Option<u64>,
        outcome: &Arc<Mutex<Option<Outcome>>>,
    ) -> Result<(GroupIdx, Option<Slot>), GroupError> {
        let id = change.group();
        if self.cx.stopping {
            return Err(Rejection::Stopping.into());
        }
        if id == 0 || id >= CATALOG_IDS_START {
            return Err(GroupError::BadNumber(id));
        }
        let is_static = id <= self.cx.config.groups;
        let assignment = self.groups.assignment_of(id);
        match change {
            GroupChange::Create(..) if is_static => return Err(GroupError::Configured(id)),
            GroupChange::Drop(..) if is_static && assignment.is_none() => return Err(GroupError::Configured(id)),
            // A placed static group stays on its default shard.
            GroupChange::Migrate(..) if assignment.is_some() && is_static => {
                return Err(GroupError::Busy);
            }
            GroupChange::Migrate(_, shard) if shard >= self.cx.shards => {
                return Err(GroupError::NoSuchShard { shard, shards: self.cx.shards });
            }
            GroupChange::Create(..) | GroupChange::Drop(..) | GroupChange::Migrate(..) => {}
        }
        let number = self.cx.shard_map.catalog(id);
        let idx = self.groups.catalog(number).expect("routed to the catalog's shard");
        if self.groups[idx].epoch().is_none() {
            return Err(Rejection::NotLeader { leader: self.groups[idx].leader_node() }.into());
        }
        if self.catalog.dynamic.commands.len() >= GROUP_ORDERS_MAX {
            return Err(Overload::Group.rejection().into());
        }
        let outcome = Arc::clone(outcome);
        let reply = move |result| *outcome.lock().expect("no holder panics") = Some(result);
        // Only a drop gets here for a placed static group. The drop assigns the group to no nodes.
        if is_static && let Some(&Assignment { version, policy, .. }) = assignment {
            self.propose_command(idx, &Command::Set { id, version, policy, nodes: Vec::new() }, reply)?;
            return Ok((idx, Some(Slot::ZERO)));
        }
        let catalog = &self.groups[idx].apply.catalog;
        let found = catalog.find(id).map(|(slot, group)| (slot, group.dropping));
        let busy = self.catalog.dynamic.has_command_for(id);
        let configuration = self.groups[idx].replica.configuration();
        let voters = configuration.voters.len();
        let is_valid = |phase_2| configuration.resize(phase_2).is_some();
        let (command, slot) = match (change, found) {
            (GroupChange::Migrate(..), _) if busy => return Err(GroupError::Busy),
            (GroupChange::Migrate(..), None) if !is_static => return Err(GroupError::UnknownGroup(id)),
            (GroupChange::Migrate(..), Some((_, true))) => return Err(GroupError::Ending),
            (GroupChange::Migrate(..), None) if !catalog.has_room_for(id) => return Err(GroupError::TooManyPlaced),
            (GroupChange::Migrate(_, shard), _) => {
                let on = TargetShard::new(shard, self.cx.shards, assignment.is_some());
                let made = found.map(|(slot, _)| slot);
                (CatalogCommand::migrate(id, made.unwrap_or(Slot::ZERO), on), made)
            }
            (GroupChange::Create(..), Some(_)) => return Err(GroupError::Exists(id)),
            (GroupChange::Drop(..), None) if !busy => return Err(GroupError::UnknownGroup(id)),
            _ if busy => return Err(GroupError::Busy),
            (GroupChange::Create(..), None) if catalog.is_full() => return Err(GroupError::TooMany),
            (GroupChange::Create(_, phase_2), None) if !is_valid(phase_2) => {
                return Err(GroupError::Quorum { phase_2, voters });
            }
            (GroupChange::Create(_, phase_2), None) => (CatalogCommand::Create { id, phase_2 }, None),
            (GroupChange::Drop(..), Some((slot, _))) => (CatalogCommand::BeginDrop { made: slot }, Some(slot)),
            (GroupChange::Drop(..), None) => unreachable!("rejected above as busy or unknown"),
        };
        self.propose_catalog_command_with(idx, command, token, reply)?;
        Ok((idx, slot))
    }

    /// The dynamic groups in this shard's catalogs, as applied on this node.
    pub(crate) fn dynamic_groups(&self) -> Vec<DynamicGroup> {
        let describe = |idx: GroupIdx| {
            let catalog = &self.groups[idx].apply.catalog;
            catalog.iter().map(|(slot, group)| describe_group(group.id, slot, group.dropping, &self.cx))
        };
        self.groups.catalogs().flat_map(describe).collect()
    }
}

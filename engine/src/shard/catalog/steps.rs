//! Steps that drive a replica or span many parts: creating and dropping groups.

use std::sync::{Arc, Mutex};

use synod_core::planted::{Bug, is};
use synod_core::{Configuration, ReplicaId, Slot};

use super::dynamic_groups::{FINISH_DROP_RETRY_NS, PendingGroupCommand, describe_group, mismatched_group};
use super::migration::DropStatus;

use super::receipts::token_entries;
use crate::api::groups::{CATALOG_IDS_START, GroupChange, GroupError, GroupOutcome, MadeGroup};
use crate::api::limits::{GROUP_ORDERS_MAX, GROUPS_DROPPED_MAX};
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, Outcome, Overload, Rejection, TransferError};
use crate::api::reads::ReadError;
use crate::data_dir::peers::Genesis;
use crate::shard::Shard;
use crate::shard::context::events::Event;
use crate::shard::group::{Group, GroupIds, GroupKind, PendingWork, ProposalReply, ProposalRun};
use crate::shard::request::ReplyTo;
use crate::state::catalog::{CatalogCommand, DynamicGroup, TargetShard};
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Command};

impl Shard {
    /// Sets the initial voters, including this node's first replica, of all groups of one of the cluster's original
    /// shards. Called once: when the shard is created, or after mutual contact with the last initial member. A group
    /// does not vote until its initial members are known.
    pub(crate) fn set_initial_members(&mut self, first_shard: usize, genesis: &Genesis) {
        let mut founders = genesis.clone();
        founders.sort_unstable();
        let config = &self.cx.config;
        let other_kind =
            founders.iter().find(|(node, replica)| config.is_witness(*node) != ReplicaId(*replica).is_witness());
        if let Some((node, replica)) = other_kind {
            let is = if ReplicaId(*replica).is_witness() { "is a witness" } else { "is not a witness" };
            self.cx.fail(format!(
                "node {node} {is} according to its data directory, but this node's config disagrees: correct \
                 `witnesses`, which must be the same on all nodes"
            ));
            return;
        }
        let genesis = Configuration::genesis(founders.into_iter().map(|(node, replica)| (node, ReplicaId(replica))));
        self.catalog.dynamic.set_initial_members(first_shard, &genesis);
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
                    Some(birth) => birth.sized(genesis.clone()),
                    None => continue,
                },
                GroupKind::Catalog | GroupKind::Vacant => genesis.clone(),
            };
            self.step_replica(idx, &[], |r, out| r.set_genesis(genesis, out));
        }
    }

    /// Creates and deletes groups to match the changed catalogs.
    pub(crate) fn reconcile_catalogs(&mut self) {
        while let Some(number) = self.catalog.dynamic.changed.pop_first() {
            // A group that migrated here belongs to a catalog on another shard.
            if let Some(place) = self.groups.catalog(number) {
                self.reconcile_catalog(number, place);
                self.catalog.migrations.check_soon();
            }
        }
    }

    fn reconcile_catalog(&mut self, number: u64, place: GroupIdx) {
        self.catalog.schedule_placed(place, true, &self.cx, &self.groups, &mut self.peers);
        let applied = self.groups[place].apply.slot;
        let directory = &self.groups[place].apply.catalog;
        let here = &self.catalog.dynamic.by_slot;
        let ours = (number, Slot::ZERO)..(number + 1, Slot::ZERO);
        let gone: Vec<GroupIdx> = here
            .range(ours.clone())
            .filter(|((_, slot), _)| directory.get(*slot).is_none())
            .map(|(_, idx)| *idx)
            .collect();
        let is_guest =
            |slot: Slot, id: GroupId| self.cx.placement.away(id).is_some_and(|away| away.created_slot == slot);
        let new: Vec<(Slot, DynamicGroup)> = directory
            .iter()
            .filter(|(slot, made)| !here.contains_key(&(number, *slot)) && !is_guest(*slot, made.id))
            .filter(|(_, made)| directory.assignment(made.id).is_none())
            .map(|(slot, made)| (slot, made.clone()))
            .collect();
        // Defer a group that is migrating or on an apply thread, and a new group whose id is still in use.
        let is_lent = |idx: GroupIdx| self.groups[idx].is_machine_in_job();
        let busy = |id: GroupId| {
            self.catalog.migrations.is_migrating(id)
                || self.cx.placement.away(id).is_some()
                || self.groups.find(id).is_some_and(is_lent)
        };
        let all = gone.len() + new.len();
        let gone: Vec<GroupIdx> = gone
            .into_iter()
            .filter(|idx| !self.catalog.migrations.is_migrating(self.groups[*idx].ids.id) && !is_lent(*idx))
            .collect();
        let new: Vec<(Slot, DynamicGroup)> = new.into_iter().filter(|(_, made)| !busy(made.id)).collect();
        if gone.len() + new.len() < all {
            self.catalog.dynamic.unfinished.insert(number);
        }
        let over =
            |((_, slot), _): &(&(u64, Slot), &(GroupId, u64))| *slot <= applied && directory.get(*slot).is_none();
        let over: Vec<((u64, Slot), (GroupId, u64))> = self
            .catalog
            .dynamic
            .migrated_home
            .range(ours.clone())
            .filter(over)
            .map(|(made, noted)| (*made, *noted))
            .collect();
        // The state machine deletes its data before the WAL forgets the group, so a crash repeats the call.
        for idx in &gone {
            if let Some(machine) = self.groups[*idx].delivery.machine_mut() {
                machine.dropped();
            }
        }
        if (!gone.is_empty() || !new.is_empty() || !over.is_empty()) && !is(Bug::GroupsAreNotRecorded) {
            let frame = self.storage.persist_catalog_slot(&self.groups[place]);
            if !gone.is_empty() || !over.is_empty() {
                self.catalog.dynamic.deleting = Some(frame);
            }
        }
        for (made, (id, _)) in over {
            self.catalog.dynamic.migrated_home.remove(&made);
            self.catalog.schedule_meta_deletion(place, id, made.1, self.catalog.dynamic.deleting);
        }
        gone.into_iter().for_each(|idx| self.delete_group(idx));
        for (slot, made) in new {
            if let Some(idx) = self.catalog.add_group(made.id, slot, 0, &mut self.cx, &mut self.groups, &self.storage) {
                self.start_group(idx);
            }
        }
        let directory = &self.groups[place].apply.catalog;
        let ends = |((_, slot), _): &(&(u64, Slot), &GroupIdx)| directory.get(*slot).is_some_and(|made| made.dropping);
        let ending: Vec<GroupIdx> =
            self.catalog.dynamic.by_slot.range(ours).filter(ends).map(|(_, idx)| *idx).collect();
        ending.into_iter().for_each(|idx| self.catalog.begin_drop(idx, &mut self.groups, &mut self.writes));
    }

    /// Starts a replica that [`Self::add_group`] has added.
    pub(super) fn start_group(&mut self, idx: GroupIdx) {
        self.connect_group(idx);
        if self.cx.started {
            self.leadership.arm_timer(idx, true, &mut self.cx, &mut self.groups, &self.peers);
        }
        let Group { ids: GroupIds { id, uid, .. }, incarnation: stay, .. } = self.groups[idx];
        if stay == 0 {
            tracing::info!(group = id, uid = format!("{uid:032x}"), "a group is made");
            self.cx.emit_event(Event::GroupMade { group: id });
        } else {
            tracing::info!(group = id, stay, "a group comes to this node");
            self.cx.emit_event(Event::GroupArrived { group: id });
        }
    }

    /// Deletes a dynamic group: fails its pending requests and leaves a tombstone.
    fn delete_group(&mut self, idx: GroupIdx) {
        let group = &mut self.groups[idx];
        let GroupKind::Dynamic(slot) = group.kind else { unreachable!("only these are deleted") };
        let GroupIds { id, uid, home } = group.ids;
        tracing::info!(group = id, uid = format!("{uid:032x}"), "a group is dropped");
        group.dropping = true;
        let arrival = group.migration;
        let change = MembershipError::Rejected(Rejection::UnknownGroup);
        self.remove_group(idx, TransferError::UnknownGroup(id), change, &ReadError::UnknownGroup(id));
        self.catalog.dynamic.unregister((home, slot));
        self.catalog.dynamic.factory.replica_ids.forget(uid);
        self.peers.iter_mut().for_each(|peer| peer.replica_ids.forget(uid));
        self.catalog.dynamic.dropped += 1;
        if arrival > 0 {
            self.catalog.schedule_meta_deletion(idx, id, slot, self.catalog.dynamic.deleting);
        }
        self.cx.emit_event(Event::GroupDropped { group: id });
    }

    /// Applies the catalog's status to a migrated group. The catalog's shard repeats it, so it can be ignored for now.
    pub(super) fn on_drop_status(&mut self, id: GroupId, made: Slot, fate: DropStatus) {
        let Some(idx) = self.groups.find(id).filter(|idx| self.groups[*idx].kind == GroupKind::Dynamic(made)) else {
            return;
        };
        match fate {
            _ if self.catalog.migrations.is_migrating(id) => {}
            DropStatus::Dropped if self.groups[idx].is_machine_in_job() => {}
            DropStatus::Dropping => self.catalog.begin_drop(idx, &mut self.groups, &mut self.writes),
            DropStatus::Dropped => {
                // As on the home shard, the state machine deletes its data before the node forgets the group.
                if let Some(machine) = self.groups[idx].delivery.machine_mut() {
                    machine.dropped();
                }
                self.delete_group(idx);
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
        let GroupIds { id, uid, home } = self.groups[idx].ids;
        self.storage.account_departure(&self.groups[idx]);
        self.leadership.cancel_election(idx, &mut self.groups);
        self.catalog.forget_placement(idx, &self.cx, &self.groups, &mut self.peers);
        self.writes.fail_in_flight(idx, &mut self.groups);
        self.applier.cancel_reassemblies(idx, read, &mut self.cx, &mut self.clients);
        self.writes.forget_proposals(idx, &mut self.groups);
        self.catch_up.cancel_queued_checkpoint(idx, &mut self.groups);
        self.applier.drop_apply_queue(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
        let waiters = self.reads.take_waiters(&mut self.groups[idx]);
        let group = &mut self.groups[idx];
        let kept = std::mem::take(&mut group.checkpoints);
        self.leadership.cancel_change(idx, change, &mut self.cx, &mut self.groups, &mut self.clients);
        self.storage.fail_group_trims(idx, &mut self.cx, &mut self.clients);
        self.leadership.cancel_transfer(
            idx,
            transfer,
            &mut self.cx,
            &mut self.groups,
            &mut self.clients,
            &mut self.peers,
        );
        self.reads.forget_reads(idx, waiters, read, &mut self.cx, &mut self.clients, &mut self.storage);
        self.fail_group_index_reads(idx, read);
        self.catch_up.forget_checkpoints(uid, kept);
        self.catch_up.forget_learning(idx);
        self.leadership.forget_announcements(idx);
        self.storage.forget_records(idx, uid);

        let PendingWork { proposals, reads, admin_commands: orders, state: _ } = self.groups[idx].pending_work();
        assert!(!proposals && !reads && !orders, "whoever waits for a group is told before it is gone");
        self.groups.remove(idx, self.catalog.dynamic.factory.tombstone(GroupIds { id, uid, home }));
    }

    /// Advances the groups that are being dropped. Called on ticks.
    pub(crate) fn step_drops(&mut self) {
        let places: Vec<((u64, Slot), GroupIdx)> =
            self.catalog.dynamic.dropping.iter().map(|(made, idx)| (*made, *idx)).collect();
        for ((directory, slot), idx) in places {
            let replica = &self.groups[idx].replica;
            if replica.configuration().is_end() {
                self.report_final_slot((directory, slot), idx);
            } else if replica.epoch().is_some() {
                let end = replica.configuration().end();
                self.step_replica(idx, &[], |r, out| {
                    r.reconfigure(end, out);
                });
            }
        }
    }

    /// Periodically notifies the catalog's shard that a group's final slot is chosen.
    fn report_final_slot(&mut self, made: (u64, Slot), idx: GroupIdx) {
        if self.catalog.dynamic.finish_drop_retry_ns.get(&made).is_none_or(|due_ns| *due_ns <= self.cx.now_ns) {
            self.catalog.dynamic.finish_drop_retry_ns.insert(made, self.cx.now_ns + FINISH_DROP_RETRY_NS);
            self.send_final_slot(self.groups[idx].ids.id, made.1);
        }
    }

    /// Proposes to forget a group whose final slot is chosen, if this node leads its catalog.
    pub(crate) fn propose_finish_drop(&mut self, id: GroupId, made: Slot) {
        let directory =
            self.groups.catalog(self.cx.shard_map.catalog(id)).expect("it was sent to the directory's shard");
        if self.groups[directory].epoch().is_some() {
            // The command is retried if it is rejected or lost in a leader change.
            let _ = self.propose_catalog_command(directory, CatalogCommand::FinishDrop { made }, |_| ());
        }
    }

    pub(super) fn propose_catalog_command(
        &mut self,
        directory: GroupIdx,
        order: CatalogCommand,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        self.propose_catalog_command_with(directory, order, None, reply)
    }

    /// Proposes a catalog command with a client's idempotency token: see [`receipts`].
    pub(super) fn propose_catalog_command_with(
        &mut self,
        directory: GroupIdx,
        order: CatalogCommand,
        token: Option<u64>,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        let run = ProposalRun {
            reply: ProposalReply::Callback(Box::new(reply)),
            tag: 0,
            count: 0,
            submitted_ns: self.cx.now_ns,
            handle: None,
        };
        let proposed = self.propose(directory, &token_entries(token), Some(order.header()), run);
        proposed.map_err(|(_, rejection)| rejection)
    }

    /// Creates, drops or migrates a group, if this node leads its catalog.
    pub(crate) fn change_groups(&mut self, change: GroupChange, until_ns: u64, reply: ReplyTo<GroupOutcome>) {
        self.change_groups_with(change, None, until_ns, reply);
    }

    /// Like [`Self::change_groups`], with a client's idempotency token.
    pub(crate) fn change_groups_with(
        &mut self,
        change: GroupChange,
        token: Option<u64>,
        until_ns: u64,
        reply: ReplyTo<GroupOutcome>,
    ) {
        if let Some(other) = mismatched_group(change, &self.cx, &self.groups) {
            return self.clients.send_response(reply, Ok(other), &mut self.cx);
        }
        let told = Arc::default();
        match self.begin_group_command(change, token, &told) {
            Ok((directory, made)) => {
                self.catalog.dynamic.commands.push(PendingGroupCommand {
                    change,
                    catalog: directory,
                    created_slot: made,
                    outcome: told,
                    deadline_ns: until_ns,
                    reply,
                });
            }
            Err(error) => self.clients.send_response(reply, Err(error), &mut self.cx),
        }
    }

    /// Validates and proposes a command. Returns the catalog's index and, for an existing group, its creation slot.
    fn begin_group_command(
        &mut self,
        change: GroupChange,
        token: Option<u64>,
        told: &Arc<Mutex<Option<Outcome>>>,
    ) -> Result<(GroupIdx, Option<Slot>), GroupError> {
        let id = change.group();
        if self.cx.stopping {
            return Err(Rejection::Stopping.into());
        }
        if id == 0 || id >= CATALOG_IDS_START {
            return Err(GroupError::BadNumber(id));
        }
        let configured = id <= self.cx.config.groups;
        let assignment = self.groups.assignment_of(id);
        match change {
            GroupChange::Create(..) if configured => return Err(GroupError::Configured(id)),
            GroupChange::Drop(..) if configured && assignment.is_none() => return Err(GroupError::Configured(id)),
            // A placed group stays on its catalog's shard.
            GroupChange::Migrate(..) if assignment.is_some() => return Err(GroupError::Busy),
            GroupChange::Migrate(_, shard) if shard >= self.cx.shards => {
                return Err(GroupError::NoSuchShard { shard, shards: self.cx.shards });
            }
            // Nodes with a different shard count could not reach the group there.
            GroupChange::Migrate(_, shard)
                if shard != self.cx.shard_map.shard(id) && self.peers.other_shard_counts().next().is_some() =>
            {
                return Err(GroupError::Busy);
            }
            GroupChange::Create(..) | GroupChange::Drop(..) | GroupChange::Migrate(..) => {}
        }
        let number = self.cx.shard_map.catalog(id);
        let directory = self.groups.catalog(number).expect("who sends the order asks the shard of the directory");
        if self.groups[directory].epoch().is_none() {
            return Err(Rejection::NotLeader { leader: self.groups[directory].leader_node() }.into());
        }
        if self.catalog.dynamic.commands.len() >= GROUP_ORDERS_MAX {
            return Err(Overload::Group.rejection().into());
        }
        let tell = Arc::clone(told);
        let tell = move |outcome| *tell.lock().expect("no holder panics") = Some(outcome);
        if let Some(&Assignment { version, policy, .. }) = assignment.filter(|_| configured) {
            self.propose_command(directory, &Command::Set { id, version, policy, nodes: Vec::new() }, tell)?;
            return Ok((directory, Some(Slot::ZERO)));
        }
        let list = &self.groups[directory].apply.catalog;
        let found = list.find(id).map(|(slot, made)| (slot, made.dropping));
        let busy = self.catalog.dynamic.has_command_for(id);
        let configuration = self.groups[directory].replica.configuration();
        let (voters, may_choose) = (configuration.voters.len(), |phase_2| configuration.resize(phase_2).is_some());
        let (order, made) = match (change, found) {
            (GroupChange::Migrate(..), _) if busy => return Err(GroupError::Busy),
            (GroupChange::Migrate(..), None) if !configured => return Err(GroupError::UnknownGroup(id)),
            (GroupChange::Migrate(..), Some((_, true))) => return Err(GroupError::Ending),
            (GroupChange::Migrate(..), None) if !list.has_room_for(id) => return Err(GroupError::TooManyPlaced),
            (GroupChange::Migrate(_, shard), made) => {
                let on = TargetShard { shard: shard as u16, shards: self.cx.shards as u16 };
                match made {
                    Some((made, _)) => (CatalogCommand::MigrateDynamic { made, on }, Some(made)),
                    None => (CatalogCommand::MigrateStatic { id, on }, None),
                }
            }
            (GroupChange::Create(..), Some(_)) => return Err(GroupError::Exists(id)),
            (GroupChange::Drop(..), None) if !busy => return Err(GroupError::UnknownGroup(id)),
            _ if busy => return Err(GroupError::Busy),
            (GroupChange::Create(..), None) if list.is_full() => return Err(GroupError::TooMany),
            (GroupChange::Create(_, phase_2), None) if !may_choose(phase_2) => {
                return Err(GroupError::Quorum { phase_2, voters });
            }
            (GroupChange::Create(..), None) if self.catalog.dynamic.dropped >= GROUPS_DROPPED_MAX => {
                return Err(GroupError::UsedUp);
            }
            (GroupChange::Create(_, phase_2), None) => (CatalogCommand::Create { id, phase_2 }, None),
            (GroupChange::Drop(..), Some((made, _))) => (CatalogCommand::BeginDrop { made }, Some(made)),
            (GroupChange::Drop(..), None) => unreachable!("it is busy or unknown"),
        };
        self.propose_catalog_command_with(directory, order, token, tell)?;
        Ok((directory, made))
    }

    /// The dynamic groups in this shard's catalogs, as applied on this node.
    pub(crate) fn dynamic_groups(&self) -> Vec<MadeGroup> {
        let of = |idx: GroupIdx| {
            let list = &self.groups[idx].apply.catalog;
            list.iter().map(|(slot, made)| describe_group(made.id, slot, made.dropping, &self.cx))
        };
        self.groups.catalogs().flat_map(of).collect()
    }
}

//! Steps that drive a replica or span many parts: creating and dropping groups.

use std::sync::{Arc, Mutex};

use synod_core::planted::{Bug, is};
use synod_core::{Configuration, ReplicaId, Slot};

use super::dynamic_groups::{FORGET_AGAIN_NS, PendingOrder, made_group, other_than_meant};
use super::migration::Fate;

use super::receipts::token_entries;
use crate::api::groups::{DIRECTORY_NUMBERS, GroupChange, GroupError, GroupOutcome, MadeGroup};
use crate::api::limits::{GROUP_ORDERS_MAX, GROUPS_DROPPED_MAX};
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, Outcome, Overload, Rejection, TransferError};
use crate::api::reads::ReadError;
use crate::data_dir::peers::Genesis;
use crate::shard::Shard;
use crate::shard::context::events::Event;
use crate::shard::group::{Group, GroupKind, GroupNames, Reply, Run, UnderWay};
use crate::shard::request::ReplyTo;
use crate::state::directory::{Made, On, Order};
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Command};

impl Shard {
    /// Sets the initial voters, including this node's first replica, of all groups of one of the cluster's original
    /// shards. Called once: when the shard is created, or after mutual contact with the last initial member. A group
    /// does not vote until its initial members are known.
    pub(crate) fn found(&mut self, first_shard: usize, genesis: &Genesis) {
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
        self.catalog.made.found(first_shard, &genesis);
        let first_shards = self.cx.shard_map.first_shards;
        for at in self.groups.indexes() {
            let group = &self.groups[at];
            if group.names.home % first_shards != first_shard as u64 {
                continue;
            }
            let genesis = match group.kind {
                GroupKind::Configured => {
                    let phase_2 = self.cx.config.phase_2;
                    genesis.clone().with_phase_2(phase_2).expect("phase_2 is at most the member count")
                }
                GroupKind::Made(slot) => match self.catalog.birth_of(group.names.home, slot, &self.groups) {
                    Some(birth) => birth.sized(genesis.clone()),
                    None => continue,
                },
                GroupKind::Directory | GroupKind::Gone => genesis.clone(),
            };
            self.act(at, &[], |r, out| r.found(genesis, out));
        }
    }

    /// Creates and deletes groups to match the changed catalogs.
    pub(crate) fn follow_directories(&mut self) {
        while let Some(number) = self.catalog.made.changed.pop_first() {
            // A group that migrated here belongs to a catalog on another shard.
            if let Some(place) = self.groups.catalog(number) {
                self.follow_directory(number, place);
                self.catalog.moves.look_soon();
            }
        }
    }

    fn follow_directory(&mut self, number: u64, place: GroupIdx) {
        self.catalog.note_placements(place, true, &self.cx, &self.groups, &mut self.peers);
        let applied = self.groups[place].apply.slot;
        let directory = &self.groups[place].apply.directory;
        let here = &self.catalog.made.by_slot;
        let ours = (number, Slot::ZERO)..(number + 1, Slot::ZERO);
        let gone: Vec<GroupIdx> = here
            .range(ours.clone())
            .filter(|((_, slot), _)| directory.get(*slot).is_none())
            .map(|(_, at)| *at)
            .collect();
        let is_guest = |slot: Slot, id: GroupId| self.cx.placement.away(id).is_some_and(|away| away.made == slot);
        let new: Vec<(Slot, Made)> = directory
            .iter()
            .filter(|(slot, made)| !here.contains_key(&(number, *slot)) && !is_guest(*slot, made.id))
            .filter(|(_, made)| directory.assignment(made.id).is_none())
            .map(|(slot, made)| (slot, made.clone()))
            .collect();
        // Defer a group that is migrating or on an apply thread, and a new group whose id is still in use.
        let is_lent = |at: GroupIdx| self.groups[at].is_machine_lent();
        let busy = |id: GroupId| {
            self.catalog.moves.is_moving(id)
                || self.cx.placement.away(id).is_some()
                || self.groups.find(id).is_some_and(is_lent)
        };
        let all = gone.len() + new.len();
        let gone: Vec<GroupIdx> = gone
            .into_iter()
            .filter(|at| !self.catalog.moves.is_moving(self.groups[*at].names.id) && !is_lent(*at))
            .collect();
        let new: Vec<(Slot, Made)> = new.into_iter().filter(|(_, made)| !busy(made.id)).collect();
        if gone.len() + new.len() < all {
            self.catalog.made.unfinished.insert(number);
        }
        let over =
            |((_, slot), _): &(&(u64, Slot), &(GroupId, u64))| *slot <= applied && directory.get(*slot).is_none();
        let over: Vec<((u64, Slot), (GroupId, u64))> =
            self.catalog.made.noted.range(ours.clone()).filter(over).map(|(made, noted)| (*made, *noted)).collect();
        // The state machine deletes its data before the WAL forgets the group, so a crash repeats the call.
        for at in &gone {
            if let Some(machine) = self.groups[*at].delivery.machine_mut() {
                machine.dropped();
            }
        }
        if (!gone.is_empty() || !new.is_empty() || !over.is_empty()) && !is(Bug::GroupsAreNotRecorded) {
            let frame = self.storage.record_directory(&self.groups[place]);
            if !gone.is_empty() || !over.is_empty() {
                self.catalog.made.deleting = Some(frame);
            }
        }
        for (made, (id, _)) in over {
            self.catalog.made.noted.remove(&made);
            self.catalog.forget_move(place, id, made.1, self.catalog.made.deleting);
        }
        gone.into_iter().for_each(|at| self.delete_group(at));
        for (slot, made) in new {
            if let Some(at) = self.catalog.add_group(made.id, slot, 0, &mut self.cx, &mut self.groups, &self.storage) {
                self.begin_group(at);
            }
        }
        let directory = &self.groups[place].apply.directory;
        let ends = |((_, slot), _): &(&(u64, Slot), &GroupIdx)| directory.get(*slot).is_some_and(|made| made.ending);
        let ending: Vec<GroupIdx> = self.catalog.made.by_slot.range(ours).filter(ends).map(|(_, at)| *at).collect();
        ending.into_iter().for_each(|at| self.catalog.end_group(at, &mut self.groups, &mut self.writes));
    }

    /// Starts a replica that [`Self::add_group`] has added.
    pub(super) fn begin_group(&mut self, at: GroupIdx) {
        self.connect_group(at);
        if self.cx.started {
            self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
        }
        let Group { names: GroupNames { id, uid, .. }, stay, .. } = self.groups[at];
        if stay == 0 {
            tracing::info!(group = id, uid = format!("{uid:032x}"), "a group is made");
            self.cx.tell_event(Event::GroupMade { group: id });
        } else {
            tracing::info!(group = id, stay, "a group comes to this node");
            self.cx.tell_event(Event::GroupArrived { group: id });
        }
    }

    /// Deletes a dynamic group: fails its pending requests and leaves a tombstone.
    fn delete_group(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        let GroupKind::Made(slot) = group.kind else { unreachable!("only these are deleted") };
        let GroupNames { id, uid, home } = group.names;
        tracing::info!(group = id, uid = format!("{uid:032x}"), "a group is dropped");
        group.ending = true;
        let arrival = group.arrival;
        let change = MembershipError::Rejected(Rejection::UnknownGroup);
        self.retire(at, TransferError::UnknownGroup(id), change, &ReadError::UnknownGroup(id));
        self.catalog.made.leave((home, slot));
        self.catalog.made.maker.names.forget(uid);
        self.peers.iter_mut().for_each(|peer| peer.names.forget(uid));
        self.catalog.made.dropped += 1;
        if arrival > 0 {
            self.catalog.forget_move(at, id, slot, self.catalog.made.deleting);
        }
        self.cx.tell_event(Event::GroupDropped { group: id });
    }

    /// Applies the catalog's status to a migrated group. The catalog's shard repeats it, so it can be ignored for now.
    pub(super) fn heed(&mut self, id: GroupId, made: Slot, fate: Fate) {
        let Some(at) = self.groups.find(id).filter(|at| self.groups[*at].kind == GroupKind::Made(made)) else {
            return;
        };
        match fate {
            _ if self.catalog.moves.is_moving(id) => {}
            Fate::Gone if self.groups[at].is_machine_lent() => {}
            Fate::Ends => self.catalog.end_group(at, &mut self.groups, &mut self.writes),
            Fate::Gone => {
                // As on the home shard, the state machine deletes its data before the node forgets the group.
                if let Some(machine) = self.groups[at].delivery.machine_mut() {
                    machine.dropped();
                }
                self.delete_group(at);
            }
        }
    }

    /// Removes a group from this shard: fails its pending requests and replaces it with a tombstone.
    pub(super) fn retire(&mut self, at: GroupIdx, transfer: TransferError, change: MembershipError, read: &ReadError) {
        let GroupNames { id, uid, home } = self.groups[at].names;
        self.storage.note_departure(&self.groups[at]);
        self.leadership.forget_election(at, &mut self.groups);
        self.catalog.forget_placement(at, &self.cx, &self.groups, &mut self.peers);
        self.writes.fail_in_flight(at, &mut self.groups);
        self.applier.forget_large(at, read, &mut self.cx, &mut self.clients);
        self.writes.forget_proposals(at, &mut self.groups);
        self.catch_up.cancel_queued_checkpoint(at, &mut self.groups);
        self.applier.forget_queue(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
        let waiters = self.reads.take_waiters(&mut self.groups[at]);
        let group = &mut self.groups[at];
        let kept = std::mem::take(&mut group.checkpoints);
        self.leadership.cancel_change(at, change, &mut self.cx, &mut self.groups, &mut self.clients);
        self.storage.forget_trims(at, &mut self.cx, &mut self.clients);
        self.leadership.forget_transfer(
            at,
            transfer,
            &mut self.cx,
            &mut self.groups,
            &mut self.clients,
            &mut self.peers,
        );
        self.reads.forget_reads(at, waiters, read, &mut self.cx, &mut self.clients, &mut self.storage);
        self.forget_points(at, read);
        self.catch_up.forget_checkpoints(uid, kept);
        self.catch_up.forget_learning(at);
        self.leadership.forget_announcements(at);
        self.storage.forget_records(at, uid);

        let UnderWay { proposals, reads, orders, state: _ } = self.groups[at].under_way();
        assert!(!proposals && !reads && !orders, "whoever waits for a group is told before it is gone");
        self.groups.remove(at, self.catalog.made.maker.tombstone(GroupNames { id, uid, home }));
    }

    /// Advances the groups that are being dropped. Called on ticks.
    pub(crate) fn end_groups(&mut self) {
        let places: Vec<((u64, Slot), GroupIdx)> =
            self.catalog.made.ending.iter().map(|(made, at)| (*made, *at)).collect();
        for ((directory, slot), at) in places {
            let replica = &self.groups[at].replica;
            if replica.configuration().is_end() {
                self.tell_end((directory, slot), at);
            } else if replica.epoch().is_some() {
                let end = replica.configuration().end();
                self.act(at, &[], |r, out| {
                    r.reconfigure(end, out);
                });
            }
        }
    }

    /// Periodically notifies the catalog's shard that a group's final slot is chosen.
    fn tell_end(&mut self, made: (u64, Slot), at: GroupIdx) {
        if self.catalog.made.forget_again.get(&made).is_none_or(|due_ns| *due_ns <= self.cx.now_ns) {
            self.catalog.made.forget_again.insert(made, self.cx.now_ns + FORGET_AGAIN_NS);
            self.send_end(self.groups[at].names.id, made.1);
        }
    }

    /// Proposes to forget a group whose final slot is chosen, if this node leads its catalog.
    pub(crate) fn forget_group(&mut self, id: GroupId, made: Slot) {
        let directory =
            self.groups.catalog(self.cx.shard_map.directory(id)).expect("it was sent to the directory's shard");
        if self.groups[directory].epoch_of().is_some() {
            // The command is retried if it is rejected or lost in a leader change.
            let _ = self.propose_order(directory, Order::Forget { made }, |_| ());
        }
    }

    pub(super) fn propose_order(
        &mut self,
        directory: GroupIdx,
        order: Order,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        self.propose_order_with(directory, order, None, reply)
    }

    /// Proposes a catalog command with a client's idempotency token: see [`receipts`].
    pub(super) fn propose_order_with(
        &mut self,
        directory: GroupIdx,
        order: Order,
        token: Option<u64>,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        let run = Run {
            reply: Reply::Callback(Box::new(reply)),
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
        if let Some(other) = other_than_meant(change, &self.cx, &self.groups) {
            return self.clients.answer(reply, Ok(other), &mut self.cx);
        }
        let told = Arc::default();
        match self.begin_order(change, token, &told) {
            Ok((directory, made)) => {
                self.catalog.made.orders.push(PendingOrder { change, directory, made, told, until_ns, reply });
            }
            Err(error) => self.clients.answer(reply, Err(error), &mut self.cx),
        }
    }

    /// Validates and proposes a command. Returns the catalog's index and, for an existing group, its creation slot.
    fn begin_order(
        &mut self,
        change: GroupChange,
        token: Option<u64>,
        told: &Arc<Mutex<Option<Outcome>>>,
    ) -> Result<(GroupIdx, Option<Slot>), GroupError> {
        let id = change.group();
        if self.cx.stopping {
            return Err(Rejection::Stopping.into());
        }
        if id == 0 || id >= DIRECTORY_NUMBERS {
            return Err(GroupError::BadNumber(id));
        }
        let configured = id <= self.cx.config.groups;
        let assignment = self.groups.assignment_of(id);
        match change {
            GroupChange::Create(..) if configured => return Err(GroupError::Configured(id)),
            GroupChange::Drop(..) if configured && assignment.is_none() => return Err(GroupError::Configured(id)),
            // A placed group stays on its catalog's shard.
            GroupChange::Place(..) if assignment.is_some() => return Err(GroupError::Busy),
            GroupChange::Place(_, shard) if shard >= self.cx.shards => {
                return Err(GroupError::NoSuchShard { shard, shards: self.cx.shards });
            }
            // Nodes with a different shard count could not reach the group there.
            GroupChange::Place(_, shard)
                if shard != self.cx.shard_map.shard(id) && self.peers.other_sizes().next().is_some() =>
            {
                return Err(GroupError::Busy);
            }
            GroupChange::Create(..) | GroupChange::Drop(..) | GroupChange::Place(..) => {}
        }
        let number = self.cx.shard_map.directory(id);
        let directory = self.groups.catalog(number).expect("who sends the order asks the shard of the directory");
        if self.groups[directory].epoch_of().is_none() {
            return Err(Rejection::NotLeader { leader: self.groups[directory].leader_of() }.into());
        }
        if self.catalog.made.orders.len() >= GROUP_ORDERS_MAX {
            return Err(Overload::Group.rejection().into());
        }
        let tell = Arc::clone(told);
        let tell = move |outcome| *tell.lock().expect("no holder panics") = Some(outcome);
        if let Some(&Assignment { version, policy, .. }) = assignment.filter(|_| configured) {
            self.propose_command(directory, &Command::Set { id, version, policy, nodes: Vec::new() }, tell)?;
            return Ok((directory, Some(Slot::ZERO)));
        }
        let list = &self.groups[directory].apply.directory;
        let found = list.find(id).map(|(slot, made)| (slot, made.ending));
        let busy = self.catalog.made.has_order_for(id);
        let configuration = self.groups[directory].replica.configuration();
        let (voters, may_choose) = (configuration.voters.len(), |phase_2| configuration.resize(phase_2).is_some());
        let (order, made) = match (change, found) {
            (GroupChange::Place(..), _) if busy => return Err(GroupError::Busy),
            (GroupChange::Place(..), None) if !configured => return Err(GroupError::UnknownGroup(id)),
            (GroupChange::Place(..), Some((_, true))) => return Err(GroupError::Ending),
            (GroupChange::Place(..), None) if !list.has_room_for(id) => return Err(GroupError::TooManyPlaced),
            (GroupChange::Place(_, shard), made) => {
                let on = On { shard: shard as u16, shards: self.cx.shards as u16 };
                match made {
                    Some((made, _)) => (Order::PlaceMade { made, on }, Some(made)),
                    None => (Order::Place { id, on }, None),
                }
            }
            (GroupChange::Create(..), Some(_)) => return Err(GroupError::Exists(id)),
            (GroupChange::Drop(..), None) if !busy => return Err(GroupError::UnknownGroup(id)),
            _ if busy => return Err(GroupError::Busy),
            (GroupChange::Create(..), None) if list.is_full() => return Err(GroupError::TooMany),
            (GroupChange::Create(_, phase_2), None) if !may_choose(phase_2) => {
                return Err(GroupError::Quorum { phase_2, voters });
            }
            (GroupChange::Create(..), None) if self.catalog.made.dropped >= GROUPS_DROPPED_MAX => {
                return Err(GroupError::UsedUp);
            }
            (GroupChange::Create(_, phase_2), None) => (Order::Make { id, phase_2 }, None),
            (GroupChange::Drop(..), Some((made, _))) => (Order::End { made }, Some(made)),
            (GroupChange::Drop(..), None) => unreachable!("it is busy or unknown"),
        };
        self.propose_order_with(directory, order, token, tell)?;
        Ok((directory, made))
    }

    /// The dynamic groups in this shard's catalogs, as applied on this node.
    pub(crate) fn made_groups(&self) -> Vec<MadeGroup> {
        let of = |at: GroupIdx| {
            let list = &self.groups[at].apply.directory;
            list.iter().map(|(slot, made)| made_group(made.id, slot, made.ending, &self.cx))
        };
        self.groups.catalogs().flat_map(of).collect()
    }
}

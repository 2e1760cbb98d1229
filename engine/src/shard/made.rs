//! Dynamic groups: creates and drops groups at run time, as the shard's catalogs specify.
//!
//! After a catalog ([`crate::state::directory`]) applies commands or installs a peer's state, the shard reconciles its
//! groups with it at the end of the turn. For a group that has migrated ([`super::moving`]), the catalog's shard keeps
//! notifying the hosting shard until that shard has complied.
//!
//! Invariants:
//! - The WAL records a create command as chosen before the group's first record, so recovery knows every group whose
//!   votes it finds. A deletion is recorded likewise, and no segment is reclaimed until that record is durable:
//!   recovery finds all of a group's votes or none. For a migrated group, its entry in the `meta` file serves both
//!   purposes.
//! - A group starts only after any earlier group with its id is gone from all of the node's shards.
//! - A group is deleted only on a command in the catalog's log, which is proposed only once the group's final slot is
//!   known to be chosen. Absence from the catalog is not enough.
//! - The catalog's log is never applied twice, so a deleted group never returns under the same uid.
//! - A group index is not reused until restart: a stale index finds a tombstone.

mod receipts;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use synod_core::planted::{Bug, is};
use synod_core::{Configuration, Recovered, Replica, ReplicaId, Slot};

use super::Shard;
use super::checkpoints::GroupCheckpoints;
use super::elections::early_tries;
use super::events::Event;
use super::group::{Group, GroupKind, GroupNames, Reply, Run, UnderWay};
use super::moving::Fate;
use crate::api::groups::{DIRECTORY_NUMBERS, GroupChange, GroupError, GroupOutcome, MadeGroup};
use crate::api::limits::{GROUP_ORDERS_MAX, GROUPS_DROPPED_MAX, WINDOW_BYTES, WINDOW_SLOTS};
use crate::api::machine::{MachineFactory, StateMachine};
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, Outcome, Overload, ProposeError, Rejection, TransferError};
use crate::api::reads::ReadError;
use crate::api::shard_map::{Names, ShardMap};
use crate::config::Config;
use crate::data_dir::meta::{MovedGroup, made_guests};
use crate::shard::request::ReplyTo;
use crate::state::apply::ApplyState;
use crate::state::directory::{Birth, Made, On, Order};
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::placements::{Assignment, Command, Stage, replica_in};
use receipts::Receipts;

/// How often a catalog's leader retries the command to forget a group.
const FORGET_AGAIN_NS: u64 = 500_000_000;

/// Builds the replicas and state machines of new groups.
pub(crate) struct Maker {
    pub(crate) config: Config,
    /// This node's replica id in each of the shard's groups.
    pub(crate) names: Names,
    pub(crate) machines: Option<MachineFactory>,
    /// The number of other nodes known since startup. Includes forgotten nodes: the core addresses learners by index.
    pub(crate) peers: usize,
}

impl Maker {
    /// This node's replica id in a group.
    pub(crate) fn name(&self, uid: u128, home: u64) -> ReplicaId {
        ReplicaId(self.names.of_named(uid).unwrap_or_else(|| self.names.of(home)))
    }

    /// Builds a replica from its recovered state. `genesis` is `None` while the initial members are unknown.
    pub(crate) fn replica(
        &self,
        name: ReplicaId,
        genesis: Option<Configuration>,
        state: Recovered<Payload>,
    ) -> Replica<Payload> {
        let config = synod_core::Config {
            replica: name,
            genesis: genesis.unwrap_or_default(),
            peers: self.peers,
            window_slots: WINDOW_SLOTS,
            window_bytes: WINDOW_BYTES,
        };
        Replica::new(config, state)
    }

    /// An inert placeholder for an absent group: it has no voters or peers, and no lookup returns it.
    pub(super) fn tombstone(&self, names: GroupNames) -> Group {
        let config = synod_core::Config {
            replica: self.name(names.uid, names.home),
            genesis: Configuration::default(),
            peers: 0,
            window_slots: 1,
            window_bytes: 1,
        };
        let replica = Replica::new(config, Recovered::default());
        let log = Default::default();
        let tombstone = Group::new(names, replica, ApplyState::default(), log, None, GroupCheckpoints::default(), 0);
        Group { kind: GroupKind::Gone, ..tombstone }
    }

    /// Creates a group's state machine, unless this node runs none.
    ///
    /// # Errors
    /// If the user's factory fails.
    pub(crate) fn machine(&self, id: GroupId) -> Result<Option<Box<dyn StateMachine>>, String> {
        // A witness applies nothing.
        let Some(make) = self.machines.as_ref().filter(|_| !self.config.is_witness(self.config.node)) else {
            return Ok(None);
        };
        make(id).map_err(|error| format!("the state machine of group {id} cannot be made: {error}"))
    }

    /// Creates an empty state machine for a group with nothing in the WAL. Existing data is deleted: it belongs to an
    /// earlier group with the same id, or will be replicated again.
    ///
    /// # Errors
    /// If the state machine is still not empty, or the user's factory fails.
    pub(crate) fn new_machine(&self, id: GroupId) -> Result<Option<Box<dyn StateMachine>>, String> {
        // The node may have crashed before the earlier group's state machine deleted its data.
        if let Some(mut old) = self.machine(id)? {
            old.dropped();
        }
        match self.machine(id)? {
            Some(machine) if machine.durable_index() > 0 => Err(format!(
                "the state machine of the new group {id} holds index {} already: delete its data, which is that of an \
                 earlier group of this number (`StateMachine::dropped` should have)",
                machine.durable_index()
            )),
            machine => Ok(machine),
        }
    }
}

/// An in-flight admin command to create, drop or migrate a group.
struct PendingOrder {
    change: GroupChange,
    /// The catalog's group index.
    directory: GroupIdx,
    /// The catalog slot that created the group; `None` for a new or a static group.
    made: Option<Slot>,
    /// The outcome of the proposal.
    told: Arc<Mutex<Option<Outcome>>>,
    until_ns: u64,
    reply: ReplyTo<GroupOutcome>,
}

/// A shard's dynamic groups. Most maps are keyed by (catalog number, creation slot).
pub(crate) struct MadeGroups {
    pub(crate) maker: Maker,
    pub(super) receipts: Receipts,
    /// The dynamic groups whose home is this shard.
    by_slot: BTreeMap<(u64, Slot), GroupIdx>,
    /// Creation parameters of migrated groups, whose catalogs are on other shards.
    guests: BTreeMap<(u64, Slot), Birth>,
    /// Groups that have migrated back here but have no replica, as after the WAL was reset: id and migration number.
    noted: BTreeMap<(u64, Slot), (GroupId, u64)>,
    /// The initial members of each of the cluster's original shards, once known.
    founders: BTreeMap<u64, Configuration>,
    /// Catalogs to reconcile in this turn.
    changed: BTreeSet<u64>,
    /// Catalogs whose reconciliation is incomplete and must be retried.
    unfinished: BTreeSet<u64>,
    /// The WAL frame that records the latest deletions. No segment is reclaimed until it is durable.
    deleting: Option<u64>,
    /// Groups that are being dropped.
    ending: BTreeMap<(u64, Slot), GroupIdx>,
    orders: Vec<PendingOrder>,
    /// The number of tombstones left by deleted groups.
    dropped: usize,
    /// When to retry the command to forget a group.
    forget_again: BTreeMap<(u64, Slot), u64>,
}

impl MadeGroups {
    pub(crate) fn new(
        maker: Maker,
        groups: &[Group],
        moved: &[MovedGroup],
        (shard_map, shard): (ShardMap, usize),
    ) -> Self {
        let made = |moved: &MovedGroup| (shard_map.directory(moved.group), moved.made());
        let guests = made_guests(moved, shard_map, shard).map(|(moved, _, birth)| (made(moved), birth.clone()));
        let is_home = |moved: &&MovedGroup| moved.is_on(shard) && shard_map.shard(moved.group) == shard;
        let noted = moved.iter().filter(is_home).filter(|moved| moved.made.is_some());
        let mut made = Self {
            maker,
            receipts: Receipts::default(),

            by_slot: BTreeMap::new(),
            guests: guests.collect(),
            noted: noted.map(|moved| (made(moved), (moved.group, moved.number))).collect(),
            // Startup skips groups that are on other shards.
            unfinished: shard_map.directories(shard).collect(),
            founders: BTreeMap::new(),
            changed: BTreeSet::new(),
            deleting: None,
            ending: BTreeMap::new(),
            orders: Vec::new(),
            dropped: 0,
            forget_again: BTreeMap::new(),
        };
        for (at, group) in groups.iter().enumerate() {
            made.enter(GroupIdx::new(at), group);
        }
        made
    }

    fn enter(&mut self, at: GroupIdx, group: &Group) {
        let GroupKind::Made(slot) = group.kind else { return };
        let made = (group.names.home, slot);
        if !self.guests.contains_key(&made) {
            self.by_slot.insert(made, at);
            self.noted.remove(&made);
        }
        if group.ending {
            self.ending.insert(made, at);
        }
    }

    /// Registers a group that has migrated here. `birth` is given if its catalog is on another shard.
    pub(super) fn arrive(&mut self, at: GroupIdx, group: &Group, birth: Option<Birth>) {
        if let (GroupKind::Made(slot), Some(birth)) = (group.kind, birth) {
            self.guests.insert((group.names.home, slot), birth);
        }
        self.enter(at, group);
        self.note_left(group.names.home);
    }

    /// Unregisters a group that was deleted or has left this shard.
    pub(super) fn leave(&mut self, made: (u64, Slot)) {
        self.by_slot.remove(&made);
        self.guests.remove(&made);
        self.ending.remove(&made);
        self.forget_again.remove(&made);
    }

    /// Unregisters a replica that moves to another node. Its `meta` entry, if any, remains until the group is dropped.
    pub(super) fn leave_node(&mut self, group: &Group, slot: Slot) {
        let (id, made) = (group.names.id, (group.names.home, slot));
        self.leave(made);
        if group.arrival > 0 {
            self.noted.insert(made, (id, group.arrival));
        }
    }

    /// Schedules a reconciliation after a migration ends: catalog changes were ignored during the migration.
    pub(super) fn note_left(&mut self, directory: u64) {
        self.changed.insert(directory);
    }

    /// Schedules a retry of incomplete reconciliations.
    pub(super) fn follow_again(&mut self) {
        self.changed.append(&mut self.unfinished);
    }

    /// The initial members of one of the cluster's original shards, if known.
    pub(super) fn founders_of(&self, first_shard: u64) -> Option<&Configuration> {
        self.founders.get(&first_shard)
    }

    pub(super) fn found(&mut self, first_shard: usize, founders: &Configuration) {
        self.founders.insert(first_shard as u64, founders.clone());
    }

    /// Schedules a reconciliation after a catalog has applied a command or installed a state.
    pub(super) fn note_applied(&mut self, directory: u64) {
        self.changed.insert(directory);
    }

    pub(super) fn note_durable(&mut self, frame: u64) {
        if self.deleting.is_some_and(|deleting| deleting <= frame) {
            self.deleting = None;
        }
    }

    /// Whether a command is in flight or a group is being dropped.
    pub(super) fn is_any_order(&self) -> bool {
        !self.orders.is_empty() || !self.ending.is_empty()
    }

    /// Whether a command for this group is in flight.
    pub(super) fn has_order_for(&self, id: GroupId) -> bool {
        self.orders.iter().any(|order| order.change.group() == id)
    }

    /// Whether the deletion of a group is not durable yet.
    pub(super) fn is_deleting(&self) -> bool {
        self.deleting.is_some()
    }
}

impl Shard {
    /// Creates and deletes groups to match the changed catalogs.
    pub(super) fn follow_directories(&mut self) {
        while let Some(number) = self.made.changed.pop_first() {
            // A group that migrated here belongs to a catalog on another shard.
            if let Some(place) = self.groups.catalog(number) {
                self.follow_directory(number, place);
                self.moves.look_soon();
            }
        }
    }

    fn follow_directory(&mut self, number: u64, place: GroupIdx) {
        self.note_placements(place, true);
        let applied = self.groups[place].apply.slot;
        let directory = &self.groups[place].apply.directory;
        let here = &self.made.by_slot;
        let ours = (number, Slot::ZERO)..(number + 1, Slot::ZERO);
        let gone: Vec<GroupIdx> = here
            .range(ours.clone())
            .filter(|((_, slot), _)| directory.get(*slot).is_none())
            .map(|(_, at)| *at)
            .collect();
        let is_guest = |slot: Slot, id: GroupId| self.placement.away(id).is_some_and(|away| away.made == slot);
        let new: Vec<(Slot, Made)> = directory
            .iter()
            .filter(|(slot, made)| !here.contains_key(&(number, *slot)) && !is_guest(*slot, made.id))
            .filter(|(_, made)| directory.assignment(made.id).is_none())
            .map(|(slot, made)| (slot, made.clone()))
            .collect();
        // Defer a group that is migrating or on an apply thread, and a new group whose id is still in use.
        let is_lent = |at: GroupIdx| self.groups[at].is_machine_lent();
        let busy = |id: GroupId| {
            self.moves.is_moving(id) || self.placement.away(id).is_some() || self.groups.find(id).is_some_and(is_lent)
        };
        let all = gone.len() + new.len();
        let gone: Vec<GroupIdx> =
            gone.into_iter().filter(|at| !self.moves.is_moving(self.groups[*at].names.id) && !is_lent(*at)).collect();
        let new: Vec<(Slot, Made)> = new.into_iter().filter(|(_, made)| !busy(made.id)).collect();
        if gone.len() + new.len() < all {
            self.made.unfinished.insert(number);
        }
        let over =
            |((_, slot), _): &(&(u64, Slot), &(GroupId, u64))| *slot <= applied && directory.get(*slot).is_none();
        let over: Vec<((u64, Slot), (GroupId, u64))> =
            self.made.noted.range(ours.clone()).filter(over).map(|(made, noted)| (*made, *noted)).collect();
        // The state machine deletes its data before the WAL forgets the group, so a crash repeats the call.
        for at in &gone {
            if let Some(machine) = &mut self.groups[*at].machine {
                machine.dropped();
            }
        }
        if (!gone.is_empty() || !new.is_empty() || !over.is_empty()) && !is(Bug::GroupsAreNotRecorded) {
            let frame = self.record_directory(place);
            if !gone.is_empty() || !over.is_empty() {
                self.made.deleting = Some(frame);
            }
        }
        for (made, (id, _)) in over {
            self.made.noted.remove(&made);
            self.forget_move(place, id, made.1, self.made.deleting);
        }
        gone.into_iter().for_each(|at| self.delete_group(at));
        for (slot, made) in new {
            if let Some(at) = self.add_group(made.id, slot, 0) {
                self.begin_group(at);
            }
        }
        let directory = &self.groups[place].apply.directory;
        let ends = |((_, slot), _): &(&(u64, Slot), &GroupIdx)| directory.get(*slot).is_some_and(|made| made.ending);
        let ending: Vec<GroupIdx> = self.made.by_slot.range(ours).filter(ends).map(|(_, at)| *at).collect();
        ending.into_iter().for_each(|at| self.end_group(at));
    }

    /// Adds an empty replica of the group created in catalog slot `slot` (0 for a static group). `None` on a fatal
    /// error.
    pub(super) fn add_group(&mut self, id: GroupId, slot: Slot, stay: u64) -> Option<GroupIdx> {
        let (maker, home, kind) = (&self.made.maker, self.shard_map.home(id), GroupKind::of(slot));
        let uid = maker.config.uid_of_group(id, slot);
        let machine = if kind == GroupKind::Configured { maker.machine(id) } else { maker.new_machine(id) };
        let machine = machine.map_err(|reason| self.fatal = Some(reason)).ok()?;
        let founders = self.made.founders.get(&self.shard_map.directory(id)).cloned();
        let genesis = match kind {
            GroupKind::Configured => founders.and_then(|founders| founders.with_phase_2(maker.config.phase_2)),
            _ => self.birth_of(home, slot).and_then(|birth| birth.genesis().or(founders.map(|of| birth.sized(of)))),
        };
        let replica = maker.replica(replica_in(maker.name(uid, home), stay), genesis, Recovered::default());
        let checkpoints = GroupCheckpoints::new(uid, machine.as_deref(), None);
        let log = Default::default();
        let names = GroupNames { id, uid, home };
        let mut group = Group::new(names, replica, ApplyState::default(), log, machine, checkpoints, 0);
        (group.kind, group.stay, group.preferred) = (kind, stay, maker.config.preferred(id));
        group.begins = self.writer.newest_generation();
        group.arrival = self.made.noted.get(&(home, slot)).map_or(0, |(_, number)| *number);
        group.early_tries = early_tries(maker.config.prefers(id));
        let at = self.groups.push(group);
        self.made.enter(at, &self.groups[at]);
        Some(at)
    }

    /// Starts a replica that [`Self::add_group`] has added.
    pub(super) fn begin_group(&mut self, at: GroupIdx) {
        self.connect_group(at);
        if self.started {
            self.arm_timer(at, true);
        }
        let Group { names: GroupNames { id, uid, .. }, stay, .. } = self.groups[at];
        if stay == 0 {
            tracing::info!(group = id, uid = format!("{uid:032x}"), "a group is made");
            self.tell_event(Event::GroupMade { group: id });
        } else {
            tracing::info!(group = id, stay, "a group comes to this node");
            self.tell_event(Event::GroupArrived { group: id });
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
        self.made.leave((home, slot));
        self.made.maker.names.forget(uid);
        self.peers.iter_mut().for_each(|peer| peer.names.forget(uid));
        self.made.dropped += 1;
        if arrival > 0 {
            self.forget_move(at, id, slot, self.made.deleting);
        }
        if let Some(listener) = &self.events {
            listener(&Event::GroupDropped { group: id });
        }
    }

    /// The creation parameters of a dynamic group, if known on this shard.
    pub(super) fn birth_of(&self, directory: u64, made: Slot) -> Option<&Birth> {
        match self.groups.catalog(directory) {
            Some(place) => self.groups[place].apply.directory.get(made).map(|made| &made.birth),
            None => self.made.guests.get(&(directory, made)),
        }
    }

    /// Applies the catalog's status to a migrated group. The catalog's shard repeats it, so it can be ignored for now.
    pub(super) fn heed(&mut self, id: GroupId, made: Slot, fate: Fate) {
        let Some(at) = self.groups.find(id).filter(|at| self.groups[*at].kind == GroupKind::Made(made)) else {
            return;
        };
        match fate {
            _ if self.moves.is_moving(id) => {}
            Fate::Gone if self.groups[at].is_machine_lent() => {}
            Fate::Ends => self.end_group(at),
            Fate::Gone => {
                // As on the home shard, the state machine deletes its data before the node forgets the group.
                if let Some(machine) = &mut self.groups[at].machine {
                    machine.dropped();
                }
                self.delete_group(at);
            }
        }
    }

    fn end_group(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        let GroupKind::Made(slot) = group.kind else { unreachable!("only these end") };
        self.made.ending.insert((group.names.home, slot), at);
        if !std::mem::replace(&mut group.ending, true) {
            self.reject_open(at, Rejection::GroupDropped);
        }
    }

    /// Removes a group from this shard: fails its pending requests and replaces it with a tombstone.
    pub(super) fn retire(&mut self, at: GroupIdx, transfer: TransferError, change: MembershipError, read: &ReadError) {
        let GroupNames { id, uid, home } = self.groups[at].names;
        self.note_departure(at);
        self.forget_election(at);
        self.forget_placement(at);
        self.fail_in_flight(at);
        self.forget_large(at, read);
        self.forget_queue(at);
        let waiters = self.take_waiters(at);
        let group = &mut self.groups[at];
        let pending = group.change.take();
        let kept = std::mem::take(&mut group.checkpoints);
        if let Some(pending) = pending {
            self.fail_change(*pending, change);
        }
        self.forget_trims(at);
        self.forget_transfer(at, transfer);
        self.forget_reads(at, waiters, read);
        self.forget_points(at, read);
        self.forget_checkpoints(uid, kept);
        self.cleaning.forget(at);
        self.expiry.forget(at);
        self.catch_up_limit.forget(at);
        for list in [
            &mut self.proposals.dirty,
            &mut self.chosen,
            &mut self.beating,
            &mut self.changing,
            &mut self.reads.waiting,
        ] {
            list.retain(|of| *of != at);
        }
        self.cached.iter_mut().for_each(|held| held.retain(|(of, _)| *of != at));
        self.frames.forget_group(at);
        self.index.remove(uid);

        let UnderWay { proposals, reads, orders, state: _ } = self.groups[at].under_way();
        assert!(!proposals && !reads && !orders, "whoever waits for a group is told before it is gone");
        self.groups.remove(at, self.made.maker.tombstone(GroupNames { id, uid, home }));
    }

    /// Whether this index holds a tombstone: its group was deleted, has left, or has yet to arrive.
    pub(super) fn is_gone(&self, at: GroupIdx) -> bool {
        matches!(self.groups[at].kind, GroupKind::Gone)
    }

    /// Advances the groups that are being dropped. Called on ticks.
    pub(super) fn end_groups(&mut self) {
        let places: Vec<((u64, Slot), GroupIdx)> = self.made.ending.iter().map(|(made, at)| (*made, *at)).collect();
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
        if self.made.forget_again.get(&made).is_none_or(|due_ns| *due_ns <= self.now_ns) {
            self.made.forget_again.insert(made, self.now_ns + FORGET_AGAIN_NS);
            self.send_end(self.groups[at].names.id, made.1);
        }
    }

    /// Proposes to forget a group whose final slot is chosen, if this node leads its catalog.
    pub(super) fn forget_group(&mut self, id: GroupId, made: Slot) {
        let directory =
            self.groups.catalog(self.shard_map.directory(id)).expect("it was sent to the directory's shard");
        if self.epoch_of(directory).is_some() {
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
        let run =
            Run { reply: Reply::Callback(Box::new(reply)), tag: 0, count: 0, submitted_ns: self.now_ns, handle: None };
        let proposed = self.propose(directory, &receipts::entries(token), Some(order.header()), run);
        proposed.map_err(|(_, rejection)| rejection)
    }

    // ---- admin commands ----

    /// Creates, drops or migrates a group, if this node leads its catalog.
    pub(crate) fn change_groups(&mut self, change: GroupChange, until_ns: u64, reply: ReplyTo<GroupOutcome>) {
        self.change_groups_with(change, None, until_ns, reply);
    }

    /// Like [`Self::change_groups`], with a client's idempotency token.
    pub(super) fn change_groups_with(
        &mut self,
        change: GroupChange,
        token: Option<u64>,
        until_ns: u64,
        reply: ReplyTo<GroupOutcome>,
    ) {
        if let Some(other) = self.other_than_meant(change) {
            return self.answer(reply, Ok(other));
        }
        let told = Arc::default();
        match self.begin_order(change, token, &told) {
            Ok((directory, made)) => {
                self.made.orders.push(PendingOrder { change, directory, made, told, until_ns, reply });
            }
            Err(error) => self.answer(reply, Err(error)),
        }
    }

    /// If a drop names a uid and another group now has the id, returns that group. Only on the catalog's leader.
    fn other_than_meant(&self, change: GroupChange) -> Option<MadeGroup> {
        let GroupChange::Drop(id, Some(meant)) = change else { return None };
        let (_, list) = self.directory_of(id).filter(|(place, _)| self.epoch_of(*place).is_some())?;
        let made = list.find(id).map(|(slot, _)| slot).or(list.assignment(id).map(|_| Slot::ZERO))?;
        Some(self.made_group(id, made, list.is_ending(id))).filter(|found| found.uid != meant)
    }

    fn made_group(&self, id: GroupId, made: Slot, ending: bool) -> MadeGroup {
        MadeGroup { group: id, uid: self.made.maker.config.uid_of_group(id, made), ending }
    }

    /// Validates and proposes a command. Returns the catalog's index and, for an existing group, its creation slot.
    fn begin_order(
        &mut self,
        change: GroupChange,
        token: Option<u64>,
        told: &Arc<Mutex<Option<Outcome>>>,
    ) -> Result<(GroupIdx, Option<Slot>), GroupError> {
        let id = change.group();
        if self.stopping {
            return Err(Rejection::Stopping.into());
        }
        if id == 0 || id >= DIRECTORY_NUMBERS {
            return Err(GroupError::BadNumber(id));
        }
        let configured = id <= self.made.maker.config.groups;
        let assignment = self.assignment_of(id);
        match change {
            GroupChange::Create(..) if configured => return Err(GroupError::Configured(id)),
            GroupChange::Drop(..) if configured && assignment.is_none() => return Err(GroupError::Configured(id)),
            // A placed group stays on its catalog's shard.
            GroupChange::Place(..) if assignment.is_some() => return Err(GroupError::Busy),
            GroupChange::Place(_, shard) if shard >= self.shard.1 => {
                return Err(GroupError::NoSuchShard { shard, shards: self.shard.1 });
            }
            // Nodes with a different shard count could not reach the group there.
            GroupChange::Place(_, shard)
                if shard != self.shard_map.shard(id) && self.other_sizes().next().is_some() =>
            {
                return Err(GroupError::Busy);
            }
            GroupChange::Create(..) | GroupChange::Drop(..) | GroupChange::Place(..) => {}
        }
        let number = self.shard_map.directory(id);
        let directory = self.groups.catalog(number).expect("who sends the order asks the shard of the directory");
        if self.epoch_of(directory).is_none() {
            return Err(Rejection::NotLeader { leader: self.leader_of(directory) }.into());
        }
        if self.made.orders.len() >= GROUP_ORDERS_MAX {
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
        let busy = self.made.has_order_for(id);
        let configuration = self.groups[directory].replica.configuration();
        let (voters, may_choose) = (configuration.voters.len(), |phase_2| configuration.resize(phase_2).is_some());
        let (order, made) = match (change, found) {
            (GroupChange::Place(..), _) if busy => return Err(GroupError::Busy),
            (GroupChange::Place(..), None) if !configured => return Err(GroupError::UnknownGroup(id)),
            (GroupChange::Place(..), Some((_, true))) => return Err(GroupError::Ending),
            (GroupChange::Place(..), None) if !list.has_room_for(id) => return Err(GroupError::TooManyPlaced),
            (GroupChange::Place(_, shard), made) => {
                let on = On { shard: shard as u16, shards: self.shard.1 as u16 };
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
            (GroupChange::Create(..), None) if self.made.dropped >= GROUPS_DROPPED_MAX => {
                return Err(GroupError::UsedUp);
            }
            (GroupChange::Create(_, phase_2), None) => (Order::Make { id, phase_2 }, None),
            (GroupChange::Drop(..), Some((made, _))) => (Order::End { made }, Some(made)),
            (GroupChange::Drop(..), None) => unreachable!("it is busy or unknown"),
        };
        self.propose_order_with(directory, order, token, tell)?;
        Ok((directory, made))
    }

    /// Responds to the commands that have completed or timed out. Called on ticks.
    pub(super) fn follow_orders(&mut self) {
        for order in std::mem::take(&mut self.made.orders) {
            match self.outcome_of_order(&order) {
                None => self.made.orders.push(order),
                Some(outcome) => self.answer(order.reply, outcome),
            }
        }
    }

    fn outcome_of_order(&self, order: &PendingOrder) -> Option<GroupOutcome> {
        let late = self.now_ns >= order.until_ns || self.stopping;
        let directory = &self.groups[order.directory];
        let list = &directory.apply.directory;
        let id = order.change.group();
        let told = *order.told.lock().expect("no holder panics");
        let named = |made, ending| self.made_group(id, made, ending);
        match (told, order.made) {
            (Some(Err(ProposeError::Rejected(rejection))), _) => Some(Err(rejection.into())),
            (Some(Err(ProposeError::Superseded)), _) => Some(Err(GroupError::Superseded)),
            (Some(Err(_)), _) => Some(Err(GroupError::Unknown)),
            (Some(Ok(at)), made) if matches!(order.change, GroupChange::Place(..)) => {
                let placed = list.placed_by(id, made).is_some_and(|slot| slot.0 >= at.slot);
                let refused = if made.is_some() { GroupError::UnknownGroup(id) } else { GroupError::TooManyPlaced };
                Some(placed.then(|| named(made.unwrap_or(Slot::ZERO), false)).ok_or(refused))
            }
            (Some(Ok(at)), None)
                if list.get(Slot(at.slot)).is_some() || self.made.receipts.covers(id, Slot(at.slot)) =>
            {
                Some(Ok(named(Slot(at.slot), false)))
            }
            (Some(Ok(_)), None) if list.find(id).is_some() => Some(Err(GroupError::Exists(id))),
            (Some(Ok(_)), None) if list.is_full() => Some(Err(GroupError::TooMany)),
            // The group may have been created and already dropped.
            (Some(Ok(_)), None) => Some(Err(GroupError::Unknown)),
            (Some(Ok(_)), Some(Slot::ZERO)) if !list.is_ending(id) => Some(Err(GroupError::Busy)),
            (Some(Ok(_)), Some(Slot::ZERO)) if list.assignment(id).is_some_and(|of| of.stage != Stage::Settled) => {
                late.then_some(Err(GroupError::Ending))
            }
            (Some(Ok(_)), Some(made)) if list.get(made).is_none() => Some(Ok(named(made, true))),
            (Some(Ok(_)), Some(_)) => late.then_some(Err(GroupError::Ending)),
            (None, _) => late.then_some(Err(GroupError::Unknown)),
        }
    }

    /// The dynamic groups in this shard's catalogs, as applied on this node.
    pub(crate) fn made_groups(&self) -> Vec<MadeGroup> {
        let of = |at: GroupIdx| {
            let list = &self.groups[at].apply.directory;
            list.iter().map(|(slot, made)| self.made_group(made.id, slot, made.ending))
        };
        self.groups.catalogs().flat_map(of).collect()
    }
}

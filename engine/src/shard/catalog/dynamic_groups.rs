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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use synod_core::{Configuration, Recovered, Replica, ReplicaId, Slot};

use super::Catalog;
use super::receipts::Receipts;
use crate::api::groups::{GroupChange, GroupError, GroupOutcome, MadeGroup};
use crate::api::limits::{WINDOW_BYTES, WINDOW_SLOTS};
use crate::api::machine::{MachineFactory, StateMachine};
use crate::api::outcome::{GroupId, Outcome, ProposeError, Rejection};
use crate::api::shard_map::{Names, ShardMap};
use crate::data_dir::meta::{MovedGroup, made_guests};
use crate::shard::catch_up::checkpoints::GroupCheckpoints;
use crate::shard::clients::Clients;
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupKind, GroupNames};
use crate::shard::groups::Groups;
use crate::shard::request::ReplyTo;
use crate::shard::storage::Storage;
use crate::shard::writes::Writes;
use crate::state::apply::ApplyState;
use crate::state::directory::Birth;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::placements::{Stage, replica_in};

/// How often a catalog's leader retries the command to forget a group.
pub(super) const FORGET_AGAIN_NS: u64 = 500_000_000;

/// Builds the replicas and state machines of new groups.
pub(crate) struct Maker {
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
    pub(crate) fn tombstone(&self, names: GroupNames) -> Group {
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
        let Some(make) = &self.machines else {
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
pub(crate) struct PendingOrder {
    pub(super) change: GroupChange,
    /// The catalog's group index.
    pub(super) directory: GroupIdx,
    /// The catalog slot that created the group; `None` for a new or a static group.
    pub(super) made: Option<Slot>,
    /// The outcome of the proposal.
    pub(super) told: Arc<Mutex<Option<Outcome>>>,
    pub(super) until_ns: u64,
    pub(super) reply: ReplyTo<GroupOutcome>,
}

/// A shard's dynamic groups. Most maps are keyed by (catalog number, creation slot).
pub(crate) struct MadeGroups {
    pub(crate) maker: Maker,
    pub(super) receipts: Receipts,
    /// The dynamic groups whose home is this shard.
    pub(super) by_slot: BTreeMap<(u64, Slot), GroupIdx>,
    /// Creation parameters of migrated groups, whose catalogs are on other shards.
    guests: BTreeMap<(u64, Slot), Birth>,
    /// Groups that have migrated back here but have no replica, as after the WAL was reset: id and migration number.
    pub(super) noted: BTreeMap<(u64, Slot), (GroupId, u64)>,
    /// The initial members of each of the cluster's original shards, once known.
    founders: BTreeMap<u64, Configuration>,
    /// Catalogs to reconcile in this turn.
    pub(super) changed: BTreeSet<u64>,
    /// Catalogs whose reconciliation is incomplete and must be retried.
    pub(super) unfinished: BTreeSet<u64>,
    /// The WAL frame that records the latest deletions. No segment is reclaimed until it is durable.
    pub(super) deleting: Option<u64>,
    /// Groups that are being dropped.
    pub(super) ending: BTreeMap<(u64, Slot), GroupIdx>,
    pub(super) orders: Vec<PendingOrder>,
    /// The number of tombstones left by deleted groups.
    pub(super) dropped: usize,
    /// When to retry the command to forget a group.
    pub(super) forget_again: BTreeMap<(u64, Slot), u64>,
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

    pub(crate) fn enter(&mut self, at: GroupIdx, group: &Group) {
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
    pub(crate) fn note_applied(&mut self, directory: u64) {
        self.changed.insert(directory);
    }

    pub(crate) fn note_durable(&mut self, frame: u64) {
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

impl Catalog {
    /// Adds an empty replica of the group created in catalog slot `slot` (0 for a static group). `None` on a fatal
    /// error.
    pub(super) fn add_group(
        &mut self,
        id: GroupId,
        slot: Slot,
        stay: u64,
        cx: &mut Context,
        groups: &mut Groups,
        storage: &Storage,
    ) -> Option<GroupIdx> {
        let (maker, home, kind) = (&self.made.maker, cx.shard_map.home(id), GroupKind::of(slot));
        let uid = cx.config.uid_of_group(id, slot);
        let machine = if kind == GroupKind::Configured { maker.machine(id) } else { maker.new_machine(id) };
        let machine = machine.map_err(|reason| cx.fail(reason)).ok()?;
        let founders = self.made.founders.get(&cx.shard_map.directory(id)).cloned();
        let genesis = match kind {
            GroupKind::Configured => founders.and_then(|founders| founders.with_phase_2(cx.config.phase_2)),
            _ => self
                .birth_of(home, slot, groups)
                .and_then(|birth| birth.genesis().or(founders.map(|of| birth.sized(of)))),
        };
        let replica = maker.replica(replica_in(maker.name(uid, home), stay), genesis, Recovered::default());
        let checkpoints = GroupCheckpoints::new(uid, machine.as_deref(), None);
        let log = Default::default();
        let names = GroupNames { id, uid, home };
        let mut group = Group::new(names, replica, ApplyState::default(), log, machine, checkpoints, 0);
        (group.kind, group.stay) = (kind, stay);
        group.retention.begin_in(storage.writer().newest_generation());
        group.arrival = self.made.noted.get(&(home, slot)).map_or(0, |(_, number)| *number);
        group.prefer(&cx.config);
        let at = groups.push(group);
        self.made.enter(at, &groups[at]);
        Some(at)
    }

    /// The creation parameters of a dynamic group, if known on this shard.
    pub(super) fn birth_of<'a>(&'a self, directory: u64, made: Slot, groups: &'a Groups) -> Option<&'a Birth> {
        match groups.catalog(directory) {
            Some(place) => groups[place].apply.directory.get(made).map(|made| &made.birth),
            None => self.made.guests.get(&(directory, made)),
        }
    }

    pub(super) fn end_group(&mut self, at: GroupIdx, groups: &mut Groups, writes: &mut Writes) {
        let group = &mut groups[at];
        let GroupKind::Made(slot) = group.kind else { unreachable!("only these end") };
        self.made.ending.insert((group.names.home, slot), at);
        if !std::mem::replace(&mut group.ending, true) {
            writes.reject_open(at, Rejection::GroupDropped, groups);
        }
    }

    /// Responds to the commands that have completed or timed out. Called on ticks.
    pub(crate) fn follow_orders(&mut self, cx: &mut Context, groups: &Groups, clients: &mut Clients) {
        for order in std::mem::take(&mut self.made.orders) {
            match self.outcome_of_order(&order, cx, groups) {
                None => self.made.orders.push(order),
                Some(outcome) => clients.answer(order.reply, outcome, cx),
            }
        }
    }

    fn outcome_of_order(&self, order: &PendingOrder, cx: &Context, groups: &Groups) -> Option<GroupOutcome> {
        let late = cx.now_ns >= order.until_ns || cx.stopping;
        let directory = &groups[order.directory];
        let list = &directory.apply.directory;
        let id = order.change.group();
        let told = *order.told.lock().expect("no holder panics");
        let named = |made, ending| made_group(id, made, ending, cx);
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
}

/// If a drop names a uid and another group now has the id, returns that group. Only on the catalog's leader.
pub(super) fn other_than_meant(change: GroupChange, cx: &Context, groups: &Groups) -> Option<MadeGroup> {
    let GroupChange::Drop(id, Some(meant)) = change else { return None };
    let (_, list) = groups.directory_of(id).filter(|(place, _)| groups[*place].epoch_of().is_some())?;
    let made = list.find(id).map(|(slot, _)| slot).or(list.assignment(id).map(|_| Slot::ZERO))?;
    Some(made_group(id, made, list.is_ending(id), cx)).filter(|found| found.uid != meant)
}

pub(super) fn made_group(id: GroupId, made: Slot, ending: bool, cx: &Context) -> MadeGroup {
    MadeGroup { group: id, uid: cx.config.uid_of_group(id, made), ending }
}

//! Dynamic groups: creates and drops groups at run time, as the shard's catalogs specify.
//!
//! After a catalog ([`crate::state::catalog`]) applies commands or installs a peer's state, the shard reconciles its
//! groups with it at the end of the turn. For a group that has migrated ([`super::migration`]), the catalog's shard keeps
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
//! - A state machine deletes its data only once the drop is durable and no other thread uses the state machine. Until
//!   then the WAL keeps the group's records, from which a restart learns to finish the deletion.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use synod_core::{Configuration, Recovered, Replica, ReplicaId, Slot};

use super::Catalog;
use super::machines::{Machine, Machines, Opener};
use super::receipts::Receipts;
use super::unreconciled::{ALL, Slots, Unreconciled};
use crate::api::groups::{DynamicGroup, GroupChange, GroupError, GroupOutcome};
use crate::api::limits::{WIDE_WINDOW_BYTES, WINDOW_SLOTS};
use crate::api::outcome::{GroupId, Outcome, ProposeError, Rejection};
use crate::api::shard_map::{ReplicaIds, ShardMap};
use crate::data_dir::meta::{MigratedGroup, migrated_dynamic_groups};
use crate::shard::clients::Clients;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::Context;
use crate::shard::context::due::Part;
use crate::shard::group::checkpoints::Restored;
use crate::shard::group::stored::LogExtent;
use crate::shard::group::{Group, GroupIds, GroupKind};
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;
use crate::shard::writes::Writes;
use crate::state::apply::ApplyState;
use crate::state::catalog::InitialConfig;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::placements::{Stage, replica_in};

/// How often a catalog's leader retries the command that removes a dropped group from the catalog.
pub(super) const FINISH_DROP_RETRY_NS: u64 = 500_000_000;

/// Builds the replicas and state machines of new groups.
pub(crate) struct GroupFactory {
    /// This node's replica id in each of the shard's groups.
    pub(crate) replica_ids: ReplicaIds,
    pub(crate) machines: Machines,
    /// The number of other nodes known since startup. Includes forgotten nodes: the core addresses learners by index.
    pub(crate) peers: usize,
}

impl GroupFactory {
    /// This node's replica id in a group.
    pub(crate) fn replica_id(&self, uid: u128, home: u64) -> ReplicaId {
        ReplicaId(self.replica_ids.override_of(uid).unwrap_or_else(|| self.replica_ids.of(home)))
    }

    /// Builds a replica from its recovered state. `genesis` is `None` while the initial members are unknown.
    pub(crate) fn replica(
        &self,
        replica: ReplicaId,
        genesis: Option<Configuration>,
        state: Recovered<Payload>,
    ) -> Replica<Payload> {
        let config = synod_core::Config {
            replica,
            genesis: genesis.unwrap_or_default(),
            peers: self.peers,
            window_slots: WINDOW_SLOTS,
            window_bytes: WIDE_WINDOW_BYTES,
        };
        Replica::new(config, state)
    }

    /// An inert placeholder for an absent group: it has no voters or peers, and no lookup returns it.
    pub(crate) fn tombstone(&self, ids: GroupIds) -> Group {
        let config = synod_core::Config {
            replica: self.replica_id(ids.uid, ids.home),
            genesis: Configuration::default(),
            peers: 0,
            window_slots: 1,
            window_bytes: 1,
        };
        let replica = Replica::new(config, Recovered::default());
        let log = LogExtent::default();
        Group::new(ids, GroupKind::Vacant, replica, ApplyState::default(), log, None, Restored::default())
    }
}

/// Identifies a replica that this shard is about to create.
#[derive(Clone, Copy)]
pub(super) struct NewReplica {
    pub(super) id: GroupId,
    /// The catalog slot that created the group; 0 for a static group.
    pub(super) slot: Slot,
    pub(super) incarnation: u64,
}

/// An in-flight admin command to create, drop or migrate a group.
pub(crate) struct PendingGroupCommand {
    pub(super) change: GroupChange,
    /// The catalog's group index.
    pub(super) catalog: GroupIdx,
    /// The catalog slot that created the group; `None` for a new or a static group.
    pub(super) created_slot: Option<Slot>,
    /// The outcome of the proposed catalog command.
    pub(super) outcome: Arc<Mutex<Option<Outcome>>>,
    pub(super) deadline_ns: u64,
    pub(super) reply: ReplyTo<GroupOutcome>,
}

/// Identifies a dynamic group by the command that created it. Sorts by catalog, and then by slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct CreationKey {
    /// The catalog's number.
    pub(super) catalog: u64,
    pub(super) slot: Slot,
}

impl CreationKey {
    pub(super) fn new(catalog: u64, slot: Slot) -> Self {
        Self { catalog, slot }
    }

    /// The keys of some groups of one catalog.
    pub(super) fn range(catalog: u64, slots: &Slots) -> RangeInclusive<Self> {
        Self::new(catalog, *slots.start())..=Self::new(catalog, *slots.end())
    }
}

/// A group that has migrated to this shard, but has no replica here.
pub(super) struct VacatedGroup {
    pub(super) id: GroupId,
    /// The group's migration number on this node.
    migration: u64,
}

/// A shard's dynamic groups.
pub(crate) struct DynamicGroups {
    pub(crate) factory: GroupFactory,
    pub(super) receipts: Receipts,
    /// The dynamic groups whose home (default) shard is this one.
    pub(super) by_slot: BTreeMap<CreationKey, GroupIdx>,
    /// Creation parameters of migrated groups, whose catalogs are on other shards.
    migrated: BTreeMap<CreationKey, InitialConfig>,
    /// Groups that have migrated here but have no replica, as after a move or a WAL reset.
    pub(super) vacated: BTreeMap<CreationKey, VacatedGroup>,
    /// The initial members of each of the cluster's original shards, once known.
    initial_members: BTreeMap<u64, Configuration>,
    /// Whether [peers may supply](super::initial_members) them.
    pub(super) learns_initial_members: bool,
    pub(super) unreconciled: Unreconciled,
    /// The WAL frame that records the latest group deletions. No segment is reclaimed until it is durable.
    pub(super) deleting: Option<u64>,
    /// Groups that are being dropped.
    pub(super) dropping: BTreeMap<CreationKey, GroupIdx>,
    pub(super) commands: Vec<PendingGroupCommand>,
    /// Dropped groups that still have their state machines, each with the WAL frame that records the drop.
    pub(super) lingering: BTreeMap<GroupIdx, u64>,
    /// When to retry the command that removes a dropped group from the catalog.
    pub(super) finish_drop_retry_ns: BTreeMap<CreationKey, u64>,
}

impl DynamicGroups {
    pub(crate) fn new(
        factory: GroupFactory,
        groups: &[Group],
        entries: &[MigratedGroup],
        shard_map: ShardMap,
        shard: usize,
    ) -> Self {
        let key = |entry: &MigratedGroup| CreationKey::new(shard_map.catalog(entry.group), entry.made());
        let migrated =
            migrated_dynamic_groups(entries, shard_map, shard).map(|(entry, _, initial)| (key(entry), initial.clone()));
        let arrived = entries.iter().filter(|entry| entry.is_on(shard) && entry.made.is_some());
        let mut dynamic = Self {
            factory,
            receipts: Receipts::default(),
            by_slot: BTreeMap::new(),
            migrated: migrated.collect(),
            vacated: arrived
                .map(|entry| (key(entry), VacatedGroup { id: entry.group, migration: entry.number }))
                .collect(),
            initial_members: BTreeMap::new(),
            learns_initial_members: false,
            unreconciled: Unreconciled::default(),
            deleting: None,
            dropping: BTreeMap::new(),
            commands: Vec::new(),
            lingering: BTreeMap::new(),
            finish_drop_retry_ns: BTreeMap::new(),
        };
        // Startup skips groups that are on other shards.
        for number in shard_map.catalogs(shard) {
            dynamic.unreconciled.defer(number, ALL);
        }
        for (idx, group) in groups.iter().enumerate() {
            dynamic.register(GroupIdx::new(idx), group);
        }
        dynamic
    }

    fn register(&mut self, idx: GroupIdx, group: &Group) {
        let GroupKind::Dynamic(slot) = group.kind else { return };
        let key = CreationKey::new(group.ids.home, slot);
        if !self.migrated.contains_key(&key) {
            self.by_slot.insert(key, idx);
        }
        self.vacated.remove(&key);
        if group.dropping {
            self.dropping.insert(key, idx);
        }
    }

    /// Registers a group that has migrated here. `initial` is given if its catalog is on another shard.
    pub(super) fn register_migrated(&mut self, idx: GroupIdx, group: &Group, initial: Option<InitialConfig>) {
        if let GroupKind::Dynamic(slot) = group.kind
            && let Some(initial) = initial
        {
            self.migrated.insert(CreationKey::new(group.ids.home, slot), initial);
        }
        self.register(idx, group);
        self.on_migration_ended(group.ids.home);
    }

    /// Unregisters a group that was deleted or has left this shard.
    pub(super) fn unregister(&mut self, key: CreationKey) {
        self.by_slot.remove(&key);
        self.migrated.remove(&key);
        self.dropping.remove(&key);
        self.finish_drop_retry_ns.remove(&key);
    }

    /// Unregisters a replica that moves to another node. Any `meta` file entry stays until the group is dropped.
    pub(super) fn unregister_moved(&mut self, group: &Group, slot: Slot) {
        let id = group.ids.id;
        let key = CreationKey::new(group.ids.home, slot);
        let initial = self.migrated.remove(&key);
        self.unregister(key);
        if let Some(initial) = initial {
            self.migrated.insert(key, initial);
        }
        if group.migration > 0 {
            self.vacated.insert(key, VacatedGroup { id, migration: group.migration });
        }
    }

    /// Schedules a reconciliation after a migration ends: catalog changes were ignored during the migration.
    pub(super) fn on_migration_ended(&mut self, number: u64) {
        self.unreconciled.schedule(number, ALL);
    }

    /// Whether a dropped group's state machine, if any, may delete its data now.
    pub(super) fn may_delete(&self, idx: GroupIdx, groups: &Groups, storage: &Storage) -> bool {
        !groups[idx].is_machine_in_use() && self.lingering.get(&idx).is_none_or(|frame| storage.wal.is_durable(*frame))
    }

    /// The initial members of one of the cluster's original shards, if known.
    pub(super) fn initial_members_of(&self, first_shard: u64) -> Option<&Configuration> {
        self.initial_members.get(&first_shard)
    }

    pub(super) fn set_initial_members(&mut self, first_shard: usize, members: &Configuration) {
        self.initial_members.insert(first_shard as u64, members.clone());
    }

    /// Whether an admin command is in flight or a group is being dropped.
    pub(super) fn is_busy(&self) -> bool {
        !self.commands.is_empty() || !self.dropping.is_empty()
    }

    /// Whether an admin command for this group is in flight.
    pub(super) fn has_command_for(&self, id: GroupId) -> bool {
        self.commands.iter().any(|command| command.change.group() == id)
    }
}

impl Catalog {
    /// The state machine for a new replica. If it is not open yet, the group is reconciled again once it is.
    pub(super) fn claim_machine(&mut self, id: GroupId, slot: Slot, cx: &mut Context) -> Option<Machine> {
        let uid = cx.config.uid_of_group(id, slot);
        let opener = Opener { id, uid, has_records: false, follows_other_groups: slot > Slot::ZERO };
        self.openings.claim(&self.dynamic.factory.machines, opener, cx)
    }

    pub(crate) fn discard_unclaimed_machines(&mut self, cx: &Context) {
        self.openings.discard_unclaimed(&self.dynamic.factory.machines, cx);
    }

    /// Deletes the data of a replica's state machine.
    pub(super) fn delete_machine_data(&self, group: &mut Group) {
        if let Some(machine) = group.delivery.machine_mut() {
            self.dynamic.factory.machines.delete(group.ids.id, machine);
        }
    }

    /// Takes a state machine from the apply thread that has opened it.
    pub(crate) fn on_opened(&mut self, id: GroupId, machine: Machine, cx: &Context, groups: &Groups) {
        self.openings.finish(id, machine);
        cx.due.mark(Part::Catalog);
        // The catalog may place the group before this turn's reconciliation.
        self.placing.schedule(id);
        if groups.assignment_of(id).is_none() {
            let number = cx.shard_map.catalog(id);
            match groups.catalog_of(id).and_then(|(_, catalog)| catalog.find(id)) {
                Some((slot, _)) => self.on_group_changed(number, slot),
                None => self.on_catalog_changed(number),
            }
        }
    }

    /// Adds an empty replica of a group.
    pub(super) fn add_group(
        &mut self,
        NewReplica { id, slot, incarnation }: NewReplica,
        machine: Machine,
        cx: &Context,
        groups: &mut Groups,
        storage: &Storage,
    ) -> GroupIdx {
        debug_assert!(groups.find(id).is_none(), "an earlier group with this id is removed first");
        let factory = &self.dynamic.factory;
        let kind = GroupKind::from_creation_slot(slot);
        let uid = cx.config.uid_of_group(id, slot);
        let home = cx.shard_map.home(id);
        let members = self.dynamic.initial_members.get(&cx.shard_map.catalog(id)).cloned();
        let genesis = match kind {
            GroupKind::Static => members.and_then(|members| members.with_phase_2(cx.config.phase_2)),
            _ => self
                .initial_config_of(home, slot, groups)
                .and_then(|initial| initial.genesis().or(members.map(|members| initial.sized(members)))),
        };
        let replica_id = replica_in(factory.replica_id(uid, home), incarnation);
        let replica = factory.replica(replica_id, genesis, Recovered::default());
        let ids = GroupIds { id, uid, home };
        let log = LogExtent::default();
        let mut group = Group::new(ids, kind, replica, ApplyState::default(), log, machine, Restored::default());
        group.incarnation = incarnation;
        group.retention.first_generation = storage.wal.writer().newest_generation();
        group.migration =
            self.dynamic.vacated.get(&CreationKey::new(home, slot)).map_or(0, |vacated| vacated.migration);
        let idx = groups.push(group);
        self.dynamic.register(idx, &groups[idx]);
        idx
    }

    /// The creation parameters of a dynamic group, if known on this shard.
    pub(super) fn initial_config_of<'a>(
        &'a self,
        number: u64,
        slot: Slot,
        groups: &'a Groups,
    ) -> Option<&'a InitialConfig> {
        match groups.catalog(number) {
            Some(idx) => groups[idx].apply.catalog.get(slot).map(|group| &group.initial),
            None => self.dynamic.migrated.get(&CreationKey::new(number, slot)),
        }
    }

    /// Makes a group reject new proposals. Its leader then proposes the final slot.
    pub(super) fn begin_drop(&mut self, idx: GroupIdx, groups: &mut Groups, writes: &mut Writes) {
        let group = &mut groups[idx];
        let GroupKind::Dynamic(slot) = group.kind else { unreachable!("only dynamic groups are dropped") };
        self.dynamic.dropping.insert(CreationKey::new(group.ids.home, slot), idx);
        if !group.dropping {
            group.dropping = true;
            writes.reject_open(idx, Rejection::GroupDropped);
        }
    }

    /// Responds to the admin commands that have completed or timed out.
    pub(crate) fn complete_group_commands(&mut self, cx: &mut Context, groups: &Groups, clients: &mut Clients) {
        for command in std::mem::take(&mut self.dynamic.commands) {
            match self.group_command_outcome(&command, cx, groups) {
                None => self.dynamic.commands.push(command),
                Some(outcome) => clients.send_response(command.reply, outcome, cx),
            }
        }
    }

    /// Whether this node is about to delete its replica of a dropped group. A state machine that is in use may hang, so
    /// its deletion does not count.
    pub(super) fn is_about_to_delete(&self, id: GroupId, groups: &Groups) -> bool {
        let Some(idx) = groups.find(id) else { return false };
        self.dynamic.lingering.contains_key(&idx) && !groups[idx].is_machine_in_use()
    }

    /// An admin command's outcome, or `None` if it must keep waiting.
    fn group_command_outcome(
        &self,
        command: &PendingGroupCommand,
        cx: &Context,
        groups: &Groups,
    ) -> Option<GroupOutcome> {
        let timed_out = cx.now_ns >= command.deadline_ns || cx.stopping;
        let id = command.change.group();
        let catalog = &groups[command.catalog].apply.catalog;
        let outcome = *command.outcome.lock().expect("no holder panics");
        let describe_live = |slot| describe_group(id, slot, false, cx);
        let describe_ending = |slot| describe_group(id, slot, true, cx);
        match (outcome, command.created_slot) {
            (Some(Err(ProposeError::Rejected(rejection))), _) => Some(Err(rejection.into())),
            (Some(Err(ProposeError::Superseded)), _) => Some(Err(GroupError::Superseded)),
            (Some(Err(_)), _) => Some(Err(GroupError::Unknown)),
            (Some(Ok(done)), created) if matches!(command.change, GroupChange::Migrate(..)) => {
                let placed = catalog.placed_by(id, created).is_some_and(|slot| slot.0 >= done.slot);
                if placed {
                    Some(Ok(describe_live(created.unwrap_or(Slot::ZERO))))
                } else if created.is_some() {
                    Some(Err(GroupError::UnknownGroup(id)))
                } else {
                    Some(Err(GroupError::TooManyPlaced))
                }
            }
            (Some(Ok(done)), None)
                if catalog.get(Slot(done.slot)).is_some() || self.dynamic.receipts.covers(id, Slot(done.slot)) =>
            {
                // The caller may use this node's replica next.
                if !timed_out && self.is_opening(id) {
                    return None;
                }
                Some(Ok(describe_live(Slot(done.slot))))
            }
            (Some(Ok(_)), None) if catalog.find(id).is_some() => Some(Err(GroupError::Exists(id))),
            (Some(Ok(_)), None) if catalog.is_full() => Some(Err(GroupError::TooMany)),
            // The group may have been created and already dropped.
            (Some(Ok(_)), None) => Some(Err(GroupError::Unknown)),
            (Some(Ok(_)), Some(Slot::ZERO)) if !catalog.is_dropping(id) => Some(Err(GroupError::Busy)),
            (Some(Ok(_)), Some(Slot::ZERO))
                if catalog.assignment(id).is_some_and(|placed| placed.stage != Stage::Settled) =>
            {
                timed_out.then_some(Err(GroupError::Ending))
            }
            (Some(Ok(_)), Some(created)) if catalog.get(created).is_none() => {
                if !timed_out && self.is_about_to_delete(id, groups) {
                    return None;
                }
                Some(Ok(describe_ending(created)))
            }
            (Some(Ok(_)), Some(_)) => timed_out.then_some(Err(GroupError::Ending)),
            (None, _) => timed_out.then_some(Err(GroupError::Unknown)),
        }
    }
}

/// If a drop command names a group's uid but another group now has the id, returns that group. Leader only.
pub(super) fn mismatched_group(change: GroupChange, cx: &Context, groups: &Groups) -> Option<DynamicGroup> {
    let GroupChange::Drop(id, Some(uid)) = change else { return None };
    let (catalog_idx, catalog) = groups.catalog_of(id)?;
    let is_leader = groups[catalog_idx].epoch().is_some();
    if !is_leader {
        return None;
    }
    let slot = match catalog.find(id) {
        Some((slot, _)) => slot,
        None if catalog.assignment(id).is_some() => Slot::ZERO,
        None => return None,
    };
    let found = describe_group(id, slot, catalog.is_dropping(id), cx);
    if found.uid == uid { None } else { Some(found) }
}

pub(super) fn describe_group(id: GroupId, slot: Slot, ending: bool, cx: &Context) -> DynamicGroup {
    DynamicGroup { group: id, uid: cx.config.uid_of_group(id, slot), ending }
}

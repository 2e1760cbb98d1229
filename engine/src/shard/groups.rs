//! The table of a shard's groups, with its lookups by group number and by group uid (unique id).
//!
//! Invariants:
//! - A [`GroupIdx`] stays valid for the life of the shard: that of a removed group finds a tombstone.
//! - The table does not grow with the number of removed groups: positions that were filled at run time are reused.
//! - No lookup returns a tombstone. A lookup by uid skips frozen groups too, so peers' messages do not reach them.

pub(crate) mod column;
pub(crate) mod listings;
pub(crate) mod prefetch;

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use rustc_hash::FxHashMap;
use synod_core::Slot;

use super::context::Context;
use super::group::{Group, GroupKind};
use crate::api::groups::catalog_number;
use crate::api::limits::GROUPS_TOLD_MAX;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::shard_map::ShardMap;
use crate::state::catalog::CatalogState;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::Assignment;
use listings::Listings;
use prefetch::GROUPS_MIN;

/// The minimum interval between two sweeps over all groups, per group.
const SWEEP_NS: u64 = 250_000;

pub(crate) struct Groups {
    all: Vec<Group>,
    /// The current index of each position in `all`.
    current: Vec<GroupIdx>,
    /// Tombstones whose positions are not reusable yet.
    tombstones: Vec<GroupIdx>,
    /// Unused indexes of reusable positions.
    free: Vec<GroupIdx>,
    /// The tombstone for all indexes whose positions were reused.
    outdated: Option<Box<Group>>,
    by_uid: FxHashMap<u128, GroupIdx>,
    /// The static groups that belong to this shard by default, each at its number divided by the node's shard count.
    by_number: Vec<Option<GroupIdx>>,
    /// Dynamic groups, and groups that migrated here from their home (default) shard.
    others: FxHashMap<GroupId, GroupIdx>,
    /// The catalogs of this shard, by their number.
    catalogs: BTreeMap<u64, GroupIdx>,
    pub(crate) listings: Listings,
    /// See [`Self::are_many`].
    pub(crate) many: usize,
    shard_map: ShardMap,
    shard: usize,
}

impl Groups {
    pub(crate) fn new(groups: Vec<Group>, shard_map: ShardMap, shard: usize) -> Self {
        let mut table = Self {
            current: (0..groups.len()).map(GroupIdx::new).collect(),
            all: groups,
            tombstones: Vec::new(),
            free: Vec::new(),
            outdated: None,
            by_uid: FxHashMap::default(),
            by_number: Vec::new(),
            others: FxHashMap::default(),
            catalogs: BTreeMap::new(),
            listings: Listings::default(),
            many: GROUPS_MIN,
            shard_map,
            shard,
        };
        for idx in table.indexes() {
            table.register(idx);
        }
        table
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether the groups do not all fit into the CPU cache.
    pub(crate) fn are_many(&self) -> bool {
        self.len() >= self.many
    }

    /// All group indexes, including those of removed groups. The iterator does not borrow the table.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = GroupIdx> + use<> {
        self.current.clone().into_iter()
    }

    /// The current index of a position below [`Self::len`].
    pub(crate) fn index_at(&self, position: usize) -> GroupIdx {
        self.current[position]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Group> {
        self.all.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Group> {
        self.all.iter_mut()
    }

    pub(crate) fn indexed(&self) -> impl Iterator<Item = (GroupIdx, &Group)> {
        self.current.iter().copied().zip(&self.all)
    }

    /// The indexes of all groups and catalogs, without removed ones.
    pub(crate) fn live_groups(&self) -> impl Iterator<Item = GroupIdx> {
        self.indexed().filter(|(_, group)| !group.is_vacant()).map(|(idx, _)| idx)
    }

    /// Static and dynamic groups: no catalogs and no removed groups.
    pub(crate) fn user_groups(&self) -> impl Iterator<Item = &Group> {
        self.all.iter().filter(|group| group.kind.is_user_group())
    }

    /// The user group with this number.
    #[inline]
    pub(crate) fn find(&self, id: GroupId) -> Option<GroupIdx> {
        match self.dense_position(id) {
            Some(position) => self.by_number.get(position).copied().flatten(),
            None => self.others.get(&id).copied(),
        }
    }

    /// Like [`Self::find`], but `id` may also address a catalog.
    pub(crate) fn find_group_or_catalog(&self, id: GroupId) -> Option<GroupIdx> {
        catalog_number(id).map_or_else(|| self.find(id), |number| self.catalog(number))
    }

    /// The uid of the group that has this id, as far as the shard knows. The group need not have a replica here, and a
    /// replica that [`Self::find`] returns may be of a dropped predecessor.
    #[inline(always)]
    pub(crate) fn current_uid(&self, id: GroupId, cx: &Context) -> Option<u128> {
        if let Some(idx) = self.find(id)
            && let group = &self[idx]
            && (!group.dropping || self.catalog_of(id).is_none())
        {
            return Some(group.ids.uid);
        }
        self.listed_uid(id, cx)
    }

    fn listed_uid(&self, id: GroupId, cx: &Context) -> Option<u128> {
        let created_slot = match self.catalog_of(id) {
            _ if (1..=self.shard_map.groups).contains(&id) => Slot::ZERO,
            Some((_, catalog)) => {
                let (created_slot, _) = catalog.find(id)?;
                created_slot
            }
            None => cx.shard_table.route(id)?.created_slot,
        };
        Some(cx.config.uid_of_group(id, created_slot))
    }

    /// Like [`Self::find`], but not a dropped group that only waits for its state machine.
    pub(crate) fn find_current(&self, id: GroupId, cx: &Context) -> Option<GroupIdx> {
        self.find(id).filter(|idx| !self[*idx].dropping || self.current_uid(id, cx) == Some(self[*idx].ids.uid))
    }

    /// Whether the shard knows that a catalog lists a dynamic group that is not being dropped.
    pub(crate) fn is_listed(&self, id: GroupId) -> bool {
        if let Some((_, catalog)) = self.catalog_of(id)
            && let Some((_, group)) = catalog.find(id)
            && !group.dropping
        {
            return true;
        }
        let Some((created_slot, assignment)) = self.listings.get(id) else { return false };
        created_slot > Slot::ZERO && !assignment.wanted.is_empty()
    }

    pub(crate) fn find_uid(&self, uid: u128) -> Option<GroupIdx> {
        self.by_uid.get(&uid).copied()
    }

    /// Like [`Self::find_uid`], without hashing if the result of an `earlier` lookup still holds.
    #[inline(always)]
    pub(crate) fn find_uid_again(&self, uid: u128, earlier: Option<GroupIdx>) -> Option<GroupIdx> {
        let is_valid = |group: &Group| group.ids.uid == uid && group.is_live();
        let earlier = earlier.filter(|idx| is_valid(&self[*idx]));
        debug_assert!(earlier.is_none() || earlier == self.find_uid(uid));
        earlier.or_else(|| self.find_uid(uid))
    }

    pub(crate) fn catalog(&self, number: u64) -> Option<GroupIdx> {
        self.catalogs.get(&number).copied()
    }

    pub(crate) fn catalogs(&self) -> impl Iterator<Item = GroupIdx> {
        self.catalogs.values().copied()
    }

    /// The user groups with the lowest numbers above `after`, in order: as many as fit into one response.
    pub(crate) fn page_after(&self, after: GroupId) -> Vec<GroupIdx> {
        let is_after = |idx: &GroupIdx| self[*idx].ids.id > after;
        let start = usize::try_from(after / self.shard_map.shards).unwrap_or(usize::MAX);
        let dense = self.by_number.iter().skip(start).flatten().copied().filter(is_after).take(GROUPS_TOLD_MAX);
        let mut page: Vec<GroupIdx> = dense.chain(self.others.values().copied().filter(is_after)).collect();
        page.sort_unstable_by_key(|idx| self[*idx].ids.id);
        page.truncate(GROUPS_TOLD_MAX);
        page
    }

    /// The group's assignment to nodes in this node's catalog, if it has one and the shard knows it.
    pub(crate) fn assignment_of(&self, group: GroupId) -> Option<&Assignment> {
        self.listing_of(group).map(|(_, assignment)| assignment)
    }

    /// Like [`Self::assignment_of`], with the group's creation slot; 0 for a static group.
    pub(crate) fn listing_of(&self, group: GroupId) -> Option<(Slot, &Assignment)> {
        let Some((_, catalog)) = self.catalog_of(group) else { return self.listings.get(group) };
        let assignment = catalog.assignment(group)?;
        Some((catalog.find(group).map_or(Slot::ZERO, |(slot, _)| slot), assignment))
    }

    /// The nodes that the group is assigned to.
    pub(crate) fn assigned_nodes(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        self.assignment_of(group).into_iter().flat_map(|assignment| assignment.holders()).map(|holder| holder.node)
    }

    /// The epoch at which this shard leads the group, if it does.
    pub(crate) fn leader_epoch(&self, group: GroupId) -> Option<u64> {
        Some(self[self.find(group)?].epoch()?.number())
    }

    /// The index and state of a group's catalog, if the catalog is on this shard.
    pub(crate) fn catalog_of(&self, id: GroupId) -> Option<(GroupIdx, &CatalogState)> {
        let idx = self.catalog(self.shard_map.catalog(id))?;
        Some((idx, &self[idx].apply.catalog))
    }

    /// The time of the next sweep over all groups: after `every_ns`, or later if many groups would keep an idle shard
    /// busy.
    pub(crate) fn next_sweep_ns(&self, every_ns: u64, cx: &Context) -> u64 {
        cx.now_ns + every_ns.max(SWEEP_NS * self.len() as u64)
    }

    /// Adds a group, or a tombstone that reserves the index for a group that migrates here.
    pub(crate) fn push(&mut self, group: Group) -> GroupIdx {
        let idx =
            self.free.pop().or(GroupIdx::new(self.all.len()).successor()).expect("a new position has a successor");
        if group.is_vacant() {
            self.tombstones.push(idx);
        }
        if let Some(tombstone) = self.all.get_mut(idx.position()) {
            // The removed group's uid may be in use again, after a move back to this shard.
            tombstone.ids.uid = u128::MAX;
            self.outdated = Some(Box::new(std::mem::replace(tombstone, group)));
            self.current[idx.position()] = idx;
        } else {
            self.all.push(group);
            self.current.push(idx);
        }
        self.register(idx);
        idx
    }

    /// Makes the tombstones' positions reusable, except those `reserved` for migrations. Called once the removed groups'
    /// outcomes are delivered, which need their ids.
    pub(crate) fn recycle(&mut self, is_reserved: impl Fn(GroupIdx) -> bool) {
        if self.tombstones.is_empty() {
            return;
        }
        let unused = self.tombstones.extract_if(.., |idx| !is_reserved(*idx));
        // Indexing does not check the groups that the shard started with, so their positions are never reused.
        self.free.extend(unused.filter(|idx| idx.initial_position() != idx.position()).filter_map(GroupIdx::successor));
    }

    /// Installs a migrated group at the index that its tombstone reserved.
    pub(crate) fn replace_tombstone(&mut self, idx: GroupIdx, group: Group) {
        assert!(self[idx].is_vacant() && self[idx].ids.uid == group.ids.uid, "the index was reserved");
        self[idx] = group;
        self.tombstones.retain(|other| *other != idx);
        self.register(idx);
    }

    /// Replaces a user group with a tombstone (an inert placeholder).
    pub(crate) fn remove(&mut self, idx: GroupIdx, tombstone: Group) {
        assert!(self[idx].kind.is_user_group() && tombstone.is_vacant(), "only a user group is removed");
        let id = self[idx].ids.id;
        let uid = self[idx].ids.uid;
        if self.find(id) == Some(idx) {
            match self.dense_position(id) {
                Some(position) => self.by_number[position] = None,
                None => {
                    self.others.remove(&id);
                }
            }
        }
        self.by_uid.remove(&uid);
        self[idx] = Group { idx, ..tombstone };
        self.tombstones.push(idx);
    }

    /// Freezes a group while it migrates to another shard.
    pub(crate) fn freeze(&mut self, idx: GroupIdx) {
        self[idx].frozen = true;
        let uid = self[idx].ids.uid;
        self.by_uid.remove(&uid);
    }

    /// Undoes [`Self::freeze`].
    pub(crate) fn thaw(&mut self, idx: GroupIdx) {
        debug_assert!(!self[idx].is_vacant(), "no lookup returns a tombstone");
        self[idx].frozen = false;
        let uid = self[idx].ids.uid;
        self.by_uid.insert(uid, idx);
    }

    /// Drops all groups, and with them the callers that wait there. The table must not be used afterwards.
    pub(crate) fn abandon(&mut self) {
        self.all.clear();
        self.current.clear();
    }

    /// Adds a group to the lookup tables, unless it is a tombstone.
    fn register(&mut self, idx: GroupIdx) {
        self.all[idx.position()].idx = idx;
        let Group { kind, ref ids, .. } = self.all[idx.position()];
        match (kind, self.dense_position(ids.id)) {
            (GroupKind::Vacant, _) => return,
            (GroupKind::Catalog, _) => {
                self.catalogs.insert(ids.home, idx);
            }
            (_, None) => {
                self.others.insert(ids.id, idx);
            }
            (_, Some(position)) => {
                self.by_number.resize(self.by_number.len().max(position + 1), None);
                self.by_number[position] = Some(idx);
            }
        }
        debug_assert!(!self.all[idx.position()].frozen, "a lookup by uid skips frozen groups");
        self.by_uid.insert(ids.uid, idx);
    }

    /// The position in `by_number`, for a static group that belongs to this shard by default.
    fn dense_position(&self, id: GroupId) -> Option<usize> {
        let is_dense = id <= self.shard_map.groups && self.shard_map.shard_of(id) == self.shard;
        if !is_dense {
            return None;
        }
        // A division is slow, and each proposal comes here.
        let shards = self.shard_map.shards;
        let position = if shards.is_power_of_two() { id >> shards.ilog2() } else { id / shards };
        Some(position as usize)
    }
}

impl Index<GroupIdx> for Groups {
    type Output = Group;

    #[inline]
    fn index(&self, idx: GroupIdx) -> &Group {
        if idx.initial_position() < self.all.len() {
            &self.all[idx.initial_position()]
        } else if self.current[idx.position()] == idx {
            &self.all[idx.position()]
        } else {
            self.outdated.as_ref().expect("a position was reused")
        }
    }
}

impl IndexMut<GroupIdx> for Groups {
    #[inline]
    fn index_mut(&mut self, idx: GroupIdx) -> &mut Group {
        if idx.initial_position() < self.all.len() {
            &mut self.all[idx.initial_position()]
        } else if self.current[idx.position()] == idx {
            &mut self.all[idx.position()]
        } else {
            self.outdated.as_mut().expect("a position was reused")
        }
    }
}

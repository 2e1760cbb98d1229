//! The state that a running node's shards and handles share: where each group is, and which key it has.
//!
//! Every call looks up its group's shard here, so those lookups write to no shared memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use arc_swap::ArcSwap;
use synod_core::Slot;

use crate::api::backup::Claim;
use crate::api::outcome::GroupId;
use crate::api::placement::room::{Bytes, ShardSpace};
use crate::api::roster::{GroupKey, Roster, RosterEntry};
use crate::api::shard_map::{ShardMap, Target};

/// A change copies one bucket of a [`Locations`].
const BUCKETS: usize = 64;

/// The sharding keys of the groups whose key is not their home.
pub(crate) type ShardingKeys = BTreeMap<GroupId, u64>;

/// A group that has migrated away from its default shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MigratedTo {
    /// The catalog slot that created the group; 0 for a static group.
    pub(crate) created_slot: Slot,
    /// The group's current shard.
    pub(crate) shard: usize,
}

/// Room that a shard keeps for a group, between the check of a migration and its start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reservation {
    pub(crate) shard: usize,
    pub(crate) bytes: u64,
    pub(crate) until_ns: u64,
}

/// A map from groups to shards whose readers take no lock.
#[derive(Debug)]
struct Locations {
    /// False until the first insertion.
    is_used: AtomicBool,
    buckets: [ArcSwap<BTreeMap<GroupId, MigratedTo>>; BUCKETS],
}

impl Locations {
    fn new(all: impl IntoIterator<Item = (GroupId, MigratedTo)>) -> Self {
        let mut buckets: [BTreeMap<GroupId, MigratedTo>; BUCKETS] = std::array::from_fn(|_| BTreeMap::new());
        for (group, location) in all {
            buckets[group as usize % BUCKETS].insert(group, location);
        }
        let is_used = buckets.iter().any(|bucket| !bucket.is_empty());
        Self { is_used: AtomicBool::new(is_used), buckets: buckets.map(ArcSwap::from_pointee) }
    }

    #[inline]
    fn get(&self, group: GroupId) -> Option<MigratedTo> {
        if self.is_used.load(Ordering::Acquire) { self.look_up(group) } else { None }
    }

    fn look_up(&self, group: GroupId) -> Option<MigratedTo> {
        self.buckets[group as usize % BUCKETS].load().get(&group).copied()
    }

    /// Atomically replaces a group's location by a function of it.
    fn update(&self, group: GroupId, change: impl Fn(Option<MigratedTo>) -> Option<MigratedTo>) {
        let current = self.get(group);
        if change(current) == current {
            return;
        }
        self.is_used.store(true, Ordering::Release);
        self.buckets[group as usize % BUCKETS].rcu(|bucket| {
            let mut next = BTreeMap::clone(bucket);
            if let Some(location) = change(next.remove(&group)) {
                next.insert(group, location);
            }
            next
        });
    }

    /// All entries, by group id.
    fn all(&self) -> Vec<(GroupId, MigratedTo)> {
        let mut all = Vec::new();
        if self.is_used.load(Ordering::Acquire) {
            for bucket in &self.buckets {
                all.extend(bucket.load().iter().map(|(group, location)| (*group, *location)));
            }
        }
        all.sort_unstable_by_key(|(group, _)| *group);
        all
    }
}

/// The current shard of each group on a running node, including migrations.
#[derive(Debug)]
pub(crate) struct ShardTable {
    shard_map: ShardMap,
    /// The groups that have migrated away from their default shards.
    away: Locations,
    /// The shards of migrated groups that are placed only on other nodes. Only those shards reach their replicas.
    routes: Locations,
    /// As the node's catalogs have assigned them. A group may still be on the shard of its previous key.
    keys: ArcSwap<ShardingKeys>,
    /// By shard: the bytes that its WAL can take from groups that keep their entries until they are trimmed.
    rooms: Vec<AtomicU64>,
    /// By shard.
    spaces: Vec<ArcSwap<ShardSpace>>,
    reservations: Mutex<BTreeMap<GroupId, Reservation>>,
    /// The entries that are durable.
    roster: RwLock<Roster>,
    /// The claims of the catalogs, for new groups that have migrated away from theirs.
    claims: RwLock<BTreeMap<u64, Option<Claim>>>,
    /// By catalog: whether the node has yet to read it since its start.
    unread_catalogs: Vec<AtomicBool>,
    /// A peer has refused this node as forgotten, so the node will not read its catalogs again.
    is_forgotten: AtomicBool,
}

impl ShardTable {
    /// All groups are on their default shards, except those in `away`.
    pub(crate) fn new(shard_map: ShardMap, away: impl IntoIterator<Item = (GroupId, MigratedTo)>) -> Self {
        Self {
            shard_map,
            away: Locations::new(away),
            routes: Locations::new([]),
            keys: ArcSwap::default(),
            spaces: (0..shard_map.shards)
                .map(|_| ArcSwap::from_pointee(ShardSpace { free: Bytes::UNLIMITED, replicas: Vec::new() }))
                .collect(),
            rooms: (0..shard_map.shards).map(|_| AtomicU64::new(u64::MAX)).collect(),
            reservations: Mutex::default(),
            roster: RwLock::default(),
            claims: RwLock::default(),
            unread_catalogs: (0..shard_map.first_shards).map(|_| AtomicBool::new(false)).collect(),
            is_forgotten: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_forgotten(&self) {
        self.is_forgotten.store(true, Ordering::Release);
    }

    pub(crate) fn is_forgotten(&self) -> bool {
        self.is_forgotten.load(Ordering::Acquire)
    }

    pub(crate) fn set_catalog_unread(&self, catalog: u64, is_unread: bool) {
        self.unread_catalogs[catalog as usize].store(is_unread, Ordering::Release);
    }

    pub(crate) fn is_catalog_unread(&self, group: GroupId) -> bool {
        self.unread_catalogs[self.shard_map.catalog(group) as usize].load(Ordering::Acquire)
    }

    pub(crate) fn with_roster(self, roster: Roster) -> Self {
        Self { roster: RwLock::new(roster), ..self }
    }

    pub(crate) fn roster(&self) -> RwLockReadGuard<'_, Roster> {
        self.roster.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn roster_entry(&self, group: GroupKey) -> Option<RosterEntry> {
        self.roster().get(group)
    }

    /// Publishes entries that have become durable.
    pub(crate) fn advance_roster(&self, entries: impl IntoIterator<Item = (GroupKey, RosterEntry)>) {
        self.roster.write().unwrap_or_else(PoisonError::into_inner).advance(entries);
    }

    /// Sets the shard that handles the requests for a group without a replica on this node.
    pub(crate) fn set_route(&self, group: GroupId, route: Option<MigratedTo>) {
        self.routes.update(group, |_| route);
    }

    /// Where a group's requests go, if a migration has decided that, on this node or on the group's nodes.
    pub(crate) fn route(&self, group: GroupId) -> Option<MigratedTo> {
        self.routes.get(group).or_else(|| self.away(group))
    }

    pub(crate) fn publish_claim(&self, catalog: u64, claim: Option<Claim>) {
        self.claims.write().unwrap_or_else(PoisonError::into_inner).insert(catalog, claim);
    }

    /// The claim of a group's catalog; `None` until the catalog's shard has published it.
    pub(crate) fn published_claim(&self, group: GroupId) -> Option<Option<Claim>> {
        self.claims.read().unwrap_or_else(PoisonError::into_inner).get(&self.shard_map.catalog(group)).copied()
    }

    /// Replaces the keys of one catalog's groups.
    pub(crate) fn publish_keys(&self, catalog: u64, keys: &ShardingKeys) {
        let is_listed = |(group, _): &(&GroupId, &u64)| self.shard_map.catalog(**group) == catalog;
        if self.keys.load().iter().filter(is_listed).eq(keys) {
            return;
        }
        self.keys.rcu(|all| {
            let others = all.iter().filter(|entry| !is_listed(entry));
            ShardingKeys::from_iter(others.chain(keys).map(|(group, key)| (*group, *key)))
        });
    }

    /// The published keys, unless they are the `known` ones.
    pub(crate) fn keys_other_than(&self, known: &Arc<ShardingKeys>) -> Option<Arc<ShardingKeys>> {
        let keys = self.keys.load();
        if Arc::ptr_eq(&keys, known) { None } else { Some(Arc::clone(&keys)) }
    }

    /// A group's published key.
    pub(crate) fn key(&self, group: GroupId) -> u64 {
        self.keys.load().get(&group).copied().unwrap_or_else(|| self.shard_map.home(group))
    }

    pub(crate) fn publish_room(&self, shard: usize, bytes: u64) {
        self.rooms[shard].store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn publish_space(&self, shard: usize, space: ShardSpace) {
        self.spaces[shard].store(Arc::new(space));
    }

    pub(crate) fn spaces(&self) -> Vec<Arc<ShardSpace>> {
        self.spaces.iter().map(ArcSwap::load_full).collect()
    }

    /// The room that a shard has published last; unlimited before that, or if there is no such shard.
    pub(crate) fn room(&self, shard: usize) -> u64 {
        self.rooms.get(shard).map_or(u64::MAX, |room| room.load(Ordering::Relaxed))
    }

    /// Reserves room for a group. Fails with the room that the other groups' reservations leave.
    pub(crate) fn reserve(&self, group: GroupId, wanted: Reservation, now_ns: u64) -> Result<(), u64> {
        let mut all = self.reservations.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other, reservation| *other != group && now_ns < reservation.until_ns);
        let reserved = all.values().filter(|other| other.shard == wanted.shard).map(|other| other.bytes).sum();
        let room = self.room(wanted.shard).saturating_sub(reserved);
        if wanted.bytes > room {
            return Err(room);
        }
        all.insert(group, wanted);
        Ok(())
    }

    /// The group's target has published its room without the group's.
    pub(crate) fn end_reservation(&self, group: GroupId) {
        self.reservations.lock().unwrap_or_else(PoisonError::into_inner).remove(&group);
    }

    /// The shard that a group is on now.
    pub(crate) fn shard(&self, group: GroupId) -> usize {
        self.route(group).map_or_else(|| self.shard_map.shard(group), |away| away.shard)
    }

    /// The group's location, if it has migrated away from its default shard.
    pub(crate) fn away(&self, group: GroupId) -> Option<MigratedTo> {
        self.away.get(group)
    }

    /// The dynamic groups that have migrated to another shard.
    pub(crate) fn migrated_dynamic_groups(&self) -> Vec<(GroupId, MigratedTo)> {
        let mut migrated = self.away.all();
        migrated.retain(|(_, away)| away.created_slot > Slot::ZERO);
        migrated
    }

    /// The shard of the dynamic group that a catalog created in `slot`. Visits all migrated groups.
    pub(crate) fn shard_of_created(&self, catalog: u64, slot: Slot) -> usize {
        let away = self.away.all();
        let found = away.iter().find(|(id, to)| to.created_slot == slot && self.shard_map.catalog(*id) == catalog);
        found.map_or_else(|| self.shard_map.shard_of(catalog), |(_, to)| to.shard)
    }

    /// The shard that handles requests for `target`.
    pub(crate) fn shard_for(&self, target: Target) -> usize {
        match target {
            Target::Group(group) => self.shard(group),
            Target::Catalog(group) => self.catalog_shard(group),
            Target::Shard(shard) => shard,
        }
    }

    /// The shard that hosts a group's catalog.
    pub(crate) fn catalog_shard(&self, group: GroupId) -> usize {
        self.shard_map.shard_of(self.shard_map.catalog(group))
    }

    /// Records a group's new shard.
    pub(crate) fn put(&self, group: GroupId, there: MigratedTo) {
        let is_home = there.shard == self.shard_map.shard(group);
        self.away.update(group, |_| if is_home { None } else { Some(there) });
    }

    /// Removes a dropped group, identified by the catalog slot that created it.
    pub(crate) fn forget(&self, group: GroupId, made: Slot) {
        self.roster.write().unwrap_or_else(PoisonError::into_inner).forget((group, made));
        self.away.update(group, |away| away.filter(|away| away.created_slot != made));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> ShardTable {
        ShardTable::new(ShardMap { groups: 4, first_shards: 2, shards: 4 }, [])
    }

    #[test]
    fn a_catalog_replaces_only_its_own_keys() {
        let table = table();
        table.publish_keys(0, &ShardingKeys::from([(2, 3), (10, 1)]));
        table.publish_keys(1, &ShardingKeys::from([(11, 2)]));
        table.publish_keys(0, &ShardingKeys::from([(10, 3)]));
        assert_eq!([2, 10, 11, 13].map(|group| table.key(group)), [2, 3, 2, 1]);

        let known = table.keys_other_than(&Arc::default()).unwrap();
        table.publish_keys(1, &ShardingKeys::from([(11, 2)]));
        assert_eq!(table.keys_other_than(&known), None);
    }

    #[test]
    fn two_groups_cannot_reserve_the_same_room() {
        let table = table();
        let wanted = |shard| Reservation { shard, bytes: 60, until_ns: 10 };
        (0..2).for_each(|shard| table.publish_room(shard, 100));
        for (group, shard, now_ns, outcome) in
            [(1, 0, 1, Ok(())), (1, 0, 2, Ok(())), (2, 0, 3, Err(40)), (2, 1, 4, Ok(())), (3, 0, 10, Ok(()))]
        {
            assert_eq!(table.reserve(group, wanted(shard), now_ns), outcome, "at {now_ns}");
        }
    }

    #[test]
    fn only_the_dropped_group_with_an_id_is_forgotten() {
        let table = table();
        table.put(10, MigratedTo { created_slot: Slot(7), shard: 3 });
        table.forget(10, Slot(5));
        assert_eq!(table.shard(10), 3);
        table.forget(10, Slot(7));
        assert_eq!(table.shard(10), 0);
    }
}

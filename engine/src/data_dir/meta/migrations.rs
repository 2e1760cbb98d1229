//! The groups that have migrated between a node's shards, as `meta` lists them.

use synod_core::Slot;

use crate::api::outcome::GroupId;
use crate::api::roster::{Roster, RosterEntry};
use crate::api::shard_map::ShardMap;
use crate::api::shard_table::MigratedTo;
use crate::config::Config;
use crate::stable_layout::{Optional, archived};
use crate::state::catalog::InitialConfig;

archived! {
    /// A group that has migrated to another shard, or back.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct MigratedGroup {
        pub(crate) group: GroupId,
        /// For a dynamic group: the slot of its create command, and its initial configuration.
        pub(crate) made: Option<Creation> as Optional,
        /// Counts this group's migrations, from 1. The WAL records the same number, unless it is an older copy.
        pub(crate) number: u64,
        /// Whether the shard's WAL was replaced by an empty one after the migration.
        pub(crate) renewed: bool,
        /// The group's current shard.
        pub(crate) shard: u32,
        /// The group's replica id.
        pub(crate) replica: u128,
    }
}

archived! {
    /// How a dynamic group was created.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct Creation {
        /// The slot of the command in the catalog.
        pub(crate) slot: u64,
        pub(crate) initial: InitialConfig,
    }
}

impl MigratedGroup {
    /// The slot of the group's create command; 0 for a static group.
    pub(crate) fn made(&self) -> Slot {
        Slot(self.made.as_ref().map_or(0, |made| made.slot))
    }

    pub(crate) fn uid(&self, config: &Config) -> u128 {
        config.uid_of_group(self.group, self.made())
    }

    pub(crate) fn is_on(&self, shard: usize) -> bool {
        self.shard as usize == shard
    }
}

/// Applies a change to the list of migrated groups, which has one entry per group, and to the roster.
pub(crate) fn apply_migration_update(moved: &mut Vec<MigratedGroup>, roster: &mut Roster, update: MigrationUpdate) {
    match update {
        MigrationUpdate::Moved(new, entry) => {
            roster.advance(entry.map(|entry| ((new.group, new.made()), entry)));
            moved.retain(|old| old.group != new.group);
            moved.push(new);
        }
        MigrationUpdate::Gone { group, made } => {
            roster.forget((group, made));
            moved.retain(|old| (old.group, old.made()) != (group, made));
        }
        MigrationUpdate::Roster(entries) => roster.advance(entries.iter()),
    }
}

/// The (group uid, replica id) of each group that migrated to a shard. These override the shard's `ReplicaRule`s.
pub(crate) fn named_on(moved: &[MigratedGroup], config: &Config, shard: usize) -> impl Iterator<Item = (u128, u128)> {
    moved.iter().filter(move |moved| moved.is_on(shard)).map(|moved| (moved.uid(config), moved.replica))
}

/// The dynamic groups that migrated to `shard` from their default shard, each with the slot of its create command and
/// its initial configuration.
pub(crate) fn migrated_dynamic_groups(
    moved: &[MigratedGroup],
    shard_map: ShardMap,
    shard: usize,
) -> impl Iterator<Item = (&MigratedGroup, Slot, &InitialConfig)> {
    let migrated = moved.iter().filter(move |moved| moved.is_on(shard) && shard_map.shard(moved.group) != shard);
    migrated.filter_map(|moved| {
        let Creation { slot, initial } = moved.made.as_ref()?;
        Some((moved, Slot(*slot), initial))
    })
}

/// A change to the list of migrated groups, or to the roster.
pub(crate) enum MigrationUpdate {
    /// The group has migrated to another shard. A placed group enters the roster in the same write.
    Moved(MigratedGroup, Option<RosterEntry>),
    /// Replicas of placed groups are about to be created or deleted.
    Roster(Roster),
    /// The group that was created in catalog slot `made` was dropped.
    Gone { group: GroupId, made: Slot },
}

/// The groups that have migrated away from their default shard, each with its current shard.
pub(crate) fn places(moved: &[MigratedGroup], config: &Config) -> Vec<(GroupId, MigratedTo)> {
    let shard_map = config.shard_map();
    let is_known = |moved: &&MigratedGroup| moved.made.is_some() == (moved.group > shard_map.groups);
    let is_away = |moved: &&MigratedGroup| !moved.is_on(shard_map.shard(moved.group));
    let place =
        |moved: &MigratedGroup| (moved.group, MigratedTo { created_slot: moved.made(), shard: moved.shard as usize });
    moved.iter().filter(is_known).filter(is_away).map(place).collect()
}

/// The static groups on a shard, sorted, given `groups` static groups.
pub(crate) fn groups_on(moved: &[MigratedGroup], groups: u64, shard: usize, shards: usize) -> Vec<GroupId> {
    let is_static = |moved: &&MigratedGroup| moved.made.is_none() && moved.group <= groups;
    let is_moved = |group: &GroupId| moved.iter().filter(is_static).any(|moved| moved.group == *group);
    let at_home = (1..=groups).filter(|group| group % shards as u64 == shard as u64 && !is_moved(group));
    let here = moved.iter().filter(is_static).filter(|moved| moved.is_on(shard));
    let mut on: Vec<GroupId> = at_home.chain(here.map(|moved| moved.group)).collect();
    on.sort_unstable();
    on
}

/// Gives all migrated groups on a shard the replica id of the empty WAL that replaces its damaged one.
pub(crate) fn renew_migrated_groups(moved: &mut [MigratedGroup], shard: usize, replica: u128) {
    for moved in moved.iter_mut().filter(|moved| moved.is_on(shard)) {
        moved.replica = replica;
        moved.renewed = true;
    }
}

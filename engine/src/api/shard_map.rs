//! Maps groups to shards and to replica ids.
//!
//! Every group has a *home*, its default sharding key: the group's home shard is its home modulo the node's
//! shard count. A static group's home is its id. A dynamic group's home is its catalog's number; the number of catalogs
//! is fixed at the cluster's initial shard count.
//!
//! A replica keeps its id when resharding copies it into another WAL, so the groups in one WAL may have different
//! replica ids. *Rules* map homes to replica ids; the last matching rule wins.
//!
//! A [migration](crate::shard::catalog::migration) gives a group another *key* than its home, which each node maps to a
//! shard in the same way. The group keeps its home and its replica id, which that shard's rules do not cover.

use std::collections::BTreeMap;

use synod_transport::hello::ReplicaRule;

use crate::api::groups::catalog_number;
use crate::api::outcome::GroupId;

/// Maps groups to their home (default) shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardMap {
    /// The number of static groups.
    pub(crate) groups: u64,
    /// The cluster's initial shard count.
    pub(crate) first_shards: u64,
    /// The current shard count.
    pub(crate) shards: u64,
}

impl ShardMap {
    /// A group's default sharding key.
    pub(crate) fn home(&self, group: GroupId) -> u64 {
        match catalog_number(group) {
            Some(directory) => directory,
            None if group <= self.groups => group,
            None => group % self.first_shards,
        }
    }

    /// The number of the catalog responsible for a group.
    pub(crate) fn catalog(&self, group: GroupId) -> u64 {
        group % self.first_shards
    }

    /// A group's home shard: where it runs unless it was migrated.
    pub(crate) fn shard(&self, group: GroupId) -> usize {
        self.shard_of(self.home(group))
    }

    /// Whether a group's default shard also hosts its catalog.
    pub(crate) fn is_with_catalog(&self, group: GroupId) -> bool {
        self.shard(group) == self.shard_of(self.catalog(group))
    }

    /// The shard that a sharding key maps to.
    pub(crate) fn shard_of(&self, key: u64) -> usize {
        // Hot path, called several times per slot: avoid the division if possible.
        (if self.shards.is_power_of_two() { key & (self.shards - 1) } else { key % self.shards }) as usize
    }

    /// The catalogs that a shard hosts.
    pub(crate) fn catalogs(&self, shard: usize) -> impl Iterator<Item = u64> + use<> {
        let shards = self.shards;
        (0..self.first_shards).filter(move |directory| directory % shards == shard as u64)
    }
}

/// One of a node's shards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ShardOf {
    pub(crate) shard: usize,
    /// The node's shard count.
    pub(crate) shards: usize,
}

impl ShardOf {
    /// Whether a sharding key maps to this shard.
    pub(crate) fn has_key(self, key: u64) -> bool {
        key % self.shards as u64 == self.shard as u64
    }

    /// Whether the two shards can have groups in common: some sharding key maps to both.
    pub(crate) fn overlaps(self, other: Self) -> bool {
        let step = self.step(other.shards);
        self.shard % step == other.shard % step
    }

    /// The shards of a node with `shards` shards that can have groups in common with this one, in order.
    pub(crate) fn counterparts(self, shards: usize) -> impl ExactSizeIterator<Item = Self> {
        let step = self.step(shards);
        (self.shard % step..shards).step_by(step).map(move |shard| Self { shard, shards })
    }

    fn step(self, shards: usize) -> usize {
        gcd(self.shards as u64, shards as u64) as usize
    }
}

/// Whether a replica id rule matches a sharding key (`home`).
fn matches_home(rule: &ReplicaRule, home: u64) -> bool {
    home % u64::from(rule.shards) == u64::from(rule.shard)
}

/// The replica ids of one shard's groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReplicaIds {
    rules: Vec<ReplicaRule>,
    /// The replica id, if all groups of the shard have the same one.
    only: Option<u128>,
    /// Replica ids by group uid, for groups that are or were migrated. They override the shard's rules.
    named: BTreeMap<u128, u128>,
}

impl ReplicaIds {
    /// All groups have this replica id.
    pub(crate) fn all(replica: u128) -> Self {
        Self { rules: Vec::new(), only: Some(replica), named: BTreeMap::new() }
    }

    /// Overrides the replica ids of individual groups, given as (group uid, replica id).
    pub(crate) fn with(mut self, named: impl IntoIterator<Item = (u128, u128)>) -> Self {
        self.named.extend(named);
        self
    }

    /// Overrides one group's replica id.
    pub(crate) fn set_override(&mut self, uid: u128, replica: u128) {
        self.named.insert(uid, replica);
    }

    /// The groups whose replica id is overridden, as (group uid, replica id).
    pub(crate) fn named(&self) -> impl Iterator<Item = (u128, u128)> + '_ {
        self.named.iter().map(|(uid, replica)| (*uid, *replica))
    }

    /// The number of groups whose replica id is overridden.
    pub(crate) fn override_count(&self) -> usize {
        self.named.len()
    }

    /// Removes the override of a group's replica id.
    pub(crate) fn forget(&mut self, uid: u128) {
        self.named.remove(&uid);
    }

    /// Removes the overrides that were withdrawn with the id 0, except those of the groups that are `in_use`. All count
    /// as withdrawn once their connection has closed.
    pub(crate) fn forget_withdrawn(&mut self, is_connected: bool, in_use: impl Fn(u128) -> bool) {
        self.named.retain(|uid, replica| {
            let is_withdrawn = !is_connected || *replica == 0;
            !is_withdrawn || in_use(*uid)
        });
    }

    /// A group's replica id, if it is overridden.
    pub(crate) fn override_of(&self, uid: u128) -> Option<u128> {
        self.named.get(&uid).copied()
    }

    /// A shard's replica ids, from its handshake. Without rules, all groups use the WAL's own id, `log`.
    pub(crate) fn of_shard(own: (usize, usize), log: u128, rules: &[ReplicaRule]) -> Self {
        let Some(last) = rules.last() else { return Self::all(log) };
        let (shard, shards) = own;
        let only = matches_shard(last, ShardOf { shard, shards }).then_some(last.replica);
        Self { rules: rules.to_vec(), only, named: BTreeMap::new() }
    }

    /// The replica id for groups with the sharding key `home` on this shard; 0 (invalid) if no rule matches.
    pub(crate) fn of(&self, home: u64) -> u128 {
        self.only.unwrap_or_else(|| named(&self.rules, home))
    }
}

/// The replica id of the last rule that matches the sharding key `home`; 0 if none does.
pub(crate) fn named(rules: &[ReplicaRule], home: u64) -> u128 {
    rules.iter().rev().find(|rule| matches_home(rule, home)).map_or(0, |rule| rule.replica)
}

/// Whether a replica id rule matches all sharding keys of a shard.
fn matches_shard(rule: &ReplicaRule, ShardOf { shard, shards }: ShardOf) -> bool {
    (shards as u64).is_multiple_of(u64::from(rule.shards)) && matches_home(rule, shard as u64)
}

/// The replica id rules that apply to a shard's groups.
pub(crate) fn rules_of_shard(rules: &[ReplicaRule], own: (usize, usize)) -> Vec<ReplicaRule> {
    let (shard, shards) = own;
    let own = ShardOf { shard, shards };
    let meets =
        |rule: &&ReplicaRule| own.overlaps(ShardOf { shard: rule.shard as usize, shards: rule.shards as usize });
    let from = rules.iter().rposition(|rule| matches_shard(rule, own)).unwrap_or(0);
    rules[from..].iter().filter(meets).copied().collect()
}

/// Appends a replica id rule, and removes the rules that it shadows.
pub(crate) fn add_rule(rules: &mut Vec<ReplicaRule>, new: ReplicaRule) {
    rules.retain(|old| !(old.shards.is_multiple_of(new.shards) && matches_home(&new, u64::from(old.shard))));
    rules.push(new);
}

pub(crate) fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// In a request's group field, `SHARDS + n` addresses all groups of shard `n`. No group id is this large.
pub const SHARDS: GroupId = 1 << 63;

/// Selects the shard that handles a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    /// The shard that this group is on.
    Group(GroupId),
    /// The shard that hosts this group's catalog. The group need not exist yet.
    Catalog(GroupId),
    /// A shard, by number.
    Shard(usize),
}

impl Target {
    /// Decodes a request's group field: a group, or a shard via [`SHARDS`].
    pub(crate) fn named(number: GroupId, shards: usize) -> Self {
        number.checked_sub(SHARDS).map_or(Self::Group(number), |shard| Self::Shard(shard as usize % shards))
    }

    /// Encodes the target as a request's group field.
    pub(crate) fn number(self) -> GroupId {
        match self {
            Self::Group(group) | Self::Catalog(group) => group,
            Self::Shard(shard) => SHARDS + shard as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rule(shards: u32, shard: u32, replica: u128) -> ReplicaRule {
        ReplicaRule { shards, shard, replica }
    }

    #[test]
    fn counterparts_are_the_shards_with_a_home_in_common() {
        let all = |shards| (0..shards).map(move |shard| ShardOf { shard, shards });
        for (own, shards) in (1..=12).flat_map(all).flat_map(|own| (1..=12).map(move |shards| (own, shards))) {
            let shares =
                |other: &ShardOf| (own.shard..144).step_by(own.shards).any(|home| home % shards == other.shard);
            assert!(own.counterparts(shards).eq(all(shards).filter(shares)), "{own:?} and {shards}");
            assert!(all(shards).all(|other| own.overlaps(other) == shares(&other)));
        }
    }

    #[test]
    fn groups_made_at_run_time_are_where_their_directory_is() {
        for shards in 1..7 {
            let shard_map = ShardMap { groups: 10, first_shards: 3, shards };
            assert_eq!((1..=10).map(|group| shard_map.home(group)).collect::<Vec<_>>(), (1..=10).collect::<Vec<_>>());
            for group in 11..40 {
                let shard = shard_map.shard(group);
                assert!(shard_map.catalogs(shard).any(|directory| directory == group % 3));
            }
            let all: Vec<u64> = (0..shards as usize).flat_map(|shard| shard_map.catalogs(shard)).collect();
            assert_eq!(all.len(), 3);
        }
    }

    #[test]
    fn a_newer_rule_replaces_what_it_covers() {
        let mut rules = vec![rule(2, 0, 10), rule(2, 1, 11)];
        add_rule(&mut rules, rule(4, 1, 12));
        assert_eq!(rules.len(), 3);
        assert_eq!([0, 1, 2, 3, 5].map(|home| named(&rules, home)), [10, 12, 10, 11, 12]);
        add_rule(&mut rules, rule(2, 1, 13));
        assert_eq!(rules, [rule(2, 0, 10), rule(2, 1, 13)]);
        add_rule(&mut rules, rule(1, 0, 14));
        assert_eq!(rules, [rule(1, 0, 14)]);
    }

    proptest! {
        /// A shard's handshake yields the same replica ids as the full set of rules, and every home has one.
        #[test]
        fn the_rules_of_a_shard_are_enough(
            first in 1u32..6,
            later in prop::collection::vec((1u32..7, any::<u32>()), 0..6),
            shards in 1usize..8,
        ) {
            let mut rules: Vec<_> = (0..first).map(|shard| rule(first, shard, 1 + u128::from(shard))).collect();
            let mut all = rules.clone();
            for (at, (shards, shard)) in later.iter().enumerate() {
                let new = rule(*shards, shard % shards, 100 + at as u128);
                add_rule(&mut rules, new);
                all.push(new);
            }
            for home in 0..100 {
                let shard = home as usize % shards;
                let of_shard = rules_of_shard(&rules, (shard, shards));
                let names = ReplicaIds::of_shard((shard, shards), 77, &of_shard);
                prop_assert_eq!(names.of(home), named(&all, home));
                prop_assert_ne!(names.of(home), 0);
            }
        }
    }
}

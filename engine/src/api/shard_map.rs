//! Which shard each group is on, and which replica it is there.
//!
//! Every group has a *home*, a number that never changes: the group is on the shard whose number is the home modulo the
//! node's number of shards. The home of a group of the config is its own number. Groups created at run time have the
//! home of their directory; there are as many directories as the cluster had shards at first, and that never changes.
//!
//! A replica keeps its id when resharding copies its log into the logs of another number of shards. So a log may hold groups
//! that are different replicas, and *rules* say which: the last rule that fits a home applies.
//!
//! A group that was placed on another shard of a running node is a *guest* there ([`crate::shard::moving`]): it keeps its
//! home and its replica id, which the rules of that shard do not cover.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use synod_core::Slot;
use synod_transport::hello::ReplicaRule;

use crate::api::groups::directory_number;
use crate::api::outcome::GroupId;

/// Which shard each group is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardMap {
    /// The groups of the config.
    pub(crate) groups: u64,
    /// How many shards the cluster began with.
    pub(crate) first_shards: u64,
    /// How many shards there are now.
    pub(crate) shards: u64,
}

impl ShardMap {
    /// The home of a group.
    pub(crate) fn home(&self, group: GroupId) -> u64 {
        match directory_number(group) {
            Some(directory) => directory,
            None if group <= self.groups => group,
            None => group % self.first_shards,
        }
    }

    /// The directory whose log decides about a group.
    pub(crate) fn directory(&self, group: GroupId) -> u64 {
        group % self.first_shards
    }

    /// The home shard of a group.
    pub(crate) fn shard(&self, group: GroupId) -> usize {
        self.shard_of(self.home(group))
    }

    /// Whether a group is at home on the shard of its directory. Only such a group can be placed on nodes.
    pub(crate) fn is_with_directory(&self, group: GroupId) -> bool {
        self.shard(group) == self.shard_of(self.directory(group))
    }

    /// Fails if a node cannot have this many shards once the group is placed. Only the directory's log says whether the node
    /// has a replica, so the two must be in one log.
    pub(crate) fn check_with_directory(&self, group: GroupId) -> Result<(), String> {
        if self.is_with_directory(group) {
            return Ok(());
        }
        Err(format!(
            "group {group} of the config is placed on nodes, and must stay on the shard of its directory: choose a \
             number of shards that divides {}",
            self.first_shards
        ))
    }

    /// The shard of a home.
    pub(crate) fn shard_of(&self, home: u64) -> usize {
        // This is asked several times for each slot, and a division is slow.
        (if self.shards.is_power_of_two() { home & (self.shards - 1) } else { home % self.shards }) as usize
    }

    /// The directories that are on a shard.
    pub(crate) fn directories(&self, shard: usize) -> impl Iterator<Item = u64> + use<> {
        let shards = self.shards;
        (0..self.first_shards).filter(move |directory| directory % shards == shard as u64)
    }
}

/// One of a node's shards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ShardOf {
    pub(crate) shard: usize,
    /// How many the node has.
    pub(crate) shards: usize,
}

impl ShardOf {
    /// Whether some home is on both.
    pub(crate) fn overlaps(self, other: Self) -> bool {
        let step = self.step(other.shards);
        self.shard % step == other.shard % step
    }

    /// The shards of a node with `shards` that overlap this one, in order.
    pub(crate) fn counterparts(self, shards: usize) -> impl ExactSizeIterator<Item = Self> {
        let step = self.step(shards);
        (self.shard % step..shards).step_by(step).map(move |shard| Self { shard, shards })
    }

    fn step(self, shards: usize) -> usize {
        divisor(self.shards as u64, shards as u64) as usize
    }
}

/// A group that is a guest on a shard other than its home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Away {
    /// The slot of the order that created it; 0 for a group of the config.
    pub(crate) made: Slot,
    /// Where it is.
    pub(crate) shard: usize,
}

/// Where the groups of a running node are: at home, or as guests on other shards.
#[derive(Debug)]
pub(crate) struct Placement {
    shard_map: ShardMap,
    /// The groups that are not at home, and where they are.
    away: RwLock<BTreeMap<GroupId, Away>>,
    /// Whether there may be any: lookups check this first, without the lock.
    is_any_away: AtomicBool,
}

impl Placement {
    /// All groups are at home except those in `away`.
    pub(crate) fn new(shard_map: ShardMap, away: impl IntoIterator<Item = (GroupId, Away)>) -> Self {
        let away: BTreeMap<GroupId, Away> = away.into_iter().collect();
        Self { shard_map, is_any_away: AtomicBool::new(!away.is_empty()), away: RwLock::new(away) }
    }

    /// The shard that a group is on now.
    pub(crate) fn shard(&self, group: GroupId) -> usize {
        self.away(group).map_or_else(|| self.shard_map.shard(group), |away| away.shard)
    }

    /// Where the group with this name is, if it is a guest.
    pub(crate) fn away(&self, group: GroupId) -> Option<Away> {
        self.is_any_away.load(Ordering::Acquire).then(|| self.guests().get(&group).copied()).flatten()
    }

    /// The groups created at run time that are guests.
    pub(crate) fn made_away(&self) -> Vec<(GroupId, Away)> {
        let made = |(group, away): (&GroupId, &Away)| (away.made > Slot::ZERO).then_some((*group, *away));
        self.guests().iter().filter_map(made).collect()
    }

    /// The shard that takes requests for this target.
    pub(crate) fn shard_for(&self, target: Target) -> usize {
        match target {
            Target::Group(group) => self.shard(group),
            Target::Directory(group) => self.directory_shard(group),
            Target::Shard(shard) => shard,
        }
    }

    /// The shard whose directory decides about a group.
    pub(crate) fn directory_shard(&self, group: GroupId) -> usize {
        self.shard_map.shard_of(self.shard_map.directory(group))
    }

    /// From now on the group is there.
    pub(crate) fn put(&self, group: GroupId, there: Away) {
        self.change(|away| {
            if there.shard == self.shard_map.shard(group) {
                away.remove(&group);
            } else {
                away.insert(group, there);
            }
        });
    }

    /// The group created by the order in this slot no longer exists.
    pub(crate) fn forget(&self, group: GroupId, made: Slot) {
        self.change(|away| {
            if away.get(&group).is_some_and(|away| away.made == made) {
                away.remove(&group);
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<GroupId, Away>)) {
        let mut away = self.away.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut away);
        self.is_any_away.store(!away.is_empty(), Ordering::Release);
    }

    fn guests(&self) -> RwLockReadGuard<'_, BTreeMap<GroupId, Away>> {
        // No thread leaves a change half done while it holds the lock.
        self.away.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a rule fits a home.
fn fits(rule: &ReplicaRule, home: u64) -> bool {
    home % u64::from(rule.shards) == u64::from(rule.shard)
}

/// Which replicas the groups of one shard are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Names {
    rules: Vec<ReplicaRule>,
    /// The replica that all of them are, if they are all the same one.
    only: Option<u128>,
    /// Groups, by uid, whose replica differs from what the rules say: current and former guests.
    named: BTreeMap<u128, u128>,
}

impl Names {
    /// All groups are this replica.
    pub(crate) fn all(replica: u128) -> Self {
        Self { rules: Vec::new(), only: Some(replica), named: BTreeMap::new() }
    }

    /// Adds groups, by uid, that are other replicas.
    pub(crate) fn with(mut self, named: impl IntoIterator<Item = (u128, u128)>) -> Self {
        self.named.extend(named);
        self
    }

    /// Makes a group, by uid, this replica, whatever the rules say.
    pub(crate) fn name(&mut self, uid: u128, replica: u128) {
        self.named.insert(uid, replica);
    }

    /// The groups whose replica differs from what the rules say, by uid.
    pub(crate) fn named(&self) -> impl Iterator<Item = (u128, u128)> + '_ {
        self.named.iter().map(|(uid, replica)| (*uid, *replica))
    }

    /// How many of these there are.
    pub(crate) fn named_len(&self) -> usize {
        self.named.len()
    }

    /// The replica of this group no longer matters.
    pub(crate) fn forget(&mut self, uid: u128) {
        self.named.remove(&uid);
    }

    /// The replica that was set for this group, if any.
    pub(crate) fn of_named(&self, uid: u128) -> Option<u128> {
        self.named.get(&uid).copied()
    }

    /// The names of a shard, as the handshake gives them. Without rules, all groups are the log's own replica.
    pub(crate) fn of_shard(shard: (usize, usize), log: u128, rules: &[ReplicaRule]) -> Self {
        let Some(last) = rules.last() else { return Self::all(log) };
        Self { rules: rules.to_vec(), only: fits_shard(last, shard).then_some(last.replica), named: BTreeMap::new() }
    }

    /// The replica that the rules give the groups with this home, if they are at home here; 0, which is no replica, if no
    /// rule covers them.
    pub(crate) fn of(&self, home: u64) -> u128 {
        self.only.unwrap_or_else(|| named(&self.rules, home))
    }
}

/// The replica named by the last rule that fits; 0 if none does.
pub(crate) fn named(rules: &[ReplicaRule], home: u64) -> u128 {
    rules.iter().rev().find(|rule| fits(rule, home)).map_or(0, |rule| rule.replica)
}

/// Whether a rule fits all homes on a shard.
fn fits_shard(rule: &ReplicaRule, (shard, shards): (usize, usize)) -> bool {
    (shards as u64).is_multiple_of(u64::from(rule.shards)) && fits(rule, shard as u64)
}

/// The rules that apply to the homes on a shard.
pub(crate) fn rules_of_shard(rules: &[ReplicaRule], of: (usize, usize)) -> Vec<ReplicaRule> {
    let own = ShardOf { shard: of.0, shards: of.1 };
    let meets =
        |rule: &&ReplicaRule| own.overlaps(ShardOf { shard: rule.shard as usize, shards: rule.shards as usize });
    let from = rules.iter().rposition(|rule| fits_shard(rule, of)).unwrap_or(0);
    rules[from..].iter().filter(meets).copied().collect()
}

/// Adds a rule after the others, and removes those that can no longer apply.
pub(crate) fn add_rule(rules: &mut Vec<ReplicaRule>, new: ReplicaRule) {
    rules.retain(|old| !(old.shards.is_multiple_of(new.shards) && fits(&new, u64::from(old.shard))));
    rules.push(new);
}

fn divisor(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { divisor(b, a % b) }
}

/// In requests about all groups of a shard, this number plus the shard's number stands for the shard. No group has such a
/// number.
pub const SHARDS: GroupId = 1 << 63;

/// Which shard takes a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    /// The shard that this group is on.
    Group(GroupId),
    /// The shard with the directory that this group is in, or will be.
    Directory(GroupId),
    /// This shard itself.
    Shard(usize),
}

impl Target {
    /// What a client names: a group, or a shard by way of [`SHARDS`].
    pub(crate) fn named(number: GroupId, shards: usize) -> Self {
        number.checked_sub(SHARDS).map_or(Self::Group(number), |shard| Self::Shard(shard as usize % shards))
    }

    /// The number that names it.
    pub(crate) fn number(self) -> GroupId {
        match self {
            Self::Group(group) | Self::Directory(group) => group,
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
                assert!(shard_map.directories(shard).any(|directory| directory == group % 3));
            }
            let all: Vec<u64> = (0..shards as usize).flat_map(|shard| shard_map.directories(shard)).collect();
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
        /// A shard's handshake names the same replicas as the full set of rules, and every home has one.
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
                let names = Names::of_shard((shard, shards), 77, &of_shard);
                prop_assert_eq!(names.of(home), named(&all, home));
                prop_assert_ne!(names.of(home), 0);
            }
        }
    }
}

//! The *roster*: which replicas of placed groups a node has, where the catalog in their WAL cannot say.
//!
//! A catalog in another WAL may be behind after a crash, or lost. So the `meta` file has an entry for each placed group
//! that is, or was, apart from its catalog. Wherever an entry exists, it overrides the catalog.
//!
//! Invariants:
//! - An entry only advances, so a deleted replica never returns.
//! - An entry is durable before its replica is created or deleted.

use std::collections::BTreeMap;

use synod_core::Slot;

use crate::api::outcome::GroupId;
use crate::stable_layout::archived;

/// A group's id, and the catalog slot that created it (0 for a static group).
pub(crate) type GroupKey = (GroupId, Slot);

archived! {
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    enum Phase {
        #[default]
        Added,
        Migrated,
        Removed,
    }
}

archived! {
    /// A node's replica of one group. Later states compare greater; the default is an initial replica.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub(crate) struct RosterEntry {
        incarnation: u64,
        phase: Phase,
    }
}

impl RosterEntry {
    /// The replica may have been created. If its WAL does not have it, it has never voted.
    pub(crate) fn added(incarnation: u64) -> Self {
        Self { incarnation, phase: Phase::Added }
    }

    /// The replica was copied from another shard. If its WAL does not have it, votes are lost.
    pub(crate) fn migrated(incarnation: u64) -> Self {
        Self { incarnation, phase: Phase::Migrated }
    }

    /// All replica incarnations up to this version of the group's assignment have left the node.
    pub(crate) fn removed(version: u64) -> Self {
        Self { incarnation: version, phase: Phase::Removed }
    }

    /// The node's replica incarnation, if it has one.
    pub(crate) fn incarnation(self) -> Option<u64> {
        (self.phase != Phase::Removed).then_some(self.incarnation)
    }

    pub(crate) fn has_migrated(self) -> bool {
        self.phase == Phase::Migrated
    }

    /// Whether this entry creates or deletes a replica, if it follows `current`.
    pub(crate) fn supersedes(self, current: Self) -> bool {
        self > current && self.incarnation() != current.incarnation()
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Roster(BTreeMap<GroupKey, RosterEntry>);

impl Roster {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, group: GroupKey) -> Option<RosterEntry> {
        self.0.get(&group).copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupKey, RosterEntry)> {
        self.0.iter().map(|(group, entry)| (*group, *entry))
    }

    /// Takes the entries that are later than the current ones.
    pub(crate) fn advance(&mut self, entries: impl IntoIterator<Item = (GroupKey, RosterEntry)>) {
        for (group, entry) in entries {
            let current = self.0.entry(group).or_default();
            *current = entry.max(*current);
        }
    }

    /// Removes the entry of a dropped dynamic group. The drop is durable in the group's catalog by then, so the
    /// replica is not created again.
    pub(crate) fn forget(&mut self, group: GroupKey) {
        self.0.remove(&group);
    }
}

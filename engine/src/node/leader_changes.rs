//! Coalesces leader changes into log lines. Pure: the caller passes the time.
//!
//! Many groups hold elections at the same time, and each is briefly leaderless. So a line is delayed, and gives only
//! counts if several groups changed.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

use crate::api::outcome::{GroupId, NodeId};

/// How long to wait for other groups after the first one has changed its leader.
const COALESCE_NS: u64 = 2_000_000_000;
/// The minimum interval between two log messages about leader changes.
const LOG_INTERVAL_NS: u64 = 5_000_000_000;

/// A log message about leader changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Line {
    /// One group's leader changed; `None` means no leader.
    One { group: GroupId, before: Option<NodeId>, leader: Option<NodeId> },
    /// Several groups' leaders changed: how many of these groups each node now leads, and how many are leaderless.
    Many { groups: usize, leaders: BTreeMap<Option<NodeId>, usize> },
}

/// The leader of each group as last logged, and what has changed since.
#[derive(Default, Debug)]
pub(crate) struct LeaderChanges {
    logged: FxHashMap<GroupId, NodeId>,
    moved: BTreeMap<GroupId, Option<NodeId>>,
    due_ns: Option<u64>,
    last_ns: Option<u64>,
}

impl LeaderChanges {
    /// Records that a group has a new leader, or none.
    pub(crate) fn moved(&mut self, now_ns: u64, group: GroupId, leader: Option<NodeId>) {
        self.moved.insert(group, leader);
        let earliest_ns = self.last_ns.map_or(0, |last_ns| last_ns + LOG_INTERVAL_NS);
        self.due_ns.get_or_insert((now_ns + COALESCE_NS).max(earliest_ns));
    }

    /// Forgets a group that is no longer on this node.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.moved.remove(&group);
        self.logged.remove(&group);
    }

    /// When the next log message is due.
    pub(crate) fn due_ns(&self) -> Option<u64> {
        self.due_ns
    }

    /// The message to log now, if any.
    pub(crate) fn line(&mut self, now_ns: u64) -> Option<Line> {
        self.due_ns.take_if(|due_ns| *due_ns <= now_ns)?;
        let mut leaders = BTreeMap::new();
        let mut one = None;
        for (group, leader) in std::mem::take(&mut self.moved) {
            let before = match leader {
                Some(leader) => self.logged.insert(group, leader),
                None => self.logged.remove(&group),
            };
            if before != leader {
                *leaders.entry(leader).or_default() += 1;
                one = Some(Line::One { group, before, leader });
            }
        }
        let groups = leaders.values().sum();
        if groups > 0 {
            self.last_ns = Some(now_ns);
        }
        if groups > 1 { Some(Line::Many { groups, leaders }) } else { one }
    }
}

/// Formats how many groups each node leads.
pub(crate) fn format_counts(leaders: &BTreeMap<Option<NodeId>, usize>) -> String {
    let describe = |(leader, groups): (&Option<NodeId>, &usize)| match leader {
        Some(node) => format!("node {node} leads {groups}"),
        None => format!("nobody leads {groups}"),
    };
    leaders.iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_group_is_named_and_many_are_counted() {
        let mut changes = LeaderChanges::default();
        changes.moved(0, 7, None);
        changes.moved(1, 7, Some(2));
        assert_eq!(changes.line(COALESCE_NS - 1), None);
        assert_eq!(changes.line(COALESCE_NS), Some(Line::One { group: 7, before: None, leader: Some(2) }));
        assert_eq!(changes.due_ns(), None);
        // The next line waits a few seconds, and covers everything that happened meanwhile.
        for group in 1..=300 {
            changes.moved(COALESCE_NS + group, group, Some(if group <= 100 { 1 } else { 3 }));
        }
        changes.moved(COALESCE_NS + 400, 300, None);
        let due_ns = COALESCE_NS + LOG_INTERVAL_NS;
        assert_eq!((changes.due_ns(), changes.line(due_ns - 1)), (Some(due_ns), None));
        let Some(Line::Many { groups: 299, leaders }) = changes.line(due_ns) else { panic!("group 300 had no leader") };
        assert_eq!(format_counts(&leaders), "node 1 leads 100, node 3 leads 199");
    }

    #[test]
    fn a_lead_that_is_back_where_it_was_is_no_news() {
        let mut changes = LeaderChanges::default();
        changes.moved(0, 1, Some(1));
        assert!(changes.line(COALESCE_NS).is_some());
        changes.moved(LOG_INTERVAL_NS, 1, None);
        changes.moved(LOG_INTERVAL_NS, 1, Some(1));
        assert_eq!(changes.line(u64::MAX), None);
        changes.moved(2 * LOG_INTERVAL_NS, 1, None);
        changes.forget(1);
        assert_eq!(changes.line(u64::MAX), None);
    }
}

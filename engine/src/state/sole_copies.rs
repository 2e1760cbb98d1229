//! A group's *sole copies*: the entries that only a damaged replica has.
//!
//! A replica cannot copy a log across a record that no replica can repair, so its log begins after that record. The
//! damaged replica then has the only copy of the earlier entries, and no move may delete it. The replicas exchange this
//! knowledge with the [shared cursors](super::cursors), so it holds while that replica's node is down too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::api::outcome::NodeId;

/// The state of one node's sole copy. A later state compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct SoleCopy {
    /// The index at which the other replicas' logs begin.
    before: u64,
    /// The entries are no longer needed. The record stays, so that a replica that was down does not bring it back.
    is_given_up: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SoleCopies {
    by_node: BTreeMap<NodeId, SoleCopy>,
}

impl SoleCopies {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// The nodes with a sole copy that is still needed, each with the index before which it has the entries.
    pub(crate) fn needed(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.by_node.iter().filter(|(_, copy)| !copy.is_given_up).map(|(node, copy)| (*node, copy.before))
    }

    /// Records that only `node` has the entries before an index. Returns whether that is news.
    pub(crate) fn add(&mut self, node: NodeId, before: u64) -> bool {
        self.update(node, SoleCopy { before, is_given_up: false })
    }

    pub(crate) fn give_up(&mut self, node: NodeId, before: u64) {
        self.update(node, SoleCopy { before, is_given_up: true });
    }

    /// Takes a peer's knowledge, and returns whether any of it was new.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let mut has_changed = false;
        for (node, copy) in &other.by_node {
            has_changed |= self.update(*node, *copy);
        }
        has_changed
    }

    fn update(&mut self, node: NodeId, copy: SoleCopy) -> bool {
        if self.by_node.get(&node).is_some_and(|known| *known >= copy) {
            return false;
        }
        self.by_node.insert(node, copy);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_was_down_does_not_bring_back_a_copy_that_is_given_up() {
        let mut stale = SoleCopies::default();
        assert!(stale.add(2, 71));
        let mut current = stale.clone();
        current.give_up(2, 71);
        assert!(!current.merge(&stale));
        assert!(stale.merge(&current));
        assert_eq!(stale.needed().count(), 0);
        assert!(stale.add(2, 500), "later damage makes a new sole copy");
    }
}

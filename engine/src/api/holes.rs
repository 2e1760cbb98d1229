//! The entries that a replica lacks although nobody has trimmed them.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::outcome::NodeId;

/// Entries above a group's retention floor that a replica cannot read: their records are damaged, or were on every
/// replica from which it has caught up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Hole {
    /// The entries' indexes.
    pub indexes: Range<u64>,
    /// Whether they will arrive.
    pub state: HoleState,
}

/// The prospects of a [`Hole`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HoleState {
    /// This node has some of the entries, or is still trying to repair them.
    Filling(NodeId),
    /// Only this node, which does not report, may have them.
    Awaits(NodeId),
    /// No replica has them.
    Lost,
}

/// A node's copy of a group that must not go, because a staying replica lacks entries of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NeededCopy {
    /// The node that is to give up its copy.
    pub node: NodeId,
    /// The first of those entries.
    pub first_index: u64,
    /// The last entry before the next that is not needed.
    pub last_index: u64,
    /// Whether the node has said that it has them. A node that is down counts as having everything.
    pub has_reported: bool,
}

impl fmt::Display for NeededCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, first_index, last_index, has_reported } = self;
        let has = if *has_reported { "has" } else { "does not report, and may have" };
        write!(f, "node {node} {has} the entries {first_index} to {last_index}")
    }
}

//! Fences around nodes about to be permanently removed: while a command verifies that a node has no vote or replica, it
//! gets none.

use crate::api::outcome::NodeId;

/// Each command that is removing a node holds one fence. Beyond this limit the oldest is lifted.
const FENCES_MAX: usize = 1024;

#[derive(Debug)]
struct Fence {
    node: NodeId,
    token: u64,
    until_ns: u64,
}

/// Bans on giving a vote or replica to nodes being removed. They expire, so a killed command leaves none behind.
#[derive(Debug, Default)]
pub(crate) struct Fences(Vec<Fence>);

impl Fences {
    /// Sets a fence, extends it, or lifts it if `until_ns` is not in the future.
    pub(crate) fn set(&mut self, node: NodeId, token: u64, until_ns: u64, now_ns: u64) {
        self.0.retain(|fence| (fence.node, fence.token) != (node, token) && now_ns < fence.until_ns);
        if self.0.len() == FENCES_MAX {
            self.0.remove(0);
        }
        self.0.push(Fence { node, token, until_ns });
        assert!(self.0.len() <= FENCES_MAX);
    }

    /// The tokens of a node's unexpired fences.
    pub(super) fn tokens(&self, node: NodeId, now_ns: u64) -> impl Iterator<Item = u64> {
        self.0.iter().filter(move |fence| fence.node == node && now_ns < fence.until_ns).map(|fence| fence.token)
    }
}

//! Bans on nodes about to be permanently removed: while a command verifies that a node has no vote or replica, it
//! gets none.

use crate::api::outcome::NodeId;

/// Each command that is removing a node holds one ban. Beyond this limit the oldest is lifted.
const BANS_MAX: usize = 1024;

#[derive(Debug)]
struct Ban {
    node: NodeId,
    token: u64,
    until_ns: u64,
}

/// Bans on giving a vote or replica to nodes being removed. They expire, so a killed command leaves none behind.
#[derive(Debug, Default)]
pub(crate) struct Bans(Vec<Ban>);

impl Bans {
    /// Sets a ban, extends it, or lifts it if `until_ns` is not in the future.
    pub(crate) fn set(&mut self, node: NodeId, token: u64, until_ns: u64, now_ns: u64) {
        self.0.retain(|ban| (ban.node, ban.token) != (node, token) && now_ns < ban.until_ns);
        if self.0.len() == BANS_MAX {
            self.0.remove(0);
        }
        self.0.push(Ban { node, token, until_ns });
        assert!(self.0.len() <= BANS_MAX);
    }

    /// The tokens of a node's unexpired bans.
    pub(super) fn tokens(&self, node: NodeId, now_ns: u64) -> impl Iterator<Item = u64> {
        self.0.iter().filter(move |ban| ban.node == node && now_ns < ban.until_ns).map(|ban| ban.token)
    }
}

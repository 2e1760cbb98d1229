//! The timeouts of the failure detector and of elections, which all grow with `leader_timeout_ms`.
//!
//! No lease depends on them: [support](super::support) lasts equally long on every node, so nodes may differ here.

use crate::config::LEADER_TIMEOUT_MS_MIN;

/// Scales timeouts that are given for the least `leader_timeout_ms`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    leader_timeout_ms: u64,
}

impl Timeouts {
    pub(crate) fn new(leader_timeout_ms: u64) -> Self {
        Self { leader_timeout_ms }
    }

    pub(super) fn scaled(self, ns: u64) -> u64 {
        ns * self.leader_timeout_ms / LEADER_TIMEOUT_MS_MIN
    }
}

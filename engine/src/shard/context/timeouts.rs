//! Scales the failure detector's and the elections' timeouts with `leader_timeout_ms`.
//!
//! Nodes may use different values: the duration of a [lease grant](crate::shard::peers::grants) is fixed.

use crate::config::LEADER_TIMEOUT_MS_MIN;

/// A leader steps down after this long without a response from a phase-2 quorum.
pub(crate) const QUORUM_LOST_NS: u64 = 1_000_000_000;

/// Scales timeouts that are specified for the minimum `leader_timeout_ms`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    leader_timeout_ms: u64,
}

impl Timeouts {
    pub(crate) fn new(leader_timeout_ms: u64) -> Self {
        Self { leader_timeout_ms }
    }

    pub(crate) fn scaled(self, ns: u64) -> u64 {
        ns * self.leader_timeout_ms / LEADER_TIMEOUT_MS_MIN
    }
}

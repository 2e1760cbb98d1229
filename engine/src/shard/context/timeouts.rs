//! Scales the failure detector's and the elections' timeouts with `leader_timeout_ms`, and with the round trip.
//!
//! Nodes may use different values: the duration of a [lease grant](crate::shard::peers::grants) is fixed.

use crate::config::LEADER_TIMEOUT_MS_MIN;

/// A leader steps down after this long without a response from a phase-2 quorum.
pub(crate) const QUORUM_LOST_NS: u64 = 1_000_000_000;
/// The leader timeout lasts at least this many round trips: a heartbeat may wait behind a burst in TCP's slow start.
const ROUND_TRIPS: u64 = 10;

/// Scales timeouts that are specified for the minimum `leader_timeout_ms`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    leader_timeout_ms: u64,
    /// The round trip of the shard's longest link, unless [`Self::over`] has named another.
    round_trip_ms: u64,
}

impl Timeouts {
    pub(crate) fn new(leader_timeout_ms: u64) -> Self {
        Self { leader_timeout_ms, round_trip_ms: 0 }
    }

    /// The timeouts over a link with this round trip.
    pub(crate) fn over(self, round_trip_ns: u64) -> Self {
        Self { round_trip_ms: round_trip_ns / 1_000_000, ..self }
    }

    pub(crate) fn scaled(self, ns: u64) -> u64 {
        ns * self.leader_timeout_ms.max(ROUND_TRIPS * self.round_trip_ms) / LEADER_TIMEOUT_MS_MIN
    }
}

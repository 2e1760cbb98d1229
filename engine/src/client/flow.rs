//! The flow control of everything that sends entries, without I/O: `docs/internals/flow_control.md`.

mod depth;
pub(super) mod ordered;

use std::time::Duration;

pub(crate) use self::depth::{Depth, LATENCY_MAX};
use crate::api::limits::{BATCH_BYTES_MAX, WINDOW_SLOTS};

/// Calls share a batch up to half of a slot's capacity, which leaves room for `before_propose` to enlarge the entries.
pub(crate) const MERGED_BYTES_MAX: usize = BATCH_BYTES_MAX / 2;
/// One round trip's worth of batches travels to the leader, while another occupies the leader's slots.
pub(crate) const BATCHES_MAX: usize = 2 * WINDOW_SLOTS as usize;
/// The timeout for one attempt at one node.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time without a byte from a node, a client asks the other nodes whether they have elected a successor.
pub(super) const SILENCE: Duration = Duration::from_millis(500);
/// The interval between those questions.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest backoff after a failed attempt.
pub(crate) const RETRY_NS: u64 = 20_000_000;

/// The backoff after a failed attempt, given the node's hint or 0.
pub(super) fn backoff(after_ms: u32) -> Duration {
    Duration::from_millis(after_ms.min(1000).into()).max(Duration::from_nanos(RETRY_NS))
}

/// Whether a call that leaves a queue is rejected. Under overload, all calls would otherwise expire on their way.
pub(crate) fn is_too_late(waited: Duration, left: Duration) -> bool {
    left < (waited / 4).min(LATENCY_MAX)
}

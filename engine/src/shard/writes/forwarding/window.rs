//! Decides whether a submitter may put another batch in flight.

use crate::api::limits::{POSITIONS_MAX, WIDE_WINDOW_BYTES};
use crate::client::flow::{BATCHES_MAX, spacing_ns};
use crate::shard::peers::flow::Throughput;

/// Limit on batches in flight until a full batch is queued. Submissions that arrive meanwhile share the next batch.
const PARTIAL_BATCHES_MAX: usize = 2;

#[derive(Default)]
pub(super) struct SubmitWindow {
    completed: Throughput,
    /// A batch's time on long links: one round trip to the leader, and one to the quorum.
    path_ns: u64,
}

impl SubmitWindow {
    pub(super) fn on_completed(&mut self, bytes: usize) {
        self.completed.add(bytes);
    }

    pub(super) fn adapt(&mut self, round_trip_ns: u64, now_ns: u64) {
        self.path_ns = 2 * round_trip_ns;
        self.completed.sample(self.path_ns, now_ns);
    }

    /// The bytes that a long link takes; 0 for a short one.
    pub(super) fn measured_bytes(&self, now_ns: u64) -> usize {
        self.completed.window(self.path_ns, now_ns).min(WIDE_WINDOW_BYTES as usize)
    }

    /// Whether a full batch may join `batches` in flight, which have `bytes`.
    pub(super) fn admits_full(&self, batches: usize, bytes: usize, now_ns: u64) -> bool {
        batches < POSITIONS_MAX || batches < BATCHES_MAX && bytes < self.measured_bytes(now_ns)
    }

    /// Whether a partial batch may join `batches` in flight, the newest of which was formed `age_ns` ago.
    pub(super) fn admits_partial(&self, batches: usize, age_ns: u64) -> bool {
        batches < PARTIAL_BATCHES_MAX
            || spacing_ns(self.path_ns, batches, BATCHES_MAX).is_some_and(|spacing_ns| age_ns >= spacing_ns)
    }
}

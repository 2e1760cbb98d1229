//! Detects state machines that block their shard's thread.

use std::time::Duration;

use crate::api::outcome::GroupId;
use crate::clock::time_text;

/// An apply that takes this long noticeably delays the other groups.
const SLOW_NS: u64 = 100_000_000;
/// The minimum interval between warnings about slow applies.
const REPORT_NS: u64 = 60_000_000_000;

/// Counts and logs slow applies on the shard's thread.
#[derive(Default)]
pub(crate) struct SlowApplies {
    /// A cheap real-time clock, if available. The shard's clock does not advance during a turn.
    clock: Option<fn() -> u64>,
    count: u64,
    report_ns: u64,
}

impl SlowApplies {
    pub(crate) fn with_clock(clock: fn() -> u64) -> Self {
        Self { clock: Some(clock), ..Self::default() }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn measure<R>(&mut self, group: GroupId, apply: impl FnOnce() -> R) -> R {
        let Some(clock) = self.clock else { return apply() };
        let begin_ns = clock();
        let result = apply();
        let end_ns = clock();
        if end_ns - begin_ns >= SLOW_NS {
            self.count += 1;
            if end_ns >= self.report_ns {
                self.report_ns = end_ns + REPORT_NS;
                tracing::warn!(
                    group,
                    took = time_text(Duration::from_nanos(end_ns - begin_ns)),
                    "a slow apply blocked all groups of its shard: set `Options::apply_threads` if the state machine \
                     blocks"
                );
            }
        }
        result
    }
}

//! Recent commit latencies, for the status page.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::families::PHASES;
use super::{Buckets, Metrics, Stage};

/// The sampling interval, and how long samples are kept.
pub(super) const STEP: Duration = Duration::from_secs(5);
pub(super) const SPAN: Duration = Duration::from_secs(600);

/// Timestamped samples of the cumulative latency histograms, by phase.
#[derive(Clone, Default)]
pub(super) struct History(VecDeque<(Instant, [Buckets; PHASES.len()])>);

/// The commits between two samples.
pub(super) struct Step {
    /// The time from the end of this sampling interval to the newest sample.
    pub(super) ago: Duration,
    pub(super) length: Duration,
    pub(super) times: Buckets,
}

impl History {
    pub(super) fn record(&mut self, now: Instant, metrics: &Metrics) {
        // Skip incomplete samples: without one shard, the cumulative sums would decrease.
        if metrics.stuck_shards.is_empty() && metrics.stage != Stage::Stopping {
            let sum = |phase| Buckets::of(metrics.shards.iter().filter_map(|shard| shard.phase(phase)));
            self.0.push_back((now, PHASES.map(sum)));
        }
        self.0.retain(|(at, _)| now - *at <= SPAN);
    }

    /// A commit phase's latency histogram over all retained samples.
    pub(super) fn total(&self, phase: usize) -> Buckets {
        self.0.back().zip(self.0.front()).map(|(last, first)| last.1[phase].since(&first.1[phase])).unwrap_or_default()
    }

    pub(super) fn steps(&self, phase: usize) -> impl Iterator<Item = Step> {
        self.0.iter().zip(self.0.iter().skip(1)).map(move |((begin, before), (end, after))| Step {
            ago: self.0[self.0.len() - 1].0 - *end,
            length: *end - *begin,
            times: after[phase].since(&before[phase]),
        })
    }
}

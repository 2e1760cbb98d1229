//! The results of each second, and of each stage.
//!
//! Invariant: the times of a second are those of all its operations, however they ended. A stall that ends in errors shows.

use serde::{Deserialize, Serialize};

use super::{LatencyUs, Report, round3};
use crate::account::{ErrorCounts, Period};
use crate::histogram::{DecodeError, LatencyHistogram};
use crate::workload::{Stage, stage_starts};

/// The entries or the reads that ended in one second of the measurement. The times and errors of the last second include those
/// of the operations that ended later, or never.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Second {
    /// Seconds since the measurement began; the first is 0.
    pub second: u32,
    /// Entries committed, or reads answered.
    pub commits: u64,
    /// The median time, in microseconds.
    pub p50_us: Option<f64>,
    /// The p99, in microseconds.
    pub p99_us: Option<f64>,
    /// The longest time, in microseconds.
    #[serde(default)]
    pub max_us: Option<f64>,
    /// Operations that failed or were refused.
    pub errors: u64,
    /// Why they did.
    #[serde(default)]
    pub errors_by_reason: ErrorCounts,
    /// The times, in the text form of [`LatencyHistogram`], which is far smaller than the histogram.
    #[serde(default)]
    pub histogram: Option<String>,
}

impl Second {
    /// `None` for a period of the warm-up.
    pub(crate) fn of(period: Period) -> Option<Self> {
        Some(Self {
            second: period.second?,
            commits: period.commits,
            errors: period.errors.total(),
            errors_by_reason: period.errors.clone(),
            histogram: Some(period.into_times().encode()),
            ..Self::default()
        })
    }

    /// Adds these operations to the second with this number in a timeline, which has no gaps.
    pub(crate) fn add_to(&self, timeline: &mut Vec<Self>, number: u32) -> Result<(), DecodeError> {
        Self::extend(timeline, number + 1);
        let sum = &mut timeline[number as usize];
        let mut times = LatencyHistogram::new();
        for text in [&sum.histogram, &self.histogram].into_iter().flatten() {
            times.merge(&LatencyHistogram::decode(text)?);
        }
        sum.commits = sum.commits.saturating_add(self.commits);
        sum.errors = sum.errors.saturating_add(self.errors);
        sum.errors_by_reason.merge(&self.errors_by_reason);
        sum.p50_us = times.quantile_us(0.5);
        sum.p99_us = times.quantile_us(0.99);
        sum.max_us = times.max_us();
        sum.histogram = Some(times.encode());
        Ok(())
    }

    /// Appends empty seconds until a timeline has this length.
    pub(crate) fn extend(timeline: &mut Vec<Self>, seconds: u32) {
        for second in timeline.len() as u32..seconds {
            timeline.push(Self { second, histogram: Some(LatencyHistogram::new().encode()), ..Self::default() });
        }
    }
}

/// The entries that ended in one stage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StageResults {
    /// The stage.
    pub stage: Stage,
    /// The second of the timeline at which it starts.
    pub second: u32,
    /// Entries committed per second.
    pub commits_per_second: f64,
    /// Entries that failed or were refused.
    pub errors: u64,
    /// The times of all entries, as in the timeline.
    pub all_due_us: LatencyUs,
}

impl Report {
    /// The seconds that an element of the timeline covers: less than one at the end of a run of fractional length.
    pub(crate) fn length_of(&self, second: &Second) -> f64 {
        let is_last = self.timeline.last().is_some_and(|last| last.second == second.second);
        let rest = self.measured_seconds.filter(|_| is_last).map(|all| all - f64::from(second.second));
        rest.filter(|rest| (0.001..1.0).contains(rest)).unwrap_or(1.0)
    }

    /// The mean rate that an open loop's schedule has in a second, apart from bursts.
    pub(crate) fn target_rate(&self, second: u32) -> Option<f64> {
        let stages = &self.conditions.workload.stages;
        let Some((start, stage)) = stage_starts(stages).take_while(|(start, _)| *start <= second).last() else {
            return self.conditions.rate().map(|rate| rate as f64);
        };
        let before = f64::from(second - start).min(f64::from(stage.seconds - 1));
        Some(stage.entries_within(before + 1.0) - stage.entries_within(before))
    }

    /// The stages that were measured to their end, each with its seconds.
    pub(super) fn stage_timelines(&self) -> impl Iterator<Item = (Stage, &[Second])> {
        let stages = stage_starts(&self.conditions.workload.stages);
        stages.map_while(|(start, stage)| {
            Some((stage, self.timeline.get(start as usize..)?.get(..stage.seconds as usize)?))
        })
    }

    pub(super) fn summarize_stages(&self) -> Vec<StageResults> {
        let summarize = |(stage, seconds): (Stage, &[Second])| {
            let mut times = LatencyHistogram::new();
            for (ns, count) in
                seconds.iter().filter_map(|second| second.histogram.as_deref()).flat_map(LatencyHistogram::buckets)
            {
                times.record_n(ns, count);
            }
            StageResults {
                stage,
                second: seconds[0].second,
                commits_per_second: round3(sum(seconds, |second| second.commits) as f64 / f64::from(stage.seconds)),
                errors: sum(seconds, |second| second.errors),
                all_due_us: LatencyUs::from(&times),
            }
        };
        self.stage_timelines().map(summarize).collect()
    }
}

pub(super) fn sum(seconds: &[Second], count: fn(&Second) -> u64) -> u64 {
    seconds.iter().map(count).fold(0, u64::saturating_add)
}

//! One view of the entries and of the reads, so that every output treats both alike.

use std::borrow::Cow;

use super::{LatencyUs, Report, Second};
use crate::account::{Account, Outage};
use crate::histogram::LatencyHistogram;

/// The results of one kind of operation.
pub(crate) struct Operations<'a> {
    /// `entries` or `reads`.
    pub(crate) noun: &'static str,
    /// `committed` or `answered`.
    pub(crate) success: &'static str,
    /// Successes within the measured time, per second.
    pub(crate) per_second: Option<f64>,
    /// Of the operations that succeeded or are unfinished.
    pub(crate) latency_us: LatencyUs,
    pub(crate) latencies: Option<&'a LatencyHistogram>,
    pub(crate) account: Option<&'a Account>,
    pub(crate) timeline: &'a [Second],
}

impl<'a> Operations<'a> {
    /// The account, if it has errors.
    pub(crate) fn account_with_errors(&self) -> Option<&'a Account> {
        self.account.filter(|account| 0 < account.errors())
    }

    /// The times of all due operations, with the waits of those that failed or were refused.
    pub(crate) fn all_due(&self) -> Option<Cow<'a, LatencyHistogram>> {
        let latencies = self.latencies?;
        Some(match self.account_with_errors() {
            Some(account) => Cow::Owned(account.with_error_waits(latencies)),
            None => Cow::Borrowed(latencies),
        })
    }

    pub(crate) fn all_due_us(&self) -> LatencyUs {
        self.account_with_errors().and(self.all_due()).map_or(self.latency_us, |times| LatencyUs::from(&*times))
    }

    pub(crate) fn outages(&self) -> &'a [Outage] {
        self.account.and_then(|account| account.outages.as_deref()).unwrap_or_default()
    }
}

impl Report {
    pub(crate) fn entries(&self) -> Operations<'_> {
        Operations {
            noun: "entries",
            success: "committed",
            per_second: self.commits_per_second,
            latency_us: self.latency_us,
            latencies: self.histogram.as_ref(),
            account: self.account.as_ref(),
            timeline: &self.timeline,
        }
    }

    /// `None` if the workload has no reads.
    pub(crate) fn reads(&self) -> Option<Operations<'_>> {
        let reads = self.load_results.readers.reads.as_ref()?;
        let seconds = self.measured_seconds.filter(|seconds| 0.0 < *seconds);
        Some(Operations {
            noun: "reads",
            success: "answered",
            per_second: reads.answered.zip(seconds).map(|(answered, seconds)| super::round3(answered as f64 / seconds)),
            latency_us: LatencyUs::from(&reads.latencies),
            latencies: Some(&reads.latencies),
            account: reads.account.as_ref(),
            timeline: &reads.timeline,
        })
    }

    /// The entries of each class.
    pub(crate) fn classes(&self) -> impl Iterator<Item = Operations<'_>> {
        self.load_results.class_results.iter().map(|class| Operations {
            per_second: Some(class.commits_per_second),
            latency_us: class.latency_us,
            latencies: class.latencies.as_ref(),
            account: class.account.as_ref(),
            timeline: &[],
            ..self.entries()
        })
    }

    /// The entries, and the reads if there are any.
    pub(crate) fn operations(&self) -> impl Iterator<Item = Operations<'_>> {
        [self.entries()].into_iter().chain(self.reads())
    }
}

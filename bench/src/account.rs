//! The account that every load keeps: which operations belong to the measurement, and how each of them ended.
//!
//! A load decides by its own clock. So the results do not depend on when the controller collects them, or on whether the
//! load's process was running at the start and at the end of the measured time.
//!
//! Invariant: an operation of the measurement is counted as due once, and ends once. The two counts come from different
//! places, so that the report can compare them.

mod outages;
mod reason;

pub use outages::Outage;
pub use reason::{ErrorCounts, Reason};

pub(crate) use outages::{Availability, OUTAGE_NS_MIN, OUTAGES_MAX, distinct as distinct_outages};

use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::outages::Spans;
use crate::conditions::Load;
use crate::histogram::LatencyHistogram;
use crate::report::LatencyUs;

const NS_PER_SECOND: u64 = 1_000_000_000;

/// The times of a run, in a form that all processes of a host understand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The host's [uptime](synod::clock::uptime) at which the warm-up begins.
    pub uptime: Duration,
    /// The length of the warm-up.
    pub warmup: Duration,
    /// The length of the measured time.
    pub measured: Duration,
}

impl Timing {
    /// When the warm-up begins, on this process's [clock](synod::clock::now_ns).
    pub(crate) fn load_ns(&self) -> u64 {
        let now_ns = synod::clock::now_ns();
        let uptime_ns = synod::clock::uptime().as_nanos() as u64;
        (now_ns + self.uptime.as_nanos() as u64).saturating_sub(uptime_ns)
    }

    pub(crate) fn scope(&self, load: Load) -> Scope {
        Scope::new(load, self.load_ns(), self.warmup, self.measured)
    }
}

/// Decides which operations of a load belong to the measurement.
///
/// In an open loop, these are the operations that are due in the measured time. In a closed loop, an operation is due when
/// its predecessor ends, so none is due during a stall. There, the operations in flight at the start belong to it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scope {
    /// When the warm-up begins.
    pub(crate) load_ns: u64,
    /// The start of the measured time.
    pub(crate) start_ns: u64,
    /// The end of the measured time. No operation is due from then on.
    pub(crate) end_ns: u64,
    is_closed_loop: bool,
}

impl Scope {
    pub(crate) fn new(load: Load, load_ns: u64, warmup: Duration, measured: Duration) -> Self {
        let start_ns = load_ns + warmup.as_nanos() as u64;
        let end_ns = start_ns + measured.as_nanos() as u64;
        Self { load_ns, start_ns, end_ns, is_closed_loop: matches!(load, Load::Closed { .. }) }
    }

    /// Whether a time lies in the measured time.
    pub(crate) fn contains(&self, time_ns: u64) -> bool {
        (self.start_ns..self.end_ns).contains(&time_ns)
    }

    /// Whether an operation that was due at `due_ns` and ends at `now_ns` belongs to the measurement.
    #[inline]
    pub(crate) const fn measures(&self, due_ns: u64, now_ns: u64) -> bool {
        self.start_ns <= if self.is_closed_loop { now_ns } else { due_ns }
    }

    /// The second of the timeline for an operation that ends at `now_ns`. The last one takes all that end later.
    fn second(&self, now_ns: u64) -> Option<u32> {
        let since_ns = now_ns.min(self.end_ns - 1).checked_sub(self.start_ns)?;
        Some((since_ns / NS_PER_SECOND) as u32)
    }
}

/// How an operation ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// An entry was committed, or a read was answered.
    Committed,
    /// It failed or was refused.
    Error(Reason),
    /// It was still in flight, or not yet sent, when the wait after the measured time ended.
    Unfinished,
}

/// The operations that ended in one second of the measured time, or in the warm-up.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Period {
    /// The second of the timeline; `None` in the warm-up.
    pub(crate) second: Option<u32>,
    /// All commits of this period, whenever they were due.
    pub(crate) commits: u64,
    /// The operations that failed or were refused.
    pub(crate) errors: ErrorCounts,
    /// The latencies of the committed operations, and the ages of the unfinished ones.
    latencies: LatencyHistogram,
    /// How long the failed and the refused operations had waited. Most periods have none, and a histogram is large.
    error_waits: Option<LatencyHistogram>,
}

impl Period {
    pub(crate) fn merge(&mut self, other: &Self) {
        self.commits += other.commits;
        self.errors.merge(&other.errors);
        self.latencies.merge(&other.latencies);
        if let Some(waits) = &other.error_waits {
            self.error_waits.get_or_insert_default().merge(waits);
        }
    }

    /// The times of all operations, however they ended.
    pub(crate) fn into_times(mut self) -> LatencyHistogram {
        if let Some(waits) = &self.error_waits {
            self.latencies.merge(waits);
        }
        self.latencies
    }
}

/// A part of the account: the records of one load since its last sample, or the sum of such parts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Ledger {
    due: u64,
    /// Operations that were counted as due in advance, and then did not belong to the measurement.
    withdrawn: u64,
    committed: u64,
    failed: u64,
    refused: u64,
    unfinished: u64,
    periods: Vec<Period>,
    outages: Spans,
}

impl Ledger {
    /// Counts operations that become due at `due_ns`.
    #[inline]
    pub(crate) fn add_due(&mut self, scope: &Scope, due_ns: u64, count: u64) {
        debug_assert!(due_ns < scope.end_ns, "no operation is due after the measured time");
        if scope.is_closed_loop || scope.start_ns <= due_ns {
            self.due += count;
        }
    }

    /// Takes back operations that were counted as due, but whose time did not come because the run ended early.
    pub(crate) const fn withdraw(&mut self, count: u64) {
        self.withdrawn += count;
    }

    /// Records that operations which were due at `due_ns` have ended at `now_ns`.
    #[inline]
    pub(crate) fn record(&mut self, scope: &Scope, ending: Ending, due_ns: u64, now_ns: u64, count: u64) {
        let wait_ns = now_ns.saturating_sub(due_ns);
        // A shard reads its clock once per turn, so its time can lag a little behind a due time.
        let now_ns = due_ns + wait_ns;
        let is_warm_up = now_ns < scope.start_ns;
        let is_measured = scope.measures(due_ns, now_ns);

        let period = self.period(scope.second(now_ns));
        if ending == Ending::Committed && now_ns < scope.end_ns {
            period.commits += count;
        }
        if is_measured || is_warm_up {
            match ending {
                Ending::Committed | Ending::Unfinished => period.latencies.record_n(wait_ns, count),
                Ending::Error(reason) => {
                    period.errors.add(reason, count);
                    period.error_waits.get_or_insert_default().record_n(wait_ns, count);
                }
            }
        }
        if is_measured {
            self.count(ending, count);
        } else if scope.is_closed_loop {
            self.withdraw(count);
        }
    }

    #[inline]
    const fn count(&mut self, ending: Ending, count: u64) {
        match ending {
            Ending::Committed => self.committed += count,
            Ending::Error(reason) if reason.is_refusal() => self.refused += count,
            Ending::Error(_) => self.failed += count,
            Ending::Unfinished => self.unfinished += count,
        }
    }

    #[inline]
    fn period(&mut self, second: Option<u32>) -> &mut Period {
        let position = match self.periods.iter().rposition(|period| period.second == second) {
            Some(position) => position,
            None => {
                self.periods.push(Period { second, ..Period::default() });
                self.periods.len() - 1
            }
        };
        &mut self.periods[position]
    }

    /// Adds the records of another load, or of a later time.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.due += other.due;
        self.withdrawn += other.withdrawn;
        self.committed += other.committed;
        self.failed += other.failed;
        self.refused += other.refused;
        self.unfinished += other.unfinished;
        self.outages.merge(&other.outages);
        for period in &other.periods {
            self.period(period.second).merge(period);
        }
    }

    /// The sum of all periods, with the warm-up.
    pub(crate) fn all_periods(&self) -> Period {
        let mut sum = Period::default();
        for period in &self.periods {
            sum.merge(period);
        }
        sum
    }
}

/// The sum of a run's ledgers for one kind of operation. Its size does not grow with the length of the run.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    /// Has no periods.
    counts: Ledger,
    /// The sum of the periods of the measured time.
    measured: Period,
}

impl Totals {
    /// Adds a ledger, and returns its periods.
    pub(crate) fn add(&mut self, mut ledger: Ledger) -> Vec<Period> {
        let periods = std::mem::take(&mut ledger.periods);
        self.counts.merge(&ledger);
        for period in periods.iter().filter(|period| period.second.is_some()) {
            self.measured.merge(period);
        }
        periods
    }

    /// The commits within the measured time, which determine the throughput.
    pub(crate) const fn commits(&self) -> u64 {
        self.measured.commits
    }

    /// The latencies of the committed operations, and the ages of the unfinished ones.
    pub(crate) const fn latencies(&self) -> &LatencyHistogram {
        &self.measured.latencies
    }

    /// The operations that are due, and have not ended yet.
    pub(crate) const fn pending(&self) -> u64 {
        let Ledger { due, withdrawn, committed, failed, refused, unfinished, .. } = self.counts;
        due.saturating_sub(withdrawn + committed + failed + refused + unfinished)
    }

    pub(crate) fn account(&self) -> Account {
        let Ledger { due, withdrawn, committed, failed, refused, unfinished, .. } = self.counts;
        let error_waits = self.measured.error_waits.clone().unwrap_or_default();
        Account {
            due: due.saturating_sub(withdrawn),
            committed,
            failed,
            refused,
            unfinished,
            error_wait_us: LatencyUs::from(&error_waits),
            error_waits,
            errors_by_reason: self.measured.errors.clone(),
            outages: Some(self.counts.outages.outages(self.latencies().quantile_us(0.0))),
        }
    }
}

/// How the operations of the measurement ended.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Account {
    /// The operations of the measurement: see [`Scope`]. The next four counts add up to this one.
    pub due: u64,
    /// Committed or answered, however late.
    pub committed: u64,
    /// Ended with an error, and may have taken effect.
    pub failed: u64,
    /// Rejected.
    pub refused: u64,
    /// In flight, or not yet sent, when the wait ended.
    pub unfinished: u64,
    /// The time from when a failed or refused operation was due until its error.
    pub error_wait_us: LatencyUs,
    /// The histogram behind `error_wait_us`.
    pub error_waits: LatencyHistogram,
    /// Why the operations failed or were refused.
    #[serde(default)]
    pub errors_by_reason: ErrorCounts,
    /// The longest outages, in time order; `None` in a report of an earlier release.
    #[serde(default)]
    pub outages: Option<Vec<Outage>>,
}

impl Account {
    /// The operations that failed or were refused.
    #[must_use]
    pub const fn errors(&self) -> u64 {
        self.failed.saturating_add(self.refused)
    }

    /// The operations that ended in any way.
    #[must_use]
    pub const fn ended(&self) -> u64 {
        self.errors().saturating_add(self.committed).saturating_add(self.unfinished)
    }

    /// The times of all operations: the `latencies` of this account, and its errors' waits.
    pub(crate) fn with_error_waits(&self, latencies: &LatencyHistogram) -> LatencyHistogram {
        let mut all = latencies.clone();
        all.merge(&self.error_waits);
        all
    }

    /// The length of the longest outage, which is 0 without any.
    pub(crate) fn longest_outage_seconds(&self) -> Option<f64> {
        Some(self.outages.as_ref()?.iter().map(|outage| outage.seconds).fold(0.0, f64::max))
    }

    /// The account of two generators together; `None` unless both have one.
    pub(crate) fn sum(one: Option<Self>, other: Option<&Self>) -> Option<Self> {
        let (mut sum, other) = one.zip(other)?;
        sum.due = sum.due.saturating_add(other.due);
        sum.committed = sum.committed.saturating_add(other.committed);
        sum.failed = sum.failed.saturating_add(other.failed);
        sum.refused = sum.refused.saturating_add(other.refused);
        sum.unfinished = sum.unfinished.saturating_add(other.unfinished);
        sum.error_waits.merge(&other.error_waits);
        sum.error_wait_us = LatencyUs::from(&sum.error_waits);
        sum.errors_by_reason.merge(&other.errors_by_reason);
        sum.outages = sum.outages.zip(other.outages.clone()).map(|(own, more)| distinct_outages([own, more].concat()));
        Some(sum)
    }
}

#[cfg(test)]
pub(crate) mod arithmetic;

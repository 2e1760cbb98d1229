//! Outages: times in which a group's operations waited or failed, and none of them succeeded.
//!
//! Each group is watched by itself, because the commits of other groups would hide the loss of one leader among several.
//!
//! Invariant: every outage in a report is that of one group. So slow groups do not add up to one long outage.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use synod::GroupId;

use super::{Ending, Ledger, Scope};
use crate::report::round3;

/// A shorter time is only a latency.
pub(crate) const OUTAGE_NS_MIN: u64 = 100_000_000;
/// The most outages that are kept, for each group and in a report. They are the longest.
pub(crate) const OUTAGES_MAX: usize = 100;

/// A time in which a group served nothing.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Outage {
    /// Seconds since the measurement began.
    pub at_seconds: f64,
    /// The length, in seconds.
    pub seconds: f64,
}

impl Outage {
    /// The seconds of this outage that lie within `time`.
    pub(crate) fn seconds_within(&self, time: &Range<f64>) -> f64 {
        (time.end.min(self.at_seconds + self.seconds) - time.start.max(self.at_seconds)).max(0.0)
    }

    pub(crate) fn time(&self) -> Range<f64> {
        self.at_seconds..self.at_seconds + self.seconds
    }
}

/// The longest outages, in time order. One that mostly coincides with a longer one is the same outage in another group.
pub(crate) fn distinct(mut all: Vec<Outage>) -> Vec<Outage> {
    all.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    let mut kept: Vec<Outage> = Vec::new();
    for outage in all {
        let is_new = |longer: &Outage| longer.seconds_within(&outage.time()) < outage.seconds / 2.0;
        if kept.len() < OUTAGES_MAX && kept.iter().all(is_new) {
            kept.push(outage);
        }
    }
    kept.sort_by(|one, other| one.at_seconds.total_cmp(&other.at_seconds));
    kept
}

/// Watches one kind of operation in one group.
#[derive(Debug)]
pub(crate) struct Availability {
    group: GroupId,
    success_ns: u64,
    /// From the start of the wait until the latest error, if nothing has succeeded since.
    errors: Option<Range<u64>>,
    /// The latest long time between two successes, and since when an operation is known to have waited in it. Operations
    /// may end in any order, so the one that has waited longest need not be the first.
    pause: Range<u64>,
    waiting_ns: u64,
}

impl Availability {
    pub(crate) const fn new(group: GroupId) -> Self {
        Self { group, success_ns: 0, errors: None, pause: 0..0, waiting_ns: 0 }
    }

    /// Takes the end of an operation, or of the oldest among several.
    #[inline]
    pub(crate) fn record(&mut self, scope: &Scope, ending: Ending, due_ns: u64, now_ns: u64, ledger: &mut Ledger) {
        let mut since_ns = due_ns;
        // After a time without operations, nothing tells when the group had recovered.
        if let Some(errors) = self.errors.take()
            && (matches!(ending, Ending::Error(_)) || due_ns <= errors.end + OUTAGE_NS_MIN)
        {
            since_ns = since_ns.min(errors.start);
        }
        if ending == Ending::Committed {
            if self.success_ns + OUTAGE_NS_MIN <= now_ns {
                self.pause = self.success_ns..now_ns;
                self.waiting_ns = now_ns;
            }
            self.success_ns = now_ns;
        } else {
            let time = since_ns.max(self.success_ns)..now_ns;
            ledger.outages.add(self.group, Span::new(scope, &time, false));
            self.errors = Some(time);
        }
        let waiting_ns = since_ns.max(self.pause.start);
        if waiting_ns < self.waiting_ns {
            self.waiting_ns = waiting_ns;
            ledger.outages.add(self.group, Span::new(scope, &(waiting_ns..self.pause.end), true));
        }
    }
}

/// An outage or a part of one, in nanoseconds since the measurement began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    start_ns: u64,
    end_ns: u64,
    /// Whether a success has ended it. If not, the load of the next leader may report the rest.
    is_over: bool,
}

impl Span {
    const fn new(scope: &Scope, time: &Range<u64>, is_over: bool) -> Self {
        let start_ns = time.start.saturating_sub(scope.start_ns);
        Self { start_ns, end_ns: time.end.saturating_sub(scope.start_ns), is_over }
    }

    const fn length_ns(&self) -> u64 {
        self.end_ns.saturating_sub(self.start_ns)
    }

    /// Both as one, if they are parts of one outage.
    fn join(self, other: Self) -> Option<Self> {
        let [first, second] = if self.start_ns <= other.start_ns { [self, other] } else { [other, self] };
        let reach_ns = if first.is_over { first.end_ns } else { first.end_ns + OUTAGE_NS_MIN };
        let last = std::cmp::max_by_key(first, second, |span| (span.end_ns, span.is_over));
        (second.start_ns < reach_ns).then_some(Self { start_ns: first.start_ns, ..last })
    }
}

/// The outages of each group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Spans(BTreeMap<GroupId, Vec<Span>>);

impl Spans {
    fn add(&mut self, group: GroupId, mut span: Span) {
        if span.length_ns() < OUTAGE_NS_MIN {
            return;
        }
        let spans = self.0.entry(group).or_default();
        spans.retain(|other| span.join(*other).map(|both| span = both).is_none());
        spans.push(span);
        if OUTAGES_MAX < spans.len() {
            spans.sort_by_key(|span| std::cmp::Reverse(span.length_ns()));
            spans.pop();
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (group, spans) in &other.0 {
            for span in spans {
                self.add(*group, *span);
            }
        }
    }

    /// `fastest_us` is the lowest latency of the run: on a long link, every commit takes as long as an outage would.
    pub(super) fn outages(&self, fastest_us: Option<f64>) -> Vec<Outage> {
        let seconds_min = fastest_us.map_or(0.0, |us| (2.0 * us / 1e6).min(1.0));
        let seconds = |ns: u64| round3(ns as f64 / 1e9);
        let outage = |span: &Span| Outage { at_seconds: seconds(span.start_ns), seconds: seconds(span.length_ns()) };
        distinct(self.0.values().flatten().map(outage).filter(|outage| seconds_min <= outage.seconds).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::account::Reason;
    use crate::account::arithmetic::{self, MS, OPEN};

    const OK: Ending = Ending::Committed;
    const ERROR: Ending = Ending::Error(Reason::NotLeader);

    /// Takes each operation's group, ending, due time and end, and returns each outage's start and length. Times are
    /// milliseconds of the measurement.
    fn outages(operations: &[(usize, Ending, u64, u64)]) -> Vec<[u64; 2]> {
        let (scope, mut ledger) = (arithmetic::scope(OPEN), Ledger::default());
        let mut groups = [0, 1].map(Availability::new);
        for &(group, ending, due_ms, end_ms) in operations {
            let [due_ns, end_ns] = [due_ms, end_ms].map(|ms| scope.start_ns + ms * MS);
            groups[group].record(&scope, ending, due_ns, end_ns, &mut ledger);
        }
        let ms = |outage: &Outage| [outage.at_seconds, outage.seconds].map(|seconds| (seconds * 1e3).round() as u64);
        ledger.outages.outages(None).iter().map(ms).collect()
    }

    #[test]
    fn neither_an_idle_group_nor_a_backlog_is_an_outage() {
        assert!(outages(&[(0, OK, 0, 1), (0, OK, 2000, 2001)]).is_empty());
        let backlog = Vec::from_iter((0..40).map(|number| (0, OK, number, 50 * number)));
        assert!(outages(&backlog).is_empty());
    }

    #[test]
    fn the_commits_of_one_group_do_not_hide_the_outage_of_another() {
        let mut operations = Vec::from_iter((0..40).map(|number| (0, OK, 50 * number, 50 * number + 1)));
        operations.push((1, OK, 300, 1100));
        assert_eq!(outages(&operations), [[300, 800]]);
    }

    #[test]
    fn one_outage_of_two_groups_is_listed_once_and_slow_commits_do_not_add_up() {
        assert_eq!(outages(&[(0, OK, 300, 1100), (1, OK, 320, 1110)]), [[300, 800]]);
        assert_eq!(outages(&[(0, OK, 0, 200), (1, OK, 150, 350), (0, OK, 200, 400)]), [[0, 200], [200, 200]]);
    }

    #[test]
    fn quick_errors_are_an_outage_until_the_next_success() {
        let errors = [(0, OK, 0, 1), (0, ERROR, 100, 101), (0, ERROR, 600, 601)];
        assert_eq!(outages(&[&errors[..], &[(0, OK, 650, 700)]].concat()), [[100, 600]]);
        assert_eq!(outages(&[&errors[..], &[(0, OK, 3000, 3001)]].concat()), [[100, 501]]);
    }

    #[test]
    fn the_oldest_operation_need_not_end_first() {
        assert_eq!(outages(&[(0, OK, 0, 1), (0, OK, 990, 1000), (0, OK, 200, 1001)]), [[200, 800]]);
    }
}

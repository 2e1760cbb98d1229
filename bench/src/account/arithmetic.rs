//! Runs a load through stalls of known length, on a clock that the test controls, and compares its report with arithmetic.
//!
//! The warm-up takes 1 s, and the measured time 4 s. Outside a stall, an entry is committed in the next millisecond.

use std::ops::Range;
use std::time::Duration;

use super::Scope;
use crate::conditions::Load;
use crate::measure::Results;
use crate::messages::{LoadPlan, Sample};
use crate::report::{FindingKind, Report, sample};
use crate::workload::Workload;

pub(crate) const MS: u64 = 1_000_000;
pub(crate) const OPEN: Load = Load::Open { rate: 1000 };
pub(crate) const CLOSED: Load = Load::Closed { window: 3 };
pub(crate) const GROUPS: u64 = 2;
/// When the wait after the measured time ends.
pub(crate) const CLOSE_MS: u64 = 15_000;
const MEASURED: Duration = Duration::from_secs(4);

/// A load whose cluster is played by the test.
pub(crate) trait Driven {
    /// Sends the entries that are due.
    fn send(&mut self, now_ns: u64);
    /// Commits all entries in flight.
    fn commit(&mut self, now_ns: u64);
    fn close(self, now_ns: u64) -> Sample;
}

pub(crate) fn scope(load: Load) -> Scope {
    Scope::new(load, 0, Duration::from_secs(1), MEASURED)
}

pub(crate) fn plan(load: Load) -> LoadPlan {
    LoadPlan {
        first_group: 1,
        groups: GROUPS,
        shards: 1,
        payload: 16,
        load,
        origin: 1,
        client: crate::conditions::Client::Inside,
        workload: Workload::default(),
        seed: 0,
        own_groups: (1..=GROUPS).collect(),
        shared_dir: None,
    }
}

/// The report of a verified run with this one sample.
pub(crate) fn report(load: Load, last: Sample) -> Report {
    let mut report = sample::empty();
    report.conditions.load = load;
    report.verification.clean = Some(true);
    let mut results = Results::default();
    results.add(last);
    results.summarize(MEASURED, true, &mut report);
    report
}

pub(crate) fn kinds(report: &Report) -> Vec<FindingKind> {
    report.judge().iter().map(|finding| finding.kind).collect()
}

#[track_caller]
pub(crate) fn assert_near(us: Option<f64>, expected_ms: u64) {
    let (ms, expected) = (us.expect("a latency") / 1e3, expected_ms as f64);
    assert!((ms - expected).abs() <= 3.0 + expected / 500.0, "{ms} ms instead of {expected}");
}

/// The start and the length of each outage, in milliseconds. They may be off by the few between two entries of a group.
#[track_caller]
pub(crate) fn assert_outages(report: &Report, expected_ms: &[[u64; 2]]) {
    let outages = report.account.as_ref().unwrap().outages.as_ref().unwrap();
    assert_eq!(outages.len(), expected_ms.len(), "{outages:?}");
    for (outage, [start_ms, length_ms]) in outages.iter().zip(expected_ms) {
        assert_near(Some(outage.at_seconds * 1e6), *start_ms);
        assert_near(Some(outage.seconds * 1e6), *length_ms);
    }
}

/// If the load is frozen, it does not even send during the stall.
fn run(mut driven: impl Driven, load: Load, stall_ms: &Range<u64>, is_frozen: bool) -> Report {
    for ms in 0..CLOSE_MS {
        if !stall_ms.contains(&ms) {
            driven.commit(ms * MS);
        }
        if !(is_frozen && stall_ms.contains(&ms)) {
            driven.send(ms * MS);
        }
    }
    let report = report(load, driven.close(CLOSE_MS * MS));
    let in_timeline = report.timeline.iter().map(|second| second.commits).sum();
    assert_eq!((report.timeline.len(), report.commits), (4, Some(in_timeline)));
    // Only the part after the warm-up counts.
    let [start_ms, end_ms] = [stall_ms.start, stall_ms.end].map(|ms| ms.saturating_sub(1000));
    assert_outages(&report, (start_ms < end_ms).then_some([start_ms, end_ms - start_ms]).as_slice());
    report
}

/// Checks an open and a closed loop with a stall at the start, in the middle and at the end.
pub(crate) fn check_stalls<D: Driven>(start: impl Fn(Load) -> D) {
    use FindingKind::{RateMissed, Unfinished};
    // One entry is due in each millisecond, so the p90 is the longest wait less 400 ms.
    let open_loops: [(_, _, _, &[FindingKind]); 5] = [
        (0..0, 1, 1, &[]),
        (500..2000, 600, 1000, &[]),
        (2000..4000, 1600, 2000, &[]),
        (3000..5500, 2100, 2500, &[RateMissed]),
        (3000..CLOSE_MS, 11_600, 12_000, &[RateMissed, Unfinished]),
    ];
    for is_frozen in [false, true] {
        for (stall_ms, p90_ms, max_ms, findings) in &open_loops {
            let report = run(start(OPEN), OPEN, stall_ms, is_frozen);
            let account = report.account.as_ref().unwrap();
            assert_eq!((account.due, account.ended(), account.errors()), (4000, 4000, 0), "{stall_ms:?}");
            assert_near(report.latency_us.p90, *p90_ms);
            assert_near(report.latency_us.max, *max_ms);
            assert_eq!(kinds(&report), *findings, "{stall_ms:?}");
        }
        // A closed loop has all of its entries in flight during a stall, wherever that lies.
        for stall_ms in [500..2000, 2000..4000, 3000..5500, 3000..CLOSE_MS] {
            let report = run(start(CLOSED), CLOSED, &stall_ms, is_frozen);
            let account = report.account.as_ref().unwrap();
            assert_eq!(account.due, account.ended(), "{stall_ms:?}");
            assert_eq!(account.unfinished, if stall_ms.end == CLOSE_MS { 3 * GROUPS } else { 0 });
            assert_near(report.latency_us.max, stall_ms.end - stall_ms.start);
            assert_eq!(report.histogram.unwrap().as_hdr().count_between(100 * MS, u64::MAX), 3 * GROUPS);
        }
    }
}

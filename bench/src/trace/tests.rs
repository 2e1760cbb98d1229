use std::ops::Range;

use super::*;
use crate::account::arithmetic::{self, CLOSED, MS, OPEN};

const GROUPS: u64 = 4;

/// A sample of the same entries of each group, in batches of 64.
fn sample<T: Clone>(indexes: Range<u64>, record: impl Fn(u64) -> T) -> Sampled<T> {
    let mut sample = Sampled::default();
    for index in indexes.clone().step_by(64) {
        for group in 1..=GROUPS {
            sample.add(EntryId { group, index }, 64.min(indexes.end - index), |offset| record(index + offset));
        }
    }
    sample
}

/// Each entry is 1 us late, and is applied 20 us after its call. The callers of a batch resume 1 us apart.
fn calls(indexes: Range<u64>) -> Sampled<CallTimes> {
    sample(indexes, |index| {
        let span = CallSpan { called_ns: index, resumed_ns: index + 20_000 + 1000 * (index % 64) };
        CallTimes { late_ns: 1000, span: Some(span) }
    })
}

fn applies(indexes: Range<u64>, lag_ns: u64) -> Sampled<u64> {
    sample(indexes, |index| index + 20_000 + lag_ns)
}

fn check_means(parts: &CallParts) {
    let means = [&parts.late, &parts.until_applied, &parts.after_applied].map(|part| part.mean_us().unwrap());
    for (mean, expected) in means.into_iter().zip([1.0, 20.0, 31.5]) {
        assert!((mean / expected - 1.0).abs() < 0.01, "{means:?}");
    }
}

#[test]
fn a_sample_is_bounded_and_hits_every_position_of_a_batch() {
    let calls = calls(0..1 << 20);
    assert!((SAMPLE_ENTRIES_MAX / 4..=SAMPLE_ENTRIES_MAX).contains(&calls.records.len()));
    let stride = calls.stride;
    let parts = Traces { calls, applies: applies(0..1 << 20, 0) }.into_parts();
    check_means(&parts);
    assert!(parts.after_applied.count().abs_diff(GROUPS << 20) <= GROUPS * stride);
}

#[test]
fn a_call_is_joined_with_the_earliest_replica_in_any_order() {
    let mut traces = Traces { calls: calls(0..64), applies: applies(0..512, 900) };
    traces.merge(&Traces { calls: calls(64..512), applies: applies(0..512, 0) });
    traces.merge(&Traces { applies: applies(0..256, 900), ..Traces::default() });
    let parts = traces.into_parts();
    check_means(&parts);
    assert_eq!(parts.after_applied.count(), GROUPS * 512);
}

#[test]
fn a_follower_with_a_finer_sample_does_not_pass_for_the_leader() {
    let replicas = Sampled::from_iter([applies(0..1 << 16, 0), applies(0..512, 900)]);
    let parts = Traces { calls: calls(0..512), applies: replicas }.into_parts();
    assert!((parts.until_applied.max_us().unwrap() - 20.0).abs() < 0.1);
    assert_eq!(parts.late.count(), parts.until_applied.count());
}

#[test]
fn only_the_measured_entries_of_a_batch_are_sampled() {
    // The warm-up ends at 1,000 ms. Ten entries are due 1 ms apart, and are proposed together.
    let late_ms = |load, first_due_ms: u64, now_ms: u64| {
        let (mut sample, first, now_ns) = (Sampled::default(), EntryId { group: 1, index: 1 }, now_ms * MS);
        let due_ns = |offset| (first_due_ms + offset) * MS;
        let times = |due_ns| CallTimes::of_producer(due_ns, now_ns);
        sample.add_measured(&arithmetic::scope(load), first, 10, now_ns, due_ns, times);
        Vec::from_iter(sample.records.iter().map(|(entry, times)| (entry.index, times.late_ns / MS)))
    };
    assert_eq!(late_ms(OPEN, 993, 1080), [(8, 80), (9, 79), (10, 78)]);
    assert_eq!(late_ms(OPEN, 990, 1080), []);
    assert_eq!(late_ms(CLOSED, 990, 1080).len(), 10);
    assert_eq!(late_ms(CLOSED, 980, 999), []);
}

//! Tests of merging: the sums, the values that count once, and the refusals.

use super::*;
use crate::report::sample;

/// A generator that commits 1,000 entries per second for 10 seconds, all with one latency.
fn generator(name: &str, start: f64, latency_us: u64) -> Input {
    let mut report = sample::full();
    let (mut total, mut histogram) = (LatencyHistogram::new(), LatencyHistogram::new());
    histogram.record_n(latency_us * 1000, 1000);
    for second in &mut report.timeline {
        (second.commits, second.histogram) = (1000, Some(histogram.encode()));
        total.merge(&histogram);
    }
    report.conditions.load = Load::Open { rate: 1000 };
    report.conditions.cluster = Some("one".into());
    report.measured(10_000, Duration::from_secs(10));
    (report.histogram, report.started_unix_seconds) = (Some(total), Some(1_800_000_000.0 + start));
    report.events = vec![
        Event { at_seconds: 5.0 - start, what: "node 2 took a checkpoint".into(), kind: EventKind::Checkpoint },
        Event { at_seconds: 3.0, what: "paused".into(), kind: EventKind::Pause },
    ];
    Input { path: name.into(), report }
}

#[test]
fn the_generators_are_added_and_the_nodes_count_once() {
    let inputs = [generator("a", 0.0, 100), generator("b", 0.0, 900)];
    let (merged, one) = (merge(&inputs, &[]).unwrap(), &inputs[0].report);
    assert_eq!((merged.commits, merged.commits_per_second), (Some(20_000), Some(2000.0)));
    assert_eq!((merged.conditions.rate(), merged.conditions.groups), (Some(2000), 16));
    assert_eq!((merged.megabytes_per_second, merged.elections), (Some(0.256), Some(4)));
    assert_eq!([merged.latency_us.p50, merged.latency_us.p90].map(|us| us.unwrap().round()), [100.0, 900.0]);
    assert_eq!((merged.phases_us, merged.cpu_seconds), (one.phases_us, one.cpu_seconds));
    assert_eq!((merged.verification.acked, merged.verification.clean), (Some(2 * 4_123_456), Some(true)));
    assert!(!merged.text(&[]).contains("WARNING"));
}

#[test]
fn a_generator_that_missed_its_rate_is_not_hidden_by_the_others() {
    let mut inputs = [generator("a", 0.0, 100), generator("b", 0.0, 900)];
    inputs[1].report.conditions.load = Load::Open { rate: 10 };
    inputs[1].report.commits = Some(50);
    let findings = merge(&inputs, &[]).unwrap().judge();
    let missed: Vec<_> = findings.iter().filter(|finding| finding.kind == FindingKind::RateMissed).collect();
    assert!(matches!(missed[..], [only] if only.text.starts_with("b: achieved")), "{findings:?}");
}

#[test]
fn a_late_generator_is_shifted_and_named() {
    let merged = merge(&[generator("a", 2.0, 100), generator("b", 0.0, 900)], &[]).unwrap();
    let commits: Vec<_> = merged.timeline.iter().map(|second| second.commits / 1000).collect();
    assert_eq!(commits, [1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 1, 1]);
    assert_eq!([0, 11].map(|second| merged.timeline[second].p99_us.unwrap().round()), [900.0, 100.0]);
    assert_eq!(merged.measured_seconds, Some(12.0));
    let events: Vec<_> = merged.events.iter().map(|event| (event.at_seconds, event.what.as_str())).collect();
    assert_eq!(events, [(3.0, "b: paused"), (5.0, "node 2 took a checkpoint"), (5.0, "a: paused")]);
    assert!(merged.text(&[]).contains("together for only 8.0 s of 12.0 s"));
}

#[test]
fn a_missing_verdict_is_not_clean_and_hides_no_violation() {
    let mut inputs = [generator("a", 0.0, 100), generator("b", 0.0, 900)];
    inputs[0].report.verification = Verification::default();
    assert_eq!(merge(&inputs, &[]).unwrap().verification.clean, None);
    let seen = &mut inputs[1].report.verification;
    (seen.clean, seen.lost, seen.violations) = (Some(false), Some(3), vec!["lost".into()]);
    let seen = merge(&inputs, &[]).unwrap().verification;
    assert_eq!((seen.clean, seen.lost, seen.duplicated), (Some(false), Some(3), None));
    assert_eq!(seen.violations, ["b: lost"]);
}

#[test]
fn reports_that_are_not_of_one_run_are_rejected() {
    let changed = |change: fn(&mut Report)| {
        let mut input = generator("b", 0.0, 900);
        change(&mut input.report);
        input
    };
    for (other, cause) in [
        (generator("b", 15.0, 100), "a ended 5.0 s before b began"),
        (generator("copy", 0.0, 100), "a and copy are the same report"),
        (changed(|report| report.conditions.cluster = Some("two".into())), "different clusters"),
        (changed(|report| report.histogram = None), "b has no histogram"),
        (changed(|report| report.merged_from = vec!["a".into()]), "already a merged report"),
        (changed(|report| report.conditions.payload = 16), "--vary payload"),
        (changed(|report| report.timeline[4].histogram = Some("v1;0;x".into())), "b: second 4 of the timeline"),
    ] {
        let error = merge(&[generator("a", 0.0, 100), other], &[]).unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

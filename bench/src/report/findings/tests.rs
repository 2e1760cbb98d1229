//! The verdict, and its place in the text, the page and the JSON.

use super::FindingKind::{Errors, Failed, NodeHung, RateMissed, Threshold, Unfinished};
use super::*;
use crate::account::arithmetic::{self, MS, OPEN, kinds};
use crate::account::{Ending, Ledger, Reason};
use crate::histogram::VALUE_NS_MAX;
use crate::load_results::{ClassResults, NodeFault, Reads, Tailers};

const LOST: Ending = Ending::Error(Reason::ConnectionLost);

/// A run of 4,000 entries, of which the first `count` end in this way after `wait_ms`. The others take no time.
fn run(count: u64, ending: Ending, wait_ms: u64) -> Report {
    let (scope, mut ledger) = (arithmetic::scope(OPEN), Ledger::default());
    ledger.add_due(&scope, scope.start_ns, 4000);
    ledger.record(&scope, ending, scope.start_ns, scope.start_ns + wait_ms * MS, count);
    ledger.record(&scope, Ending::Committed, scope.start_ns, scope.start_ns, 4000 - count);
    arithmetic::report(OPEN, ledger.into())
}

fn calm() -> Report {
    run(0, Ending::Committed, 0)
}

fn page(report: &Report) -> String {
    let page = crate::html::render(report).unwrap();
    page.split_once("</header>").unwrap().1.to_owned()
}

#[test]
fn catch_up_readers_that_have_read_nothing_are_a_finding() {
    let mut report = calm();
    report.conditions.workload.catch_up = Some(crate::workload::CatchUp { readers: 1, lag: 30.0 });
    assert_eq!(kinds(&report), [Unfinished]);
}

#[test]
fn a_failover_counts_only_if_commits_follow_it_in_the_measured_time() {
    let is_unmeasured = |report: &Report| report.judge().iter().any(|finding| finding.text.contains("the failover"));
    let mut report = crate::report::sample::full();
    assert!(!is_unmeasured(&report));
    // No entry waits or fails after this kill.
    report.events[0].at_seconds = 8.0;
    assert!(is_unmeasured(&report));
    report.timeline[9].errors = 1;
    report.events[0].at_seconds = 9.9;
    assert!(is_unmeasured(&report));
    report.events.clear();
    assert!(is_unmeasured(&report));
}

#[test]
fn a_calm_run_passes_without_a_word() {
    let mut report = calm();
    report.conclude();
    assert_eq!((report.passed, &report.notes), (Some(true), &Vec::new()));
    assert!(!report.text(&[]).contains("THE RUN") && !page(&report).contains("THE RUN"));
}

#[test]
fn the_rate_is_missed_below_97_percent_of_the_due_entries() {
    assert_eq!(kinds(&run(120, Ending::Committed, 5000)), []);
    assert_eq!(kinds(&run(121, Ending::Committed, 5000)), [RateMissed]);
    let mut between_bursts = calm();
    between_bursts.conditions.load = Load::Open { rate: 2000 };
    assert_eq!(kinds(&between_bursts), [RateMissed]);
}

#[test]
fn findings_come_first_and_once_in_every_output() {
    let mut report = run(1000, LOST, 2000);
    report.notes.push("another note".into());
    report.conclude();
    assert_eq!((report.passed, kinds(&report), report.notes.len()), (Some(false), vec![RateMissed, Errors], 3));
    let (text, page) = (report.text(&[]), page(&report));
    for (output, figures) in [(&text, "3 replicas"), (&page, "verified")] {
        let top = &output[..output.find(figures).unwrap()];
        for part in ["MISSED ITS WORKLOAD", "achieved 75% of the rate", "1,000 of 4,000 entries failed"] {
            assert!(top.contains(part) && output.matches(part).count() == 1, "{part}: {output}");
        }
        assert!(output.contains("another note"));
    }
    let p90 = |label: &str| text.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().nth(1)).unwrap();
    assert!(p90("  errors").starts_with("2,00") && p90("  all due").starts_with("2,00"), "{text}");
    assert!(page.contains("entries, until their error"));
}

fn with_thresholds(mut report: Report, thresholds: &[&str]) -> Report {
    report.thresholds = thresholds.iter().map(|text| text.parse().unwrap()).collect();
    report
}

#[test]
fn each_threshold_is_a_line_of_the_verdict_and_decides_the_exit_status() {
    let thresholds = ["p99 < 1s", "p99.5 < 3s", "throughput >= 1000", "errors <= 0", "outage < 1s"];
    let report = with_thresholds(run(60, Ending::Committed, 2000), &thresholds);
    let lines = [
        "THE RUN FAILED",
        "missed: p99 < 1s (2.00 s)",
        "met: p99.5 < 3s (2.00 s)",
        "met: throughput >= 1000 (1,000/s)",
        "met: errors <= 0 (0)",
        "met: outage < 1s (none)",
    ];
    assert_eq!((report.verdict_lines(), kinds(&report)), (lines.map(String::from).into(), vec![Threshold]));
    let report = with_thresholds(report, &thresholds[1..]);
    assert_eq!((report.failure(), report.verdict_lines()[0].as_str()), (None, "THE RUN PASSED"));
    assert_eq!(with_thresholds(calm(), &["cpu < 1s"]).verdict_lines()[1], "missed: cpu < 1s (not measured)");
}

#[test]
fn only_a_budget_excuses_errors_and_their_waits_still_count() {
    let judged = |thresholds| {
        let report = with_thresholds(run(200, LOST, 2000), thresholds);
        (kinds(&report), report.failure().is_some())
    };
    assert_eq!(judged(&[]), (vec![RateMissed, Errors], false));
    assert_eq!(judged(&["p50 < 1s"]), (vec![RateMissed, Errors], true));
    assert_eq!(judged(&["errors <= 5%"]), (vec![], false));
    assert_eq!(judged(&["errors < 5%"]), (vec![RateMissed, Errors, Threshold], true));
    assert_eq!(judged(&["errors < 201", "p99 < 1s"]), (vec![Threshold], true));

    let mut report = with_thresholds(calm(), &["errors < 4%"]);
    report.load_results.readers.reads = Some(Reads { account: run(200, LOST, 0).account, ..Reads::default() });
    assert_eq!(kinds(&report), [Errors, Threshold], "the entries do not dilute the errors of reads");
}

#[test]
fn a_stall_that_ends_in_errors_is_in_every_output() {
    let mut report = run(1000, LOST, 2000);
    report.conclude();
    let max_us = report.all_due_us.max.unwrap();
    assert_eq!((max_us / 1e4).round(), 200.0);
    assert_eq!(report.timeline[2].max_us, Some(max_us));
    let hgrm = crate::hgrm::render(&report.entries().all_due().unwrap());
    assert!(hgrm.contains(&format!("Max     = {:12.6}", max_us / 1e3)), "{hgrm}");
    let hlog = String::from_utf8(report.hlog().unwrap()).unwrap();
    assert!(hlog.contains(&format!("\n2.000,1.000,{:.3},", max_us / 1e3)), "{hlog}");
    let csv = report.csv().unwrap();
    let rows: Vec<std::collections::HashMap<String, String>> =
        csv::Reader::from_reader(&csv[..]).deserialize().map(Result::unwrap).collect();
    let cells = ["second", "target_rate", "commits", "max_us", "errors_connection_lost", "read_errors"]
        .map(|key| &*rows[2][key]);
    assert_eq!((rows.len(), cells), (4, ["2", "1000", "0", &max_us.to_string(), "1000", ""]));
    let page = page(&report);
    for part in ["<b>2.00 s</b><small>p99 of all due entries", "Errors over time", "the connection broke"] {
        assert!(page.contains(part), "{part}");
    }
}

#[test]
fn a_stage_that_missed_its_rate_is_not_hidden_by_the_next() {
    let mut report = calm();
    report.conditions.workload.stages = vec!["2s:1500".parse().unwrap(), "2s:500".parse().unwrap()];
    let mut judge = |commits: [u64; 4]| {
        for (second, commits) in report.timeline.iter_mut().zip(commits) {
            second.commits = commits;
        }
        report.verdict_lines().pop()
    };
    assert_eq!(judge([1500, 1500, 500, 500]), None);
    assert!(judge([1000; 4]).unwrap().starts_with("stage 1 (2s:1500) missed its rate: 2,000 commits"));
}

#[test]
fn faulty_nodes_are_findings_unless_the_user_expects_as_many() {
    let mut report = calm();
    let mut judge = |node, state, allow_down| {
        report.load_results.allow_down = allow_down;
        report.load_results.add_fault(NodeFault { node, state, what: String::new() });
        kinds(&report)
    };
    assert_eq!(judge(1, NodeState::Hung, 0), [NodeHung]);
    assert_eq!(judge(1, NodeState::Down, 0), [Failed]);
    assert_eq!(judge(1, NodeState::Hung, 1), []);
    assert_eq!(judge(2, NodeState::Hung, 1), [Failed, NodeHung]);
}

#[test]
fn a_test_of_failover_needs_a_fault_that_the_load_outlasts() {
    let is_measured = |failed_at| {
        let mut report = crate::report::sample::full();
        report.conditions.kill_leader_after = None;
        report.load_results.failover = true;
        report.load_results.leader_failed_at_seconds = failed_at;
        !report.judge().iter().any(|finding| finding.text.contains("the failover"))
    };
    // The sample has errors after 6 s.
    assert!(is_measured(Some(6.2)));
    // A follower, the warm-up, a handover that the load did not notice, and the end.
    assert_eq!([None, Some(0.0), Some(2.0), Some(9.5)].map(is_measured), [false; 4]);

    // After SIGTERM, entries are refused, but none fails.
    let mut handover = crate::report::sample::full();
    handover.account = Some(crate::account::Account { refused: 64, ..Default::default() });
    handover.load_results.failover = true;
    handover.load_results.leader_failed_at_seconds = Some(6.2);
    assert!(handover.judge().iter().any(|finding| finding.text.contains("lost no entry in flight")));
}

#[test]
fn reads_that_were_never_due_miss_the_workload() {
    let mut report = calm();
    report.load_results.readers.reads = Some(Reads { account: Some(Default::default()), ..Reads::default() });
    assert_eq!(kinds(&report), [RateMissed]);
}

#[test]
fn an_account_that_does_not_add_up_fails_the_run() {
    let mut report = calm();
    report.account.as_mut().unwrap().due += 1;
    assert_eq!(kinds(&report), [Failed]);
    let mut report = calm();
    report.histogram.as_mut().unwrap().record_n(1, 1);
    assert_eq!(kinds(&report), [Failed]);
}

#[test]
fn reads_readers_and_classes_are_judged_too() {
    let stalled = run(1000, Ending::Unfinished, 14_000);
    let mut report = calm();
    report.load_results.readers.reads = Some(Reads { account: stalled.account.clone(), ..Reads::default() });
    assert_eq!(kinds(&report), [Unfinished]);
    let mut report = calm();
    report.load_results.readers.tailers = Some(Tailers { unfinished: 1, trimmed: 1, ..Tailers::default() });
    assert_eq!(kinds(&report), [Unfinished; 2]);
    let mut report = calm();
    report.load_results.class_results.push(ClassResults {
        class: "rate=1000".parse().unwrap(),
        commits_per_second: 750.0,
        errors: 0,
        latency_us: stalled.latency_us,
        latencies: stalled.histogram,
        commits: stalled.commits,
        account: stalled.account,
    });
    assert_eq!(kinds(&report), [RateMissed, Unfinished]);
    report.thresholds = ["p99 < 1s", "class-p99 < 1s"].map(|text| text.parse().unwrap()).into();
    assert_eq!(Vec::from_iter(report.check_thresholds().iter().map(|result| result.met)), [true, false]);
}

#[test]
fn long_latencies_stay_apart_and_those_beyond_the_range_are_marked() {
    let row = |report: &Report| -> Vec<String> {
        let text = report.text(&[]);
        let row = text.lines().skip_while(|line| !line.contains("latency us")).nth(1).unwrap();
        row.split_whitespace().map(str::to_owned).collect()
    };
    let long = run(1000, Ending::Committed, 130_000);
    assert!(row(&long).len() == 7 && row(&long)[5].starts_with("130,"), "{:?}", row(&long));
    let beyond = run(1000, Ending::Committed, 2 * VALUE_NS_MAX / MS);
    let marked: Vec<bool> = row(&beyond).iter().map(|cell| cell.starts_with('>')).collect();
    assert_eq!(marked, [false, true, true, true, true, true, true]);
    assert!(page(&beyond).contains("1,000 entries waited beyond the histogram"));
}

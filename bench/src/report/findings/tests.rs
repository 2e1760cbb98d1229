//! The verdict, and its place in the text, the page and the JSON.

use super::FindingKind::{Errors, Failed, RateMissed, Unfinished};
use super::*;
use crate::account::arithmetic::{self, MS, OPEN, kinds};
use crate::account::{Ending, Ledger};
use crate::histogram::VALUE_NS_MAX;
use crate::load_results::{ClassResults, Reads, Tailers};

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
    let page = crate::html::render(report, report.histogram.as_ref().unwrap()).unwrap();
    page.split_once("</header>").unwrap().1.to_owned()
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
    let mut report = run(1000, Ending::Failed, 2000);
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
    assert!(page.contains("failed or refused, until the error"));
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
        commits: stalled.commits,
        account: stalled.account,
    });
    assert_eq!(kinds(&report), [RateMissed, Unfinished]);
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

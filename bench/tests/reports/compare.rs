//! `compare`, and the files of `merge`.

use std::path::Path;

use serde_json::json;

use crate::{RELEASED, assert_has, bench, write_generator, write_report};

/// Writes a run for each throughput into the directory `side`, with that name as its label.
fn write_side(dir: &Path, side: &str, throughputs: &[u32]) {
    for (run, throughput) in throughputs.iter().enumerate() {
        write_report(dir, &format!("{side}/{run}.json"), json!({ "label": side, "commits_per_second": throughput }));
    }
}

fn verdict(text: &str) -> &str {
    text.lines().find(|line| line.starts_with("  commits/s")).and_then(|row| row.rsplit(' ').next()).expect(text)
}

#[test]
fn only_a_regression_beyond_the_limit_and_the_noise_fails() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    write_side(dir, "main", &[990, 1000, 1010]);
    write_side(dir, "slow", &[790, 800, 810]);
    write_side(dir, "noisy", &[500, 800, 1280]);
    let text = bench(dir, "compare main slow --fail-if-worse 10%", 1);
    assert_eq!(verdict(&text), "worse");
    assert_has(&text, "990..1,010");
    assert_has(&text, "slow: commits/s is 20.0% worse");
    assert_has(&bench(dir, "compare main slow --fail-if-worse 25", 0), "passed");
    bench(dir, "compare main slow --fail-if-worse 10 --metrics p99", 0);
    bench(dir, "compare main slow", 0);
    assert_eq!(verdict(&bench(dir, "compare slow main --fail-if-worse 0", 0)), "better");
    let text = bench(dir, "compare main noisy --fail-if-worse 10", 0);
    assert_eq!(verdict(&text), "noise");
    assert_has(&text, "more runs would decide");
    write_side(dir, "erratic", &[10, 500, 600]);
    assert_has(&bench(dir, "compare main erratic --fail-if-worse 10", 1), "beyond the limit in every run");
    assert_eq!(verdict(&bench(dir, "compare main/0.json slow/0.json --fail-if-worse 10", 1)), "unrepeated");
    let text = bench(dir, "compare main/0.json slow/0.json main/1.json slow/1.json slow/2.json", 0);
    assert_has(&text, "A: main (2 runs)\n  B: slow (3 runs)");
    assert_has(&bench(dir, "compare main/0.json main/1.json", 0), "B: main/1.json (1 run)");
}

#[test]
fn a_defective_run_never_passes() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    std::fs::write(dir.join("released.json"), RELEASED).unwrap();
    bench(dir, "compare released.json released.json --fail-if-worse 0", 0);
    for (changes, status, cause) in [
        (json!({ "clean": false }), 1, "failed verification"),
        (json!({ "partial": "interrupted" }), 1, "is partial: interrupted"),
        (json!({ "clean": null }), 1, "was not verified"),
        (json!({ "error": "node 2 died" }), 1, "ended with an error: node 2 died"),
        (json!({ "commits": 0 }), 1, "committed nothing"),
        (json!({ "commits": 2000 }), 1, "% of the rate"),
        (json!({ "refused": 5 }), 1, "5 errors"),
        (json!({ "latency_us": {} }), 2, "cannot check p50: new.json did not measure it"),
    ] {
        write_report(dir, "new.json", changes);
        assert_has(&bench(dir, "compare released.json new.json --fail-if-worse 50", status), cause);
        assert_has(&bench(dir, "compare new.json released.json --fail-if-worse 50", status), cause);
    }
}

#[test]
fn a_command_that_fails_leaves_no_report_that_passes() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    std::fs::write(dir.join("released.json"), RELEASED).unwrap();
    for (line, status) in [
        ("local --workload missing.toml", 2),
        ("run --cluster missing.toml", 1),
        ("merge released.json missing.json", 2),
        ("sweep --dir .", 2),
    ] {
        write_report(dir, "new.json", json!({ "merged_from": ["a", "b"] }));
        bench(dir, &format!("{line} --json {}", dir.join("new.json").display()), status);
        assert_has(&bench(dir, "compare released.json new.json --fail-if-worse 50", 2), "its run failed");
        assert!(crate::read_json(&dir.join("new.json.before-run")).is_some(), "{line}");
    }
}

#[test]
fn different_workloads_are_compared_only_on_purpose() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    write_report(dir, "a.json", json!({}));
    write_report(dir, "b.json", json!({ "tls": true, "spin_us": 50, "seconds": 60 }));
    let text = bench(dir, "compare a.json b.json", 2);
    assert_has(&text, "  spin_us: 0 against 50\n  tls: false against true\n");
    assert_has(&text, "--vary spin_us,tls");
    assert!(!bench(dir, "compare a.json b.json --vary spin-us", 2).contains("spin_us"));
    assert_has(
        &bench(dir, "compare a.json b.json --vary spin_us,tls", 0),
        "B differs from A in tls: true against false",
    );
    assert_has(&bench(dir, "compare a.json . --vary all", 2), "count as repeats");
}

#[test]
fn bad_files_are_named_and_inputs_are_never_overwritten() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    write_generator(dir, "a.json", "a", 100);
    write_generator(dir, "b.json", "b", 200);
    std::fs::write(dir.join("cut.json"), &RELEASED[..500]).unwrap();
    std::fs::write(dir.join("released.json"), RELEASED).unwrap();
    std::fs::create_dir(dir.join("empty")).unwrap();
    for (line, cause) in [
        ("compare a.json", "only one report"),
        ("compare a.json missing.json", "missing.json: cannot be read"),
        ("compare a.json cut.json", "cut.json: the report is truncated"),
        ("compare a.json empty", "empty: the directory has no reports"),
        ("compare a.json ./a.json b.json", "are the same report"),
        ("compare a.json b.json --html ./b.json", "both an input and the output"),
        ("compare a.json b.json --html no/page.html", "cannot write no/page.html"),
        ("merge a.json ./a.json", "are the same report"),
        ("merge a.json released.json", "earlier release"),
        ("merge a.json b.json --json b.json", "both an input and the output"),
        ("merge a.json b.json --json both.html", "its own file"),
    ] {
        assert_has(&bench(dir, line, 2), cause);
    }
}

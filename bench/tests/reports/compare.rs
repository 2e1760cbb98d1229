//! `compare`, and the files of `merge`.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::{RELEASED, assert_has, bench, write_generator, write_report};

/// Writes a run for each throughput into the directory `side`, with that name as its label.
fn write_side(dir: &Path, side: &str, throughputs: &[u32]) {
    for (run, throughput) in throughputs.iter().enumerate() {
        write_report(dir, &format!("{side}/{run}.json"), json!({ "label": side, "commits_per_second": throughput }));
    }
}

fn verdict(text: &str) -> &str {
    text.lines().find(|line| line.starts_with("  throughput")).and_then(|row| row.rsplit(' ').next()).expect(text)
}

#[test]
fn the_gate_passes_only_what_the_runs_show() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    write_side(dir, "main", &[990, 1000, 1010]);
    write_side(dir, "slow", &[790, 800, 810]);
    write_side(dir, "noisy", &[800, 1000, 1250]);
    write_side(dir, "twice", &[80, 30]);
    let text = bench(dir, "compare main slow --fail-if-worse 10%", 1);
    assert_eq!(verdict(&text), "worse");
    assert_has(&text, "990/s..1,010/s");
    assert_has(&text, "regression: slow: throughput is 20.0% worse");
    assert_has(&bench(dir, "compare --baseline main slow --fail-if-worse 25", 0), "passed");
    bench(dir, "compare main slow --fail-if-worse 10 --metrics p99", 0);
    bench(dir, "compare main slow", 0);
    assert_eq!(verdict(&bench(dir, "compare slow main --fail-if-worse 1", 0)), "better");
    let text = bench(dir, "compare main noisy --fail-if-worse 10", 1);
    assert_eq!(verdict(&text), "noise");
    assert_has(&text, "FAILED, undecided");
    assert_has(&text, "runs a side are needed to tell");
    for line in ["main twice", "twice main", "main/0.json slow/0.json"] {
        assert_has(&bench(dir, &format!("compare {line} --fail-if-worse 10"), 1), "at least 3 runs a side are needed");
    }
    write_side(dir, "more", &[991, 1001, 1011, 1002]);
    assert_has(&bench(dir, "compare more main --fail-if-worse 10", 1), "one may have failed");
    assert_has(&bench(dir, "compare main slow --fail-if-worse 100", 2), "half of it is");
    assert_has(&bench(dir, "compare main ./main --fail-if-worse 10", 1), "is also a run of the baseline");
    let text = bench(dir, "compare main/0.json slow/0.json main/1.json slow/1.json slow/2.json", 0);
    assert_has(&text, "A: main (2 runs)\n  B: slow (3 runs)");
    let text = bench(dir, "compare main/0.json main/1.json", 0);
    assert_has(&text, "B: main/1.json (1 run)");
    assert_eq!(verdict(&text), "unrepeated");
}

#[test]
fn the_caller_names_the_baseline() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    for (label, throughput) in [("before", 1000), ("after", 500)] {
        write_side(dir, &format!("{label}-runs"), &[throughput, throughput + 1, throughput + 2]);
        for run in 0..3 {
            let changes = json!({ "label": label, "commits_per_second": throughput + run });
            write_report(dir, &format!("all/{label}-{run}.json"), changes);
        }
    }
    let as_a_shell_sorts =
        ["after", "before"].map(|label| [0, 1, 2].map(|run| format!("all/{label}-{run}.json")).join(" "));
    for (line, status, part) in [
        ("all", 1, "no baseline is named: add --baseline with one of after, before"),
        (&as_a_shell_sorts.join(" "), 1, "no baseline is named"),
        ("after-runs before-runs", 1, "no baseline is named: add --baseline with one of after-runs, before-runs"),
        ("before-runs after-runs", 1, "FAILED, regression"),
        ("all --baseline before", 1, "regression: after"),
        ("all --baseline after", 0, "worse than in after"),
        ("after-runs --baseline before-runs/", 1, "regression: after-runs"),
        ("after-runs before-runs --baseline ./before-runs", 1, "regression: after-runs"),
        ("all --baseline main", 2, "neither a report's label, nor a directory"),
    ] {
        assert_has(&bench(dir, &format!("compare {line} --fail-if-worse 10"), status), part);
    }
}

#[test]
fn each_class_is_judged_by_itself() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let class = |rate: u64, us: u64| {
        let class = "window=1".parse::<synod_bench::workload::Class>().unwrap();
        json!({ "class": class, "commits_per_second": rate, "errors": 0, "latency_us": { "p50": us, "p99": us } })
    };
    for (side, rate, us) in [("main", 1000, 1000), ("slower", 1000, 2000), ("fewer", 200, 1000)] {
        for run in 0..3 {
            let classes = [class(50, 90_000 + run), class(rate + run, us + run)];
            write_report(dir, &format!("{side}/{run}.json"), json!({ "class_results": classes }));
        }
    }
    for (line, part) in [
        ("slower --metrics class-p50", "slower: class2-p50"),
        ("fewer", "fewer: class2-throughput"),
        ("fewer --metrics class2-throughput", "fewer: class2-throughput"),
    ] {
        let text = bench(dir, &format!("compare --baseline main {line} --fail-if-worse 10"), 1);
        assert_has(&text, &format!("regression: {part}"));
    }
}

#[test]
fn reads_are_judged_and_a_difference_in_provenance_is_named() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    for (side, read_ns, disk) in [("main", 100_000, "ext4 on /dev/a"), ("branch", 200_000, "xfs on /dev/b")] {
        for run in 0..3 {
            let changes = json!({
                "build": "release", "machine": { "disk": disk }, "node_settings": { "cache_mib": read_ns.to_string() },
                "reads": { "latencies": format!("v1;0;{}:50", read_ns + 1000 * run) },
            });
            write_report(dir, &format!("{side}/{run}.json"), changes);
        }
    }
    let text = bench(dir, "compare main branch --fail-if-worse 10", 1);
    for part in [
        "within the limit: branch: p50 is",
        "regression: branch: read-p99 is",
        "differ in disk: ext4 on /dev/a in main; xfs on /dev/b in branch",
        "differ in the nodes' `cache_mib`: 100000 in main; 200000 in branch",
    ] {
        assert_has(&text, part);
    }
}

/// Runs the manual's lines as they are, with a smaller workload and fewer runs. The builds are scripts that give this one a
/// disk of some speed, and strike it from the report.
#[test]
fn the_manuals_recipe_for_ci_fails_a_slow_build() {
    let manual = include_str!("../../reports.md");
    let block = |language: &str| {
        let section = manual.split_once("## A gate for CI").unwrap().1;
        section.split_once(&format!("```{language}\n")).unwrap().1.split_once("```").unwrap().0
    };
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    std::fs::write(dir.join("gate.toml"), block("toml")).unwrap();
    for (build, disk_ms) in [("old", 2), ("new", 50)] {
        // A busy host could miss the manual's threshold.
        let small = "--replicas 1 --groups 1 --retain-mib 64 --warmup 0 --seconds 0.7 --threshold 'p99 < 60min'";
        let script = format!(
            "#!/bin/sh\n[ $1 = local ] || exec \"$BENCH\" \"$@\"\n\
             \"$BENCH\" \"$@\" {small} --disk-model {disk_ms}ms,100000,1000 || exit\n\
             for json; do :; done\n\
             sed 's/\"disk_model\"/\"struck\"/' \"$json\" >struck && mv struck \"$json\"\n"
        );
        std::fs::create_dir(dir.join(build)).unwrap();
        // A file that this process had open for writing could not be run while another test forks.
        std::fs::write(dir.join("script"), script).unwrap();
        let install =
            Command::new("install").arg("script").arg(format!("{build}/synod-bench")).current_dir(dir).status();
        assert!(install.unwrap().success());
    }
    let recipe = block("sh").replace("seq 10", "seq 3");
    assert_ne!(recipe, block("sh"));
    let mut shell = Command::new("sh");
    let output =
        shell.args(["-c", &recipe]).env("BENCH", env!("CARGO_BIN_EXE_synod-bench")).current_dir(dir).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert_eq!(text.matches("THE RUN PASSED").count(), 6, "{text}");
    assert_has(&text, "in pairs with A");
    assert_has(&text, "new-runs: p50 is");
}

#[test]
fn a_defective_run_never_passes() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    std::fs::write(dir.join("released.json"), RELEASED).unwrap();
    bench(dir, "compare released.json released.json", 0);
    for (changes, status, cause) in [
        (json!({ "clean": false }), 1, "failed verification"),
        (json!({ "partial": "interrupted" }), 1, "is partial: interrupted"),
        (json!({ "clean": null }), 1, "was not verified"),
        (json!({ "error": "node 2 died" }), 1, "ended with an error: node 2 died"),
        (json!({ "commits": 0 }), 1, "committed nothing"),
        (json!({ "commits": 2000 }), 1, "% of the rate"),
        (json!({ "refused": 5 }), 1, "5 errors"),
        (json!({ "thresholds": ["p50 < 1ms"] }), 1, "missed: p50 < 1ms"),
        (json!({ "node_faults": [{ "node": 2, "state": "hung", "what": "node 2 hung" }] }), 1, "node 2 hung"),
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
        ("local --secnods 3", 2),
        ("run --rate many", 2),
        ("sweep --secnods 3", 2),
        ("merge --lable x", 2),
    ] {
        write_report(dir, "new.json", json!({ "merged_from": ["a", "b"] }));
        bench(dir, &format!("{line} --json {}", dir.join("new.json").display()), status);
        assert_has(&bench(dir, "compare released.json new.json --fail-if-worse 50", 2), "its run failed");
        assert!(crate::read_json(&dir.join("new.json.before-run")).is_some(), "{line}");
    }
    bench(dir, "compare released.json released.json", 0);
    let page = || std::fs::read(dir.join("compare.html")).unwrap();
    bench(dir, "compare --help", 0);
    assert!(!page().is_empty());
    bench(dir, "compare released.json released.json --fail-if-wrose 5", 2);
    assert!(page().is_empty());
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

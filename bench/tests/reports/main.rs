//! End-to-end tests of `compare`, `merge` and `sweep`, and of their files in other people's readers.

mod compare;
mod readers;
mod sweep;

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use synod_bench::histogram::LatencyHistogram;

const RELEASED: &str = include_str!("../golden/report-3b0b169.json");
const START: f64 = 1_800_000_000.25;

fn command(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod-bench"));
    command.current_dir(dir).args(line.split_whitespace()).stdin(Stdio::null());
    command
}

/// Runs `synod-bench` in `dir`, checks its exit status, and returns its stdout and stderr.
#[track_caller]
fn bench(dir: &Path, line: &str, status: i32) -> String {
    let output = command(dir, line).output().unwrap();
    synod_sim::panics::check_logs(dir);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(status), "`{line}` printed:\n{text}");
    text
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is missing in:\n{text}");
}

/// Writes the release's report with the keys of `changes` replaced.
fn write_report(dir: &Path, name: &str, changes: Value) {
    let mut report: Value = serde_json::from_str(RELEASED).unwrap();
    report.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let path = dir.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, report.to_string()).unwrap();
}

/// Writes the report of a generator that ran for 1.5 s, with 100 entries of one latency in each interval.
fn write_generator(dir: &Path, name: &str, label: &str, latency_us: u64) {
    let histogram = |entries| {
        let mut histogram = LatencyHistogram::new();
        histogram.record_n(1000 * latency_us, entries);
        histogram
    };
    let second = |second| json!({ "second": second, "commits": 100, "errors": 0, "histogram": histogram(100) });
    let changes = json!({
        "label": label, "started_unix_seconds": START, "measured_seconds": 1.5, "commits": 200,
        "histogram": histogram(200), "timeline": [second(0), second(1)],
        "events": [{ "at_seconds": 1.0, "what": label, "kind": "election" }],
    });
    write_report(dir, name, changes);
}

fn read_json(path: &Path) -> Option<Value> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

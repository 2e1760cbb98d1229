//! The named results of one run.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// The names are those below, or those that `synod-bench upkeep` and [`crate::cluster`] give.
pub type Figures = BTreeMap<String, f64>;

/// Entries per second.
pub const RATE: &str = "entries_per_second";
/// Entries per second in the groups of `--class`.
pub const CLASS_RATE: &str = "class_entries_per_second";
pub const P50: &str = "p50_ms";
pub const P99: &str = "p99_ms";
/// In an open loop, the highest latency is the longest time without a commit.
pub const MAX: &str = "max_seconds";
/// Of all replicas together.
pub const CPU: &str = "cpu_us_per_entry";
/// By all replicas together.
pub const WRITTEN: &str = "written_bytes_per_entry";
pub const MEGABYTES: &str = "megabytes_per_second";
pub const ELECTIONS: &str = "elections";

pub fn named<'a>(figures: impl IntoIterator<Item = (&'a str, f64)>) -> Figures {
    figures.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Reads a report of `synod-bench` or of a harness.
pub fn from_report(json: &[u8]) -> Result<Figures> {
    let report: Value = serde_json::from_slice(json).context("the report is not JSON")?;
    let optional = |key| report.pointer(key).and_then(Value::as_f64);
    let number = |key| optional(key).with_context(|| format!("the report lacks {key}"));
    let commits = number("/commits")?;
    ensure!(0.0 < commits, "no entry was committed during the measurement");
    let figures = [
        (RATE, Some(number("/commits_per_second")?)),
        (P50, Some(number("/latency_us/p50")? / 1e3)),
        (P99, Some(number("/latency_us/p99")? / 1e3)),
        (MAX, optional("/latency_us/max").map(|us| us / 1e6)),
        (CPU, optional("/cpu_seconds").map(|seconds| seconds * 1e6 / commits)),
        (WRITTEN, optional("/written_bytes").map(|bytes| bytes / commits)),
        (MEGABYTES, optional("/megabytes_per_second")),
        (ELECTIONS, optional("/elections")),
        (CLASS_RATE, optional("/class_results/0/commits_per_second")),
    ];
    Ok(named(figures.into_iter().filter_map(|(name, value)| Some((name, value?)))))
}

/// Reads the report that `synod-bench` wrote to `dir`.
pub fn from_report_in(dir: &Path) -> Result<Figures> {
    from_report(&std::fs::read(dir.join("report.json")).context("the report is missing")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_becomes_figures() {
        let report = r#"{"commits": 10000, "commits_per_second": 5000, "cpu_seconds": 1.25,
            "latency_us": {"p50": 460, "p99": 1500}}"#;
        let expected = named([(RATE, 5000.0), (P50, 0.46), (P99, 1.5), (CPU, 125.0)]);
        assert_eq!(from_report(report.as_bytes()).unwrap(), expected);
        assert!(from_report(report.replace("460", "null").as_bytes()).is_err());
    }
}

//! The report of a run: JSON for programs, a table for people.
//!
//! Invariant: a number that was not measured is `None`: `null` in JSON, `-` in text. Keys never come and go.

mod findings;
mod hlog;
mod metric;
mod operations;
mod phases;
mod provenance;
mod text;
mod threshold;
mod time_series;
mod timeline;

pub use findings::{Finding, FindingKind};
pub use phases::{Phase, PhaseUs, PhasesUs};
pub use provenance::{Host, NodeSettings};
pub use threshold::{Threshold, ThresholdResult};
pub use timeline::{Second, StageResults};

pub(crate) use metric::{Metric, Statistic, Subject};
pub(crate) use operations::Operations;
pub(crate) use provenance::date;
pub(crate) use text::{account_line, event_lines, latency_rows, setting, stalls, verification_lines};

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::account::Account;
use crate::conditions::{Conditions, Durability};
use crate::histogram::LatencyHistogram;
use crate::load_results::LoadResults;
use crate::stalls::Stalls;
use crate::verify::Verdict;

/// The results and parameters of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Version of the bench and of the engine under it.
    pub version: String,
    /// How the bench was compiled: `release` or `debug`.
    #[serde(default)]
    pub build: Option<String>,
    /// The command line that repeats the run.
    pub command: String,
    /// The user's name for the run.
    #[serde(default)]
    pub label: Option<String>,
    /// Whether the run has no findings.
    #[serde(default)]
    pub passed: Option<bool>,
    /// The reasons why the run did not pass, the gravest first.
    #[serde(default)]
    pub findings: Vec<Finding>,
    /// The limits that the run must keep.
    #[serde(default)]
    pub thresholds: Vec<Threshold>,
    /// Whether it kept each of them.
    #[serde(default)]
    pub threshold_results: Vec<ThresholdResult>,
    /// When the measurement began, in RFC 3339.
    #[serde(default)]
    pub date: Option<String>,
    /// When the measurement began, in seconds since 1970.
    #[serde(default)]
    pub started_unix_seconds: Option<f64>,
    /// The run's parameters, as flat JSON keys.
    #[serde(flatten)]
    pub conditions: Conditions,
    /// The effective durability of an acknowledgement, given the directory's file system.
    pub durability: Durability,
    /// The host that ran the benchmark.
    pub machine: Host,
    /// The nodes' configs with `local`, and otherwise the releases and settings that they report.
    #[serde(default)]
    pub node_settings: NodeSettings,
    /// Seconds actually measured.
    pub measured_seconds: Option<f64>,
    /// Entries committed within the measured time, whenever they were due.
    pub commits: Option<u64>,
    /// Entries committed per second.
    pub commits_per_second: Option<f64>,
    /// Megabytes (10^6 bytes) of entries committed per second.
    pub megabytes_per_second: Option<f64>,
    /// The latency of the measurement's committed entries, however late they were, and the age of its unfinished ones.
    pub latency_us: LatencyUs,
    /// The times of all entries of the measurement: `latency_us`, and the waits of the failed and refused entries.
    #[serde(default)]
    pub all_due_us: LatencyUs,
    /// How the entries of the measurement ended; `None` if the load was lost before its end.
    #[serde(default)]
    pub account: Option<Account>,
    /// The commit latency, broken down by phase.
    pub phases_us: PhasesUs,
    /// The mean latency minus the means of the top-level phases, in microseconds. May be negative.
    #[serde(default)]
    pub other_us: Option<f64>,
    /// Proposals that were rejected, and so never took effect.
    pub refused: Option<u64>,
    /// The verification results for the whole run, including the warm-up, as flat keys.
    #[serde(flatten)]
    pub verification: Verification,
    /// Elections won during the measurement.
    pub elections: Option<u64>,
    /// CPU time of all replica processes during the measurement.
    pub cpu_seconds: Option<f64>,
    /// Bytes that all replica processes wrote to disk during the measurement; `None` if one was killed.
    #[serde(default)]
    pub written_bytes: Option<u64>,
    /// Scheduling stalls of the host during the measurement.
    pub stalls: Option<Stalls>,
    /// Memory of each replica process.
    pub memory: Vec<ReplicaMemory>,
    /// Throughput and latency for each second of the measurement.
    pub timeline: Vec<Second>,
    /// The results of each stage, if the load has any.
    #[serde(default)]
    pub stage_results: Vec<StageResults>,
    /// Events during the measurement that can explain a change in latency, in time order.
    pub events: Vec<Event>,
    /// The histogram behind `latency_us`.
    #[serde(default)]
    pub histogram: Option<LatencyHistogram>,
    /// The reports that `merge` combined into this one; empty for the report of a run.
    #[serde(default)]
    pub merged_from: Vec<String>,
    /// The findings of those reports that their sums could hide. They are part of `findings`.
    #[serde(default)]
    pub generators_findings: Vec<Finding>,
    /// Caveats about the results, beginning with the texts of `findings`.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The results of readers, and the limits of the load generator, as flat keys.
    #[serde(flatten)]
    pub load_results: LoadResults,
}

impl Report {
    /// A report in which nothing is measured yet.
    #[must_use]
    pub fn unmeasured(conditions: Conditions, durability: Durability, machine: Host, command: String) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            build: Some(provenance::BUILD.to_owned()),
            command,
            label: None,
            passed: None,
            findings: Vec::new(),
            thresholds: Vec::new(),
            threshold_results: Vec::new(),
            date: None,
            started_unix_seconds: None,
            node_settings: NodeSettings::new(),
            stage_results: Vec::new(),
            conditions,
            durability,
            machine,
            measured_seconds: None,
            commits: None,
            commits_per_second: None,
            megabytes_per_second: None,
            latency_us: LatencyUs::default(),
            all_due_us: LatencyUs::default(),
            account: None,
            phases_us: PhasesUs::default(),
            other_us: None,
            refused: None,
            verification: Verification::default(),
            elections: None,
            cpu_seconds: None,
            written_bytes: None,
            stalls: None,
            memory: Vec::new(),
            timeline: Vec::new(),
            events: Vec::new(),
            histogram: None,
            merged_from: Vec::new(),
            generators_findings: Vec::new(),
            notes: Vec::new(),
            load_results: LoadResults::default(),
        }
    }

    /// Sets the throughput from `commits` entries in `time`. The rates are `None` if `time` is zero.
    pub fn measured(&mut self, commits: u64, time: Duration) {
        let seconds = time.as_secs_f64();
        self.commits = Some(commits);
        self.measured_seconds = Some(round3(seconds));
        let rate = (0.0 < seconds).then(|| commits as f64 / seconds);
        self.commits_per_second = rate.map(round3);
        self.megabytes_per_second = rate.map(|rate| round3(rate * f64::from(self.conditions.payload) / 1e6));
    }

    /// Sets the histogram and its percentiles. `account` must be set before.
    pub(crate) fn set_latencies(&mut self, latencies: LatencyHistogram) {
        self.latency_us = LatencyUs::from(&latencies);
        self.histogram = Some(latencies);
        self.all_due_us = if self.account.is_some() { self.entries().all_due_us() } else { LatencyUs::default() };
    }

    /// Stores the verdict, and the figures that follow from others, for the readers of the JSON. The findings also lead
    /// `notes`, where programs that predate `findings` look for warnings.
    pub(crate) fn conclude(&mut self) {
        self.date = self.started_unix_seconds.and_then(date);
        self.other_us = self.unexplained_us();
        let of_reads = self.reads().map(|reads| (reads.per_second, reads.latency_us, reads.all_due_us()));
        if let Some((reads, (per_second, latency_us, all_due_us))) =
            self.load_results.readers.reads.as_mut().zip(of_reads)
        {
            reads.per_second = per_second;
            reads.latency_us = latency_us;
            reads.all_due_us = all_due_us;
        }
        self.stage_results = self.summarize_stages();
        self.threshold_results = self.check_thresholds();
        self.findings = self.judge();
        self.passed = Some(self.findings.is_empty());
        self.notes.splice(..0, self.findings.iter().map(|finding| finding.text.clone()));
    }

    /// A table for the terminal that ends with the paths of `files`.
    #[must_use]
    pub fn text(&self, files: &[&std::path::Path]) -> String {
        text::render(self, files)
    }
}

/// Latency in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct LatencyUs {
    /// The median.
    pub p50: Option<f64>,
    /// The 90th percentile.
    pub p90: Option<f64>,
    /// The 99th percentile.
    pub p99: Option<f64>,
    /// The 99.9th percentile.
    pub p999: Option<f64>,
    /// The 99.99th percentile.
    pub p9999: Option<f64>,
    /// The maximum.
    pub max: Option<f64>,
    /// The mean.
    pub mean: Option<f64>,
}

impl From<&LatencyHistogram> for LatencyUs {
    fn from(histogram: &LatencyHistogram) -> Self {
        let at = |quantile| histogram.quantile_us(quantile);
        Self {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            p9999: at(0.9999),
            max: histogram.max_us(),
            mean: histogram.mean_us(),
        }
    }
}

/// The results of verifying the replicas' logs; all `None` before verification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// Entries acknowledged.
    pub acked: Option<u64>,
    /// Entries of unknown outcome.
    pub unknown: Option<u64>,
    /// Entries of unknown outcome that took effect.
    pub unknown_applied: Option<u64>,
    /// Acknowledged entries that a replica lacks.
    pub lost: Option<u64>,
    /// Entries that took effect more than once.
    pub duplicated: Option<u64>,
    /// Entries applied after a later entry from the same producer.
    pub reordered: Option<u64>,
    /// Applied entries that were never proposed, or were rejected.
    pub alien: Option<u64>,
    /// Entries acknowledged twice.
    pub acked_twice: Option<u64>,
    /// Entries that could not be verified.
    pub untracked: Option<u64>,
    /// Whether all replicas have the same entries.
    pub replicas_agree: Option<bool>,
    /// Whether verification passed.
    pub clean: Option<bool>,
    /// Descriptions of the violations.
    pub violations: Vec<String>,
}

impl From<&Verdict> for Verification {
    fn from(verdict: &Verdict) -> Self {
        Self {
            acked: Some(verdict.acked),
            unknown: Some(verdict.unknown),
            unknown_applied: Some(verdict.unknown_applied),
            lost: Some(verdict.lost),
            duplicated: Some(verdict.duplicated),
            reordered: Some(verdict.reordered),
            alien: Some(verdict.alien),
            acked_twice: Some(verdict.acked_twice),
            untracked: Some(verdict.untracked),
            replicas_agree: Some(verdict.replicas_agree),
            clean: Some(verdict.is_clean()),
            violations: verdict.details.clone(),
        }
    }
}

/// Memory of a replica process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMemory {
    /// The node id.
    pub node: u64,
    /// Resident bytes at the end of the measurement.
    pub rss_bytes: Option<u64>,
    /// Highest number of resident bytes so far.
    pub rss_peak_bytes: Option<u64>,
}

/// The kind of an [`Event`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// A replica won an election.
    Election,
    /// A replica took a checkpoint.
    Checkpoint,
    /// The load generator's host paused.
    Pause,
    /// Any other event, such as the kill or restart of a node.
    #[default]
    #[serde(other)]
    Other,
}

impl EventKind {
    /// Whether a healthy run can have thousands of such events.
    pub(crate) const fn is_routine(self) -> bool {
        matches!(self, Self::Checkpoint | Self::Pause)
    }
}

/// An event during the measurement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Seconds since the measurement began.
    pub at_seconds: f64,
    /// A description of the event.
    pub what: String,
    /// The kind of event.
    #[serde(default)]
    pub kind: EventKind,
}

impl Event {
    /// How the description of the kill of `--kill-leader-after` begins.
    pub(crate) const KILLED: &str = "killed node";
}

pub(crate) fn round3(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

#[cfg(test)]
pub(crate) mod sample;
#[cfg(test)]
mod tests;

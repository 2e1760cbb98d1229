//! The verdict on a run: the reasons why its figures do not describe the workload that was asked for.
//!
//! Invariant: the terminal, the page, the JSON, `sweep` and `compare` all take the verdict from [`Report::judge`].

use serde::{Deserialize, Serialize};

use super::Report;
use crate::account::Account;
use crate::conditions::Load;
use crate::format::{decimal, plural, thousands};
use crate::histogram::LatencyHistogram;

/// The share of an open loop's due entries that must be committed within the measured time.
const ACHIEVED_MIN: f64 = 0.97;

/// A reason why a run does not pass.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The kind, for programs.
    pub kind: FindingKind,
    /// The description, for people.
    pub text: String,
}

/// The kind of a [`Finding`], from the gravest to the mildest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    /// Verification found violations.
    Violation,
    /// The run ended early or with an error, was not verified, or has figures that cannot be right.
    Failed,
    /// Too few entries were committed within the measured time.
    RateMissed,
    /// Operations had not ended when the wait after the measured time did.
    Unfinished,
    /// Operations failed or were refused.
    Errors,
    /// A kind of a later release.
    #[serde(other)]
    Other,
}

/// The heading above a run's findings; `None` if there are none.
pub(crate) fn heading(findings: &[Finding]) -> Option<&'static str> {
    let has_failed = findings.first()?.kind <= FindingKind::Failed;
    Some(if has_failed { "THE RUN FAILED" } else { "THE RUN MISSED ITS WORKLOAD" })
}

impl Report {
    /// The findings, the gravest first. A run without any has passed.
    #[must_use]
    pub fn judge(&self) -> Vec<Finding> {
        let mut found = Findings(self.generators_findings.clone());
        found.check_run(self);
        found.check_entries(self);
        let readers = &self.load_results.readers;
        if let Some(reads) = &readers.reads {
            match &reads.account {
                Some(account) => found.check_account(account, "reads"),
                None => found.check_errors(reads.failed, "reads"),
            }
            found.check_range(&reads.latencies, "reads");
        }
        if let Some(tailers) = &readers.tailers {
            if 0 < tailers.unfinished {
                let deliveries = thousands(tailers.unfinished);
                found
                    .add(FindingKind::Unfinished, format!("{deliveries} deliveries to tailing readers are unfinished"));
            }
            if 0 < tailers.trimmed {
                let deliveries = thousands(tailers.trimmed);
                let text = format!(
                    "{deliveries} deliveries to tailing readers never happened: the entries were trimmed first"
                );
                found.add(FindingKind::Unfinished, text);
            }
            found.check_range(&tailers.latencies, "deliveries to tailing readers");
        }
        for results in &self.load_results.class_results {
            let noun = format!("entries of the class {}", results.class);
            let Some((account, commits)) = results.account.as_ref().zip(results.commits) else {
                found.check_errors(results.errors, &noun);
                continue;
            };
            if commits == 0 {
                found.add(FindingKind::RateMissed, format!("no {noun} were committed in the measured time"));
            } else if let Load::Open { .. } = results.class.load {
                found.check_rate(commits, account.due, &noun);
            }
            found.check_account(account, &noun);
        }
        found.0.sort_by_key(|finding| finding.kind);
        found.0
    }

    /// Stores the verdict for the readers of the JSON. The findings also lead `notes`, where programs that predate
    /// `findings` look for warnings.
    pub(crate) fn conclude(&mut self) {
        self.other_us = self.unexplained_us();
        self.findings = self.judge();
        self.passed = Some(self.findings.is_empty());
        self.notes.splice(..0, self.findings.iter().map(|finding| finding.text.clone()));
    }

    /// The notes that are not findings.
    pub(crate) fn other_notes(&self) -> &[String] {
        self.notes.get(self.findings.len()..).unwrap_or_default()
    }
}

fn is_missed(achieved: u64, wanted: u64) -> bool {
    // However few entries are wanted, the last one may be in flight at the end.
    achieved.saturating_add(1) < wanted && (achieved as f64) < ACHIEVED_MIN * wanted as f64
}

struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, kind: FindingKind, text: impl Into<String>) {
        self.0.push(Finding { kind, text: text.into() });
    }

    fn check_run(&mut self, report: &Report) {
        let load = &report.load_results;
        if let Some(error) = &load.error {
            self.add(FindingKind::Failed, format!("the run ended with an error: {error}"));
        }
        if let Some(reason) = &load.partial {
            self.add(FindingKind::Failed, format!("the run is partial: {reason}"));
        }
        match report.verification.clean {
            Some(false) => self.add(FindingKind::Violation, "the run failed verification"),
            None if load.partial.is_none() => self.add(FindingKind::Failed, "the run was not verified"),
            None | Some(true) => {}
        }
    }

    fn check_entries(&mut self, report: &Report) {
        let commits = report.commits.unwrap_or(0);
        if commits == 0 {
            self.add(FindingKind::RateMissed, "the run committed nothing in the measured time");
        } else if let Some(rate) = report.conditions.rate() {
            let at_rate = rate as f64 * report.measured_seconds.unwrap_or(0.0);
            // Random arrivals scatter by the square root of their number.
            let expected = (at_rate - 3.0 * at_rate.sqrt()) as u64;
            // A report of an earlier release has no account.
            let due = report.account.as_ref().map_or(expected, |account| account.due);
            self.check_rate(commits, due, "entries");
            // The time of a merged report is longer than that of each generator.
            if report.merged_from.is_empty() && is_missed(due, expected) {
                let (due, at_rate) = (thousands(due), decimal(at_rate, 0));
                let text = format!(
                    "only {due} of the rate's {at_rate} entries were due: measure whole periods of --burst-every"
                );
                self.add(FindingKind::RateMissed, text);
            }
        }
        if let Some(latencies) = &report.histogram {
            self.check_range(latencies, "entries");
        }
        let Some(account) = &report.account else {
            let errors = report.timeline.iter().map(|second| second.errors).fold(0, u64::saturating_add);
            return self.check_errors(errors.max(report.refused.unwrap_or(0)), "entries");
        };
        self.check_account(account, "entries");
        let (timed, expected) =
            (report.histogram.as_ref().map_or(0, LatencyHistogram::count), account.ended() - account.errors());
        if timed != expected {
            let (timed, expected) = (thousands(timed), thousands(expected));
            self.add(FindingKind::Failed, format!("the histogram has {timed} of the account's {expected} latencies"));
        }
    }

    fn check_rate(&mut self, commits: u64, due: u64, noun: &str) {
        if is_missed(commits, due) {
            let percent = (100.0 * commits as f64 / due as f64).floor();
            let (commits, due) = (thousands(commits), thousands(due));
            let text = format!("achieved {percent}% of the rate: {commits} commits in the time for {due} {noun}");
            self.add(FindingKind::RateMissed, text);
        }
    }

    fn check_account(&mut self, account: &Account, noun: &str) {
        let due = thousands(account.due);
        if account.due != account.ended() {
            let ended = thousands(account.ended());
            self.add(
                FindingKind::Failed,
                format!("the account does not add up: {due} {noun} were due, and {ended} ended"),
            );
        }
        if 0 < account.unfinished {
            let unfinished = thousands(account.unfinished);
            let text =
                format!("{unfinished} of {due} {noun} were unfinished when the wait ended, and count with their age");
            self.add(FindingKind::Unfinished, text);
        }
        if 0 < account.errors() {
            let (failed, refused) = (thousands(account.failed), thousands(account.refused));
            let longest = decimal(account.error_wait_us.max.map(|us| us / 1e3), 1);
            let text = format!("{failed} of {due} {noun} failed and {refused} were refused, after up to {longest} ms");
            self.add(FindingKind::Errors, text);
        }
        self.check_range(&account.error_waits, &format!("failed or refused {noun}"));
    }

    /// For results without an account.
    fn check_errors(&mut self, errors: u64, noun: &str) {
        if 0 < errors {
            self.add(FindingKind::Errors, format!("{} among the {noun}", plural(errors, "error")));
        }
    }

    fn check_range(&mut self, latencies: &LatencyHistogram, noun: &str) {
        if 0 < latencies.saturated() {
            let (count, end) = (thousands(latencies.saturated()), decimal(latencies.max_us().map(|us| us / 1e6), 0));
            let text = format!("{count} {noun} waited beyond the histogram's range, and count as only {end} s");
            self.add(FindingKind::Failed, text);
        }
    }
}

#[cfg(test)]
mod tests;

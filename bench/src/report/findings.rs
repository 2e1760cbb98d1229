//! The verdict on a run: the reasons why its figures do not describe the workload that was asked for.
//!
//! Invariant: the terminal, the page, the JSON, `sweep` and `compare` all take the verdict from [`Report::judge`].

use serde::{Deserialize, Serialize};

use super::timeline::sum;
use super::{Event, Report};
use crate::account::Account;
use crate::conditions::Load;
use crate::format::{decimal, duration, plural, thousands};
use crate::histogram::LatencyHistogram;
use crate::load_results::NodeState;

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
    /// The run ended early or with an error, lost a node, was not verified, or has figures that cannot be right.
    Failed,
    /// Too few entries were committed within the measured time.
    RateMissed,
    /// Operations had not ended when the wait after the measured time did.
    Unfinished,
    /// Operations failed or were refused, beyond any error budget.
    Errors,
    /// A node did not respond for seconds, and then continued.
    NodeHung,
    /// A threshold was missed.
    Threshold,
    /// A kind of a later release.
    #[serde(other)]
    Other,
}

impl Report {
    /// The findings, the gravest first. A run without any has passed.
    #[must_use]
    pub fn judge(&self) -> Vec<Finding> {
        let thresholds = self.check_thresholds();
        let budgets = || thresholds.iter().filter(|result| result.threshold.is_budget());
        let allows_errors = budgets().next().is_some() && budgets().all(|budget| budget.met);
        let mut found = Findings { all: self.generators_findings.clone(), allows_errors };
        for missed in thresholds.iter().filter(|result| !result.met) {
            found.add(FindingKind::Threshold, missed.to_string());
        }
        found.check_run(self);
        found.check_failover(self);
        found.check_nodes(self);
        found.check_entries(self);
        found.check_stages(self);
        let readers = &self.load_results.readers;
        if let Some(reads) = &readers.reads {
            match &reads.account {
                Some(account) => found.check_account(account, "reads"),
                None => found.check_errors(reads.failed, "reads"),
            }
            if let Some((account, answered)) = reads.account.as_ref().zip(reads.answered)
                && self.conditions.rate().is_some()
            {
                found.check_rate(answered, account.errors(), account.due, "reads");
            }
            if reads.account.as_ref().is_some_and(|account| account.due == 0) {
                found.add(FindingKind::RateMissed, "no read was due in the measured time");
            }
            found.check_range(&reads.latencies, "reads");
        }
        if self.conditions.workload.catch_up.is_some() && readers.catch_up.as_ref().is_none_or(|of| of.entries == 0) {
            found.add(FindingKind::Unfinished, "the catch-up readers have read nothing: lower --catch-up-lag");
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
                found.check_rate(commits, account.errors(), account.due, &noun);
            }
            found.check_account(account, &noun);
        }
        found.all.sort_by_key(|finding| finding.kind);
        found.all
    }

    /// Why the command exits with status 1, if it does. A run without thresholds only measures, and may miss its workload.
    /// With thresholds or `--failover` it is a gate, and must pass.
    pub(crate) fn failure(&self) -> Option<Finding> {
        let gravest = self.judge().into_iter().next();
        gravest.filter(|finding| finding.kind <= FindingKind::Failed || self.is_gate())
    }

    fn is_gate(&self) -> bool {
        !self.thresholds.is_empty() || self.load_results.failover
    }

    /// A heading, the findings, and the thresholds that were met. Empty if there is nothing to say.
    pub(crate) fn verdict_lines(&self) -> Vec<String> {
        let findings = self.judge();
        let heading = if self.failure().is_some() {
            "THE RUN FAILED"
        } else if !findings.is_empty() {
            "THE RUN MISSED ITS WORKLOAD"
        } else if self.is_gate() {
            "THE RUN PASSED"
        } else {
            return Vec::new();
        };
        let met = self.check_thresholds().into_iter().filter(|result| result.met).map(|result| result.to_string());
        [heading.to_owned()].into_iter().chain(findings.into_iter().map(|finding| finding.text)).chain(met).collect()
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

/// The fewest entries that a schedule with this mean makes due: random arrivals scatter by the square root of their number.
fn fewest_due(mean: f64) -> u64 {
    (mean - 3.0 * mean.sqrt()) as u64
}

struct Findings {
    all: Vec<Finding>,
    /// Whether the run has an error budget, and kept it.
    allows_errors: bool,
}

impl Findings {
    fn add(&mut self, kind: FindingKind, text: impl Into<String>) {
        self.all.push(Finding { kind, text: text.into() });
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

    /// A test of failover shows nothing unless a leader's failure hit the load, and the load went on after it.
    fn check_failover(&mut self, report: &Report) {
        let since = |at: f64| report.timeline.iter().filter(move |second| at < f64::from(second.second + 1));
        // A poll finds a failure some time after it.
        let around = |at: f64| at - 0.5..at + 1.0;
        let has_waited = |at| report.entries().outages().iter().any(|outage| 0.0 < outage.seconds_within(&around(at)));
        let has_errors =
            |at| since(around(at).start).any(|second| f64::from(second.second) < around(at).end && 0 < second.errors);
        let was_outlasted = |at| since(at).skip(1).any(|later| 0 < later.commits);
        // A busy host may kill much later than planned.
        let kill = report.events.iter().find(|event| event.what.starts_with(Event::KILLED)).map(|kill| kill.at_seconds);
        if report.conditions.kill_leader_after.is_some()
            && !kill.is_some_and(|at| (has_waited(at) || has_errors(at)) && was_outlasted(at))
        {
            let text =
                "the failover was not measured: kill the leader while entries are due, and a second before the end";
            self.add(FindingKind::Unfinished, text);
        }
        // Each generator has judged its own.
        if !report.load_results.failover || !report.merged_from.is_empty() {
            return;
        }
        // A planned handover may refuse or delay entries, but none fails.
        let has_failed_entries = report.account.as_ref().is_none_or(|account| 0 < account.failed);
        let why = match report.load_results.leader_failed_at_seconds {
            None => "no node failed while it led a group of the run. Kill one with SIGKILL, or freeze it for over 3 s",
            Some(0.0) => "the leader failed before the measured time",
            Some(at) if !was_outlasted(at) => {
                "nothing was committed a second after the leader failed. Make a longer run"
            }
            Some(at) if !(has_failed_entries && has_errors(at)) => {
                "the leader lost no entry in flight. Use SIGKILL, since it hands over after SIGTERM, or raise the rate"
            }
            Some(_) => return,
        };
        self.add(FindingKind::Unfinished, format!("the failover was not measured: {why}"));
    }

    fn check_nodes(&mut self, report: &Report) {
        let load = &report.load_results;
        if !load.has_unexpected_faults() {
            return;
        }
        let advice = match report.conditions.cluster {
            Some(_) => format!("; to accept all such nodes of this run, add --allow-down {}", load.node_faults.len()),
            None => String::new(),
        };
        for fault in &load.node_faults {
            let kind = if fault.state == NodeState::Down { FindingKind::Failed } else { FindingKind::NodeHung };
            self.add(kind, format!("{}{advice}", fault.what));
        }
    }

    /// A later stage can make up for the commits that an earlier one lacks, so the sums do not tell.
    fn check_stages(&mut self, report: &Report) {
        // The generators' seconds do not coincide, and each has its own findings.
        if !report.merged_from.is_empty() {
            return;
        }
        for (number, (stage, seconds)) in (1..).zip(report.stage_timelines()) {
            let commits = sum(seconds, |second| second.commits);
            if is_missed(self.served(commits, sum(seconds, |second| second.errors)), fewest_due(stage.entries())) {
                let (commits, due) = (thousands(commits), decimal(stage.entries(), 0));
                let text = format!(
                    "stage {number} ({stage}) missed its rate: {commits} commits in the time for {due} entries"
                );
                self.add(FindingKind::RateMissed, text);
            }
        }
    }

    fn check_entries(&mut self, report: &Report) {
        let commits = report.commits.unwrap_or(0);
        if commits == 0 {
            self.add(FindingKind::RateMissed, "the run committed nothing in the measured time");
        } else if let Some(rate) = report.conditions.rate() {
            let at_rate = rate as f64 * report.measured_seconds.unwrap_or(0.0);
            let expected = fewest_due(at_rate);
            // A report of an earlier release has no account.
            let due = report.account.as_ref().map_or(expected, |account| account.due);
            self.check_rate(commits, report.account.as_ref().map_or(0, Account::errors), due, "entries");
            // The time of a merged report is longer than that of each generator.
            if report.merged_from.is_empty() && report.conditions.workload.stages.is_empty() && is_missed(due, expected)
            {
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
            let errors = sum(&report.timeline, |second| second.errors);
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

    /// Errors within the budget do not count against the rate.
    const fn served(&self, successes: u64, errors: u64) -> u64 {
        if self.allows_errors { successes.saturating_add(errors) } else { successes }
    }

    fn check_rate(&mut self, commits: u64, errors: u64, due: u64, noun: &str) {
        if is_missed(self.served(commits, errors), due) {
            let percent = (100.0 * commits as f64 / due as f64).floor();
            let (commits, due) = (thousands(commits), thousands(due));
            let text = format!("achieved {percent}% of the rate: {commits} succeeded in the time for {due} {noun}");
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
        if 0 < account.errors() && !self.allows_errors {
            let (failed, refused) = (thousands(account.failed), thousands(account.refused));
            let longest = duration(account.error_wait_us.max);
            let text = format!("{failed} of {due} {noun} failed and {refused} were refused, after up to {longest}");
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

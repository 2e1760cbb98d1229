//! The results of a sweep, as they are written to JSON, and the rules by which a step counts.

use std::path::PathBuf;

use serde::Serialize;

use crate::conditions::Conditions;
use crate::format::duration;
use crate::report::{FindingKind, LatencyUs, Report};

#[derive(Debug, Serialize)]
pub(super) struct Sweep {
    pub(super) version: &'static str,
    pub(super) command: String,
    pub(super) p99_limit_us: Option<f64>,
    /// False while steps remain, and so also after an interruption.
    pub(super) complete: bool,
    pub(super) curves: Vec<Curve>,
    /// The first step's description of the workload and the host.
    #[serde(skip)]
    pub(super) setting: Vec<String>,
}

/// The steps with one combination of payload, groups and shards.
#[derive(Debug, Default, Serialize)]
pub(super) struct Curve {
    pub(super) name: String,
    /// The parameters of the first step.
    pub(super) conditions: Option<Conditions>,
    /// The highest rate that counts.
    pub(super) best_rate: Option<u64>,
    /// In the order in which they ran.
    pub(super) steps: Vec<Step>,
}

/// One run.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    pub(super) step: usize,
    /// `None` in a closed loop.
    pub(super) rate: Option<u64>,
    pub(super) commits_per_second: Option<f64>,
    pub(super) megabytes_per_second: Option<f64>,
    /// Of all due entries.
    pub(super) latency_us: LatencyUs,
    pub(super) verdict: Verdict,
    /// Why the step does not count.
    pub(super) reason: Option<String>,
    /// The run's own report.
    pub(super) report: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Counts,
    P99Missed,
    ThresholdMissed,
    NodeHung,
    RateNotAchieved,
    Rejections,
    GeneratorLimit,
    Violation,
    Failed,
}

impl Verdict {
    pub(super) const fn is_failure(self) -> bool {
        matches!(self, Self::Violation | Self::Failed)
    }
}

/// The step with the highest rate that counts.
pub(super) fn best(steps: &[Step]) -> Option<&Step> {
    steps.iter().filter(|step| step.verdict == Verdict::Counts).max_by_key(|step| step.rate)
}

impl Step {
    pub(super) fn failed(step: usize, rate: Option<u64>, reason: String) -> Self {
        Self {
            step,
            rate,
            commits_per_second: None,
            megabytes_per_second: None,
            latency_us: LatencyUs::default(),
            verdict: Verdict::Failed,
            reason: Some(reason),
            report: None,
        }
    }

    pub(super) fn measured(step: usize, report: &Report, path: PathBuf, p99_limit_us: Option<f64>) -> Self {
        let objections = objections(report, p99_limit_us);
        let reasons: Vec<_> = objections.iter().map(|(_, reason)| reason.as_str()).collect();
        Self {
            step,
            rate: report.conditions.rate(),
            commits_per_second: report.commits_per_second,
            megabytes_per_second: report.megabytes_per_second,
            latency_us: report.entries().all_due_us(),
            verdict: objections.first().map_or(Verdict::Counts, |(verdict, _)| *verdict),
            reason: (!reasons.is_empty()).then(|| reasons.join("; ")),
            report: Some(path),
        }
    }
}

/// All reasons why a run does not count, the gravest first.
fn objections(report: &Report, p99_limit_us: Option<f64>) -> Vec<(Verdict, String)> {
    let mut found = Vec::new();
    for finding in report.judge() {
        let verdict = match finding.kind {
            FindingKind::Violation => Verdict::Violation,
            FindingKind::Failed | FindingKind::Other => Verdict::Failed,
            FindingKind::RateMissed | FindingKind::Unfinished => Verdict::RateNotAchieved,
            FindingKind::Errors => Verdict::Rejections,
            FindingKind::NodeHung => Verdict::NodeHung,
            FindingKind::Threshold => Verdict::ThresholdMissed,
        };
        found.push((verdict, finding.text));
    }
    found.extend(report.load_results.generator_limit.iter().map(|why| (Verdict::GeneratorLimit, why.clone())));
    if let Some((_, limit)) = report.entries().all_due_us().p99.zip(p99_limit_us).filter(|(p99, limit)| limit < p99) {
        found.push((Verdict::P99Missed, format!("p99 above {}", duration(limit))));
    }
    found
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::conditions::Load;
    use crate::report::sample;

    fn judge(change: impl FnOnce(&mut Report)) -> (Verdict, String) {
        let mut report = sample::full();
        report.conditions.load = Load::Open { rate: 10_000 };
        report.conditions.kill_leader_after = None;
        report.measured(99_000, Duration::from_secs(10));
        (report.refused, report.timeline[6].errors, report.latency_us.p99) = (Some(0), 0, Some(1000.0));
        change(&mut report);
        let step = Step::measured(1, &report, PathBuf::new(), Some(1000.0));
        (step.verdict, step.reason.unwrap_or_default())
    }

    #[test]
    fn a_step_counts_only_without_any_objection() {
        assert_eq!(judge(|_| ()), (Verdict::Counts, String::new()));
        for ((verdict, reason), expected, part) in [
            (judge(|run| run.latency_us.p99 = Some(1001.0)), Verdict::P99Missed, "p99 above 1.00 ms"),
            (judge(|run| run.thresholds = vec!["p99 < 1ms".parse().unwrap()]), Verdict::ThresholdMissed, "missed: p99"),
            (judge(|run| run.commits = Some(90_000)), Verdict::RateNotAchieved, "achieved 90%"),
            (judge(|run| run.refused = Some(1)), Verdict::Rejections, "1 error among"),
            (judge(|run| run.timeline[2].errors = 2), Verdict::Rejections, "2 errors"),
            (judge(|run| run.load_results.generator_limit = Some("CPU".into())), Verdict::GeneratorLimit, "CPU"),
            (judge(|run| run.load_results.partial = Some("signal".into())), Verdict::Failed, "partial: signal"),
            (judge(|run| run.verification.clean = None), Verdict::Failed, "not verified"),
            (
                judge(|run| (run.verification.clean, run.refused) = (Some(false), Some(1))),
                Verdict::Violation,
                "; 1 error",
            ),
        ] {
            assert!(verdict == expected && reason.contains(part), "{verdict:?}: {reason}");
        }
    }
}

//! The verdict of `--fail-if-worse`.
//!
//! Invariant: the gate passes only if sound runs show that every metric is within the limit. Doubt does not pass.

use super::sides::{Side, Sides};
use super::statistics::Change;
use crate::analysis::Error;
use crate::format::{decimal, plural, printable};
use crate::report::{Metric, Subject};

/// Two runs can agree by chance, and say next to nothing about the noise.
const RUNS_MIN: usize = 3;

/// From the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Grade {
    Passed,
    Undecided,
    Regression,
    /// The runs are no basis for a verdict.
    Unsound,
}

pub(super) struct Gate {
    /// In percent.
    limit: f64,
    baseline: String,
    lines: Vec<(Grade, String)>,
    /// Why the verdict may be for the wrong baseline.
    unnamed: Option<String>,
}

impl Gate {
    /// Without `metrics`, it checks the default ones.
    pub(super) fn judge(sides: &Sides, limit: f64, metrics: &[Metric]) -> Result<Self, Error> {
        let (baseline, others) = sides.all.split_first().expect("there are two sides");
        let mut gate = Self { limit, baseline: baseline.name.clone(), lines: Vec::new(), unnamed: None };
        // A baseline counts too: against one that stalled, any regression would pass.
        for side in &sides.all {
            gate.check_runs(side);
        }
        if gate.has_passed() {
            for side in others {
                gate.check_side(baseline, side, metrics)?;
            }
        }
        if !sides.is_baseline_named {
            let mut reversed = Self { limit, baseline: String::new(), lines: Vec::new(), unnamed: None };
            if let (true, [other]) = (gate.has_passed(), others) {
                reversed.check_side(other, baseline, metrics)?;
            }
            // A pass stands only if it holds whichever side is meant.
            if reversed.lines.is_empty() || !reversed.has_passed() {
                let names = Vec::from_iter(sides.all.iter().map(|side| side.name.as_str())).join(", ");
                gate.unnamed = Some(format!("no baseline is named: add --baseline with one of {names}"));
            }
        }
        Ok(gate)
    }

    fn check_runs(&mut self, side: &Side) {
        self.lines.extend(side.findings().into_iter().map(|finding| (Grade::Unsound, finding)));
        for run in side.runs.iter().filter(|run| run.report.conditions.window().is_some()) {
            // Such a run has the generator's throughput, whatever became of the cluster's.
            if let Some(why) = &run.report.load_results.generator_limit {
                self.lines.push((Grade::Unsound, format!("{}: {}", run.name(), printable(why))));
            }
        }
    }

    fn check_side(&mut self, baseline: &Side, side: &Side, metrics: &[Metric]) -> Result<(), Error> {
        if let Some(run) = side.runs.iter().find(|run| baseline.runs.iter().any(|other| other.report == run.report)) {
            self.lines.push((Grade::Unsound, format!("{} is also a run of the baseline", run.name())));
        }
        let has_enough_runs = RUNS_MIN <= baseline.runs.len().min(side.runs.len());
        if !has_enough_runs {
            let [first, second] =
                [baseline, side].map(|side| format!("{} has {}", side.name, plural(side.runs.len() as u64, "run")));
            self.lines
                .push((Grade::Undecided, format!("{first} and {second}: at least {RUNS_MIN} runs a side are needed")));
        }
        // A run that fails early may leave no report.
        if has_enough_runs && baseline.runs.len() != side.runs.len() {
            let [first, second] = [baseline, side].map(|side| format!("{} has {}", side.name, side.runs.len()));
            let text = format!("{first} runs and {second}: one may have failed. Give each side as many runs");
            self.lines.push((Grade::Unsound, text));
        }
        let metrics = if metrics.is_empty() { &default_metrics(baseline) } else { metrics };
        let workload = &baseline.runs[0].report;
        let metrics = Vec::from_iter(metrics.iter().flat_map(|metric| metric.for_each_class(workload)));
        if metrics.iter().all(|metric| metric.is_fixed_by(&workload.conditions)) {
            return Err(Error::Usage(
                "at a fixed rate, a slower build has the same throughput: add p50 to --metrics".into(),
            ));
        }
        for metric in metrics {
            if metric.is_rate() && 100.0 <= self.limit {
                return Err(Error::Usage(format!("{metric} cannot get 100% worse: half of it is --fail-if-worse 50")));
            }
            let change = side.change_from(baseline, metric).ok_or_else(|| {
                let lacking = if side.repeats(metric).is_none() { side } else { baseline };
                Error::Usage(format!("--fail-if-worse cannot check {metric}: {} did not measure it", lacking.name))
            })?;
            let mut text = format!("{}: {metric} is {}", side.name, better_or_worse(loss(metric, change.percent())));
            let mut grade = Grade::Undecided;
            if let Some((low, high)) = change.interval().filter(|_| has_enough_runs) {
                let [least, most] = if metric.is_rate() { [-high, -low] } else { [low, high] };
                text += &format!(" (from {} to {})", better_or_worse(least), better_or_worse(most));
                if most <= self.limit {
                    grade = Grade::Passed;
                } else if self.limit < least {
                    grade = Grade::Regression;
                } else {
                    text += &self.advice(metric, &change);
                }
            }
            self.lines.push((grade, text));
        }
        Ok(())
    }

    fn advice(&self, metric: Metric, change: &Change) -> String {
        match change.runs_to_tell_from(loss(metric, self.limit)) {
            Some(runs) => format!(": about {runs} runs a side are needed to tell"),
            None => ": too close to the limit for its noise; make longer runs, or choose another limit".to_owned(),
        }
    }

    fn grade(&self) -> Grade {
        match self.lines.iter().map(|(grade, _)| *grade).max().unwrap_or(Grade::Passed) {
            Grade::Passed if self.unnamed.is_some() => Grade::Unsound,
            grade => grade,
        }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.grade() == Grade::Passed
    }

    pub(super) fn mentions(&self, text: &str) -> bool {
        self.lines.iter().any(|(_, line)| line == text)
    }

    /// The summary, and then a line for each check.
    pub(super) fn lines(&self) -> Vec<String> {
        let Self { limit, baseline, .. } = self;
        let summary = match self.grade() {
            Grade::Passed => format!("passed: no checked metric is more than {limit}% worse than in {baseline}"),
            Grade::Undecided => {
                format!("FAILED, undecided: too few runs to tell whether a metric is more than {limit}% worse")
            }
            Grade::Regression => format!("FAILED, regression: a metric is more than {limit}% worse than in {baseline}"),
            Grade::Unsound => "FAILED: these runs are no basis for a verdict".to_owned(),
        };
        let line = |(grade, text): &(Grade, String)| match grade {
            Grade::Passed => format!("within the limit: {text}"),
            Grade::Undecided => format!("undecided: {text}"),
            Grade::Regression => format!("regression: {text}"),
            Grade::Unsound => text.clone(),
        };
        // The end of a job's log is what people read.
        let mut lines = Vec::from_iter(&self.lines);
        lines.sort_by_key(|(grade, _)| *grade);
        [summary].into_iter().chain(lines.into_iter().map(line)).chain(self.unnamed.clone()).collect()
    }
}

/// The rate of reads is left out: the workload ties it to that of entries.
fn default_metrics(baseline: &Side) -> Vec<Metric> {
    let is_measured = |subject: &Subject| baseline.repeats(Metric::percentile(*subject, 50.0)).is_some();
    let others = [Subject::Reads, Subject::Tailers, Subject::Classes].into_iter().filter(is_measured);
    let subjects = [Subject::Entries].into_iter().chain(others);
    let latencies = subjects.flat_map(|subject| [50.0, 99.0].map(|percent| Metric::percentile(subject, percent)));
    let of_classes = is_measured(&Subject::Classes).then_some(Metric::ClassThroughput(None));
    [Metric::Throughput].into_iter().chain(of_classes).chain(latencies).collect()
}

/// By how many percent a change is for the worse; negative for an improvement. It is its own inverse.
pub(super) fn loss(metric: Metric, percent: f64) -> f64 {
    if metric.is_rate() { -percent } else { percent }
}

fn better_or_worse(loss: f64) -> String {
    format!("{}% {}", decimal(loss.abs(), 1), if loss < 0.0 { "better" } else { "worse" })
}

//! `synod-bench compare`: judges each side against the first, and can fail a CI job.

mod output;
mod sides;
mod statistics;

use std::path::PathBuf;
use std::process::ExitCode;

use self::sides::Side;
use self::statistics::{Change, Repeats};
use super::{Error, differences, input};
use crate::format::{decimal, printable};
use crate::output::print;
use crate::report::{Phase, Report};

pub(super) const HELP: &str = "\
Examples:
  synod-bench compare before.json after.json
      one run against another
  synod-bench compare main/ branch/ --fail-if-worse 10
      the runs in one directory against those in another, for CI
  synod-bench compare plain.json tls.json --vary tls
      two workloads that differ on purpose

Repeats:
  The reports in one directory are repeats, and so are files with the same
  --label. Give three or more for each side. A change is `noise` if its 95%
  confidence interval includes zero; with one run on each side, noise cannot
  be told from a change.

The exit status is 1 if --fail-if-worse found a regression, or a run on any side that did not pass: one that failed, was not \
verified, missed its rate, or had errors or unfinished entries. It is 2 if the reports cannot be read or compared.";

/// The flags of `synod-bench compare`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// JSON reports, or directories of repeated runs; the first is the baseline
    #[arg(value_name = "REPORT", required = true)]
    reports: Vec<PathBuf>,
    /// Parameters that differ on purpose, such as `tls,shards`, or `all`
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    vary: Vec<String>,
    /// Exit with status 1 if a metric is worse than the baseline by more than this, and the change is not noise
    #[arg(long, value_name = "PERCENT", value_parser = percent, allow_negative_numbers = true)]
    fail_if_worse: Option<f64>,
    /// The metrics that --fail-if-worse checks
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "throughput,p50,p99")]
    #[arg(requires = "fail_if_worse")]
    metrics: Vec<Metric>,
    /// Where to write the page
    #[arg(long, value_name = "FILE", default_value = "compare.html")]
    html: PathBuf,
}

fn percent(text: &str) -> Result<f64, &'static str> {
    let number = text.trim_end_matches('%').trim().parse().ok();
    number.filter(|number| (0.0..f64::INFINITY).contains(number)).ok_or("give a percentage such as 5 or 2.5%")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Metric {
    Throughput,
    P50,
    P90,
    P99,
    #[value(name = "p99.9", alias = "p999")]
    P999,
    #[value(name = "p99.99", alias = "p9999")]
    P9999,
    Max,
    Mean,
    Cpu,
    ReadP99,
    TailerP99,
    #[value(skip)]
    Phase(Phase),
}

impl Metric {
    fn all() -> impl Iterator<Item = Self> {
        <Self as clap::ValueEnum>::value_variants().iter().copied().chain(Phase::ALL.map(Self::Phase))
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Throughput => "commits/s",
            Self::P50 => "p50",
            Self::P90 => "p90",
            Self::P99 => "p99",
            Self::P999 => "p99.9",
            Self::P9999 => "p99.99",
            Self::Max => "max",
            Self::Mean => "mean",
            Self::Cpu => "CPU/entry",
            Self::ReadP99 => "read p99",
            Self::TailerP99 => "tailer p99",
            Self::Phase(phase) => phase.name(),
        }
    }

    /// In microseconds, except for the throughput.
    fn value(self, report: &Report) -> Option<f64> {
        let (latency, readers) = (&report.latency_us, &report.load_results.readers);
        match self {
            Self::Throughput => report.commits_per_second,
            Self::P50 => latency.p50,
            Self::P90 => latency.p90,
            Self::P99 => latency.p99,
            Self::P999 => latency.p999,
            Self::P9999 => latency.p9999,
            Self::Max => latency.max,
            Self::Mean => latency.mean,
            Self::Cpu => Some(1e6 * report.cpu_seconds? / report.commits.filter(|commits| 0 < *commits)? as f64),
            Self::ReadP99 => readers.reads.as_ref()?.latencies.quantile_us(0.99),
            Self::TailerP99 => readers.tailers.as_ref()?.latencies.quantile_us(0.99),
            Self::Phase(phase) => report.phases_us[phase].mean,
        }
    }

    fn repeats(self, side: &Side) -> Option<Repeats> {
        Repeats::new(side.runs.iter().filter_map(|run| self.value(&run.report)).collect())
    }

    fn change(self, baseline: &Side, side: &Side) -> Option<Change> {
        Some(Change::between(&self.repeats(baseline)?, &self.repeats(side)?))
    }

    /// By how many percent a change is for the worse; negative for an improvement.
    fn loss(self, percent: f64) -> f64 {
        if self == Self::Throughput { -percent } else { percent }
    }

    /// Whether every run is worse than every run of the baseline by more than `limit` percent. One very bad run widens
    /// the confidence interval, and must not thereby excuse the others.
    fn is_always_worse(self, baseline: &Side, side: &Side, limit: f64) -> bool {
        let changes = self.repeats(side).and_then(|repeats| repeats.pairwise_changes(&self.repeats(baseline)?));
        changes.is_some_and(|changes| changes.iter().all(|percent| limit < self.loss(*percent)))
    }
}

/// The sides, of which the first is the baseline, and the findings beside their numbers.
struct Comparison {
    sides: Vec<Side>,
    notes: Vec<String>,
    /// The limit of `--fail-if-worse`, and the reasons to fail.
    gate: Option<(f64, Vec<String>)>,
}

pub(super) fn run(args: &Args, command: &str) -> Result<ExitCode, Error> {
    let sides = sides::read(&args.reports)?;
    input::reject_overwrite("html", &args.html, sides.iter().flat_map(|side| &side.runs))?;
    check_workloads(&sides, &args.vary)?;
    let mut comparison = Comparison { notes: notes(&sides), sides, gate: None };
    if let Some(limit) = args.fail_if_worse {
        comparison.judge(limit, &args.metrics)?;
    }
    print(comparison.text());
    crate::files::write(&args.html, &comparison.html(command)?)?;
    print(format_args!("\n  page  {}\n", args.html.display()));
    Ok(ExitCode::from(u8::from(comparison.gate.is_some_and(|(_, failures)| !failures.is_empty()))))
}

fn check_workloads(sides: &[Side], vary: &[String]) -> Result<(), Error> {
    for side in sides {
        for run in &side.runs[1..] {
            differences::check(&side.runs[0], run, &[], |_| {
                format!(
                    "As parts of `{}` they count as repeats: give each workload its own label or directory.",
                    side.name
                )
            })?;
        }
        differences::check(&sides[0].runs[0], &side.runs[0], vary, |keys| {
            format!("To compare them on purpose, add --vary {keys}")
        })?;
    }
    Ok(())
}

/// Why the numbers of a side's runs cannot be trusted.
fn findings(side: &Side) -> Vec<String> {
    let mut all = Vec::new();
    for run in &side.runs {
        all.extend(run.report.judge().iter().map(|finding| format!("{}: {}", run.name(), printable(&finding.text))));
    }
    all
}

fn notes(sides: &[Side]) -> Vec<String> {
    let mut notes: Vec<String> = sides.iter().flat_map(findings).collect();
    let runs = || sides.iter().flat_map(|side| &side.runs);
    let first = &sides[0].runs[0].report;
    for run in runs() {
        let load = &run.report.load_results;
        let caveats = load.generator_limit.iter().chain(&load.caveats);
        notes.extend(caveats.map(|caveat| format!("{}: {}", run.name(), printable(caveat))));
    }
    if runs().any(|run| run.report.machine != first.machine) {
        notes.push("the runs' hosts differ in their CPUs or kernels".into());
    }
    if runs().any(|run| run.report.conditions.cluster != first.conditions.cluster) {
        notes.push("the runs loaded different clusters".into());
    }
    if runs().any(|run| run.report.conditions.seconds != first.conditions.seconds) {
        notes.push("the runs differ in length, and longer runs tend to have a higher maximum".into());
    }
    if sides[0].runs.len() == 1 && sides[1..].iter().any(|side| side.runs.len() == 1) {
        notes.push(
            "single runs cannot tell a change from noise: repeat them, with a --label or a directory per side".into(),
        );
    }
    notes
}

impl Comparison {
    fn judge(&mut self, limit: f64, metrics: &[Metric]) -> Result<(), Error> {
        // A baseline counts too: against one that stalled, any regression would pass.
        let mut failures: Vec<String> = self.sides.iter().flat_map(findings).collect();
        self.notes.retain(|note| !failures.contains(note));
        let baseline = &self.sides[0];
        for side in &self.sides[1..] {
            if !findings(baseline).is_empty() || !findings(side).is_empty() {
                continue;
            }
            for metric in metrics {
                let (name, side_name) = (metric.name(), &side.name);
                let change = metric.change(baseline, side).ok_or_else(|| {
                    let lacking = if metric.repeats(side).is_none() { side } else { baseline };
                    Error::Usage(format!("--fail-if-worse cannot check {name}: {} did not measure it", lacking.name))
                })?;
                let loss = metric.loss(change.percent);
                let finding = format!("{side_name}: {name} is {}% worse", decimal(loss, 1));
                if metric.is_always_worse(baseline, side, limit) {
                    failures.push(format!("{finding}, and beyond the limit in every run"));
                } else if limit < loss && change.is_noise() {
                    self.notes.push(format!("{finding}, but within the noise: more runs would decide"));
                } else if limit < loss {
                    failures.push(finding);
                }
            }
        }
        self.gate = Some((limit, failures));
        Ok(())
    }
}

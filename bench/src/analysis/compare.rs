//! `synod-bench compare`: judges each side against the baseline, and can fail a CI job.

mod gate;
mod output;
mod sides;
mod statistics;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;

use self::gate::Gate;
use self::sides::{Side, Sides};
use super::input::{self, Input};
use super::{COMPARE_HTML, Error, differences};
use crate::format::printable;
use crate::output::print;
use crate::report::{Metric, Report};

pub(super) const HELP: &str = "\
Examples:
  synod-bench compare before.json after.json
      one run against another
  synod-bench compare --baseline main/ branch/ --fail-if-worse 20
      the runs in one directory against those in another, for CI
  synod-bench compare results/ --baseline before --fail-if-worse 20
      the runs with --label before against those with other labels
  synod-bench compare plain.json tls.json --vary tls
      two workloads that differ on purpose

Repeats:
  The reports in one directory are repeats, and so are files with the same
  --label. Give three or more for each side, made in rounds with one run of
  each side, in random order: such runs are compared in pairs, which cancels a
  drift of the host. A change is `noise` if its 95% confidence interval
  includes zero.

--fail-if-worse passes only if the whole interval of each metric lies within the limit. If it lies beyond, that is a regression. \
If it includes the limit, the result is undecided, and says how many runs would tell.

The exit status is 1 unless --fail-if-worse passes. It does not if a run on any side failed, was not verified, missed its rate \
or a threshold, or had errors or unfinished entries. The status is 2 if the reports cannot be read or compared.";

/// The flags of `synod-bench compare`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// JSON reports, or directories of repeated runs; without --baseline, the first is the baseline
    #[arg(value_name = "REPORT", required = true)]
    reports: Vec<PathBuf>,
    /// The label of the baseline's reports, or else its directory or file; always give it with --fail-if-worse
    #[arg(long, value_name = "LABEL|PATH")]
    baseline: Option<String>,
    /// Parameters that differ on purpose, such as `tls,shards`, or `all`
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    vary: Vec<String>,
    /// Exit with status 1 unless the runs show that no metric is worse than the baseline by more than this
    #[arg(long, value_name = "PERCENT", value_parser = percent, allow_negative_numbers = true)]
    fail_if_worse: Option<f64>,
    /// The metrics that --fail-if-worse checks: throughput, any percentile, max, mean, cpu, read-throughput, read-p99,
    /// tailer-p99 and so on [default: throughput,p50,p99; also the p50 and p99 of any reads, tailing readers and each class, and the classes' throughput]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "fail_if_worse")]
    metrics: Vec<Metric>,
    /// Where to write the page
    #[arg(long, value_name = "FILE", default_value = COMPARE_HTML)]
    html: PathBuf,
}

fn percent(text: &str) -> Result<f64, &'static str> {
    let number = text.trim_end_matches('%').trim().parse().ok();
    number.filter(|number| (0.0..f64::INFINITY).contains(number)).ok_or("give a percentage such as 5 or 2.5%")
}

/// The sides, of which the first is the baseline, and the findings beside their numbers.
struct Comparison {
    sides: Vec<Side>,
    notes: Vec<String>,
    gate: Option<Gate>,
}

pub(super) fn run(args: &Args, command: &str) -> Result<ExitCode, Error> {
    let read = Sides::read(&args.reports, args.baseline.as_deref())?;
    input::reject_overwrite("html", &args.html, read.all.iter().flat_map(|side| &side.runs))?;
    check_workloads(&read.all, &args.vary)?;
    let gate = args.fail_if_worse.map(|limit| Gate::judge(&read, limit, &args.metrics)).transpose()?;
    let mut notes = notes(&read.all);
    if let Some(gate) = &gate {
        notes.retain(|note| !gate.mentions(note));
    }
    let comparison = Comparison { sides: read.all, notes, gate };
    print(comparison.text());
    crate::files::write(&args.html, &comparison.html(command)?)?;
    crate::withdraw::forget(&args.html);
    print(format_args!("\n  page  {}\n", args.html.display()));
    Ok(ExitCode::from(u8::from(comparison.gate.is_some_and(|gate| !gate.has_passed()))))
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

fn notes(sides: &[Side]) -> Vec<String> {
    let mut notes: Vec<String> = sides.iter().flat_map(Side::findings).collect();
    let runs = || sides.iter().flat_map(|side| &side.runs);
    let first = &sides[0].runs[0].report;
    for run in runs() {
        let load = &run.report.load_results;
        let caveats = load.limits();
        notes.extend(caveats.map(|caveat| format!("{}: {}", run.name(), printable(caveat))));
    }
    notes.extend(provenance_notes(sides));
    if runs().any(|run| run.report.conditions.seconds != first.conditions.seconds) {
        notes.push("the runs differ in length, and longer runs tend to have a higher maximum".into());
    }
    let start = |run: Option<&Input>| run.and_then(|run| run.report.started_unix_seconds);
    for side in &sides[1..] {
        if start(side.runs.last()).zip(start(sides[0].runs.first())).is_some_and(|(last, first)| last < first) {
            notes.push(format!("all runs of {} are older than those of the baseline: are they stale?", side.name));
        }
    }
    if sides[0].runs.len() == 1 && sides[1..].iter().any(|side| side.runs.len() == 1) {
        notes.push(
            "single runs cannot tell a change from noise: repeat them, with a --label or a directory per side".into(),
        );
    }
    notes
}

/// The build, the host, the disk and the nodes' settings of a run.
fn provenance(report: &Report) -> BTreeMap<String, String> {
    let environment = report.environment().into_iter().map(|(name, value)| (name.to_owned(), value));
    let settings = report.node_settings.iter().map(|(key, value)| (format!("the nodes' `{key}`"), value.clone()));
    environment.chain(settings).collect()
}

/// A line for each fact in which the runs differ, with the values of each side.
fn provenance_notes(sides: &[Side]) -> Vec<String> {
    let facts =
        Vec::from_iter(sides.iter().map(|side| Vec::from_iter(side.runs.iter().map(|run| provenance(&run.report)))));
    let all = || facts.iter().flatten();
    // Reports of earlier releases state few facts, and would differ in all the others.
    let has_earlier = sides.iter().flat_map(|side| &side.runs).any(|run| run.report.build.is_none());
    let mut notes = Vec::new();
    for key in BTreeSet::from_iter(all().flat_map(BTreeMap::keys)) {
        let values = BTreeSet::from_iter(all().map(|run| run.get(key)).filter(|value| value.is_some() || !has_earlier));
        if values.len() < 2 {
            continue;
        }
        let of_side = |(side, runs): (&Side, &Vec<BTreeMap<String, String>>)| {
            let values = BTreeSet::from_iter(runs.iter().map(|run| run.get(key).map_or("not stated", String::as_str)));
            format!("{} in {}", Vec::from_iter(values).join(" or "), side.name)
        };
        let each = Vec::from_iter(sides.iter().zip(&facts).map(of_side));
        notes.push(printable(&format!("the runs differ in {key}: {}", each.join("; "))));
    }
    if has_earlier {
        notes.push(
            "reports of earlier releases do not state their host's name, its disk, or the nodes' settings".into(),
        );
    }
    notes
}

//! `synod-bench merge`: one report from those of several generators.
//!
//! Invariants: the generators' own measurements are added; the nodes' measurements, which every generator reports, are
//! counted once; the result is clean only if every report is.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use super::input::{self, Input, Unreadable};
use super::{Error, MERGED_JSON, differences};
use crate::account::Account;
use crate::args::Outputs;
use crate::conditions::Load;
use crate::format::{decimal, plural};
use crate::histogram::LatencyHistogram;
use crate::report::{Event, EventKind, Finding, FindingKind, Report, Second, Verification};
use crate::workload::RATE_MAX;

pub(super) const HELP: &str = "\
Example:
  synod-bench merge host-a.json host-b.json --json both.json
      writes both.json, both.html, both.hgrm, both.hlog and both.csv

Commits, rates, groups, elections and histograms are added, and timelines are aligned by their start times, so the hosts' clocks \
must agree. The throughput is that of the time from the first start to the last end. Phases, CPU and memory \
describe the whole cluster in every report, and are taken from the longest one.

The generators' thresholds apply to each of them, and to the sums.

The exit status is 1 if that of a generator was, or the sums miss a threshold. It is 2 if the reports cannot be read or merged.";

/// Below this share of common time, the result does not describe one steady load.
const OVERLAP_MIN: f64 = 0.9;
/// How far apart the generators can place one event, by their clocks and their polling.
const SAME_EVENT_SECONDS: f64 = 1.5;

/// The flags of `synod-bench merge`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The generators' JSON reports, or a directory of them
    #[arg(value_name = "REPORT", required = true)]
    reports: Vec<PathBuf>,
    /// Parameters that differ on purpose, such as `payload`, or `all`; rate, stages and groups always may
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    vary: Vec<String>,
    /// A name for the merged report [default: the reports' label, if they share one]
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    /// Where to write the report as JSON
    #[arg(long, value_name = "FILE", default_value = MERGED_JSON)]
    json: PathBuf,
    /// Where to write the latencies, for HdrHistogram plotters [default: beside the JSON]
    #[arg(long, value_name = "FILE")]
    hgrm: Option<PathBuf>,
    /// Where to write each second's latencies, as HdrHistogram's interval log [default: beside the JSON]
    #[arg(long, value_name = "FILE")]
    hlog: Option<PathBuf>,
    /// Where to write the results of each second as CSV [default: beside the JSON]
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Where to write the report as one HTML page [default: beside the JSON]
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub(super) fn run(args: &Args, command: &str) -> Result<ExitCode, Error> {
    let mut inputs = Vec::new();
    for path in &args.reports {
        inputs.extend(input::read_all(path)?);
    }
    let beside = |given: &Option<PathBuf>, kind| given.clone().unwrap_or_else(|| args.json.with_extension(kind));
    let outputs = Outputs {
        json: args.json.clone(),
        hgrm: beside(&args.hgrm, "hgrm"),
        hlog: beside(&args.hlog, "hlog"),
        csv: beside(&args.csv, "csv"),
        html: beside(&args.html, "html"),
    };
    let mut report = merge(&inputs, &args.vary)?;
    outputs.check().map_err(|clash| Error::Usage(clash.to_string()))?;
    for (flag, file) in outputs.named() {
        input::reject_overwrite(flag, file, &inputs)?;
    }
    report.command = command.to_owned();
    report.label = args.label.clone().or(report.label);
    report.conclude();
    crate::files::publish(&report, &outputs)?;
    Ok(ExitCode::from(u8::from(report.failure().is_some())))
}

/// One generator's report, with its measured time in seconds since 1970.
struct Part<'a> {
    input: &'a Input,
    report: &'a Report,
    histogram: &'a LatencyHistogram,
    start: f64,
    end: f64,
}

impl<'a> Part<'a> {
    fn new(input: &'a Input) -> Result<Self, Error> {
        let (report, name) = (&input.report, input.name());
        if !report.merged_from.is_empty() {
            return Err(Error::Usage(format!("{name} is already a merged report: give only the generators' own")));
        }
        match (&report.histogram, report.started_unix_seconds, report.measured_seconds) {
            (Some(histogram), Some(start), Some(seconds)) => {
                Ok(Self { input, report, histogram, start, end: start + seconds })
            }
            _ => Err(Error::Usage(format!(
                "{name} has no histogram or no start time, so it cannot be merged: it is from an earlier release, or its \
                 run ended before the measurement"
            ))),
        }
    }

    /// The report, with its outages on the time axis that begins at `start`.
    fn shifted(&self, start: f64) -> Report {
        let mut report = self.report.clone();
        let of_reads = report.load_results.readers.reads.as_mut().and_then(|reads| reads.account.as_mut());
        for account in report.account.iter_mut().chain(of_reads) {
            for outage in account.outages.iter_mut().flatten() {
                outage.at_seconds += self.start - start;
            }
        }
        report
    }
}

fn merge(inputs: &[Input], vary: &[String]) -> Result<Report, Error> {
    if inputs.len() < 2 {
        return Err(Error::Usage("there is only one report: give those of at least two generators".into()));
    }
    input::reject_duplicates(inputs)?;
    let parts = inputs.iter().map(Part::new).collect::<Result<Vec<_>, _>>()?;
    let highest = |key: fn(&Part<'_>) -> f64| parts.iter().max_by(|a, b| key(a).total_cmp(&key(b))).expect("two parts");
    let (start, end) = (highest(|part| -part.start).start, highest(|part| part.end).end);
    let (last_to_start, first_to_end) = (highest(|part| part.start), highest(|part| -part.end));
    let overlap = first_to_end.end - last_to_start.start;
    if overlap <= 0.0 {
        return Err(Error::Usage(format!(
            "the runs did not overlap: {} ended {} s before {} began. Start the generators together, on hosts whose clocks \
             agree; for runs one after another, use `synod-bench compare`",
            first_to_end.input.name(),
            decimal(overlap.abs(), 1),
            last_to_start.input.name(),
        )));
    }

    // The nodes' measurements stay those of this report.
    let longest = highest(|part| part.end - part.start);
    let mut merged = longest.shifted(start);
    merged.merged_from = inputs.iter().map(Input::name).collect();
    merged.findings.clear();
    merged.generators_findings = parts.iter().flat_map(own_findings).collect();
    merged.notes = vec![format!(
        "merged from {}; phases, CPU and memory are those that {} saw",
        plural(parts.len() as u64, "generator"),
        longest.input.name()
    )];
    if overlap < OVERLAP_MIN * (end - start) {
        let (overlap, span) = (decimal(overlap, 1), decimal(end - start, 1));
        merged.notes.push(format!("WARNING: the generators ran together for only {overlap} s of {span} s"));
    }
    if merged.conditions.cluster.is_none() {
        merged.notes.push("WARNING: these are runs of `local`, each on a cluster of its own".into());
    }
    for other in parts.iter().filter(|part| !std::ptr::eq(*part, longest)) {
        if other.report.conditions.cluster != merged.conditions.cluster {
            let (first, second) = (longest.input.name(), other.input.name());
            return Err(Error::Usage(format!(
                "{first} and {second} loaded different clusters, so they are not one run"
            )));
        }
        add_workload(&mut merged, longest.input, other.input, vary)?;
        let shifted = other.shifted(start);
        merged.account = Account::sum(merged.account.take(), shifted.account.as_ref());
        merged.load_results.merge(&shifted.load_results);
        for threshold in shifted.thresholds {
            if !merged.thresholds.contains(&threshold) {
                merged.thresholds.push(threshold);
            }
        }
        merged.label = merged.label.filter(|label| Some(label) == other.report.label.as_ref());
    }

    let mut histogram = LatencyHistogram::new();
    parts.iter().for_each(|part| histogram.merge(part.histogram));
    merged.set_latencies(histogram);
    merged.started_unix_seconds = Some(start);
    merged.measured(sum(&parts, |report| report.commits).unwrap_or(0), Duration::from_secs_f64(end - start));
    // Not from the payload, which can differ between the generators.
    let megabytes = parts.iter().map(|part| Some(part.report.megabytes_per_second? * (part.end - part.start)));
    merged.megabytes_per_second = megabytes.sum::<Option<f64>>().map(|megabytes| megabytes / (end - start));
    merged.refused = sum(&parts, |report| report.refused);
    // Each generator counts the elections of its own groups.
    merged.elections = sum(&parts, |report| report.elections);
    merged.stalls = parts.iter().filter_map(|part| part.report.stalls).max_by(|a, b| a.percent.total_cmp(&b.percent));
    merged.verification = verification(&parts);
    merged.timeline = timeline(&parts, start, |report| &report.timeline)?;
    if let Some(reads) = &mut merged.load_results.readers.reads {
        reads.timeline = timeline(&parts, start, |report| report.reads().map_or(&[], |reads| reads.timeline))?;
    }
    merged.events = events(&parts, start);
    Ok(merged)
}

/// The findings of a generator that the other generators' commits or error budgets could hide in the sums.
fn own_findings(part: &Part<'_>) -> Vec<Finding> {
    let mut findings = part.report.judge();
    findings.retain(|finding| FindingKind::Failed < finding.kind && finding.kind != FindingKind::NodeHung);
    for finding in &mut findings {
        finding.text = format!("{}: {}", part.input.name(), finding.text);
    }
    findings
}

/// Adds the groups and the rate of `other`, and notes any other parameter in which it differs from `base`.
fn add_workload(merged: &mut Report, base: &Input, other: &Input, vary: &[String]) -> Result<(), Error> {
    let added = ["groups", "rate", "stages"].map(str::to_owned);
    differences::check(base, other, &[vary, &added[..]].concat(), |keys| {
        format!("To merge them on purpose, add --vary {keys}")
    })?;
    let found =
        differences::between(&other.report, &base.report).into_iter().filter(|found| !added.contains(&found.key));
    merged.notes.extend(found.map(|difference| format!("{} differs in {difference}", other.name())));
    let (all, theirs) = (&mut merged.conditions, &other.report.conditions);
    all.groups = all.groups.saturating_add(theirs.groups);
    if let (Load::Open { rate }, Some(more)) = (&mut all.load, theirs.rate()) {
        *rate = rate.saturating_add(more);
    }
    let (stages, more) = (&mut all.workload.stages, &theirs.workload.stages);
    if !stages.iter().map(|stage| stage.seconds).eq(more.iter().map(|stage| stage.seconds)) {
        stages.clear();
    }
    for (stage, more) in stages.iter_mut().zip(more) {
        stage.from = RATE_MAX.min(stage.from + more.from);
        stage.to = RATE_MAX.min(stage.to + more.to);
    }
    Ok(())
}

/// `None` unless every part measured the value.
fn sum(parts: &[Part<'_>], value: fn(&Report) -> Option<u64>) -> Option<u64> {
    parts.iter().try_fold(0_u64, |sum, part| Some(sum.saturating_add(value(part.report)?)))
}

fn verification(parts: &[Part<'_>]) -> Verification {
    // One failure decides; success needs every part.
    let all = |flag: fn(&Verification) -> Option<bool>| {
        let flags: Vec<_> = parts.iter().map(|part| flag(&part.report.verification)).collect();
        if flags.contains(&Some(false)) { Some(false) } else { (!flags.contains(&None)).then_some(true) }
    };
    // Likewise, a part without a verdict must not hide the faults that another one counted.
    let faults = |count: fn(&Report) -> Option<u64>| {
        let known = parts.iter().filter_map(|part| count(part.report)).fold(0, u64::saturating_add);
        sum(parts, count).or((0 < known).then_some(known))
    };
    let violations = parts.iter().flat_map(|part| {
        part.report.verification.violations.iter().map(|violation| format!("{}: {violation}", part.input.name()))
    });
    Verification {
        acked: sum(parts, |report| report.verification.acked),
        unknown: sum(parts, |report| report.verification.unknown),
        unknown_applied: sum(parts, |report| report.verification.unknown_applied),
        lost: faults(|report| report.verification.lost),
        duplicated: faults(|report| report.verification.duplicated),
        reordered: faults(|report| report.verification.reordered),
        alien: faults(|report| report.verification.alien),
        acked_twice: faults(|report| report.verification.acked_twice),
        untracked: faults(|report| report.verification.untracked),
        replicas_agree: all(|seen| seen.replicas_agree),
        clean: all(|seen| seen.clean),
        violations: violations.collect(),
    }
}

/// Adds the timelines, each shifted by the nearest whole number of seconds.
fn timeline(parts: &[Part<'_>], start: f64, of: fn(&Report) -> &[Second]) -> Result<Vec<Second>, Error> {
    let mut timeline = Vec::new();
    for part in parts {
        let shift = (part.start - start).round() as u32;
        for second in of(part.report) {
            let damaged = |error| Unreadable::Histogram(second.second, error).at(&part.input.path);
            second.add_to(&mut timeline, second.second + shift).map_err(damaged)?;
        }
    }
    Ok(timeline)
}

/// All events on the common time axis. A checkpoint that several generators saw is listed once.
fn events(parts: &[Part<'_>], start: f64) -> Vec<Event> {
    let mut all: Vec<Event> = Vec::new();
    for part in parts {
        let mut unmatched: Vec<Event> =
            all.iter().filter(|event| event.kind == EventKind::Checkpoint).cloned().collect();
        for event in &part.report.events {
            let mut event = Event { at_seconds: event.at_seconds + (part.start - start), ..event.clone() };
            let is_same = |other: &Event| {
                (other.at_seconds - event.at_seconds).abs() <= SAME_EVENT_SECONDS && other.what == event.what
            };
            if event.kind == EventKind::Pause {
                event.what = format!("{}: {}", part.input.name(), event.what);
            } else if let Some(position) = unmatched.iter().position(is_same) {
                unmatched.remove(position);
                continue;
            }
            all.push(event);
        }
    }
    all.sort_by(|a, b| a.at_seconds.total_cmp(&b.at_seconds));
    all
}

#[cfg(test)]
mod tests;

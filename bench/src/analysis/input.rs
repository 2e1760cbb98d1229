//! Reads reports, as this program wrote them or as an editor or PowerShell saved them again.
//!
//! Invariant: the times and latencies of a report that was read are in a range that plots and timelines can hold.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::error::Category;

use super::Error;
use crate::conditions::{Conditions, Durability, Load};
use crate::report::{Host, Phase, Report};
use crate::workload::Workload;

/// No run, with its warm-up, is that long.
const RUN_SECONDS_MAX: f64 = 1e6;

/// A report and its file.
#[derive(Debug, Clone)]
pub(super) struct Input {
    pub(super) path: PathBuf,
    pub(super) report: Report,
}

impl Input {
    pub(super) fn name(&self) -> String {
        crate::format::printable(&self.path.to_string_lossy())
    }
}

/// Why a path yields no report.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error("cannot be read: {0}")]
    Io(#[from] std::io::Error),
    #[error("the directory has no reports: expected *.json, or */report.json")]
    NoReports,
    #[error("the file is empty: its run failed or has not finished")]
    Empty,
    #[error("the file is not UTF-8 text: if it is compressed, unpack it; otherwise save it as UTF-8")]
    Encoding,
    #[error("the report is truncated after line {0}: copy it again")]
    Truncated(usize),
    #[error("not valid JSON ({0}): give the file that --json wrote, unchanged")]
    Syntax(serde_json::Error),
    #[error("not the report of a run, or a damaged one: {0}")]
    Content(serde_json::Error),
    #[error("damaged report: `{0}` has an invalid value: {1}")]
    Value(String, serde_json::Error),
    #[error("damaged report: `{0}` is out of range")]
    Range(&'static str),
    #[error("second {0} of the timeline: {1}")]
    Histogram(u32, crate::histogram::DecodeError),
}

impl Unreadable {
    pub(super) fn at(self, path: &Path) -> Error {
        Error::Input { path: path.to_owned(), cause: self }
    }
}

/// Reads a report file, or all reports in a directory.
pub(super) fn read_all(path: &Path) -> Result<Vec<Input>, Error> {
    let paths = if path.is_dir() { list(path).map_err(|cause| cause.at(path))? } else { vec![path.to_owned()] };
    paths.into_iter().map(|path| Ok(Input { report: read(&path)?, path })).collect()
}

pub(super) fn read(path: &Path) -> Result<Report, Error> {
    fs::read(path).map_err(Unreadable::from).and_then(parse).map_err(|cause| cause.at(path))
}

fn list(dir: &Path) -> Result<Vec<PathBuf>, Unreadable> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = if entry.path().is_dir() { entry.path().join("report.json") } else { entry.path() };
        // Archives from macOS have a hidden `._NAME` beside each file.
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if !is_hidden && path.is_file() && path.extension().is_some_and(|extension| extension == "json") {
            paths.push(path);
        }
    }
    paths.sort();
    if paths.is_empty() { Err(Unreadable::NoReports) } else { Ok(paths) }
}

fn parse(bytes: Vec<u8>) -> Result<Report, Unreadable> {
    let text = String::from_utf8(bytes).map_err(|_| Unreadable::Encoding)?;
    let text = text.trim_start_matches('\u{feff}');
    if text.trim().is_empty() {
        return Err(Unreadable::Empty);
    }
    let report = serde_json::from_str(text).map_err(|error| match error.classify() {
        Category::Eof => Unreadable::Truncated(error.line()),
        Category::Data => invalid_key(text).unwrap_or(Unreadable::Content(error)),
        Category::Syntax | Category::Io => Unreadable::Syntax(error),
    })?;
    check_ranges(&report)?;
    Ok(report)
}

/// Finds the key with an invalid value by trying each in a valid report. Serde names no key, and for flattened fields
/// not even the right line.
fn invalid_key(text: &str) -> Option<Unreadable> {
    let conditions = Conditions::of_load(1, 1, Load::Closed { window: 1 }, 0.0, 0.0, Workload::default());
    let valid = Report::unmeasured(conditions, Durability::Unknown, Host::default(), String::new());
    let valid = serde_json::to_value(valid).ok()?;
    let mut object: serde_json::Map<_, _> = serde_json::from_str(text).ok()?;
    // These two are valid only as a pair.
    object.retain(|key, _| key != "window" && key != "rate");
    object.into_iter().find_map(|(key, value)| {
        let mut trial = valid.clone();
        trial[&key] = value;
        serde_json::from_value::<Report>(trial).err().map(|error| Unreadable::Value(key, error))
    })
}

fn check_ranges(report: &Report) -> Result<(), Unreadable> {
    fn check(key: &'static str, max: f64, values: impl IntoIterator<Item = Option<f64>>) -> Result<(), Unreadable> {
        let fits = values.into_iter().flatten().all(|value| (0.0..=max).contains(&value));
        if fits { Ok(()) } else { Err(Unreadable::Range(key)) }
    }
    let (latency, phases) = (report.latency_us, Phase::ALL.map(|phase| report.phases_us[phase]));
    check("started_unix_seconds", 1e11, [report.started_unix_seconds])?;
    check("measured_seconds", RUN_SECONDS_MAX, [report.measured_seconds])?;
    check("commits_per_second", 1e15, [report.commits_per_second])?;
    for operations in report.operations() {
        check("timeline", RUN_SECONDS_MAX, operations.timeline.iter().map(|second| Some(second.second.into())))?;
        let outages = operations.outages().iter().flat_map(|outage| [outage.at_seconds, outage.seconds]);
        check("outages", RUN_SECONDS_MAX, outages.map(Some))?;
    }
    check("latency_us", 1e12, [latency.p50, latency.p90, latency.p99, latency.p999, latency.p9999, latency.max])?;
    check("phases_us", 1e12, phases.iter().flat_map(|phase| [phase.p50, phase.p99, phase.mean]))
}

/// Rejects a run that is given twice, by the same path or as a copy: it would count double, and hide the spread.
pub(super) fn reject_duplicates<'a>(inputs: impl IntoIterator<Item = &'a Input>) -> Result<(), Error> {
    let mut seen: Vec<&Input> = Vec::new();
    for input in inputs {
        if let Some(first) = seen.iter().find(|other| other.report == input.report) {
            let (first, second) = (first.name(), input.name());
            return Err(Error::Usage(format!("{first} and {second} are the same report: give each report once")));
        }
        seen.push(input);
    }
    Ok(())
}

/// Rejects an output file that would overwrite one of the inputs.
pub(super) fn reject_overwrite<'a>(
    flag: &str,
    output: &Path,
    inputs: impl IntoIterator<Item = &'a Input>,
) -> Result<(), Error> {
    let Ok(target) = output.canonicalize() else { return Ok(()) };
    if inputs.into_iter().any(|input| input.path.canonicalize().is_ok_and(|path| path == target)) {
        let output = output.display();
        return Err(Error::Usage(format!("{output} is both an input and the output of --{flag}: name another file")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::sample::{self, RELEASED};

    #[test]
    fn a_report_of_the_release_is_read() {
        let report = parse(RELEASED.into()).unwrap();
        assert_eq!((report.commits, report.latency_us.p99), (Some(4471), Some(522_452.991)));
        assert_eq!((report.histogram, report.started_unix_seconds), (None, None));
    }

    #[test]
    fn a_byte_order_mark_and_crlf_give_the_same_report() {
        let mut report = sample::full();
        report.label = Some("gr\u{fc}n \u{1f680}".into());
        let text = serde_json::to_string_pretty(&report).unwrap().replace('\n', "\r\n");
        for text in [format!("\u{feff}{text}"), text] {
            assert_eq!(parse(text.into()).unwrap(), report);
        }
    }

    #[test]
    fn damage_is_named() {
        let histogram = RELEASED.replacen('{', "{\"histogram\": \"v1;0;5:\",", 1);
        for (bytes, cause) in [
            (&b" \n"[..], "is empty"),
            (b"\x1f\x8b\x08\x00", "compressed"),
            (&RELEASED.as_bytes()[..900], "truncated after line"),
            (b"<!doctype html>", "not valid JSON"),
            (b"{\"name\": 1}", "missing field `version`"),
            (RELEASED.replace("uring", "Uring").as_bytes(), "`disk` has an invalid value"),
            (histogram.as_bytes(), "damaged latency histogram"),
            (RELEASED.replace("522452.991", "-1").as_bytes(), "`latency_us` is out of range"),
            (RELEASED.replace("\"second\": 1", "\"second\": 4294967295").as_bytes(), "`timeline` is out of range"),
        ] {
            let error = parse(bytes.to_vec()).unwrap_err().to_string();
            assert!(error.contains(cause), "{cause}: {error}");
        }
    }
}

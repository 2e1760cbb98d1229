//! Groups the reports of a comparison into sides. The runs of a side are repeats of each other.

use std::path::{Path, PathBuf};

use super::statistics::{Change, Repeats};
use crate::analysis::Error;
use crate::analysis::input::{self, Input};
use crate::format::printable;
use crate::report::Metric;

/// Repeated runs under one name, in time order; never empty.
#[derive(Debug)]
pub(super) struct Side {
    pub(super) name: String,
    pub(super) runs: Vec<Input>,
}

impl Side {
    /// Why the numbers of the runs cannot be trusted.
    pub(super) fn findings(&self) -> Vec<String> {
        let mut all = Vec::new();
        for run in &self.runs {
            all.extend(
                run.report.judge().iter().map(|finding| format!("{}: {}", run.name(), printable(&finding.text))),
            );
        }
        all
    }

    /// `None` unless every run measured the metric.
    pub(super) fn repeats(&self, metric: Metric) -> Option<Repeats> {
        self.runs.iter().map(|run| metric.value(&run.report)).collect::<Option<_>>().map(Repeats::new)
    }

    pub(super) fn change_from(&self, baseline: &Self, metric: Metric) -> Option<Change> {
        let (from, to) = (baseline.repeats(metric)?, self.repeats(metric)?);
        Some(if self.took_turns_with(baseline) { Change::of_pairs(&from, &to) } else { Change::between(&from, &to) })
    }

    /// Whether the runs were made in several rounds, each with one run of either side.
    pub(super) fn took_turns_with(&self, other: &Self) -> bool {
        let round = |(own, other): (&Input, &Input)| {
            let (own, other) = (own.report.started_unix_seconds?, other.report.started_unix_seconds?);
            Some(own.min(other)..own.max(other))
        };
        let Some(rounds) = self.runs.iter().zip(&other.runs).map(round).collect::<Option<Vec<_>>>() else {
            return false;
        };
        self.runs.len() == other.runs.len() && 1 < rounds.len() && rounds.is_sorted_by(|one, next| one.end < next.start)
    }
}

/// At least two sides, of which the first is the baseline.
pub(super) struct Sides {
    pub(super) all: Vec<Side>,
    /// False if the baseline may have come first by its name alone, as in a directory or after a shell's `*`.
    pub(super) is_baseline_named: bool,
}

impl Sides {
    /// `baseline` is a label, or else a path.
    pub(super) fn read(paths: &[PathBuf], baseline: Option<&str>) -> Result<Self, Error> {
        let read = |path: &Path| Ok((path.to_owned(), input::read_all(path)?));
        let mut given = paths.iter().map(|path| read(path)).collect::<Result<Vec<_>, Error>>()?;
        let mut all = Vec::new();
        let has_label =
            |label| given.iter().flat_map(|(_, runs)| runs).any(|run| run.report.label.as_deref() == Some(label));
        match baseline {
            Some(label) if has_label(label) => {
                add_by_label(&mut all, given.into_iter().flat_map(|(_, runs)| runs));
                all.sort_by_key(|side| side.name != printable(label));
            }
            Some(name) => {
                let Ok(own) = Path::new(name).canonicalize() else {
                    return Err(Error::Usage(format!(
                        "--baseline {name:?} is neither a report's label, nor a directory or file"
                    )));
                };
                given.retain(|(path, _)| path.canonicalize().is_ok_and(|path| path != own));
                all = by_path(given, true);
                all.insert(0, Side { name: printable(name), runs: input::read_all(Path::new(name))? });
            }
            None => {
                all = by_path(given, 1 < paths.len());
                if let [only] = &mut all[..] {
                    // All have one label, such as that of a nightly job: only their files tell them apart.
                    let runs = std::mem::take(&mut only.runs);
                    all = runs.into_iter().map(|run| Side { name: run.name(), runs: vec![run] }).collect();
                }
            }
        }
        if all.len() < 2 {
            return Err(Error::Usage("there is only one report or side: give a baseline and at least one more".into()));
        }
        for side in &mut all {
            // Across sides only the gate objects, since comparing a report with itself is a fair first try.
            input::reject_duplicates(&side.runs)?;
            let start = |run: &Input| run.report.started_unix_seconds.unwrap_or(0.0);
            side.runs.sort_by(|one, other| start(one).total_cmp(&start(other)));
        }
        let is_first_a_side = 1 < paths.len() && (paths[0].is_dir() || all[0].runs.len() == 1);
        // A shell sorts by the locale, which may ignore case and punctuation.
        let letters =
            |path: &PathBuf| path.to_string_lossy().to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
        let is_order_chosen = is_first_a_side && !paths.is_sorted() && !paths.is_sorted_by_key(letters);
        Ok(Self { is_baseline_named: baseline.is_some() || is_order_chosen, all })
    }
}

/// Reports outside the directories that are sides are grouped by their labels.
fn by_path(given: Vec<(PathBuf, Vec<Input>)>, are_dirs_sides: bool) -> Vec<Side> {
    let mut sides = Vec::new();
    for (path, runs) in given {
        if are_dirs_sides && path.is_dir() {
            sides.push(Side { name: printable(&path.to_string_lossy()), runs });
        } else {
            add_by_label(&mut sides, runs);
        }
    }
    sides
}

fn add_by_label(sides: &mut Vec<Side>, runs: impl IntoIterator<Item = Input>) {
    for run in runs {
        let name = run.report.label.as_deref().map_or_else(|| run.name(), printable);
        match sides.iter_mut().find(|side| side.name == name) {
            Some(side) => side.runs.push(run),
            None => sides.push(Side { name, runs: vec![run] }),
        }
    }
}

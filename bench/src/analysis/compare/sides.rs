//! Groups the reports of a comparison into sides. The runs of a side are repeats of each other.

use std::path::PathBuf;

use crate::analysis::Error;
use crate::analysis::input::{self, Input};
use crate::format::printable;

/// Repeated runs under one name; never empty.
#[derive(Debug)]
pub(super) struct Side {
    pub(super) name: String,
    pub(super) runs: Vec<Input>,
}

/// Reads at least two sides, in the order of `paths`.
pub(super) fn read(paths: &[PathBuf]) -> Result<Vec<Side>, Error> {
    let mut sides: Vec<Side> = Vec::new();
    for path in paths {
        let runs = input::read_all(path)?;
        if path.is_dir() && 1 < paths.len() {
            sides.push(Side { name: printable(&path.to_string_lossy()), runs });
            continue;
        }
        for run in runs {
            let name = run.report.label.as_deref().map_or_else(|| run.name(), printable);
            match sides.iter_mut().find(|side| side.name == name) {
                Some(side) => side.runs.push(run),
                None => sides.push(Side { name, runs: vec![run] }),
            }
        }
    }
    if let [only] = &mut sides[..] {
        // All have one label, such as that of a nightly job: only their files tell them apart.
        sides =
            std::mem::take(&mut only.runs).into_iter().map(|run| Side { name: run.name(), runs: vec![run] }).collect();
    }
    if sides.len() < 2 {
        return Err(Error::Usage("there is only one report: give a baseline and at least one more".into()));
    }
    // Across sides a duplicate is harmless, and comparing a report with itself is a fair first try.
    sides.iter().try_for_each(|side| input::reject_duplicates(&side.runs))?;
    Ok(sides)
}

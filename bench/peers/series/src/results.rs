//! The raw results of a series, as JSON lines: first its conditions, then each run as soon as it ends.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::conditions::Conditions;
use crate::figures::Figures;
use crate::run::Run;

#[derive(Serialize, Deserialize)]
struct Record {
    round: u32,
    run: String,
    figures: Figures,
}

pub struct Results {
    pub conditions: Conditions,
    records: Vec<Record>,
    /// The length of the file's complete lines.
    bytes: u64,
}

impl Results {
    /// Starts a series, and replaces the file.
    pub fn create(path: &Path, conditions: Conditions) -> Result<Self> {
        let line = serde_json::to_string(&conditions)? + "\n";
        std::fs::write(path, &line).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self { conditions, records: Vec::new(), bytes: line.len() as u64 })
    }

    /// `None` if there is no such file. A last line that an interruption cut short is ignored.
    pub fn read(path: &Path) -> Result<Option<Self>> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let text = &text[..text.rfind('\n').map_or(0, |end| end + 1)];
        let damaged = |line| format!("line {line} of {} is not part of a series", path.display());
        let mut lines = text.lines();
        let conditions = serde_json::from_str(lines.next().unwrap_or_default()).with_context(|| damaged(1))?;
        let records = lines.zip(2..).map(|(text, line)| serde_json::from_str(text).with_context(|| damaged(line)));
        Ok(Some(Self { conditions, records: records.collect::<Result<_>>()?, bytes: text.len() as u64 }))
    }

    pub fn add(&mut self, path: &Path, round: u32, run: &Run, figures: Figures) -> Result<()> {
        let record = Record { round, run: run.to_string(), figures };
        let line = serde_json::to_string(&record)? + "\n";
        let append = |mut file: File| file.set_len(self.bytes).and_then(|()| file.write_all(line.as_bytes()));
        let written = File::options().append(true).open(path).and_then(append);
        written.with_context(|| format!("cannot write {}", path.display()))?;
        self.bytes += line.len() as u64;
        self.records.push(record);
        Ok(())
    }

    fn of(&self, run: &Run) -> impl Iterator<Item = &Record> {
        let run = run.to_string();
        self.records.iter().filter(move |record| record.run == run)
    }

    pub fn get(&self, round: u32, run: &Run) -> Option<&Figures> {
        self.of(run).find(|record| record.round == round).map(|record| &record.figures)
    }

    /// In how many rounds `run` was measured.
    pub fn count(&self, run: &Run) -> usize {
        self.of(run).count()
    }

    /// A figure's values in all rounds, sorted.
    fn values(&self, run: &Run, name: &str) -> Vec<f64> {
        let mut values: Vec<_> = self.of(run).filter_map(|record| record.figures.get(name).copied()).collect();
        values.sort_by(f64::total_cmp);
        values
    }

    pub fn median(&self, run: &Run, name: &str) -> Option<f64> {
        let values = self.values(run, name);
        Some(values.get(values.len() / 2)?.midpoint(values[(values.len() - 1) / 2]))
    }

    /// A figure's lowest and highest value.
    pub fn range(&self, run: &Run, name: &str) -> Option<(f64, f64)> {
        let values = self.values(run, name);
        Some((*values.first()?, *values.last()?))
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::figures::{P50, P99, RATE, named};
    use crate::run::{Load, Program};

    pub fn run(rate: u32) -> Run {
        Run::Load {
            load: Load::Open { groups: 1, rate },
            program: Program::Synod,
            flags: crate::plan::SUBMIT.to_owned(),
        }
    }

    fn figures(entries_per_second: f64) -> Figures {
        named([(RATE, entries_per_second), (P50, 50.0), (P99, 90.0)])
    }

    /// Each record is a round, an offered rate and the achieved rate.
    pub fn results(records: &[(u32, u32, f64)]) -> Results {
        let record =
            |&(round, rate, achieved)| Record { round, run: run(rate).to_string(), figures: figures(achieved) };
        Results { conditions: Conditions::default(), records: records.iter().map(record).collect(), bytes: 0 }
    }

    #[test]
    fn medians_are_taken_over_the_rounds_of_one_run() {
        let results = results(&[(1, 1, 90.0), (1, 2, 4.0), (2, 1, 1.0), (2, 2, 2.0), (3, 1, 5.0), (1, 3, 7.0)]);
        let medians = [1, 2, 3, 4].map(|rate| results.median(&run(rate), RATE));
        assert_eq!(medians, [Some(5.0), Some(3.0), Some(7.0), None]);
        assert_eq!([1, 3, 4].map(|rate| results.range(&run(rate), RATE)), [Some((1.0, 90.0)), Some((7.0, 7.0)), None]);
    }

    #[test]
    fn a_series_resumes_after_a_torn_line_but_not_after_a_damaged_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("results.jsonl");
        assert!(Results::read(path).unwrap().is_none());
        Results::create(path, Conditions::default()).unwrap().add(path, 1, &run(1), figures(1.0)).unwrap();
        let append = |text: &str| File::options().append(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
        append(r#"{"round":2,"ru"#);
        Results::read(path).unwrap().unwrap().add(path, 2, &run(1), figures(2.0)).unwrap();
        let results = Results::read(path).unwrap().unwrap();
        assert_eq!(
            [1, 2, 3].map(|round| results.get(round, &run(1))),
            [Some(&figures(1.0)), Some(&figures(2.0)), None]
        );
        append("damage\n");
        assert!(Results::read(path).err().unwrap().to_string().starts_with("line 4 of"));
    }
}

//! The timeline as CSV: a row for each second. All runs have the same columns, and a cell is empty if it was not measured.

use super::{Operations, Report, date, round3};
use crate::account::Reason;

type Cell = (String, Option<String>);

impl Report {
    pub(crate) fn csv(&self) -> csv::Result<Vec<u8>> {
        let mut writer = csv::Writer::from_writer(Vec::new());
        let (entries, reads) = (self.entries(), self.reads());
        let row = |position: usize| -> Vec<Cell> {
            let second = self.timeline.get(position);
            let time = second
                .zip(self.started_unix_seconds)
                .and_then(|(second, start)| date(start + f64::from(second.second)));
            let mut cells = vec![
                ("time".to_owned(), time),
                cell("", "second", second.map(|second| second.second.into())),
                cell("", "length_seconds", second.map(|second| self.length_of(second))),
                cell("", "target_rate", second.and_then(|second| self.target_rate(second.second))),
            ];
            cells.extend(operation_cells("", "commits", Some(&entries), position));
            cells.extend(operation_cells("read_", "answers", reads.as_ref(), position));
            cells
        };
        writer.write_record(row(0).into_iter().map(|(name, _)| name))?;
        for position in 0..self.timeline.len() {
            writer.write_record(row(position).into_iter().map(|(_, value)| value.unwrap_or_default()))?;
        }
        Ok(writer.into_inner().map_err(csv::IntoInnerError::into_error)?)
    }
}

fn cell(prefix: &str, name: &str, value: Option<f64>) -> Cell {
    (format!("{prefix}{name}"), value.map(|value| round3(value).to_string()))
}

fn operation_cells(prefix: &str, successes: &str, operations: Option<&Operations<'_>>, position: usize) -> Vec<Cell> {
    let second = operations.and_then(|operations| operations.timeline.get(position));
    let outages = operations.and_then(|operations| operations.account?.outages.as_ref());
    let outage_seconds = second.zip(outages).map(|(second, outages)| {
        let time = f64::from(second.second)..f64::from(second.second + 1);
        outages.iter().fold(0.0, |sum, outage| sum + outage.seconds_within(&time)).min(1.0)
    });
    let mut cells = vec![
        cell(prefix, successes, second.map(|second| second.commits as f64)),
        cell(prefix, "p50_us", second.and_then(|second| second.p50_us)),
        cell(prefix, "p99_us", second.and_then(|second| second.p99_us)),
        cell(prefix, "max_us", second.and_then(|second| second.max_us)),
        cell(prefix, "outage_seconds", outage_seconds),
        cell(prefix, "errors", second.map(|second| second.errors as f64)),
    ];
    for reason in Reason::ALL {
        let errors = second.map(|second| second.errors_by_reason.of(reason) as f64);
        cells.push(cell(prefix, &format!("errors_{}", reason.name()), errors));
    }
    cells
}

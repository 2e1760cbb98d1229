//! Tables whose cells name runs, and their Markdown.

use crate::results::Results;
use crate::run::{Figures, Run};

/// The figures of a run that a cell shows.
#[derive(Clone, Copy)]
pub enum Show {
    Throughput,
    /// The throughput of the groups of `--class`, if there are any.
    ClassThroughput,
    Median,
    Cpu,
    /// MB/s written by each of so many nodes.
    WrittenPerNode(u32),
    /// Bytes written for each entry, by all replicas.
    WrittenPerEntry,
    RateAndLatency,
    LatencyAndCpu,
}

impl Show {
    /// The main figure, which a ratio compares.
    fn value(self, figures: &Figures) -> Option<f64> {
        match self {
            Self::Throughput | Self::RateAndLatency => Some(figures.entries_per_second),
            Self::ClassThroughput => figures.class_entries_per_second.or(Some(figures.entries_per_second)),
            Self::Median => Some(figures.p50_us / 1e3),
            Self::Cpu | Self::LatencyAndCpu => Some(figures.cpu_us_per_entry),
            Self::WrittenPerNode(nodes) => Some(figures.written_mb_per_second? / f64::from(nodes)),
            Self::WrittenPerEntry => Some(figures.written_mb_per_second? * 1e6 / figures.entries_per_second),
        }
    }

    fn text(self, figures: &Figures) -> Option<String> {
        let value = rounded(self.value(figures)?, 3);
        let latency = format!("{} / {} ms", rounded(figures.p50_us / 1e3, 2), rounded(figures.p99_us / 1e3, 2));
        Some(match self {
            Self::ClassThroughput | Self::Throughput | Self::WrittenPerNode(_) | Self::WrittenPerEntry => value,
            Self::Median => format!("{value} ms"),
            Self::Cpu => format!("{value} us"),
            Self::RateAndLatency => format!("**{value}**<br>{latency}"),
            Self::LatencyAndCpu => format!("{latency}, {value} us"),
        })
    }
}

pub enum Cell {
    /// Deliberately not measured.
    Empty,
    Text(String),
    Figure(Run, Show),
    /// The first run's median divided by the second's.
    Ratio(Run, Run, Show),
    /// The first run's throughput divided by the best of the others.
    Lead(Run, Vec<Run>),
}

impl Cell {
    fn text(&self, results: &Results) -> Option<String> {
        match self {
            Self::Empty => Some("-".to_owned()),
            Self::Text(text) => Some(text.clone()),
            Self::Figure(run, show) => show.text(&results.median(run)?),
            Self::Lead(run, others) => {
                let rate = |run| Some(results.median(run)?.entries_per_second);
                let best = others.iter().try_fold(0.0, |best, other| Some(rate(other)?.max(best)))?;
                Some(format!("{:.2}", rate(run)? / best))
            }
            Self::Ratio(run, baseline, show) => {
                let ratio = show.value(&results.median(run)?)? / show.value(&results.median(baseline)?)?;
                ratio.is_finite().then(|| format!("{ratio:.2}"))
            }
        }
    }
}

pub struct Table {
    /// The name of its block in the page.
    pub name: &'static str,
    /// Each cell comes with its column's heading.
    rows: Vec<Vec<(&'static str, Cell)>>,
}

impl Table {
    pub fn new<R>(
        name: &'static str,
        rows: impl IntoIterator<Item = R>,
        cells: impl Fn(R) -> Vec<(&'static str, Cell)>,
    ) -> Self {
        Self { name, rows: rows.into_iter().map(cells).collect() }
    }

    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.rows.iter().flatten().flat_map(|(_, cell)| match cell {
            Cell::Empty | Cell::Text(_) => vec![],
            Cell::Figure(run, _) => vec![run],
            Cell::Ratio(run, baseline, _) => vec![run, baseline],
            Cell::Lead(run, others) => others.iter().chain([run]).collect(),
        })
    }

    /// `None` unless every cell is measured.
    pub fn markdown(&self, results: &Results) -> Option<String> {
        let headings: Vec<_> = self.rows.first()?.iter().map(|(heading, _)| *heading).collect();
        let mut text = format!("| {} |\n|{}\n", headings.join(" | "), "---|".repeat(headings.len()));
        for row in &self.rows {
            let cells: Vec<_> = row.iter().map(|(_, cell)| cell.text(results)).collect::<Option<_>>()?;
            text += &format!("| {} |\n", cells.join(" | "));
        }
        Some(text)
    }
}

pub fn thousands(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", thousands(number / 1000), number % 1000),
    }
}

/// `value` with so many significant digits: further ones would only show noise.
pub fn rounded(value: f64, digits: i32) -> String {
    if value <= 0.0 {
        return "0".to_owned();
    }
    let decimals = |value: f64| digits - 1 - value.log10().floor() as i32;
    let scale = 10_f64.powi(decimals(value));
    let value = (value * scale).round() / scale;
    match decimals(value) {
        ..=0 => thousands(value.round() as u64),
        decimals => format!("{value:.0$}", decimals as usize),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::{results, run};

    #[test]
    fn numbers_keep_their_significant_digits() {
        let texts = [0.0, 0.04567, 9.996, 12.34, 2617.0, 999_600.0, 1_049_208.0].map(|value| rounded(value, 3));
        assert_eq!(texts, ["0", "0.0457", "10.0", "12.3", "2,620", "1,000,000", "1,050,000"]);
    }

    #[test]
    fn a_lead_is_over_the_best_of_all_others() {
        let lead = Cell::Lead(run(1), vec![run(2), run(3)]);
        assert_eq!(lead.text(&results(&[(1, 1, 6.0), (1, 2, 2.0)])), None);
        assert_eq!(lead.text(&results(&[(1, 1, 6.0), (1, 2, 2.0), (1, 3, 4.0)])).unwrap(), "1.50");
    }

    #[test]
    fn a_table_needs_all_its_runs() {
        let table = Table::new("test", [()], |()| {
            let share = Cell::Ratio(run(2), run(1), Show::Throughput);
            vec![("rate", Cell::Figure(run(1), Show::Throughput)), ("share", share)]
        });
        assert_eq!(table.markdown(&results(&[(1, 1, 4000.0)])), None);
        let text = table.markdown(&results(&[(1, 1, 4000.0), (1, 2, 3000.0)]));
        assert_eq!(text.unwrap(), "| rate | share |\n|---|---|\n| 4,000 | 0.75 |\n");
    }
}

//! Tables whose cells name runs, and their Markdown.

use crate::figures::{CPU, P50, P99, RATE};
use crate::results::Results;
use crate::run::Run;

/// A run, and the name of one of its figures.
pub type Figure = (Run, &'static str);

pub enum Cell {
    /// Deliberately not measured.
    Empty,
    Text(String),
    /// A figure and its spread.
    Number(Figure),
    /// The highest value of a count in any run.
    Highest(Figure),
    /// The throughput and its spread, and below them the latencies.
    RateAndLatency(Run),
    /// The median latency and its spread, the p99, and below them the CPU time.
    LatencyAndCpu(Run),
    /// The first median divided by the highest of the others.
    Ratio(Figure, Vec<Figure>),
}

impl Cell {
    fn text(&self, results: &Results) -> Option<String> {
        let median = |run, name, digits| Some(rounded(results.median(run, name)?, digits));
        let spread = |run, name| Some(spread(results.median(run, name)?, results.range(run, name)?));
        Some(match self {
            Self::Empty => "-".to_owned(),
            Self::Text(text) => text.clone(),
            Self::Number((run, name)) => format!("{} {}", median(run, name, 3)?, spread(run, name)?),
            Self::Highest((run, name)) => results.range(run, name)?.1.to_string(),
            Self::RateAndLatency(run) => {
                let (p50, p99) = (median(run, P50, 2)?, median(run, P99, 2)?);
                format!("**{}** {}<br>{p50}/{p99} ms", median(run, RATE, 3)?, spread(run, RATE)?)
            }
            Self::LatencyAndCpu(run) => {
                let (p99, cpu) = (median(run, P99, 2)?, median(run, CPU, 3)?);
                format!("**{}** {}<br>{p99} ms, {cpu} µs", median(run, P50, 2)?, spread(run, P50)?)
            }
            Self::Ratio((run, name), others) => {
                let best =
                    others.iter().try_fold(0.0, |best, (run, name)| Some(results.median(run, name)?.max(best)))?;
                format!("{:.2}", Some(results.median(run, name)? / best).filter(|ratio| ratio.is_finite())?)
            }
        })
    }
}

/// Half of the range as a share of the median. A wide range is lopsided, so its ends say more.
fn spread(median: f64, (lowest, highest): (f64, f64)) -> String {
    match 50.0 * (highest - lowest) / median {
        percent @ ..=60.0 => format!("±{percent:.0}%"),
        _ => format!("({} to {})", rounded(lowest, 2), rounded(highest, 2)),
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
            Cell::Number((run, _)) | Cell::Highest((run, _)) | Cell::RateAndLatency(run) | Cell::LatencyAndCpu(run) => {
                vec![run]
            }
            Cell::Ratio(figure, others) => others.iter().chain([figure]).map(|(run, _)| run).collect(),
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
    fn an_outlier_shows_as_a_range() {
        assert_eq!([(9.0, 12.0), (9.0, 130.0)].map(|range| spread(10.0, range)), ["±15%", "(9.0 to 130)"]);
    }

    #[test]
    fn a_lead_is_over_the_best_of_all_others() {
        let lead = Cell::Ratio((run(1), RATE), vec![(run(2), RATE), (run(3), RATE)]);
        assert_eq!(lead.text(&results(&[(1, 1, 6.0), (1, 2, 2.0)])), None);
        assert_eq!(lead.text(&results(&[(1, 1, 6.0), (1, 2, 2.0), (1, 3, 4.0)])).unwrap(), "1.50");
    }

    #[test]
    fn a_table_needs_all_its_runs() {
        let table = Table::new("test", [()], |()| {
            let share = Cell::Ratio((run(2), RATE), vec![(run(1), RATE)]);
            vec![("rate", Cell::Number((run(1), RATE))), ("share", share)]
        });
        assert_eq!(table.markdown(&results(&[(1, 1, 4000.0)])), None);
        let text = table.markdown(&results(&[(1, 1, 3600.0), (2, 1, 4400.0), (1, 2, 3000.0)]));
        assert_eq!(text.unwrap(), "| rate | share |\n|---|---|\n| 4,000 ±10% | 0.75 |\n");
    }
}

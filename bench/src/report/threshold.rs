//! Thresholds: the user's limits on a run's figures, such as `p99 < 5ms`.
//!
//! Invariant: a threshold whose figure was not measured is missed.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Report;
use super::metric::{METRIC_NAMES, Metric, Subject};
use crate::account::{Account, OUTAGE_NS_MIN};
use crate::format::{decimal, duration};
use crate::workload::{Share, parse_latency_us, parse_rate};

/// A limit that a run must keep.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Threshold {
    figure: Figure,
    /// In the unit of [`Figure::value`].
    limit: f64,
    /// Whether the limit itself is allowed.
    is_inclusive: bool,
    /// The limit as the user wrote it.
    limit_text: String,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Figure {
    Metric(Metric),
    /// The highest share of errors among the entries, the reads and each class.
    ErrorShare,
    /// The errors of all of them together.
    ErrorCount,
    /// The longest outage of any of them.
    Outage,
}

impl Figure {
    /// Times are in microseconds.
    fn value(self, report: &Report) -> Option<f64> {
        let accounts = report.operations().chain(report.classes()).map(|operations| operations.account);
        let each = |of: fn(&Account) -> Option<f64>| accounts.map(|account| of(account?)).collect::<Option<Vec<_>>>();
        match self {
            Self::Metric(metric) => metric.value(report),
            Self::ErrorShare => {
                each(|account| Some(account.errors() as f64 / account.due.max(1) as f64))?.into_iter().reduce(f64::max)
            }
            Self::ErrorCount => Some(each(|account| Some(account.errors() as f64))?.iter().sum()),
            Self::Outage => each(|account| Some(1e6 * account.longest_outage_seconds()?))?.into_iter().reduce(f64::max),
        }
    }

    fn show(self, value: f64) -> String {
        match self {
            Self::Metric(metric) => metric.show(value),
            Self::ErrorShare => format!("{}%", decimal(100.0 * value, 3)),
            Self::ErrorCount => decimal(value, 0),
            Self::Outage if value == 0.0 => "none".to_owned(),
            Self::Outage => duration(value),
        }
    }

    /// Whether a threshold is the least value instead of the greatest.
    const fn has_minimum(self) -> bool {
        matches!(self, Self::Metric(metric) if metric.is_rate())
    }

    /// A figure and its limit.
    fn parse(name: &str, limit: &str) -> Result<(Self, f64), String> {
        let time = || parse_latency_us(limit).ok_or("give a time with its unit, such as 800us, 5ms or 2s");
        Ok(match name.trim().to_lowercase().as_str() {
            "errors" if limit.ends_with('%') => {
                let share = limit.parse().ok().map(|Share(share)| share).filter(|share| (0.0..=1.0).contains(share));
                (Self::ErrorShare, share.ok_or("give a share from 0% to 100%")?)
            }
            "errors" => {
                let count: u64 = limit.parse().map_err(|_| "give a share such as 0.1%, or a whole number")?;
                (Self::ErrorCount, count as f64)
            }
            "outage" if time()? * 1e3 < OUTAGE_NS_MIN as f64 => {
                return Err("an outage lasts at least 100 ms; to limit shorter waits, use `max`".to_owned());
            }
            "outage" => (Self::Outage, time()?),
            name => {
                let metric: Metric =
                    name.parse().map_err(|_| format!("{name:?} is not errors, outage, {METRIC_NAMES}"))?;
                let rate = || parse_rate(limit).ok_or("give operations per second, such as 5000 or 20k");
                (Self::Metric(metric), if metric.is_rate() { rate()? } else { time()? })
            }
        })
    }
}

impl Threshold {
    /// Whether both limit the same figure.
    pub(crate) fn has_figure_of(&self, other: &Self) -> bool {
        self.figure == other.figure
    }

    /// Whether it is an error budget.
    pub(super) const fn is_budget(&self) -> bool {
        matches!(self.figure, Figure::ErrorShare | Figure::ErrorCount)
    }

    /// The operations that the workload must have.
    pub(crate) const fn subject(&self) -> Subject {
        match self.figure {
            Figure::Metric(metric) => metric.subject(),
            _ => Subject::Entries,
        }
    }

    fn check(&self, report: &Report) -> ThresholdResult {
        let value = self.figure.value(report);
        let is_met = |value: f64| {
            let is_within = if self.figure.has_minimum() { self.limit < value } else { value < self.limit };
            is_within || (self.is_inclusive && value == self.limit)
        };
        ThresholdResult { threshold: self.clone(), value, met: value.is_some_and(is_met) }
    }
}

impl FromStr for Threshold {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |why: &str| format!("{text:?} is not a threshold: {why}");
        let (name, rest) = text.split_once(['<', '>']).ok_or_else(|| {
            invalid("write 'p99 < 5ms', 'throughput > 20k', 'errors < 0.1%' or 'outage < 1s', in quotes for the shell")
        })?;
        let limit_text = rest.strip_prefix('=').unwrap_or(rest).trim();
        let (figure, limit) = Figure::parse(name, limit_text).map_err(|why| invalid(&why))?;
        if text[name.len()..].starts_with('>') != figure.has_minimum() {
            let sign = if figure.has_minimum() { '>' } else { '<' };
            return Err(invalid(&format!("it must say what passes, with `{sign}`")));
        }
        Ok(Self { figure, limit, is_inclusive: rest.starts_with('='), limit_text: limit_text.to_owned() })
    }
}

impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.figure {
            Figure::Metric(metric) => metric.fmt(f)?,
            Figure::ErrorShare | Figure::ErrorCount => f.write_str("errors")?,
            Figure::Outage => f.write_str("outage")?,
        }
        let sign = if self.figure.has_minimum() { '>' } else { '<' };
        write!(f, " {sign}{} {}", if self.is_inclusive { "=" } else { "" }, self.limit_text)
    }
}

impl From<Threshold> for String {
    fn from(threshold: Threshold) -> Self {
        threshold.to_string()
    }
}

impl TryFrom<String> for Threshold {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// Whether a run kept a threshold.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ThresholdResult {
    /// The threshold.
    pub threshold: Threshold,
    /// The run's figure: microseconds, operations per second, a count, or a share of 1.
    pub value: Option<f64>,
    /// Whether the figure was measured, and is within the limit.
    pub met: bool,
}

/// The line of the verdict.
impl fmt::Display for ThresholdResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.value.map_or_else(|| "not measured".to_owned(), |value| self.threshold.figure.show(value));
        write!(f, "{}: {} ({value})", if self.met { "met" } else { "missed" }, self.threshold)
    }
}

impl Report {
    pub(super) fn check_thresholds(&self) -> Vec<ThresholdResult> {
        self.thresholds.iter().map(|threshold| threshold.check(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_threshold_reads_back_in_one_form() {
        for (text, form, limit) in [
            ("p99<5ms", "p99 < 5ms", 5000.0),
            (" Read P(99.9) <= 800 \u{b5}s ", "read-p99.9 <= 800 \u{b5}s", 800.0),
            ("throughput>=1.5k/s", "throughput >= 1.5k/s", 1500.0),
            ("errors < 0.1 %", "errors < 0.1 %", 0.001),
            ("errors<=0", "errors <= 0", 0.0),
            ("outage<1.5s", "outage < 1.5s", 1.5e6),
        ] {
            let threshold: Threshold = text.parse().unwrap();
            assert_eq!((threshold.to_string().as_str(), threshold.limit), (form, limit));
            assert_eq!(form.parse(), Ok(threshold));
        }
    }

    #[test]
    fn a_threshold_that_could_be_misread_is_refused() {
        for (text, hint) in [
            ("throughput", "in quotes for the shell"),
            ("p99 < 5", "with its unit"),
            ("p99 < 1,5ms", "with its unit"),
            ("p99 < infs", "with its unit"),
            ("p99 > 5ms", "with `<`"),
            ("throughput < 100", "with `>`"),
            ("throughput > nan", "per second"),
            ("errors < 0.01", "such as 0.1%"),
            ("p0.99 < 5ms", "a percentile such as"),
            ("latency < 5ms", "a percentile such as"),
            ("outage < 10ms", "use `max`"),
        ] {
            let error = text.parse::<Threshold>().unwrap_err();
            assert!(error.contains(hint), "{error}");
        }
    }
}

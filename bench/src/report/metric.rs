//! The figures of a run that thresholds and `compare` judge, and their names.
//!
//! Invariant: a latency is that of all due operations, so errors cannot hide a stall.

use std::fmt;
use std::str::FromStr;

use super::{LatencyUs, Operations, Phase, Report};
use crate::conditions::{Conditions, Load};
use crate::format::{decimal, duration};
use crate::histogram::LatencyHistogram;

/// The names of metrics, for messages.
pub(crate) const METRIC_NAMES: &str = "throughput, a percentile such as p50 or p99.9, max, mean or cpu; for reads, read-throughput, read-p99 and so on; for \
     tailing readers, tailer-p99 and so on; for classes, class-throughput, class-p99 and so on, or class2-p99 for the second";

/// A figure of a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Metric {
    Throughput,
    ReadThroughput,
    /// Of the class at this position, or else of the slowest.
    ClassThroughput(Option<usize>),
    Latency(Subject, Statistic),
    /// The replicas' CPU time per entry.
    Cpu,
    /// The mean of a phase.
    Phase(Phase),
}

/// The operations whose latency is meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Entries,
    Reads,
    Tailers,
    /// The entries of the class for which the figure is highest.
    Classes,
    /// The entries of the class at this position.
    Class(usize),
}

impl Subject {
    fn prefix(self) -> String {
        match self {
            Self::Entries => String::new(),
            Self::Reads => "read-".into(),
            Self::Tailers => "tailer-".into(),
            Self::Classes => "class-".into(),
            Self::Class(position) => format!("class{}-", position + 1),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Statistic {
    /// In percent.
    Percentile(f64),
    Max,
    Mean,
}

impl Statistic {
    /// Those of [`LatencyUs`].
    pub(crate) const USUAL: [Self; 7] = [
        Self::Percentile(50.0),
        Self::Percentile(90.0),
        Self::Percentile(99.0),
        Self::Percentile(99.9),
        Self::Percentile(99.99),
        Self::Max,
        Self::Mean,
    ];

    fn of_histogram(self, times: &LatencyHistogram) -> Option<f64> {
        match self {
            Self::Percentile(percent) => times.quantile_us(percent / 100.0),
            Self::Max => times.max_us(),
            Self::Mean => times.mean_us(),
        }
    }

    /// The usual statistics are those of the tables, which reports without a histogram have too.
    fn of(self, operations: &Operations<'_>) -> Option<f64> {
        let LatencyUs { p50, p90, p99, p999, p9999, max, mean } = operations.all_due_us();
        match Self::USUAL.iter().position(|usual| *usual == self) {
            Some(position) => [p50, p90, p99, p999, p9999, max, mean][position],
            None => self.of_histogram(&*operations.all_due()?),
        }
    }
}

impl Metric {
    pub(crate) const fn percentile(subject: Subject, percent: f64) -> Self {
        Self::Latency(subject, Statistic::Percentile(percent))
    }

    /// Whether more is better. All other metrics are times, in microseconds.
    pub(crate) const fn is_rate(self) -> bool {
        matches!(self, Self::Throughput | Self::ReadThroughput | Self::ClassThroughput(_))
    }

    /// Whether it is a rate that the workload prescribes.
    pub(crate) fn is_fixed_by(self, conditions: &Conditions) -> bool {
        let load = match self {
            Self::Throughput | Self::ReadThroughput => Some(conditions.load),
            Self::ClassThroughput(Some(position)) => conditions.classes.get(position).map(|class| class.load),
            _ => None,
        };
        matches!(load, Some(Load::Open { .. }))
    }

    pub(crate) const fn subject(self) -> Subject {
        match self {
            Self::Latency(subject, _) => subject,
            Self::ReadThroughput => Subject::Reads,
            Self::ClassThroughput(Some(position)) => Subject::Class(position),
            Self::ClassThroughput(None) => Subject::Classes,
            Self::Throughput | Self::Cpu | Self::Phase(_) => Subject::Entries,
        }
    }

    /// The figures that a comparison checks for this one: the slowest class would hide a change in the others.
    pub(crate) fn for_each_class(self, report: &Report) -> Vec<Self> {
        let positions = 0..report.classes().count().max(1);
        match self {
            Self::Latency(Subject::Classes, statistic) => {
                positions.map(|position| Self::Latency(Subject::Class(position), statistic)).collect()
            }
            Self::ClassThroughput(None) => positions.map(Some).map(Self::ClassThroughput).collect(),
            _ => vec![self],
        }
    }

    /// `None` if the run did not measure it.
    pub(crate) fn value(self, report: &Report) -> Option<f64> {
        match self {
            Self::Throughput => report.commits_per_second,
            Self::ReadThroughput => report.reads()?.per_second,
            Self::Latency(Subject::Entries, statistic) => statistic.of(&report.entries()),
            Self::Latency(Subject::Reads, statistic) => statistic.of(&report.reads()?),
            Self::Latency(Subject::Tailers, statistic) => {
                statistic.of_histogram(&report.load_results.readers.tailers.as_ref()?.latencies)
            }
            Self::ClassThroughput(Some(position)) => report.classes().nth(position)?.per_second,
            Self::ClassThroughput(None) => report.classes().filter_map(|class| class.per_second).reduce(f64::min),
            Self::Latency(Subject::Class(position), statistic) => statistic.of(&report.classes().nth(position)?),
            Self::Latency(Subject::Classes, statistic) => {
                let each = report.classes().map(|class| statistic.of(&class));
                each.collect::<Option<Vec<_>>>()?.into_iter().reduce(f64::max)
            }
            Self::Cpu => Some(1e6 * report.cpu_seconds? / report.commits.filter(|commits| 0 < *commits)? as f64),
            Self::Phase(phase) => report.phases_us[phase].mean,
        }
    }

    /// A value with its unit.
    pub(crate) fn show(self, value: f64) -> String {
        if self.is_rate() { format!("{}/s", decimal(value, usize::from(value < 100.0))) } else { duration(value) }
    }
}

impl FromStr for Metric {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unknown = || format!("{text:?} is not a metric: give {METRIC_NAMES}");
        let name = text.trim().to_lowercase().replace(['_', ' '], "-").replace(['(', ')'], "");
        let split = |subject: Subject| Some((subject, name.strip_prefix(&subject.prefix())?));
        let number = name.strip_prefix("class").and_then(|rest| rest.split_once('-')?.0.parse::<usize>().ok());
        let class = number.and_then(|number| number.checked_sub(1)).map_or(Subject::Classes, Subject::Class);
        let (subject, rest) =
            [Subject::Reads, Subject::Tailers, class].into_iter().find_map(split).unwrap_or((Subject::Entries, &name));
        Ok(match (subject, rest) {
            (Subject::Entries, "throughput") => Self::Throughput,
            (Subject::Reads, "throughput") => Self::ReadThroughput,
            (Subject::Classes, "throughput") => Self::ClassThroughput(None),
            (Subject::Class(position), "throughput") => Self::ClassThroughput(Some(position)),
            (Subject::Entries, "cpu") => Self::Cpu,
            (_, "max") => Self::Latency(subject, Statistic::Max),
            (_, "mean") => Self::Latency(subject, Statistic::Mean),
            // The keys of the JSON.
            (_, "p999") => Self::percentile(subject, 99.9),
            (_, "p9999") => Self::percentile(subject, 99.99),
            _ => {
                let percent = rest.strip_prefix('p').and_then(|percent| percent.parse().ok());
                Self::percentile(
                    subject,
                    percent.filter(|percent| (1.0..=100.0).contains(percent)).ok_or_else(unknown)?,
                )
            }
        })
    }
}

impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.subject().prefix())?;
        match self {
            Self::Throughput | Self::ReadThroughput | Self::ClassThroughput(_) => f.write_str("throughput"),
            Self::Latency(_, Statistic::Percentile(percent)) => write!(f, "p{percent}"),
            Self::Latency(_, Statistic::Max) => f.write_str("max"),
            Self::Latency(_, Statistic::Mean) => f.write_str("mean"),
            Self::Cpu => f.write_str("cpu"),
            Self::Phase(phase) => write!(f, "phase {}", phase.label()),
        }
    }
}

//! A comparison as text and as a page.

use super::gate::loss;
use super::statistics::Repeats;
use super::{Comparison, Side};
use crate::analysis::differences;
use crate::analysis::table::Table;
use crate::format::{ABSENT, plural};
use crate::html::{self, HtmlError, Tone, plot};
use crate::report::{Metric, Phase, Statistic, Subject, date, setting};

/// `A`, `B`, and so on: the names of sides are too long for the head of a column.
fn letter(index: usize) -> String {
    ('A'..='Z').nth(index).map_or_else(|| format!("#{}", index + 1), String::from)
}

fn signed(percent: f64) -> String {
    match percent {
        percent if percent.abs() < 0.05 => "0.0%".to_owned(),
        percent if percent.abs() < 99.95 => format!("{percent:+.1}%"),
        percent if percent < 1e5 => format!("{percent:+.0}%"),
        _ => ">+99999%".to_owned(),
    }
}

/// The rows of a table, if they were measured.
fn metrics(classes: usize) -> impl Iterator<Item = Metric> {
    let latencies = |subject| Statistic::USUAL.map(|statistic| Metric::Latency(subject, statistic));
    let of_entries = [Metric::Throughput].into_iter().chain(latencies(Subject::Entries)).chain([Metric::Cpu]);
    let of_reads = [Metric::ReadThroughput].into_iter().chain(latencies(Subject::Reads));
    let percentiles = |subject| [50.0, 99.0].map(|percent| Metric::percentile(subject, percent));
    let of_class = move |position| {
        [Metric::ClassThroughput(Some(position))].into_iter().chain(percentiles(Subject::Class(position)))
    };
    let of_others = percentiles(Subject::Tailers).into_iter().chain((0..classes).flat_map(of_class));
    of_entries.chain(of_reads).chain(of_others).chain(Phase::ALL.map(Metric::Phase))
}

fn title(metric: Metric) -> String {
    if metric == Metric::Cpu { "cpu per entry".to_owned() } else { metric.to_string() }
}

/// The cells for the mean and the range of a side.
fn cells(metric: Metric, side: &Side) -> Vec<String> {
    let repeats = side.repeats(metric);
    let mut cells = vec![repeats.as_ref().map_or_else(|| ABSENT.to_owned(), |repeats| metric.show(repeats.mean()))];
    if 1 < side.runs.len() {
        let range = repeats.as_ref().and_then(Repeats::range);
        cells.push(
            range.map_or_else(
                || ABSENT.to_owned(),
                |(low, high)| format!("{}..{}", metric.show(low), metric.show(high)),
            ),
        );
    }
    cells
}

impl Comparison {
    /// The table of one side against the baseline, and the verdict of each row.
    fn table(&self, index: usize) -> (Table, Vec<&'static str>) {
        let (baseline, side) = (&self.sides[0], &self.sides[index]);
        let is_repeated = 2 < baseline.runs.len() + side.runs.len();
        let mut head = vec!["metric".to_owned()];
        for index in [0, index] {
            head.push(letter(index));
            head.extend((1 < self.sides[index].runs.len()).then(|| format!("range of {}", letter(index))));
        }
        head.push("change".into());
        head.extend(is_repeated.then(|| "95% interval".into()));
        head.push("verdict".into());
        let (mut rows, mut verdicts) = (vec![head], Vec::new());
        for metric in metrics(baseline.runs[0].report.classes().count())
            .filter(|metric| baseline.repeats(*metric).or(side.repeats(*metric)).is_some())
        {
            let change = side.change_from(baseline, metric);
            let interval = change.and_then(|change| change.interval());
            let verdict = match change {
                None => ABSENT,
                Some(_) if interval.is_none() => "unrepeated",
                Some(change) if change.is_noise() => "noise",
                Some(change) if 0.0 < loss(metric, change.percent()) => "worse",
                Some(_) => "better",
            };
            let mut row = [vec![title(metric)], cells(metric, baseline), cells(metric, side)].concat();
            row.push(change.map_or_else(|| ABSENT.to_owned(), |change| signed(change.percent())));
            if is_repeated {
                row.push(
                    interval
                        .map_or_else(|| ABSENT.to_owned(), |(low, high)| format!("{}..{}", signed(low), signed(high))),
                );
            }
            row.push(verdict.into());
            rows.push(row);
            verdicts.push(verdict);
        }
        (Table(rows), verdicts)
    }

    fn legend(&self) -> Vec<String> {
        let name = |(index, side): (usize, &Side)| {
            let start = side.runs[0].report.started_unix_seconds.and_then(date);
            let since = start.map(|start| format!(" from {start}")).unwrap_or_default();
            let pairs = if side.took_turns_with(&self.sides[0]) && 0 < index { ", in pairs with A" } else { "" };
            format!("{}: {} ({}{since}{pairs})", letter(index), side.name, plural(side.runs.len() as u64, "run"))
        };
        self.sides.iter().enumerate().map(name).collect()
    }

    /// The baseline's workload, and the parameters in which each other side differs.
    fn workloads(&self) -> Vec<String> {
        let baseline = &self.sides[0].runs[0].report;
        let mut lines = vec![format!("workload of A: {}", setting(baseline)[0])];
        for (index, side) in self.sides.iter().enumerate().skip(1) {
            let found = differences::between(&side.runs[0].report, baseline);
            lines.extend(found.iter().map(|difference| format!("{} differs from A in {difference}", letter(index))));
        }
        lines
    }

    /// The outcome of `--fail-if-worse`, summary first.
    fn outcome(&self) -> Option<(Tone, Vec<String>)> {
        let gate = self.gate.as_ref()?;
        Some((if gate.has_passed() { Tone::Good } else { Tone::Bad }, gate.lines()))
    }

    pub(super) fn text(&self) -> String {
        let lines =
            |lines: &[String], head: &str| -> String { lines.iter().map(|line| format!("  {head}{line}\n")).collect() };
        let mut parts = vec![lines(&self.legend(), "") + &lines(&self.workloads(), "")];
        parts.extend((1..self.sides.len()).map(|index| self.table(index).0.text()));
        parts.push(lines(&self.notes, "note: "));
        parts.extend(self.outcome().map(|(_, outcome)| lines(&outcome[..1], "") + &lines(&outcome[1..], "  ")));
        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }

    pub(super) fn html(&self, command: &str) -> Result<String, HtmlError> {
        let mut body = self.outcome().map(|(tone, lines)| html::banner(tone, &lines)).unwrap_or_default();
        body += &html::notes(&self.notes);
        let legend = html::series_legend(&self.legend());
        let (mut curves, mut read_curves) = (Vec::new(), Vec::new());
        for (index, side) in self.sides.iter().enumerate() {
            for report in side.runs.iter().map(|run| &run.report) {
                let points = report.entries().all_due().map(|times| plot::percentile_points(&times));
                curves.push((index, points.unwrap_or_else(|| plot::summary_points(report))));
                let of_reads = report.reads().and_then(|reads| reads.all_due());
                read_curves.extend(of_reads.map(|times| (index, plot::percentile_points(&times))));
            }
        }
        let means = |phase| self.sides.iter().map(|side| Some(side.repeats(Metric::Phase(phase))?.mean())).collect();
        let phases: Vec<_> = Phase::ALL.into_iter().map(|phase| (phase.label(), means(phase))).collect();
        body += "<div class=\"plots\">\n";
        let caption = "One line for each run: the gap between lines of one colour is noise. Both axes are logarithmic.";
        body += &html::figure("Latency by percentile", caption, &legend, plot::percentiles(&curves)?);
        if !read_curves.is_empty() {
            body += &html::figure("Read latency by percentile", caption, &legend, plot::percentiles(&read_curves)?);
        }
        body += &html::figure(
            "Where the time goes",
            "The mean of each phase. The rows between leader and return are parts of leader, and complete is a part of return.",
            &legend,
            plot::latency_bars(&phases)?,
        );
        body += "</div>\n";
        for index in 1..self.sides.len() {
            let (table, verdicts) = self.table(index);
            let title = format!("{} ({}) against {} (A)", self.sides[index].name, letter(index), self.sides[0].name);
            body += &table.html(&title, |row| verdicts[row]);
        }
        Ok(html::page("synod-bench compare", &[self.workloads(), vec![command.to_owned()]].concat(), &body))
    }
}

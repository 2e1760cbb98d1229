//! A sweep as text and as a page.

use super::results::{Curve, Step, Sweep, Verdict, best};
use crate::analysis::table::Table;
use crate::format::{count, decimal, duration, printable, thousands};
use crate::html::plot::{self, LoadPoint};
use crate::html::{self, HtmlError, Tone};

const INCOMPLETE: &str = "the sweep is incomplete: these are the steps that have finished";

impl Step {
    fn result(&self) -> String {
        self.reason.as_deref().map_or_else(|| "counts".to_owned(), printable)
    }

    /// The progress line after the step.
    pub(super) fn summary(&self) -> String {
        let (rate, p99) = (decimal(self.commits_per_second, 0), duration(self.latency_us.p99));
        format!("{rate} commits/s, p99 {p99}: {}", self.result())
    }
}

impl Curve {
    fn by_rate(&self) -> Vec<&Step> {
        let mut steps: Vec<_> = self.steps.iter().collect();
        steps.sort_by_key(|step| step.rate);
        steps
    }

    fn table(&self) -> Table {
        let head = ["step", "rate", "commits/s", "MB/s", "p50", "p99", "p99.9", "max", "result"];
        let row = |step: &Step| {
            let latency = step.latency_us;
            let mut row = vec![step.step.to_string(), count(step.rate)];
            row.extend([decimal(step.commits_per_second, 0), decimal(step.megabytes_per_second, 1)]);
            row.extend([latency.p50, latency.p99, latency.p999, latency.max].map(duration));
            row.push(step.result());
            row
        };
        Table([head.map(String::from).to_vec()].into_iter().chain(self.by_rate().into_iter().map(row)).collect())
    }

    fn conclusion(&self, p99_limit_us: Option<f64>) -> String {
        let goal = p99_limit_us
            .map_or_else(|| "sustained rate".to_owned(), |us| format!("rate with a p99 within {}", duration(us)));
        let Some(best) = best(&self.steps) else {
            let first = self.by_rate().first().map(|step| format!(" (step {}: {})", step.step, step.result()));
            return format!("no step counts{}", first.unwrap_or_default());
        };
        let p99 = duration(best.latency_us.p99);
        let Some(rate) = best.rate else {
            return format!("{} commits/s at a p99 of {p99}", decimal(best.commits_per_second, 0));
        };
        let mut text = format!("highest {goal}: {} entries/s (p99 {p99})", thousands(rate));
        if self.steps.iter().all(|step| step.rate <= best.rate) {
            text += "; no higher rate was tried";
        }
        if self.steps.iter().any(|step| step.rate < best.rate && step.verdict != Verdict::Counts) {
            text += "; a lower rate did not count, so confirm with longer steps";
        }
        text
    }
}

impl Sweep {
    fn conclusions(&self) -> Vec<String> {
        let line = |curve: &Curve| match curve.conclusion(self.p99_limit_us) {
            text if curve.name.is_empty() => text,
            text => format!("{}: {text}", curve.name),
        };
        (!self.complete).then(|| INCOMPLETE.to_owned()).into_iter().chain(self.curves.iter().map(line)).collect()
    }

    /// Whether no step failed, and every curve has a step that counts.
    pub(super) fn succeeded(&self) -> bool {
        let has_failure = |curve: &Curve| curve.steps.iter().any(|step| step.verdict.is_failure());
        self.curves.iter().all(|curve| best(&curve.steps).is_some() && !has_failure(curve))
    }

    pub(super) fn text(&self) -> String {
        let lines = |lines: &[String]| lines.iter().map(|line| format!("  {line}\n")).collect::<String>();
        let mut out = format!("synod-bench sweep\n{}\n", lines(&self.setting));
        for curve in &self.curves {
            if !curve.name.is_empty() {
                out += &format!("  {}\n", curve.name);
            }
            out += &(curve.table().text() + "\n");
        }
        out + &lines(&self.conclusions())
    }

    pub(super) fn html(&self) -> Result<String, HtmlError> {
        let tone = match (self.succeeded(), self.complete) {
            (_, false) => Tone::Open,
            (true, _) => Tone::Good,
            (false, _) => Tone::Bad,
        };
        let mut lines = self.conclusions();
        if self.complete && 1 < lines.len() {
            lines.insert(0, "the result of each curve".to_owned());
        }
        let mut body = html::banner(tone, &lines);
        let names: Vec<_> = self.curves.iter().map(|curve| curve.name.clone()).collect();
        let point = |step: &Step| {
            Some(LoadPoint {
                throughput: step.commits_per_second?,
                p50_us: step.latency_us.p50?,
                p99_us: step.latency_us.p99?,
                counts: step.verdict == Verdict::Counts,
            })
        };
        let curves: Vec<Vec<_>> =
            self.curves.iter().map(|curve| curve.by_rate().into_iter().filter_map(point).collect()).collect();
        body += &html::wide_figure(
            "Latency against throughput",
            &format!(
                "Thick lines are the p99, thin lines the p50; crosses are steps that do not count.{} Both axes are \
                 logarithmic; the throughput is the achieved one, in commits per second.",
                if self.p99_limit_us.is_some() { " The dashed line is the p99 to keep." } else { "" }
            ),
            &if names.len() == 1 { String::new() } else { html::series_legend(&names) },
            plot::load_curves(&curves, self.p99_limit_us)?,
        );
        for curve in &self.curves {
            let (steps, best) = (curve.by_rate(), best(&curve.steps).map(|step| step.step));
            let class = |row: usize| match steps[row] {
                step if Some(step.step) == best => "better",
                step if step.verdict == Verdict::Counts => "",
                _ => "worse",
            };
            body += &curve.table().html(if curve.name.is_empty() { "Steps" } else { &curve.name }, class);
        }
        Ok(html::page("synod-bench sweep", &[&self.setting[..], std::slice::from_ref(&self.command)].concat(), &body))
    }
}

//! The report as one self-contained HTML page: no scripts, no fonts, nothing from elsewhere.
//!
//! Invariants: all text from outside passes `escape`; colours in the plots are tokens that the style sheet maps, so
//! that the page follows the reader's light or dark mode; every time has its unit, and every count its explanation.

mod figures;
mod page;
pub(crate) mod plot;
mod tables;

pub(crate) use html_escape::encode_quoted_attribute as escape;
pub(crate) use page::{Tone, banner, figure, notes, page, series_legend, wide_figure};

use crate::format::{decimal, duration};
use crate::report::{Operations, Report, latency_rows, setting, verification_lines};

/// A plot of the HTML report could not be drawn.
#[derive(Debug, thiserror::Error)]
#[error("cannot draw the plot of {plot}: {reason}; the other reports hold the same numbers")]
pub struct HtmlError {
    plot: &'static str,
    reason: String,
}

/// Renders the report as an HTML page.
///
/// # Errors
/// When the plotting library fails.
pub fn render(report: &Report) -> Result<String, HtmlError> {
    let mut body = banner(if report.judge().is_empty() { Tone::Good } else { Tone::Bad }, &report.verdict_lines());
    body += &verification(report);
    let caveats = report.load_results.limits().chain(report.other_notes());
    body += &notes(&Vec::from_iter(caveats.cloned()));
    for operations in report.operations() {
        body += &cards(&operations);
    }
    body += &figures::all(report)?;
    body += &tables::all(report);
    let title =
        report.label.as_ref().map_or_else(|| "synod-bench report".to_owned(), |label| format!("synod-bench: {label}"));
    Ok(page(&title, &setting(report), &body))
}

fn verification(report: &Report) -> String {
    let tone = match report.verification.clean {
        Some(true) => Tone::Good,
        Some(false) => Tone::Bad,
        None => Tone::Open,
    };
    let mut lines = verification_lines(report);
    if report.verification.clean.is_some() {
        lines.push("These counts cover the whole run, with the warm-up. An entry's outcome is unknown if it failed or is unfinished.".to_owned());
    }
    banner(tone, &lines)
}

/// The main figures of the entries, or of the reads.
fn cards(operations: &Operations<'_>) -> String {
    let Operations { noun, success, .. } = operations;
    let [p50, _, p99, _, _, max, _] = latency_rows(operations, duration).pop().expect("there is a row");
    let of = format!("of all due {noun}");
    let errors = operations.account.map(|account| account.errors());
    let outage = match operations.account.and_then(|account| account.longest_outage_seconds()) {
        Some(0.0) => "none".to_owned(),
        seconds => duration(seconds.map(|seconds| 1e6 * seconds)),
    };
    let mut out = "<section class=\"cards\">\n".to_owned();
    for (value, what) in [
        (decimal(operations.per_second, 0), format!("{noun} {success} per second")),
        (p50, format!("p50 {of}")),
        (p99, format!("p99 {of}")),
        (max, format!("max {of}")),
        (crate::format::count(errors), format!("{noun} failed or refused")),
        (outage, format!("longest outage of {noun}")),
    ] {
        out += &format!("<div><b>{}</b><small>{what}</small></div>\n", escape(&value));
    }
    out + "</section>\n"
}

#[cfg(test)]
mod tests;

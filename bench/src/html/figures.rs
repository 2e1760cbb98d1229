//! The plots of a run's page, with their captions and legends.

use super::{HtmlError, figure, plot, series_legend, wide_figure};
use crate::report::{Operations, Report, account_line};

pub(super) fn all(report: &Report) -> Result<String, HtmlError> {
    let (entries, reads) = (report.entries(), report.reads());
    let mut out = "<div class=\"plots\">\n".to_owned();
    out += &percentiles("Latency by percentile", &entries)?;
    out += &figure(
        "Where the time goes",
        "The top-level phases of a commit, from the caller to the leader and back. The table below has their parts.",
        &series_legend(&["mean", "p50 to p99"]),
        plot::phases(report)?,
    );
    let target = |second| report.target_rate(second);
    let has_stages = !report.conditions.workload.stages.is_empty();
    out += &throughput("Throughput over time", report, &entries, has_stages.then_some(&target))?;
    out += &latency("Latency over time", report, &entries)?;
    out += &errors("Errors over time", report, &entries)?;
    if let Some(reads) = &reads {
        out += &percentiles("Read latency by percentile", reads)?;
        out += &throughput("Reads over time", report, reads, None)?;
        out += &latency("Read latency over time", report, reads)?;
        out += &errors("Read errors over time", report, reads)?;
    }
    out += "</div>\n";
    let triangles = " Triangles mark events; the pauses are those of the generator's host.";
    let caption = format!(
        "The stronger the colour, the more entries ended at that time with that latency; latency and colour are logarithmic.{}{}",
        if report.events.is_empty() { "" } else { triangles },
        marks(report, &entries),
    );
    Ok(out + &wide_figure("Heat map of latency", &caption, "", plot::heat_map(report)?))
}

/// Explains the marks that all plots over time have.
fn marks(report: &Report, operations: &Operations<'_>) -> String {
    let has_lines = report.events.iter().any(|event| !event.kind.is_routine());
    let lines = if has_lines { " Vertical dashed lines are elections and other rare events." } else { "" };
    let bands = if operations.outages().is_empty() { "" } else { " Red bands are outages." };
    format!("{lines}{bands}")
}

fn percentiles(title: &str, operations: &Operations<'_>) -> Result<String, HtmlError> {
    let mut curves = Vec::from_iter(operations.all_due().map(|times| (0, plot::percentile_points(&times))));
    let mut legend = String::new();
    if let Some(latencies) = operations.account_with_errors().and(operations.latencies) {
        curves.insert(0, (1, plot::percentile_points(latencies)));
        legend = series_legend(&["all due, with the waits until an error", "without errors"]);
    }
    let account = if operations.account.is_some() { format!("{}. ", account_line(operations)) } else { String::new() };
    let caption = format!("{account}Both axes are logarithmic: each step to the right is ten times rarer.");
    Ok(figure(title, &caption, &legend, plot::percentiles(&curves)?))
}

fn throughput(
    title: &str,
    report: &Report,
    operations: &Operations<'_>,
    target: Option<&dyn Fn(u32) -> Option<f64>>,
) -> Result<String, HtmlError> {
    let Operations { noun, success, .. } = operations;
    let (legend, time) = match plot::seconds_per_point(report) {
        1 => (String::new(), "in each second".to_owned()),
        seconds => (series_legend(&["mean", "worst second"]), format!("per second; each point covers {seconds} s")),
    };
    let stages = if target.is_some() { " The dotted line is the rate of the stages." } else { "" };
    let caption = format!("The {noun} that were {success} {time}.{stages}{}", marks(report, operations));
    Ok(figure(title, &caption, &legend, plot::throughput(report, operations, target)?))
}

fn latency(title: &str, report: &Report, operations: &Operations<'_>) -> Result<String, HtmlError> {
    let time = match plot::seconds_per_point(report) {
        1 => "each second".to_owned(),
        seconds => format!("the worst second of every {seconds} s"),
    };
    let caption = format!(
        "Of the {} that ended in {time}, with errors; the last second includes the later and the unfinished ones. Logarithmic.{}",
        operations.noun,
        marks(report, operations)
    );
    Ok(figure(title, &caption, &series_legend(&["p50", "p99"]), plot::latency(report, operations)?))
}

/// Nothing if there were no errors.
fn errors(title: &str, report: &Report, operations: &Operations<'_>) -> Result<String, HtmlError> {
    let Some(account) = operations.account_with_errors() else { return Ok(String::new()) };
    let reasons = Vec::from_iter(account.errors_by_reason.iter().map(|(reason, _)| reason));
    let legend = series_legend(&Vec::from_iter(reasons.iter().map(|reason| reason.name())));
    let caption = format!(
        "The {} that failed or were refused in every {} s, by reason. The table below explains the reasons.{}",
        operations.noun,
        plot::seconds_per_point(report),
        marks(report, operations)
    );
    Ok(figure(title, &caption, &legend, plot::errors(report, operations, &reasons)?))
}

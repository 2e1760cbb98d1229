//! The report as one self-contained HTML page: no scripts, no fonts, nothing from elsewhere.
//!
//! Invariants: all text from outside passes `escape`; colours in the plots are tokens that the style sheet maps, so
//! that the page follows the reader's light or dark mode.

mod page;
pub(crate) mod plot;

pub(crate) use page::{Tone, banner, escape, figure, notes, page, series_legend, wide_figure};

use std::fmt::Write as _;

use crate::conditions::Disk;
use crate::format::{ABSENT, count, decimal, mebibytes, seconds};
use crate::histogram::LatencyHistogram;
use crate::report::{
    PhaseRow, Report, account_line, event_lines, heading, latency_rows, setting, stalls, verdict_lines,
};

const EVENTS_LISTED_MAX: usize = 20;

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
pub fn render(report: &Report, latencies: &LatencyHistogram) -> Result<String, HtmlError> {
    let tone = match report.verification.clean {
        Some(true) => Tone::Good,
        Some(false) => Tone::Bad,
        None => Tone::Open,
    };
    let findings = report.judge();
    let lines = heading(&findings).into_iter().chain(findings.iter().map(|finding| finding.text.as_str()));
    let mut body = banner(Tone::Bad, &lines.map(str::to_owned).collect::<Vec<_>>());
    body += &banner(tone, &verdict_lines(report));
    let load = &report.load_results;
    body += &notes(
        &load.generator_limit.iter().chain(&load.caveats).chain(report.other_notes()).cloned().collect::<Vec<_>>(),
    );
    let latency_rows = latency_rows(report);
    body += &cards(report, &latency_rows);
    body += &error_waits(&latency_rows);
    body += &plots(report, latencies)?;
    body += "<div class=\"tables\">\n<div>\n";
    body += &phases(report);
    body += &facts("Load", &load.rows());
    body += &facts("Events", &event_lines(report, EVENTS_LISTED_MAX));
    body += "</div>\n";
    body += &conditions(report);
    body += "</div>\n";
    let title =
        report.label.as_ref().map_or_else(|| "synod-bench report".to_owned(), |label| format!("synod-bench: {label}"));
    Ok(page(&title, &setting(report), &body))
}

fn plots(report: &Report, latencies: &LatencyHistogram) -> Result<String, HtmlError> {
    let mut out = "<div class=\"plots\">\n".to_owned();
    out += &percentiles(report, latencies)?;
    out += &figure(
        "Where the time goes",
        "The top-level phases, from the caller to the leader and back. The table below has their parts.",
        &series_legend(&["mean", "p50 to p99"]),
        plot::phases(report)?,
    );
    let (legend, throughput, latency) = match plot::seconds_per_point(report) {
        1 => (
            String::new(),
            "Entries committed in each second.".to_owned(),
            "Of the entries committed in each second".to_owned(),
        ),
        seconds => (
            series_legend(&["mean", "worst second"]),
            format!("Entries committed per second; each point covers {seconds} s."),
            format!("Of the worst second in every {seconds} s"),
        ),
    };
    let has_lines = report.events.iter().any(|event| !event.kind.is_routine());
    let lines = if has_lines { " Dashed lines are elections and other rare events." } else { "" };
    out += &figure("Throughput over time", &(throughput + lines), &legend, plot::throughput(report)?);
    out += &figure(
        "Latency over time",
        &format!("{latency}; the last second includes the later and the unfinished entries. Logarithmic.{lines}"),
        &series_legend(&["p50", "p99"]),
        plot::latency(report)?,
    );
    out += "</div>\n";
    let marks = " Triangles mark events; the pauses are those of the generator's host.";
    out += &wide_figure(
        "Heat map of latency",
        &format!(
            "The stronger the colour, the more entries had that latency at that time; latency and colour are logarithmic.{}",
            if report.events.is_empty() { "" } else { marks }
        ),
        "",
        plot::heat_map(report)?,
    );
    Ok(out)
}

fn percentiles(report: &Report, latencies: &LatencyHistogram) -> Result<String, HtmlError> {
    let mut curves = vec![(0, plot::percentile_points(latencies))];
    let mut legend = String::new();
    let entries = match &report.account {
        None => "The committed entries.".to_owned(),
        Some(account) => {
            if 0 < account.errors() {
                curves.push((1, plot::percentile_points(&account.with_error_waits(latencies))));
                legend = series_legend(&["committed or unfinished", "all due, with the waits until an error"]);
            }
            format!("{}.", account_line(report))
        }
    };
    let caption = format!("{entries} Both axes are logarithmic: each step to the right is a ten times rarer entry.");
    Ok(figure("Latency by percentile", &caption, &legend, plot::percentiles(&curves)?))
}

/// The percentiles beside those of the failed and refused entries; nothing if there were none.
fn error_waits(rows: &[[String; 7]]) -> String {
    if rows.len() == 1 {
        return String::new();
    }
    let mut out =
        "<section class=\"waits\">\n<table class=\"numbers\">\n<thead><tr><th>entries, \u{b5}s</th><th>p50</th>\
        <th>p90</th><th>p99</th><th>p99.9</th><th>p99.99</th><th>max</th><th>mean</th></tr></thead>\n<tbody>\n"
            .to_owned();
    for (name, cells) in ["committed or unfinished", "failed or refused, until the error", "all due"].iter().zip(rows) {
        let cells: String = cells.iter().map(|cell| format!("<td>{}</td>", escape(cell))).collect();
        out += &format!("<tr><th>{name}</th>{cells}</tr>\n");
    }
    out + "</tbody>\n</table>\n</section>\n"
}

/// A table of names and values, all plain text; nothing if there are no rows.
fn facts(title: &str, rows: &[(impl AsRef<str>, String)]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let row = |name: &str, value: &str| format!("<tr><th>{}</th><td>{}</td></tr>\n", escape(name), escape(value));
    let rows: String = rows.iter().map(|(name, value)| row(name.as_ref(), value)).collect();
    format!("<section class=\"facts\">\n<h2>{title}</h2>\n<table>\n<tbody>\n{rows}</tbody>\n</table>\n</section>\n")
}

fn cards(report: &Report, latency_rows: &[[String; 7]]) -> String {
    let [p50, _, p99, _, p9999, max, _] = latency_rows[0].each_ref().map(|cell| escape(cell));
    let label = |name: &str| if latency_rows.len() == 1 { name.to_owned() } else { format!("{name}, without errors") };
    let mut out = "<section class=\"cards\">\n".to_owned();
    for (value, unit, what) in [
        (decimal(report.commits_per_second, 0), "/s", "commits".to_owned()),
        (decimal(report.megabytes_per_second, 1), "MB/s", "of entries".to_owned()),
        (p50, "\u{b5}s", label("p50")),
        (p99, "\u{b5}s", label("p99")),
        (p9999, "\u{b5}s", label("p99.99")),
        (max, "\u{b5}s", label("max")),
    ] {
        out += &format!("<div><b>{value}</b> <span>{unit}</span><small>{what}</small></div>\n");
    }
    out + "</section>\n"
}

fn phases(report: &Report) -> String {
    let mut out =
        "<section>\n<h2>Phases</h2>\n<table class=\"numbers\">\n<thead><tr><th>phase, \u{b5}s</th><th>p50</th>\
        <th>p99</th><th>mean</th><th>share</th></tr></thead>\n<tbody>\n"
            .to_owned();
    for row in report.phase_rows() {
        let PhaseRow { label, meaning, depth, .. } = row;
        let [p50, p99, mean, share] = row.cells(report);
        writeln!(
            out,
            "<tr><th class=\"depth{depth}\">{label}<small>{meaning}</small></th>\
             <td>{p50}</td><td>{p99}</td><td>{mean}</td><td>{share}</td></tr>",
        )
        .expect("a String takes any text");
    }
    out + "</tbody>\n</table>\n</section>\n"
}

fn conditions(report: &Report) -> String {
    let run = &report.conditions;
    let memory: Vec<_> =
        report.memory.iter().map(|usage| format!("node {}: {}", usage.node, mebibytes(usage.rss_bytes))).collect();
    let rows = [
        ("command", report.command.clone()),
        ("version", report.version.clone()),
        (
            "replicas",
            run.copies.map_or_else(|| run.replicas.to_string(), |copies| format!("{copies} on {} nodes", run.replicas)),
        ),
        ("groups", count(u64::from(run.groups))),
        ("shards per replica", run.shards.to_string()),
        ("payload", format!("{} B", count(u64::from(run.payload)))),
        ("window per group", count(run.window().map(u64::from))),
        ("rate", run.rate().map_or_else(|| ABSENT.to_owned(), |rate| format!("{} entries/s", count(rate)))),
        ("measured", report.measured_seconds.map_or_else(|| ABSENT.to_owned(), seconds)),
        ("requested", seconds(run.seconds)),
        ("warm-up", seconds(run.warmup)),
        ("sync", run.sync.to_string()),
        ("durability", report.durability.to_string()),
        ("load", run.client.to_string()),
        ("state machines on", run.state_machine.to_string()),
        ("leaders", run.leaders.to_string()),
        ("leader killed after", run.kill_leader_after.map_or_else(|| ABSENT.to_owned(), seconds)),
        ("I/O driver", run.io.to_string()),
        ("log writes", if run.disk == Disk::Uring { "by the driver".into() } else { run.disk.to_string() }),
        ("connections", if run.tls { "mutual TLS" } else { "plain text" }.into()),
        ("added round trip", run.rtt_ms.map_or_else(|| ABSENT.to_owned(), |ms| format!("{ms} ms"))),
        ("log kept per shard", run.retain_mib.map_or_else(|| ABSENT.to_owned(), |mib| format!("{} MiB", count(mib)))),
        ("commits measured", count(report.commits)),
        ("entries", account_line(report)),
        ("refused", count(report.refused)),
        ("elections", count(report.elections)),
        (
            "CPU of all replicas",
            report.cpu_seconds.map_or_else(|| ABSENT.to_owned(), |cpu| format!("{} s", decimal(cpu, 1))),
        ),
        ("machine", stalls(report)),
        ("memory", if memory.is_empty() { ABSENT.to_owned() } else { memory.join(", ") }),
        ("CPUs", count(report.machine.cpus.map(u64::from))),
        ("kernel", report.machine.kernel.clone().unwrap_or_else(|| ABSENT.to_owned())),
    ];
    facts("Conditions", &rows)
}

#[cfg(test)]
mod tests;

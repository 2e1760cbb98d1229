//! The tables of a run's page.

use super::escape;
use crate::account::OUTAGES_MAX;
use crate::conditions::Disk;
use crate::format::{ABSENT, count, decimal, duration, mebibytes, seconds, thousands};
use crate::report::{LatencyUs, Operations, Report, event_lines, latency_rows, stalls};

const EVENTS_LISTED_MAX: usize = 20;

/// A row of plain text: a name, its explanation, and values.
struct Row {
    name: String,
    meaning: String,
    depth: usize,
    cells: Vec<String>,
}

fn row(name: impl Into<String>, meaning: impl Into<String>, cells: impl IntoIterator<Item = String>) -> Row {
    Row { name: name.into(), meaning: meaning.into(), depth: 0, cells: cells.into_iter().collect() }
}

fn plain(rows: impl IntoIterator<Item = (impl Into<String>, String)>) -> Vec<Row> {
    rows.into_iter().map(|(name, value)| row(name, "", [value])).collect()
}

/// A table of numbers below `head`, or without one a table of facts; nothing if there are no rows.
fn section(title: &str, about: &str, head: &[&str], rows: &[Row]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let small = |text: &str| if text.is_empty() { String::new() } else { format!("<small>{}</small>", escape(text)) };
    let class = if head.is_empty() { "facts" } else { "numbers" };
    let mut out = format!("<section>\n<h2>{}</h2>\n{}<table class=\"{class}\">\n", escape(title), small(about));
    if !head.is_empty() {
        let head: String = head.iter().map(|cell| format!("<th>{}</th>", escape(cell))).collect();
        out += &format!("<thead><tr>{head}</tr></thead>\n");
    }
    out += "<tbody>\n";
    for Row { name, meaning, depth, cells } in rows {
        let cells: String = cells.iter().map(|cell| format!("<td>{}</td>", escape(cell))).collect();
        out += &format!("<tr><th class=\"depth{depth}\">{}{}</th>{cells}</tr>\n", escape(name), small(meaning));
    }
    out + "</tbody>\n</table>\n</section>\n"
}

pub(super) fn all(report: &Report) -> String {
    let mut out = format!("<div class=\"tables\">\n{}</div>\n<div class=\"tables\">\n<div>\n", latencies(report));
    for operations in report.operations() {
        out += &account(&operations);
    }
    out += &outages(report);
    out += &stages(report);
    out += &phases(report);
    out += &section("Events", "", &[], &plain(event_lines(report, EVENTS_LISTED_MAX)));
    out += "</div>\n<div>\n";
    out += &section("Load", "", &[], &plain(report.load_results.rows()));
    out += &costs(report);
    out += &conditions(report);
    let origin =
        [("date", report.date.clone().unwrap_or_else(|| ABSENT.to_owned())), ("command", report.command.clone())];
    let about = if report.conditions.cluster.is_some() { "The host is the generator's." } else { "" };
    out += &section("Provenance", about, &[], &plain(origin.into_iter().chain(report.environment())));
    out += "</div>\n</div>\n";
    if !report.node_settings.is_empty() {
        let settings = Vec::from_iter(report.node_settings.iter().map(|(key, value)| format!("{key} = {value}")));
        let settings = section("The nodes' settings", "", &[], &plain([("all nodes", settings.join(", "))]));
        out += &format!("<div class=\"tables\">\n{settings}</div>\n");
    }
    out
}

fn latencies(report: &Report) -> String {
    let mut rows = Vec::new();
    for operations in report.operations() {
        let Operations { noun, success, .. } = operations;
        let names = [
            format!("{noun}, {success} or unfinished"),
            format!("{noun}, until their error"),
            format!("all due {noun}"),
        ];
        rows.extend(
            names.into_iter().zip(latency_rows(&operations, duration)).map(|(name, cells)| row(name, "", cells)),
        );
    }
    let head = ["", "p50", "p90", "p99", "p99.9", "p99.99", "max", "mean"];
    section("Latency", "From the time at which an operation was due.", &head, &rows)
}

fn account(operations: &Operations<'_>) -> String {
    let Some(account) = operations.account else { return String::new() };
    let counted = |name: &str, meaning: &str, number: u64, depth| {
        let share = decimal((0 < account.due).then(|| 100.0 * number as f64 / account.due as f64), 2);
        Row { depth, ..row(name, meaning, [thousands(number), format!("{share}%")]) }
    };
    let reasons = |are_refusals: bool| {
        let errors = account.errors_by_reason.iter().filter(move |(reason, _)| reason.is_refusal() == are_refusals);
        errors.map(|(reason, errors)| counted(reason.name(), reason.meaning(), errors, 2))
    };
    let mut rows = vec![
        counted("due", "in the measured time; in a closed loop, also those in flight at its start", account.due, 0),
        counted(operations.success, "however late", account.committed, 1),
        counted("failed", "got an error, and may have taken effect", account.failed, 1),
    ];
    rows.extend(reasons(false));
    rows.push(counted("refused", "rejected, and never took effect", account.refused, 1));
    rows.extend(reasons(true));
    rows.push(counted(
        "unfinished",
        "in flight or unsent when the wait after the measured time ended",
        account.unfinished,
        1,
    ));
    section(&format!("How the {} ended", operations.noun), "", &["", "number", "share"], &rows)
}

fn outages(report: &Report) -> String {
    let mut rows = Vec::new();
    for operations in report.operations() {
        let cells = |at: f64, seconds: f64| [format!("{} s", decimal(at, 2)), duration(1e6 * seconds)];
        rows.extend(
            operations
                .outages()
                .iter()
                .map(|outage| row(operations.noun, "", cells(outage.at_seconds, outage.seconds))),
        );
    }
    let about = format!(
        "Times of at least 100 ms in which a group's operations waited or failed, and none succeeded. At most the {OUTAGES_MAX} \
         longest are listed."
    );
    section("Outages", &about, &["of", "start", "length"], &rows)
}

fn stages(report: &Report) -> String {
    let mut rows = Vec::new();
    for results in &report.stage_results {
        let LatencyUs { p50, p99, max, .. } = results.all_due_us;
        let counts = [decimal(results.commits_per_second, 0), thousands(results.errors)];
        let cells = counts.into_iter().chain([p50, p99, max].map(duration));
        rows.push(row(results.stage.to_string(), format!("from {} s on", results.second), cells));
    }
    let about = "The entries that ended in each stage. Errors are the failed and the refused ones.";
    section("Stages", about, &["length:rate", "commits/s", "errors", "p50", "p99", "max"], &rows)
}

fn phases(report: &Report) -> String {
    let phases = report.phase_rows().into_iter();
    let rows = phases
        .map(|phase| Row { depth: phase.depth, ..row(phase.label, phase.meaning, phase.cells(report, duration)) });
    let about = "The parts of a commit's latency. The share is that of the mean.";
    section("Phases", about, &["", "p50", "p99", "mean", "share"], &Vec::from_iter(rows))
}

fn costs(report: &Report) -> String {
    let memory = report.memory.iter().map(|usage| format!("node {}: {}", usage.node, mebibytes(usage.rss_bytes)));
    let memory = if report.memory.is_empty() { ABSENT.to_owned() } else { Vec::from_iter(memory).join(", ") };
    let rows = [
        row("commits", "entries committed in the measured time, whenever they were due", [count(report.commits)]),
        row("MB/s", "the size of those entries", [decimal(report.megabytes_per_second, 1)]),
        row("elections", "won in the load's groups", [count(report.elections)]),
        row("CPU time", "of all replicas together", [duration(report.cpu_seconds.map(|seconds| 1e6 * seconds))]),
        row("memory", "resident, at the end", [memory]),
        row("host", "a stall is a thread of the generator's host waking over 1 ms late", [stalls(report)]),
    ];
    section("In the measured time", "", &[], &rows)
}

fn conditions(report: &Report) -> String {
    let run = &report.conditions;
    let or_absent = |text: Option<String>| text.unwrap_or_else(|| ABSENT.to_owned());
    let replicas =
        run.copies.map_or_else(|| run.replicas.to_string(), |copies| format!("{copies} on {} nodes", run.replicas));
    let rows = [
        ("replicas of a group", replicas),
        ("groups", count(u64::from(run.groups))),
        ("shards per replica", run.shards.to_string()),
        ("size of an entry", format!("{} B", count(u64::from(run.payload)))),
        ("in flight per group", count(run.window().map(u64::from))),
        ("rate", or_absent(run.rate().map(|rate| format!("{} entries/s", count(rate))))),
        ("measured", or_absent(report.measured_seconds.map(seconds))),
        ("requested", seconds(run.seconds)),
        ("warm-up", seconds(run.warmup)),
        ("sync", run.sync.to_string()),
        ("durability", report.durability.to_string()),
        ("load", run.client.to_string()),
        ("state machines on", run.state_machine.to_string()),
        ("leaders", run.leaders.to_string()),
        ("leader killed after", or_absent(run.kill_leader_after.map(seconds))),
        ("I/O driver", run.io.to_string()),
        ("log writes", if run.disk == Disk::Uring { "by the driver".into() } else { run.disk.to_string() }),
        ("connections", if run.tls { "mutual TLS" } else { "plain text" }.into()),
        ("added round trip", or_absent(run.rtt_ms.map(|ms| format!("{ms} ms")))),
        ("log kept per shard", or_absent(run.retain_mib.map(|mib| format!("{} MiB", count(mib))))),
    ];
    section("Conditions", "", &[], &plain(rows))
}

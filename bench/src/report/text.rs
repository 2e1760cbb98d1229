//! The report as a table for the terminal.

use std::fmt::Write as _;
use std::path::Path;

use super::{LatencyUs, Operations, Report};
use crate::conditions::{Client, Durability, Leaders, Load, Machine, SyncMode};
use crate::format::{ABSENT, count, decimal, duration, mebibytes, micros, plural, printable, seconds, thousands};
use crate::stalls::Stalls;

const COLUMN_MIN: usize = 10;
const EVENTS_LISTED_MAX: usize = 8;

pub(super) fn render(report: &Report, files: &[&Path]) -> String {
    let mut out = title(report);
    out += &findings(report);
    for section in
        [conditions(report), throughput(report), latency(report), stages(report), phases(report), cost(report)]
    {
        if !section.is_empty() {
            out += &section;
            out.push('\n');
        }
    }
    out += &verification(report);
    if !files.is_empty() {
        out.push('\n');
    }
    for (position, file) in files.iter().enumerate() {
        let head = if position == 0 { "report" } else { "" };
        line(&mut out, format_args!("  {head:<8}{}", file.display()));
    }
    out
}

/// Describes the run's parameters and host. Shared with the HTML page.
pub(crate) fn setting(report: &Report) -> [String; 3] {
    let run = &report.conditions;
    let load = match run.load {
        Load::Closed { window } => format!("closed loop, window of {} per group", thousands(window.into())),
        Load::Open { rate } if !run.workload.stages.is_empty() => {
            let stages = plural(run.workload.stages.len() as u64, "stage");
            format!("open loop in {stages}, at {} entries/s on average, latency from the due time", thousands(rate))
        }
        Load::Open { rate } => format!("open loop at {} entries/s, latency from the due time", thousands(rate)),
    };
    let shape = format!(
        "{}, {}, {} each, {} B entries{}",
        run.copies.map_or_else(
            || plural(run.replicas.into(), "replica"),
            |copies| format!("{} on {}", plural(copies.into(), "replica"), plural(run.replicas.into(), "node"))
        ),
        plural(run.groups.into(), "group"),
        plural(run.shards.into(), "shard"),
        thousands(run.payload.into()),
        if run.workload.sizes.is_some() || run.workload.samples.is_some() { " on average" } else { "" },
    );
    let client = match run.client {
        Client::Inside => "load inside the leader",
        Client::Process if run.cluster.is_some() => "load on a running cluster",
        Client::Process => "load from a separate process",
        Client::Tasks => "tasks propose inside the leader",
        Client::Bare => "tasks use a bare channel inside the leader",
        Client::SubmitAtLeader => "tasks submit inside the leader",
        Client::Submit => "tasks submit inside a follower",
        Client::OnceAtLeader => "tasks submit with request ids inside the leader",
        Client::KeyAtLeader => "tasks submit with fresh keys inside the leader",
        Client::AsyncSubmit => "tasks submit through the async client",
        Client::AsyncOnce => "tasks submit with request ids through the async client",
        Client::AsyncKey => "tasks submit with fresh keys through the async client",
    };
    let machine = if run.state_machine == Machine::Threads { ", apply threads" } else { "" };
    let leaders = match run.leaders {
        Leaders::One => "one node leads",
        Leaders::Spread => "leaders spread over nodes",
        Leaders::Unknown => "leaders unknown",
    };
    let kill = run.kill_leader_after.map_or_else(String::new, |at| format!(", leader killed after {}", seconds(at)));
    let time = format!("{} measured after {} of warm-up", seconds(run.seconds), seconds(run.warmup));
    let rtt = run.rtt_ms.map_or_else(String::new, |ms| format!(", {ms} ms round trip"));
    let compression = if run.compression { ", compressed" } else { "" };
    [
        format!("{shape}{compression}{rtt}; {load}"),
        format!("{client}, {leaders}{machine}; {time}{kill}"),
        durability_and_host(report),
    ]
}

/// Describes the effective durability and the host.
fn durability_and_host(report: &Report) -> String {
    let durability = match (report.durability, report.conditions.sync) {
        (Durability::Durable, _) => "durable (synced to disk before the ack)",
        (Durability::Os, _) => "os (handed to the kernel, not synced)",
        (Durability::None, SyncMode::Durable) => "none (the directory is on tmpfs: synced, but to memory)",
        (Durability::None, _) => "none (the directory is on tmpfs)",
        (Durability::Unknown, _) => "unknown",
    };
    let cpus = report.machine.cpus.map_or_else(|| ABSENT.to_owned(), |cpus| thousands(cpus.into()));
    let kernel = report.machine.kernel.as_deref().unwrap_or(ABSENT);
    let tls = if report.conditions.tls { "; TLS" } else { "" };
    let (disk, io) = (&report.conditions.disk, &report.conditions.io);
    let model = report.conditions.disk_model.map_or_else(String::new, |model| {
        let volumes = plural(report.conditions.volumes.unwrap_or(1).into(), "modelled volume");
        format!(
            ", on {volumes} of {} ms, {} IOPS and {} MB/s",
            model.latency_ms, model.iops, model.megabytes_per_second
        )
    });
    let whose = if report.conditions.cluster.is_some() { "the generator's " } else { "" };
    format!("durability: {durability}; disk {disk}{model}{tls}; {whose}CPUs {cpus}, Linux {kernel}; io {io}")
}

fn title(report: &Report) -> String {
    let label = report.label.as_deref().map_or_else(String::new, |label| format!(": {}", printable(label)));
    format!("synod-bench {}{label}\n", printable(&report.version))
}

fn findings(report: &Report) -> String {
    let lines = report.verdict_lines();
    let Some((heading, rest)) = lines.split_first() else { return String::new() };
    let mut out = format!("\n  {heading}\n");
    for text in rest {
        line(&mut out, format_args!("    {}", printable(text)));
    }
    out + "\n"
}

fn conditions(report: &Report) -> String {
    let mut out = String::new();
    for sentence in setting(report) {
        line(&mut out, format_args!("  {sentence}"));
    }
    let host = &report.machine;
    let build = report.build.as_ref().map(|build| format!("{build} build"));
    let origin =
        Vec::from_iter([&report.date, &build, &host.name, &host.cpu_model, &host.disk].into_iter().flatten().cloned());
    line(&mut out, format_args!("  {}", printable(&origin.join("; "))));
    out
}

fn throughput(report: &Report) -> String {
    let time = report.measured_seconds.map_or_else(|| ABSENT.to_owned(), |time| format!("{} s", decimal(time, 1)));
    let mut out = format!(
        "  throughput  {:>14} commits/s  {:>10} MB/s     {} in {time}\n",
        decimal(report.commits_per_second, 0),
        decimal(report.megabytes_per_second, 1),
        count(report.commits),
    );
    if let Some(reads) = report.reads() {
        line(&mut out, format_args!("{:>28} reads/s", decimal(reads.per_second, 0)));
    }
    for operations in report.operations() {
        line(&mut out, format_args!("  {:<11} {}", operations.noun, account_line(&operations)));
        if let Some(account) = operations.account_with_errors() {
            let reasons = account
                .errors_by_reason
                .iter()
                .map(|(reason, errors)| format!("{} {}", thousands(errors), reason.name()));
            line(&mut out, format_args!("    errors    {}", Vec::from_iter(reasons).join(", ")));
        }
        let outages = operations.outages();
        if let Some(longest) = outages.iter().max_by(|one, other| one.seconds.total_cmp(&other.seconds)) {
            let (length, start) = (duration(1e6 * longest.seconds), decimal(longest.at_seconds, 2));
            let rank =
                if outages.len() == 1 { String::new() } else { format!(", the longest of {} listed", outages.len()) };
            line(&mut out, format_args!("    outage    {length} from {start} s on{rank}"));
        }
    }
    out
}

/// How the operations of the measurement ended.
pub(crate) fn account_line(operations: &Operations<'_>) -> String {
    let Some(account) = operations.account else { return ABSENT.to_owned() };
    let [due, succeeded, failed, refused, unfinished] =
        [account.due, account.committed, account.failed, account.refused, account.unfinished].map(thousands);
    format!(
        "{due} due: {succeeded} {}, {failed} failed, {refused} refused, {unfinished} unfinished",
        operations.success
    )
}

/// The percentiles as cells. If operations failed or were refused: also those of their waits, and those of all operations.
pub(crate) fn latency_rows(operations: &Operations<'_>, time: fn(Option<f64>) -> String) -> Vec<[String; 7]> {
    let is_saturated = operations.latencies.is_some_and(|latencies| 0 < latencies.saturated());
    let mut rows = vec![latency_cells(&operations.latency_us, is_saturated, time)];
    if let Some(account) = operations.account_with_errors() {
        let are_waits_saturated = 0 < account.error_waits.saturated();
        rows.push(latency_cells(&account.error_wait_us, are_waits_saturated, time));
        rows.push(latency_cells(&operations.all_due_us(), is_saturated || are_waits_saturated, time));
    }
    rows
}

/// If latencies were beyond the histogram's range, the highest values and the mean are only lower bounds.
fn latency_cells(us: &LatencyUs, is_saturated: bool, time: fn(Option<f64>) -> String) -> [String; 7] {
    let cell = |value, is_bound: bool| format!("{}{}", if is_bound { ">" } else { "" }, time(value));
    let [p50, p90, p99, p999, p9999, max] =
        [us.p50, us.p90, us.p99, us.p999, us.p9999, us.max].map(|value| cell(value, is_saturated && value == us.max));
    [p50, p90, p99, p999, p9999, max, cell(us.mean, is_saturated)]
}

fn latency(report: &Report) -> String {
    let head = ["p50", "p90", "p99", "p99.9", "p99.99", "max", "mean"].map(str::to_owned);
    let mut rows = vec![("  latency us".to_owned(), head)];
    let labels = [["", "  errors", "  all due"], ["  reads", "    errors", "    all due"]];
    for (operations, labels) in report.operations().zip(labels) {
        rows.extend(labels.map(str::to_owned).into_iter().zip(latency_rows(&operations, micros)));
    }
    table(rows)
}

fn stages(report: &Report) -> String {
    let mut rows =
        vec![("  stage".to_owned(), ["commits/s", "errors", "p50 us", "p99 us", "max us"].map(str::to_owned))];
    for results in &report.stage_results {
        let LatencyUs { p50, p99, max, .. } = results.all_due_us;
        let cells =
            [decimal(results.commits_per_second, 0), thousands(results.errors), micros(p50), micros(p99), micros(max)];
        rows.push((format!("  {}", results.stage), cells));
    }
    if rows.len() == 1 { String::new() } else { table(rows) }
}

fn phases(report: &Report) -> String {
    let head = ["p50", "p99", "mean", "share"].map(str::to_owned);
    let mut rows = vec![(format!("  {:<54}", "where the time goes, us"), head)];
    for row in report.phase_rows() {
        let label = format!("{}{}", "  ".repeat(row.depth), row.label);
        rows.push((format!("  {label:<18}{}", row.meaning), row.cells(report, micros)));
    }
    table(rows)
}

fn cost(report: &Report) -> String {
    let mut out = String::new();
    let cpu = report.cpu_seconds.map_or_else(|| ABSENT.to_owned(), |cpu| format!("{} s", decimal(cpu, 1)));
    let elections = count(report.elections);
    line(&mut out, format_args!("  elections {elections}    CPU of all replicas {cpu}"));
    line(&mut out, format_args!("  machine   {}", stalls(report)));
    let memory: Vec<_> =
        report.memory.iter().map(|usage| format!("node {}: {}", usage.node, mebibytes(usage.rss_bytes))).collect();
    let memory = if memory.is_empty() { ABSENT.to_owned() } else { memory.join("    ") };
    line(&mut out, format_args!("  memory    {memory}"));
    for (name, value) in report.load_results.rows() {
        line(&mut out, format_args!("  {name:<9} {}", printable(&value)));
    }
    for (time, text) in event_lines(report, EVENTS_LISTED_MAX) {
        line(&mut out, format_args!("  {time:<9} {}", printable(&text)));
    }
    for note in report.other_notes() {
        line(&mut out, format_args!("  note      {}", printable(note)));
    }
    out
}

/// Up to `most` events as (time, description), then the number of the others. Routine events are left out first.
pub(crate) fn event_lines(report: &Report, most: usize) -> Vec<(String, String)> {
    let listed = report.events.iter().filter(|event| report.events.len() <= most || !event.kind.is_routine());
    let mut lines: Vec<_> =
        listed.take(most).map(|event| (format!("at {} s", decimal(event.at_seconds, 1)), event.what.clone())).collect();
    let unlisted = (report.events.len() - lines.len()) as u64;
    if 0 < unlisted {
        let noun = if lines.is_empty() { "pauses or checkpoints" } else { "more" };
        lines.push(("events".to_owned(), format!("{} {noun}: see the heat map or the JSON", thousands(unlisted))));
    }
    lines
}

/// Describes the host's scheduling stalls.
pub(crate) fn stalls(report: &Report) -> String {
    match report.stalls {
        None => ABSENT.to_owned(),
        Some(Stalls { count: 0, .. }) => "never stalled for more than 1 ms".to_owned(),
        Some(Stalls { count, percent, max_ms }) => format!(
            "stalled for {}% of the time: {}, {} at most",
            decimal(percent, 1),
            plural(count, "stall"),
            duration(1e3 * max_ms)
        ),
    }
}

fn verification(report: &Report) -> String {
    let mut out = String::new();
    for (position, sentence) in verification_lines(report).into_iter().enumerate() {
        let indent = if position == 0 { "" } else { "  " };
        line(&mut out, format_args!("  {indent}{sentence}"));
    }
    out
}

/// Describes the verification results, summary first.
pub(crate) fn verification_lines(report: &Report) -> Vec<String> {
    let seen = &report.verification;
    let replicas = report.load_results.verified_replicas.or(report.conditions.copies);
    let replicas = plural(replicas.unwrap_or(report.conditions.replicas).into(), "replica");
    let unread = report.load_results.trimmed_unread;
    let unknown =
        format!("{} of unknown outcome, of which {} took effect", count(seen.unknown), count(seen.unknown_applied));
    match seen.clean {
        None => vec!["not verified: the run has no verdict".to_owned()],
        Some(true) if 0 < unread => vec![
            format!(
                "verified in part: {} of {} acknowledged entries, each exactly once and in order on {replicas} that agree",
                count(seen.acked.map(|acked| acked.saturating_sub(unread))),
                count(seen.acked)
            ),
            unknown,
        ],
        Some(true) => vec![
            format!(
                "verified: {} acknowledged entries, each exactly once and in order on {replicas} that agree",
                count(seen.acked)
            ),
            unknown,
        ],
        Some(false) => {
            let faults = [
                ("lost", seen.lost),
                ("duplicated", seen.duplicated),
                ("reordered", seen.reordered),
                ("alien", seen.alien),
                ("acknowledged twice", seen.acked_twice),
                ("untracked", seen.untracked),
            ];
            let faults: Vec<_> = faults.iter().map(|(name, number)| format!("{} {name}", count(*number))).collect();
            let agree = match seen.replicas_agree {
                Some(true) => "the replicas agree",
                Some(false) => "the replicas DISAGREE",
                None => "whether the replicas agree is not known",
            };
            let gist =
                format!("VIOLATED: of {} acknowledged entries: {}; {agree}", count(seen.acked), faults.join(", "));
            [gist, unknown].into_iter().chain(seen.violations.iter().cloned()).collect()
        }
    }
}

/// Rows of a label and right-aligned cells. The columns are as wide as the longest cell needs.
fn table<const N: usize>(rows: Vec<(String, [String; N])>) -> String {
    let label_width = rows.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
    let width = rows.iter().flat_map(|(_, cells)| cells).map(|cell| cell.len() + 2).fold(COLUMN_MIN, usize::max);
    let mut out = String::new();
    for (label, cells) in rows {
        let cells: String = cells.iter().map(|cell| format!("{cell:>width$}")).collect();
        line(&mut out, format_args!("{label:<label_width$}{cells}"));
    }
    out
}

fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    writeln!(out, "{text}").expect("a String takes any text");
}

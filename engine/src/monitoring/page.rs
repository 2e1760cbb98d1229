//! The status page: one document, without scripts or outside resources.
//!
//! Invariant: all text that is not written in this file goes through [`escape`].

use html_escape::encode_quoted_attribute as escape;

use super::chart::chart;
use super::families::PHASES;
use super::history::History;
use super::{GroupMetrics, GroupState, Metrics, PeerMetrics, ShardMetrics};

fn seconds(seconds: f64) -> String {
    match seconds {
        ..0.001 => format!("{:.0} µs", seconds * 1e6),
        0.001..1.0 => format!("{:.1} ms", seconds * 1e3),
        f64::INFINITY => "over 10 s".into(),
        _ => format!("{seconds:.1} s"),
    }
}

fn bytes(bytes: u64) -> String {
    if bytes < 10 << 30 { format!("{} MiB", bytes >> 20) } else { format!("{} GiB", bytes >> 30) }
}

/// A section with a keyboard-scrollable table; empty if there are no rows.
fn table<const N: usize>(title: &str, heads: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let row = |row: [String; N]| {
        let cells: String = row[1..].iter().map(|cell| format!("<td>{}</td>", escape(cell))).collect();
        format!("<tr><th scope=\"row\">{}</th>{cells}</tr>\n", escape(&row[0]))
    };
    let rows: String = rows.into_iter().map(row).collect();
    if rows.is_empty() {
        return rows;
    }
    let heads = heads.map(|head| format!("<th scope=\"col\">{head}</th>")).concat();
    format!(
        r#"<h2>{title}</h2><div role="region" aria-label="{title}" tabindex="0">
<table><thead><tr>{heads}</tr></thead><tbody>{rows}</tbody></table></div>"#
    )
}

fn problems(metrics: &Metrics) -> String {
    let items: String = metrics.problems().iter().map(|problem| format!("<li>{}</li>", escape(problem))).collect();
    if items.is_empty() {
        return r#"<h2 class="good">All is well</h2>"#.into();
    }
    format!(r#"<div class="bad"><h2>Needs attention</h2><ul>{items}</ul></div>"#)
}

fn nodes(metrics: &Metrics) -> String {
    let leads = |node| metrics.shards.iter().filter_map(|shard| shard.leaders.get(&node)).sum::<u64>().to_string();
    let peer = |peer: &PeerMetrics| {
        let (state, time) = peer
            .round_trip
            .as_ref()
            .map_or(("unreachable", "-".into()), |time| ("connected", seconds(time.as_secs_f64())));
        [peer.node.to_string(), state.into(), leads(peer.node), time, peer.address.clone()]
    };
    let own = [metrics.node.to_string(), "this node".into(), leads(metrics.node), "-".into(), "-".into()];
    let heads = ["Node", "State", "Groups led", "Round trip", "Address"];
    table("Nodes", heads, [own].into_iter().chain(metrics.peers.iter().map(peer)))
}

fn troubled(metrics: &Metrics) -> String {
    let row = |of: &GroupMetrics| {
        let state = if of.state == GroupState::NoLeader { "no leader" } else { "catching up" };
        [of.group.to_string(), state.into(), of.lag.to_string(), of.next_index.to_string()]
    };
    let groups = metrics.shards.iter().flat_map(|shard| &shard.groups);
    table("First groups in trouble", ["Group", "State", "Slots behind", "Next index"], groups.map(row))
}

fn commits(history: &History) -> String {
    let total = PHASES.len() - 1;
    let rate = chart(
        "Entries per second",
        history.steps(total),
        |step| Some(step.times.count() as f64 / step.length.as_secs_f64()),
        |rate| format!("{rate:.1}"),
    );
    let head = format!("<h2>Commits led by this node</h2>{rate}");
    if history.total(total).count() == 0 {
        return head;
    }
    let row = |(at, name): (usize, &str)| {
        let times = history.total(at);
        let [mean, p50, p99] =
            [times.mean(), times.bound(0.5), times.bound(0.99)].map(|time| time.map_or("-".into(), seconds));
        [name.into(), mean, p50, p99]
    };
    let phases = || PHASES.into_iter().enumerate();
    let table = table("Latency by phase", ["Phase", "Mean", "p50 within", "p99 within"], phases().map(row));
    let charts: String = phases()
        .map(|(at, name)| {
            chart(
                &format!("{name}, mean"),
                history.steps(at),
                |step| step.times.mean().filter(|mean| *mean >= 1e-6),
                seconds,
            )
        })
        .collect();
    format!(r#"{head}{table}<div class="charts">{charts}</div>"#)
}

fn storage(metrics: &Metrics) -> String {
    let row = |of: &ShardMetrics| {
        let sync = seconds(of.log_sync.value_at_quantile(0.99) as f64 / 1e9);
        [
            of.shard.to_string(),
            of.states.values().sum::<u64>().to_string(),
            bytes(of.log_bytes),
            bytes(of.log_bytes_max),
            sync,
        ]
    };
    let table = table("Log and disk", ["Shard", "Groups", "Log", "Limit", "Sync p99"], metrics.shards.iter().map(row));
    let room = metrics
        .disk
        .map_or("free space unknown".into(), |(free, size)| format!("{} of {} free", bytes(free), bytes(size)));
    format!("{table}<p>{}: {room}</p>", escape(&metrics.dir.to_string_lossy()))
}

pub(super) fn render(metrics: &Metrics, history: &History) -> String {
    let node = metrics.node;
    let cluster = escape(&metrics.cluster);
    let version = env!("CARGO_PKG_VERSION");
    let tls = metrics
        .certificate
        .as_ref()
        .map_or("no TLS".into(), |of| format!("certificate valid for {} more days", of.seconds_left.max(0) / 86_400));
    let main = [problems(metrics), nodes(metrics), troubled(metrics), commits(history), storage(metrics)].join("\n");
    let style = include_str!("page.css");
    format!(
        r#"<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>Synod node {node}</title><style>{style}</style></head>
<body><header><h1>Synod node {node}</h1><p>Cluster {cluster}, release {version}, {tls}</p>
<nav><a href=".">Reload</a><a href="metrics">Metrics</a><a href="metrics/groups">Groups</a><a href="readyz">Readiness</a></nav>
</header><main>{main}</main></body></html>
"#
    )
}

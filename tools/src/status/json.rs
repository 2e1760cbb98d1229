//! `synod status --json`. Later releases may add keys, but change and remove none.

use serde_json::{Value, json};
use synod::client::log_requests::LinkHealth;
use synod::config::{Cluster, hosts};
use synod::{GroupId, NodeId};

use super::report::Report;

pub(super) fn render(cluster: &Cluster, report: &Report) -> String {
    let Report { survey, health, verdict, problems, failure, .. } = report;
    let nodes = survey.nodes.iter().map(|(node, answer)| {
        let (member, layout) = (cluster.members.iter().find(|member| member.node == *node), survey.layout.node(*node));
        let health = health.get(node);
        json!({
            "node": node,
            "address": member.map(|member| hosts::show(member.address)),
            "zone": layout.map(|layout| &layout.zone),
            "drained": layout.is_some_and(|layout| layout.drained),
            "up": answer.is_ok(),
            "error": answer.as_ref().err().map(ToString::to_string),
            "process": answer.as_ref().ok().map(|up| up.process),
            "ready": health.map(|health| health.ready),
            "ready_for_reads": health.map(|health| health.ready_for_reads),
            "release": health.map(|health| &health.version),
            "io": health.map(|health| health.io),
            "lone_write": health.map(|health| &health.lone_write),
            "metrics": health.map(|health| &health.metrics),
            "links": health.map(|health| health.links.iter().map(link).collect::<Value>()),
            "certificate_not_after": health.map(|health| health.certificate_not_after),
        })
    });
    let groups = survey.groups(cluster).into_iter().map(|group| {
        let replicas: Value = survey.answers().filter_map(|up| replica(report, up.node, group)).collect();
        let placed = survey.layout.group(group);
        json!({
            "group": group,
            "leader": survey.leader(group),
            "placed_on": placed.map(|placed| &placed.nodes),
            "moving": placed.is_some_and(|placed| placed.moving),
            "copies_lacking": survey.copies_lacking(group),
            "replicas": replicas,
        })
    });
    let all = json!({
        "cluster": cluster.cluster,
        "ok": failure.is_none() && problems.is_empty(),
        "problems": failure.iter().chain(problems).collect::<Vec<_>>(),
        "can_stop_any_node": verdict.as_ref().is_ok_and(Vec::is_empty),
        "notes": Vec::from_iter(report.note().into_iter().chain(report.socket_limits())),
        "nodes": nodes.collect::<Value>(),
        "groups": groups.collect::<Value>(),
    });
    format!("{all}\n")
}

fn link(link: &LinkHealth) -> Value {
    json!({ "node": link.node, "round_trip_us": link.round_trip.as_micros(), "socket_limited": link.is_socket_limited })
}

fn replica(report: &Report, node: NodeId, group: GroupId) -> Option<Value> {
    let (info, log) = (report.survey.group(node, group)?, report.logs.get(&(node, group)));
    let index = |index: u64| (index > 0).then_some(index);
    Some(json!({
        "node": node,
        "shard": info.shard,
        "applied_slot": info.applied_slot,
        "first_index": info.first_index,
        "next_index": info.next_index,
        "chain": format!("{:08x}", info.chain),
        "votes": info.votes,
        "witness": info.witness,
        "lease": info.lease,
        "checkpoint_index": index(info.checkpoint_index),
        "pins": info.pins,
        "pinned_index": index(info.pinned_index),
        "phase_1": info.phase_1,
        "phase_2": info.phase_2,
        "shard_log_bytes": info.log_bytes,
        "shard_log_limit_bytes": info.log_bytes_max,
        "keep": log.and_then(|log| log.keep).map(|keep| keep.to_string()),
        "writer_epoch": log.and_then(|log| index(log.writer_epoch)),
        "sealed": log.is_some_and(|log| log.is_sealed),
        "archive_lag_seconds": log.and_then(|log| log.backup.lag_seconds),
        "restoring": log.is_some_and(|log| log.backup.is_restoring),
    }))
}

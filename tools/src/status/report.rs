//! One look at a cluster: all that its nodes say, and what is wrong.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use synod::NodeId;
use synod::client::log_requests::{NodeHealth, PeerInfo};
use synod::client::{Client, Connector};

use super::{Logs, PATIENCE, ask_for_logs, ask_for_peers, lacks_room, wait, why_leaderless};
use crate::survey::Survey;
use crate::waiting::{Waiting, Whom};

/// Two nodes that are up may take so many seconds to find each other.
const CONNECT_SECONDS: u64 = 5;

pub(super) struct Report {
    pub(super) survey: Survey,
    pub(super) logs: Logs,
    /// Nodes of an older release do not say.
    pub(super) health: BTreeMap<NodeId, NodeHealth>,
    pub(super) problems: Vec<String>,
    /// Why the command fails.
    pub(super) failure: Option<String>,
}

impl Report {
    /// With `patience`, first waits for so many seconds for a whole cluster.
    pub(super) fn take(client: &mut Client, cluster: &Connector, patience: Option<u32>) -> Self {
        let waiting = Waiting::new(cluster, Whom::All, "to say how far it is");
        let mut survey = Survey::take(client, cluster);
        drop(waiting);
        let lacks =
            patience.and_then(|seconds| wait(client, cluster, &mut survey, Duration::from_secs(seconds.into())));
        let (logs, peers) = (ask_for_logs(client, &survey), ask_for_peers(client, &survey));

        let down = survey.nodes.iter().filter_map(|(_, answer)| Some(answer.as_ref().err()?.to_string()));
        let mut problems: Vec<String> = down
            .map(|why| if why.contains("cannot connect") { why + ": start it, or read its log" } else { why })
            .collect();
        problems.extend(super::placement::problem(&survey));
        problems.extend(lacks_room(&logs));
        let mut health = BTreeMap::new();
        for node in survey.answers().map(|up| up.node) {
            match client.health(node, PATIENCE) {
                Ok(told) => {
                    problems.extend(told.problems.iter().map(|problem| format!("node {node}: {problem}")));
                    health.insert(node, told);
                }
                Err(error) if error.is_older_release() => {}
                Err(error) => problems.push(format!("node {node} does not say how it is: {error}")),
            }
        }
        problems.extend(apart(&peers));
        problems.extend(differing(&survey));
        problems.extend(cluster.warning());
        let failure = match survey.leaderless(cluster) {
            Some(group) => Some(format!("group {group} has no leader: {}", why_leaderless(&survey, &peers))),
            None => lacks.map(|lacks| format!("no node can be stopped yet: {lacks}")),
        };
        Self { survey, logs, health, problems, failure }
    }

    pub(super) fn nodes_table(&self) -> String {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let row = |[node, release, certificate, page, write]: [&str; 5]| {
            format!("{node:>5} {release:>8} {certificate:>12}  {page:<28} {write}").trim_end().to_owned() + "\n"
        };
        let line = |(node, answer): &(NodeId, Result<_, _>)| {
            let Some(health) = self.health.get(node) else {
                return row([&node.to_string(), if answer.is_ok() { "?" } else { "down" }, "", "", ""]);
            };
            let left = health
                .certificate_not_after
                .map_or("-".into(), |end| format!("{} days", end.saturating_sub(now) / 86_400));
            let page = health.metrics.as_ref().map_or("-".into(), |address| format!("http://{address}/"));
            row([&node.to_string(), &health.version, &left, &page, &health.lone_write])
        };
        row(["node", "release", "certificate", "status_page", "lone_write"])
            + &self.survey.nodes.iter().map(line).collect::<String>()
    }
}

/// Nodes that are up, and have both been without each other for a while.
fn apart(peers: &BTreeMap<NodeId, Vec<PeerInfo>>) -> Vec<String> {
    let away = |from, to: &NodeId| {
        let (seconds, why) = peers[from].iter().find(|peer| peer.node == *to)?.away.as_ref()?;
        (*seconds >= CONNECT_SECONDS).then_some(why)
    };
    let pairs = peers.keys().flat_map(|from| peers.keys().map(move |to| (from, to)));
    pairs
        .filter_map(|(from, to)| {
            Some(format!("node {from} has no connection to node {to}: {}", away(to, from).and(away(from, to))?))
        })
        .collect()
}

/// The first group of which two nodes have applied as much, but not the same.
fn differing(survey: &Survey) -> Option<String> {
    let mut seen = BTreeMap::new();
    let replicas = survey.answers().flat_map(|up| up.groups.iter().map(|info| (up.node, info)));
    replicas.filter(|(_, info)| !info.witness).find_map(|(node, info)| {
        let (other, chain) = *seen.entry((info.group, info.applied_slot)).or_insert((node, info.chain));
        let cure = "if this lasts, stop the one that differs from most, and keep its directory";
        (chain != info.chain)
            .then(|| format!("nodes {other} and {node} hold different entries of group {}: {cure}", info.group))
    })
}

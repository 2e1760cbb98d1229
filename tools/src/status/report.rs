//! Polls a cluster, and collects its state and its problems.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use synod::client::log_requests::{LinkHealth, NodeHealth, PeerInfo};
use synod::client::{ClientError, Connector, ErrorKind};
use synod::config::hosts;
use synod::{GroupId, NodeId};

use super::snapshot::Snapshot;
use super::verdict::{Obstacle, Verdict, find_divergence, judge, name};
use super::{Logs, TIMEOUT, out_of_space_messages, why_leaderless};
use crate::clients::Clients;
use crate::holes;
use crate::survey::Survey;
use crate::terminal::Progress;
use crate::waiting::{REPORT_AFTER, WaitFor, Waiting, report_wait};

/// A connection between two running nodes may be down this long before it is reported.
const CONNECT_SECONDS: u64 = 5;
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Without `--wait`: how long a node may be behind before it is reported as lagging.
const LAG_GRACE: Duration = Duration::from_secs(1);

pub(super) struct Report {
    pub(super) survey: Survey,
    pub(super) logs: Logs,
    /// The health of each node that has reported it.
    pub(super) health: BTreeMap<NodeId, NodeHealth>,
    pub(super) verdict: Verdict,
    /// This and `failure` are both empty only if any one node can be stopped and all nodes except witnesses are ready.
    pub(super) problems: Vec<String>,
    /// Why the command fails.
    pub(super) failure: Option<String>,
}

/// Polls until any one node can be stopped or `timeout` expires. Without a timeout, waits only for lagging nodes.
fn poll_until_healthy(clients: &mut Clients, cluster: &Connector, timeout: Option<Duration>) -> (Snapshot, Verdict) {
    let waiting = Waiting::new(cluster, WaitFor::All, "to report its status");
    let mut snapshot = Snapshot::take(clients, cluster);
    drop(waiting);
    let mut verdict = judge(cluster, &snapshot, &snapshot);
    let (start, mut progress, mut is_reported) = (Instant::now(), Progress::new(), false);
    let mut goal = None;
    while let Err(obstacle) = &verdict {
        let only_lags = matches!(obstacle, Obstacle::Lags { .. });
        let grace = if only_lags { LAG_GRACE } else { Duration::ZERO };
        if timeout.unwrap_or_default().max(grace) <= start.elapsed() {
            break;
        }
        if REPORT_AFTER <= start.elapsed() && !std::mem::replace(&mut is_reported, true) {
            report_wait(obstacle);
        }
        progress.update(|| obstacle.to_string());
        std::thread::sleep(POLL_INTERVAL);
        let before = std::mem::replace(&mut snapshot, Snapshot::take(clients, cluster));
        // Under load every replica lags, and a learner polls. So the goal stays until they have all reached it.
        if !only_lags {
            goal = None;
        }
        verdict = judge(cluster, &snapshot, goal.get_or_insert(before));
    }
    (snapshot, verdict)
}

impl Report {
    /// With `wait`, first waits up to that many seconds until any one node can be stopped.
    pub(super) fn take(clients: &mut Clients, cluster: &Connector, wait: Option<u32>) -> Self {
        let timeout = wait.map(|seconds| Duration::from_secs(seconds.into()));
        let (Snapshot { survey, logs, holes, peers, .. }, verdict) = poll_until_healthy(clients, cluster, timeout);

        let down = survey.nodes.iter().filter_map(|(_, answer)| answer.as_ref().err());
        let mut problems: Vec<String> = down
            .map(|error| match error.kind() {
                ErrorKind::Unreachable => format!("{error}: start it, or read its log"),
                _ => error.to_string(),
            })
            .collect();
        problems.extend(super::placement::problem(&survey));
        let mut health = BTreeMap::new();
        let up = survey.answers().map(|up| up.node);
        for (node, response) in clients.ask(up, |client, node| client.health(node, TIMEOUT)) {
            match response {
                Ok(reported) => {
                    problems.extend(reported.problems.iter().map(|problem| format!("node {node}: {problem}")));
                    health.insert(node, reported);
                }
                Err(error) => problems.push(format!("node {node} does not report its health: {error}")),
            }
        }
        problems.extend(out_of_space_messages(&logs));
        problems.extend(holes::describe(&holes));
        problems.extend(disconnected_pairs(&peers));
        problems.extend(find_divergence(&survey).map(|obstacle| obstacle.to_string()));

        let obstacle = verdict.as_ref().err().map(|obstacle| format!("no node can be stopped yet: {obstacle}"));
        let failure = match survey.leaderless(cluster).or_else(|| first_unconfirmed(cluster, &survey)) {
            Some(group) => Some(format!("group {group} has no leader: {}", why_leaderless(&survey, &peers))),
            None if wait.is_some() => obstacle,
            None => {
                let is_said = matches!(verdict, Err(Obstacle::Down(_) | Obstacle::Differ(..))) && !problems.is_empty();
                problems.extend(obstacle.filter(|_| !is_said));
                None
            }
        };
        if failure.is_none() && problems.is_empty() {
            let is_witness = |node| {
                survey.answers().any(|up| up.node == node && up.groups.iter().any(|info| info.witness))
                    || survey.layout.node(node).is_some_and(|layout| layout.witness)
            };
            let unready = health.iter().filter(|(node, health)| !health.ready && !is_witness(**node));
            problems.extend(
                unready.map(|(node, _)| format!("node {node} is not ready for clients: its status page says why")),
            );
        }
        problems.extend(cluster.warning());
        Self { survey, logs, health, verdict, problems, failure }
    }

    /// Describes the groups that `--wait` ignores, because they have too few replicas to survive a node failure.
    pub(super) fn note(&self) -> Option<String> {
        let exempt: &[GroupId] = self.verdict.as_ref().ok()?;
        let (who, verb) = match exempt {
            [] => return None,
            [only] => (name(*only), "was"),
            [first, second] => (format!("{} and {}", name(*first), name(*second)), "were"),
            [first, more @ ..] => (format!("{} and {} more groups or directories", name(*first), more.len()), "were"),
        };
        Some(format!("{who} {verb} given only one or two copies, and cannot make progress while one copy is down"))
    }

    /// Describes the cluster's archive, if it has one.
    pub(super) fn archive_lag(&self) -> Option<String> {
        let lags = self.logs.iter().filter_map(|((_, group), log)| Some((log.backup.lag_seconds?, *group)));
        Some(match lags.max()? {
            (0, _) => "the archive is up to date".into(),
            (seconds, group) => {
                format!("the archive is {seconds} s behind in group {group}: check `synod archive run` if that grows")
            }
        })
    }

    /// Names the links whose throughput a socket buffer limits. The cluster is healthy nevertheless.
    pub(super) fn socket_limits(&self) -> impl Iterator<Item = String> {
        let links = self.health.iter().flat_map(|(node, health)| health.links.iter().map(move |link| (node, link)));
        links.filter(|(_, link)| link.is_socket_limited).map(|(node, link)| {
            format!(
                "the socket buffer of node {node} limits its throughput to node {}: raise the last values of the \
                 sysctls net.ipv4.tcp_wmem and net.ipv4.tcp_rmem on both hosts",
                link.node
            )
        })
    }

    pub(super) fn nodes_table(&self, cluster: &Connector) -> String {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let row = |[node, release, certificate, page, write, io, links]: [&str; 7]| {
            format!("{node:>5} {release:>8} {certificate:>12}  {page:<28} {write:<20} {io:<8} {links}")
                .trim_end()
                .to_owned()
                + "\n"
        };
        let line = |(node, answer): &(NodeId, Result<_, _>)| {
            let Some(health) = self.health.get(node) else {
                return row([&node.to_string(), if answer.is_ok() { "?" } else { "down" }, "", "", "", "", ""]);
            };
            let left = health
                .certificate_not_after
                .map_or("-".into(), |end| format!("{} days", end.saturating_sub(now) / 86_400));
            let page = health.metrics.as_ref().map_or("-".into(), |address| page_url(address, *node, cluster));
            let link = |link: &LinkHealth| format!("{}:{:.1}", link.node, link.round_trip.as_secs_f64() * 1e3);
            let links = Vec::from_iter(health.links.iter().map(link)).join(" ");
            row([&node.to_string(), &health.version, &left, &page, &health.lone_write, &health.io.to_string(), &links])
        };
        row(["node", "release", "certificate", "status_page", "lone_write", "io", "round_trips_ms"])
            + &self.survey.nodes.iter().map(line).collect::<String>()
    }
}

/// The first group whose leader no quorum follows. A leader that was just cut off still calls itself one.
fn first_unconfirmed(cluster: &Connector, survey: &Survey) -> Option<GroupId> {
    let is_doubtful = |group: &GroupId| {
        let Some(leader) = survey.leader(*group).and_then(|node| survey.group(node, *group)) else { return false };
        let followers = survey.replicas(*group).filter(|(_, info)| info.votes && info.leader == leader.leader);
        followers.count() < leader.phase_2 as usize
    };
    // The survey may lack voters, or have met an election.
    let mut client = cluster.client();
    client.set_timeout(TIMEOUT);
    let mut doubtful = survey.groups(cluster).into_iter().filter(is_doubtful);
    doubtful.find(|group| matches!(client.confirmed_leader(*group), Err(ClientError::NoLeader { .. })))
}

/// Reports pairs of running nodes that both have had no connection to each other for a while.
fn disconnected_pairs(peers: &BTreeMap<NodeId, Vec<PeerInfo>>) -> Vec<String> {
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

/// A node that listens on all its interfaces serves the page at the host that clients dial.
fn page_url(listen: &str, node: NodeId, cluster: &Connector) -> String {
    if let Ok(listen) = listen.parse::<SocketAddr>()
        && listen.ip().is_unspecified()
        && let Ok(mut member) = cluster.clone().find(node)
    {
        member.address.set_port(listen.port());
        return format!("http://{}/", hosts::show(member.address));
    }
    format!("http://{listen}/")
}

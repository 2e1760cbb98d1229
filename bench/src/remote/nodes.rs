//! The nodes of a running cluster: which respond, their settings, and their statistics.
//!
//! Invariant: a setting is among the run's conditions only if all responding nodes report the same value.

use std::collections::BTreeMap;
use std::path::Path;

use synod::NodeId;
use synod::client::log_requests::{NodeHealth, ShardStatistics};
use synod::client::protocol::{ReplyV1, Request, SHARDS};
use synod::client::{Client, ClientError, Connector};
use synod::config::{ClusterConfig, IoDriver, Member};

use super::{QUERY_TIMEOUT, RemoteError};
use crate::conditions::{Disk, Durability, Io, SyncMode};
use crate::histogram::LatencyHistogram;
use crate::load_results::{NodeFault, NodeState};
use crate::measure::Measurement;
use crate::report::{NodeSettings, PhasesUs};

/// A cluster in which at least one node responds.
pub(super) struct Nodes {
    /// Has only the nodes that responded at the start, including those that the cluster file does not list.
    pub(super) cluster: Connector,
    /// Also has the nodes that were down. One that returns can become a leader of the run's groups.
    pub(super) all: Connector,
    /// Each responding node's shard count.
    shards: BTreeMap<NodeId, u32>,
    down: Vec<(NodeId, ClientError)>,
    has_tls: bool,
}

impl Nodes {
    pub(super) fn connect(file: &Path) -> Result<Self, RemoteError> {
        let mut config = ClusterConfig::read(file)?;
        let mut client = Connector::new(config.clone())?.client();
        let (mut members, mut shards, mut down) = (config.cluster.members.clone(), BTreeMap::new(), Vec::new());
        let mut next = 0;
        while let Some(&Member { node, .. }) = members.get(next) {
            next += 1;
            match shard_count(&mut client, node) {
                Ok(count) => _ = shards.insert(node, count),
                Err(error) => {
                    down.push((node, error));
                    continue;
                }
            }
            for peer in client.peers(node, QUERY_TIMEOUT).unwrap_or_default() {
                if members.iter().all(|member| member.node != peer.node) {
                    members.extend(client.connector().clone().find(peer.node));
                }
            }
        }
        let Some(most_shards) = shards.values().max() else {
            let lines = down.iter().map(|(_, error)| format!("  {error}")).collect::<Vec<_>>().join("\n");
            let is_refused = members.iter().any(|member| client.refusal(member.node).is_some());
            return Err(if is_refused { RemoteError::Refused(lines) } else { RemoteError::Down(lines) });
        };
        // The file's count may be out of date, and limits the shards that a client can connect to.
        config.cluster.shards = *most_shards as usize;
        config.cluster.members = members;
        let all = Connector::new(config.clone())?;
        config.cluster.members.retain(|member| shards.contains_key(&member.node));
        Ok(Self { has_tls: config.tls.is_some(), cluster: Connector::new(config)?, all, shards, down })
    }

    pub(super) fn are_all_up(&self) -> bool {
        self.down.is_empty()
    }

    /// Puts the nodes' settings into the report, and says which are unknown.
    pub(super) fn describe(&self, run: &mut Measurement<'_>) {
        let (mut client, statistics) = (self.cluster.client(), self.statistics());
        let health =
            BTreeMap::from_iter(self.shards.keys().map(|&node| (node, client.health(node, QUERY_TIMEOUT).ok())));
        run.report.node_settings = self.settings(&health, &statistics);
        let io = common(health.values().map(|health| health.as_ref().map(|health| health.io))).flatten();
        let syncs = statistics.setting(|shard| shard.syncs);
        run.report.durability = match (statistics.setting(|shard| shard.in_memory).flatten(), syncs) {
            (Some(true), _) => Durability::None,
            (Some(false), Some(true)) => Durability::Durable,
            (Some(false), Some(false)) => Durability::Os,
            _ => Durability::Unknown,
        };
        let conditions = &mut run.report.conditions;
        conditions.cluster = Some(self.cluster.cluster.clone());
        conditions.replicas = (self.shards.len() + self.down.len()) as u16;
        conditions.shards = self.cluster.shards as u16;
        conditions.tls = self.has_tls;
        conditions.io = io.map_or(Io::Unknown, |io| if io == IoDriver::Portable { Io::Portable } else { Io::Uring });
        conditions.sync = syncs.map_or(SyncMode::Unknown, |syncs| if syncs { SyncMode::Durable } else { SyncMode::Os });
        let blocks = statistics.setting(|shard| shard.blocking_disk);
        conditions.disk = blocks.map_or(Disk::Unknown, |blocks| if blocks { Disk::Blocking } else { Disk::Uring });
        conditions.retain_mib = statistics.setting(|shard| shard.retain_mib);
        conditions.spin_us = statistics.setting(|shard| shard.spin_us);

        for &(node, ref error) in &self.down {
            let what = format!("node {node} was down at the start, and is neither measured nor verified ({error})");
            run.node_fault(NodeFault { node, state: NodeState::Down, what });
        }
        if common(self.shards.values()).is_none() {
            run.caveat("the nodes' shard counts differ; the report states the highest".to_owned());
        }
        statistics.explain_gaps(run);
        if let Some(warning) = self.cluster.warning() {
            run.live.note(&warning);
        }
    }

    /// The releases and settings of the nodes that report them.
    fn settings(&self, health: &BTreeMap<NodeId, Option<NodeHealth>>, statistics: &Statistics) -> NodeSettings {
        let mut by_key: BTreeMap<&str, Vec<(NodeId, String)>> = BTreeMap::new();
        for (node, shards) in &self.shards {
            let (Some(health), Ok([shard, ..])) = (&health[node], statistics.0[node].as_deref()) else { continue };
            for (key, value) in [
                ("release", health.version.clone()),
                ("shards", shards.to_string()),
                ("io", format!("{:?}", health.io).to_lowercase()),
                ("lone_write", health.lone_write.clone()),
                ("sync", if shard.syncs { SyncMode::Durable } else { SyncMode::Os }.to_string()),
                ("disk", if shard.blocking_disk { Disk::Blocking } else { Disk::Uring }.to_string()),
                ("in_memory", shard.in_memory.map_or_else(|| "unknown".to_owned(), |is| is.to_string())),
                ("retain_mib", shard.retain_mib.to_string()),
                ("spin_us", shard.spin_us.to_string()),
            ] {
                by_key.entry(key).or_default().push((*node, value));
            }
        }
        let summary = |values: &[(NodeId, String)]| {
            let each =
                || Vec::from_iter(values.iter().map(|(node, value)| format!("{value} on node {node}"))).join(", ");
            common(values.iter().map(|(_, value)| value.clone())).unwrap_or_else(each)
        };
        by_key.iter().map(|(key, values)| ((*key).to_owned(), summary(values))).collect()
    }

    /// Queries all nodes at the same time, so that their statistics cover the same period.
    pub(super) fn statistics(&self) -> Statistics {
        std::thread::scope(|scope| {
            let query = |&node| (node, scope.spawn(move || self.cluster.client().statistics(node, QUERY_TIMEOUT)));
            let queries: Vec<_> = self.shards.keys().map(query).collect();
            Statistics(
                queries.into_iter().map(|(node, query)| (node, query.join().expect("no query panics"))).collect(),
            )
        })
    }
}

fn shard_count(client: &mut Client, node: NodeId) -> Result<u32, ClientError> {
    match client.call(node, &Request::Info { group: SHARDS, behind: u64::MAX }, QUERY_TIMEOUT)? {
        ReplyV1::Info { shards, .. } => Ok(shards.max(1)),
        ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {node}: {text}"))),
        other => Err(ClientError::Failed(format!("node {node} responded with {other:?}"))),
    }
}

/// The value, if all are equal.
fn common<T: PartialEq>(mut values: impl Iterator<Item = T>) -> Option<T> {
    let first = values.next()?;
    values.all(|value| value == first).then_some(first)
}

/// The statistics of each node's shards at one time.
pub(super) struct Statistics(BTreeMap<NodeId, Result<Vec<ShardStatistics>, ClientError>>);

impl Statistics {
    fn setting<T: PartialEq>(&self, of: impl Fn(&ShardStatistics) -> T) -> Option<T> {
        common(self.0.values().map(|shards| shards.as_ref().ok()?.first().map(&of))).flatten()
    }

    fn explain_gaps(&self, run: &mut Measurement<'_>) {
        for (node, _) in self.0.iter().filter(|(_, shards)| shards.is_err()) {
            run.caveat(format!("node {node} did not respond, so its phases and CPU time are missing"));
        }
    }
}

/// The nodes' statistics at three times of a run.
pub(super) struct Snapshots {
    /// At the start of the measured time.
    pub(super) at_start: Statistics,
    /// At the end of the measured time. The CPU time ends here, as the throughput does.
    pub(super) at_end: Statistics,
    /// After the wait for late entries. The phases end here, as the latencies do.
    pub(super) closed: Statistics,
}

impl Snapshots {
    /// Puts the phases and the CPU time into the report.
    pub(super) fn report(&self, run: &mut Measurement<'_>) {
        for statistics in [&self.at_start, &self.at_end, &self.closed] {
            statistics.explain_gaps(run);
        }
        let (mut phases, mut cpu_ns) = (Vec::new(), Some(0));
        for (node, at_start) in &self.at_start.0 {
            let (Ok(at_start), Ok(at_end), Ok(closed)) = (at_start, &self.at_end.0[node], &self.closed.0[node]) else {
                cpu_ns = None;
                continue;
            };
            let cpu = |shards: &[ShardStatistics]| shards.first()?.process_cpu_ns;
            let shards =
                at_start.iter().zip(closed).flat_map(|(before, after)| before.phases.iter().zip(&after.phases));
            let added = shards.map(|((_, before), (name, after))| Some((name.clone(), difference(before, after)?)));
            let used_ns = cpu(at_end).zip(cpu(at_start)).and_then(|(after, before)| after.checked_sub(before));
            if let Some((added, used_ns)) = added.collect::<Option<Vec<_>>>().zip(used_ns) {
                phases.extend(added);
                cpu_ns = cpu_ns.map(|sum| sum + used_ns);
            } else {
                run.caveat(format!("node {node} restarted, so its phases and CPU time are missing"));
                let what = format!("node {node} restarted");
                run.node_fault(NodeFault { node: *node, state: NodeState::Down, what });
                cpu_ns = None;
            }
        }
        run.report.phases_us = PhasesUs::from_iter(phases);
        run.report.cpu_seconds = cpu_ns.map(|ns| (ns as f64 / 1e6).round() / 1e3);
    }
}

/// The latencies that were added to a cumulative histogram; `None` if it was reset in between.
fn difference(before: &[(u64, u64)], after: &[(u64, u64)]) -> Option<LatencyHistogram> {
    let mut counts: BTreeMap<u64, u64> = after.iter().copied().collect();
    for (value_ns, earlier) in before {
        let count = counts.get_mut(value_ns)?;
        *count = count.checked_sub(*earlier)?;
    }
    let mut added = LatencyHistogram::new();
    counts.into_iter().for_each(|(value_ns, count)| added.record_n(value_ns, count));
    Some(added)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latencies_between_two_snapshots_count() {
        let added = difference(&[(1000, 5), (9000, 1)], &[(500, 1), (1000, 7), (9000, 1)]).unwrap();
        assert_eq!((added.count(), added.max_us()), (3, Some(1.0)));
        assert_eq!(difference(&[(1000, 5)], &[(1000, 4)]), None);
    }
}

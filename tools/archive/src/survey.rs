//! Lists the groups of a cluster, with a few requests per node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use synod::client::log_requests::LogInfo;
use synod::client::{AsyncClient, Client, ClientError, Connector};
use synod::{GroupId, NodeId};
use tokio::task::JoinSet;

use crate::error::{Error, ErrorKind, Result};

const TIMEOUT: Duration = Duration::from_secs(2);
/// A node that has timed out is left out for this long, while others respond.
const SILENCE: Duration = Duration::from_secs(30);

/// The most advanced replica of each group, by id and uid. A lagging node may still report a dropped group.
pub(crate) type Logs = BTreeMap<(GroupId, u128), LogInfo>;

pub(crate) fn connect(cluster: &Connector) -> Result<AsyncClient> {
    AsyncClient::on_tokio(cluster.clone()).map_err(Error::refused)
}

pub(crate) struct Survey {
    cluster: Connector,
    clients: BTreeMap<NodeId, Client>,
    timed_out: BTreeMap<NodeId, Instant>,
}

impl Survey {
    pub(crate) fn new(cluster: &Connector) -> Self {
        Self { cluster: cluster.clone(), clients: BTreeMap::new(), timed_out: BTreeMap::new() }
    }

    /// Asks the cluster file's nodes and their peers. Fails only if no node responds.
    pub(crate) async fn logs(&mut self) -> Result<Logs> {
        let (mut due, mut asked) = (Vec::from_iter(self.cluster.members.iter().map(|member| member.node)), Vec::new());
        let (mut tasks, mut logs, mut outcome) = (JoinSet::new(), Logs::new(), None);
        let started = Instant::now();
        loop {
            while let Some(node) = due.pop() {
                if !asked.contains(&node) && self.timed_out.get(&node).is_none_or(|at| at.elapsed() > SILENCE) {
                    asked.push(node);
                    let mut client = self.clients.remove(&node).unwrap_or_else(|| self.cluster.client());
                    tasks.spawn_blocking(move || (node, ask(&mut client, node), client));
                }
            }
            let Some((node, response, client)) = tasks.join_next().await.transpose()? else { break };
            self.clients.insert(node, client);
            if response.is_err() && started.elapsed() > TIMEOUT / 2 {
                self.timed_out.insert(node, Instant::now());
            }
            let response = response.map(|(peers, replicas)| {
                due = peers;
                for replica in replicas {
                    let best = logs.entry((replica.group, replica.uid)).or_insert(replica);
                    // The size must not depend on which replica is ahead: its growth starts a round.
                    let bytes = best.bytes.max(replica.bytes);
                    *best = std::cmp::max_by_key(*best, replica, |of| (of.next_index, of.writer_epoch, of.is_sealed));
                    best.bytes = bytes;
                }
            });
            outcome = outcome.filter(std::result::Result::is_ok).or(Some(response));
        }
        let outcome = outcome.map_or(Err(Error::new(ErrorKind::Cluster, "no node responds")), |outcome| Ok(outcome?));
        outcome.inspect_err(|_| self.timed_out.clear()).map(|()| logs)
    }
}

fn ask(client: &mut Client, node: NodeId) -> std::result::Result<(Vec<NodeId>, Vec<LogInfo>), ClientError> {
    Ok((client.peers(node, TIMEOUT)?.iter().map(|peer| peer.node).collect(), client.logs(node, TIMEOUT)?))
}

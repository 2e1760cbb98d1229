//! Lists the groups of a cluster, with a few requests per node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use synod::client::log_requests::LogInfo;
use synod::client::{AsyncClient, Client, ClientError, Connector};
use synod::{GroupId, NodeId};
use tokio::task::JoinSet;

use crate::clock::{Clocks, Reading};
use crate::error::{Error, ErrorKind, Result};
use crate::format::Time;

const TIMEOUT: Duration = Duration::from_secs(2);
/// A node that has timed out is left out for this long, while others respond.
const SILENCE: Duration = Duration::from_secs(30);

/// The most advanced replica of each group, by id and uid. A lagging node may still report a dropped group.
pub(crate) type Logs = BTreeMap<(GroupId, u128), LogInfo>;

pub(crate) fn connect(cluster: &Connector) -> Result<AsyncClient> {
    AsyncClient::on_tokio(cluster.clone()).map_err(Error::refused)
}

/// What a survey may have missed because nodes were silent.
#[derive(Default)]
pub(crate) struct Doubts {
    /// The groups whose leaders have not responded. Their other replicas may be stale.
    pub(crate) stale: BTreeSet<GroupId>,
    /// Why whole groups may be missing.
    pub(crate) failure: Option<Error>,
}

pub(crate) struct Survey {
    cluster: Connector,
    clients: BTreeMap<NodeId, Client>,
    timed_out: BTreeMap<NodeId, Instant>,
    /// The nodes that the last survey has not heard from.
    silent: BTreeSet<NodeId>,
    clocks: Clocks,
    /// The uids of the groups whose sole copies have been reported.
    reported: BTreeSet<u128>,
}

impl Survey {
    pub(crate) fn new(cluster: &Connector) -> Self {
        Self {
            cluster: cluster.clone(),
            clients: BTreeMap::new(),
            timed_out: BTreeMap::new(),
            silent: BTreeSet::new(),
            clocks: Clocks::default(),
            reported: BTreeSet::new(),
        }
    }

    pub(crate) fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Like [`Self::logs`], for a caller that must know whether it has seen all commits before this call.
    pub(crate) async fn checked_logs(&mut self) -> Result<(Logs, Doubts)> {
        let logs = self.logs().await?;
        if self.silent.is_empty() {
            return Ok((logs, Doubts::default()));
        }
        let mut clients = std::mem::take(&mut self.clients);
        let silent = self.silent.clone();
        let inquire = move || {
            let mut responsive = Vec::from_iter(clients.iter_mut().filter(|(node, _)| !silent.contains(node)));
            let infos = responsive.iter_mut().filter_map(|(node, client)| client.info(**node, TIMEOUT).ok());
            let led = infos.flat_map(|info| info.groups).filter(|group| group.epoch > 0);
            let leaders = BTreeMap::from_iter(led.map(|group| (group.group, group.leader)));
            let (_, client) = &mut responsive[0];
            client.set_timeout(TIMEOUT);
            (leaders, client.current_layout(), clients)
        };
        let (leaders, layout, clients) = tokio::task::spawn_blocking(inquire).await?;
        self.clients = clients;
        // A replica may have caught up only since the first survey, on becoming the leader.
        let logs = self.logs().await?;
        let mut groups = BTreeSet::from_iter(logs.keys().map(|(id, _)| *id));
        let failure = layout.map_or_else(
            |error| Some(error.into()),
            |layout| {
                let missing = layout
                    .groups
                    .iter()
                    .find(|listed| (!listed.is_dropped() || listed.moving) && !groups.contains(&listed.group))?;
                Some(Error::new(ErrorKind::Cluster, "no replica responds").in_group(missing.group))
            },
        );
        groups.retain(|id| leaders.get(id).is_none_or(|leader| self.silent.contains(leader)));
        Ok((logs, Doubts { stale: groups, failure }))
    }

    /// A new archive begins where the leader's log does, and so may lack entries that another node still has.
    fn report_sole_copy(&mut self, log: &LogInfo) {
        if let Some((node, before)) = log.sole_copy
            && self.reported.insert(log.uid)
        {
            tracing::warn!(
                group = log.group,
                node,
                before,
                "the archive may lack the entries before this index, which only one damaged replica has: see `synod status`"
            );
        }
    }

    /// Asks the cluster file's nodes and their peers. Fails only if no node responds.
    pub(crate) async fn logs(&mut self) -> Result<Logs> {
        let mut due = Vec::from_iter(self.cluster.members.iter().map(|member| member.node));
        let mut known = BTreeSet::new();
        let mut tasks = JoinSet::new();
        let mut logs = Logs::new();
        let mut outcome = None;
        let started = Instant::now();
        self.silent.clear();
        loop {
            for node in due.drain(..).filter(|node| known.insert(*node)) {
                self.silent.insert(node);
                if self.timed_out.get(&node).is_none_or(|at| at.elapsed() > SILENCE) {
                    let mut client = self.clients.remove(&node).unwrap_or_else(|| self.cluster.client());
                    let reads_clock = self.clocks.is_due(node);
                    tasks.spawn_blocking(move || {
                        let response = ask(&mut client, node);
                        let reading =
                            (reads_clock && response.is_ok()).then(|| read_clock(&mut client, node)).flatten();
                        (node, response, reading, client)
                    });
                }
            }
            let Some((node, response, reading, client)) = tasks.join_next().await.transpose()? else { break };
            self.clients.insert(node, client);
            if let Some(reading) = reading {
                self.clocks.record(node, reading);
            }
            if response.is_err() && started.elapsed() > TIMEOUT / 2 {
                self.timed_out.insert(node, Instant::now());
            }
            let response = response.map(|(peers, replicas)| {
                due = peers;
                self.silent.remove(&node);
                for replica in replicas {
                    self.report_sole_copy(&replica);
                    let best = logs.entry((replica.group, replica.uid)).or_insert(replica);
                    // The size must not depend on which replica is ahead: its growth starts a round.
                    let bytes = best.bytes.max(replica.bytes);
                    *best = std::cmp::max_by_key(*best, replica, |candidate| {
                        (
                            candidate.next_index,
                            candidate.writer_epoch,
                            candidate.is_sealed,
                            candidate.backup.restored_end,
                            candidate.backup.is_restoring,
                            candidate.first_index,
                        )
                    });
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

fn read_clock(client: &mut Client, node: NodeId) -> Option<Reading> {
    let asked = Instant::now();
    Some(Reading { time: Time(client.health(node, TIMEOUT).ok()?.clock_ms), asked, received: Instant::now() })
}

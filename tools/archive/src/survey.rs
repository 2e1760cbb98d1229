//! Lists the groups of a cluster, with a few requests per node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use synod::admin::HoleState;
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

/// The entries that no replica has, by group id and uid, in order.
pub(crate) type Lost = BTreeMap<(GroupId, u128), Vec<Range<u64>>>;

/// What one node reports.
struct Response {
    peers: Vec<NodeId>,
    replicas: Vec<LogInfo>,
    lost: Lost,
}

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
    lost: Lost,
}

impl Survey {
    pub(crate) fn new(cluster: &Connector) -> Self {
        Self {
            cluster: cluster.clone(),
            clients: BTreeMap::new(),
            timed_out: BTreeMap::new(),
            silent: BTreeSet::new(),
            clocks: Clocks::default(),
            lost: Lost::new(),
        }
    }

    pub(crate) fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// As of the last survey.
    pub(crate) fn lost(&self) -> &Lost {
        &self.lost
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

    /// Asks the cluster file's nodes and their peers. Fails only if no node responds.
    pub(crate) async fn logs(&mut self) -> Result<Logs> {
        let mut due = Vec::from_iter(self.cluster.members.iter().map(|member| member.node));
        let mut known = BTreeSet::new();
        let mut tasks = JoinSet::new();
        let mut logs = Logs::new();
        let mut outcome = None;
        let started = Instant::now();
        self.silent.clear();
        self.lost.clear();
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
            let response = response.map(|Response { peers, replicas, lost }| {
                due = peers;
                self.lost.extend(lost);
                self.silent.remove(&node);
                for replica in replicas {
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

fn ask(client: &mut Client, node: NodeId) -> std::result::Result<Response, ClientError> {
    let peers = client.peers(node, TIMEOUT)?.iter().map(|peer| peer.node).collect();
    let replicas = client.logs(node, TIMEOUT)?;
    let mut lost = Lost::new();
    for log in replicas.iter().filter(|log| log.missing > 0) {
        for hole in client.holes(node, log.group, TIMEOUT)?.into_iter().filter(|hole| hole.state == HoleState::Lost) {
            lost.entry((log.group, log.uid)).or_default().push(hole.indexes);
        }
    }
    Ok(Response { peers, replicas, lost })
}

fn read_clock(client: &mut Client, node: NodeId) -> Option<Reading> {
    let asked = Instant::now();
    Some(Reading { time: Time(client.health(node, TIMEOUT).ok()?.clock_ms), asked, received: Instant::now() })
}

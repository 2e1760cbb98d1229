//! Finds replicas and leaders, and connects to them. Both block, so an event loop leaves them to another thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use synod::client::protocol::GroupInfoV1;
use synod::client::{Client, Connector, PolledClient};
use synod::{GroupId, NodeId};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const INFO_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a search waits for a node. A later response counts for the next search.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(50);
/// The pause between two searches.
const PAUSE: Duration = Duration::from_millis(10);

/// Identifies a connection: a node, one of its shards, and a number that tells several connections to it apart.
pub(super) type Endpoint = (NodeId, u32, usize);

/// The replicas that a thread uses.
pub(super) struct Wanted {
    /// Each group, and the node whose replica is wanted; `None` for the leader.
    pub(super) replicas: Vec<(GroupId, Option<NodeId>)>,
    /// The most replicas that share a connection.
    pub(super) per_connection: usize,
}

/// The replicas that store entries, by group, as the responding nodes reported them.
#[derive(Debug, Default)]
pub(crate) struct Survey(BTreeMap<GroupId, Vec<(NodeId, GroupInfoV1)>>);

impl Survey {
    pub(crate) fn take(client: &mut Client) -> Self {
        let mut survey = Self::default();
        for member in client.cluster().members.clone() {
            survey.add(member.node, list_groups(client, member.node));
        }
        survey
    }

    fn add(&mut self, node: NodeId, groups: Vec<GroupInfoV1>) {
        for info in groups.into_iter().filter(|info| !info.witness) {
            self.0.entry(info.group).or_default().push((node, info));
        }
    }

    pub(crate) fn replicas(&self, group: GroupId) -> &[(NodeId, GroupInfoV1)] {
        self.0.get(&group).map_or(&[], Vec::as_slice)
    }

    /// The leader of the highest epoch: an old leader may not know yet that it no longer leads.
    pub(crate) fn leader(&self, group: GroupId) -> Option<&(NodeId, GroupInfoV1)> {
        self.replicas(group).iter().filter(|(_, info)| 0 < info.epoch).max_by_key(|(_, info)| info.epoch)
    }

    /// The node and shard of a replica.
    fn locate(&self, group: GroupId, node: Option<NodeId>) -> Option<(NodeId, u32)> {
        let replica = match node {
            Some(node) => self.replicas(group).iter().find(|(host, _)| *host == node),
            None => self.leader(group),
        };
        replica.map(|(node, info)| (*node, info.shard))
    }
}

/// Empty if the node does not respond.
fn list_groups(client: &mut Client, node: NodeId) -> Vec<GroupInfoV1> {
    client.info(node, INFO_TIMEOUT).map(|info| info.groups).unwrap_or_default()
}

/// Surveys all nodes at once, with a thread for each. So a node that hangs does not delay the news of its successor.
struct Scouts {
    /// A thread ends when its sender is dropped.
    requests: BTreeMap<NodeId, Sender<()>>,
    responses: Receiver<(NodeId, Vec<GroupInfoV1>)>,
    /// The nodes with a query in flight.
    pending: BTreeSet<NodeId>,
    /// The highest epoch of each group so far.
    epochs: BTreeMap<GroupId, u64>,
}

impl Scouts {
    fn start(cluster: &Connector) -> Self {
        let (respond, responses) = channel();
        let mut requests = BTreeMap::new();
        for node in cluster.members.iter().map(|member| member.node) {
            let (request, requested) = channel();
            let (mut client, respond) = (cluster.client(), respond.clone());
            std::thread::spawn(move || {
                for () in requested {
                    // The survey may have ended.
                    let _ = respond.send((node, list_groups(&mut client, node)));
                }
            });
            requests.insert(node, request);
        }
        Self { requests, responses, pending: BTreeSet::new(), epochs: BTreeMap::new() }
    }

    fn survey(&mut self) -> Survey {
        let mut awaited = BTreeSet::new();
        for (node, request) in &self.requests {
            if self.pending.insert(*node) && request.send(()).is_ok() {
                awaited.insert(*node);
            }
        }
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut survey = Survey::default();
        loop {
            let wait =
                if awaited.is_empty() { Duration::ZERO } else { deadline.saturating_duration_since(Instant::now()) };
            let Ok((node, mut groups)) = self.responses.recv_timeout(wait) else { return survey };
            self.pending.remove(&node);
            awaited.remove(&node);
            for info in &mut groups {
                let highest = self.epochs.entry(info.group).or_default();
                *highest = info.epoch.max(*highest);
                // A deposed leader must not get the load because its successor's response is late.
                if info.epoch < *highest {
                    info.epoch = 0;
                }
            }
            survey.add(node, groups);
        }
    }
}

/// The result of a search.
pub(super) struct Found {
    /// The endpoint of each wanted replica, in the same order.
    pub(super) endpoints: Vec<Option<Endpoint>>,
    /// Connections to the endpoints that had none.
    pub(super) connections: Vec<(Endpoint, PolledClient)>,
}

impl Found {
    pub(super) fn new(cluster: &Connector, survey: &Survey, wanted: &Wanted, open: &BTreeSet<Endpoint>) -> Self {
        let mut counts = BTreeMap::new();
        let endpoint = |&(group, node): &_| {
            let (node, shard) = survey.locate(group, node)?;
            let earlier = counts.entry((node, shard)).and_modify(|count| *count += 1).or_insert(0);
            Some((node, shard, *earlier / wanted.per_connection))
        };
        let endpoints: Vec<_> = wanted.replicas.iter().map(endpoint).collect();
        let needed: BTreeSet<_> = endpoints.iter().flatten().copied().collect();
        let connect = |endpoint @ &(node, shard, _): &Endpoint| {
            let member = cluster.members.iter().find(|member| member.node == node)?;
            let connected = cluster.connect_polled(*member, shard.into(), CONNECT_TIMEOUT);
            Some((*endpoint, connected.inspect_err(|error| tracing::info!(%error, "no connection yet")).ok()?))
        };
        Self { endpoints, connections: needed.difference(open).filter_map(connect).collect() }
    }
}

/// A thread that searches for a fixed list of replicas on request.
pub(super) struct Discovery {
    requests: Sender<BTreeSet<Endpoint>>,
    results: Receiver<Found>,
    is_searching: bool,
}

impl Discovery {
    pub(super) fn start(cluster: Connector, wanted: Wanted) -> Self {
        let ((requests, requested), (found, results)) = (channel(), channel());
        std::thread::spawn(move || {
            let mut scouts = Scouts::start(&cluster);
            for open in requested {
                if found.send(Found::new(&cluster, &scouts.survey(), &wanted, &open)).is_err() {
                    return;
                }
                std::thread::sleep(PAUSE);
            }
        });
        Self { requests, results, is_searching: false }
    }

    pub(super) const fn is_searching(&self) -> bool {
        self.is_searching
    }

    /// Starts a search; `open` has the endpoints that need no new connection.
    pub(super) fn search(&mut self, open: BTreeSet<Endpoint>) {
        self.is_searching = self.requests.send(open).is_ok();
    }

    pub(super) fn result(&mut self) -> Option<Found> {
        let found = self.is_searching.then(|| self.results.try_recv().ok())??;
        self.is_searching = false;
        Some(found)
    }
}

//! Routes each call to the group's leader if it is reachable, and otherwise to the next node that can serve the call.
//!
//! A route is only a hint: every node forwards submissions, and every replica that stores entries serves reads.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::{FutureExt, select_all};

use super::connection::{Connection, Purpose};
use super::pool::Pool;
use super::{CallError, lock};
use crate::api::groups::{CATALOG_IDS_START, catalog_group};
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::Layout;
use crate::client::flow::PROBE_INTERVAL;
use crate::client::retry::{Deadline, Failure};
use crate::client::{Connector, ErrorKind};
use crate::config::SHARDS_MAX;
use crate::protocol::log_requests::{LogReply, LogRequest};
use crate::protocol::message::Response;
use crate::protocol::v1::{ReplyV1, Request};

/// A route's time to live, so that calls follow leader changes and leave a partitioned node.
const ROUTE_TTL: Duration = Duration::from_secs(5);
/// The route cache is cleared when it reaches this size.
const ROUTES_MAX: usize = 1 << 16;
/// The estimated size of a response that lists nodes.
const NODES_BYTES: usize = 16 << 10;
/// How many other nodes a lookup asks while one does not respond.
const HEDGES_MAX: usize = 3;

pub(super) type Attempted<T> = Result<T, Failure<CallError>>;

pub(super) struct Router {
    pool: Arc<Pool>,
    /// A replica in this zone goes before the leader.
    zone: Option<String>,
    static_groups: u64,
    routes: Mutex<HashMap<GroupId, Arc<Route>>>,
}

#[derive(Default)]
struct Route {
    /// The nodes to try, best first, and the time of the lookup.
    nodes: Mutex<Option<(Vec<NodeId>, Instant)>>,
    /// Held during a lookup, so that concurrent calls share its result.
    lookup: tokio::sync::Mutex<()>,
    /// See [`Router::log_end`]; 0 if unknown.
    log_end: AtomicU64,
}

impl Route {
    fn best(&self, age_max: Duration) -> Option<NodeId> {
        match &*lock(&self.nodes) {
            Some((nodes, found_at)) if found_at.elapsed() < age_max => nodes.first().copied(),
            _ => None,
        }
    }
}

/// One node's view of a group.
enum View {
    /// The node has a replica.
    Replica { leader: Option<NodeId> },
    /// The group is on these nodes, or is moving there.
    Elsewhere(Vec<NodeId>),
    /// The node knows no such group. Only the catalog's leader is certain to know a new group.
    Missing { catalog_leader: Option<NodeId> },
}

impl Router {
    pub(super) fn new(connector: Connector) -> Self {
        Self {
            static_groups: connector.groups,
            pool: Pool::new(connector).into(),
            zone: None,
            routes: Mutex::default(),
        }
    }

    pub(super) fn for_zone(&self, zone: &str) -> Self {
        Self { pool: Arc::clone(&self.pool), zone: Some(zone.into()), routes: Mutex::default(), ..*self }
    }

    /// Waits until a connection's node is silent, and the other nodes no longer take it for the group's leader.
    pub(super) async fn successor(&self, group: GroupId, connection: &Connection) {
        let node = connection.member.node;
        loop {
            connection.silence().await;
            if Box::pin(self.next_node(group, &self.route(group), PROBE_INTERVAL)).await.is_ok_and(|next| next != node)
            {
                return;
            }
            Box::pin(tokio::time::sleep(PROBE_INTERVAL)).await;
        }
    }

    pub(super) fn connector(&self) -> &Connector {
        &self.pool.connector
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.pool.nodes()
    }

    pub(super) fn connection(&self, node: NodeId, group: GroupId, purpose: Purpose) -> Result<Connection, CallError> {
        self.pool.connection(node, group, purpose)
    }

    /// Tries one node after another, until an attempt succeeds or fails permanently, or the deadline passes.
    pub(super) async fn call<T, F: Future<Output = Attempted<T>>>(
        &self,
        group: GroupId,
        purpose: Purpose,
        deadline: Deadline,
        attempt: impl Fn(Connection) -> F,
    ) -> Result<T, CallError> {
        deadline.retry_async(|| self.attempt(group, purpose, &attempt), || CallError::timed_out(group)).await
    }

    /// Makes an attempt at the best node, and cancels it if that node falls silent and has a successor.
    pub(super) async fn attempt<T, F: Future<Output = Attempted<T>>>(
        &self,
        group: GroupId,
        purpose: Purpose,
        attempt: impl FnOnce(Connection) -> F,
    ) -> Attempted<T> {
        let route = self.route(group);
        let node = self.next_node(group, &route, ROUTE_TTL).await?;
        let outcome = match self.pool.connection(node, group, purpose) {
            Ok(connection) => connection.until(self.successor(group, &connection), attempt(connection.clone())).await,
            Err(error) => Err(error),
        };
        let outcome = outcome.unwrap_or_else(|error| Err(Failure::transient(error)));
        if let Err(Failure::Transient(error, _)) = &outcome {
            self.avoid(group, node, error);
        }
        outcome
    }

    /// Takes a node off a group's route, after a transient error there.
    pub(super) fn avoid(&self, group: GroupId, node: NodeId, error: &CallError) {
        if let Some((nodes, _)) = &mut *lock(&self.route(group).nodes) {
            // `NotFound` clears the route: only a new lookup can tell whether the group moved or is gone.
            nodes.retain(|other| *other != node && error.kind() != ErrorKind::NotFound);
        }
    }

    /// The group's next index, as last heard. It is only a hint: it may be old, or from an earlier group with the id.
    pub(super) fn log_end(&self, group: GroupId) -> Option<u64> {
        Some(self.route(group).log_end.load(Ordering::Relaxed)).filter(|index| *index > 0)
    }

    pub(super) fn set_log_end(&self, group: GroupId, next_index: Option<u64>) {
        self.route(group).log_end.store(next_index.unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether the group can be dropped, and its id reused.
    pub(super) fn is_dynamic(&self, group: GroupId) -> bool {
        group > self.static_groups
    }

    fn route(&self, group: GroupId) -> Arc<Route> {
        let mut routes = lock(&self.routes);
        if routes.len() >= ROUTES_MAX && !routes.contains_key(&group) {
            routes.clear();
        }
        Arc::clone(routes.entry(group).or_default())
    }

    async fn next_node(&self, group: GroupId, route: &Route, age_max: Duration) -> Attempted<NodeId> {
        if !(1..CATALOG_IDS_START).contains(&group) {
            return Err(CallError::no_group(group).into());
        }
        if let Some(node) = route.best(age_max) {
            return Ok(node);
        }
        let _lookup = route.lookup.lock().await;
        if let Some(node) = route.best(age_max) {
            return Ok(node);
        }
        let mut nodes = Box::pin(self.look_up(group, route.best(Duration::MAX))).await?;
        let near = Box::pin(self.replica_in_zone(group, nodes[0])).await;
        if let Some(near) = near {
            nodes.insert(0, near);
        }
        let best = nodes[0];
        *lock(&route.nodes) = Some((nodes, Instant::now()));
        Ok(best)
    }

    /// Queries nodes until one knows the leader. Returns at least one node to try.
    async fn look_up(&self, group: GroupId, previous: Option<NodeId>) -> Attempted<Vec<NodeId>> {
        let mut known = self.pool.nodes();
        known.sort_by_key(|node| (self.pool.failed_at(*node), Some(*node) != previous));
        let mut queue = VecDeque::from(known.clone());
        let mut queried = Vec::new();
        let mut found = Vec::new();
        let mut holders = Vec::new();
        let mut errors = Vec::new();
        while let Some(node) = queue.pop_front() {
            let is_needless = !found.is_empty() && !self.is_usable(node, group);
            if queried.contains(&node) || is_needless {
                continue;
            }
            queried.push(node);
            let untried =
                queue.iter().filter(|other| !queried.contains(other) && self.pool.failed_at(**other).is_none());
            let others = Vec::from_iter(found.iter().chain(untried).copied().take(HEDGES_MAX));
            // The last hope gets patience: a saturated link makes all nodes silent.
            let own = self.view(node, group, others.is_empty()).map(|view| (node, view)).boxed();
            let hedges = others.into_iter().map(|other| self.hedge(other, group).boxed());
            let ((node, view), ..) = select_all([own].into_iter().chain(hedges)).await;
            match view {
                Ok(View::Replica { leader }) => {
                    found.insert(0, node);
                    if let Some(leader) = leader {
                        if self.is_usable(leader, group) {
                            found.insert(0, leader);
                        }
                        break;
                    }
                }
                Ok(View::Elsewhere(nodes)) => {
                    found.push(node);
                    for holder in nodes.iter().rev() {
                        queue.push_front(*holder);
                    }
                    holders = nodes;
                }
                Ok(View::Missing { catalog_leader }) if catalog_leader == Some(node) && found.is_empty() => {
                    return Err(CallError::no_group(group).into());
                }
                Ok(View::Missing { catalog_leader }) => {
                    errors.push(CallError::no_group(group));
                    if let Some(leader) = catalog_leader
                        && self.is_usable(leader, group)
                    {
                        queue.push_front(leader);
                    }
                }
                Err(error) => errors.push(error),
            }
        }
        if found.is_empty() {
            return Err(failure_of_lookup(group, errors));
        }
        let others = if holders.is_empty() { known } else { holders };
        let is_untried =
            |node: &NodeId| !found.contains(node) && !queried.contains(node) && self.pool.failed_at(*node).is_none();
        let others = Vec::from_iter(others.into_iter().filter(is_untried));
        Ok([found, others].concat())
    }

    /// Waits until `node` knows a leader. A lookup then need not wait for another node, which may be frozen.
    async fn hedge(&self, node: NodeId, group: GroupId) -> (NodeId, Result<View, CallError>) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if let view @ Ok(View::Replica { leader: Some(_) }) = self.view(node, group, false).await {
                return (node, view);
            }
        }
    }

    /// A replica in the router's zone that follows a leader. `informant` is asked for the nodes' zones.
    async fn replica_in_zone(&self, group: GroupId, informant: NodeId) -> Option<NodeId> {
        self.zone.as_ref()?;
        let connection = self.pool.connection(informant, group, Purpose::Reads).ok()?;
        let layout = connection.until(connection.silence(), layout_known_to(&connection, group)).await.ok()?.ok()?;
        let placed = layout.group(group).filter(|placed| placed.policy.is_some());
        let near = layout.nodes.iter().filter(|node| node.zone == self.zone && !node.witness).map(|node| node.node);
        let near = Vec::from_iter(near.filter(|node| placed.is_none_or(|placed| placed.is_on(*node))));
        self.learn_addresses(&connection, &near).await;
        for node in near {
            if self.is_usable(node, group)
                && matches!(self.view(node, group, false).await, Ok(View::Replica { leader: Some(_) }))
            {
                return Some(node);
            }
        }
        None
    }

    /// Whether a node has no recorded failure. A failed node is redialed in the background, for later lookups.
    fn is_usable(&self, node: NodeId, group: GroupId) -> bool {
        let has_failed = self.pool.failed_at(node).is_some();
        if has_failed {
            let _ = self.pool.connection(node, group, Purpose::Reads);
        }
        !has_failed
    }

    /// Queries one node about a group, and discovers the addresses of the nodes that it mentions.
    async fn view(&self, node: NodeId, group: GroupId, is_patient: bool) -> Result<View, CallError> {
        let connection = self.pool.connection(node, group, Purpose::Reads)?;
        let leader = replica_at(&connection, group);
        let replica = if is_patient { leader.await? } else { connection.until(connection.silence(), leader).await?? };
        let view = match replica {
            Some(Replica { leader, next_index }) => {
                // A replica without a leader may lag far behind.
                if leader.is_some() {
                    self.set_log_end(group, Some(next_index));
                }
                View::Replica { leader }
            }
            None => view_without_replica(&connection, group).await?,
        };
        let named = match &view {
            View::Replica { leader } | View::Missing { catalog_leader: leader } => leader.as_slice(),
            View::Elsewhere(nodes) => nodes,
        };
        self.learn_addresses(&connection, named).await;
        Ok(view)
    }

    async fn learn_addresses(&self, connection: &Connection, nodes: &[NodeId]) {
        if nodes.iter().any(|other| self.pool.lacks_address(*other))
            && let Ok(Response::Log(LogReply::Peers { peers })) =
                connection.query(LogRequest::Peers.encode(), NODES_BYTES, Duration::ZERO).await
        {
            self.pool.learn(&peers);
        }
    }
}

/// What one replica knows.
struct Replica {
    leader: Option<NodeId>,
    next_index: u64,
}

/// `None` if the node has no replica of the group or catalog.
async fn replica_at(connection: &Connection, group: GroupId) -> Result<Option<Replica>, CallError> {
    match connection.query(Request::Info { group, behind: 0 }.encode(), 0, Duration::ZERO).await? {
        // A new leader has applied all earlier slots only once its epoch has begun.
        Response::V1(ReplyV1::Info { node, groups, .. }) => {
            let Some(info) = groups.first() else { return Ok(None) };
            let has_leader = info.leader > 0 && (info.leader != node || info.epoch > 0);
            Ok(Some(Replica { leader: has_leader.then_some(info.leader), next_index: info.next_index }))
        }
        response => Err(connection.unexpected(&response)),
    }
}

async fn layout_known_to(connection: &Connection, group: GroupId) -> Result<Layout, CallError> {
    let request = LogRequest::Layout { group, from: group, count: 1 };
    match connection.query(request.encode(), NODES_BYTES, Duration::ZERO).await? {
        Response::Log(LogReply::Layout { layout }) => Ok(layout),
        response => Err(connection.unexpected(&response)),
    }
}

async fn view_without_replica(connection: &Connection, group: GroupId) -> Result<View, CallError> {
    let layout = layout_known_to(connection, group).await?;
    // The archiver reads a group until its drop is complete.
    if let Some(placed) = layout.group(group)
        && (!placed.is_dropped() || placed.moving)
    {
        return Ok(View::Elsewhere([&placed.nodes[..], &placed.leaving].concat()));
    }
    let directory = catalog_group(group % layout.directories.clamp(1, SHARDS_MAX as u64));
    Ok(View::Missing { catalog_leader: replica_at(connection, directory).await?.and_then(|replica| replica.leader) })
}

/// The error when no node could locate the group. Each has failed, or does not know the group but may lag behind the
/// catalog's leader.
fn failure_of_lookup(group: GroupId, mut errors: Vec<CallError>) -> Failure<CallError> {
    let are_all = |kind| errors.iter().all(|error| error.kind() == kind);
    let is_final = are_all(ErrorKind::Denied) || are_all(ErrorKind::NeedsUpgrade);
    errors.sort_by_key(|error| error.kind() == ErrorKind::NotFound);
    let error = errors.pop().unwrap_or_else(|| CallError::no_group(group));
    if is_final { error.into() } else { Failure::transient(error) }
}

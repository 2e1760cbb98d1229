//! Leader discovery for [`Client`].

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::error::failed;
use super::flow::{PROBE_INTERVAL, SILENCE, backoff};
use super::retry::{Deadline, Failure, PAUSE};
use super::{CONNECT_TIMEOUT, Client, ClientError, Connector, ErrorKind};
use crate::api::groups::{GroupError, name_of};
use crate::api::membership::Membership;
use crate::api::outcome::{GroupId, NodeId, Overload, Rejection};
use crate::protocol::texts::TOO_LARGE;
use crate::protocol::v1::{GroupInfoV1, RejectionV1, ReplyV1};

impl Client {
    /// Finds the leader of a group or catalog that accepts proposals. Returns that node and its view of the group.
    ///
    /// # Errors
    /// If no leader is found in time.
    pub fn leader(&mut self, group: GroupId) -> Result<(NodeId, GroupInfoV1), ClientError> {
        let mut last = String::from("no node leads");
        let mut missed = 0;
        self.begin_call(self.timeout).retry(|_| {
            let mut nodes: VecDeque<NodeId> = self.candidates().into();
            let mut queried = BTreeSet::new();
            while let Some(node) = nodes.pop_front() {
                if !queried.insert(node) {
                    continue;
                }
                match self.group_info(node, group, self.deadline().share(Duration::from_secs(2))) {
                    Ok(Some(found)) if found.leader == node && found.epoch > 0 => return Ok((node, found)),
                    // The leader may be missing from the cluster file.
                    Ok(Some(found)) if found.leader > 0 => nodes.push_back(found.leader),
                    Ok(Some(_)) => {}
                    Ok(None) => {
                        self.last_contact = Some(node);
                        match self.locate(group) {
                            Ok(Some(placed)) if placed.policy.is_some() && !placed.is_dropped() => {
                                nodes = [placed.nodes, placed.leaving].concat().into_iter().chain(nodes).collect()
                            }
                            // The group may be migrating between shards.
                            _ if missed < self.cluster.members.len() => missed += 1,
                            _ if !self.is_unlisted(group) => missed = 0,
                            _ => return Err(ClientError::Unknown(name_of(group)).into()),
                        }
                    }
                    Err(error) if error.is_of_other_cluster() => return Err(error.into()),
                    Err(error) => last = error.to_string(),
                }
            }
            Err(Failure::no_leader(group, &last, PAUSE))
        })
    }

    /// Like [`Client::leader`], but a quorum of the voters confirms the leader. So this node has all entries that were
    /// committed before the call, whereas a leader that was just cut off does not know of its successor.
    ///
    /// # Errors
    /// If this client does not reach a leader and a quorum in time.
    pub fn confirmed_leader(&mut self, group: GroupId) -> Result<NodeId, ClientError> {
        self.confirm_leader(group).map(|(leader, _)| leader)
    }

    /// Returns the confirmed leader, and its membership.
    pub(super) fn confirm_leader(&mut self, group: GroupId) -> Result<(NodeId, Membership), ClientError> {
        self.begin_call(self.timeout).retry(|_| {
            let (leader, before) = self.leader(group)?;
            let membership = match self.membership_at(leader, group) {
                Err(error @ ClientError::Connection { .. }) => return Err(Failure::no_leader(group, error, PAUSE)),
                membership => membership?,
            };
            let mut others = Vec::from_iter(membership.voters.iter().copied().filter(|node| *node != leader));
            others.sort_by_key(|node| self.failures.get(node));
            let needed = membership.phase_2.saturating_sub(membership.voters.len() - others.len());
            let mut view = |node| self.group_info(node, group, self.probe_timeout()).ok().flatten();
            // A voter that has promised a later ballot stops following, and every election needs one of this quorum.
            let follows = |node: &NodeId| view(*node).is_some_and(|info| info.votes && info.leader == leader);
            let followers = others.into_iter().filter(follows).take(needed).count();
            // The voters name only the node, which might have been elected again meanwhile.
            if followers == needed && view(leader).is_some_and(|now| now.leader == leader && now.epoch == before.epoch)
            {
                return Ok((leader, membership));
            }
            Err(Failure::no_leader(group, format!("no quorum confirms that node {leader} still leads"), PAUSE))
        })
    }

    /// Sends a request to the group's leader, retrying until the outcome is known. The request must be idempotent and
    /// get the same responses as an append. Returns the response, and whether an earlier attempt may have taken effect.
    pub(super) fn try_leaders(
        &mut self,
        group: GroupId,
        send: impl Fn(&mut Self, NodeId) -> Result<ReplyV1, ClientError>,
    ) -> Result<(ReplyV1, bool), ClientError> {
        use ReplyV1::{Committed, Duplicate, OutOfSession, SessionExpired};
        let mut search = Search::new(self.leaders.remove(&group), self.candidates());
        let mut unknown = false;
        self.begin_call(self.timeout).retry(|_| {
            let node = search.node(&self.cluster);
            let watch = LeaderWatch::new(&search, &self.cluster, group);
            let connected = self.with_connection(node, group, search.connect_timeout(self.deadline()), |connection| {
                Ok(connection.watch.replace(watch))
            });
            let was_connected = connected.is_ok();
            let reply = connected.and_then(|_| send(self, node));
            // A request that fails on an open connection may have reached the node.
            if was_connected && reply.is_err() {
                unknown = true;
            }
            for connection in self.connections.values_mut() {
                connection.watch = None;
            }
            let pause = match reply {
                Ok(reply @ (Committed { .. } | Duplicate | SessionExpired | OutOfSession)) => {
                    self.leaders.insert(group, node);
                    return Ok((reply, unknown));
                }
                Ok(reply) => {
                    if !reply.has_no_effect() {
                        unknown = true;
                    }
                    let pause = search.on_reply(&self.cluster, self.deadline(), group, &reply, unknown);
                    if pause.is_err() {
                        self.leaders.insert(group, node);
                    }
                    pause?
                }
                // A retry would fail in the same way.
                Err(error @ ClientError::Failed(_)) => return Err(error.into()),
                Err(error) => search.on_failure(&error),
            };
            Err(Failure::no_leader(group, &search.last, pause))
        })
    }
}

/// The state of a leader search: picks the next node to try, and remembers the last error.
#[derive(Default)]
pub(super) struct Search {
    pub(super) leader: Option<NodeId>,
    /// The nodes to try while the leader is unknown, the next one first.
    candidates: Vec<NodeId>,
    /// Nodes that do not know the group.
    without: BTreeSet<NodeId>,
    /// The node of the last attempt.
    current: NodeId,
    failures: usize,
    /// The leader that a watch has found, or 0.
    successor: Arc<AtomicU64>,
    pub(super) last: String,
}

impl Search {
    pub(super) fn new(leader: Option<NodeId>, candidates: Vec<NodeId>) -> Self {
        Self { leader, candidates, last: "no node was contacted".into(), ..Self::default() }
    }

    pub(super) fn node(&mut self, cluster: &Connector) -> NodeId {
        if self.leader.is_none() {
            // The cluster gains nodes as they are discovered.
            let new = Vec::from_iter(cluster.nodes().into_iter().filter(|node| !self.candidates.contains(node)));
            self.candidates.extend(new);
        }
        let node = self.leader.unwrap_or(self.candidates[0]);
        self.current = node;
        self.candidates.sort_by_key(|other| *other == node);
        node
    }

    /// Short at first, because a frozen node accepts connections too.
    pub(super) fn connect_timeout(&self, deadline: Deadline) -> Duration {
        deadline.share(if self.failures + 1 < self.candidates.len() { 2 * SILENCE } else { CONNECT_TIMEOUT })
    }

    /// Records that a node was unreachable or did not respond, and returns the delay before the next attempt.
    pub(super) fn on_failure(&mut self, error: &ClientError) -> Duration {
        let successor = self.successor.swap(0, Ordering::Relaxed);
        self.last = error.to_string();
        self.leader = if successor > 0 { Some(successor) } else { None };
        self.failures += 1;
        backoff(0)
    }

    /// Records a failed attempt, and returns the delay before the next one, unless that would fail too.
    pub(super) fn on_reply(
        &mut self,
        cluster: &Connector,
        deadline: Deadline,
        group: GroupId,
        reply: &ReplyV1,
        is_in_doubt: bool,
    ) -> Result<Duration, ClientError> {
        let node = self.current;
        self.last = format!("node {node} answered {reply:?}");
        let (rejection, leader) = match reply {
            ReplyV1::Rejected { rejection, leader } => (*rejection, *leader),
            ReplyV1::Failed { text } if ErrorKind::of_text(text) == ErrorKind::Denied => {
                return Err(failed(text, false));
            }
            _ => return Ok(backoff(0)),
        };
        match rejection {
            RejectionV1::TooLarge => Err(failed(TOO_LARGE, false)),
            RejectionV1::Refused => Err(failed(Rejection::Refused, is_in_doubt)),
            RejectionV1::NotLeader => {
                self.last = format!("node {node} does not lead");
                self.leader = (leader > 0 && leader != node).then_some(leader);
                Ok(if self.leader.is_some() { Duration::from_millis(1) } else { backoff(0) })
            }
            // A group that was just created is not on every node yet.
            RejectionV1::UnknownGroup => {
                self.without.insert(node);
                if 2 * self.without.len() > cluster.members.len().min(self.candidates.len()) {
                    let mut client = cluster.client();
                    client.set_timeout(deadline.left());
                    if client.is_unlisted(group) {
                        let gone = ClientError::Unknown(name_of(group));
                        return Err(if is_in_doubt { failed(GroupError::UnknownGroup(group), true) } else { gone });
                    }
                    self.without.clear();
                }
                self.last = format!("node {node} knows no such group");
                self.leader = None;
                Ok(backoff(0))
            }
            RejectionV1::Overloaded { what, retry_after_ms } => {
                let what = Overload::ALL.get(usize::from(what)).map_or_else(String::new, Overload::to_string);
                self.last = format!("node {node} is overloaded: {what}");
                Ok(backoff(retry_after_ms))
            }
            _ => Ok(backoff(0)),
        }
    }
}

/// Finds out whether a silent leader has a successor, long before a response times out.
pub(super) struct LeaderWatch {
    others: Client,
    group: GroupId,
    due: Instant,
    /// The timeout for one of the others, which may be frozen too. It doubles while none responds.
    patience: Duration,
    successor: Arc<AtomicU64>,
}

impl LeaderWatch {
    pub(super) fn new(search: &Search, cluster: &Connector, group: GroupId) -> Box<Self> {
        let successor = Arc::clone(&search.successor);
        let due = Instant::now() + SILENCE;
        Box::new(Self { others: cluster.client(), group, due, patience: SILENCE / 2, successor })
    }

    pub(super) fn on_progress(&mut self) {
        self.due = Instant::now() + SILENCE;
    }

    pub(super) fn successor_of(&mut self, silent: NodeId, deadline: Deadline) -> Option<NodeId> {
        if Instant::now() < self.due {
            return None;
        }
        let mut others = self.others.candidates().into_iter().filter(|node| *node != silent);
        let view =
            others.find_map(|node| self.others.group_info(node, self.group, deadline.share(self.patience)).ok()?);
        if view.is_none() {
            self.patience = (2 * self.patience).min(2 * SILENCE);
        }
        self.due = Instant::now() + PROBE_INTERVAL / 2;
        let leader = view?.leader;
        if leader == 0 || leader == silent {
            return None;
        }
        self.successor.store(leader, Ordering::Relaxed);
        Some(leader)
    }
}

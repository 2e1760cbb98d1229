//! Leader discovery for [`Client`].

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::protocol::{GroupInfoV1, RejectionV1, ReplyV1};
use super::retry::{Deadline, Failure, PAUSE};
use super::sessions::refused;
use super::texts::TOO_LARGE;
use super::{Client, ClientError, Connector, ErrorKind};
use crate::api::groups::name_of;
use crate::api::outcome::{GroupId, NodeId, Overload};
use crate::config::Cluster;

/// The delay before trying another node.
pub(super) const SEARCH_PAUSE: Duration = Duration::from_millis(20);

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
                    Ok(Some(found)) => nodes.extend(Some(found.leader).filter(|leader| *leader > 0)),
                    Ok(None) => {
                        self.last_contact = Some(node);
                        match self.locate(group) {
                            Ok(Some(of)) if of.policy.is_some() && !of.is_dropped() => {
                                nodes = [of.nodes, of.leaving].concat().into_iter().chain(nodes).collect()
                            }
                            // The group may be migrating between shards.
                            _ if missed < self.cluster.members.len() => missed += 1,
                            _ if self.exists(group) => missed = 0,
                            _ => return Err(ClientError::Unknown(name_of(group)).into()),
                        }
                    }
                    Err(error) => last = error.to_string(),
                }
            }
            Err(Failure::no_leader(group, &last, PAUSE))
        })
    }

    /// Sends a request to the group's leader, retrying until the outcome is known. The request must be idempotent and
    /// get the same responses as an append. Returns the response, and whether an earlier attempt may have taken effect.
    pub(super) fn try_leaders(
        &mut self,
        group: GroupId,
        send: impl Fn(&mut Self, NodeId) -> Result<ReplyV1, ClientError>,
    ) -> Result<(ReplyV1, bool), ClientError> {
        let mut search = Search::new(self.leaders.remove(&group), self.candidates());
        let mut unknown = false;
        self.begin_call(self.timeout).retry(|_| {
            let node = search.node(&self.cluster);
            let mut pause = SEARCH_PAUSE;
            if let Err(error) = self.with_connection(node, group, self.probe_timeout(), |_| Ok(())) {
                search.on_failure(&error);
                return Err(Failure::no_leader(group, &search.last, pause));
            }
            match send(self, node) {
                Ok(
                    reply @ (ReplyV1::Committed { .. }
                    | ReplyV1::Duplicate
                    | ReplyV1::SessionExpired
                    | ReplyV1::OutOfSession),
                ) => {
                    self.leaders.insert(group, node);
                    return Ok((reply, unknown));
                }
                Ok(ReplyV1::Rejected {
                    rejection: rejection @ (RejectionV1::TooLarge | RejectionV1::Refused), ..
                }) => {
                    self.leaders.insert(group, node);
                    let is_refused = rejection == RejectionV1::Refused;
                    return Err(
                        if is_refused { refused(unknown) } else { ClientError::Failed(TOO_LARGE.into()) }.into()
                    );
                }
                Ok(ReplyV1::Rejected { rejection, leader }) => {
                    pause = search.rejected(&self.cluster, self.deadline(), group, node, rejection, leader)?;
                }
                // A retry would fail in the same way.
                Err(error @ ClientError::Failed(_)) => return Err(error.into()),
                Ok(ReplyV1::Failed { text }) if ErrorKind::of_text(&text) == ErrorKind::Denied => {
                    return Err(ClientError::Failed(text).into());
                }
                // Any other response is safe to retry.
                Ok(reply) => {
                    unknown |= !matches!(reply, ReplyV1::Superseded);
                    search.last = format!("node {node} answered {reply:?}");
                }
                Err(error) => {
                    unknown = true;
                    search.on_failure(&error);
                }
            }
            Err(Failure::no_leader(group, &search.last, pause))
        })
    }
}

/// The state of a leader search: picks the next node to try, and remembers the last error.
pub(super) struct Search {
    pub(super) leader: Option<NodeId>,
    /// The nodes to try while the leader is unknown, the next one first.
    candidates: VecDeque<NodeId>,
    /// Nodes that do not know the group.
    without: BTreeSet<NodeId>,
    pub(super) last: String,
}

impl Search {
    pub(super) fn new(leader: Option<NodeId>, candidates: Vec<NodeId>) -> Self {
        Self { leader, candidates: candidates.into(), without: BTreeSet::new(), last: "no node was contacted".into() }
    }

    pub(super) fn node(&mut self, cluster: &Cluster) -> NodeId {
        // The cluster gains members as they are discovered.
        self.candidates.extend(cluster.members.iter().skip(self.candidates.len()).map(|member| member.node));
        let node = self.leader.unwrap_or(self.candidates[0]);
        if let Some(position) = self.candidates.iter().position(|other| *other == node) {
            self.candidates.remove(position);
            self.candidates.push_back(node);
        }
        node
    }

    /// Records that a node was unreachable or did not respond.
    pub(super) fn on_failure(&mut self, error: &ClientError) {
        self.last = error.to_string();
        self.leader = None;
    }

    /// Records a rejection and returns the delay before the next attempt.
    pub(super) fn rejected(
        &mut self,
        cluster: &Connector,
        deadline: Deadline,
        group: GroupId,
        node: NodeId,
        rejection: RejectionV1,
        leader: NodeId,
    ) -> Result<Duration, ClientError> {
        match rejection {
            RejectionV1::NotLeader => {
                self.last = format!("node {node} does not lead");
                self.leader = (leader > 0 && leader != node).then_some(leader);
                Ok(if self.leader.is_some() { Duration::from_millis(1) } else { SEARCH_PAUSE })
            }
            // A group that was just created is not on every node yet.
            RejectionV1::UnknownGroup => {
                self.without.insert(node);
                if 2 * self.without.len() > cluster.members.len() {
                    let mut client = cluster.client();
                    client.set_timeout(deadline.left());
                    if !client.exists(group) {
                        return Err(ClientError::Unknown(format!("group {group}")));
                    }
                    self.without.clear();
                }
                self.last = format!("node {node} knows no such group");
                self.leader = None;
                Ok(SEARCH_PAUSE)
            }
            RejectionV1::Overloaded { what, retry_after_ms } => {
                let what = Overload::ALL.get(usize::from(what)).map_or_else(String::new, Overload::to_string);
                self.last = format!("node {node} is overloaded: {what}");
                Ok(Duration::from_millis(u64::from(retry_after_ms).clamp(1, 1000)))
            }
            other => {
                self.last = format!("node {node} answered {other:?}");
                Ok(SEARCH_PAUSE)
            }
        }
    }
}

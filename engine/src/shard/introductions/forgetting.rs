//! A shard's part in forgetting (permanently removing) a node: see `docs/internals/network.md`.

use synod_core::planted::{AnyBug, is_any};

use crate::api::limits::INTRODUCED_MAX;
use crate::api::outcome::NodeId;
use crate::client::log_requests::AdminReply;
use crate::config::introductions::{IntroduceError, Introduction};
use crate::shard::requests::admin::{Response, retry};
use crate::shard::{Notice, Shard};

impl Shard {
    /// The ids of the forgotten nodes.
    pub(in crate::shard) fn forgotten(&self) -> impl Iterator<Item = NodeId> {
        self.introduced.list.iter().filter(|entry| entry.is_tombstone()).map(|entry| entry.node)
    }

    /// Whether a node must get no vote and no replica.
    pub(in crate::shard) fn is_fenced(&self, node: NodeId) -> bool {
        self.introduced.fences.tokens(node, self.now_ns).next().is_some() && !is_any(AnyBug::FencedNodesGetVotes)
    }

    /// Fences a node. Responds with a retry until all of this shard's earlier proposals for the node have an outcome.
    pub(in crate::shard) fn fence(&mut self, node: NodeId, token: u64, until_ns: u64) -> AdminReply {
        self.introduced.fences.set(node, token, until_ns, self.now_ns);
        if self.now_ns < until_ns && (self.has_proposed_vote_for(node) || self.placing.has_order_naming(node)) {
            return retry(format!("node {node} is currently being given a vote or a replica"));
        }
        AdminReply::Done
    }

    /// Asks this node to persist a tombstone. Responds with a retry until the tombstone is durable and has reached this
    /// shard.
    pub(in crate::shard) fn request_forgetting(&mut self, node: NodeId, token: u64) -> Response {
        if self.forgotten().any(|forgotten| forgotten == node) {
            return Ok(AdminReply::Done);
        }
        if !self.introduced.fences.tokens(node, self.now_ns).any(|held| held == token) {
            return Err(format!("node {} has restarted, or the checks took too long: try again", self.node));
        }
        let config = &self.made.maker.config;
        let Some(member) = config.members.iter().find(|member| member.node == node && node != self.node) else {
            return Err(format!("node {} has no peer {node}", self.node));
        };
        let list = &self.introduced.list;
        if list.len() >= INTRODUCED_MAX && list.iter().all(|entry| entry.node != node) {
            return Err(format!("a forgotten node counts as introduced, and {}", IntroduceError::TooMany));
        }
        self.notices.push(Notice::Heard(vec![Introduction::tombstone(*member, config.is_witness(node))]));
        Ok(retry(format!("node {} has not persisted the removal yet: see its log", self.node)))
    }

    /// Removes a node from the members. Returns whether it was one.
    pub(super) fn forget(&mut self, node: NodeId) -> bool {
        if node == self.node || self.peers_on(node).next().is_none() {
            return false;
        }
        self.remove_node(node);
        let config = &mut self.made.maker.config;
        // Each group needs a preferred leader, even on a witness whose config names only forgotten nodes.
        if config.members.iter().any(|other| other.node != node && !config.is_witness(other.node)) {
            config.members.retain(|other| other.node != node);
        }
        true
    }
}

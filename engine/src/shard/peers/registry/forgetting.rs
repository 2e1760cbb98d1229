//! A shard's part in forgetting (permanently removing) a node: see `docs/internals/network.md`.

use crate::api::limits::INTRODUCED_MAX;
use crate::api::outcome::NodeId;
use crate::config::introductions::{NodeRegistration, RegisterError};
use crate::protocol::log_requests::{AdminReply, AdminResult, retry};
use crate::shard::context::{Context, Notice};
use crate::shard::peers::Peers;

impl Peers {
    /// The ids of the forgotten (permanently removed) nodes.
    pub(crate) fn forgotten_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.registry.known.list.iter().filter(|entry| entry.is_tombstone()).map(|entry| entry.node)
    }

    /// Whether a node must get no vote and no replica, because it is being removed.
    pub(crate) fn is_banned(&self, node: NodeId, cx: &Context) -> bool {
        self.registry.bans.tokens(node, cx.now_ns).next().is_some()
    }

    /// Asks this node to persist a removed node's tombstone. Responds with a retry until the tombstone is durable and
    /// has reached this shard.
    pub(crate) fn request_forgetting(&self, node: NodeId, token: u64, cx: &mut Context) -> AdminResult {
        if self.forgotten_nodes().any(|forgotten| forgotten == node) {
            return Ok(AdminReply::Done);
        }
        if !self.registry.bans.tokens(node, cx.now_ns).any(|held| held == token) {
            return Err(format!("node {} has restarted, or the checks took too long: try again", cx.node));
        }
        let config = &cx.config;
        let Some(member) = config.members.iter().find(|member| member.node == node && node != cx.node) else {
            return Err(format!("node {} has no peer {node}", cx.node));
        };
        let list = &self.registry.known.list;
        if list.len() >= INTRODUCED_MAX && list.iter().all(|entry| entry.node != node) {
            return Err(format!("a forgotten node counts as introduced, and {}", RegisterError::TooMany));
        }
        let tombstone = NodeRegistration::tombstone(*member, config.is_witness(node));
        cx.notices.push(Notice::Registrations(vec![tombstone].into()));
        Ok(retry(format!("node {} has not persisted the removal yet: see its log", cx.node)))
    }
}

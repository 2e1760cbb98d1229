//! [`Client`] methods that query a node's status, groups and peers, or register a new node.

use std::mem::take;
use std::time::Duration;

use super::error::unexpected;
use super::listing::{GROUPS_IN_FLIGHT, PAGES_IN_FLIGHT};
use super::{CONNECT_TIMEOUT, Client, ClientError};
use crate::api::membership::Membership;
use crate::api::outcome::{GroupId, NodeId};
use crate::config::introductions::NodeRegistration;
use crate::config::{Member, hosts};
use crate::protocol::log_requests::{LogInfo, LogReply, LogRequest, NodeHealth, PeerInfo, ShardStatistics};
use crate::protocol::message::Response;
use crate::protocol::v1::{GroupInfoV1, IntroductionV1, MadeGroupV1, ReplyV1, Request, SHARDS};

/// A node's status report.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The node.
    pub node: NodeId,
    /// The node's process id.
    pub process: u32,
    /// The node's groups, sorted by id.
    pub groups: Vec<GroupInfoV1>,
}

impl Client {
    /// Fetches the status of a node and its groups.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn info(&mut self, node: NodeId, timeout: Duration) -> Result<NodeInfo, ClientError> {
        let mut process = 0;
        let request = |group, behind| Request::Info { group, behind }.encode();
        let page = |response: &mut Response| {
            let Response::V1(ReplyV1::Info { process: id, groups, .. }) = response else { return None };
            process = *id;
            Some(take(groups))
        };
        let groups =
            self.list_shards(node, PAGES_IN_FLIGHT, timeout, request, |info: &GroupInfoV1| info.group, page)?;
        Ok(NodeInfo { node, process, groups })
    }

    /// A node's view of a group or catalog; `None` if the node has no such group.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn group_info(
        &mut self,
        node: NodeId,
        group: GroupId,
        timeout: Duration,
    ) -> Result<Option<GroupInfoV1>, ClientError> {
        match self.call(node, &Request::Info { group, behind: 0 }, timeout)? {
            ReplyV1::Info { groups, .. } => Ok(groups.into_iter().find(|info| info.group == group)),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Like [`Client::group_info`], for many groups or catalogs in one round trip. Omits those that the node lacks.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn info_of_groups(
        &mut self,
        node: NodeId,
        groups: &[GroupId],
        timeout: Duration,
    ) -> Result<Vec<GroupInfoV1>, ClientError> {
        let requests = groups.iter().map(|&group| Request::Info { group, behind: 0 }.encode());
        let found = self.query_all(node, requests, GROUPS_IN_FLIGHT, timeout, |response| match response {
            Response::V1(ReplyV1::Info { groups, .. }) => Some(take(groups)),
            _ => None,
        })?;
        Ok(found.concat())
    }

    /// Like [`Client::log`], for many groups or catalogs in one round trip. Omits those that the node lacks.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn logs_of_groups(
        &mut self,
        node: NodeId,
        groups: &[GroupId],
        timeout: Duration,
    ) -> Result<Vec<LogInfo>, ClientError> {
        let requests = groups.iter().map(|&group| LogRequest::Logs { group, after: 0 }.encode());
        Ok(self.query_all(node, requests, GROUPS_IN_FLIGHT, timeout, take_logs)?.concat())
    }

    /// A group's membership, according to its [confirmed leader](Client::confirmed_leader).
    ///
    /// # Errors
    /// If no leader and quorum respond in time.
    pub fn membership(&mut self, group: GroupId) -> Result<Membership, ClientError> {
        self.confirm_leader(group).map(|(_, membership)| membership)
    }

    /// A group's membership, according to one node.
    pub(super) fn membership_at(&mut self, node: NodeId, group: GroupId) -> Result<Membership, ClientError> {
        match self.call(node, &Request::Membership { group }, Duration::from_secs(5))? {
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => membership(node, reply),
        }
    }

    /// Lists the dynamic groups (those created at run time) that a node knows, sorted by id.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn dynamic_groups(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<MadeGroupV1>, ClientError> {
        let request = |group, behind| Request::Groups { group, behind }.encode();
        let page = |response: &mut Response| match response {
            Response::V1(ReplyV1::Groups { groups }) => Some(take(groups)),
            _ => None,
        };
        self.list_shards(node, PAGES_IN_FLIGHT, timeout, request, |made: &MadeGroupV1| made.group, page)
    }

    /// A node's current shard count, which may differ from the cluster file's.
    pub(super) fn shards(&mut self, node: NodeId, timeout: Duration) -> Result<u64, ClientError> {
        match self.call(node, &Request::Info { group: 0, behind: 0 }, timeout)? {
            ReplyV1::Info { shards, .. } => Ok(u64::from(shards)),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// The peers of `node`: whether each is connected, and whether groups are waiting for it.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn peers(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<PeerInfo>, ClientError> {
        match self.call_log(node, &LogRequest::Peers, timeout)? {
            LogReply::Peers { peers } => Ok(peers),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Fetches a node's health report.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn health(&mut self, node: NodeId, timeout: Duration) -> Result<NodeHealth, ClientError> {
        match self.call_log(node, &LogRequest::Health, timeout)? {
            LogReply::Health { health } => Ok(health),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Fetches the statistics of each of a node's shards.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn statistics(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<ShardStatistics>, ClientError> {
        let shards = 0..self.shape(node, timeout)?.shards;
        let requests = shards.map(|shard| LogRequest::Statistics { group: SHARDS + shard }.encode());
        self.query_all(node, requests, PAGES_IN_FLIGHT, timeout, |response| match response {
            Response::Log(LogReply::Statistics(statistics)) => Some(statistics.clone()),
            _ => None,
        })
    }

    /// Registers `member` with `node`, which propagates the registration to its peers. Returns the registration now in
    /// effect. The call is idempotent and may be sent to several nodes. A host name is resolved once, by this client.
    ///
    /// # Errors
    /// If `node` does not respond, or rejects the registration: the text says why.
    pub fn register_node(
        &mut self,
        node: NodeId,
        member: Member,
        witness: bool,
        timeout: Duration,
    ) -> Result<NodeRegistration, ClientError> {
        let member = hosts::resolve_member(member, timeout.min(CONNECT_TIMEOUT))
            .map_err(|error| ClientError::Failed(error.to_string()))?;
        let introduced = self.introduced(node, &Request::Introduce { group: 0, member, witness }, timeout)?;
        introduced.first().copied().ok_or_else(|| ClientError::Failed(format!("node {node} sent an empty response")))
    }

    /// Lists the nodes registered at run time that `node` knows, sorted by id.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn registered_nodes(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<NodeRegistration>, ClientError> {
        self.introduced(node, &Request::Introductions { group: 0 }, timeout)
    }

    fn introduced(
        &mut self,
        node: NodeId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Vec<NodeRegistration>, ClientError> {
        match self.call(node, request, timeout)? {
            ReplyV1::Introduced { nodes } => {
                let list = nodes.iter().map(IntroductionV1::decode).collect::<Option<_>>();
                list.ok_or_else(|| ClientError::Failed(format!("node {node} sent an invalid address")))
            }
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => Err(unexpected(node, &reply)),
        }
    }
}

pub(super) fn take_logs(response: &mut Response) -> Option<Vec<LogInfo>> {
    if let Response::Log(LogReply::Logs { logs }) = response { Some(take(logs)) } else { None }
}

/// Extracts the membership from a response.
pub(super) fn membership(node: NodeId, reply: ReplyV1) -> Result<Membership, ClientError> {
    match reply {
        ReplyV1::Membership { version, phase_1, phase_2, majority, voters, witnesses, learners } => {
            let phase_1 = phase_1 as usize;
            let phase_2 = phase_2 as usize;
            Ok(Membership { version, phase_1, phase_2, majority, voters, witnesses, learners })
        }
        reply => Err(unexpected(node, &reply)),
    }
}

//! The calls of a [`Client`] that ask a node about itself, its groups and its peers, or introduce a peer to it.

use std::time::Duration;

use super::error::unexpected;
use super::log_requests::{LogReply, LogRequest, NodeHealth, PeerInfo};
use super::protocol::{GroupInfoV1, IntroductionV1, MadeGroupV1, ReplyV1, Request, SHARDS};
use super::{CONNECT_TIME, Client, ClientError, goes_on};
use crate::api::membership::Membership;
use crate::api::outcome::{GroupId, NodeId};
use crate::config::introductions::Introduction;
use crate::config::{Member, hosts};

/// What one node reports about itself.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The node.
    pub node: NodeId,
    /// Its process.
    pub process: u32,
    /// All its groups, by number.
    pub groups: Vec<GroupInfoV1>,
}

impl Client {
    /// What a node reports about itself and its groups.
    ///
    /// # Errors
    /// When the node does not answer.
    pub fn info(&mut self, node: NodeId, timeout: Duration) -> Result<NodeInfo, ClientError> {
        let mut info = NodeInfo { node, process: 0, groups: Vec::new() };
        let mut shards = 1;
        let mut shard = 0;
        while shard < shards {
            let mut next = Some(0);
            while let Some(behind) = next {
                match self.call(node, &Request::Info { group: SHARDS + shard, behind }, timeout)? {
                    ReplyV1::Info { process, shards: all, groups, .. } => {
                        info.process = process;
                        shards = u64::from(all);
                        next = goes_on(node, behind, groups.last().map(|info| info.group))?;
                        info.groups.extend(groups);
                    }
                    reply => return Err(unexpected(node, &reply)),
                }
            }
            shard += 1;
        }
        info.groups.sort_by_key(|g| g.group);
        Ok(info)
    }

    /// What a node knows of a group, or of a directory; `None` when there is none with this name.
    ///
    /// # Errors
    /// When the node does not answer.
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

    /// Who votes in a group, as its leader knows it.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub fn membership(&mut self, group: GroupId) -> Result<Membership, ClientError> {
        let (leader, _) = self.leader(group)?;
        match self.call(leader, &Request::Membership { group }, Duration::from_secs(5))? {
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => membership(leader, reply),
        }
    }

    /// The groups that were created at run time, by number, as a node knows them.
    ///
    /// # Errors
    /// When the node does not answer.
    pub fn made_groups(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<MadeGroupV1>, ClientError> {
        let mut made = Vec::new();
        for shard in 0..self.shards(node, timeout)? {
            let mut next = Some(0);
            while let Some(behind) = next {
                match self.call(node, &Request::Groups { group: SHARDS + shard, behind }, timeout)? {
                    ReplyV1::Groups { groups } => {
                        next = goes_on(node, behind, groups.last().map(|made| made.group))?;
                        made.extend(groups);
                    }
                    reply => return Err(unexpected(node, &reply)),
                }
            }
        }
        made.sort_unstable_by_key(|group: &MadeGroupV1| group.group);
        Ok(made)
    }

    /// How many shards a node has: this may have changed since the cluster's file was written.
    pub(super) fn shards(&mut self, node: NodeId, timeout: Duration) -> Result<u64, ClientError> {
        match self.call(node, &Request::Info { group: 0, behind: 0 }, timeout)? {
            ReplyV1::Info { shards, .. } => Ok(u64::from(shards)),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// The other nodes, as `node` sees them: whether it is connected to them, and whether its groups wait for them.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn peers(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<PeerInfo>, ClientError> {
        match self.ask_of_log(node, &LogRequest::Peers, timeout)? {
            LogReply::Peers { peers } => Ok(peers),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// How a node is.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn health(&mut self, node: NodeId, timeout: Duration) -> Result<NodeHealth, ClientError> {
        match self.ask_of_log(node, &LogRequest::Health, timeout)? {
            LogReply::Health { health } => Ok(health),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Introduces a node to `node`, which tells the others; returns the introduction that then applies to it. Telling several
    /// nodes, or repeating it, does no harm. If the address names a host, the nodes get the address that it has now.
    ///
    /// # Errors
    /// When `node` does not answer, or refuses: the text says why.
    pub fn introduce(
        &mut self,
        node: NodeId,
        member: Member,
        witness: bool,
        timeout: Duration,
    ) -> Result<Introduction, ClientError> {
        let member = hosts::looked_up(member, CONNECT_TIME).map_err(|error| ClientError::Failed(error.to_string()))?;
        let introduced = self.introduced(node, &Request::Introduce { group: 0, member, witness }, timeout)?;
        introduced.first().copied().ok_or_else(|| ClientError::Failed(format!("node {node} has answered nothing")))
    }

    /// The nodes that were introduced, by number, as `node` knows it.
    ///
    /// # Errors
    /// When the node does not answer.
    pub fn introductions(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<Introduction>, ClientError> {
        self.introduced(node, &Request::Introductions { group: 0 }, timeout)
    }

    fn introduced(
        &mut self,
        node: NodeId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Vec<Introduction>, ClientError> {
        match self.call(node, request, timeout)? {
            ReplyV1::Introduced { nodes } => {
                let list = nodes.iter().map(IntroductionV1::decode).collect::<Option<_>>();
                list.ok_or_else(|| ClientError::Failed(format!("node {node} sent what is no address")))
            }
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => Err(unexpected(node, &reply)),
        }
    }
}

/// The voters in a node's answer.
pub(super) fn membership(node: NodeId, reply: ReplyV1) -> Result<Membership, ClientError> {
    match reply {
        ReplyV1::Membership { version, phase_1, phase_2, majority, voters, witnesses, learners } => {
            let (phase_1, phase_2) = (phase_1 as usize, phase_2 as usize);
            Ok(Membership { version, phase_1, phase_2, majority, voters, witnesses, learners })
        }
        reply => Err(unexpected(node, &reply)),
    }
}

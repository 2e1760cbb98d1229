//! Querying and transferring leadership.

use std::time::{Duration, Instant};

use super::{Handle, POLL_PAUSE, Pending, nanoseconds};
use crate::api::outcome::{GroupId, NodeId, TransferError};
use crate::protocol::group_info::GroupInfo;
use crate::shard::request::ShardRequest;

/// # Leaders
impl Handle {
    /// The group's leader, as far as this node knows.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        leader_in(&self.info(group)?)
    }

    /// [`Handle::leader`] for async callers.
    pub async fn leader_async(&self, group: GroupId) -> Option<NodeId> {
        leader_in(&self.info_async(group).await?)
    }

    /// Waits until this node leads the group and accepts proposals, or knows that another node leads it. Returns the
    /// leader.
    pub fn wait_leader(&self, group: GroupId, timeout: Duration) -> Option<NodeId> {
        let begin = Instant::now();
        loop {
            let left = timeout.saturating_sub(begin.elapsed());
            let leader = self.ready_leader(self.info_async(group).or_after(left, || None).wait());
            if leader.is_some() || begin.elapsed() >= timeout {
                return leader;
            }
            std::thread::sleep(POLL_PAUSE);
        }
    }

    /// [`Handle::wait_leader`] for async callers, on any executor. It gives up at once when the node stops, or
    /// when 65,536 such calls wait on the group's shard.
    pub async fn wait_leader_async(&self, group: GroupId, timeout: Duration) -> Option<NodeId> {
        let begin = Instant::now();
        let left = || timeout.saturating_sub(begin.elapsed());
        loop {
            let leader = self.ready_leader(self.info_async(group).or_after(left(), || None).await);
            if leader.is_some() || left().is_zero() || !self.pause(group).or_after(left(), || false).await {
                return leader;
            }
        }
    }

    /// A new leader accepts proposals only once its first slot is chosen.
    fn ready_leader(&self, info: Option<GroupInfo>) -> Option<NodeId> {
        leader_in(&info.filter(|info| info.leader != self.node || info.epoch > 0)?)
    }

    /// This node's view of a group or a catalog ([`catalog_group`](crate::admin::catalog_group)); `None` if the node has
    /// no such group or is stopping.
    pub fn info(&self, group: GroupId) -> Option<GroupInfo> {
        self.info_async(group).wait()
    }

    /// [`Handle::info`] for async callers.
    pub fn info_async(&self, group: GroupId) -> Pending<Option<GroupInfo>> {
        self.request_or(group, None, |reply| ShardRequest::GroupInfo { reply })
    }

    /// Transfers leadership of a group from this node to another. Once the target has nearly caught up, proposals are
    /// held for at most 5 s; when it has taken over, they are rejected with
    /// [`Rejection::NotLeader`](crate::error::Rejection::NotLeader). The target leads until another node is elected, or until
    /// the group's preferred leader restarts and takes the group back.
    pub fn transfer_leadership(
        &self,
        group: GroupId,
        to: NodeId,
        timeout: Duration,
    ) -> Pending<Result<(), TransferError>> {
        let timeout_ns = nanoseconds(timeout);
        self.request_or(group, Err(TransferError::Stopping), |reply| ShardRequest::Transfer {
            to,
            timeout_ns,
            reply: reply.into(),
        })
        .or_after(timeout, || Err(TransferError::TimedOut))
    }

    /// Steps down as a group's leader. The voters elect a new one, which may be this node again. Resolves to false if
    /// this node is not the leader.
    pub fn step_down(&self, group: GroupId) -> Pending<bool> {
        self.request_or(group, false, |reply| ShardRequest::Resign { reply })
    }
}

fn leader_in(info: &GroupInfo) -> Option<NodeId> {
    (info.leader > 0).then_some(info.leader)
}

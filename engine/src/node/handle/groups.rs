//! Creating, dropping and listing dynamic groups, and migrating groups between shards.

use std::time::Duration;

use super::{Handle, Pending, nanoseconds, some};
use crate::api::groups::{GroupChange, GroupError, GroupOutcome, MadeGroup};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::shard_map::Target;
use crate::shard::request::ShardRequest;

impl Handle {
    /// Creates a group with this number, which must be above those of the config, with a replica on every node. Ask
    /// the leader of the shard's directory: any other node names that leader in its refusal.
    pub fn create_group(&self, group: GroupId, timeout: Duration) -> Pending<GroupOutcome> {
        self.create_group_with_quorum(group, 0, timeout)
    }

    /// Like [`Handle::create_group`], for a group in which `phase_2` voters choose a value from the start; 0 means a
    /// majority. [`MembershipChange::Quorum`] explains what that implies.
    pub fn create_group_with_quorum(&self, group: GroupId, phase_2: u16, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Create(group, phase_2), timeout)
    }

    /// Drops a group that was created at run time or [placed](crate::placement). Once this is ordered the group takes no more proposals; its last slot is
    /// chosen, and then every node deletes what it has of the group. Its number is free again when this gives `Ok`. Ask the
    /// same node as for [`Handle::create_group`].
    pub fn drop_group(&self, group: GroupId, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Drop(group, None), timeout)
    }

    /// Moves a group to another shard on every node, so that another core does its work. Shards are counted from 0. By
    /// default a group is on the shard whose number is its own modulo the number of shards; one created at run time is on the
    /// shard of its directory. When this gives `Ok`, the order is durable and the same for all nodes. Each node then moves
    /// the group by itself, with all its data. Meanwhile the group is unavailable on that node, for as long as it takes to
    /// copy its part of the log. See [`Handle::shard_of`] and [`Event::GroupMoved`](crate::Event::GroupMoved). Ask the same
    /// node as for [`Handle::create_group`]. A group that is [placed on nodes](crate::placement) stays on its default shard,
    /// and gives [`GroupError::Busy`]. So does every group while nodes have different numbers of shards.
    pub fn place_group(&self, group: GroupId, shard: usize, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Place(group, shard), timeout)
    }

    /// The shard of this node that a group is on now, counted from 0.
    pub fn shard_of(&self, group: GroupId) -> usize {
        self.placement.shard(group)
    }

    fn change_groups(&self, change: GroupChange, timeout: Duration) -> Pending<GroupOutcome> {
        let wait_ns = nanoseconds(timeout);
        self.ask_told(Target::Directory(change.group()), GroupError::Unknown, |reply| ShardRequest::ChangeGroups {
            change,
            wait_ns,
            reply: reply.into(),
        })
    }

    /// The groups that were created at run time, as this node knows them, by number.
    ///
    /// # Errors
    /// When the node has too many requests waiting, or is stopping.
    pub fn made_groups(&self) -> Result<Vec<MadeGroup>, Rejection> {
        let mut groups = Vec::new();
        for shard in 0..self.posts.len() {
            let request = |reply| ShardRequest::Groups { after: None, reply: some(reply).into() };
            groups.extend(self.ask(Target::Shard(shard), None, request)?.wait().ok_or(Rejection::Stopping)?);
        }
        groups.sort_unstable_by_key(|made: &MadeGroup| made.group);
        Ok(groups)
    }
}

//! Replica placement: which nodes hold a group.

use std::time::Duration;

use super::{Handle, Pending, nanoseconds};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::placement::{GroupLayout, Layout, PlacementCommand, PlacementError, PlacementOutcome};
use crate::api::shard_map::Target;
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::random::random_u128;
use crate::shard::request::ShardRequest;

/// # Placement
impl Handle {
    /// Runs a placement command: creates a group on a subset of the nodes, moves its replicas, or drains a node. See
    /// [`placement`](crate::placement). `Ok` means that the command is committed; the cluster then carries it out.
    ///
    /// Any node takes a [`PlacementCommand::Create`], as for [`Handle::create_group`]. The other commands need the leader
    /// of the group's catalog.
    pub fn place_replicas(&self, order: PlacementCommand, timeout: Duration) -> Pending<PlacementOutcome> {
        let target = Target::Catalog(order.key());
        let wait_ns = nanoseconds(timeout);
        self.request_or_reject(target, PlacementError::Unknown, |reply| match order {
            PlacementCommand::Create { group, replicas, phase_2 } => ShardRequest::GroupCommand {
                command: GroupCommand::CreateOn { group, replicas, phase_2 },
                token: random_u128() as u64,
                wait_ns,
                reply: Box::new(|outcome: CommandOutcome| reply(outcome.of_placement())),
            },
            order => ShardRequest::Place { order, wait_ns, reply },
        })
        .or_after(timeout, || Err(PlacementError::Unknown))
    }

    /// The replica placement of all groups, as far as this node knows.
    ///
    /// # Errors
    /// When the node is overloaded or stopping.
    pub fn layout(&self) -> Result<Layout, Rejection> {
        Layout::gather(|directory, from| self.layout_from(directory, from, usize::MAX))
    }

    /// The replica placement of one group, as far as this node knows; `None` if there is no such group.
    ///
    /// # Errors
    /// As for [`Handle::layout`].
    pub fn locate(&self, group: GroupId) -> Result<Option<GroupLayout>, Rejection> {
        Ok(self.layout_from(group, group, 1)?.group(group).cloned())
    }

    fn layout_from(&self, key: GroupId, from: GroupId, count: usize) -> Result<Layout, Rejection> {
        let posted = self.request_or_reject(Target::Catalog(key), Rejection::Stopping, |reply| ShardRequest::Layout {
            from,
            count,
            reply: Box::new(|layout| reply(Ok(layout))),
        });
        posted.wait()
    }
}

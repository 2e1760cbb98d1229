//! The calls of a [`Handle`] about which nodes hold a group.

use std::time::Duration;

use super::{Handle, Pending, nanoseconds};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::placement::{GroupLayout, Layout, Order, PlacementError, PlacementOutcome};
use crate::api::shard_map::Target;
use crate::shard::request::ShardRequest;

impl Handle {
    /// Creates a group on some of the nodes, moves one, or drains a node: see [`placement`](crate::placement). When this gives
    /// `Ok`, the order is durable, and the cluster carries it out. Ask the same node as for [`Handle::create_group`].
    pub fn place(&self, order: Order, timeout: Duration) -> Pending<PlacementOutcome> {
        let (target, wait_ns) = (Target::Directory(order.key()), nanoseconds(timeout));
        self.ask_told(target, PlacementError::Unknown, |reply| ShardRequest::Place { order, wait_ns, reply })
    }

    /// Where all groups are, as this node knows it.
    ///
    /// # Errors
    /// When the node has too many requests waiting, or is stopping.
    pub fn layout(&self) -> Result<Layout, Rejection> {
        Layout::gather(|directory, from| self.layout_from(directory, from, usize::MAX))
    }

    /// Where one group is, as this node knows it; `None` if there is no such group.
    ///
    /// # Errors
    /// As for [`Handle::layout`].
    pub fn locate(&self, group: GroupId) -> Result<Option<GroupLayout>, Rejection> {
        Ok(self.layout_from(group, group, 1)?.group(group).cloned())
    }

    fn layout_from(&self, key: GroupId, from: GroupId, count: usize) -> Result<Layout, Rejection> {
        let asked = self.ask_told(Target::Directory(key), Rejection::Stopping, |reply| ShardRequest::Layout {
            from,
            count,
            reply: Box::new(|layout| reply(Ok(layout))),
        });
        asked.wait()
    }
}

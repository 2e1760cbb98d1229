//! Queries many shards or groups of a node in one round trip. Any shard forwards a request to the others, so one
//! connection is enough.

use std::time::Duration;

use synod_transport::hello::HelloReply;

use super::contacts::is_forming;
use super::error::unexpected;
use super::{Client, ClientError};
use crate::api::limits::GROUPS_TOLD_MAX;
use crate::api::outcome::{GroupId, NodeId};
use crate::config::SHARDS_MAX;
use crate::protocol::message::Response;
use crate::protocol::v1::{ReplyV1, SHARDS};

/// The responses in flight must fit into the node's outbox: this many full pages do.
pub(super) const PAGES_IN_FLIGHT: usize = 8;
/// Likewise, for responses about one group.
pub(super) const GROUPS_IN_FLIGHT: usize = 1024;

/// What a node's handshake says of it. The counts may differ from the cluster file's.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) shards: u64,
    pub(super) catalogs: u64,
    pub(super) is_forming: bool,
}

impl Shape {
    pub(super) fn of(welcome: &HelloReply) -> Self {
        let valid = |count: u32| u64::from(count).clamp(1, SHARDS_MAX as u64);
        Self {
            shards: valid(welcome.shard_count),
            catalogs: valid(welcome.first_shards),
            is_forming: is_forming(welcome),
        }
    }
}

impl Client {
    pub(super) fn shape(&mut self, node: NodeId, timeout: Duration) -> Result<Shape, ClientError> {
        self.with_connection(node, 0, timeout, |connection| Ok(connection.shape()))
    }

    /// Sends encoded requests, `in_flight` at a time. Returns what `take` finds in each response, in order.
    pub(super) fn query_all<T>(
        &mut self,
        node: NodeId,
        requests: impl Iterator<Item = Vec<u8>>,
        in_flight: usize,
        timeout: Duration,
        mut take: impl FnMut(&mut Response) -> Option<T>,
    ) -> Result<Vec<T>, ClientError> {
        let mut all = Vec::new();
        for requests in Vec::from_iter(requests).chunks(in_flight) {
            for mut response in
                self.with_connection(node, 0, timeout, |connection| connection.call_all(requests, timeout))?
            {
                if let Response::V1(ReplyV1::Failed { text }) = response {
                    return Err(ClientError::Failed(format!("node {node}: {text}")));
                }
                all.push(take(&mut response).ok_or_else(|| unexpected(node, &response))?);
            }
        }
        Ok(all)
    }

    /// Collects a paginated listing from all shards of a node, sorted by group. `request` gets the shard's address, and
    /// the group after which the page starts.
    pub(super) fn list_shards<T>(
        &mut self,
        node: NodeId,
        in_flight: usize,
        timeout: Duration,
        request: impl Fn(GroupId, GroupId) -> Vec<u8>,
        group_of: impl Fn(&T) -> GroupId,
        mut take: impl FnMut(&mut Response) -> Option<Vec<T>>,
    ) -> Result<Vec<T>, ClientError> {
        let mut all = Vec::new();
        let mut cursors = Vec::from_iter((0..self.shape(node, timeout)?.shards).map(|shard| (SHARDS + shard, 0)));
        while !cursors.is_empty() {
            let requests = cursors.iter().map(|(shard, after)| request(*shard, *after));
            let pages = self.query_all(node, requests, in_flight, timeout, &mut take)?;
            for ((shard, after), page) in std::mem::take(&mut cursors).into_iter().zip(pages) {
                // Only a shard's last page is not full.
                if page.len() >= GROUPS_TOLD_MAX
                    && let Some(last) = page.last().map(&group_of)
                {
                    if last <= after {
                        let text = format!("node {node} sent an invalid page for the groups after {after}");
                        return Err(ClientError::Failed(text));
                    }
                    cursors.push((shard, last));
                }
                all.extend(page);
            }
        }
        all.sort_by_key(group_of);
        Ok(all)
    }
}

//! Keeps a reader from splicing the logs of two dynamic groups that have had the same id.
//!
//! A node never returns to a group that it has dropped. So if it reports one uid before and after a read, the entries
//! are of that group. The check after one read also serves as the check before the next read at that node. This also
//! works for entries that are read in parts.

use std::time::Duration;

use super::read_ahead::ReadStart;
use super::{Client, ClientError, unexpected};
use crate::api::outcome::{GroupId, NodeId};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::protocol::log_requests::{LogReply, LogRequest, WITHOUT_ROOM};

/// Where the blocking client's last read of a dynamic group ended.
#[derive(Clone, Copy)]
pub(super) struct ReadEnd {
    uid: u128,
    next_index: u64,
    /// The node that has confirmed the uid, unless a read has failed since.
    node: Option<NodeId>,
}

pub(super) fn uid_request(group: GroupId) -> LogRequest {
    LogRequest::Logs { group, after: WITHOUT_ROOM }
}

/// Fails if a reader is bound to one group, and a node has another.
pub(super) fn check_uid(group: GroupId, bound: Option<u128>, found: Option<u128>) -> Result<(), ClientError> {
    if bound.zip(found).is_some_and(|(bound, found)| bound != found) {
        return Err(ClientError::Unknown(format!(
            "group {group} with the entries read so far: it was dropped, and a new group has its id"
        )));
    }
    Ok(())
}

impl Client {
    /// Runs a read. If the read continues the previous one, makes sure that both are of the same group.
    pub(super) fn read_same_group(
        &mut self,
        ReadStart { node, group, from_index }: ReadStart,
        timeout: Duration,
        read: impl Fn(&mut Self) -> Result<CommittedEntries, ClientError>,
    ) -> Result<CommittedEntries, ClientError> {
        if group <= self.cluster.groups {
            return read(self);
        }
        let last = self.read_ends.get_mut(&group).filter(|last| from_index > 1 && last.next_index == from_index);
        let bound = last.as_ref().map(|last| last.uid);
        // The confirmation is taken, so that a failure of this read makes the next read check the uid again.
        let confirmed_by = last.and_then(|last| last.node.take());
        let mut before = if confirmed_by == Some(node) { bound } else { self.uid_at(node, group, timeout)? };
        loop {
            check_uid(group, bound, before)?;
            let entries = read(self)?;
            let absent = || ClientError::Failed(format!("node {node}: {}", ReadError::UnknownGroup(group)));
            let uid = self.beside_stream(|client| client.uid_at(node, group, timeout)?.ok_or_else(absent))?;
            if before.replace(uid) == Some(uid) {
                let next_index = entries.first_index.saturating_add(entries.entries.len() as u64);
                self.read_ends.insert(group, ReadEnd { uid, next_index, node: Some(node) });
                return Ok(entries);
            }
            self.ahead.abandon();
        }
    }

    /// Records a read that the node has bound to the group of the previous one.
    pub(super) fn extend_read_end(&mut self, group: GroupId, read: &CommittedEntries) {
        if let Some(end) = self.read_ends.get_mut(&group) {
            end.next_index = read.first_index.saturating_add(read.entries.len() as u64);
        }
    }

    fn uid_at(&mut self, node: NodeId, group: GroupId, timeout: Duration) -> Result<Option<u128>, ClientError> {
        match self.call_log(node, &uid_request(group), timeout)? {
            LogReply::Logs { logs } => Ok(logs.first().map(|log| log.uid)),
            reply => Err(unexpected(node, &reply)),
        }
    }
}

//! [`Client`] methods that read, retain and trim logs.

use std::time::Duration;

use super::error::unexpected;
use super::listing::PAGES_IN_FLIGHT;
use super::nodes::take_logs;
use super::read_ahead::ReadStart;
use super::retry::{Deadline, GRACE};
use super::{Client, ClientError, RESPONSE_TIMEOUT, milliseconds};
use crate::api::batch::Entries;
use crate::api::groups::{catalog_number, name_of};
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::reads::{CommittedEntries, Consistency};
use crate::protocol::log_requests::{Cursor, LogInfo, LogReply, LogRequest};
use crate::protocol::message::Response;
use crate::protocol::v1::{ReplyV1, Request};

impl Client {
    /// Reads a group's entries that `node` has applied, starting at `from_index`. Waits up to `wait` for the first.
    ///
    /// # Errors
    /// If the node does not respond, or has trimmed these entries. A read that starts where this client's last read of
    /// the group ended fails as [`NotFound`](super::ErrorKind::NotFound) if another group has taken the id since.
    pub fn read(
        &mut self,
        node: NodeId,
        group: GroupId,
        from_index: u64,
        wait: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        self.read_within(node, group, from_index, wait, self.response_timeout())
    }

    /// Like [`Client::read`], with a custom response timeout: fails if the node is silent for `wait` plus `answer`.
    ///
    /// # Errors
    /// As for [`Client::read`].
    pub fn read_within(
        &mut self,
        node: NodeId,
        group: GroupId,
        from_index: u64,
        wait: Duration,
        answer: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        let start = ReadStart { node, group, from_index };
        let wait = Deadline::after(wait);
        wait.extended(answer).retry_during_migration(|_| self.attempt_read(start, wait.left(), answer))
    }

    fn attempt_read(
        &mut self,
        start: ReadStart,
        wait: Duration,
        answer: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        let timeout = wait.saturating_add(answer);
        let read = match self.receive_bound(start, timeout)? {
            Some(reply) => {
                let read = self.finish_read(start, reply, answer)?;
                self.extend_read_end(start.group, &read);
                read
            }
            None => self.read_same_group(start, timeout, |client| {
                let reply = client.call_read(start, wait, timeout)?;
                client.finish_read(start, reply, answer)
            })?,
        };
        self.send_ahead(start, &read, timeout);
        Ok(read)
    }

    fn finish_read(
        &mut self,
        start: ReadStart,
        reply: ReplyV1,
        answer: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        let ReadStart { node, group, .. } = start;
        match reply {
            ReplyV1::InParts { index, parts, next_index } => {
                let read = self.with_connection(node, group, answer, |connection| {
                    connection.read_in_parts(group, index, parts, answer)
                });
                let bytes = match read? {
                    Ok(bytes) => bytes,
                    Err(ReplyV1::Trimmed { first_index }) => return Err(ClientError::Trimmed { group, first_index }),
                    Err(reply) => return Err(unexpected(node, &reply)),
                };
                let entries = Entries { ends: [bytes.len() as u32].into(), bytes };
                Ok(CommittedEntries { first_index: index, entries, next_index, ..Default::default() })
            }
            ReplyV1::Entries { first_index, next_index, ends, bytes } => {
                let entries = Entries::from_parts(ends, bytes)
                    .ok_or_else(|| ClientError::Failed(format!("node {node} sent malformed entries")))?;
                Ok(CommittedEntries { first_index, entries, next_index, ..Default::default() })
            }
            ReplyV1::Trimmed { first_index } => Err(ClientError::Trimmed { group, first_index }),
            ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {node}: {text}"))),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Sets a group's retention policy on all nodes.
    ///
    /// # Errors
    /// If no leader responds in time.
    pub fn set_retention(&mut self, group: GroupId, keep: Retention) -> Result<(), ClientError> {
        if catalog_number(group).is_some() {
            let name = name_of(group);
            return Err(ClientError::Failed(format!("{name} has no entries: only a group has a retention policy")));
        }
        let _call = self.begin_call(self.timeout);
        // Find the leader first: that fails at once if there is no such group.
        let (leader, _) = self.leader(group)?;
        self.leaders.insert(group, leader);
        let request = LogRequest::Keep { group, keep };
        let limit = Duration::from_secs(5);
        let make_request = |client: &mut Self, node| match client.exchange(node, &request, limit)? {
            Response::V1(reply) => Ok(reply),
            response => Err(unexpected(node, &response)),
        };
        self.try_leaders(group, make_request).map(drop)
    }

    /// The log status of each group on a node, sorted by group id.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn logs(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<LogInfo>, ClientError> {
        let request = |group, after| LogRequest::Logs { group, after }.encode();
        self.list_shards(node, PAGES_IN_FLIGHT, timeout, request, |log: &LogInfo| log.group, take_logs)
    }

    /// The status of one group's log on a node; `None` if the node has no such group.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn log(&mut self, node: NodeId, group: GroupId, timeout: Duration) -> Result<Option<LogInfo>, ClientError> {
        match self.call_log(node, &LogRequest::Logs { group, after: 0 }, timeout)? {
            LogReply::Logs { logs } => Ok(logs.first().copied()),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Temporarily stops a node from trimming a group's log past `index` (or past its start, if that is later), and
    /// returns the log's status. The hold expires after `lease`, at most a minute, unless renewed with the same `id`; a
    /// zero `lease` releases it. It also ends if the node restarts, the WAL reaches three quarters of `wal_mib_max`, or
    /// the disk is full.
    ///
    /// # Errors
    /// If the node does not respond, or has no room to retain the log.
    pub fn hold_log(
        &mut self,
        node: NodeId,
        group: GroupId,
        id: u64,
        index: u64,
        lease: Duration,
        timeout: Duration,
    ) -> Result<LogInfo, ClientError> {
        match self.call_log(node, &LogRequest::Hold { group, id, index, lease_ms: milliseconds(lease) }, timeout)? {
            LogReply::Logs { logs } => logs.first().copied().ok_or_else(|| ClientError::Unknown(name_of(group))),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Lists the reader cursors that a node stores, for one group or for all, sorted by group id.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn cursors(
        &mut self,
        node: NodeId,
        group: Option<GroupId>,
        timeout: Duration,
    ) -> Result<Vec<Cursor>, ClientError> {
        let request = |group, after| LogRequest::Readers { group, after }.encode();
        let take = |response: &mut Response| match response {
            Response::Log(LogReply::Readers { readers }) => Some(std::mem::take(readers)),
            _ => None,
        };
        let mut all = match group {
            // Names make these pages longer.
            None => {
                self.list_shards(node, PAGES_IN_FLIGHT / 2, timeout, request, |cursor: &Cursor| cursor.group, take)?
            }
            Some(group) => self.query_all(node, std::iter::once(request(group, 0)), 1, timeout, take)?.concat(),
        };
        all.sort_by(|a, b| (a.group, &a.name).cmp(&(b.group, &b.name)));
        Ok(all)
    }

    /// Stores a reader's cursor (its first unread index) on a node, which retains the log from there on: see
    /// [`Handle::set_cursor`](crate::Handle::set_cursor). The cursor is durable when this returns `Ok`. Unlike a handle's,
    /// it also advances the reader's cursors on the group's other replicas.
    ///
    /// # Errors
    /// If the node does not respond, or rejects the request: the text says why.
    pub fn set_cursor(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        index: u64,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.call_log(node, &LogRequest::PlaceReader { group, index, name: name.to_owned() }, timeout).map(drop)
    }

    /// Like [`Client::set_cursor`], but only in the group with this [uid](LogInfo::uid). In a later group with the
    /// same id, the cursor would make the reader skip entries.
    ///
    /// # Errors
    /// As for [`Client::set_cursor`], and [`NotFound`](super::ErrorKind::NotFound) if the group was dropped.
    pub fn set_cursor_by_uid(
        &mut self,
        node: NodeId,
        (group, uid): (GroupId, u128),
        name: &str,
        index: u64,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        // The id of a static group is never reused.
        if group <= self.cluster.groups {
            return self.set_cursor(node, group, name, index, timeout);
        }
        self.call_log(node, &LogRequest::PlaceReaderByUid { group, uid, index, name: name.to_owned() }, timeout)
            .map(drop)
    }

    /// Deletes a reader's cursor on a node, if it exists. The node passes the drop on to the group's other replicas.
    ///
    /// # Errors
    /// As for [`Client::set_cursor`].
    pub fn drop_cursor(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.call_log(node, &LogRequest::DropReader { group, name: name.to_owned() }, timeout).map(drop)
    }

    /// Trims a group's log on `node` up to the index `before`, exclusive. Returns the log's new first index.
    ///
    /// # Errors
    /// If the node does not respond, or trimming is blocked.
    pub fn trim(&mut self, node: NodeId, group: GroupId, before: u64, wait: Duration) -> Result<u64, ClientError> {
        let request = Request::Trim { group, before, wait_ms: milliseconds(wait) };
        match self.call(node, &request, wait.saturating_add(self.response_timeout()))? {
            ReplyV1::Trimmed { first_index } => Ok(first_index),
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Waits until `node` has applied enough of a group to satisfy `consistency`, and returns the read index.
    ///
    /// # Errors
    /// If the node does not respond, or does not catch up in time.
    pub fn read_index(
        &mut self,
        node: NodeId,
        group: GroupId,
        consistency: Consistency,
        wait: Duration,
    ) -> Result<u64, ClientError> {
        Deadline::after(wait).retry_during_migration(|left| {
            let request = Request::ReadPoint { group, consistency, wait_ms: milliseconds(left) };
            match self.call(node, &request, left.saturating_add(self.response_timeout()))? {
                ReplyV1::Point { index, .. } => Ok(index),
                ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {node}: {text}"))),
                reply => Err(unexpected(node, &reply)),
            }
        })
    }

    /// How long a node may be silent after the wait that a request allows it.
    fn response_timeout(&self) -> Duration {
        self.timeout.clamp(GRACE, RESPONSE_TIMEOUT)
    }
}

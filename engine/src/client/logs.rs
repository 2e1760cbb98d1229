//! The calls of a [`Client`] that read, keep and trim logs.

use std::time::Duration;

use super::error::unexpected;
use super::log_requests::{LogInfo, LogReply, LogRequest, ReaderPlace};
use super::message::Response;
use super::protocol::{ReplyV1, Request, SHARDS};
use super::{ANSWER_TIME, Client, ClientError, goes_on, milliseconds};
use crate::api::batch::Entries;
use crate::api::groups::{directory_number, name_of};
use crate::api::keep::Keep;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::reads::{CommittedEntries, Consistency};

impl Client {
    /// Reads what `node` has applied of a group from `from_index` on, waiting up to `wait` for it.
    ///
    /// # Errors
    /// When the node does not answer, or has trimmed these entries.
    pub fn read(
        &mut self,
        node: NodeId,
        group: GroupId,
        from_index: u64,
        wait: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        self.read_within(node, group, from_index, wait, ANSWER_TIME)
    }

    /// Like [`Client::read`], for callers who do not want to wait long for a node that hangs: beyond the time that it may
    /// wait for entries, the node may be silent for `answer`.
    ///
    /// # Errors
    /// The same as for [`Client::read`].
    pub fn read_within(
        &mut self,
        node: NodeId,
        group: GroupId,
        from_index: u64,
        wait: Duration,
        answer: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        let request = Request::Read { group, from_index, bytes_max: 1 << 20, wait_ms: milliseconds(wait) };
        match self.call(node, &request, wait.saturating_add(answer))? {
            ReplyV1::InParts { index, parts, next_index } => {
                let read =
                    self.over(node, group, answer, |connection| connection.read_in_parts(group, index, parts, answer));
                let bytes = match read? {
                    Ok(bytes) => bytes,
                    Err(ReplyV1::Trimmed { first_index }) => return Err(ClientError::Trimmed { group, first_index }),
                    Err(reply) => return Err(unexpected(node, &reply)),
                };
                let entries = Entries { ends: smallvec::smallvec![bytes.len() as u32], bytes };
                Ok(CommittedEntries { first_index: index, entries, next_index, parts: 0 })
            }
            ReplyV1::Entries { first_index, next_index, ends, bytes } => {
                let entries = Entries::from_parts(ends, bytes)
                    .ok_or_else(|| ClientError::Failed(format!("node {node} sent malformed entries")))?;
                Ok(CommittedEntries { first_index, entries, next_index, parts: 0 })
            }
            ReplyV1::Trimmed { first_index } => Err(ClientError::Trimmed { group, first_index }),
            ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {node}: {text}"))),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Sets how a group's log keeps its entries from now on, on all nodes.
    ///
    /// # Errors
    /// When no leader answers in time, or the leader runs an older release.
    pub fn keep_log(&mut self, group: GroupId, keep: Keep) -> Result<(), ClientError> {
        if directory_number(group).is_some() {
            let name = name_of(group);
            return Err(ClientError::Failed(format!("{name} has no entries: only a group can be told to keep them")));
        }
        // Other nodes may still run an older release, and would not say who leads.
        let (leader, _) = self.leader(group)?;
        self.leaders.insert(group, leader);
        let asked = LogRequest::Keep { group, keep };
        let limit = Duration::from_secs(5);
        let ask = |client: &mut Self, node| match client.exchange(node, &asked, limit)? {
            Response::V1(reply) => Ok(reply),
            response => Err(unexpected(node, &response)),
        };
        self.try_leaders(group, ask).map(drop)
    }

    /// What a node holds of its groups' logs, by group number.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn logs(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<LogInfo>, ClientError> {
        let ask = |group, after| LogRequest::Logs { group, after };
        let mut all = self.all_of(node, timeout, ask, |reply| match reply {
            LogReply::Logs { logs } => Some((logs.last().map(|log| log.group), logs)),
            _ => None,
        })?;
        all.sort_unstable_by_key(|log| log.group);
        Ok(all)
    }

    /// What a node holds of a group's log; `None` when there is no such group on it.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn log(&mut self, node: NodeId, group: GroupId, timeout: Duration) -> Result<Option<LogInfo>, ClientError> {
        match self.ask_of_log(node, &LogRequest::Logs { group, after: 0 }, timeout)? {
            LogReply::Logs { logs } => Ok(logs.first().copied()),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Makes a node keep its log of a group from `index` on, or from its beginning if that is later, and returns what the log
    /// then holds. The hold ends after `lease`, a minute at most, unless it is renewed with the same `id`; a zero `lease` ends
    /// it now. It also ends when the node restarts, or when the log has three quarters of `wal_mib_max` or the disk is full.
    ///
    /// # Errors
    /// When the node does not answer, runs an older release, or has no room to hold the log.
    pub fn hold_log(
        &mut self,
        node: NodeId,
        group: GroupId,
        id: u64,
        index: u64,
        lease: Duration,
        timeout: Duration,
    ) -> Result<LogInfo, ClientError> {
        match self.ask_of_log(node, &LogRequest::Hold { group, id, index, lease_ms: milliseconds(lease) }, timeout)? {
            LogReply::Logs { logs } => logs.first().copied().ok_or_else(|| ClientError::Unknown(name_of(group))),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// The readers' places that a node stores, of one group or of all, by group number.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn readers(
        &mut self,
        node: NodeId,
        group: Option<GroupId>,
        timeout: Duration,
    ) -> Result<Vec<ReaderPlace>, ClientError> {
        let ask = |group, after| LogRequest::Readers { group, after };
        let take = |reply| match reply {
            LogReply::Readers { readers } => Some((readers.last().map(|reader: &ReaderPlace| reader.group), readers)),
            _ => None,
        };
        let mut all = match group {
            None => self.all_of(node, timeout, ask, take)?,
            Some(group) => {
                let reply = self.ask_of_log(node, &ask(group, 0), timeout)?;
                take(reply).ok_or_else(|| ClientError::Failed(format!("node {node} answered something else")))?.1
            }
        };
        all.sort_by(|a, b| (a.group, &a.name).cmp(&(b.group, &b.name)));
        Ok(all)
    }

    /// Makes a node store the place of a reader, which is the first index that it has not read, and keep its log from there
    /// on: see [`Handle::place_reader`](crate::Handle::place_reader). The place is durable when this gives `Ok`.
    ///
    /// # Errors
    /// When the node does not answer, runs an older release, or cannot do it: the text says why.
    pub fn place_reader(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        index: u64,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.ask_of_log(node, &LogRequest::PlaceReader { group, index, name: name.to_owned() }, timeout).map(drop)
    }

    /// Makes a node forget a reader, if it knows it.
    ///
    /// # Errors
    /// The same as for [`Client::place_reader`].
    pub fn drop_reader(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.ask_of_log(node, &LogRequest::DropReader { group, name: name.to_owned() }, timeout).map(drop)
    }

    /// Makes `node` free what its log holds of a group before an entry; gives the index at which the log then begins.
    ///
    /// # Errors
    /// When the node does not answer, or something prevents the trimming.
    pub fn trim(&mut self, node: NodeId, group: GroupId, before: u64, wait: Duration) -> Result<u64, ClientError> {
        let request = Request::Trim { group, before, wait_ms: milliseconds(wait) };
        match self.call(node, &request, wait.saturating_add(ANSWER_TIME))? {
            ReplyV1::Trimmed { first_index } => Ok(first_index),
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Waits until `node` has applied everything in a group that the consistency requires.
    ///
    /// # Errors
    /// When the node does not answer, or does not get that far in time.
    pub fn read_index(
        &mut self,
        node: NodeId,
        group: GroupId,
        consistency: Consistency,
        wait: Duration,
    ) -> Result<u64, ClientError> {
        let request = Request::ReadPoint { group, consistency, wait_ms: milliseconds(wait) };
        match self.call(node, &request, wait.saturating_add(ANSWER_TIME))? {
            ReplyV1::Point { index, .. } => Ok(index),
            ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {node}: {text}"))),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// Asks all shards of a node for their lists, part by part. `take` returns the last group of a part, and the part.
    fn all_of<T>(
        &mut self,
        node: NodeId,
        timeout: Duration,
        ask: impl Fn(GroupId, GroupId) -> LogRequest,
        take: impl Fn(LogReply) -> Option<(Option<GroupId>, Vec<T>)>,
    ) -> Result<Vec<T>, ClientError> {
        let mut all = Vec::new();
        for shard in 0..self.shards(node, timeout)? {
            let mut next = Some(0);
            while let Some(after) = next {
                let reply = self.ask_of_log(node, &ask(SHARDS + shard, after), timeout)?;
                let (last, part) =
                    take(reply).ok_or_else(|| ClientError::Failed(format!("node {node} answered something else")))?;
                next = goes_on(node, after, last)?;
                all.extend(part);
            }
        }
        Ok(all)
    }
}

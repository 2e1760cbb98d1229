//! Reads and subscriptions.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesOrdered;

use super::connection::{Connection, PendingResponse, Purpose};
use super::routing::{Attempted, Router};
use super::{CallError, lock};
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_ENTRIES_MAX, LARGE_ENTRY_BYTES_MAX, PART_BYTES_MAX, PARTS_MAX, READ_BYTES_MAX};
use crate::api::outcome::GroupId;
use crate::api::reads::{CommittedEntries, Consistency};
use crate::client::flow::{ATTEMPT_TIMEOUT, Depth};
use crate::client::incarnation::{check_uid, uid_request};
use crate::client::node_client::PARTS_IN_FLIGHT;
use crate::client::read_stream::ReadPipeline;
use crate::client::retry::{Deadline, Failure, PAUSE};
use crate::client::{ClientError, ErrorKind, milliseconds};
use crate::protocol::log_requests::{LogInfo, LogReply};
use crate::protocol::message::Response;
use crate::protocol::v1::{ReplyV1, Request};

/// A subscription's long-poll timeout. An abandoned poll stays on the node for this long.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a read response: the entries and their end offsets.
const RESPONSE_BYTES_MAX: usize = READ_BYTES_MAX + 4 * BATCH_ENTRIES_MAX;

pub(super) async fn read_index(
    router: &Router,
    group: GroupId,
    consistency: Consistency,
    deadline: Deadline,
) -> Result<u64, CallError> {
    let attempt = |connection| async move { fetch_read_index(&connection, group, consistency, deadline.left()).await };
    router.call(group, Purpose::Reads, deadline, attempt).await
}

pub(super) async fn read(
    router: &Router,
    group: GroupId,
    from_index: u64,
    consistency: Consistency,
    deadline: Deadline,
) -> Result<CommittedEntries, CallError> {
    let cursor = &Cursor::new(group, from_index);
    let attempt = |connection| async move {
        if consistency != Consistency::Stale {
            fetch_read_index(&connection, group, consistency, deadline.left()).await?;
        }
        cursor.with_seal(&connection, entries(&connection, group, from_index)).await
    };
    router.call(group, Purpose::Reads, deadline, attempt).await
}

/// The position of a subscription.
pub(super) struct Cursor {
    group: GroupId,
    next_index: u64,
    /// Whether the last read reached the end of the log.
    is_at_end: bool,
    /// Entries that one replica has trimmed are sought at the others.
    seeks_trimmed: bool,
    incarnation: Mutex<Incarnation>,
    /// The connection of the last read, and the reads that were sent ahead there.
    ahead: Option<(Connection, ReadPipeline<PendingResponse>)>,
}

/// The dynamic group that a subscription reads: see [`crate::client::incarnation`].
#[derive(Clone, Default)]
enum Incarnation {
    #[default]
    Unbound,
    /// The group's uid, and the connection that confirmed it last.
    Bound(u128, Option<Connection>),
}

impl Cursor {
    pub(super) fn new(group: GroupId, next_index: u64) -> Self {
        Self { group, next_index, is_at_end: false, seeks_trimmed: false, incarnation: Mutex::default(), ahead: None }
    }

    pub(super) fn of_backup(group: GroupId, uid: u128, next_index: u64) -> Self {
        Self { seeks_trimmed: true, incarnation: Incarnation::Bound(uid, None).into(), ..Self::new(group, next_index) }
    }

    /// Returns at least one entry, or `None` at the end of a sealed log. Fails if no node responds for `timeout`.
    pub(super) async fn next(
        &mut self,
        router: &Router,
        timeout: Duration,
    ) -> Result<Option<CommittedEntries>, CallError> {
        loop {
            let deadline = Deadline::after(timeout);
            // The other half of the time is for the other nodes.
            let read = match tokio::time::timeout(timeout / 2, self.receive_ahead()).await {
                Ok(Some(read)) => read,
                _ => match self.read_plain(router, deadline).await {
                    Err(error) if self.seeks_trimmed && error.kind() == ErrorKind::Trimmed => {
                        Box::pin(self.read_anywhere(router, error)).await?
                    }
                    read => read?,
                },
            };
            self.next_index = self.next_index.saturating_add(read.entries.len() as u64);
            self.is_at_end = read.entries.is_empty() || self.next_index >= read.next_index;
            if !read.entries.is_empty() {
                self.send_ahead(&read);
                return Ok(Some(read));
            } else if read.ends_log() {
                return Ok(None);
            }
        }
    }

    /// Long-polls with a ReadIndex request, whose response is small, and then reads. Long-polling reads would each
    /// reserve window space for a full response, so only a few groups could share a connection.
    async fn read_plain(&mut self, router: &Router, deadline: Deadline) -> Result<CommittedEntries, CallError> {
        let Self { group, next_index, is_at_end, .. } = *self;
        let earlier = self.ahead.take();
        let cursor = &*self;
        let attempt = |connection: Connection| async move {
            let wait = deadline.left().min(LONG_POLL_TIMEOUT);
            // An error is usually the poll's timeout. The read reports other errors; the sleep avoids a busy loop.
            if is_at_end && fetch_read_index(&connection, group, Consistency::AtLeast(next_index), wait).await.is_err()
            {
                tokio::time::sleep(PAUSE / 10).await;
            }
            let sent_at = Instant::now();
            let read = if router.is_dynamic(group) {
                cursor.read_same_group(connection.clone()).await
            } else {
                cursor.with_seal(&connection, entries(&connection, group, next_index)).await
            };
            Ok((read?, connection, sent_at.elapsed()))
        };
        let (read, connection, took) = router.call(group, Purpose::Reads, deadline, attempt).await?;
        let mut pipeline = match earlier {
            Some((last, pipeline)) if last.is_same(&connection) => pipeline,
            _ => ReadPipeline::default(),
        };
        pipeline.abandon();
        pipeline.measure(read.entries.body_bytes(), 0, took);
        self.ahead = Some((connection, pipeline));
        Ok(read)
    }

    /// A replica that has caught up from a checkpoint lacks entries that the others retain.
    async fn read_anywhere(&self, router: &Router, mut trimmed: CallError) -> Result<CommittedEntries, CallError> {
        for node in router.nodes() {
            let Ok(connection) = router.connection(node, self.group, Purpose::Reads) else { continue };
            match self.read_same_group(connection).await {
                Ok(read) if !read.entries.is_empty() => return Ok(read),
                Err(Failure::Final(error)) if (Some(0)..trimmed.first_index()).contains(&error.first_index()) => {
                    trimmed = error
                }
                _ => {}
            }
        }
        Err(trimmed)
    }

    /// Reads ahead only on a long link: a client may have thousands of subscriptions.
    fn send_ahead(&mut self, read: &CommittedEntries) {
        while let Some((connection, pipeline)) = &mut self.ahead
            && pipeline.is_deep()
            && let Some(request) = pipeline.next_request(self.group, read)
            && let Some(response) = connection.start_stream_read(&request)
        {
            pipeline.push(response);
        }
    }

    /// The next entries that were requested ahead; `None` after any failure, which a plain read then reports.
    async fn receive_ahead(&mut self) -> Option<CommittedEntries> {
        let (connection, pipeline) = self.ahead.as_mut()?;
        let connection = connection.clone();
        let is_bound = pipeline.is_bound();
        let reply = loop {
            let (response, sent) = pipeline.pop()?;
            let Response::V1(reply) = response.await.ok()?.ok()? else { return None };
            if pipeline.accepts(sent, &reply, self.next_index) {
                break reply;
            }
        };
        let incarnation = lock(&self.incarnation).clone();
        if !is_bound && let Incarnation::Bound(uid, _) = incarnation {
            self.uid_at(&connection, Some(uid)).await.ok()?;
        }
        let read = entries_in(reply, &connection, self.group, self.next_index).await.ok()?;
        let is_last = self.next_index.saturating_add(read.entries.len() as u64) >= read.next_index;
        if is_last { self.with_seal(&connection, async { Ok(read) }).await.ok() } else { Some(read) }
    }

    async fn read_same_group(&self, connection: Connection) -> Attempted<CommittedEntries> {
        let group = self.group;
        let incarnation = lock(&self.incarnation).clone();
        let (bound, before) = match incarnation {
            Incarnation::Unbound => (None, self.uid_at(&connection, None).await?),
            Incarnation::Bound(uid, Some(last)) if last.is_same(&connection) => (Some(uid), uid),
            Incarnation::Bound(uid, _) => (Some(uid), self.uid_at(&connection, Some(uid)).await?),
        };
        let read = entries(&connection, group, self.next_index).await;
        let log = self.log_at(&connection, bound).await?;
        // Only the same uid before and after the read shows that the entries are of this group.
        if log.uid != before {
            return Err(Failure::transient(CallError::no_group(group)));
        }
        let read = with_end_of(log, read?);
        *lock(&self.incarnation) = Incarnation::Bound(before, Some(connection));
        Ok(read)
    }

    /// The response to a read does not tell of a seal, so a second request travels with it.
    async fn with_seal(
        &self,
        connection: &Connection,
        read: impl Future<Output = Attempted<CommittedEntries>>,
    ) -> Attempted<CommittedEntries> {
        let incarnation = lock(&self.incarnation).clone();
        let bound = match incarnation {
            Incarnation::Unbound => None,
            Incarnation::Bound(uid, _) => Some(uid),
        };
        let (read, log) = join(read, self.log_at(connection, bound)).await;
        read.and_then(|read| Ok(with_end_of(log?, read)))
    }

    async fn uid_at(&self, connection: &Connection, bound: Option<u128>) -> Attempted<u128> {
        self.log_at(connection, bound).await.map(|log| log.uid)
    }

    /// The group's log at a node. Fails permanently if its uid is not the `bound` one.
    async fn log_at(&self, connection: &Connection, bound: Option<u128>) -> Attempted<LogInfo> {
        let found = match connection.query(uid_request(self.group).encode(), 0, Duration::ZERO).await {
            Ok(Response::Log(LogReply::Logs { logs })) => logs.first().copied(),
            Ok(response) => return Err(Failure::transient(connection.unexpected(&response))),
            Err(error) => return Err(Failure::transient(error)),
        };
        check_uid(self.group, bound, found.map(|log| log.uid)).map_err(CallError::from)?;
        found.ok_or_else(|| Failure::transient(CallError::no_group(self.group)))
    }
}

fn with_end_of(log: LogInfo, read: CommittedEntries) -> CommittedEntries {
    if log.is_sealed { CommittedEntries { is_sealed: true, next_index: log.next_index, ..read } } else { read }
}

async fn fetch_read_index(
    connection: &Connection,
    group: GroupId,
    consistency: Consistency,
    wait: Duration,
) -> Attempted<u64> {
    let wait = wait.min(ATTEMPT_TIMEOUT);
    match query(connection, Request::ReadPoint { group, consistency, wait_ms: milliseconds(wait) }, 0, wait).await? {
        ReplyV1::Point { index, .. } => Ok(index),
        reply => Err(unexpected(connection, reply)),
    }
}

async fn entries(connection: &Connection, group: GroupId, from_index: u64) -> Attempted<CommittedEntries> {
    let request = Request::Read { group, from_index, bytes_max: READ_BYTES_MAX as u32, wait_ms: 0 };
    let reply = query(connection, request, RESPONSE_BYTES_MAX, Duration::ZERO).await?;
    entries_in(reply, connection, group, from_index).await
}

async fn entries_in(
    reply: ReplyV1,
    connection: &Connection,
    group: GroupId,
    from_index: u64,
) -> Attempted<CommittedEntries> {
    let (entries, next_index) = match reply {
        ReplyV1::Entries { first_index, next_index, ends, bytes } if first_index == from_index => {
            (Entries::from_parts(ends, bytes), next_index)
        }
        ReplyV1::InParts { index, parts, next_index } if index == from_index && parts as usize <= PARTS_MAX => {
            (Box::pin(large_entry(connection, group, index, parts)).await?, next_index)
        }
        reply => return Err(unexpected(connection, reply)),
    };
    let malformed = || Failure::transient(CallError::new(ErrorKind::Other, "a node has sent malformed entries"));
    Ok(CommittedEntries {
        first_index: from_index,
        entries: entries.ok_or_else(malformed)?,
        next_index,
        ..Default::default()
    })
}

/// Fetches a large entry part by part; `None` if the parts add up to more than the entry size limit.
async fn large_entry(connection: &Connection, group: GroupId, index: u64, parts: u32) -> Attempted<Option<Entries>> {
    let fetch = |part, ahead| async move {
        let request = Request::ReadPart { group, index, part };
        let sent_at = Instant::now();
        (query(connection, request, PART_BYTES_MAX, Duration::ZERO).await, ahead, sent_at.elapsed())
    };
    let mut unsent = 0..parts;
    let mut replies = FuturesOrdered::new();
    let mut entry = Vec::new();
    let mut depth = Depth::new(PARTS_IN_FLIGHT);
    loop {
        for (ahead, part) in (replies.len()..depth.get()).zip(&mut unsent) {
            replies.push_back(fetch(part, ahead));
        }
        let Some((reply, ahead, took)) = replies.next().await else { break };
        depth.on_response(ahead, took);
        match reply? {
            ReplyV1::Part { bytes, .. } if entry.len() + bytes.len() > LARGE_ENTRY_BYTES_MAX => return Ok(None),
            ReplyV1::Part { bytes, .. } => entry.extend_from_slice(&bytes),
            reply => return Err(unexpected(connection, reply)),
        }
    }
    Ok(Entries::from_parts(vec![entry.len() as u32], entry))
}

/// Sends a read request. Every error except a trimmed log is retried, since another node may succeed.
async fn query(connection: &Connection, request: Request, response_bytes: usize, wait: Duration) -> Attempted<ReplyV1> {
    match connection.query(request.encode(), response_bytes, wait).await.map_err(Failure::transient)? {
        Response::V1(ReplyV1::Trimmed { first_index }) => {
            Err(CallError::from(ClientError::Trimmed { group: request.group(), first_index }).into())
        }
        Response::V1(reply) => Ok(reply),
        response => Err(Failure::transient(connection.unexpected(&response))),
    }
}

fn unexpected(connection: &Connection, reply: ReplyV1) -> Failure<CallError> {
    Failure::transient(connection.unexpected(&Response::V1(reply)))
}

//! Pipelined appends: several batches in flight, each applied in order and exactly once.
//!
//! A session's batches have sequence numbers, and the group accepts a batch only after all earlier ones. So they can be
//! sent without waiting for responses, in *rounds*: a round uses one connection to one node, and starts at the first
//! unacknowledged batch. If any batch fails, the round stops sending and drains its outstanding responses; the next
//! round resends all unacknowledged batches with the same sequence numbers (go-back-N). The group deduplicates a batch
//! that was in fact committed, and returns its position.
//!
//! Only the error for a round's first batch is conclusive: a later batch may have failed because of an earlier one.
//!
//! Timeouts count only the time spent inside the appender's methods.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::depth::Depth;
use super::leaders::Search;
use super::protocol::{RejectionV1, ReplyV1, Request};
use super::retry::{Deadline, GRACE};
use super::sessions::{out_of_sequence, refused};
use super::texts::TOO_LARGE;
use super::{CONNECT_TIMEOUT, Client, ClientError, Connector, ErrorKind, NodeClient};
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, ENTRY_BYTES_MAX, POSITIONS_MAX};
use crate::api::outcome::{Committed, GroupId, NodeId};

/// The initial, maximum and minimum window of bytes in flight. A single batch may exceed it.
const WINDOW_BYTES: usize = 512 << 10;
const WINDOW_BYTES_MAX: usize = POSITIONS_MAX * BATCH_BYTES_MAX;
const WINDOW_BYTES_MIN: usize = 64 << 10;
/// Batches in flight, once the window is at its maximum. A group remembers the log positions of `POSITIONS_MAX`, so
/// only a long link gets more.
const BATCHES: RangeInclusive<usize> = POSITIONS_MAX..=48;
/// A response slower than this indicates congestion in the network or the cluster.
const SLOW_RESPONSE: Duration = Duration::from_secs(1);
/// The response timeout: a base value, plus `RESPONSE_TIMEOUT_PER_MIB` for each MiB in flight.
const RESPONSE_TIMEOUT_BASE: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);
/// The delay before retrying after a failed attempt.
const PAUSE: Duration = Duration::from_millis(20);
/// The longest time that a batch collects entries while others are in flight.
const LINGER_MAX: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// A batch that an [`Appender`] knows to be committed. It holds the entries of one or more calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    /// The sequence number of the first entry.
    pub sequence: u64,
    /// The number of entries.
    pub count: u32,
    /// The log position; `None` if the entries were committed earlier and the position is no longer remembered.
    pub committed: Option<Committed>,
}

/// Pipelines appends to a group within a session: see [`Client::appender`].
///
/// Entries take effect in order and exactly once, even if connections break or the leader changes. Up to eight batches
/// of 512 KiB (4 MiB in total) are in flight, or up to 48 full ones on a long link; the window shrinks while responses
/// take longer than a second. Further entries are collected in the next batch; once that is full, the call blocks. An
/// entry above 1 MiB is sent alone.
///
/// An appender has no background thread: it sends, receives and retries only inside its methods. Call
/// [`Appender::flush`] or [`Appender::wait`] before you turn to other work.
///
/// Each call returns the newly committed batches, including any that an earlier call found before it failed. After an
/// error, all unacknowledged entries are kept, and the next call retries them.
pub struct Appender {
    cluster: Connector,
    timeout: Duration,
    group: GroupId,
    session: u64,
    /// The next entry's sequence number.
    next: u64,
    /// The unacknowledged batches, in order.
    batches: VecDeque<Batch>,
    /// How many batches, from the front, were sent in this go-back-N round.
    sent: usize,
    /// The first sequence number of this go-back-N round.
    head: u64,
    /// Set once this go-back-N round has stopped sending.
    ended: Option<Ended>,
    search: Search,
    link: Option<(NodeId, NodeClient)>,
    /// Bytes that may be in flight.
    window: usize,
    depth: Depth,
    /// The smoothed round-trip time.
    rtt: Duration,
    /// When the last batch was sent.
    last_sent: Duration,
    acknowledged: Vec<Appended>,
    clock: Clock,
    /// When a batch was last acknowledged, or the queue became non-empty.
    progress: Duration,
    /// The start of the response timeout: the last response, or the last send with nothing else in flight.
    last_response: Duration,
    /// When the socket was last polled for responses.
    last_poll: Duration,
}

struct Batch {
    sequence: u64,
    entries: Entries,
    /// The number of entries from each `append` call: an earlier run of the session may have committed some calls.
    calls: Vec<u32>,
    /// Whether the batch has been sent, and so accepts no more entries.
    closed: bool,
    /// The id and send time of the request in flight.
    request: Option<(u64, Duration)>,
    /// How many batches were in flight when this one was sent.
    ahead: usize,
    /// Whether an attempt to send this batch may have taken effect, or still may.
    may_take_effect: bool,
    settled: Option<Appended>,
}

struct Ended {
    next_at: Duration,
    error: Option<ClientError>,
}

/// Measures only the time spent inside the appender's methods.
struct Clock {
    before: Duration,
    since: Instant,
}

impl Client {
    /// Creates an [`Appender`]: a pipelined version of [`Client::append`] that does not wait a round trip per batch.
    /// `sequence` is the first entry's sequence number, starting at 1. To resume a session, start at the first entry
    /// whose outcome is unknown, and use the same batches as before.
    ///
    /// Nothing else may append in the session meanwhile. The appender has its own connection, and inherits this
    /// client's current timeout.
    ///
    /// ```no_run
    /// use std::path::Path;
    ///
    /// use synod::client::Client;
    /// use synod::{Cluster, Entries};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mut client = Client::new(Cluster::read(Path::new("demo/cluster.toml"))?);
    /// let session = client.open_session(1)?;
    /// let mut appender = client.appender(1, session, 1);
    /// for number in 0..1_000_000 {
    ///     for appended in appender.append(&Entries::one(format!("entry {number}").as_bytes())?)? {
    ///         println!("{} entries from number {} on are committed", appended.count, appended.sequence);
    ///     }
    /// }
    /// // Now all of them are.
    /// appender.flush()?;
    /// client.close_session(1, session)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Panics
    /// If `sequence` is 0.
    pub fn appender(&self, group: GroupId, session: u64, sequence: u64) -> Appender {
        assert!(sequence > 0, "sequences count from 1");
        Appender {
            cluster: self.cluster.clone(),
            timeout: self.timeout,
            group,
            session,
            next: sequence,
            batches: VecDeque::new(),
            sent: 0,
            head: sequence,
            ended: None,
            search: Search::new(self.leaders.get(&group).copied(), self.candidates()),
            link: None,
            window: WINDOW_BYTES,
            depth: Depth::new(BATCHES),
            rtt: Duration::ZERO,
            last_sent: Duration::ZERO,
            acknowledged: Vec::new(),
            clock: Clock { before: Duration::ZERO, since: Instant::now() },
            progress: Duration::ZERO,
            last_response: Duration::ZERO,
            last_poll: Duration::ZERO,
        }
    }
}

impl Appender {
    /// Queues entries after all earlier ones. Blocks only while the window is full.
    ///
    /// # Errors
    /// As for [`Client::append`]. The entries stay queued, like all other unacknowledged entries.
    pub fn append(&mut self, entries: &Entries) -> Result<Vec<Appended>, ClientError> {
        self.call(|appender| {
            appender.take(entries);
            let mut limit = Duration::ZERO;
            loop {
                appender.step(limit)?;
                if !appender.is_full() {
                    return Ok(());
                }
                limit = WAIT_MAX;
            }
        })
    }

    /// Waits until another batch is committed, for at most about `limit`.
    ///
    /// # Errors
    /// As for [`Client::append`].
    pub fn wait(&mut self, limit: Duration) -> Result<Vec<Appended>, ClientError> {
        self.call(|appender| {
            let until = appender.clock.now().saturating_add(limit);
            loop {
                appender.step(until.saturating_sub(appender.clock.now()))?;
                let done = !appender.acknowledged.is_empty() || appender.batches.is_empty();
                if done || until <= appender.clock.now() {
                    return Ok(());
                }
            }
        })
    }

    /// Waits until everything is committed.
    ///
    /// # Errors
    /// As for [`Client::append`].
    pub fn flush(&mut self) -> Result<Vec<Appended>, ClientError> {
        self.call(|appender| {
            while !appender.batches.is_empty() {
                appender.step(WAIT_MAX)?;
            }
            Ok(())
        })
    }

    /// The sequence number of the first unacknowledged entry; all earlier entries are committed.
    #[doc(alias = "unacknowledged_sequence")]
    pub fn unsettled_sequence(&self) -> u64 {
        self.batches.front().map_or(self.next, |first| first.sequence)
    }

    /// Whether all appended entries are known to be committed.
    pub fn is_settled(&self) -> bool {
        self.batches.is_empty()
    }

    /// Gives up and returns the unacknowledged entries, in order. If the last error was [`ClientError::SessionExpired`]
    /// with `perhaps_committed` false, none of them is committed. Otherwise they may be, or may still commit: before
    /// you append them in another session, wait until this one has ended and check the log.
    #[doc(alias = "into_unacknowledged")]
    pub fn into_unsettled(self) -> Vec<Entries> {
        self.batches.into_iter().map(|batch| batch.entries).collect()
    }

    fn call(&mut self, act: impl FnOnce(&mut Self) -> Result<(), ClientError>) -> Result<Vec<Appended>, ClientError> {
        self.clock.since = Instant::now();
        let done = act(self);
        self.clock.before = self.clock.now();
        done.map(|()| std::mem::take(&mut self.acknowledged))
    }

    /// Adds entries to the open batch, or starts a new one.
    fn take(&mut self, entries: &Entries) {
        if entries.is_empty() {
            return;
        }
        if self.batches.is_empty() {
            self.progress = self.clock.now();
        }
        let count = entries.len() as u32;
        let bytes_max = self.batch_bytes();
        let (more, bytes) = (entries.len(), entries.bytes.len());
        match self.batches.back_mut() {
            Some(last)
                if !last.closed
                    && last.entries.bytes.len() + bytes <= bytes_max
                    && last.entries.has_room(more, bytes, BATCH_ENTRIES_MAX) =>
            {
                if last.entries.bytes.len() >= WINDOW_BYTES_MIN / 2 {
                    // The batch is likely to fill up: grow it once, instead of copying it at every doubling.
                    last.entries.bytes.reserve_exact(bytes_max - last.entries.bytes.len());
                }
                last.entries.append(entries);
                last.calls.push(count);
            }
            _ => self.batches.push_back(Batch::new(self.next, entries.clone(), vec![count])),
        }
        self.next += u64::from(count);
    }

    /// Whether more than one batch is waiting to be sent, or a large entry.
    fn is_full(&self) -> bool {
        let waiting = self.batches.len() - self.sent;
        waiting > 1 || (waiting == 1 && self.batches.back().is_some_and(Batch::is_large))
    }

    /// The target size of a batch.
    fn batch_bytes(&self) -> usize {
        (self.window / POSITIONS_MAX).max(WINDOW_BYTES_MIN)
    }

    /// How much longer a batch should collect entries while others are in flight. Only a few batches may be in flight,
    /// so they are paced over the round trip: small ones sent back to back would leave the pipeline mostly idle.
    fn linger(&self, batch: &Batch) -> Duration {
        if batch.closed || self.batch_bytes() <= batch.entries.bytes.len() {
            return Duration::ZERO;
        }
        let share = (self.rtt / POSITIONS_MAX as u32).min(LINGER_MAX);
        (self.last_sent + share).saturating_sub(self.clock.now())
    }

    fn in_flight(&self) -> impl Iterator<Item = &Batch> {
        self.batches.iter().filter(|batch| batch.request.is_some())
    }

    /// Sends as much as the window allows, then waits up to `limit` for an outstanding response.
    fn step(&mut self, limit: Duration) -> Result<(), ClientError> {
        if self.ended.is_some() && self.in_flight().next().is_none() && !self.begin_round(limit)? {
            return Ok(());
        }
        self.send();
        let now = self.clock.now();
        // Rate-limit polling: it takes several system calls, and entries may be small.
        let due = !limit.is_zero() || self.last_poll + Duration::from_micros(200) <= now;
        if due && self.in_flight().next().is_some() {
            self.last_poll = now;
            let next = self.batches.get(self.sent).map_or(Duration::ZERO, |batch| self.linger(batch));
            let limit = if next.is_zero() { limit } else { limit.min(next) };
            while self.receive(limit) && limit.is_zero() {}
            self.send();
        }
        Ok(())
    }

    /// Begins the next go-back-N round, unless its retry delay exceeds `limit`.
    fn begin_round(&mut self, limit: Duration) -> Result<bool, ClientError> {
        let now = self.clock.now();
        let Some(ended) = &mut self.ended else { return Ok(true) };
        let error = ended.error.take();
        if error.is_none() {
            let pause = ended.next_at.saturating_sub(now);
            std::thread::sleep(pause.min(limit));
            if limit < pause {
                return Ok(false);
            }
        }
        (self.ended, self.sent) = (None, 0);
        // The leader may have changed.
        self.link.take_if(|(node, _)| self.search.leader != Some(*node));
        let waited = self.clock.now() - self.progress;
        if error.is_some() || self.timeout <= waited {
            // The next call gets the full timeout again.
            self.progress = self.clock.now();
            let last = self.search.last.clone();
            return Err(error.unwrap_or(ClientError::NoLeader { group: self.group, waited, last }));
        }
        Ok(true)
    }

    /// Halves the window of bytes in flight, at most once per go-back-N round.
    fn shrink_window(&mut self) {
        if self.ended.is_none() {
            self.depth = Depth::new(BATCHES);
            self.window = (self.window / 2).max(WINDOW_BYTES_MIN);
        }
    }

    /// Ends the go-back-N round. If called repeatedly, keeps the first error and the longest retry delay.
    fn end_round(&mut self, pause: Duration, error: Option<ClientError>) {
        let next_at = self.clock.now() + pause;
        let ended = self.ended.get_or_insert(Ended { next_at, error: None });
        ended.next_at = ended.next_at.max(next_at);
        if ended.error.is_none() {
            ended.error = error;
        }
    }

    /// Sends the batches not yet sent in this go-back-N round, as far as the window allows.
    fn send(&mut self) {
        while self.ended.is_none()
            && let Some(batch) = self.batches.get(self.sent)
        {
            if batch.settled.is_some() {
                self.sent += 1;
                continue;
            }
            let (in_flight, bytes) =
                self.in_flight().fold((0, 0), |(n, sum), of| (n + 1, sum + of.entries.bytes.len()));
            let is_last = self.sent + 1 == self.batches.len();
            let is_wide = self.window == WINDOW_BYTES_MAX && !is_last;
            let depth = if is_wide { self.depth.get() } else { POSITIONS_MAX };
            let window = self.window / POSITIONS_MAX * depth;
            let fits = self.sent < depth && bytes + batch.entries.bytes.len() <= window && !batch.is_large();
            if in_flight > 0 && (!fits || (is_last && !self.linger(batch).is_zero())) {
                return;
            }
            if let Err(error) = self.connect().and_then(|()| self.send_next()) {
                self.on_failure(&error);
            }
        }
    }

    /// When the appender times out, unless a batch is acknowledged first.
    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout.saturating_sub(self.clock.now().saturating_sub(self.progress)))
    }

    fn connect(&mut self) -> Result<(), ClientError> {
        if self.link.is_none() {
            let node = self.search.node(&self.cluster);
            let member = self.cluster.find_by(node, self.deadline())?;
            let mut client = self.cluster.connect(member, self.group, self.deadline().share(CONNECT_TIMEOUT))?;
            // A node that accepts no data for this long is considered hung.
            client.set_write_timeout(RESPONSE_TIMEOUT_BASE);
            self.search.leader = Some(node);
            self.link = Some((node, client));
        }
        Ok(())
    }

    fn send_next(&mut self) -> Result<(), ClientError> {
        let deadline = self.deadline();
        let (_, client) = self.link.as_mut().expect("the caller has connected");
        client.set_deadline(deadline);
        let batch = &mut self.batches[self.sent];
        if self.sent == 0 {
            self.head = batch.sequence;
        }
        let (position, now) = (self.sent, self.clock.now());
        self.last_sent = now;
        self.sent += 1;
        // Mark the batch as in flight first: even a failed send may reach the node.
        (batch.closed, batch.ahead) = (true, position);
        batch.request = Some((0, now));
        let session = Some((self.session, batch.sequence));
        if batch.is_large() {
            let timeout = response_timeout(batch.entries.bytes.len());
            let reply = client.append_in_parts(self.group, session, &batch.entries.bytes, timeout)?;
            self.last_response = self.clock.now();
            self.on_response(position, reply);
            return Ok(());
        }
        // Lend the entries to the request, to save a copy.
        let request = Request::Append { group: self.group, session, entries: std::mem::take(&mut batch.entries) };
        let id = client.send(std::slice::from_ref(&request));
        let Request::Append { entries, .. } = request else { unreachable!("the request was built above") };
        batch.entries = entries;
        batch.request = Some((id?, now));
        if self.in_flight().count() == 1 {
            self.last_response = self.clock.now();
        }
        Ok(())
    }

    /// Receives one response, if one arrives in time.
    fn receive(&mut self, limit: Duration) -> bool {
        let timeout = response_timeout(self.in_flight().map(|batch| batch.entries.bytes.len()).sum());
        let due = (self.last_response + timeout).min(self.progress.saturating_add(self.timeout.saturating_add(GRACE)));
        let (left, deadline) = (due.saturating_sub(self.clock.now()), self.deadline());
        let Some((_, client)) = &mut self.link else { return false };
        client.set_deadline(deadline);
        let received = if limit.is_zero() { client.receive_at_once() } else { client.receive(limit.min(left)) };
        match received {
            Ok(Some((id, reply))) => {
                self.last_response = self.clock.now();
                let position =
                    self.batches.iter().position(|batch| batch.request.is_some_and(|(request, _)| request == id));
                if let Some(position) = position {
                    self.on_response(position, reply);
                }
                self.in_flight().next().is_some()
            }
            Ok(None) => {
                if due <= self.clock.now() {
                    let error = client.failed("does not answer");
                    self.on_failure(&error);
                }
                false
            }
            Err(error) => {
                self.on_failure(&error);
                false
            }
        }
    }

    /// Handles a failed connection: any batch in flight may still take effect.
    fn on_failure(&mut self, error: &ClientError) {
        self.link = None;
        self.search.on_failure(error);
        self.shrink_window();
        for batch in &mut self.batches {
            batch.may_take_effect |= batch.request.take().is_some();
        }
        self.end_round(PAUSE, None);
    }

    fn on_response(&mut self, position: usize, reply: ReplyV1) {
        let now = self.clock.now();
        let (group, session) = (self.group, self.session);
        let node = self.link.as_ref().map_or(0, |(node, _)| *node);
        let batch = &mut self.batches[position];
        let took = batch.request.take().map_or(Duration::ZERO, |(_, at)| now.saturating_sub(at));
        let (is_head, may_take_effect) = (batch.sequence == self.head, batch.may_take_effect);
        let committed = match reply {
            ReplyV1::Committed { slot, first_index, count } => Some(Committed { slot, first_index, count }),
            ReplyV1::Duplicate => None,
            ReplyV1::OutOfSession if is_head && batch.calls.len() > 1 => {
                self.split_head();
                return self.end_round(Duration::ZERO, None);
            }
            ReplyV1::OutOfSession | ReplyV1::SessionExpired if is_head => {
                let error = match reply {
                    ReplyV1::SessionExpired => {
                        ClientError::SessionExpired { group, session, perhaps_committed: may_take_effect }
                    }
                    reply => out_of_sequence(group, session, batch.sequence, &reply),
                };
                return self.end_round(Duration::ZERO, Some(error));
            }
            ReplyV1::OutOfSession | ReplyV1::SessionExpired => return self.end_round(Duration::ZERO, None),
            ReplyV1::Rejected { rejection: RejectionV1::TooLarge, .. } if is_head => {
                return self.end_round(Duration::ZERO, Some(ClientError::Failed(TOO_LARGE.into())));
            }
            ReplyV1::Rejected { rejection: RejectionV1::Refused, .. } if is_head => {
                return self.end_round(Duration::ZERO, Some(refused(may_take_effect)));
            }
            ReplyV1::Rejected { rejection, leader } => {
                if matches!(rejection, RejectionV1::Overloaded { .. }) {
                    self.shrink_window();
                }
                return match self.search.rejected(&self.cluster, self.deadline(), group, node, rejection, leader) {
                    Ok(pause) => self.end_round(pause, None),
                    Err(error) => self.end_round(Duration::ZERO, Some(error)),
                };
            }
            ReplyV1::Failed { text } if ErrorKind::of_text(&text) == ErrorKind::Denied => {
                return self.end_round(Duration::ZERO, Some(ClientError::Failed(text)));
            }
            other => {
                batch.may_take_effect |= !matches!(other, ReplyV1::Superseded);
                self.search.last = format!("node {node} answered {other:?}");
                return self.end_round(PAUSE, None);
            }
        };
        let count = batch.entries.len() as u32;
        batch.settled = Some(Appended { sequence: batch.sequence, count, committed });
        // A large entry is slow on any link, so it says nothing about congestion.
        if !batch.is_large() {
            self.rtt = (3 * self.rtt + took) / 4;
            self.depth.on_response(batch.ahead, took);
            self.window = match took {
                took if took < SLOW_RESPONSE => (self.window + batch.entries.bytes.len()).min(WINDOW_BYTES_MAX),
                took if took < 2 * SLOW_RESPONSE => self.window,
                _ => (self.window / 2).max(WINDOW_BYTES_MIN),
            };
        }
        while let Some(settled) = self.batches.front().and_then(|first| first.settled) {
            self.batches.pop_front();
            self.sent = self.sent.saturating_sub(1);
            self.progress = now;
            self.acknowledged.push(settled);
        }
    }

    /// Splits the first batch into one batch per call: an earlier run of the session committed a prefix, so the batch
    /// can no longer be committed as a whole.
    fn split_head(&mut self) {
        let Some(Batch { mut sequence, entries, calls, may_take_effect, .. }) = self.batches.pop_front() else {
            return;
        };
        let mut each = entries.iter();
        for (position, count) in calls.into_iter().enumerate() {
            let mut of_call = Entries::new();
            each.by_ref().take(count as usize).for_each(|entry| of_call.append_one(entry));
            let batch = Batch { closed: true, may_take_effect, ..Batch::new(sequence, of_call, vec![count]) };
            self.batches.insert(position, batch);
            sequence += u64::from(count);
        }
    }
}

impl Batch {
    fn new(sequence: u64, entries: Entries, calls: Vec<u32>) -> Self {
        Self { sequence, entries, calls, closed: false, request: None, ahead: 0, may_take_effect: false, settled: None }
    }

    fn is_large(&self) -> bool {
        self.entries.bytes.len() > ENTRY_BYTES_MAX
    }
}

impl Clock {
    fn now(&self) -> Duration {
        self.before + self.since.elapsed()
    }
}

/// The response timeout with this many bytes in flight.
pub(super) fn response_timeout(bytes: usize) -> Duration {
    RESPONSE_TIMEOUT_BASE + RESPONSE_TIMEOUT_PER_MIB * (bytes >> 20) as u32
}

#[cfg(test)]
mod tests;

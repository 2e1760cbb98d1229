//! Appends to a group with several batches in flight, in order and exactly once each.
//!
//! The batches of a session are numbered, and its group accepts a batch only after all earlier ones. So they can be sent one
//! after the other without waiting for answers, in *rounds*: a round goes to one node over one connection, starting with the
//! first unsettled batch. When any of its batches is not committed, for whatever reason, the round sends nothing more and
//! waits for the outstanding answers; the next round then repeats everything unsettled, under the same numbers. A batch that
//! was committed after all is then answered with its position, and does not take effect again.
//!
//! Only the answer to the first batch of a round is final: any other may have failed because of a batch before it.
//!
//! Only time spent within calls counts: what happens between them is no delay.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::leaders::Search;
use super::protocol::{RejectionV1, ReplyV1, Request};
use super::sessions::{not_next, refused};
use super::texts::TOO_LARGE;
use super::{CONNECT_TIME, Client, ClientError, Connector, ErrorKind, NodeClient};
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, ENTRY_BYTES_MAX, POSITIONS_MAX};
use crate::api::outcome::{Committed, GroupId, NodeId};

/// Bytes in flight, at the beginning and at most. A single batch may be larger.
const WINDOW_BYTES: usize = 512 << 10;
const WINDOW_BYTES_MAX: usize = POSITIONS_MAX * BATCH_BYTES_MAX;
const WINDOW_BYTES_MIN: usize = 64 << 10;
/// An answer that takes longer shows that more is in flight than the link or the cluster can handle in that time.
const SLOW: Duration = Duration::from_secs(1);
/// How long a node that owes an answer may be silent, and how much longer for each MiB in flight.
const SILENCE: Duration = Duration::from_secs(5);
const PER_MIB: Duration = Duration::from_secs(1);
/// The pause before asking again a node that gave no answer.
const PAUSE: Duration = Duration::from_millis(20);
/// The longest time that a batch gathers entries while others are in flight.
const GATHER: Duration = Duration::from_millis(20);
const WITHOUT_END: Duration = Duration::from_secs(3600);

/// Entries that an [`Appender`] knows to be committed: of one call, or of several that went out together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    /// The number of the first of them in the session.
    pub sequence: u64,
    /// How many.
    pub count: u32,
    /// Where they are in the log. `None`: they were committed before, at a position that is no longer remembered.
    pub committed: Option<Committed>,
}

/// Appends to a group in a session without waiting for each answer: see [`Client::appender`].
///
/// Entries take effect in the order in which they are appended, and once each, even if connections break and leaders change
/// meanwhile. Up to eight batches of 512 KiB each, 4 MiB in all, are in flight at a time; fewer while answers take longer
/// than a second. What is appended beyond that is gathered in the next batch, and once that is full, the call waits. An entry
/// of more than 1 MiB travels alone.
///
/// It has no thread of its own: it sends, receives answers and repeats what was lost only within its calls. So call
/// [`Appender::flush`] or [`Appender::wait`] before you turn to something else.
///
/// Each call returns what has been found to be committed, including what an earlier call found before it failed. After an
/// error everything unsettled is kept, and the next call tries again.
pub struct Appender {
    cluster: Connector,
    timeout: Duration,
    group: GroupId,
    session: u64,
    /// The number that the next entry gets.
    next: u64,
    /// What is not settled yet, in order.
    batches: VecDeque<Batch>,
    /// How many of them, from the front, were sent in this round.
    sent: usize,
    /// The number that this round began with.
    head: u64,
    /// Set when this round is over: when the next one may begin.
    ended: Option<Ended>,
    search: Search,
    link: Option<(NodeId, NodeClient)>,
    /// Bytes that may be in flight.
    window: usize,
    /// About how long an answer takes.
    way: Duration,
    /// When the last batch was sent.
    left: Duration,
    told: Vec<Appended>,
    clock: Clock,
    /// When a batch was last settled, or when the first one began.
    progress: Duration,
    /// When the node last answered, or was asked while it owed nothing.
    heard: Duration,
    /// When we last checked for answers.
    looked: Duration,
}

struct Batch {
    sequence: u64,
    entries: Entries,
    /// How many entries each call added: an earlier run of the session may have committed some of them.
    calls: Vec<u32>,
    /// It has been sent: it takes no more entries.
    closed: bool,
    /// The unanswered request, and when it was sent.
    asked: Option<(u64, Duration)>,
    /// An attempt may have taken effect, or still may.
    open: bool,
    settled: Option<Appended>,
}

struct Ended {
    next_at: Duration,
    error: Option<ClientError>,
}

/// The time spent within calls.
struct Clock {
    before: Duration,
    since: Instant,
}

impl Client {
    /// Appends to a group in a session with several batches in flight: it does what [`Client::append`] does for each batch,
    /// without a round trip for each. `sequence` is the number of the first entry, counted from 1. If some entries may have
    /// been appended before, begin with the first of those, in the same batches.
    ///
    /// Nothing else may append in the session meanwhile. The appender has its own connection, and uses the timeout that this
    /// client has now.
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
    /// When `sequence` is 0.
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
            search: Search::new(self.leaders.get(&group).copied()),
            link: None,
            window: WINDOW_BYTES,
            way: Duration::ZERO,
            left: Duration::ZERO,
            told: Vec::new(),
            clock: Clock { before: Duration::ZERO, since: Instant::now() },
            progress: Duration::ZERO,
            heard: Duration::ZERO,
            looked: Duration::ZERO,
        }
    }
}

impl Appender {
    /// Appends entries, to follow everything appended before. It waits only while as much is in flight as may be.
    ///
    /// # Errors
    /// The same as for [`Client::append`]. These entries are kept like all others that are not settled.
    pub fn append(&mut self, entries: &Entries) -> Result<Vec<Appended>, ClientError> {
        self.call(|appender| {
            appender.take(entries);
            let mut limit = Duration::ZERO;
            loop {
                appender.step(limit)?;
                if !appender.is_full() {
                    return Ok(());
                }
                limit = WITHOUT_END;
            }
        })
    }

    /// Waits until something more is committed, but for no longer than about `limit`.
    ///
    /// # Errors
    /// The same as for [`Client::append`].
    pub fn wait(&mut self, limit: Duration) -> Result<Vec<Appended>, ClientError> {
        self.call(|appender| {
            let until = appender.clock.now().saturating_add(limit);
            loop {
                appender.step(until.saturating_sub(appender.clock.now()))?;
                let done = !appender.told.is_empty() || appender.batches.is_empty();
                if done || until <= appender.clock.now() {
                    return Ok(());
                }
            }
        })
    }

    /// Waits until everything is committed.
    ///
    /// # Errors
    /// The same as for [`Client::append`].
    pub fn flush(&mut self) -> Result<Vec<Appended>, ClientError> {
        self.call(|appender| {
            while !appender.batches.is_empty() {
                appender.step(WITHOUT_END)?;
            }
            Ok(())
        })
    }

    /// The number of the first entry that is not known to be committed; all earlier ones are.
    pub fn unsettled_sequence(&self) -> u64 {
        self.batches.front().map_or(self.next, |first| first.sequence)
    }

    /// Whether everything appended is known to be committed.
    pub fn is_settled(&self) -> bool {
        self.batches.is_empty()
    }

    /// Gives up, and returns what is not known to be committed, in order. If the last error was
    /// [`ClientError::SessionExpired`] and says so, none of it is committed; after any other error it may be, or may still
    /// become so. In that case append it in another session only once this one has ended and you have looked into the log.
    pub fn into_unsettled(self) -> Vec<Entries> {
        self.batches.into_iter().map(|batch| batch.entries).collect()
    }

    fn call(&mut self, act: impl FnOnce(&mut Self) -> Result<(), ClientError>) -> Result<Vec<Appended>, ClientError> {
        self.clock.since = Instant::now();
        let done = act(self);
        self.clock.before = self.clock.now();
        done.map(|()| std::mem::take(&mut self.told))
    }

    /// Takes entries into the batch that is being gathered, or a new one.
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

    /// The size up to which a batch gathers entries.
    fn batch_bytes(&self) -> usize {
        (self.window / POSITIONS_MAX).max(WINDOW_BYTES_MIN)
    }

    /// For how much longer a batch gathers entries while others are in flight. Only a few batches may be in flight, so they
    /// are spread over the round trip: small ones sent back to back would leave most of it unused.
    fn gathers(&self, batch: &Batch) -> Duration {
        if batch.closed || self.batch_bytes() <= batch.entries.bytes.len() {
            return Duration::ZERO;
        }
        let share = (self.way / POSITIONS_MAX as u32).min(GATHER);
        (self.left + share).saturating_sub(self.clock.now())
    }

    fn flying(&self) -> impl Iterator<Item = &Batch> {
        self.batches.iter().filter(|batch| batch.asked.is_some())
    }

    /// Sends what may be sent, and receives an answer if one is due, waiting for it for up to `limit`.
    fn step(&mut self, limit: Duration) -> Result<(), ClientError> {
        if self.ended.is_some() && self.flying().next().is_none() && !self.begin_round(limit)? {
            return Ok(());
        }
        self.send();
        let now = self.clock.now();
        // Checking takes a few system calls, and entries may be small.
        let due = !limit.is_zero() || self.looked + Duration::from_micros(200) <= now;
        if due && self.flying().next().is_some() {
            self.looked = now;
            let next = self.batches.get(self.sent).map_or(Duration::ZERO, |batch| self.gathers(batch));
            let limit = if next.is_zero() { limit } else { limit.min(next) };
            while self.listen(limit) && limit.is_zero() {}
            self.send();
        }
        Ok(())
    }

    /// Begins the next round, unless its pause lasts longer than `limit`.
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
        // Another node may lead by now.
        self.link.take_if(|(node, _)| self.search.leader != Some(*node));
        let waited = self.clock.now() - self.progress;
        if error.is_some() || self.timeout <= waited {
            // The next try gets the full time again.
            self.progress = self.clock.now();
            let last = self.search.last.clone();
            return Err(error.unwrap_or(ClientError::NoLeader { group: self.group, waited, last }));
        }
        Ok(true)
    }

    /// What was in flight is too much. Takes effect only once per round.
    fn send_less(&mut self) {
        if self.ended.is_none() {
            self.window = (self.window / 2).max(WINDOW_BYTES_MIN);
        }
    }

    /// Ends the round. Of several reasons the first counts, and of several pauses the longest.
    fn end_round(&mut self, pause: Duration, error: Option<ClientError>) {
        let next_at = self.clock.now() + pause;
        let ended = self.ended.get_or_insert(Ended { next_at, error: None });
        ended.next_at = ended.next_at.max(next_at);
        if ended.error.is_none() {
            ended.error = error;
        }
    }

    /// Sends the batches not yet sent in this round, as far as there is room for them.
    fn send(&mut self) {
        while self.ended.is_none()
            && let Some(batch) = self.batches.get(self.sent)
        {
            if batch.settled.is_some() {
                self.sent += 1;
                continue;
            }
            let (flying, bytes) = self.flying().fold((0, 0), |(n, sum), of| (n + 1, sum + of.entries.bytes.len()));
            // Counted from the first unsettled batch: once this many more are committed, the group forgets its position.
            let fits =
                self.sent < POSITIONS_MAX && bytes + batch.entries.bytes.len() <= self.window && !batch.is_large();
            let is_last = self.sent + 1 == self.batches.len();
            if flying > 0 && (!fits || (is_last && !self.gathers(batch).is_zero())) {
                return;
            }
            if let Err(error) = self.connect().and_then(|()| self.send_next()) {
                self.lose(&error);
            }
        }
    }

    fn connect(&mut self) -> Result<(), ClientError> {
        if self.link.is_none() {
            let node = self.search.node(&self.cluster);
            let member = self.cluster.find(node)?;
            let client = self.cluster.connect(member, self.group, CONNECT_TIME)?;
            // A node that accepts no data for this long hangs.
            client.set_write_timeout(SILENCE)?;
            self.search.leader = Some(node);
            self.link = Some((node, client));
        }
        Ok(())
    }

    fn send_next(&mut self) -> Result<(), ClientError> {
        let (_, client) = self.link.as_mut().expect("the caller has connected");
        let batch = &mut self.batches[self.sent];
        if self.sent == 0 {
            self.head = batch.sequence;
        }
        let (place, now) = (self.sent, self.clock.now());
        self.left = now;
        self.sent += 1;
        // Until we know better.
        batch.closed = true;
        batch.asked = Some((0, now));
        let session = Some((self.session, batch.sequence));
        if batch.is_large() {
            let patience = patience(batch.entries.bytes.len());
            let reply = client.append_in_parts(self.group, session, &batch.entries.bytes, patience)?;
            self.heard = self.clock.now();
            self.answered(place, reply);
            return Ok(());
        }
        let request = Request::Append { group: self.group, session, entries: batch.entries.clone() };
        batch.asked = Some((client.send(&[request])?, now));
        if self.flying().count() == 1 {
            self.heard = self.clock.now();
        }
        Ok(())
    }

    /// Receives one answer, if one comes in time.
    fn listen(&mut self, limit: Duration) -> bool {
        let patience = patience(self.flying().map(|batch| batch.entries.bytes.len()).sum());
        let left = (self.heard + patience).saturating_sub(self.clock.now());
        let Some((_, client)) = &mut self.link else { return false };
        let heard = if limit.is_zero() { client.receive_at_once() } else { client.receive(limit.min(left)) };
        match heard {
            Ok(Some((id, reply))) => {
                self.heard = self.clock.now();
                let place = self.batches.iter().position(|batch| batch.asked.is_some_and(|(asked, _)| asked == id));
                if let Some(place) = place {
                    self.answered(place, reply);
                }
                self.flying().next().is_some()
            }
            Ok(None) => {
                if self.heard + patience <= self.clock.now() {
                    let error = client.failed("does not answer");
                    self.lose(&error);
                }
                false
            }
            Err(error) => {
                self.lose(&error);
                false
            }
        }
    }

    /// The connection is lost, or there was none: anything in flight may take effect.
    fn lose(&mut self, error: &ClientError) {
        self.link = None;
        self.search.lose(error);
        self.send_less();
        for batch in &mut self.batches {
            batch.open |= batch.asked.take().is_some();
        }
        self.end_round(PAUSE, None);
    }

    fn answered(&mut self, place: usize, reply: ReplyV1) {
        let now = self.clock.now();
        let (group, session) = (self.group, self.session);
        let node = self.link.as_ref().map_or(0, |(node, _)| *node);
        let batch = &mut self.batches[place];
        let took = batch.asked.take().map_or(Duration::ZERO, |(_, at)| now.saturating_sub(at));
        let (is_head, open) = (batch.sequence == self.head, batch.open);
        let committed = match reply {
            ReplyV1::Committed { slot, first_index, count } => Some(Committed { slot, first_index, count }),
            ReplyV1::Duplicate => None,
            ReplyV1::OutOfSession if is_head && batch.calls.len() > 1 => {
                self.split_head();
                return self.end_round(Duration::ZERO, None);
            }
            ReplyV1::OutOfSession | ReplyV1::SessionExpired if is_head => {
                let error = match reply {
                    ReplyV1::SessionExpired => ClientError::SessionExpired { group, session, perhaps_committed: open },
                    reply => not_next(group, session, batch.sequence, &reply),
                };
                return self.end_round(Duration::ZERO, Some(error));
            }
            ReplyV1::OutOfSession | ReplyV1::SessionExpired => return self.end_round(Duration::ZERO, None),
            ReplyV1::Rejected { rejection: RejectionV1::TooLarge, .. } if is_head => {
                return self.end_round(Duration::ZERO, Some(ClientError::Failed(TOO_LARGE.into())));
            }
            ReplyV1::Rejected { rejection: RejectionV1::Refused, .. } if is_head => {
                return self.end_round(Duration::ZERO, Some(refused(open)));
            }
            ReplyV1::Rejected { rejection, leader } => {
                if matches!(rejection, RejectionV1::Overloaded { .. }) {
                    self.send_less();
                }
                return match self.search.rejected(&self.cluster, group, node, rejection, leader) {
                    Ok(pause) => self.end_round(pause, None),
                    Err(error) => self.end_round(Duration::ZERO, Some(error)),
                };
            }
            ReplyV1::Failed { text } if ErrorKind::of_text(&text) == ErrorKind::Denied => {
                return self.end_round(Duration::ZERO, Some(ClientError::Failed(text)));
            }
            other => {
                batch.open |= !matches!(other, ReplyV1::Superseded);
                self.search.last = format!("node {node} answered {other:?}");
                return self.end_round(PAUSE, None);
            }
        };
        let count = batch.entries.len() as u32;
        batch.settled = Some(Appended { sequence: batch.sequence, count, committed });
        // A large entry takes a while on any link.
        if !batch.is_large() {
            self.way = (3 * self.way + took) / 4;
            self.window = match took {
                took if took < SLOW => (self.window + batch.entries.bytes.len()).min(WINDOW_BYTES_MAX),
                took if took < 2 * SLOW => self.window,
                _ => (self.window / 2).max(WINDOW_BYTES_MIN),
            };
        }
        while let Some(settled) = self.batches.front().and_then(|first| first.settled) {
            self.batches.pop_front();
            self.sent = self.sent.saturating_sub(1);
            self.progress = now;
            self.told.push(settled);
        }
    }

    /// Splits the first batch into what each call added: an earlier run of the session has committed some of it, so it can no
    /// longer be committed as a whole.
    fn split_head(&mut self) {
        let Some(Batch { mut sequence, entries, calls, open, .. }) = self.batches.pop_front() else { return };
        let mut each = entries.iter();
        for (place, count) in calls.into_iter().enumerate() {
            let mut of_call = Entries::new();
            each.by_ref().take(count as usize).for_each(|entry| of_call.append_one(entry));
            let batch = Batch { closed: true, open, ..Batch::new(sequence, of_call, vec![count]) };
            self.batches.insert(place, batch);
            sequence += u64::from(count);
        }
    }
}

impl Batch {
    fn new(sequence: u64, entries: Entries, calls: Vec<u32>) -> Self {
        Self { sequence, entries, calls, closed: false, asked: None, open: false, settled: None }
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

/// How long a node may take to answer when this many bytes are on their way to it.
pub(super) fn patience(bytes: usize) -> Duration {
    SILENCE + PER_MIB * (bytes >> 20) as u32
}

#[cfg(test)]
mod tests;

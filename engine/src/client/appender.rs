//! Pipelined appends in a session, on the caller's thread: a blocking driver of [`Ordered`].
//!
//! Timeouts count only the time spent inside the appender's methods.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::flow::ordered::Ordered;
use super::flow::{ATTEMPT_TIMEOUT, BATCHES_MAX};
use super::leaders::{LeaderWatch, Search};
use super::retry::Deadline;
use super::sessions::append_error;
use super::{Client, ClientError, Connector, NodeClient};
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, GroupId, NodeId};
use crate::clock::now_ns;
use crate::protocol::v1::{RejectionV1, ReplyV1, Request};

/// Polling for responses takes several system calls, and entries may be small.
const POLL_INTERVAL_NS: u64 = 200_000;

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
/// of 256 KiB are in flight, or up to 128 on a long link. Further entries are collected in the next batch; once that is
/// full, the call blocks. An entry above 1 MiB is sent alone.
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
    /// The sequence number of the first unacknowledged entry.
    unsettled: u64,
    flow: Ordered<Calls>,
    /// One for each batch in flight.
    requests: VecDeque<SentRequest>,
    search: Search,
    link: Option<(NodeId, NodeClient)>,
    /// Doubles when it expires, so that a batch also gets through a very slow link.
    attempt_timeout: Duration,
    acknowledged: Vec<Appended>,
    /// The time spent outside the methods, and when the last one returned.
    outside_ns: u64,
    returned_ns: u64,
    polled_ns: u64,
}

struct SentRequest {
    id: u64,
    /// The response, once it has come.
    response: Option<ReplyV1>,
}

/// The number of entries from each `append` call: an earlier run of the session may have committed some calls.
type Calls = Vec<u32>;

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
    /// use synod::Entries;
    /// use synod::config::Cluster;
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
        let mut flow = Ordered::new(BATCHES_MAX);
        if !self.leaders.contains_key(&group) {
            // The first batch finds the leader alone.
            flow.go_back(Duration::ZERO, 0);
        }
        Appender {
            cluster: self.cluster.clone(),
            timeout: self.timeout,
            group,
            session,
            unsettled: sequence,
            flow,
            requests: VecDeque::new(),
            search: Search::new(self.leaders.get(&group).copied(), self.candidates()),
            link: None,
            attempt_timeout: ATTEMPT_TIMEOUT,
            acknowledged: Vec::new(),
            outside_ns: 0,
            returned_ns: 0,
            polled_ns: 0,
        }
    }
}

impl Appender {
    /// Queues entries after all earlier ones. Blocks only while the window is full.
    ///
    /// # Errors
    /// As for [`Client::append`]. The entries stay queued, like all other unacknowledged entries.
    pub fn append(&mut self, entries: &Entries) -> Result<Vec<Appended>, ClientError> {
        self.queue(entries);
        self.run(Duration::MAX, |appender| !appender.flow.has_full_batch())
    }

    /// Waits until another batch is committed, for at most about `limit`.
    ///
    /// # Errors
    /// As for [`Client::append`].
    pub fn wait(&mut self, limit: Duration) -> Result<Vec<Appended>, ClientError> {
        self.run(limit, |appender| !appender.acknowledged.is_empty() || appender.is_settled())
    }

    /// Waits until everything is committed.
    ///
    /// # Errors
    /// As for [`Client::append`].
    pub fn flush(&mut self) -> Result<Vec<Appended>, ClientError> {
        self.run(Duration::MAX, Self::is_settled)
    }

    /// The sequence number of the first unacknowledged entry; all earlier entries are committed.
    #[doc(alias = "unacknowledged_sequence")]
    pub fn unsettled_sequence(&self) -> u64 {
        self.unsettled
    }

    /// Whether all appended entries are known to be committed.
    pub fn is_settled(&self) -> bool {
        self.flow.is_empty()
    }

    /// Gives up and returns the unacknowledged entries, in order. If the last error was [`ClientError::SessionExpired`]
    /// with `perhaps_committed` false, none of them is committed. Otherwise they may be, or may still commit: before
    /// you append them in another session, wait until this one has ended and check the log.
    #[doc(alias = "into_unacknowledged")]
    pub fn into_unsettled(self) -> Vec<Entries> {
        let sent = self.flow.batches.into_iter().map(|batch| Arc::unwrap_or_clone(batch.entries));
        sent.chain(self.flow.queued.into_iter().map(|(entries, _)| entries)).collect()
    }

    /// Makes progress until `is_done`, for at most about `limit`.
    fn run(&mut self, limit: Duration, is_done: fn(&Self) -> bool) -> Result<Vec<Appended>, ClientError> {
        self.outside_ns += now_ns() - self.returned_ns;
        let until = Deadline::after(limit);
        let mut outcome = self.step(Duration::ZERO);
        while outcome.is_ok() && !is_done(self) && !until.has_passed() {
            outcome = self.step(until.left());
        }
        if outcome.is_err() {
            // The next call gets the full timeout again.
            self.flow.extend_timeouts(self.now_ns(), self.now_ns());
        }
        self.returned_ns = now_ns();
        outcome.map(|()| std::mem::take(&mut self.acknowledged))
    }

    fn now_ns(&self) -> u64 {
        now_ns() - self.outside_ns
    }

    fn queue(&mut self, entries: &Entries) {
        match self.flow.open_batch(entries.body_bytes()) {
            _ if entries.is_empty() => {}
            Some((open, calls)) => {
                open.append(entries);
                calls.push(entries.len() as u32);
            }
            None => self.flow.queued.push_back((entries.clone(), vec![entries.len() as u32])),
        }
    }

    fn due_ns(&self) -> Option<u64> {
        // The upload of a large entry would skip other responses.
        self.flow.due_ns(|entries, _| entries.is_large())
    }

    /// The time since the last commit, while there are batches to commit.
    fn waited(&self) -> Duration {
        if self.flow.batches.is_empty() {
            return Duration::ZERO;
        }
        Duration::from_nanos(self.now_ns() - self.flow.progress_ns())
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout).begun_before(self.waited())
    }

    /// Waits up to `limit` for a response or for the next attempt, and makes that attempt if it is due.
    fn step(&mut self, limit: Duration) -> Result<(), ClientError> {
        let wake_ns = self.due_ns().into_iter().chain(self.flow.attempt_deadline_ns(self.attempt_timeout)).min();
        let limit = limit.min(Duration::from_nanos(wake_ns.unwrap_or(0).saturating_sub(self.now_ns())));
        if self.requests.is_empty() {
            std::thread::sleep(limit.min(self.deadline().left()));
        } else if !limit.is_zero() || self.polled_ns + POLL_INTERVAL_NS <= self.now_ns() {
            if let Err(error) = self.receive(limit) {
                self.on_failure(&error);
            }
            self.polled_ns = self.now_ns();
        }
        self.take_responses()?;
        if self.requests.is_empty() && self.timeout < self.waited() {
            return Err(ClientError::NoLeader {
                group: self.group,
                waited: self.waited(),
                last: self.search.last.clone(),
            });
        } else if self.due_ns().is_some_and(|due_ns| due_ns <= self.now_ns()) {
            match self.send() {
                Err(error) if error.is_of_other_cluster() => return Err(error),
                Err(error) => self.on_failure(&error),
                Ok(()) => {}
            }
        }
        self.take_responses()
    }

    fn send(&mut self) -> Result<(), ClientError> {
        // The timeout also runs while no node can be reached.
        self.flow.prepare_attempt(self.now_ns());
        let group = self.group;
        let deadline = self.deadline();
        if self.link.is_none() {
            let node = self.search.node(&self.cluster);
            let member = self.cluster.find_by(node, deadline)?;
            let mut client = self.cluster.connect(member, group, self.search.connect_timeout(deadline))?;
            client.watch = Some(LeaderWatch::new(&self.search, &self.cluster, group));
            self.search.leader = Some(node);
            self.link = Some((node, client));
        }
        let ahead: usize = self.flow.batches.range(..self.requests.len()).map(|batch| batch.entries.len()).sum();
        let session = Some((self.session, self.unsettled + ahead as u64));
        // Even a failed send may reach the node.
        let entries = Arc::make_mut(&mut self.flow.begin_attempt(self.now_ns()).entries);
        let (_, client) = self.link.as_mut().expect("it is connected");
        client.set_deadline(deadline);
        // A node is not silent while nothing is asked of it.
        if ahead == 0
            && let Some(watch) = &mut client.watch
        {
            watch.on_progress();
        }
        if entries.is_large() {
            let timeout = self.attempt_timeout + entries.transfer_time();
            let response = client.append_in_parts(group, session, &entries.bytes, timeout)?;
            self.requests.push_back(SentRequest { id: 0, response: Some(response) });
            return Ok(());
        }
        // Lend the entries to the request, to save a copy.
        let request = Request::Append { group, session, entries: std::mem::take(entries) };
        let body = request.encode();
        if let Request::Append { entries: lent, .. } = request {
            *entries = lent;
        }
        let id = client.send_bodies(std::iter::once(body), Deadline::after(4 * ATTEMPT_TIMEOUT))?;
        self.requests.push_back(SentRequest { id, response: None });
        Ok(())
    }

    fn receive(&mut self, limit: Duration) -> Result<(), ClientError> {
        let is_overdue = self.flow.attempt_deadline_ns(self.attempt_timeout) <= Some(self.now_ns());
        let deadline = self.deadline();
        let (_, client) = self.link.as_mut().expect("requests are in flight");
        client.set_deadline(deadline);
        let received = if limit.is_zero() { client.receive_at_once()? } else { client.receive(limit)? };
        match received {
            Some((id, reply)) => {
                if let Some(request) = self.requests.iter_mut().find(|request| request.id == id) {
                    request.response = Some(reply);
                }
            }
            None if is_overdue => {
                self.attempt_timeout = (2 * self.attempt_timeout).min(4 * ATTEMPT_TIMEOUT);
                return Err(client.failed("does not answer"));
            }
            None => {}
        }
        Ok(())
    }

    fn on_failure(&mut self, error: &ClientError) {
        let pause = self.search.on_failure(error);
        self.go_back(pause);
    }

    fn go_back(&mut self, pause: Duration) {
        self.link.take_if(|(node, _)| self.search.leader != Some(*node));
        self.requests.clear();
        self.flow.go_back(pause, self.now_ns());
    }

    fn take_responses(&mut self) -> Result<(), ClientError> {
        while let Some(reply) = self.requests.front_mut().and_then(|request| request.response.take()) {
            let committed = match reply {
                ReplyV1::Committed { slot, first_index, count } => Some(Committed { slot, first_index, count }),
                ReplyV1::Duplicate => None,
                reply => {
                    let pause = self.pause_after(&reply);
                    self.go_back(*pause.as_ref().unwrap_or(&Duration::ZERO));
                    return pause.map(drop);
                }
            };
            self.requests.pop_front();
            let count = self.flow.on_committed(self.now_ns()).entries.len() as u32;
            self.acknowledged.push(Appended { sequence: self.unsettled, count, committed });
            self.unsettled += u64::from(count);
        }
        Ok(())
    }

    /// Handles the failure of the oldest batch.
    fn pause_after(&mut self, reply: &ReplyV1) -> Result<Duration, ClientError> {
        let deadline = self.deadline();
        let oldest = &mut self.flow.batches[0];
        // Only an attempt that certainly has no effect stops counting, so any other keeps the batch in doubt.
        if reply.has_no_effect() {
            oldest.open_attempts -= 1;
        }
        let is_in_doubt = oldest.open_attempts > 0;
        match reply {
            // It may have failed because of an earlier batch.
            ReplyV1::OutOfSession if oldest.ahead > 0 => {}
            // An earlier run of the session has committed some of the calls, or only some are refused.
            ReplyV1::OutOfSession | ReplyV1::Rejected { rejection: RejectionV1::Refused, .. }
                if oldest.tag.len() > 1 =>
            {
                self.split_oldest();
            }
            ReplyV1::Rejected { rejection: RejectionV1::TooLarge, .. } if oldest.tag.len() > 1 => {
                self.flow.on_too_large();
                self.split_oldest();
            }
            ReplyV1::OutOfSession | ReplyV1::SessionExpired => {
                return Err(append_error(self.group, self.session, self.unsettled, reply, is_in_doubt));
            }
            reply => return self.search.on_reply(&self.cluster, deadline, self.group, reply, is_in_doubt),
        }
        Ok(Duration::ZERO)
    }

    /// Splits the oldest batch into two halves of its calls.
    fn split_oldest(&mut self) {
        let calls = &self.flow.batches[0].tag;
        let half = calls.len() / 2;
        let position = calls[..half].iter().sum::<u32>() as usize;
        self.flow.split_oldest(position, |calls| calls.split_off(half), self.now_ns());
    }
}

#[cfg(test)]
mod tests;

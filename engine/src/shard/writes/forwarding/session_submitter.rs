//! A node's plain submissions to one group. They are merged into batches, and sequenced in a session.
//!
//! A batch keeps its sequence numbers over all attempts, and the session applies a batch only if its numbers are the
//! next ones. So a repeated attempt has no second effect, and no batch overtakes an earlier one.
//!
//! Invariants:
//! - A sequence number is reused for other entries only after a leader has confirmed that no attempt with it can take
//!   effect, at an epoch no lower than that of any attempt.
//! - Every submission completes exactly once.
//! - Batches are in flight only within a session, and in sequence order.
//! - `queued_bytes` and `in_flight_bytes` are exact sums.

use std::time::Duration;

use smallvec::SmallVec;
use synod_core::Queue;

use super::submission::Submission;
use super::submitter::{Route, TrustedEpoch};
use super::{Completed, RESPONSE_TIMEOUT_NS};
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_ENTRIES_MAX, GROUP_QUEUE_BYTES_MAX, POSITIONS_MAX};
use crate::api::outcome::{Committed, Overload, Rejection};
use crate::api::submit::SubmitError;
use crate::client::flow::{Depth, MERGED_BYTES_MAX, RETRY_NS, is_too_late};
use crate::codec::wire::forwarding::{Attempt, CommitPosition, Obstacle, Verdict};
use crate::marks::{Mark, mark};
use crate::state::kind::KindFields;
use crate::state::sessions::ids::{SequenceNumber, SessionId};

/// Limit on batches in flight until a full batch is queued. Submissions that arrive meanwhile share the next batch.
const PARTIAL_BATCHES_MAX: usize = 2;
/// Batches whose calls have all timed out stay in flight for this long. Only their outcome lets the session go on, and each
/// session that is left behind pushes another one out of the group's table.
const ORPHANS_NS: u64 = 5_000_000_000;
/// The late responses to this many attempts to open a session are still taken.
const OPENINGS_MAX: usize = 8;
/// Limits the expected responses to a batch, if they come from other nodes.
const REMOTE_RESPONSE_BYTES_MAX: usize = 8 << 20;
/// The expected size of a response before any is known.
const UNKNOWN_RESPONSE_BYTES: usize = 64 << 10;

/// Attempts are numbered from 1.
const NO_ATTEMPT: u64 = 0;

type Responses = Vec<Option<Vec<u8>>>;

#[derive(Default)]
struct Batch {
    /// The session and the first sequence number.
    kind_fields: KindFields,
    count: u32,
    submissions: SmallVec<Submission, 1>,
    created_ns: u64,
    /// The number of batches that were in flight when this one was created.
    ahead: usize,
    /// The number of the latest send attempt; [`NO_ATTEMPT`] once that has failed, or the route has changed.
    attempt: u64,
    /// Send attempts that may have taken effect, or still may.
    open_attempts: u32,
    /// When to resend the batch.
    due_ns: u64,
    state: BatchState,
    /// The first responses, while other nodes send them in parts.
    responses: Responses,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum BatchState {
    /// The outcome is not known yet, so the batch is resent when it is due.
    #[default]
    Open,
    /// A replica reported the batch committed, at this local time.
    Committed { position: Option<CommitPosition>, since_ns: u64 },
    /// The local state machine is about to apply the batch.
    Applying(CommitPosition),
}

impl Batch {
    fn is_open(&self) -> bool {
        self.state == BatchState::Open
    }

    /// Each submission with its position in the log, if known.
    fn positions(&mut self) -> impl Iterator<Item = (&mut Submission, Option<Committed>)> {
        let mut position = match self.state {
            BatchState::Open => None,
            BatchState::Committed { position, .. } => position,
            BatchState::Applying(position) => Some(position),
        };
        self.submissions.iter_mut().map(move |submission| {
            let count = submission.entries.len() as u32;
            let committed = position.map(|position| position.with_count(count));
            if let Some(position) = &mut position {
                position.first_index = position.first_index.saturating_add(count.into());
            }
            (submission, committed)
        })
    }

    /// Fails the submissions that `matches` selects: outcome unknown, or committed with the response lost.
    pub(super) fn fail_matching(&mut self, matches: impl Fn(&Submission) -> bool) {
        let is_open = self.is_open();
        for (submission, committed) in self.positions().filter(|(submission, _)| matches(submission)) {
            submission.fail(if is_open { SubmitError::Unknown } else { SubmitError::AnswerLost(committed) });
        }
    }

    /// Gives each submission the responses to its own entries. The responses are in the order of the entries.
    fn complete(&mut self, responses: Responses) {
        if responses.len() != self.count as usize {
            return self.fail_matching(|_| true);
        }
        let mut responses = responses.into_iter();
        for (submission, committed) in self.positions() {
            let own = responses.by_ref().take(submission.entries.len());
            match submission.reply.take().zip(committed) {
                Some((reply, committed)) => reply.succeed(committed, own),
                // The caller has timed out. Its responses are skipped, or the next caller would get them.
                None => {
                    for response in own {
                        drop(response);
                    }
                }
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.submissions.iter().map(Submission::bytes).sum()
    }
}

#[derive(Default)]
pub(super) struct SessionSubmitter {
    /// Whether the shard has a long link. Otherwise a batch's latency is due to load, and adds no depth.
    pub(super) is_distant: bool,
    queue: Queue<Submission>,
    in_flight: Queue<Batch>,
    /// Memory used by queued and by in-flight submissions.
    queued_bytes: usize,
    in_flight_bytes: usize,
    depth: Depth,
    pub(super) session: Option<SessionId>,
    next_sequence: SequenceNumber,
    /// Decides which rejections are final in this session.
    trusted_epoch: TrustedEpoch,
    /// The numbers of the unanswered attempts to open a session.
    openings: Vec<u64>,
    /// The route of the last send attempt.
    route: Option<Route>,
    /// No new batch or session is attempted before this time.
    paused_until_ns: u64,
    /// The error to report if a queued submission times out.
    timeout_error: Option<SubmitError>,
    /// A lower bound on the deadlines of all submissions.
    deadline_ns: u64,
    /// The time of the last submission in the session.
    used_ns: u64,
    /// The connections to replicas that report the state machine's responses for the session.
    pub(super) watching: Vec<u64>,
    /// A decaying maximum of the size of the responses that those replicas have sent.
    response_bytes: Option<usize>,
    /// When to give up the batches in flight, if no call waits for them.
    abandon_ns: Option<u64>,
}

impl SessionSubmitter {
    pub(crate) fn bytes(&self) -> usize {
        self.queued_bytes + self.in_flight_bytes
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    pub(super) fn has_or_awaits_session(&self) -> bool {
        self.session.is_some() || !self.openings.is_empty()
    }

    /// For prefetching: the bytes of the oldest queued submission.
    pub(super) fn queued_entries(&self) -> Option<&[u8]> {
        Some(&self.queue.front()?.entries.bytes)
    }

    pub(super) fn bytes_max(&self) -> usize {
        GROUP_QUEUE_BYTES_MAX + (self.depth.get() - POSITIONS_MAX) * MERGED_BYTES_MAX
    }

    /// Queues a submission. Discards a session unused for `idle_ns`: it may have expired, which would leave the outcome
    /// of a retried batch unknown.
    #[inline]
    pub(crate) fn push(&mut self, mut submission: Submission, now_ns: u64, idle_ns: u64) {
        if self.is_idle() {
            self.deadline_ns = u64::MAX;
            self.timeout_error = None;
            if now_ns - self.used_ns >= idle_ns {
                self.forget_session();
            }
        }
        self.used_ns = now_ns;
        submission.queued_ns = now_ns;
        self.deadline_ns = self.deadline_ns.min(submission.deadline_ns);
        self.queued_bytes += submission.bytes();
        self.queue.push_back(submission);
    }

    fn forget_session(&mut self) {
        self.session = None;
        self.next_sequence = SequenceNumber::FIRST;
        self.trusted_epoch = TrustedEpoch::default();
        self.paused_until_ns = 0;
        self.openings.clear();
        self.watching.clear();
    }

    pub(super) fn on_migrated(&mut self) {
        self.route = None;
        self.openings.clear();
        self.trusted_epoch.on_migrated();
        for batch in self.in_flight.iter_mut() {
            batch.attempt = NO_ATTEMPT;
        }
        self.watching.clear();
    }

    pub(super) fn on_no_route(&mut self, reason: SubmitError) {
        self.timeout_error = Some(reason);
    }

    /// The next attempt to send to the leader: a request for a session, or a batch, copied into a `buffer`. The reply
    /// names the attempt by its `number`. A batch without a reply is resent after `timeout_ns`.
    pub(super) fn next_attempt(
        &mut self,
        route: Route,
        number: u64,
        now_ns: u64,
        timeout_ns: u64,
        buffer: impl FnOnce() -> Entries,
    ) -> Option<(Attempt, Entries)> {
        if self.route.replace(route) != Some(route) {
            // All open batches are resent at once over the new route, with the same sequence numbers.
            self.paused_until_ns = 0;
            self.timeout_error = None;
            for batch in self.in_flight.iter_mut() {
                batch.attempt = NO_ATTEMPT;
                batch.due_ns = 0;
            }
            for submission in self.queue.iter_mut() {
                submission.queued_ns = now_ns;
            }
        }
        if self.session.is_none() {
            debug_assert!(self.in_flight.is_empty(), "batches are in flight only within a session");
            if self.queue.is_empty() || now_ns < self.paused_until_ns {
                return None;
            }
            if self.openings.len() == OPENINGS_MAX {
                self.openings.remove(0);
            }
            self.openings.push(number);
            self.paused_until_ns = now_ns + timeout_ns;
            // An attempt without a session asks the leader to open one.
            return Some((Attempt { number, epoch: route.epoch, kind_fields: KindFields::PLAIN }, Entries::new()));
        }
        let i = self.due_batch(now_ns)?;
        self.trusted_epoch.on_attempt(route.epoch);
        let batch = &mut self.in_flight[i];
        if batch.open_attempts > 0 {
            mark(Mark::SubmissionRepeated);
        }
        let timeout_ns = timeout_ns + batch.submissions[0].entries.transfer_time().as_nanos() as u64;
        batch.attempt = number;
        batch.open_attempts += 1;
        batch.due_ns = now_ns + timeout_ns;
        let bytes = batch.submissions.iter().map(|submission| submission.entries.bytes.len()).sum();
        let mut entries = buffer();
        entries.bytes.reserve(bytes);
        for submission in &batch.submissions {
            entries.append(&submission.entries);
        }
        // Every attempt has the sequence numbers that the batch got when it was formed, so at most one takes effect.
        Some((Attempt { number, epoch: route.epoch, kind_fields: batch.kind_fields }, entries))
    }

    /// The position of the first batch due for a retry, or else of a newly formed batch.
    fn due_batch(&mut self, now_ns: u64) -> Option<usize> {
        for (i, batch) in self.in_flight.iter().enumerate().filter(|(_, batch)| batch.is_open()) {
            if batch.due_ns <= now_ns {
                return Some(i);
            } else if batch.attempt == NO_ATTEMPT || batch.submissions[0].entries.is_large() {
                // This batch is backing off, or travels in fragments. Sending later batches would leave a sequence gap.
                return None;
            }
        }
        if self.queue.is_empty() {
            return None;
        }
        let ahead = self.in_flight.len();
        let is_full = self.queued_bytes >= MERGED_BYTES_MAX;
        let has_room = ahead < PARTIAL_BATCHES_MAX
            || self
                .depth
                .spacing_ns(ahead, is_full)
                .is_some_and(|spacing_ns| self.in_flight[ahead - 1].created_ns + spacing_ns <= now_ns);
        if !has_room || now_ns < self.paused_until_ns {
            return None;
        }
        let span = |from: u64, to: u64| Duration::from_nanos(to.saturating_sub(from));
        let mut first = self.queue.pop_front()?;
        while is_too_late(span(first.queued_ns, now_ns), span(now_ns, first.deadline_ns)) {
            self.queued_bytes -= first.bytes();
            first.fail(self.timeout_error.unwrap_or(Overload::Wait.rejection().into()));
            first = self.queue.pop_front()?;
        }
        let kind_fields = KindFields::in_session(self.session.expect("it is open"), self.next_sequence);
        let entries_max = self.entries_max();
        let mut count = first.entries.len();
        let mut bytes = first.entries.body_bytes();
        let is_unmergeable = first.is_unmergeable;
        let mut submissions = SmallVec::from([first]);
        while !is_unmergeable
            && let Some(next) = self.queue.front()
            && !next.is_unmergeable
            && count + next.entries.len() <= entries_max
            && bytes + next.entries.body_bytes() <= MERGED_BYTES_MAX
        {
            count += next.entries.len();
            bytes += next.entries.body_bytes();
            submissions.extend(self.queue.pop_front());
        }
        self.next_sequence = self.next_sequence.plus(count as u64);
        let batch =
            Batch { kind_fields, count: count as u32, submissions, created_ns: now_ns, ahead, ..Default::default() };
        let bytes = batch.bytes();
        self.queued_bytes -= bytes;
        self.in_flight_bytes += bytes;
        debug_assert_eq!(self.queue.is_empty(), self.queued_bytes == 0);
        debug_assert!(self.in_flight.back().is_none_or(|last| last.kind_fields < kind_fields));
        self.in_flight.push_back(batch);
        self.abandon_ns = None;
        Some(ahead)
    }

    /// The most entries to merge. Replicas queue a batch's responses all at once, if they send them.
    fn entries_max(&self) -> usize {
        if self.watching.is_empty() {
            return BATCH_ENTRIES_MAX;
        }
        let response_bytes = self.response_bytes.unwrap_or(UNKNOWN_RESPONSE_BYTES);
        BATCH_ENTRIES_MAX.min(REMOTE_RESPONSE_BYTES_MAX / response_bytes.max(1))
    }

    /// Handles the leader's reply to a forwarded batch. Ignores replies to all but the latest send attempt.
    pub(super) fn on_verdict(&mut self, attempt: u64, verdict: &Verdict, now_ns: u64) {
        if attempt == NO_ATTEMPT {
            return;
        }
        if self.openings.contains(&attempt) {
            return self.on_opened(attempt, verdict, now_ns);
        }
        if matches!(verdict, Verdict::Committed(_)) {
            self.on_progress(attempt, now_ns);
        }
        let Some(i) = self.in_flight.iter().position(|batch| batch.attempt == attempt && batch.is_open()) else {
            return;
        };
        debug_assert!(self.in_flight[i].open_attempts > 0);
        let is_trusted = self.trusted_epoch.trusts(self.route);
        let is_first_open = !self.in_flight.iter().take(i).any(Batch::is_open);
        match verdict {
            // A rejection releases the sequence numbers of this batch and of all later ones. That requires that no
            // earlier batch is undecided, and that no leader can still commit an attempt of this one.
            Verdict::Rejected(obstacle) if is_first_open && (is_trusted || obstacle.closes_log()) => {
                self.on_rejected(i, obstacle, now_ns)
            }
            Verdict::Committed(position) => {
                self.set_state(i, BatchState::Committed { position: *position, since_ns: now_ns })
            }
            Verdict::SessionExpired if i == 0 => self.on_expired(),
            _ => {
                let batch = &mut self.in_flight[i];
                // After `Retry` the attempt may still take effect, so it stays open. The other verdicts rule that out.
                if *verdict != Verdict::Retry {
                    batch.open_attempts -= 1;
                }
                batch.attempt = NO_ATTEMPT;
                batch.due_ns = now_ns + RETRY_NS;
            }
        }
    }

    /// Later attempts have waited behind this committed one, which is no sign of their loss.
    fn on_progress(&mut self, attempt: u64, now_ns: u64) {
        for later in self.in_flight.iter_mut().filter(|batch| batch.attempt > attempt) {
            later.due_ns = later.due_ns.max(now_ns + RESPONSE_TIMEOUT_NS);
        }
    }

    fn on_opened(&mut self, attempt: u64, verdict: &Verdict, now_ns: u64) {
        assert!(self.session.is_none() && self.in_flight.is_empty());
        if self.openings.last() == Some(&attempt) {
            self.paused_until_ns = now_ns + RETRY_NS;
        }
        self.openings.retain(|other| *other != attempt);
        match verdict {
            Verdict::Committed(Some(position)) => {
                self.forget_session();
                self.session = Some(SessionId(position.slot));
            }
            Verdict::Rejected(obstacle) => self.on_obstacle(obstacle, now_ns),
            _ => {}
        }
    }

    fn set_state(&mut self, i: usize, state: BatchState) {
        self.in_flight[i].state = state;
        self.timeout_error = None;
        // The next batch may have failed only because of the sequence gap, so retry it now.
        if let Some(next) = self.in_flight.get_mut(i + 1)
            && next.attempt == NO_ATTEMPT
        {
            next.due_ns = 0;
        }
    }

    /// Handles a definite rejection: batch `i` will never take effect, and so neither will later batches.
    fn on_rejected(&mut self, i: usize, obstacle: &Obstacle, now_ns: u64) {
        debug_assert!(self.in_flight.iter().position(Batch::is_open) == Some(i));
        mark(Mark::SubmissionRejected);
        let submissions = &mut self.in_flight[i].submissions;
        if matches!(obstacle, Obstacle::Refused(_) | Obstacle::TooLarge) {
            // Merged calls are independent, so only the calls with an offending entry may fail.
            *submissions = submissions.drain(..).flat_map(Submission::separate).collect();
        }
        match (obstacle, &mut submissions[..]) {
            (Obstacle::Refused(positions), all) => {
                let mut end = 0;
                for submission in all {
                    // The first refused position at or after this submission's first entry.
                    let refused = positions.get(positions.partition_point(|position| *position < end));
                    end += submission.entries.len() as u32;
                    if refused.is_some_and(|position| *position < end) {
                        submission.fail(Rejection::Refused.into());
                    }
                }
            }
            (Obstacle::TooLarge, [only]) => only.fail(Rejection::TooLarge.into()),
            (Obstacle::TooLarge, all) => {
                for submission in all {
                    submission.is_unmergeable = true;
                }
            }
            _ => {}
        }
        self.requeue(i);
        self.on_obstacle(obstacle, now_ns);
    }

    fn on_obstacle(&mut self, obstacle: &Obstacle, now_ns: u64) {
        match obstacle.error_and_delay() {
            (error, Some(pause_ns)) => {
                self.timeout_error = Some(error);
                self.paused_until_ns = now_ns + pause_ns;
            }
            (error, None) if obstacle.closes_log() || *obstacle == Obstacle::GroupDropped => {
                self.fail_unsent(error, |_| true)
            }
            (_, None) => {}
        }
    }

    /// The session expired with the first batch undecided. If that batch had only this open attempt, no batch has taken
    /// effect, and all can be retried in a new session.
    fn on_expired(&mut self) {
        if self.in_flight[0].open_attempts == 1 {
            self.requeue(0);
        }
        self.abandon_in_flight();
    }

    /// Returns the batches from position `i` on to the queue, and releases their sequence numbers.
    fn requeue(&mut self, i: usize) {
        // Going backwards to the front of the queue keeps the submissions in their order.
        for batch in self.in_flight.edit(|all| all.split_off(i)).into_iter().rev() {
            self.in_flight_bytes -= batch.bytes();
            self.next_sequence = batch.kind_fields.first_sequence();
            for submission in batch.submissions.into_iter().rev().filter(|submission| submission.reply.is_some()) {
                self.queued_bytes += submission.bytes();
                self.queue.edit(|all| all.push_front(submission));
            }
        }
        debug_assert_eq!(self.in_flight_bytes, self.in_flight.iter().map(Batch::bytes).sum::<usize>());
        debug_assert_eq!(self.queued_bytes, self.queue.iter().map(Submission::bytes).sum::<usize>());
    }

    /// Fails all batches in flight. Their sequence numbers cannot be reused, so this also discards the session.
    fn abandon_in_flight(&mut self) {
        for mut batch in self.in_flight.edit(std::mem::take) {
            batch.fail_matching(|_| true);
        }
        self.in_flight_bytes = 0;
        self.forget_session();
    }

    /// Called when a batch takes effect in the local log. Returns whether the batch is this submitter's.
    pub(crate) fn on_chosen(&mut self, kind_fields: KindFields, position: CommitPosition) -> bool {
        let found = self.in_flight.iter().position(|batch| batch.kind_fields == kind_fields);
        if let Some(i) = found {
            self.set_state(i, BatchState::Applying(position));
        }
        found.is_some()
    }

    /// Takes a part of a replica's responses, which starts at `offset` in the batch. Once all responses are here,
    /// completes the batch like [`Self::on_responses`].
    pub(super) fn on_some_responses(
        &mut self,
        kind_fields: KindFields,
        position: CommitPosition,
        offset: usize,
        responses: &mut Responses,
        now_ns: u64,
    ) -> Option<Completed> {
        let i = self.in_flight.iter().position(|batch| batch.kind_fields == kind_fields)?;
        let largest = responses.iter().flatten().map(Vec::len).max().unwrap_or(0);
        self.response_bytes = Some(largest.max(self.response_bytes.unwrap_or(0) / 4 * 3));
        self.set_state(i, BatchState::Committed { position: Some(position), since_ns: now_ns });
        // Each replica sends the same responses, so known ones are skipped. A part behind a gap is dropped.
        let batch = &mut self.in_flight[i];
        let known = batch.responses.len().checked_sub(offset)?;
        batch.responses.extend(responses.drain(..).skip(known));
        if batch.responses.len() < batch.count as usize {
            return None;
        }
        let mut responses = std::mem::take(&mut batch.responses);
        self.on_responses(kind_fields, position, &mut responses, now_ns)
    }

    /// Called when a replica has applied a batch. If the batch is in flight, completes and removes it. So a second
    /// replica's report finds no batch, and no call completes twice.
    ///
    /// `responses` is empty if the replica has skipped the batch, or if they were too large. Another replica may still
    /// have them, so only [`Self::fail_lost_responses`] gives up.
    pub(super) fn on_responses(
        &mut self,
        kind_fields: KindFields,
        position: CommitPosition,
        responses: &mut Responses,
        now_ns: u64,
    ) -> Option<Completed> {
        let i = self.in_flight.iter().position(|batch| batch.kind_fields == kind_fields)?;
        self.on_progress(self.in_flight[i].attempt, now_ns);
        if responses.is_empty() {
            self.set_state(i, BatchState::Committed { position: Some(position), since_ns: now_ns });
            return None;
        }
        self.set_state(i, BatchState::Applying(position));
        let batch = &mut self.in_flight[i];
        if self.is_distant && batch.open_attempts == 1 && !batch.submissions[0].entries.is_large() {
            self.depth.on_response(batch.ahead, Duration::from_nanos(now_ns.saturating_sub(batch.created_ns)));
        }
        batch.complete(std::mem::take(responses));
        let completed =
            Completed { calls: batch.submissions.iter().map(Submission::calls).sum(), sent_ns: batch.created_ns };
        self.remove(i);
        Some(completed)
    }

    #[inline(always)]
    fn remove(&mut self, i: usize) -> Batch {
        let removed = if i == 0 { self.in_flight.pop_front() } else { self.in_flight.edit(|all| all.remove(i)) };
        let batch = removed.expect("the position is valid");
        self.in_flight_bytes -= batch.bytes();
        debug_assert!(!self.in_flight.is_empty() || self.in_flight_bytes == 0);
        batch
    }

    /// Fails the committed batches whose responses will never come. `is_lost` gets a batch's session and sequence
    /// number, and the time since which the batch is known to be committed.
    pub(super) fn fail_lost_responses(&mut self, is_lost: impl Fn(KindFields, u64) -> bool) {
        let has_ended = |batch: &Batch| match batch.state {
            BatchState::Committed { since_ns, .. } => is_lost(batch.kind_fields, since_ns),
            BatchState::Open | BatchState::Applying(_) => false,
        };
        while let Some(i) = (0..self.in_flight.len()).find(|i| has_ended(&self.in_flight[*i])) {
            self.remove(i).fail_matching(|_| true);
            self.watching.clear();
        }
    }

    /// Fails the submissions that have timed out.
    pub(crate) fn expire(&mut self, now_ns: u64) {
        if now_ns < self.deadline_ns {
            return;
        }
        let is_late = |submission: &Submission| submission.deadline_ns <= now_ns;
        let error = self.timeout_error.unwrap_or(Overload::Wait.rejection().into());
        self.fail_unsent(error, is_late);
        for batch in self.in_flight.iter_mut() {
            batch.fail_matching(is_late);
        }
        let unfinished = || {
            self.in_flight.iter().flat_map(|batch| &batch.submissions).filter(|submission| submission.reply.is_some())
        };
        self.deadline_ns =
            unfinished().chain(self.queue.iter()).map(|submission| submission.deadline_ns).min().unwrap_or(u64::MAX);
        if self.in_flight.is_empty() || unfinished().next().is_some() {
            self.abandon_ns = None;
            return;
        }
        // No call waits for the batches in flight. If all are committed, the session can continue without them.
        let abandon_ns = *self.abandon_ns.get_or_insert(now_ns + ORPHANS_NS);
        if !self.in_flight.iter().any(Batch::is_open) {
            self.in_flight = Queue::default();
            self.in_flight_bytes = 0;
        } else if now_ns >= abandon_ns {
            self.abandon_in_flight();
        } else {
            self.deadline_ns = self.deadline_ns.min(abandon_ns);
        }
    }

    /// Rejects the submissions that `matches` selects, unless they may take effect.
    pub(super) fn fail_unsent(&mut self, error: SubmitError, matches: impl Fn(&Submission) -> bool) {
        for submission in self.queue.iter_mut().filter(|submission| matches(submission)) {
            submission.fail(error);
        }
        self.queue.edit(|all| all.retain(|submission| submission.reply.is_some()));
        self.queued_bytes = self.queue.iter().map(Submission::bytes).sum();
    }

    /// Rejects the submissions that cannot take effect without another attempt. No submission may follow: a later batch
    /// may still be on its way, and only the gap before it keeps it from taking effect.
    pub(super) fn give_up(&mut self, error: SubmitError) {
        let ineffective = self.in_flight.iter().position(|batch| batch.is_open() && batch.open_attempts == 0);
        if let Some(i) = ineffective {
            self.requeue(i);
        }
        self.fail_unsent(error, |_| true);
    }

    /// Fails all submissions, queued and in flight.
    pub(crate) fn fail_all(&mut self, error: SubmitError) {
        self.fail_unsent(error, |_| true);
        self.abandon_in_flight();
    }
}

#[cfg(test)]
mod tests {
    use super::super::submission::SubmitReply;
    use super::*;

    #[test]
    fn separated_calls_keep_their_queue_time() {
        let callers = crate::api::responses::Responses::new(|| Err(SubmitError::Unknown), 2);
        let (_waiting, mut entries) = ([callers.response(0), callers.response(1)], Entries::one(b"x").unwrap());
        entries.append_one(b"y");
        let mut merged = Submission::new(entries, 9, SubmitReply::Each(callers.responder(0..2)));
        merged.queued_ns = 5;
        assert!(merged.separate().iter().map(|call| (call.queued_ns, call.deadline_ns)).eq([(5, 9); 2]));
    }
}

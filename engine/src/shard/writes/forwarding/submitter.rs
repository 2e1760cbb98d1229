//! One node's submissions to one group: batched, sequenced in a session, and retried until their outcome is known.
//!
//! Does no I/O: the caller supplies the route to the leader, sends the attempts, and passes in the replies.
//!
//! Invariants:
//! - A sequence number is reused for other entries only after a leader has confirmed that no attempt with it can take
//!   effect, at an epoch no lower than that of any attempt.
//! - Every submission completes exactly once.
//! - Batches are in flight only within a session, and in sequence order.
//! - `queued_bytes` and `in_flight_bytes` are exact sums.

use std::collections::VecDeque;

use smallvec::SmallVec;

use super::RESPONSE_TIMEOUT_NS;
use super::idempotent::IdempotentRequests;
use super::submission::Submission;
use super::window::SubmitWindow;
use crate::api::batch::Entries;
use crate::api::limits::BATCH_ENTRIES_MAX;
use crate::api::outcome::{Committed, Overload, Rejection};
use crate::api::submit::SubmitError;
use crate::client::flow::{MERGED_BYTES_MAX, RETRY_NS};
use crate::codec::wire::forwarding::{Attempt, Obstacle, Position, Verdict};
use crate::marks::{Mark, mark};
use crate::planted::{Bug, is};
use crate::shard::groups::prefetch::{fetch_end, fetch_one, fetch_start};
use crate::shard::writes::proposals::rewind;
use crate::state::requests::RequestKey;

/// How to reach a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Route {
    /// The peer and the connection to it; `None` for this shard.
    pub(super) peer: Option<(usize, u64)>,
    pub(super) epoch: u64,
}

/// Submissions that were merged and assigned sequence numbers.
struct SequencedBatch {
    sequence: u64,
    count: u32,
    submissions: SmallVec<[Submission; 1]>,
    created_ns: u64,
    /// The number of the latest send attempt; 0 once that has failed.
    attempt: u64,
    /// Send attempts that may have taken effect, or still may.
    open_attempts: u32,
    /// When to resend the batch.
    due_ns: u64,
    state: BatchState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchState {
    Open,
    /// A leader reported the batch committed, at this local time.
    Committed(Option<Position>, u64),
    /// The local state machine is about to apply the batch.
    Applying(Position),
}

impl SequencedBatch {
    /// Each submission with its position in the log, if known.
    fn positions(&mut self) -> impl Iterator<Item = (&mut Submission, Option<Committed>)> {
        let mut position = match self.state {
            BatchState::Open => None,
            BatchState::Committed(position, _) => position,
            BatchState::Applying(position) => Some(position),
        };
        self.submissions.iter_mut().map(move |submission| {
            let count = submission.entries.len() as u32;
            let committed = position.map(|(slot, first_index)| Committed { slot, first_index, count });
            position = position.map(|(slot, first_index)| (slot, first_index.saturating_add(count.into())));
            (submission, committed)
        })
    }

    /// Fails the submissions that `matches` selects: outcome unknown, or committed with the response lost.
    pub(super) fn fail_matching(&mut self, matches: impl Fn(&Submission) -> bool) {
        let is_open = self.state == BatchState::Open;
        for (submission, committed) in self.positions().filter(|(submission, _)| matches(submission)) {
            submission.fail(if is_open { SubmitError::Unknown } else { SubmitError::AnswerLost(committed) });
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.submissions.iter().map(Submission::bytes).sum()
    }
}

#[derive(Clone, Copy)]
struct SubmitterSession {
    id: u64,
    next_sequence: u64,
    /// The highest leader epoch of any send attempt in this session.
    highest_epoch: u64,
}

#[derive(Default)]
pub(crate) struct Submitter {
    /// The group that all submissions are for.
    pub(super) uid: u128,
    queue: VecDeque<Submission>,
    in_flight: VecDeque<SequencedBatch>,
    /// Memory used by queued and by in-flight submissions.
    queued_bytes: usize,
    in_flight_bytes: usize,
    pub(super) window: SubmitWindow,
    session: Option<SubmitterSession>,
    /// The number of the last attempt to open a session.
    opening: u64,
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
    /// The submissions with request ids, which need no session.
    pub(super) idempotent: IdempotentRequests,
}

impl Submitter {
    pub(super) fn new(uid: u128) -> Self {
        Self { uid, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.queued_bytes + self.in_flight_bytes + self.idempotent.bytes()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty() && self.idempotent.is_empty()
    }

    pub(crate) fn session(&self) -> Option<u64> {
        self.session.map(|session| session.id)
    }

    pub(super) fn prefetch_queues(&self) {
        self.queue.front().into_iter().for_each(fetch_one);
        self.in_flight.front().map_or_else(|| fetch_end(&self.in_flight), fetch_one);
    }

    pub(super) fn prefetch_entries(&self) {
        self.queue.front().into_iter().for_each(|submission| fetch_start(&submission.entries.bytes));
    }

    /// Queues a submission. Discards a session unused for `idle_ns`: it may have expired, which would leave the outcome
    /// of a retried batch unknown.
    pub(crate) fn push(&mut self, submission: Submission, now_ns: u64, idle_ns: u64) {
        if let Some(key) = submission.id {
            return self.idempotent.push(key, submission);
        }
        if self.queue.is_empty() && self.in_flight.is_empty() {
            (self.deadline_ns, self.timeout_error) = (u64::MAX, None);
            if now_ns - self.used_ns >= idle_ns {
                self.forget_session();
            }
        }
        self.used_ns = now_ns;
        self.deadline_ns = self.deadline_ns.min(submission.deadline_ns);
        self.queued_bytes += submission.bytes();
        rewind(&mut self.queue);
        self.queue.push_back(submission);
    }

    fn forget_session(&mut self) {
        (self.session, self.opening, self.paused_until_ns) = (None, 0, 0);
        self.watching.clear();
    }

    /// Called after the group migrated. Batches sent from the old shard may still arrive, even after newer ones.
    pub(super) fn on_migrated(&mut self) {
        (self.route, self.opening) = (None, 0);
        self.session.iter_mut().for_each(|session| session.highest_epoch += 1);
        self.in_flight.iter_mut().for_each(|batch| batch.attempt = 0);
        self.watching.clear();
        self.idempotent.on_migrated();
    }

    /// Records that no leader is reachable, perhaps because the group `lacks_state`.
    pub(super) fn on_no_route(&mut self, lacks_state: bool) {
        let reason = if lacks_state { Overload::Machine.rejection() } else { Rejection::NotLeader { leader: None } };
        self.timeout_error = Some(reason.into());
        self.idempotent.on_no_route(reason);
    }

    /// The next batch to send to the leader. A batch without a reply is resent after `timeout_ns`.
    pub(super) fn next_attempt(
        &mut self,
        route: Route,
        number: u64,
        now_ns: u64,
        timeout_ns: u64,
    ) -> Option<(Attempt, Entries)> {
        if let Some(attempt) = self.idempotent.next_attempt(route, number, now_ns, timeout_ns) {
            return Some(attempt);
        }
        if self.route.replace(route) != Some(route) {
            (self.paused_until_ns, self.timeout_error) = (0, None);
            self.in_flight.iter_mut().for_each(|batch| batch.due_ns = 0);
            if is(Bug::ForwardedEntriesRepeat) {
                self.requeue(self.in_flight.iter().take_while(|batch| batch.state != BatchState::Open).count());
                self.session.take_if(|_| self.in_flight.is_empty());
            }
        }
        let Some(SubmitterSession { id, .. }) = self.session else {
            debug_assert!(self.in_flight.is_empty(), "batches are in flight only within a session");
            let is_due = !self.queue.is_empty() && now_ns >= self.paused_until_ns;
            return is_due.then(|| {
                (self.opening, self.paused_until_ns) = (number, now_ns + timeout_ns);
                (Attempt { number, epoch: route.epoch, session: 0, sequence: 0 }, Entries::new())
            });
        };
        let i = self.due_batch(now_ns)?;
        self.session.iter_mut().for_each(|session| session.highest_epoch = session.highest_epoch.max(route.epoch));
        let batch = &mut self.in_flight[i];
        if batch.open_attempts > 0 {
            mark(Mark::SubmissionRepeated);
        }
        let timeout_ns = timeout_ns + batch.submissions[0].entries.transfer_time().as_nanos() as u64;
        (batch.attempt, batch.open_attempts, batch.due_ns) = (number, batch.open_attempts + 1, now_ns + timeout_ns);
        let mut entries = Entries::new();
        entries.bytes.reserve(batch.submissions.iter().map(|submission| submission.entries.bytes.len()).sum());
        batch.submissions.iter().for_each(|submission| entries.append(&submission.entries));
        Some((Attempt { number, epoch: route.epoch, session: id, sequence: batch.sequence }, entries))
    }

    /// The position of the first batch due for a retry, or else of a newly formed batch.
    fn due_batch(&mut self, now_ns: u64) -> Option<usize> {
        for (i, batch) in self.in_flight.iter().enumerate().filter(|(_, batch)| batch.state == BatchState::Open) {
            if batch.due_ns <= now_ns {
                return Some(i);
            } else if batch.attempt == 0 || batch.submissions[0].entries.is_large() {
                // This batch is backing off, or travels in fragments. Sending later batches would leave a sequence gap.
                return None;
            }
        }
        let (batches, is_full) = (self.in_flight.len(), self.queued_bytes >= MERGED_BYTES_MAX);
        let age_ns = self.in_flight.back().map_or(0, |newest| now_ns.saturating_sub(newest.created_ns));
        let has_room = if is_full {
            self.window.admits_full(batches, self.in_flight_bytes, now_ns)
        } else {
            self.window.admits_partial(batches, age_ns)
        };
        if !has_room || now_ns < self.paused_until_ns {
            return None;
        }
        let (session, first) = (self.session.as_mut()?, self.queue.pop_front()?);
        let (mut count, mut bytes, is_unmergeable) =
            (first.entries.len(), first.entries.body_bytes(), first.is_unmergeable);
        let mut submissions = SmallVec::from_buf([first]);
        while let Some(next) = self.queue.front().filter(|next| !is_unmergeable && !next.is_unmergeable)
            && count + next.entries.len() <= BATCH_ENTRIES_MAX
            && bytes + next.entries.body_bytes() <= MERGED_BYTES_MAX
        {
            (count, bytes) = (count + next.entries.len(), bytes + next.entries.body_bytes());
            submissions.extend(self.queue.pop_front());
        }
        let (sequence, count, state) = (session.next_sequence, count as u32, BatchState::Open);
        session.next_sequence += u64::from(count);
        let (created_ns, attempt, open_attempts, due_ns) = (now_ns, 0, 0, 0);
        let batch = SequencedBatch { sequence, count, submissions, created_ns, attempt, open_attempts, due_ns, state };
        let bytes = batch.bytes();
        (self.queued_bytes, self.in_flight_bytes) = (self.queued_bytes - bytes, self.in_flight_bytes + bytes);
        debug_assert_eq!(self.queue.is_empty(), self.queued_bytes == 0);
        debug_assert!(self.in_flight.back().is_none_or(|last| last.sequence + u64::from(last.count) <= sequence));
        rewind(&mut self.in_flight);
        self.in_flight.push_back(batch);
        Some(self.in_flight.len() - 1)
    }

    /// Handles the leader's reply to a forwarded batch. Ignores replies to all but the latest send attempt.
    pub(super) fn on_verdict(&mut self, attempt: u64, verdict: &Verdict, now_ns: u64) {
        if attempt == 0 {
            return;
        } else if attempt == self.opening {
            return self.on_opened(verdict, now_ns);
        } else if self.idempotent.on_verdict(attempt, verdict, now_ns) {
            return;
        }
        if matches!(verdict, Verdict::Committed(_)) {
            // Later attempts have waited behind this one, which is no sign of their loss.
            for later in self.in_flight.iter_mut().filter(|batch| batch.attempt > attempt && batch.due_ns > 0) {
                later.due_ns = later.due_ns.max(now_ns + RESPONSE_TIMEOUT_NS);
            }
        }
        let is_open = |batch: &SequencedBatch| batch.state == BatchState::Open;
        let Some(i) = self.in_flight.iter().position(|batch| batch.attempt == attempt && is_open(batch)) else {
            return;
        };
        debug_assert!(self.in_flight[i].open_attempts > 0);
        let is_latest_epoch =
            self.session.zip(self.route).is_some_and(|(session, route)| session.highest_epoch == route.epoch);
        match verdict {
            Verdict::Committed(position) => self.set_state(i, BatchState::Committed(*position, now_ns)),
            Verdict::Rejected(obstacle)
                if (is_latest_epoch || obstacle.closes_log()) && !self.in_flight.range(..i).any(is_open) =>
            {
                self.on_rejected(i, obstacle, now_ns);
            }
            Verdict::SessionExpired if i == 0 => self.on_expired(),
            Verdict::IdReused | Verdict::IdOutdated => {}
            Verdict::Rejected(_) | Verdict::SessionExpired | Verdict::Retry | Verdict::NotLeader => {
                let batch = &mut self.in_flight[i];
                batch.open_attempts -= u32::from(*verdict != Verdict::Retry);
                (batch.attempt, batch.due_ns) = (0, now_ns + RETRY_NS);
            }
        }
    }

    fn on_opened(&mut self, verdict: &Verdict, now_ns: u64) {
        assert!(self.session.is_none() && self.in_flight.is_empty());
        (self.opening, self.paused_until_ns) = (0, now_ns + RETRY_NS);
        match verdict {
            Verdict::Committed(Some((id, _))) => {
                self.forget_session();
                self.session = Some(SubmitterSession { id: *id, next_sequence: 1, highest_epoch: 0 });
            }
            Verdict::Rejected(obstacle) => self.on_obstacle(obstacle, now_ns),
            _ => {}
        }
    }

    fn set_state(&mut self, i: usize, state: BatchState) {
        (self.in_flight[i].state, self.timeout_error) = (state, None);
        // The next batch may have failed only because of the sequence gap, so retry it now.
        self.in_flight.get_mut(i + 1).into_iter().filter(|next| next.attempt == 0).for_each(|next| next.due_ns = 0);
    }

    /// Handles a definite rejection: batch `i` will never take effect, and so neither will later batches.
    fn on_rejected(&mut self, i: usize, obstacle: &Obstacle, now_ns: u64) {
        debug_assert!(self.in_flight.iter().position(|batch| batch.state == BatchState::Open) == Some(i));
        mark(Mark::SubmissionRejected);
        let submissions = &mut self.in_flight[i].submissions;
        if matches!(obstacle, Obstacle::Refused(_) | Obstacle::TooLarge) && !is(Bug::SubmissionsFailTogether) {
            *submissions = submissions.drain(..).flat_map(Submission::separate).collect();
        }
        match (obstacle, &mut submissions[..]) {
            (Obstacle::Refused(positions), all) => {
                let mut end = 0;
                for submission in all {
                    let begin = end;
                    end += submission.entries.len() as u32;
                    if positions
                        .get(positions.partition_point(|position| *position < begin))
                        .is_some_and(|position| *position < end)
                    {
                        submission.fail(Rejection::Refused.into());
                    }
                }
            }
            (Obstacle::TooLarge, [only]) => only.fail(Rejection::TooLarge.into()),
            (Obstacle::TooLarge, all) => all.iter_mut().for_each(|submission| submission.is_unmergeable = true),
            _ => {}
        }
        self.requeue(i);
        self.on_obstacle(obstacle, now_ns);
    }

    fn on_obstacle(&mut self, obstacle: &Obstacle, now_ns: u64) {
        match obstacle.error_and_delay() {
            (error, Some(pause_ns)) => (self.timeout_error, self.paused_until_ns) = (Some(error), now_ns + pause_ns),
            (error, None) if *obstacle == Obstacle::GroupDropped => self.fail_unsent(error, |_| true),
            // A request id may have taken effect in an earlier call, so those submissions still go to the leader.
            (error, None) if obstacle.closes_log() => self.fail_queued(error, |_| true),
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
        for batch in self.in_flight.drain(i..).rev() {
            self.in_flight_bytes -= batch.bytes();
            self.session.iter_mut().for_each(|session| session.next_sequence = batch.sequence);
            for submission in batch.submissions.into_iter().rev().filter(|submission| submission.reply.is_some()) {
                self.queued_bytes += submission.bytes();
                self.queue.push_front(submission);
            }
        }
        debug_assert_eq!(self.in_flight_bytes, self.in_flight.iter().map(SequencedBatch::bytes).sum::<usize>());
        debug_assert_eq!(self.queued_bytes, self.queue.iter().map(Submission::bytes).sum::<usize>());
    }

    /// Fails all batches in flight. Their sequence numbers cannot be reused, so this also discards the session.
    fn abandon_in_flight(&mut self) {
        self.in_flight.drain(..).for_each(|mut batch| batch.fail_matching(|_| true));
        self.in_flight_bytes = 0;
        self.forget_session();
    }

    /// The position of a batch in flight.
    fn find(&self, session: u64, sequence: u64) -> Option<usize> {
        self.in_flight.iter().position(|batch| batch.sequence == sequence).filter(|_| self.session() == Some(session))
    }

    /// Called when a batch takes effect in the local log. Returns whether the batch is this submitter's.
    pub(crate) fn on_chosen(&mut self, session: u64, sequence: u64, position: Position) -> bool {
        match RequestKey::of(session, sequence) {
            Some(key) => self.idempotent.has(key),
            None => self.find(session, sequence).map(|i| self.set_state(i, BatchState::Applying(position))).is_some(),
        }
    }

    /// Called when a replica has applied a batch; `responses` is empty if the responses were too large. If the batch is
    /// in this session, completes it and returns its number of calls and its creation time.
    pub(super) fn on_responses(
        &mut self,
        (session, sequence): (u64, u64),
        position: Position,
        responses: &mut Vec<Option<Vec<u8>>>,
    ) -> Option<(u32, u64)> {
        if let Some(key) = RequestKey::of(session, sequence) {
            self.idempotent.on_responses(key, position, responses);
            return None;
        }
        let i = self.find(session, sequence)?;
        self.set_state(i, BatchState::Applying(position));
        let mut batch = self.remove(i);
        if responses.len() != batch.count as usize {
            batch.fail_matching(|_| true);
        }
        let mut responses = responses.drain(..);
        for (submission, committed) in batch.positions() {
            let own = responses.by_ref().take(submission.entries.len());
            match submission.reply.take().zip(committed) {
                Some((reply, committed)) => reply.succeed(committed, own),
                None => own.for_each(drop),
            }
        }
        debug_assert!(batch.submissions.iter().all(|submission| submission.reply.is_none()));
        Some((batch.submissions.iter().map(Submission::calls).sum(), batch.created_ns))
    }

    fn remove(&mut self, i: usize) -> SequencedBatch {
        let batch = self.in_flight.remove(i).expect("the position is valid");
        let bytes = batch.bytes();
        self.in_flight_bytes -= bytes;
        self.window.on_completed(bytes);
        debug_assert!(!self.in_flight.is_empty() || self.in_flight_bytes == 0);
        batch
    }

    /// Fails committed batches whose responses will never arrive. `is_lost` takes session, sequence and commit time.
    pub(super) fn fail_lost(&mut self, is_lost: impl Fn(u64, u64, u64) -> bool) {
        let Some(session) = self.session() else { return };
        let is_lost = |batch: &SequencedBatch| match batch.state {
            BatchState::Committed(_, since_ns) => is_lost(session, batch.sequence, since_ns),
            BatchState::Open | BatchState::Applying(_) => false,
        };
        while let Some(i) = self.in_flight.iter().position(is_lost) {
            self.remove(i).fail_matching(|_| true);
            self.watching.clear();
        }
    }

    /// Fails the submissions that have timed out.
    pub(crate) fn expire(&mut self, now_ns: u64) {
        self.idempotent.expire(now_ns);
        if now_ns < self.deadline_ns {
            return;
        }
        let is_late = |submission: &Submission| submission.deadline_ns <= now_ns;
        let error = self.timeout_error.unwrap_or(Overload::Wait.rejection().into());
        self.fail_queued(error, is_late);
        self.in_flight.iter_mut().for_each(|batch| batch.fail_matching(is_late));
        let unfinished = || {
            self.in_flight.iter().flat_map(|batch| &batch.submissions).filter(|submission| submission.reply.is_some())
        };
        self.deadline_ns =
            unfinished().chain(&self.queue).map(|submission| submission.deadline_ns).min().unwrap_or(u64::MAX);
        if unfinished().next().is_some() {
            return;
        } else if self.in_flight.iter().any(|batch| batch.state == BatchState::Open) {
            return self.abandon_in_flight();
        }
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    fn fail_queued(&mut self, error: SubmitError, matches: impl Fn(&Submission) -> bool) {
        self.queue.iter_mut().filter(|submission| matches(submission)).for_each(|submission| submission.fail(error));
        self.queue.retain(|submission| submission.reply.is_some());
        self.queued_bytes = self.queue.iter().map(Submission::bytes).sum();
    }

    /// Rejects the submissions that `matches` selects, unless they were sent.
    pub(super) fn fail_unsent(&mut self, error: SubmitError, matches: fn(&Submission) -> bool) {
        self.fail_queued(error, matches);
        self.idempotent.fail_unsent(error, matches);
    }

    /// Fails all submissions, queued and in flight.
    pub(crate) fn fail_all(&mut self, error: SubmitError) {
        self.fail_unsent(error, |_| true);
        self.abandon_in_flight();
        self.idempotent.fail_matching(|_| true);
        assert!(self.is_idle() && self.bytes() == 0);
    }
}

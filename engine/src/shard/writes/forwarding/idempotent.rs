//! One node's submissions with request ids, for one group. The group deduplicates by id, so each submission is its own
//! batch and may be retried at any time, in any order.
//!
//! Invariants:
//! - A submission is rejected only if none of its attempts can take effect.
//! - Every submission completes exactly once.
//! - `bytes` is the sum over all requests.

use std::collections::VecDeque;

use super::submission::Submission;
use super::submitter::Route;
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, Overload, Rejection};
use crate::api::submit::SubmitError;
use crate::client::flow::RETRY_NS;
use crate::codec::wire::forwarding::{Attempt, Position, Verdict};
use crate::state::requests::RequestKey;

/// The limit on forwarded requests in flight per group. Further requests wait in the queue.
const IN_FLIGHT_MAX: usize = 64;

type Responses = Vec<Option<Vec<u8>>>;

struct IdempotentRequest {
    key: RequestKey,
    submission: Submission,
    /// The number and epoch of the latest send attempt; zeros once the leader has replied.
    attempt: (u64, u64),
    highest_epoch: u64,
    /// Send attempts that may have taken effect, or still may.
    open_attempts: u32,
    due_ns: u64,
    /// Set once the request is committed. The responses may still be missing.
    outcome: Option<(Committed, Option<Responses>)>,
}

#[derive(Default)]
pub(crate) struct IdempotentRequests {
    /// The first `IN_FLIGHT_MAX` requests are in flight.
    requests: VecDeque<IdempotentRequest>,
    bytes: usize,
    route: Option<Route>,
    /// The error to report if a request times out without having taken effect.
    timeout_error: Option<SubmitError>,
    /// A lower bound on the deadlines of all requests.
    deadline_ns: u64,
}

impl IdempotentRequests {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(crate) fn push(&mut self, key: RequestKey, submission: Submission) {
        debug_assert!(submission.reply.is_some());
        self.timeout_error.take_if(|_| self.requests.is_empty());
        self.bytes += submission.bytes();
        self.deadline_ns = self.deadline_ns.min(submission.deadline_ns);
        let (attempt, outcome) = ((0, 0), None);
        let request =
            IdempotentRequest { key, submission, attempt, highest_epoch: 0, open_attempts: 0, due_ns: 0, outcome };
        self.requests.push_back(request);
    }

    fn in_flight(&mut self) -> impl Iterator<Item = &mut IdempotentRequest> {
        self.requests.iter_mut().take(IN_FLIGHT_MAX)
    }

    pub(super) fn has(&mut self, key: RequestKey) -> bool {
        self.in_flight().any(|request| request.key == key)
    }

    /// Called after the group migrated. Batches sent from the old shard may still arrive, even after newer ones.
    pub(super) fn on_migrated(&mut self) {
        self.route = None;
        for request in self.in_flight().filter(|request| request.open_attempts > 0) {
            (request.attempt, request.highest_epoch) = ((0, 0), request.highest_epoch + 1);
        }
    }

    pub(super) fn on_no_route(&mut self, reason: Rejection) {
        self.timeout_error = Some(reason.into());
    }

    /// Like [`Submitter::next_attempt`](super::submitter::Submitter::next_attempt).
    pub(super) fn next_attempt(
        &mut self,
        route: Route,
        number: u64,
        now_ns: u64,
        timeout_ns: u64,
    ) -> Option<(Attempt, Entries)> {
        if self.route.replace(route) != Some(route) {
            self.timeout_error = None;
            self.in_flight().for_each(|request| request.due_ns = 0);
        }
        let request = self.in_flight().find(|request| request.outcome.is_none() && request.due_ns <= now_ns)?;
        (request.attempt, request.highest_epoch) = ((number, route.epoch), request.highest_epoch.max(route.epoch));
        let timeout_ns = timeout_ns + request.submission.entries.transfer_time().as_nanos() as u64;
        (request.open_attempts, request.due_ns) = (request.open_attempts + 1, now_ns + timeout_ns);
        let (session, sequence) = request.key.header();
        Some((Attempt { number, epoch: route.epoch, session, sequence }, request.submission.entries.clone()))
    }

    /// Handles the leader's reply. Returns whether `attempt` is the latest send attempt of a pending request.
    pub(super) fn on_verdict(&mut self, attempt: u64, verdict: &Verdict, now_ns: u64) -> bool {
        let is_latest = |request: &mut IdempotentRequest| request.attempt.0 == attempt && request.outcome.is_none();
        let Some(i) = self.in_flight().position(is_latest) else { return false };
        let request = &mut self.requests[i];
        debug_assert!(request.open_attempts > 0 && request.attempt.1 <= request.highest_epoch);
        let is_latest_epoch = std::mem::take(&mut request.attempt).1 == request.highest_epoch;
        request.due_ns = now_ns + RETRY_NS;
        match verdict {
            Verdict::IdReused => self.remove(i).submission.fail(SubmitError::IdReused),
            Verdict::IdOutdated => self.remove(i).submission.fail(SubmitError::IdOutdated),
            Verdict::Rejected(obstacle) if is_latest_epoch || obstacle.closes_log() => match obstacle.error_and_delay()
            {
                (error, None) => self.remove(i).submission.fail(error),
                (error, Some(pause_ns)) => {
                    (request.open_attempts, request.due_ns) = (0, now_ns + pause_ns.max(RETRY_NS));
                    self.timeout_error = Some(error);
                }
            },
            Verdict::Rejected(_) | Verdict::NotLeader => request.open_attempts -= 1,
            Verdict::Retry | Verdict::Committed(_) | Verdict::SessionExpired => {}
        }
        true
    }

    fn remove(&mut self, i: usize) -> IdempotentRequest {
        let request = self.requests.remove(i).expect("the position is valid");
        self.bytes -= request.submission.bytes();
        debug_assert!(!self.requests.is_empty() || self.bytes == 0);
        request
    }

    /// Records that a replica has applied a request. `responses` is empty if that replica no longer has the responses.
    pub(super) fn on_responses(&mut self, key: RequestKey, (slot, first_index): Position, responses: &Responses) {
        self.timeout_error = None;
        for request in self.in_flight().filter(|request| request.key == key) {
            let count = request.submission.entries.len();
            let (_, known) =
                request.outcome.get_or_insert((Committed { slot, first_index, count: count as u32 }, None));
            if known.is_none() && responses.len() == count {
                *known = Some(responses.clone());
            }
        }
    }

    /// Completes committed requests once they are applied locally. `cached` looks up the locally cached responses.
    pub(crate) fn finish(
        &mut self,
        is_applied: impl Fn(Committed) -> bool,
        cached: impl Fn(Committed) -> Option<Responses>,
    ) {
        let is_done = |request: &mut IdempotentRequest| {
            request.outcome.as_ref().is_some_and(|(committed, _)| is_applied(*committed))
        };
        loop {
            let Some(i) = self.in_flight().position(is_done) else { return };
            let IdempotentRequest { mut submission, outcome, .. } = self.remove(i);
            let (committed, responses) = outcome.expect("the request is committed");
            match responses.or_else(|| cached(committed)) {
                Some(responses) => {
                    submission.reply.expect("a submission completes once").succeed(committed, responses.into_iter())
                }
                None => submission.fail(SubmitError::AnswerLost(Some(committed))),
            }
        }
    }

    pub(crate) fn expire(&mut self, now_ns: u64) {
        if now_ns >= self.deadline_ns {
            self.fail_matching(|submission| submission.deadline_ns <= now_ns);
            self.deadline_ns =
                self.requests.iter().map(|request| request.submission.deadline_ns).min().unwrap_or(u64::MAX);
        }
    }

    /// Fails the submissions that `matches` selects, each with the most specific error known.
    pub(super) fn fail_matching(&mut self, matches: impl Fn(&Submission) -> bool) {
        let timeout_error = self.timeout_error.unwrap_or(Overload::Wait.rejection().into());
        self.fail_where(|request| {
            matches(&request.submission).then_some(match request.outcome {
                Some((committed, _)) => SubmitError::AnswerLost(Some(committed)),
                None if request.open_attempts > 0 => SubmitError::Unknown,
                None => timeout_error,
            })
        });
    }

    /// Rejects the matching requests that have no send attempt that could take effect.
    pub(super) fn fail_unsent(&mut self, error: SubmitError, matches: fn(&Submission) -> bool) {
        self.fail_where(|request| {
            (request.open_attempts == 0 && request.outcome.is_none() && matches(&request.submission)).then_some(error)
        });
    }

    fn fail_where(&mut self, error_for: impl Fn(&IdempotentRequest) -> Option<SubmitError>) {
        self.requests.retain_mut(|request| {
            let Some(error) = error_for(request) else { return true };
            self.bytes -= request.submission.bytes();
            request.submission.fail(error);
            false
        });
        debug_assert_eq!(self.bytes, self.requests.iter().map(|request| request.submission.bytes()).sum::<usize>());
    }
}

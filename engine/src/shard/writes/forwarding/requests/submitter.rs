//! A node's requests to one group. They travel together, but each is retried and completed by itself, in any order.
//!
//! Invariants:
//! - A client has one call that is sent or about to be. Its other calls wait behind that one, in order.
//! - A call is rejected only if none of its attempts can take effect.
//! - Every call completes exactly once.
//! - `bytes` and `in_flight` are exact sums.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::super::RESPONSE_TIMEOUT_NS;
use super::super::submission::Submission;
use super::super::submitter::{Route, TrustedEpoch};
use super::RequestAttempt;
use crate::api::answers::RequestResponses;
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_ENTRIES_MAX, WINDOW_BYTES};
use crate::api::outcome::{Committed, NodeId, Overload};
use crate::api::submit::SubmitError;
use crate::client::flow::{MERGED_BYTES_MAX, RETRY_NS, is_too_late};
use crate::codec::wire::forwarding::{CommitPosition, ForwardedRequest, Verdict};
use crate::marks::{Mark, mark};
use crate::state::requests::RequestKey;

/// A search for due calls visits all of them, so it runs at most this often.
const SEARCH_INTERVAL_NS: u64 = 1_000_000;

#[derive(PartialEq, Eq)]
enum Stage {
    Queued,
    /// Sent in this attempt, and resent when it is due.
    Sent {
        attempt: u64,
        due_ns: u64,
    },
    Paused {
        due_ns: u64,
    },
    /// The call waits until this node has applied it, with the leader's responses if there are any.
    Committed(CommitPosition, Option<RequestResponses>),
}

/// The replicas that were asked for a request's cached responses, and have yet to reply.
pub(crate) struct ResponseSearch {
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) until_ns: u64,
}

struct Call {
    submission: Submission,
    request: ForwardedRequest,
    /// Orders calls, since a hash table's order would differ between runs of the simulator.
    number: u64,
    stage: Stage,
    /// Attempts that may have taken effect, or still may.
    open_attempts: u32,
    /// The end of this node's log when the first of them was sent.
    open_since: Option<u64>,
    sent_ns: u64,
    /// Why the last attempt had no effect.
    obstacle: Option<SubmitError>,
    /// The search for the responses, if neither the leader nor this node has them.
    search: Option<ResponseSearch>,
    /// The client's later calls.
    later: VecDeque<Submission>,
}

impl Call {
    fn committed(&self) -> Option<Committed> {
        let Stage::Committed(position, _) = self.stage else { return None };
        Some(position.with_count(self.request.entries))
    }

    /// The attempt whose verdict the call waits for.
    fn attempt(&self) -> Option<u64> {
        if let Stage::Sent { attempt, .. } = self.stage { Some(attempt) } else { None }
    }

    /// The date of the next attempt. An id without one gets it from its client, or for a retry from this node.
    fn since(&self, uid: u128) -> Option<u64> {
        let open_since = if self.open_attempts > 0 { self.open_since } else { None };
        self.submission.id?.kind.since(uid).or(open_since)
    }

    /// The error if the leader finds the latest attempt too old. For an id without a date of its own, `IdExpired`
    /// promises that this call has no effect.
    fn expiry_error(&self) -> SubmitError {
        let has_own_date = self.submission.id.is_some_and(|id| id.kind.has_own_date());
        if has_own_date || self.open_attempts == 1 { SubmitError::IdExpired } else { SubmitError::Unknown }
    }

    fn is_without_effect(&self) -> bool {
        self.open_attempts == 0 && self.committed().is_none()
    }

    /// The error for a call that ends now. `rejection` applies if it has no effect.
    fn error(&self, rejection: SubmitError) -> SubmitError {
        match self.committed() {
            Some(committed) => SubmitError::AnswerLost(Some(committed)),
            None if self.open_attempts > 0 => SubmitError::Unknown,
            None => rejection,
        }
    }

    /// When the call, or one behind it, times out or is sent again.
    fn due_ns(&self) -> u64 {
        let resend_ns = match self.stage {
            Stage::Sent { due_ns, .. } | Stage::Paused { due_ns } => due_ns,
            Stage::Queued | Stage::Committed(..) => u64::MAX,
        };
        self.later.iter().chain([&self.submission]).map(Submission::deadline_ns).fold(resend_ns, u64::min)
    }
}

/// The calls that are sent, and have no verdict yet.
#[derive(Default)]
struct InFlight {
    bytes: usize,
}

impl InFlight {
    fn remove(&mut self, call: &Call) {
        if call.attempt().is_some() {
            self.bytes -= call.submission.bytes();
        }
    }

    fn set_stage(&mut self, call: &mut Call, stage: Stage) {
        self.remove(call);
        if matches!(stage, Stage::Sent { .. }) {
            self.bytes += call.submission.bytes();
        }
        call.stage = stage;
    }

    fn has_room(&self) -> bool {
        self.bytes < WINDOW_BYTES as usize
    }
}

/// The last attempt that has had a success. Later ones have waited behind it, which is no sign of their loss.
#[derive(Default)]
struct Progress {
    attempt: u64,
    /// They are not resent before this time.
    due_ns: u64,
}

impl Progress {
    fn on_committed(&mut self, committed: &Call, now_ns: u64) {
        if let Some(attempt) = committed.attempt() {
            *self = Self { attempt, due_ns: now_ns + RESPONSE_TIMEOUT_NS };
        }
    }
}

/// The terms of the next attempt.
#[derive(Clone, Copy)]
pub(crate) struct Sending {
    pub(crate) route: Route,
    pub(crate) uid: u128,
    /// The end of the log that this node has applied, if it has a replica.
    pub(crate) next_index: Option<u64>,
    /// The leader, if its release does not check the age of ids.
    pub(crate) old_leader: Option<NodeId>,
    /// A request without a reply is resent after this time.
    pub(crate) timeout_ns: u64,
}

#[derive(Default)]
pub(crate) struct RequestSubmitter {
    /// By the hash of the client's id, which users choose.
    calls: HashMap<u64, Box<Call>, foldhash::fast::RandomState>,
    /// The clients whose call is queued, and those whose call is committed. A call may have left that stage since.
    queued: VecDeque<u64>,
    committed: Vec<u64>,
    last_number: u64,
    bytes: usize,
    in_flight: InFlight,
    /// The route of the last attempt.
    route: Option<Route>,
    /// Decides which rejections are final.
    trusted_epoch: TrustedEpoch,
    progress: Progress,
    /// Why no attempt is possible.
    no_route: Option<SubmitError>,
    /// No call is due before this time.
    search_ns: u64,
}

impl RequestSubmitter {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, mut submission: Submission, now_ns: u64) {
        if self.calls.is_empty() {
            self.search_ns = u64::MAX;
            self.no_route = None;
        }
        submission.queued_ns = now_ns;
        self.search_ns = self.search_ns.min(submission.deadline_ns);
        self.bytes += submission.bytes();
        self.enqueue(submission, VecDeque::new());
    }

    fn enqueue(&mut self, submission: Submission, later: VecDeque<Submission>) {
        let request = submission.request().expect("the submission has an id");
        match self.calls.entry(request.key.client()) {
            // The group remembers only a client's last request. A later call that overtook this one would outdate it.
            Entry::Occupied(mut earlier) => earlier.get_mut().later.push_back(submission),
            Entry::Vacant(vacant) => {
                self.last_number += 1;
                self.queued.push_back(*vacant.key());
                vacant.insert(Box::new(Call {
                    submission,
                    request,
                    number: self.last_number,
                    stage: Stage::Queued,
                    open_attempts: 0,
                    open_since: None,
                    sent_ns: 0,
                    obstacle: None,
                    search: None,
                    later,
                }));
            }
        }
    }

    /// Takes a client's call out, and queues the one behind it.
    fn remove(&mut self, client: u64) -> Box<Call> {
        let mut call = self.calls.remove(&client).expect("the client has a call");
        self.in_flight.remove(&call);
        self.bytes -= call.submission.bytes();
        if let Some(next) = call.later.pop_front() {
            self.enqueue(next, std::mem::take(&mut call.later));
        }
        debug_assert_eq!(self.calls.is_empty(), self.bytes == 0);
        call
    }

    fn fail(&mut self, client: u64, error: SubmitError) {
        self.remove(client).submission.fail(error);
    }

    /// The clients whose call `matches` selects, oldest call first.
    fn clients_where(&self, matches: impl Fn(&Call) -> bool) -> Vec<u64> {
        let matching = self.calls.iter().filter(|(_, call)| matches(call));
        let mut found = Vec::from_iter(matching.map(|(client, call)| (call.number, *client)));
        found.sort_unstable();
        found.into_iter().map(|(_, client)| client).collect()
    }

    fn requeue(&mut self, client: u64) {
        let call = self.calls.get_mut(&client).expect("the client has a call");
        self.in_flight.set_stage(call, Stage::Queued);
        self.queued.push_back(client);
    }

    pub(crate) fn on_migrated(&mut self) {
        self.route = None;
        self.trusted_epoch.on_migrated();
        self.progress = Progress::default();
        self.requeue_all();
    }

    fn requeue_all(&mut self) {
        self.queued.clear();
        for client in self.clients_where(|call| call.committed().is_none()) {
            self.requeue(client);
        }
    }

    pub(crate) fn on_no_route(&mut self, reason: SubmitError) {
        self.no_route = Some(reason);
    }

    /// The error for a call that has had no effect when it times out.
    fn timeout_error(&self, obstacle: Option<SubmitError>) -> SubmitError {
        self.no_route.or(obstacle).unwrap_or(Overload::Wait.rejection().into())
    }

    /// The next requests to send to the leader.
    pub(crate) fn next_attempt(&mut self, sending: Sending, number: u64, now_ns: u64) -> Option<RequestAttempt> {
        self.no_route = None;
        if self.route.replace(sending.route) != Some(sending.route) {
            self.requeue_all();
            for call in self.calls.values_mut() {
                call.submission.queued_ns = now_ns;
            }
        }
        let mut attempt =
            RequestAttempt { number, epoch: sending.route.epoch, requests: Vec::new(), entries: Entries::new() };
        while self.in_flight.has_room()
            && let Some(&client) = self.queued.front()
        {
            let Some(call) = self.calls.get_mut(&client).filter(|call| call.stage == Stage::Queued) else {
                self.queued.pop_front();
                continue;
            };
            let Submission { entries, queued_ns, deadline_ns, .. } = &call.submission;
            let fits = attempt.entries.body_bytes() + entries.body_bytes() <= MERGED_BYTES_MAX
                && attempt.entries.len() + entries.len() <= BATCH_ENTRIES_MAX;
            if !fits && !attempt.requests.is_empty() {
                break;
            }
            self.queued.pop_front();
            let kind = call.submission.id.expect("the submission has an id").kind;
            if let Some(leader) = sending.old_leader
                && kind.is_dated()
            {
                let error = call.error(SubmitError::NeedsUpgrade(leader));
                self.fail(client, error);
                continue;
            }
            let waited_ns = now_ns.saturating_sub(*queued_ns);
            let left_ns = deadline_ns.saturating_sub(now_ns);
            if call.open_attempts > 0 {
                mark(Mark::SubmissionRepeated);
            } else if is_too_late(Duration::from_nanos(waited_ns), Duration::from_nanos(left_ns)) {
                let obstacle = call.obstacle;
                self.fail(client, self.timeout_error(obstacle));
                continue;
            }
            if call.open_attempts == 0 {
                call.open_since = sending.next_index;
            }
            attempt.requests.push(ForwardedRequest { since: call.since(sending.uid), ..call.request });
            attempt.entries.append(entries);
            let due_ns = now_ns + sending.timeout_ns + entries.transfer_time().as_nanos() as u64;
            self.search_ns = self.search_ns.min(due_ns);
            call.open_attempts += 1;
            call.sent_ns = now_ns;
            self.in_flight.set_stage(call, Stage::Sent { attempt: number, due_ns });
        }
        if attempt.requests.is_empty() {
            return None;
        }
        self.trusted_epoch.on_attempt(sending.route.epoch);
        Some(attempt)
    }

    /// Handles a verdict on one request. Ignores those on all but its latest attempt.
    pub(crate) fn on_verdict(&mut self, attempt: u64, client: u64, verdict: &Verdict, now_ns: u64) {
        let Some(call) = self.calls.get_mut(&client).filter(|call| call.attempt() == Some(attempt)) else { return };
        let is_trusted = self.trusted_epoch.trusts(self.route);
        let obstacle = match verdict {
            Verdict::IdReused => return self.fail(client, SubmitError::IdReused),
            Verdict::IdOutdated => return self.fail(client, SubmitError::IdOutdated),
            Verdict::IdExpired => {
                let error = call.expiry_error();
                return self.fail(client, error);
            }
            // No attempt can take effect any more.
            Verdict::Rejected(obstacle) if is_trusted || obstacle.closes_log() => {
                call.open_attempts = 0;
                Some(obstacle)
            }
            // This attempt has no effect, but another one may.
            Verdict::Rejected(obstacle) | Verdict::Busy(obstacle) => {
                call.open_attempts -= 1;
                Some(obstacle)
            }
            Verdict::NotLeader | Verdict::SessionExpired => {
                call.open_attempts -= 1;
                None
            }
            // This attempt may have taken effect, so it stays open.
            Verdict::Retry | Verdict::Committed(_) => None,
        };
        let mut pause_ns = RETRY_NS;
        if let Some(obstacle) = obstacle {
            let (error, delay_ns) = obstacle.error_and_delay();
            // Waiting for room among the ids would fill the queue that retries and known clients need.
            let is_final = delay_ns.is_none() || obstacle.is_full_index();
            // A rejection promises that the request has no effect, so no attempt may be open.
            if is_final && call.open_attempts == 0 {
                return self.fail(client, error);
            }
            call.obstacle = Some(error);
            pause_ns = pause_ns.max(delay_ns.unwrap_or(0));
        }
        let due_ns = now_ns + pause_ns;
        self.search_ns = self.search_ns.min(due_ns);
        self.in_flight.set_stage(call, Stage::Paused { due_ns });
    }

    /// Whether a call waits for the request that is stored with this key.
    pub(crate) fn awaits(&self, stored: RequestKey) -> bool {
        let call = self.calls.get(&stored.client());
        call.is_some_and(|call| call.request.key.is_stored_as(stored, &call.submission.entries))
    }

    /// Completes a call with the responses of this node's replica. The call must [wait](Self::awaits).
    /// Returns the time at which the call was sent.
    pub(crate) fn on_applied_here(
        &mut self,
        stored: RequestKey,
        committed: Committed,
        responses: RequestResponses,
        now_ns: u64,
    ) -> u64 {
        let mut call = self.remove(stored.client());
        self.progress.on_committed(&call, now_ns);
        call.submission.succeed(committed, responses);
        call.sent_ns
    }

    /// Records that a request has taken effect. The call ends in [`Self::complete_committed`].
    pub(crate) fn on_committed(
        &mut self,
        stored: RequestKey,
        position: CommitPosition,
        responses: Option<RequestResponses>,
        now_ns: u64,
    ) {
        if !self.awaits(stored) {
            return;
        }
        let call = self.calls.get_mut(&stored.client()).expect("the call waits");
        self.progress.on_committed(call, now_ns);
        if !matches!(call.stage, Stage::Committed(_, Some(_))) {
            let responses = responses.filter(|responses| responses.len() == call.request.entries as usize);
            self.in_flight.set_stage(call, Stage::Committed(position, responses));
            self.committed.push(stored.client());
        }
    }

    /// Notes that a replica has replied about a request, with or without its responses.
    pub(crate) fn on_reply_of(&mut self, node: NodeId, stored: RequestKey) {
        if self.awaits(stored)
            && let Some(search) = self.calls.get_mut(&stored.client()).and_then(|call| call.search.as_mut())
        {
            search.nodes.retain(|other| *other != node);
        }
    }

    /// Completes the committed calls that are ready. `is_ready` is told whether a call has another node's responses.
    /// Without those, the call gets the `cached` ones, or else waits for a `search` among the other replicas.
    pub(crate) fn complete_committed(
        &mut self,
        is_ready: impl Fn(Committed, bool) -> bool,
        cached: impl Fn(Committed) -> Option<RequestResponses>,
        mut search: impl FnMut(RequestKey, Committed) -> ResponseSearch,
        now_ns: u64,
    ) {
        for client in std::mem::take(&mut self.committed) {
            let Some(call) = self.calls.get_mut(&client) else { continue };
            let Some(committed) = call.committed() else { continue };
            if !is_ready(committed, matches!(call.stage, Stage::Committed(_, Some(_)))) {
                self.committed.push(client);
                continue;
            }
            let received = if let Stage::Committed(_, responses) = &mut call.stage { responses.take() } else { None };
            if let Some(responses) = received.or_else(|| cached(committed)) {
                self.remove(client).submission.succeed(committed, responses);
                continue;
            }
            let search = call.search.get_or_insert_with(|| search(call.request.key, committed));
            if search.nodes.is_empty() || search.until_ns <= now_ns {
                self.fail(client, SubmitError::AnswerLost(Some(committed)));
            } else {
                self.committed.push(client);
            }
        }
    }

    /// Fails the calls that have timed out, and queues those that are due for another attempt.
    pub(crate) fn expire(&mut self, now_ns: u64) {
        if now_ns < self.search_ns {
            return;
        }
        let is_late = |submission: &Submission| submission.deadline_ns <= now_ns;
        for client in self.clients_where(|call| call.due_ns() <= now_ns) {
            let error = self.timeout_error(self.calls[&client].obstacle);
            self.fail_later(client, error, is_late);
            let call = self.calls.get_mut(&client).expect("the client has a call");
            if is_late(&call.submission) {
                let error = call.error(error);
                self.fail(client, error);
                continue;
            }
            match &mut call.stage {
                Stage::Sent { attempt, due_ns }
                    if *attempt >= self.progress.attempt && now_ns < self.progress.due_ns =>
                {
                    *due_ns = self.progress.due_ns.max(*due_ns);
                }
                Stage::Sent { due_ns, .. } | Stage::Paused { due_ns } if *due_ns <= now_ns => self.requeue(client),
                _ => {}
            }
        }
        let due_ns = self.calls.values().map(|call| call.due_ns()).min();
        self.search_ns = due_ns.unwrap_or(u64::MAX).max(now_ns + SEARCH_INTERVAL_NS);
    }

    /// Rejects the calls that wait behind a client's call, if `matches` selects them.
    fn fail_later(&mut self, client: u64, error: SubmitError, matches: impl Fn(&Submission) -> bool) {
        self.calls.get_mut(&client).expect("the client has a call").later.retain_mut(|submission| {
            let fails = matches(submission);
            if fails {
                self.bytes -= submission.bytes();
                submission.fail(error);
            }
            !fails
        });
    }

    pub(crate) fn fail_unsent(&mut self, error: SubmitError) {
        for client in self.clients_where(|_| true) {
            self.fail_later(client, error, |_| true);
            if self.calls[&client].is_without_effect() {
                self.fail(client, error);
            }
        }
    }

    pub(crate) fn fail_all(&mut self, error: SubmitError) {
        for client in self.clients_where(|_| true) {
            self.fail_later(client, error, |_| true);
            self.fail(client, self.calls[&client].error(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::super::super::submission::SubmitReply;
    use super::*;
    use crate::api::outcome::{Executed, Rejection};
    use crate::api::request_id::RequestId;
    use crate::codec::wire::forwarding::Obstacle;

    type Outcome = Result<Executed, SubmitError>;

    const ROUND_NS: u64 = 20_000_000;
    const WINDOW_CALLS: usize = 64;
    /// With its overhead, a call takes a little more than its share of the window.
    static ENTRY: [u8; WINDOW_BYTES as usize / WINDOW_CALLS] = [7; _];
    const AT: Committed = Committed { slot: 1, first_index: 1, count: 1 };

    struct Calls(RequestSubmitter, Sender<Outcome>, Receiver<Outcome>, &'static [u8]);

    impl Calls {
        fn new(entry: &'static [u8]) -> Self {
            let (sender, outcomes) = channel();
            Self(RequestSubmitter::default(), sender, outcomes, entry)
        }

        fn push(&mut self, client: u64, sequence: u32, now_ns: u64) {
            self.push_id(RequestId { client: client.into(), sequence }, now_ns);
        }

        fn push_id(&mut self, id: RequestId, now_ns: u64) {
            let sender = self.1.clone();
            let reply = SubmitReply::One(Box::new(move |outcome| drop(sender.send(outcome))));
            let submission = Submission::new(Entries::one(self.3).unwrap(), now_ns + 20 * ROUND_NS, reply);
            self.0.push(submission.with_id(Some(id)), now_ns);
        }

        fn send(&mut self, epoch: u64, number: u64, now_ns: u64) -> Option<RequestAttempt> {
            self.0.next_attempt(sending(epoch), number, now_ns)
        }
    }

    fn sending(epoch: u64) -> Sending {
        Sending {
            route: Route { peer: None, epoch },
            uid: 1,
            next_index: None,
            old_leader: None,
            timeout_ns: RESPONSE_TIMEOUT_NS,
        }
    }

    #[test]
    fn a_dated_id_is_not_sent_to_a_leader_that_would_not_check_it() {
        let mut calls = Calls::new(b"x");
        calls.push_id(RequestId::dated(1, 1, 1), 0);
        calls.send(1, 1, 0).unwrap();
        calls.push_id(RequestId::dated(1, 1, 2), 0);
        calls.push(7, 1, 0);
        let attempt = calls.0.next_attempt(Sending { old_leader: Some(3), ..sending(2) }, 2, 0).unwrap();
        assert_eq!(attempt.requests.len(), 1);
        assert_eq!(Vec::from_iter(calls.2.try_iter()), [Err(SubmitError::Unknown), Err(SubmitError::NeedsUpgrade(3))]);
    }

    #[test]
    fn at_five_times_the_capacity_requests_commit_or_are_rejected() {
        let (mut calls, mut numbers, mut sent) = (Calls::new(&ENTRY), 1.., Vec::<RequestAttempt>::new());
        for now_ns in (0..=100).map(|round| round * ROUND_NS) {
            calls.0.expire(now_ns);
            for request in sent.drain(..).flat_map(|attempt| attempt.requests) {
                calls.0.on_applied_here(request.key, AT, [None].into(), now_ns);
            }
            numbers.by_ref().take(5 * WINDOW_CALLS).for_each(|client| calls.push(client, 0, now_ns));
            sent.extend(numbers.by_ref().map_while(|number| calls.send(1, number, now_ns)));
        }
        let (committed, failed): (Vec<_>, Vec<_>) = calls.2.try_iter().partition(Result::is_ok);
        assert_eq!(committed.len(), 100 * WINDOW_CALLS);
        assert!(failed.iter().all(|outcome| *outcome == Err(Overload::Wait.rejection().into())));
    }

    #[test]
    fn clients_share_an_attempt_and_each_has_one_call_in_it() {
        let mut calls = Calls::new(b"x");
        (0..1000).for_each(|client| calls.push(client, 1, 0));
        calls.push(0, 2, 0);
        let first = calls.send(1, 1, 0).unwrap();
        assert!(first.requests.len() == 1000 && calls.send(1, 2, 0).is_none());
        calls.0.on_applied_here(first.requests[0].key, AT, [None].into(), 0);
        assert_eq!(calls.send(1, 2, 0).unwrap().requests.len(), 1);
    }

    #[test]
    fn a_rejection_is_final_only_if_no_other_attempt_can_take_effect() {
        let refused = Obstacle::Refused(Vec::new());
        for (epochs, verdict, is_final) in [
            ([1, 2], Verdict::Rejected(refused.clone()), true),
            ([2, 1], Verdict::Rejected(refused.clone()), false),
            ([1, 2], Verdict::Busy(refused), false),
        ] {
            let mut calls = Calls::new(b"x");
            calls.push(7, 1, 0);
            calls.send(epochs[0], 1, 0).unwrap();
            let client = calls.send(epochs[1], 2, 0).unwrap().requests[0].key.client();
            calls.0.on_verdict(2, client, &verdict, 0);
            calls.0.expire(20 * ROUND_NS);
            let expected = if is_final { Rejection::Refused.into() } else { SubmitError::Unknown };
            assert_eq!(Vec::from_iter(calls.2.try_iter()), [Err(expected)]);
        }
    }
}

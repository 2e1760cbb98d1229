//! The entries under one request id, through all their attempts, without I/O: one call with its caller's id, or a batch
//! of calls with one of the client's own.
//!
//! Several calls with their callers' ids make their first attempt as a [bundle](crate::protocol::bundles). Each that
//! does not succeed in it continues as a request of its own.
//!
//! Invariants:
//! - Every retry starts within the node's retry window ([`Terms`]), counted from the first attempt that may have taken
//!   effect, so the group should still remember the id.
//! - Safety does not rest on that clock: a request in doubt keeps its *date*, the log's end before that attempt. The
//!   leader refuses it if the group has forgotten anything since.
//! - An error claims "no effect" only if every attempt was rejected or never sent.
//! - While an attempt may take effect, the request keeps its id, its calls and its uid. So no entry takes effect twice,
//!   or reaches a later group with the same group id.

use std::borrow::Cow;
use std::time::Duration;

use super::CallError;
use super::batching::next_own_id;
use super::call::{Answered, Call};
use super::clearance::{Clearance, Uid};
use super::connection::{Connection, SMALL_BYTES};
use super::routing::Attempted;
use super::waiter::{Bodies, Lost};
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, GroupId, Rejection};
use crate::api::request_id::{DATED_IDS_VERSION, RequestId};
use crate::api::submit::SubmitError;
use crate::client::ErrorKind;
use crate::client::flow::{ATTEMPT_TIMEOUT, backoff, is_too_late};
use crate::client::retry::Failure;
use crate::codec::wire::forwarding::Obstacle;
use crate::protocol::bundles::Bundle;
use crate::protocol::message::Response;
use crate::protocol::submissions::{Answer, FENCED, SEALED, SubmitResponse, Terms, put_submit};
use crate::protocol::v1::{RejectionV1, ReplyV1};

pub(super) struct Request {
    calls: Vec<Call>,
    /// `None` if the calls have their callers' ids.
    sender: Option<Sender>,
    /// The send time of the first attempt that may have taken effect.
    in_doubt_since_ns: Option<u64>,
    /// The log's end as known at that time.
    since: u64,
    /// The dynamic group that the attempts are for.
    uid: Option<Uid>,
    /// Set once a node reports the entries as committed, with their position if known.
    committed: Option<Option<Committed>>,
    /// Why the last attempt has failed.
    obstacle: Option<Box<CallError>>,
}

#[derive(Clone, Copy)]
pub(super) struct Sender {
    /// The id of the sender's latest attempt.
    pub(super) id: RequestId,
    /// How many other batches were under way when the batch got its sender, and when that was.
    pub(super) ahead: usize,
    pub(super) since_ns: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Attempt {
    sent_ns: u64,
    /// The node's timeout.
    pub(super) wait: Duration,
    follows_doubt: bool,
}

impl Attempt {
    /// When the node times out, at the latest.
    pub(super) fn end_ns(self) -> u64 {
        self.sent_ns + self.wait.as_nanos() as u64
    }
}

/// A committed request's position, and the state machine's result for each entry.
pub(super) struct Executed {
    committed: Committed,
    pub(super) answers: Vec<Answer>,
}

impl Executed {
    pub(super) fn next_index(&self) -> u64 {
        self.committed.first_index + u64::from(self.committed.count)
    }
}

impl Request {
    /// One call with its caller's id, or a bundle of them.
    pub(super) fn keyed(calls: Vec<Call>) -> Self {
        Self { calls, sender: None, in_doubt_since_ns: None, since: 1, uid: None, committed: None, obstacle: None }
    }

    pub(super) fn batch(calls: Vec<Call>, sender: Sender) -> Self {
        Self { sender: Some(sender), ..Self::keyed(calls) }
    }

    pub(super) fn is_bundle(&self) -> bool {
        self.sender.is_none() && self.calls.len() > 1
    }

    pub(super) fn has_open_calls(&self) -> bool {
        // Calls mostly end in order.
        self.calls.iter().rev().any(Call::is_open)
    }

    /// Takes an open call out of a bundle. Its request inherits the bundle's attempt.
    pub(super) fn take_call(&mut self, position: usize) -> Option<Self> {
        let call = self.calls.get_mut(position).filter(|call| call.is_open())?.take();
        Some(Self { calls: vec![call], obstacle: self.obstacle.clone(), ..*self })
    }

    /// A request for each open call of a bundle. Any other request stays whole.
    pub(super) fn unbundle(mut self) -> Vec<Self> {
        if !self.is_bundle() {
            return vec![self];
        }
        (0..self.calls.len()).filter_map(|position| self.take_call(position)).collect()
    }

    /// Completes a bundle's calls from a position on: one for each entry.
    pub(super) fn succeed_from(&mut self, position: usize, committed: Committed, answers: Vec<Answer>) {
        for (offset, (call, answer)) in (0..).zip(self.calls.iter_mut().skip(position).zip(answers)) {
            call.finish(Ok(Answered { committed: committed.entry(offset), answers: [answer].into() }));
        }
    }

    pub(super) fn sender(&self) -> Option<Sender> {
        self.sender
    }

    pub(super) fn calls(&self) -> &[Call] {
        &self.calls
    }

    fn is_in_doubt(&self) -> bool {
        self.in_doubt_since_ns.is_some()
    }

    fn deadlines_ns(&self) -> impl Iterator<Item = u64> {
        self.calls.iter().filter(|call| call.is_open()).map(Call::deadline_ns)
    }

    /// Fails the calls whose deadline is `until_ns` or earlier. Returns the earliest deadline of the calls that are still
    /// awaited.
    pub(super) fn expire(&mut self, group: GroupId, until_ns: u64) -> Option<u64> {
        for call in &mut self.calls {
            call.close_if_abandoned();
        }
        let obstacle = self.obstacle.take();
        let cause = || obstacle.as_deref().cloned().unwrap_or_else(|| CallError::timed_out(group));
        self.fail_if(|call| call.deadline_ns() <= until_ns, cause);
        self.obstacle = obstacle;
        self.deadlines_ns().min()
    }

    /// Encodes the next attempt into `bodies`. Without an attempt, the request has ended.
    pub(super) fn begin_attempt(
        &mut self,
        group: GroupId,
        clearance: &Clearance,
        bodies: &mut Bodies,
    ) -> Option<Attempt> {
        let Clearance { terms: Terms { clock_ns, repeat_ns }, now_ns, transit, .. } = *clearance;
        self.expire(group, now_ns)?;
        self.shed_late_calls(clearance);
        self.shed_unsafe_ids(clearance);
        // With an earlier deadline, one call's timeout would put the others in doubt, or cost them their responses.
        let deadline_ns = self.deadlines_ns().max()?;
        let Some(window_ns) = repeat_ns.checked_sub(now_ns - self.in_doubt_since_ns.unwrap_or(now_ns)) else {
            let text = "no node has given the outcome within half of `request_id_seconds`";
            self.fail(&CallError::new(ErrorKind::Unavailable, text));
            return None;
        };
        let entries = match &self.calls[..] {
            [call] => Cow::Borrowed(&call.entries),
            calls => Cow::Owned(merge(calls)),
        };
        let wait = Duration::from_nanos(window_ns.min(deadline_ns - now_ns))
            .min(ATTEMPT_TIMEOUT + entries.transfer_time().max(transit));
        let attempt = Attempt { sent_ns: now_ns, wait, follows_doubt: self.is_in_doubt() };
        // A batch that is not in doubt may have lost calls since its last attempt, so it gets a new id. A batch in
        // doubt keeps its id, so that the group recognizes the retry.
        if let Some(sender) = &mut self.sender
            && !attempt.follows_doubt
        {
            sender.id = next_own_id(sender.id);
        }
        if !attempt.follows_doubt {
            self.since = clearance.log_end;
        }
        let uid = clearance.uid.map(|uid| self.uid.get_or_insert(uid).value);
        let node_deadline_ns = clock_ns.saturating_add(wait.as_nanos() as u64);
        if self.is_bundle() {
            let ids = self.calls.iter().filter_map(|call| call.id).collect();
            let bundle = Bundle { group, uid, deadline_ns: node_deadline_ns, ids, entries: entries.into_owned() };
            bodies.push(self.calls.len(), |out| bundle.encode_into(out));
        } else {
            let id =
                self.sender.map(|sender| sender.id).or(self.calls[0].id).expect("a call without a sender has an id");
            // A batch's first attempt has the date too: it may wait in a paused node until after its retry is forgotten.
            let is_dated = self.sender.is_some() || attempt.follows_doubt;
            let since = (is_dated && clearance.connection.version() >= DATED_IDS_VERSION).then_some(self.since);
            bodies.push(1, |out| put_submit(out, group, uid, id, since, node_deadline_ns, &entries));
        }
        self.in_doubt_since_ns.get_or_insert(now_ns);
        Some(attempt)
    }

    /// Under overload, all calls would otherwise expire on their way.
    fn shed_late_calls(&mut self, clearance: &Clearance) {
        let Clearance { now_ns, transit, has_queued, .. } = *clearance;
        let is_long = self.calls.iter().map(|call| call.entries.body_bytes()).sum::<usize>() > SMALL_BYTES;
        let is_late = |call: &Call| {
            let waited = call.waited(now_ns);
            let left = call.left(now_ns);
            let expires_in_transit = is_long && left < transit.min(waited);
            expires_in_transit || (has_queued && is_too_late(waited, left))
        };
        self.fail_if(is_late, CallError::overloaded);
    }

    /// Fails the calls whose ids this node could take for new a second time.
    fn shed_unsafe_ids(&mut self, clearance: &Clearance) {
        let obstacle = |call: &Call| {
            let kind = call.id?.kind();
            if kind.is_dated() && clearance.connection.version() < DATED_IDS_VERSION {
                return Some(SubmitError::NeedsUpgrade(clearance.connection.member.node));
            }
            kind.check_lifetime(clearance.terms.repeat_ns).err()
        };
        while let Some(error) = self.calls.iter().filter(|call| call.is_open()).find_map(obstacle) {
            self.fail_if(|call| obstacle(call) == Some(error), || call_error(error));
        }
    }

    /// Whether the only attempt of a batch was refused for its date. The batch is then no longer in doubt, and its next
    /// attempt gets a new date.
    pub(super) fn drop_refused_date(&mut self, attempt: Attempt, response: &Result<Response, Lost>) -> bool {
        let is_expired = matches!(response, Ok(Response::Submit(SubmitResponse::IdExpired)));
        let is_dropped = is_expired && self.sender.is_some() && !attempt.follows_doubt;
        if is_dropped {
            self.in_doubt_since_ns = None;
        }
        is_dropped
    }

    pub(super) fn on_response(
        &mut self,
        group: GroupId,
        attempt: Attempt,
        response: Result<Response, Lost>,
        connection: &Connection,
        now_ns: u64,
    ) -> Attempted<Executed> {
        if has_no_effect(&response) && !attempt.follows_doubt {
            self.in_doubt_since_ns = None;
        }
        // If the node waited before failing, the cause may be temporary.
        let has_waited = Duration::from_nanos(now_ns - attempt.sent_ns) > attempt.wait / 2;
        let failure = |error| if has_waited { Failure::transient(error) } else { Failure::Final(error) };
        let count: usize = self.calls.iter().map(|call| call.entries.len()).sum();
        Err(match response.map_err(|lost| Failure::transient(lost.into()))? {
            Response::Submit(SubmitResponse::Executed(committed, answers)) if answers.len() == count => {
                return Ok(Executed { committed, answers });
            }
            Response::Submit(SubmitResponse::AnswersLost(committed)) => {
                let earlier = self.committed.replace(committed);
                // A stopping node returns no state machine results, so try a second node.
                let error = CallError::answer_lost(committed);
                if earlier.is_some() { failure(error) } else { Failure::transient(error) }
            }
            Response::Submit(SubmitResponse::NeedsUpgrade(node)) => {
                failure(call_error(SubmitError::NeedsUpgrade(node)))
            }
            Response::Submit(SubmitResponse::IdReused) => call_error(SubmitError::IdReused).into(),
            Response::Submit(SubmitResponse::IdOutdated) => call_error(SubmitError::IdOutdated).into(),
            Response::Submit(SubmitResponse::IdExpired) if self.sender.is_some() => {
                CallError::new(ErrorKind::Unavailable, "the group may have forgotten the first attempt").into()
            }
            Response::Submit(SubmitResponse::IdExpired) => call_error(SubmitError::IdExpired).into(),
            Response::V1(ReplyV1::Rejected { rejection: RejectionV1::GroupDropped, .. }) if self.may_rebind() => {
                self.uid = None;
                Failure::Transient(CallError::no_group(group), Duration::ZERO)
            }
            Response::V1(FENCED) => call_error(SubmitError::Fenced).into(),
            Response::V1(SEALED) => call_error(SubmitError::Sealed).into(),
            Response::V1(ReplyV1::Rejected { rejection, .. }) => rejected(group, rejection),
            Response::V1(ReplyV1::Unknown) => Failure::transient(CallError::timed_out(group)),
            response => Failure::transient(connection.unexpected(&response)),
        })
    }

    /// Whether the request may look for the group that has the id of its dropped one.
    fn may_rebind(&self) -> bool {
        self.uid.is_some_and(|uid| uid.is_cached) && !self.is_in_doubt()
    }

    /// Keeps the error for the calls that time out before the next attempt ends.
    pub(super) fn on_obstacle(&mut self, error: CallError) {
        self.obstacle = Some(Box::new(error));
    }

    /// If only some entries may be to blame for this error, takes the calls, which may then join other batches.
    pub(super) fn take_suspects(&mut self, error: &CallError) -> Option<Vec<Call>> {
        let is_about_entries = matches!(error.kind(), ErrorKind::Refused | ErrorKind::TooLarge);
        let is_merged = self.sender.is_some() && self.calls.len() > 1;
        // Calls in doubt must keep their id: in another batch, they could take effect twice.
        if !is_about_entries || !is_merged || self.is_in_doubt() {
            return None;
        }
        Some(std::mem::take(&mut self.calls))
    }

    pub(super) fn succeed(&mut self, Executed { mut committed, answers }: Executed) {
        let mut answers = answers.into_iter();
        for call in &mut self.calls {
            let committed = take_front(&mut committed, call);
            let answers = answers.by_ref().take(call.entries.len()).collect();
            call.finish(Ok(Answered { committed, answers }));
        }
    }

    pub(super) fn fail(&mut self, cause: &CallError) {
        self.fail_if(|_| true, || cause.clone());
    }

    /// Fails some calls, with an error that is true of all attempts so far.
    fn fail_if(&mut self, has_failed: impl Fn(&Call) -> bool, cause: impl Fn() -> CallError) {
        let is_in_doubt = self.is_in_doubt();
        let mut rest = self.committed.flatten();
        for call in &mut self.calls {
            let position = rest.as_mut().map(|rest| take_front(rest, call));
            if !call.is_open() || !has_failed(call) {
                continue;
            }
            let cause = cause();
            call.finish(Err(match cause.kind() {
                _ if self.committed.is_some() => CallError::answer_lost(position),
                // The group reports these only if no attempt with these entries took effect.
                ErrorKind::IdReused | ErrorKind::Fenced | ErrorKind::Sealed => cause,
                _ if is_in_doubt => CallError::outcome_unknown(&cause),
                _ => cause,
            }));
        }
        // A request in doubt keeps its closed calls, so that a retry has the same entries under the same id.
        if !is_in_doubt {
            self.calls.retain(Call::is_open);
        }
    }
}

fn merge(calls: &[Call]) -> Entries {
    let mut entries = Entries::new();
    entries.ends.reserve(calls.len());
    entries.bytes.reserve(calls.iter().map(|call| call.entries.bytes.len()).sum());
    for call in calls {
        entries.append(&call.entries);
    }
    entries
}

/// Splits a call's own indexes off the rest of its batch's.
fn take_front(rest: &mut Committed, call: &Call) -> Committed {
    let own = Committed { count: call.entries.len() as u32, ..*rest };
    rest.first_index = rest.first_index.saturating_add(own.count.into());
    own
}

fn has_no_effect(response: &Result<Response, Lost>) -> bool {
    matches!(
        response,
        Err(Lost::Unsent(_))
            | Ok(Response::V1(ReplyV1::Rejected { .. }) | Response::Submit(SubmitResponse::NeedsUpgrade(_)))
    )
}

/// The same kind as at a handle.
fn call_error(error: SubmitError) -> CallError {
    CallError::new(error.kind(), error)
}

fn rejected(group: GroupId, rejection: RejectionV1) -> Failure<CallError> {
    let unavailable = |reason| Failure::transient(CallError::new(ErrorKind::Unavailable, reason));
    match rejection {
        RejectionV1::Refused => call_error(Rejection::Refused.into()).into(),
        RejectionV1::TooLarge => CallError::too_large().into(),
        RejectionV1::GroupDropped => call_error(Rejection::GroupDropped.into()).into(),
        RejectionV1::UnknownGroup => Failure::transient(CallError::no_group(group)),
        RejectionV1::Overloaded { what, retry_after_ms } => {
            let (error, _) = Obstacle::Overloaded(what, retry_after_ms).error_and_delay();
            Failure::Transient(call_error(error), backoff(retry_after_ms))
        }
        RejectionV1::Stopping => unavailable(Rejection::Stopping.to_string()),
        RejectionV1::NotLeader | RejectionV1::HandleClosed => {
            unavailable(format!("group {group} has no leader that answers"))
        }
    }
}

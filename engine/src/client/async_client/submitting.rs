//! Submits one batch under one request id, retrying across nodes until the outcome is known.
//!
//! Invariants: every retry starts within the node's retry window ([`Terms`]), counted from the first attempt that may
//! have taken effect, so the group still remembers the id. An error claims "no effect" only if every attempt was
//! rejected or never sent. All attempts that may take effect name one uid, so none reaches a later group with the id.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::connection::{Connection, Lost, Purpose, SMALL_BYTES};
use super::routing::{Attempted, Router};
use super::{CallError, lock};
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, GroupId, Rejection};
use crate::api::submit::{RequestId, SubmitError};
use crate::client::ErrorKind;
use crate::client::flow::{ATTEMPT_TIMEOUT, backoff, is_too_late};
use crate::client::retry::{Deadline, Failure};
use crate::clock::now_ns;
use crate::codec::wire::forwarding::Obstacle;
use crate::protocol::message::Response;
use crate::protocol::submissions::{Answer, FENCED, SEALED, SubmitRequest, SubmitResponse, Terms};
use crate::protocol::v1::{RejectionV1, ReplyV1};

/// The estimated size of a state machine's result when none has been observed.
pub(super) const UNKNOWN_ANSWER_BYTES: usize = 64 << 10;

/// Committed entries, each with the state machine's result.
pub(super) struct Answered {
    pub(super) committed: Committed,
    pub(super) answers: Vec<Answer>,
}

pub(super) struct Submission {
    group: GroupId,
    id: RequestId,
    entries: Entries,
    /// The room for an attempt's response.
    reserved_bytes: usize,
    /// Survives the cancellation of an attempt.
    progress: Mutex<Progress>,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// The send time of the first attempt that may have taken effect.
    in_doubt_since_ns: Option<u64>,
    /// The dynamic group that the attempts are for.
    uid: Option<u128>,
    /// The uid is from an earlier call, so its group may have been replaced before this call began.
    is_uid_cached: bool,
    /// Set once a node reports the entries as committed, with their position if known.
    committed: Option<Option<Committed>>,
}

impl Submission {
    /// `answer_bytes` is the expected size of the state machine's result for each entry.
    pub(super) fn new(group: GroupId, id: RequestId, entries: Entries, answer_bytes: usize) -> Self {
        let reserved_bytes = entries.len() * answer_bytes;
        Self { group, id, entries, reserved_bytes, progress: Mutex::default() }
    }

    /// Retries until `deadline`. May be called again after an error, with a later deadline.
    pub(super) async fn run(&self, router: &Router, deadline: Deadline) -> Result<(Answered, Connection), CallError> {
        let attempt = |connection| self.attempt(router, connection, deadline);
        let outcome = router.call(self.group, Purpose::Submissions, deadline, attempt).await;
        outcome.map_err(|error| match *lock(&self.progress) {
            Progress { committed: Some(committed), .. } => CallError::answer_lost(committed),
            // The group reports these only if no attempt with these entries took effect.
            _ if matches!(error.kind(), ErrorKind::IdReused | ErrorKind::Fenced | ErrorKind::Sealed) => error,
            Progress { in_doubt_since_ns: Some(_), .. } => CallError::outcome_unknown(&error),
            Progress { in_doubt_since_ns: None, .. } => error,
        })
    }

    pub(super) fn may_have_taken_effect(&self) -> bool {
        lock(&self.progress).in_doubt_since_ns.is_some()
    }

    /// The uid for an attempt; `None` for a static group, and at a node of release `4b983c3`.
    async fn bind(&self, router: &Router, connection: &Connection) -> Attempted<Option<u128>> {
        let group = self.group;
        if !router.is_dynamic(group) {
            return Ok(None);
        }
        // The terms are known once the connection is open.
        drop(connection.reserve(0, 0).await.map_err(not_connected)?);
        if !connection.terms().map_err(not_connected)?.knows_uids {
            return Ok(None);
        }
        if let Some(uid) = lock(&self.progress).uid {
            return Ok(Some(uid));
        }
        let cached = router.cached_uid(group);
        let uid = match cached {
            Some(uid) => uid,
            None => fetch_uid(connection, group).await.map_err(Failure::transient)?,
        };
        router.cache_uid(group, Some(uid));
        let mut progress = lock(&self.progress);
        (progress.uid, progress.is_uid_cached) = (Some(uid), cached.is_some());
        Ok(Some(uid))
    }

    /// Forgets the uid of a dropped group. Returns whether the submission may look for the group that has the id now.
    fn unbind(&self, router: &Router) -> bool {
        router.cache_uid(self.group, None);
        let mut progress = lock(&self.progress);
        let may_rebind = progress.is_uid_cached && progress.in_doubt_since_ns.is_none();
        progress.uid.take_if(|_| may_rebind).is_some()
    }

    async fn attempt(
        &self,
        router: &Router,
        connection: Connection,
        deadline: Deadline,
    ) -> Attempted<(Answered, Connection)> {
        let (uid, queued) = (self.bind(router, &connection).await?, Instant::now());
        let reservation =
            connection.reserve(self.entries.body_bytes(), self.reserved_bytes).await.map_err(not_connected)?;
        let transit = 2 * connection.window.state().latency;
        let expires_in_transit = self.entries.body_bytes() > SMALL_BYTES && deadline.is_too_close(transit);
        if expires_in_transit || is_too_late(queued.elapsed(), deadline.left()) {
            return Err(CallError::overloaded().into());
        }
        // Read the node's clock before ours, so that a process pause in between can only shorten the wait.
        let Terms { clock_ns, repeat_ns, knows_uids } = connection.terms().map_err(not_connected)?;
        if self.entries.is_large() && !knows_uids {
            return Err(connection.older_release().into());
        }
        let (sent_ns, earlier) = (now_ns(), lock(&self.progress).in_doubt_since_ns);
        let Some(left_ns) = repeat_ns.checked_sub(sent_ns - earlier.unwrap_or(sent_ns)) else {
            let text = "no node has given the outcome within half of `request_id_seconds`";
            return Err(CallError::new(ErrorKind::Unavailable, text).into());
        };
        let wait = deadline
            .left()
            .min(ATTEMPT_TIMEOUT + self.entries.transfer_time().max(transit))
            .min(Duration::from_nanos(left_ns));
        let deadline_ns = clock_ns.saturating_add(wait.as_nanos() as u64);
        let request =
            SubmitRequest::Submit { group: self.group, uid, id: self.id, deadline_ns, entries: self.entries.clone() };

        lock(&self.progress).in_doubt_since_ns = earlier.or(Some(sent_ns));
        let response = connection.send(reservation, request.encode(), wait).await;
        if has_no_effect(&response) {
            lock(&self.progress).in_doubt_since_ns = earlier;
        }
        // If the node waited before failing, the cause may be temporary.
        let has_waited = Duration::from_nanos(now_ns() - sent_ns) > wait / 2;
        let failure = |error| if has_waited { Failure::transient(error) } else { Failure::Final(error) };
        Err(match response.map_err(|lost| Failure::transient(lost.into()))? {
            Response::Submit(SubmitResponse::Executed(committed, answers)) if answers.len() == self.entries.len() => {
                return Ok((Answered { committed, answers }, connection));
            }
            Response::Submit(SubmitResponse::AnswersLost(committed)) => {
                let earlier = lock(&self.progress).committed.replace(committed);
                // A stopping node returns no state machine results, so try a second node.
                let error = CallError::answer_lost(committed);
                if earlier.is_some() { failure(error) } else { Failure::transient(error) }
            }
            Response::Submit(SubmitResponse::NeedsUpgrade(node)) => failure(like(SubmitError::NeedsUpgrade(node))),
            Response::Submit(SubmitResponse::IdReused) => like(SubmitError::IdReused).into(),
            Response::Submit(SubmitResponse::IdOutdated) => like(SubmitError::IdOutdated).into(),
            Response::V1(ReplyV1::Rejected { rejection: RejectionV1::GroupDropped, .. }) if self.unbind(router) => {
                Failure::Transient(CallError::no_group(self.group), Duration::ZERO)
            }
            Response::V1(FENCED) => like(SubmitError::Fenced).into(),
            Response::V1(SEALED) => like(SubmitError::Sealed).into(),
            Response::V1(ReplyV1::Rejected { rejection, .. }) => rejected(self.group, rejection),
            Response::V1(ReplyV1::Unknown) => Failure::transient(CallError::timed_out(self.group)),
            response => Failure::transient(connection.unexpected(&response)),
        })
    }
}

async fn fetch_uid(connection: &Connection, group: GroupId) -> Result<u128, CallError> {
    match connection.query(SubmitRequest::Uid { group }.encode(), 0, Duration::ZERO).await? {
        Response::Submit(SubmitResponse::Uid(uid)) => uid.ok_or_else(|| CallError::no_group(group)),
        response => Err(connection.unexpected(&response)),
    }
}

fn has_no_effect(response: &Result<Response, Lost>) -> bool {
    matches!(
        response,
        Err(Lost::Unsent(_))
            | Ok(Response::V1(ReplyV1::Rejected { .. }) | Response::Submit(SubmitResponse::NeedsUpgrade(_)))
    )
}

fn not_connected(error: CallError) -> Failure<CallError> {
    match error.kind() {
        ErrorKind::Denied | ErrorKind::NeedsUpgrade => Failure::Final(error),
        _ => Failure::transient(error),
    }
}

/// The same kind as at a handle.
fn like(error: SubmitError) -> CallError {
    CallError::new(error.kind(), error)
}

fn rejected(group: GroupId, rejection: RejectionV1) -> Failure<CallError> {
    let unavailable = |reason| Failure::transient(CallError::new(ErrorKind::Unavailable, reason));
    match rejection {
        RejectionV1::Refused => like(Rejection::Refused.into()).into(),
        RejectionV1::TooLarge => CallError::too_large().into(),
        RejectionV1::GroupDropped => like(Rejection::GroupDropped.into()).into(),
        RejectionV1::UnknownGroup => Failure::transient(CallError::no_group(group)),
        RejectionV1::Overloaded { what, retry_after_ms } => {
            let (error, _) = Obstacle::Overloaded(what, retry_after_ms).error_and_delay();
            Failure::Transient(like(error), backoff(retry_after_ms))
        }
        RejectionV1::Stopping => unavailable(Rejection::Stopping.to_string()),
        RejectionV1::NotLeader | RejectionV1::HandleClosed => {
            unavailable(format!("group {group} has no leader that answers"))
        }
    }
}

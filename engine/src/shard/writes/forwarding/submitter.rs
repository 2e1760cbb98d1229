//! One node's submissions to one group, retried until their outcome is known.
//!
//! Plain submissions are deduplicated by a session, and those with request ids by their ids. Each kind has its own
//! machine, because a session needs its batches in order, and requests are independent of each other. Neither machine
//! does I/O: the caller supplies the route to the leader, sends the attempts, and passes in the replies.

use super::requests::submitter::RequestSubmitter;
use super::session_submitter::SessionSubmitter;
use super::submission::Submission;
use crate::api::limits::GROUP_QUEUE_BYTES_MAX;
use crate::api::outcome::{Overload, Rejection};
use crate::api::submit::SubmitError;
use crate::codec::wire::forwarding::Verdict;
use crate::shard::peers::PeerConnection;

/// How to reach a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Route {
    /// `None` if this shard leads.
    pub(super) peer: Option<PeerConnection>,
    pub(super) epoch: u64,
}

/// The lowest leader epoch whose rejection covers all of a submitter's attempts so far.
///
/// Rejected entries are reported as failed, or sent again under other sequence numbers. Both are safe only if no
/// attempt with those entries can still take effect. A leader vouches for the attempts that it has received, and for
/// those of earlier epochs. It knows nothing of an attempt that went to a later leader.
#[derive(Clone, Copy, Default)]
pub(super) struct TrustedEpoch {
    lowest: u64,
}

impl TrustedEpoch {
    #[inline]
    pub(super) fn on_attempt(&mut self, epoch: u64) {
        self.lowest = self.lowest.max(epoch);
    }

    /// An attempt from the old shard may reach its leader after that leader has rejected a newer attempt. So only the
    /// leader of a later epoch is trusted from now on.
    pub(super) fn on_migrated(&mut self) {
        self.lowest += 1;
    }

    /// Whether a rejection from the leader at `route`, the route of the last attempt, is final.
    #[inline]
    pub(super) fn trusts(self, route: Option<Route>) -> bool {
        route.is_some_and(|route| route.epoch == self.lowest)
    }
}

#[allow(clippy::large_enum_variant, reason = "a box would cost each submission a cache miss")]
pub(super) enum Machine {
    Session(SessionSubmitter),
    Requests(RequestSubmitter),
}

pub(crate) struct Submitter {
    /// The group that all submissions are for.
    pub(super) uid: u128,
    /// Its group has migrated or is gone. It takes no new submissions, and is dropped once drained.
    pub(super) is_retired: bool,
    pub(super) machine: Machine,
}

impl Submitter {
    /// A submitter for this kind of submission.
    pub(super) fn new(uid: u128, first: &Submission) -> Self {
        let machine = match first.id {
            None => Machine::Session(SessionSubmitter::default()),
            Some(_) => Machine::Requests(RequestSubmitter::default()),
        };
        Self { uid, is_retired: false, machine }
    }

    pub(super) fn takes(&self, submission: &Submission) -> bool {
        !self.is_retired && matches!(self.machine, Machine::Requests(_)) == submission.id.is_some()
    }

    pub(super) fn session(&mut self) -> Option<&mut SessionSubmitter> {
        if let Machine::Session(session) = &mut self.machine { Some(session) } else { None }
    }

    pub(super) fn requests(&mut self) -> Option<&mut RequestSubmitter> {
        if let Machine::Requests(requests) = &mut self.machine { Some(requests) } else { None }
    }

    /// The memory of its submissions.
    pub(super) fn bytes(&self) -> usize {
        match &self.machine {
            Machine::Session(session) => session.bytes(),
            Machine::Requests(requests) => requests.bytes(),
        }
    }

    pub(super) fn bytes_max(&self) -> usize {
        match &self.machine {
            Machine::Session(session) => session.bytes_max(),
            Machine::Requests(_) => GROUP_QUEUE_BYTES_MAX,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.bytes() == 0
    }

    /// Whether it has submissions, or a session that later ones can use.
    pub(super) fn is_needed(&self) -> bool {
        let has_session = matches!(&self.machine, Machine::Session(session) if session.has_or_awaits_session());
        !self.is_idle() || has_session && !self.is_retired
    }

    /// For prefetching: the bytes of the oldest queued submission.
    pub(super) fn queued_entries(&self) -> Option<&[u8]> {
        if let Machine::Session(session) = &self.machine { session.queued_entries() } else { None }
    }

    /// `idle_ns` is the time after which an unused session may have expired.
    #[inline]
    pub(super) fn push(&mut self, submission: Submission, now_ns: u64, idle_ns: u64) {
        match &mut self.machine {
            Machine::Session(session) => session.push(submission, now_ns, idle_ns),
            Machine::Requests(requests) => requests.push(submission, now_ns),
        }
    }

    /// Called after the group migrated. Attempts from the old shard may still arrive, even after newer ones.
    pub(super) fn on_migrated(&mut self) {
        self.is_retired = true;
        match &mut self.machine {
            Machine::Session(session) => session.on_migrated(),
            Machine::Requests(requests) => requests.on_migrated(),
        }
    }

    /// Records that no leader is reachable.
    pub(super) fn on_no_leader(&mut self) {
        self.on_no_route(Rejection::NotLeader { leader: None });
    }

    /// Records that no leader is reachable, while this replica lacks the state to lead.
    pub(super) fn on_stranded(&mut self) {
        self.on_no_route(Overload::Machine.rejection());
    }

    fn on_no_route(&mut self, reason: Rejection) {
        match &mut self.machine {
            Machine::Session(session) => session.on_no_route(reason.into()),
            Machine::Requests(requests) => requests.on_no_route(reason.into()),
        }
    }

    /// Handles the leader's verdict on a whole attempt.
    pub(super) fn on_verdict(&mut self, attempt: u64, verdict: &Verdict, now_ns: u64) {
        if let Some(session) = self.session() {
            session.on_verdict(attempt, verdict, now_ns);
        }
    }

    /// Fails the submissions that have timed out.
    pub(super) fn expire(&mut self, now_ns: u64) {
        match &mut self.machine {
            Machine::Session(session) => session.expire(now_ns),
            Machine::Requests(requests) => requests.expire(now_ns),
        }
    }

    /// Rejects the submissions that cannot take effect without another attempt. No submission may follow.
    pub(super) fn give_up(&mut self, error: SubmitError) {
        match &mut self.machine {
            Machine::Session(session) => session.give_up(error),
            Machine::Requests(requests) => requests.fail_unsent(error),
        }
    }

    /// Fails all submissions, queued and in flight.
    pub(super) fn fail_all(&mut self, error: SubmitError) {
        match &mut self.machine {
            Machine::Session(session) => session.fail_all(error),
            Machine::Requests(requests) => requests.fail_all(error),
        }
        assert!(self.is_idle());
    }
}

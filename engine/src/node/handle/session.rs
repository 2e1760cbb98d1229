//! The client side of a session: assigns sequence numbers, so that proposals can be retried safely on any node.
//!
//! Batches are buffered for retries until they are known to be committed. The limit is [`POSITIONS_MAX`], the number of
//! positions that a group caches for responding to retries.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Handle, Pending, answered, refused};
use crate::api::batch::Entries;
use crate::api::limits::POSITIONS_MAX;
use crate::api::outcome::{Committed, GroupId, Outcome, Overload, ProposeError, Rejection};
use crate::api::shard_map::Target;
use crate::clock::now_ns;
use crate::shard::request::ShardRequest;
use crate::shard::writes::batches::{ProposalReply, WriteRequest};
use crate::shard::writes::sessions::SessionRequest;
use crate::state::kind::{KindFields, is_session};
use crate::state::sessions::NUMBER_MAX;
use crate::state::sessions::ids::{SequenceNumber, SessionId};

/// A client session with a group, in which each batch takes effect once, however often it is proposed; see
/// [`Handle::open_session`].
///
/// Batches commit in proposal order or not at all. Several may be in flight. If one fails, so do the later ones, and
/// [`Session::retry`] proposes them all again, through another node's handle if necessary ([`Session::attach`]).
///
/// A permanently rejected batch ([`Rejection::Refused`], [`Rejection::TooLarge`]) would fail again, and block all later
/// ones. If it is the newest batch and no attempt can have taken effect, the session discards it and reuses its
/// sequence numbers. If later batches were proposed, [`Session::take_back`] returns them all. If an attempt may have
/// taken effect, close the session, check the log, and open a new session.
///
/// ```no_run
/// # fn pay(leader: synod::Handle) -> Result<(), synod::Error> {
/// let mut session = leader.open_session(1).wait()?;
/// let mut outcome = session.propose(synod::Entries::one(b"pay 5")?).wait();
/// while outcome == Err(synod::error::ProposeError::Unknown) {
///     outcome = session.retry().remove(0).wait();
/// }
/// # Ok(())
/// # }
/// ```
pub struct Session {
    handle: Handle,
    group: GroupId,
    id: u64,
    unacked: Arc<Mutex<Unacked>>,
}

/// Batches that are not known to be committed.
#[derive(Debug)]
struct Unacked {
    next: u64,
    /// The session was resumed, so its sequence numbers may already have been used.
    resumed: bool,
    batches: VecDeque<Buffered>,
}

#[derive(Debug)]
struct Buffered {
    /// The sequence number of the first entry.
    sequence: u64,
    entries: Entries,
    /// The number of attempts that are in flight or had an unknown outcome.
    open: usize,
}

impl Unacked {
    /// Records the outcome of an attempt to propose a batch.
    fn on_outcome(&mut self, sequence: u64, outcome: &Outcome) {
        let Some(at) = self.batches.iter().position(|batch| batch.sequence == sequence) else { return };
        match outcome {
            Ok(_) | Err(ProposeError::Duplicate) => drop(self.batches.remove(at)),
            Err(ProposeError::Unknown) => {}
            Err(error) => {
                self.batches[at].open -= 1;
                let permanent = matches!(error, ProposeError::Rejected(Rejection::Refused | Rejection::TooLarge));
                let had_no_effect = self.batches[at].open == 0;
                let is_newest = at + 1 == self.batches.len();
                if permanent && had_no_effect && is_newest {
                    self.batches.pop_back();
                    self.next = sequence;
                }
            }
        }
    }

    /// Removes and returns all batches, unless one may have taken effect.
    fn take_back(&mut self) -> Option<Vec<Entries>> {
        if self.batches.iter().any(|batch| batch.open > 0) {
            return None;
        }
        self.next = self.batches.front().map_or(self.next, |first| first.sequence);
        Some(self.batches.drain(..).map(|batch| batch.entries).collect())
    }
}

impl Session {
    /// Resumes a session that this process or another one opened. `next_sequence` is one more than the number of
    /// entries committed in it. If you are not sure, start at the first entry that may be uncommitted, and propose the
    /// same entries in the same batches as before. For that reason, a permanently rejected batch keeps its sequence
    /// numbers here; if you know that it never took effect, resume the session again at its first entry.
    ///
    /// With an invalid id or sequence number, proposals fail as in [`Handle::propose_in_session`].
    pub fn resume(handle: Handle, group: GroupId, id: u64, next_sequence: u64) -> Self {
        Self::new(handle, group, id, Unacked { next: next_sequence, resumed: true, batches: VecDeque::new() })
    }

    fn new(handle: Handle, group: GroupId, id: u64, unacked: Unacked) -> Self {
        Self { handle, group, id, unacked: Arc::new(Mutex::new(unacked)) }
    }

    /// The session's id, which its group never reuses.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The session's group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The sequence number of the next entry, starting at 1.
    pub fn next_sequence(&self) -> u64 {
        self.unacked().next
    }

    /// The number of batches not known to be committed: in flight, or waiting for [`Session::retry`].
    #[doc(alias = "unacknowledged_batches")]
    pub fn unsettled_batches(&self) -> usize {
        self.unacked().batches.len()
    }

    /// Sends further proposals to another node, for instance after a leader change.
    pub fn attach(&mut self, handle: Handle) {
        self.handle = handle;
    }

    /// Proposes entries, to be committed after all earlier ones. Unless the outcome is `Ok` or
    /// [`ProposeError::Duplicate`], the batch stays buffered for [`Session::retry`]. The exceptions are a batch
    /// rejected as overloaded because eight are already buffered and, in most cases, a permanently rejected one (see
    /// [`Session`]).
    pub fn propose(&mut self, entries: Entries) -> Pending<Outcome> {
        if entries.is_empty() {
            return refused(Rejection::TooLarge);
        }
        let mut unacked = self.unacked();
        if unacked.batches.len() == POSITIONS_MAX {
            return refused(Overload::Session.rejection());
        }
        let sequence = unacked.next;
        if let Err(error) = check_numbers(self.id, sequence) {
            return answered(Err(error));
        }
        let next = sequence.checked_add(entries.len() as u64).filter(|next| *next <= NUMBER_MAX);
        let Some(next) = next else { return answered(Err(ProposeError::OutOfSession)) };
        unacked.next = next;
        // In a resumed session, an earlier attempt with these sequence numbers may have taken effect. That attempt stays
        // open, so the numbers are never reused for other entries.
        let open = if unacked.resumed { 2 } else { 1 };
        unacked.batches.push_back(Buffered { sequence, entries: entries.clone(), open });
        drop(unacked);
        self.send(sequence, entries)
    }

    /// Retries, in order, all batches that are not known to be committed. A batch that is already committed gets its
    /// original position, and does not take effect again.
    pub fn retry(&mut self) -> Vec<Pending<Outcome>> {
        let again = |batch: &mut Buffered| {
            // Counting the attempt as in flight prevents reuse of the batch's sequence numbers.
            batch.open += 1;
            (batch.sequence, batch.entries.clone())
        };
        let batches: Vec<_> = self.unacked().batches.iter_mut().map(again).collect();
        batches.into_iter().map(|(sequence, entries)| self.send(sequence, entries)).collect()
    }

    /// Withdraws all batches that are not known to be committed, returns them in order, and frees their sequence
    /// numbers. Use it when a batch is permanently rejected and later ones were proposed; then propose again those that
    /// you still want. Returns `None` and withdraws nothing while any batch may have taken effect or still may:
    /// [`Session::retry`] resolves that.
    pub fn take_back(&mut self) -> Option<Vec<Entries>> {
        self.unacked().take_back()
    }

    /// Ends the session. Batches still in flight may be committed before that, or never.
    pub fn close(self) -> Pending<Result<(), ProposeError>> {
        self.handle.session_request(self.group, SessionRequest::Close(SessionId(self.id)), |_| ())
    }

    /// Proposes a batch. The caller has already counted this attempt as in flight.
    fn send(&self, sequence: u64, entries: Entries) -> Pending<Outcome> {
        self.try_send(sequence, entries).unwrap_or_else(|rejection| {
            self.unacked().on_outcome(sequence, &Err(rejection.into()));
            refused(rejection)
        })
    }

    fn try_send(&self, sequence: u64, entries: Entries) -> Result<Pending<Outcome>, Rejection> {
        let permit = self.handle.large.admit(&entries)?;
        let unacked = Arc::clone(&self.unacked);
        let kind_fields = Some(KindFields::in_session(SessionId(self.id), SequenceNumber(sequence)));
        self.handle.request(Target::Group(self.group), Err(ProposeError::Unknown), |reply| {
            let reply = ProposalReply::Callback(Box::new(move |outcome: Outcome| {
                lock(&unacked).on_outcome(sequence, &outcome);
                reply(outcome);
            }));
            ShardRequest::Write(WriteRequest::Propose {
                entries,
                kind_fields,
                handle: None,
                submitted_ns: now_ns(),
                permit,
                reply,
            })
        })
    }

    fn unacked(&self) -> MutexGuard<'_, Unacked> {
        lock(&self.unacked)
    }
}

/// Validates a session id and sequence number, which may come from untrusted clients. Reserved ids would encode
/// commands.
pub(super) fn check_numbers(session: u64, sequence: u64) -> Result<(), ProposeError> {
    if !is_session(session) {
        return Err(ProposeError::SessionExpired);
    }
    if sequence == 0 {
        return Err(ProposeError::OutOfSession);
    }
    Ok(())
}

/// Each change is a single step, so a thread that panics leaves the batches consistent.
fn lock(unacked: &Mutex<Unacked>) -> MutexGuard<'_, Unacked> {
    unacked.lock().unwrap_or_else(PoisonError::into_inner)
}

/// # Sessions
impl Handle {
    /// Opens a session in a group that this node leads, through a log entry. After [`ProposeError::Unknown`], open
    /// another one: an unused session expires.
    pub fn open_session(&self, group: GroupId) -> Pending<Result<Session, ProposeError>> {
        let handle = self.clone();
        self.session_request(group, SessionRequest::Open, move |opened| {
            let unacked = Unacked { next: 1, resumed: false, batches: VecDeque::new() };
            Session::new(handle, group, opened.slot, unacked)
        })
    }

    pub(super) fn session_request<T: Send + 'static>(
        &self,
        group: GroupId,
        request: SessionRequest,
        done: impl FnOnce(Committed) -> T + Send + 'static,
    ) -> Pending<Result<T, ProposeError>> {
        self.request_or_reject(Target::Group(group), ProposeError::Unknown, |reply| {
            let reply = ProposalReply::Callback(Box::new(|outcome| reply(outcome.map(done))));
            ShardRequest::Write(WriteRequest::Session { request, submitted_ns: now_ns(), reply })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFUSED: Outcome = Err(ProposeError::Rejected(Rejection::Refused));

    /// Batches of one entry, each with an attempt in flight.
    fn in_flight(batches: u64) -> Unacked {
        let buffered = |sequence| Buffered { sequence, entries: Entries::one(b"entry").unwrap(), open: 1 };
        Unacked { next: batches + 1, resumed: false, batches: (1..=batches).map(buffered).collect() }
    }

    #[test]
    fn the_newest_batch_gives_its_number_back_when_it_is_refused_for_good() {
        let mut unacked = in_flight(2);
        unacked.on_outcome(2, &Err(ProposeError::Rejected(Rejection::Stopping)));
        assert_eq!((unacked.next, unacked.batches.len()), (3, 2), "another try may go well");
        unacked.batches[1].open = 2;
        unacked.on_outcome(2, &REFUSED);
        assert_eq!(unacked.next, 3, "another attempt is in flight");
        unacked.on_outcome(2, &REFUSED);
        assert_eq!((unacked.next, unacked.batches.len()), (2, 1));
    }

    #[test]
    fn what_may_have_taken_effect_keeps_its_number() {
        let mut unacked = in_flight(1);
        unacked.on_outcome(1, &Err(ProposeError::Unknown));
        unacked.batches[0].open += 1;
        unacked.on_outcome(1, &REFUSED);
        assert_eq!((unacked.next, unacked.batches.len()), (2, 1));
        assert!(unacked.take_back().is_none());
    }

    #[test]
    fn batches_behind_a_refused_one_are_taken_back_with_it() {
        let mut unacked = in_flight(4);
        unacked.on_outcome(1, &Err(ProposeError::Duplicate));
        unacked.on_outcome(2, &REFUSED);
        unacked.on_outcome(3, &Err(ProposeError::OutOfSession));
        assert!(unacked.take_back().is_none(), "one is in flight");
        unacked.on_outcome(4, &Err(ProposeError::OutOfSession));
        assert_eq!(unacked.take_back().map(|batches| batches.len()), Some(3));
        assert_eq!((unacked.next, unacked.batches.len()), (2, 0));
    }
}

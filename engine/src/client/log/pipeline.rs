//! A writer without I/O: batches its entries, and resends them until their outcomes are known.
//!
//! The driver passes in the outcomes in the order of the calls.
//!
//! Invariants:
//! - An entry that was sent keeps its sequence number or index, even if its batch is split.
//! - A batch takes effect only after all earlier ones. So once a batch cannot take effect, no later one can.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::commit::Commit;
use super::merged::MergedCalls;
use crate::api::batch::Entries;
use crate::api::limits::POSITIONS_MAX;
use crate::api::log::{Bounds, LogError};
use crate::client::flow::ordered::{Ordered, Sent};
use crate::client::flow::{ATTEMPT_TIMEOUT, BATCHES_MAX, backoff};
use crate::client::milliseconds;
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation, Stamp};
use crate::state::sessions::ids::{SequenceNumber, SessionId};

/// The memory of a batch besides its entries, roughly.
const BATCH_OVERHEAD_BYTES: usize = 256;
/// With the count in the batch's body.
const EMPTY_BATCH_BYTES: usize = BATCH_OVERHEAD_BYTES + 4;
/// After the commit of this many entries, their caller is probably about to append as many again. The next batch then
/// lingers until it is full or awaited: sending its first entry alone would double the number of syncs.
const BURST_ENTRIES: usize = 64;
const LINGER_NS: u64 = 1_000_000;
/// An idle writer keeps the buffers of its last batch for this long.
const SPARE_NS: u64 = 20_000_000;

/// Why an attempt has to be repeated, and after how long.
pub(super) fn obstacle_and_pause(outcome: LogOutcome) -> (LogError, Duration) {
    let (reason, after_ms) = match outcome {
        LogOutcome::Retry { reason, after_ms } => (reason, after_ms),
        LogOutcome::NotLeader(_) => ("the group has no reachable leader".into(), 0),
        _ => ("the group's leader has not responded".into(), 0),
    };
    (LogError::Unavailable(reason), backoff(after_ms))
}

/// The obstacle of an attempt that got no response.
pub(super) fn no_response() -> LogError {
    let (obstacle, _) = obstacle_and_pause(LogOutcome::Unknown);
    obstacle
}

/// The entries of one call.
#[derive(Clone, Copy)]
pub(crate) enum Appendage<'a> {
    One(&'a [u8]),
    Batch(&'a Entries),
}

impl Appendage<'_> {
    pub(super) fn bytes(self) -> usize {
        match self {
            Self::One(entry) => 4 + entry.len(),
            Self::Batch(batch) => batch.body_bytes() - 4,
        }
    }
}

pub(crate) struct Pipeline {
    opened_at: Bounds,
    /// [`SessionId::NONE`] for an exclusive writer.
    session: SessionId,
    timeout_ns: u64,
    pub(super) expires_attempts: bool,
    flow: Ordered<MergedCalls>,
    bytes: usize,
    /// The numbers of entries that were appended, and committed.
    appended: u64,
    committed: u64,
    /// A lower bound on the log's next index.
    next_index: u64,
    linger_until_ns: u64,
    /// The buffers of a committed batch, for the next one.
    spare: Option<Entries>,
    /// Why the last attempt has failed.
    obstacle: Option<LogError>,
    failure: Option<LogError>,
    /// Set if the writer has ended without learning its last batches' outcomes.
    doubt: Option<LogError>,
    wakers: Vec<Waker>,
}

impl Pipeline {
    pub(crate) fn new(opened_at: Bounds, session: u64, timeout: Duration) -> Self {
        // A session remembers the indexes of only a few batches for retries.
        let batches_max = if session == 0 { BATCHES_MAX } else { POSITIONS_MAX };
        Self {
            opened_at,
            session: SessionId(session),
            timeout_ns: u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX),
            expires_attempts: true,
            flow: Ordered::new(batches_max),
            bytes: 0,
            appended: 0,
            committed: 0,
            next_index: opened_at.next_index,
            linger_until_ns: 0,
            spare: None,
            obstacle: None,
            failure: None,
            doubt: None,
            wakers: Vec::new(),
        }
    }

    /// For a caller that needs no indexes.
    pub(super) fn with_full_window(self) -> Self {
        Self { flow: Ordered::new(BATCHES_MAX), ..self }
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn with_batch_bytes(mut self, merged_bytes_max: usize) -> Self {
        self.flow.merged_bytes_max = merged_bytes_max;
        self
    }

    /// The memory of the uncommitted entries.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn failure(&self) -> Option<&LogError> {
        self.failure.as_ref()
    }

    /// Like [`Self::failure`], but an unknown outcome while an append may still take effect.
    pub(super) fn flush_failure(&self) -> Option<LogError> {
        let failure = self.failure.as_ref()?;
        self.doubt.clone().or_else(|| self.doubt_after(failure)).or_else(|| Some(failure.clone()))
    }

    fn doubt_after(&self, error: &LogError) -> Option<LogError> {
        let is_in_doubt = self.flow.batches.front().is_some_and(|oldest| oldest.open_attempts > 0);
        is_in_doubt.then(|| LogError::OutcomeUnknown(error.to_string()))
    }

    /// Once no append is outstanding: how many of them are in the log.
    pub(crate) fn settled(&self) -> Option<Result<u64, LogError>> {
        if !self.flow.is_empty() {
            return None;
        }
        match &self.doubt {
            Some(doubt) => Some(Err(doubt.clone())),
            None => Some(Ok(self.committed)),
        }
    }

    /// If this is false, the driver must drop the outcomes that it still awaits.
    pub(crate) fn awaits_outcomes(&self) -> bool {
        self.flow.in_flight() > 0
    }

    /// The tasks whose commits have resolved.
    pub(crate) fn take_wakers(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.wakers)
    }

    /// The call that frees a shared writer's session.
    pub(super) fn closing_call(&self) -> Option<LogCall> {
        if self.session == SessionId::NONE {
            return None;
        }
        Some(self.call(Operation::CloseSession(self.session), ATTEMPT_TIMEOUT))
    }

    fn call(&self, operation: Operation, wait: Duration) -> LogCall {
        LogCall { uid: Some(self.opened_at.uid), wait_ms: milliseconds(wait), operation }
    }

    /// Queues entries within one batch. Also returns whether a call may have become due earlier.
    pub(crate) fn append(&mut self, expected: Option<u64>, new: Appendage<'_>) -> Result<(Commit, bool), LogError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let writer_epoch = self.opened_at.writer_epoch;
        let index = self.opened_at.next_index + self.appended;
        let stamp = match (self.session, expected) {
            (SessionId::NONE, Some(expected)) if expected != index => {
                return Err(LogError::UnexpectedIndex { expected });
            }
            (SessionId::NONE, _) => Stamp::Exclusive { writer_epoch, index },
            (session, None) => Stamp::Session { session, sequence: SequenceNumber::FIRST.plus(self.appended) },
            (session, Some(index)) => Stamp::Conditional { session, index },
        };
        let joins = self.flow.open_batch(new.bytes()).is_some_and(|(open, calls)| calls.admits(stamp, open.len()));
        if !joins {
            let calls = MergedCalls::new(stamp, SequenceNumber::FIRST.plus(self.appended));
            self.flow.queued.push_back((self.spare.take().unwrap_or_default(), calls));
            self.bytes += EMPTY_BATCH_BYTES;
        }
        let (entries, calls) = self.flow.queued.back_mut().expect("a batch is open");
        let position = entries.len();
        match new {
            Appendage::One(entry) => entries.append_one(entry),
            Appendage::Batch(batch) => entries.append(batch),
        }
        calls.add(stamp, position..entries.len());
        self.bytes += new.bytes();
        self.appended += (entries.len() - position) as u64;
        Ok((calls.receipt().commit(position), !joins))
    }

    pub(super) fn lingers(&self) -> bool {
        self.linger_until_ns > 0 && !self.flow.queued.is_empty()
    }

    /// Ends the next batch's lingering if a task waits for it, or for the writer. Otherwise such a task wakes `driver`.
    pub(super) fn hurry(&mut self, owner_waits: bool, driver: &Waker) {
        if !self.lingers() {
            return;
        }
        if owner_waits || self.flow.queued.front().is_some_and(|(_, next)| next.receipt().is_awaited(driver)) {
            self.linger_until_ns = 0;
        }
    }

    /// When the next call is due; `None` if it waits for an outcome or an append.
    fn call_due_ns(&self) -> Option<u64> {
        // A conditional batch has no sequence number, so it must not overtake a lost batch.
        let due_ns = self.flow.due_ns(|_, calls| calls.condition().is_some())?;
        let may_linger = self.flow.batches.is_empty() && !self.flow.has_full_batch();
        Some(if may_linger { self.linger_until_ns } else { due_ns })
    }

    pub(crate) fn next_call(&mut self, now_ns: u64) -> Option<(LogCall, Arc<Entries>)> {
        if now_ns < self.call_due_ns()? {
            return None;
        }
        // The group would take a batch that names a committed index for a retry of an earlier batch.
        if self.flow.batches.is_empty()
            && let Some((_, calls)) = self.flow.queued.front()
            && let Some(expected) = calls.condition()
            && expected < self.next_index
        {
            self.fail(LogError::UnexpectedIndex { expected });
            return None;
        }
        let batch = self.flow.begin_attempt(now_ns);
        let stamp = batch.tag.stamp();
        let entries = Arc::clone(&batch.entries);
        Some((self.call(Operation::Append(stamp), ATTEMPT_TIMEOUT + entries.transfer_time()), entries))
    }

    /// Handles the outcome of the oldest call in flight.
    pub(crate) fn on_outcome(&mut self, outcome: LogOutcome, now_ns: u64) {
        assert!(self.awaits_outcomes(), "each outcome has its call");
        self.flow.batches[0].open_attempts = outcome.attempts_in_doubt(self.flow.batches[0].open_attempts);
        match outcome {
            LogOutcome::Done(first_index) => self.on_committed(first_index, now_ns),
            LogOutcome::Rejected(error @ (LogError::TooLarge | LogError::Refused)) => self.split_or_fail(error, now_ns),
            LogOutcome::Failed(error) | LogOutcome::Rejected(error) => self.fail(error),
            outcome => {
                let (obstacle, pause) = obstacle_and_pause(outcome);
                self.obstacle = Some(obstacle);
                self.flow.go_back(pause, now_ns);
            }
        }
    }

    /// Handles an error of the oldest batch that may not concern all of its calls.
    fn split_or_fail(&mut self, error: LogError, now_ns: u64) {
        let Sent { entries, tag: calls, open_attempts, .. } = &self.flow.batches[0];
        // The group recognizes the retry of a conditional batch by its first index, which the second part lacks.
        let must_stay_whole = calls.condition().is_some() && *open_attempts > 0;
        let position = match calls.middle(entries.len()) {
            Some(position) if !must_stay_whole => position,
            _ => return self.fail(error),
        };
        if error == LogError::TooLarge {
            self.flow.on_too_large();
        }
        self.flow.split_oldest(position, |calls| calls.split_off(position, &mut self.wakers), now_ns);
        self.bytes += EMPTY_BATCH_BYTES;
    }

    fn on_committed(&mut self, first_index: u64, now_ns: u64) {
        let Sent { entries, tag: calls, .. } = self.flow.on_committed(now_ns);
        self.obstacle = None;
        self.bytes -= BATCH_OVERHEAD_BYTES + entries.body_bytes();
        self.committed += entries.len() as u64;
        self.next_index = self.next_index.max(first_index).saturating_add(entries.len() as u64);
        let outcome = if first_index > 0 { Ok(first_index) } else { Err(LogError::IndexLost) };
        calls.receipt().resolve(outcome, &mut self.wakers);
        self.linger_until_ns = if entries.len() >= BURST_ENTRIES { now_ns + LINGER_NS } else { 0 };
        self.spare = Arc::into_inner(entries).filter(|entries| entries.len() >= BURST_ENTRIES);
        if let Some(spare) = &mut self.spare {
            spare.clear();
        }
    }

    /// Time behind other callers' entries causes neither a resend nor a timeout.
    pub(super) fn on_backpressure(&mut self, waited_ns: u64, now_ns: u64) {
        self.flow.extend_timeouts(waited_ns, now_ns);
    }

    fn attempt_deadline_ns(&self) -> Option<u64> {
        if self.expires_attempts { self.flow.attempt_deadline_ns(ATTEMPT_TIMEOUT) } else { None }
    }

    fn deadline_ns(&self) -> Option<u64> {
        if self.failure.is_some() || self.flow.batches.is_empty() {
            return None;
        }
        Some(self.flow.progress_ns().saturating_add(self.timeout_ns))
    }

    /// When to call [`Self::expire`] and [`Self::next_call`] again, at the latest.
    pub(crate) fn next_wake_ns(&self) -> Option<u64> {
        let spare_ns = self.spare.as_ref().map(|_| self.linger_until_ns + SPARE_NS);
        [spare_ns, self.call_due_ns(), self.attempt_deadline_ns(), self.deadline_ns()].into_iter().flatten().min()
    }

    /// Handles timeouts. After the writer's own, batches in doubt are still resent, so that their outcomes become known.
    pub(crate) fn expire(&mut self, now_ns: u64) {
        if self.spare.is_some() && self.linger_until_ns + SPARE_NS <= now_ns {
            self.spare = None;
        }
        if self.attempt_deadline_ns().is_some_and(|deadline_ns| deadline_ns <= now_ns) {
            self.on_outcome(LogOutcome::Unknown, now_ns);
        }
        if self.deadline_ns().is_some_and(|deadline_ns| deadline_ns <= now_ns) {
            let obstacle = self.obstacle.clone().unwrap_or_else(no_response);
            if self.stop(obstacle.clone()).is_none() {
                self.fail(obstacle);
            }
        }
    }

    /// Rejects further appends, and resolves all commits. Returns the error of the batches that may still take effect.
    fn stop(&mut self, error: LogError) -> Option<LogError> {
        let doubt = self.doubt_after(&error);
        for Sent { tag: calls, .. } in &self.flow.batches {
            calls.receipt().resolve(Err(doubt.as_ref().unwrap_or(&error).clone()), &mut self.wakers);
        }
        for (entries, calls) in self.flow.queued.drain(..) {
            self.bytes -= BATCH_OVERHEAD_BYTES + entries.body_bytes();
            calls.receipt().resolve(Err(error.clone()), &mut self.wakers);
        }
        self.failure = Some(error);
        doubt
    }

    /// Ends the writer.
    pub(super) fn fail(&mut self, error: LogError) {
        self.doubt = self.stop(error).or(self.doubt.take());
        self.flow = Ordered::new(POSITIONS_MAX);
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::client::flow::MERGED_BYTES_MAX;

    /// A pipeline that has committed one batch at time 0, and the commit of one more entry.
    fn after_batch(entries: usize) -> (Pipeline, Commit) {
        let bounds = Bounds { first_index: 1, next_index: 1, writer_epoch: 1, is_sealed: false, uid: 0 };
        let mut pipeline = Pipeline::new(bounds, 0, Duration::MAX);
        (0..entries).for_each(|_| drop(pipeline.append(None, Appendage::One(b"entry")).unwrap()));
        assert_eq!(pipeline.next_call(0).unwrap().1.len(), entries);
        pipeline.on_outcome(LogOutcome::Done(1), 0);
        let (commit, _) = pipeline.append(None, Appendage::One(b"next")).unwrap();
        pipeline.hurry(false, Waker::noop());
        (pipeline, commit)
    }

    fn shared() -> Pipeline {
        let bounds = Bounds { first_index: 1, next_index: 1, writer_epoch: 0, is_sealed: false, uid: 0 };
        Pipeline::new(bounds, 9, Duration::MAX)
    }

    /// Responds to the next call, and returns its stamp and its number of entries.
    fn respond(pipeline: &mut Pipeline, outcome: LogOutcome) -> (Stamp, usize) {
        let now_ns = pipeline.call_due_ns().unwrap();
        let (call, entries) = pipeline.next_call(now_ns).unwrap();
        pipeline.on_outcome(outcome, now_ns);
        let Operation::Append(stamp) = call.operation else { panic!("{call:?}") };
        (stamp, entries.len())
    }

    const TOO_LARGE: LogOutcome = LogOutcome::Rejected(LogError::TooLarge);

    #[test]
    fn a_split_keeps_each_call_whole_and_its_condition() {
        let mut pipeline = shared();
        let mut three = Entries::new();
        (0..3).for_each(|_| three.append_one(b"atomic"));
        let one = Appendage::One(b"entry");
        let calls = [(Some(5), one), (Some(6), one), (None, Appendage::Batch(&three)), (None, one)];
        let commits = calls.map(|(expected, new)| pipeline.append(expected, new).unwrap().0);
        let at = |index| Stamp::Conditional { session: SessionId(9), index };
        let numbered = |sequence| Stamp::Session { session: SessionId(9), sequence: SequenceNumber(sequence) };
        for (outcome, expected) in [
            (TOO_LARGE, (at(5), 6)),
            (TOO_LARGE, (at(5), 2)),
            (LogOutcome::Done(5), (at(5), 1)),
            (LogOutcome::Done(6), (at(6), 1)),
            (TOO_LARGE, (numbered(3), 4)),
            (LogOutcome::Done(20), (numbered(3), 3)),
            (TOO_LARGE, (numbered(6), 1)),
        ] {
            assert_eq!(respond(&mut pipeline, outcome), expected);
        }
        assert_eq!(
            commits.map(|commit| commit.now_or_never().unwrap()),
            [Ok(5), Ok(6), Ok(20), Err(LogError::TooLarge)]
        );
        assert_eq!(pipeline.settled(), Some(Ok(5)));
    }

    #[test]
    fn a_conditional_batch_in_doubt_is_not_split() {
        let mut pipeline = shared();
        let [_, second] = [1, 2].map(|index| pipeline.append(Some(index), Appendage::One(b"entry")).unwrap().0);
        respond(&mut pipeline, LogOutcome::Unknown);
        respond(&mut pipeline, TOO_LARGE);
        assert!(matches!(second.now_or_never(), Some(Err(LogError::OutcomeUnknown(_)))));
    }

    #[test]
    fn an_idle_writer_frees_its_buffers() {
        let (mut pipeline, _) = after_batch(1);
        (0..BURST_ENTRIES).for_each(|_| drop(pipeline.append(None, Appendage::One(b"entry"))));
        pipeline.next_call(0).unwrap();
        pipeline.on_outcome(LogOutcome::Done(2), 0);
        pipeline.expire(pipeline.next_wake_ns().unwrap());
        assert!(pipeline.spare.is_none() && pipeline.bytes() == 0 && pipeline.next_wake_ns().is_none());
    }

    #[test]
    fn a_batch_lingers_only_after_a_burst() {
        assert!(after_batch(BURST_ENTRIES - 1).0.next_call(0).is_some());
        let (mut pipeline, _) = after_batch(BURST_ENTRIES);
        assert_eq!(pipeline.next_wake_ns(), Some(LINGER_NS));
        assert!(pipeline.next_call(LINGER_NS - 1).is_none() && pipeline.next_call(LINGER_NS).is_some());
    }

    #[test]
    fn a_batch_that_is_awaited_flushed_or_full_does_not_linger() {
        let [(mut awaited, commit), (mut flushed, _), (mut full, _)] = [BURST_ENTRIES; 3].map(after_batch);
        assert!(commit.now_or_never().is_none());
        awaited.hurry(false, Waker::noop());
        flushed.hurry(true, Waker::noop());
        drop(full.append(None, Appendage::One(&vec![0; MERGED_BYTES_MAX])).unwrap());
        assert_eq!([awaited, flushed, full].map(|mut pipeline| pipeline.next_call(0).is_some()), [true; 3]);
    }
}

//! A writer without I/O: batches its entries, and resends them until their outcomes are known.
//!
//! The driver passes in the outcomes in the order of the calls. After any failure, the oldest batch is sent alone, and
//! then all later ones again (go-back-N).
//!
//! Invariants:
//! - A batch that was sent never changes its entries or its stamp.
//! - A batch takes effect only after all earlier ones. So once a batch cannot take effect, no later one can.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::commit::{Commit, Receipt};
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_BYTES_MAX, LARGE_ENTRY_BYTES_MAX, POSITIONS_MAX, WINDOW_SLOTS};
use crate::api::log::{Bounds, LogError};
use crate::client::depth::Depth;
use crate::client::milliseconds;
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation, Stamp};

/// Appends wait while this many bytes are not committed.
const BUFFER_BYTES: usize = 32 << 20;
/// The memory of a batch besides its entries, roughly.
const BATCH_OVERHEAD_BYTES: usize = 256;
/// Half of a slot's capacity, which leaves room for `before_propose` to enlarge the entries.
const MERGED_BYTES_MAX: usize = BATCH_BYTES_MAX / 2;
/// After the commit of this many entries, their caller is probably about to append as many again. The next batch then
/// lingers until it is full or awaited: sending its first entry alone would double the number of syncs.
const BURST_ENTRIES: usize = 64;
const LINGER_NS: u64 = MS;
/// A batch that is not full waits for those in flight. On a long link, this many are spread over the round trip instead.
const SPREAD_BATCHES_MAX: u64 = 24;
pub(super) const ATTEMPT_TIMEOUT_MS: u32 = 5000;
const MS: u64 = 1_000_000;

/// Why an attempt has to be repeated, and after how long.
pub(super) fn obstacle_and_pause(outcome: LogOutcome) -> (LogError, u64) {
    let (reason, after_ms) = match outcome {
        LogOutcome::Retry { reason, after_ms } => (reason, after_ms),
        LogOutcome::NotLeader(_) => ("the group has no reachable leader".into(), 0),
        _ => ("the group's leader has not responded".into(), 0),
    };
    (LogError::Unavailable(reason), u64::from(after_ms.clamp(20, 1000)) * MS)
}

struct QueuedBatch {
    entries: Entries,
    /// The index that a shared writer's first entry must get.
    expected: Option<u64>,
    receipt: Arc<Receipt>,
}

struct SentBatch {
    entries: Arc<Entries>,
    stamp: Stamp,
    receipt: Arc<Receipt>,
    /// The attempts that may have taken effect, or still may.
    open_attempts: u32,
    /// When the last attempt was sent, and behind how many others.
    sent: (u64, usize),
}

impl SentBatch {
    fn timeout_ms(&self) -> u32 {
        ATTEMPT_TIMEOUT_MS + milliseconds(self.entries.transfer_time())
    }
}

pub(crate) struct Pipeline {
    opened_at: Bounds,
    /// 0 for an exclusive writer.
    session: u64,
    timeout_ns: u64,
    merged_bytes_max: usize,
    queued: VecDeque<QueuedBatch>,
    sent: VecDeque<SentBatch>,
    /// How many of the sent batches await an outcome.
    in_flight: usize,
    depth: Depth,
    bytes: usize,
    /// The numbers of entries that were appended, sent, and committed.
    appended: u64,
    stamped: u64,
    committed: u64,
    /// A lower bound on the log's next index.
    next_index: u64,
    /// The time of the last commit, or of the first call after a pause.
    progress_ns: u64,
    linger_until_ns: u64,
    /// The buffers of a committed batch, for the next one.
    spare: Entries,
    /// After a failed attempt: the reason, and when to resend.
    retry: Option<(LogError, u64)>,
    failure: Option<LogError>,
    /// Set if the writer has ended without learning its last batches' outcomes.
    doubt: Option<LogError>,
    wakers: Vec<Waker>,
}

impl Pipeline {
    pub(crate) fn new(opened_at: Bounds, session: u64, timeout: Duration) -> Self {
        // A session remembers the indexes of only a few batches for retries.
        let batches_max = if session == 0 { 2 * WINDOW_SLOTS as usize } else { POSITIONS_MAX };
        Self {
            opened_at,
            session,
            timeout_ns: u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX),
            merged_bytes_max: MERGED_BYTES_MAX,
            queued: VecDeque::new(),
            sent: VecDeque::new(),
            in_flight: 0,
            depth: Depth::new(POSITIONS_MAX..=batches_max),
            bytes: 0,
            appended: 0,
            stamped: 0,
            committed: 0,
            next_index: opened_at.next_index,
            progress_ns: 0,
            linger_until_ns: 0,
            spare: Entries::new(),
            retry: None,
            failure: None,
            doubt: None,
            wakers: Vec::new(),
        }
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn with_batch_bytes(self, merged_bytes_max: usize) -> Self {
        Self { merged_bytes_max, ..self }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BUFFER_BYTES && self.failure.is_none()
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
        self.sent.front().filter(|oldest| oldest.open_attempts > 0).map(|_| LogError::OutcomeUnknown(error.to_string()))
    }

    /// Once no append is outstanding: how many of them are in the log.
    pub(crate) fn settled(&self) -> Option<Result<u64, LogError>> {
        (self.queued.is_empty() && self.sent.is_empty()).then(|| self.doubt.clone().map_or(Ok(self.committed), Err))
    }

    /// If this is false, the driver must drop the outcomes that it still awaits.
    pub(crate) fn awaits_outcomes(&self) -> bool {
        self.in_flight > 0
    }

    /// The tasks whose commits have resolved.
    pub(crate) fn take_wakers(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.wakers)
    }

    /// The call that frees a shared writer's session.
    pub(super) fn closing_call(&self) -> Option<LogCall> {
        (self.session != 0).then(|| self.call(Operation::CloseSession(self.session), ATTEMPT_TIMEOUT_MS))
    }

    fn call(&self, operation: Operation, wait_ms: u32) -> LogCall {
        LogCall { uid: Some(self.opened_at.uid), wait_ms, operation }
    }

    /// Queues an entry. Also returns whether a call may have become due earlier.
    pub(crate) fn append(&mut self, mut expected: Option<u64>, entry: &[u8]) -> Result<(Commit, bool), LogError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        if entry.len() > LARGE_ENTRY_BYTES_MAX {
            return Err(LogError::TooLarge);
        }
        // Every batch of an exclusive writer names its index anyway.
        if let Some(expected) = expected.take_if(|_| self.session == 0)
            && expected != self.opened_at.next_index + self.appended
        {
            return Err(LogError::UnexpectedIndex { expected });
        }
        let joins = self.queued.back().is_some_and(|last| {
            let follows = expected.is_none()
                || expected == last.expected.and_then(|first| first.checked_add(last.entries.len() as u64));
            follows && last.entries.body_bytes() + 4 + entry.len() <= self.merged_bytes_max
        });
        if !joins {
            self.queued.push_back(QueuedBatch {
                entries: std::mem::take(&mut self.spare),
                expected,
                receipt: Arc::default(),
            });
            self.bytes += BATCH_OVERHEAD_BYTES + 4;
        }
        let QueuedBatch { entries, receipt, .. } = self.queued.back_mut().expect("a batch is open");
        let commit = receipt.commit(entries.len());
        entries.append_one(entry);
        (self.bytes, self.appended) = (self.bytes + 4 + entry.len(), self.appended + 1);
        Ok((commit, !joins))
    }

    pub(super) fn lingers(&self) -> bool {
        self.linger_until_ns > 0 && !self.queued.is_empty()
    }

    /// Ends the next batch's lingering if a task waits for it, or for the writer. Otherwise such a task wakes `driver`.
    pub(super) fn hurry(&mut self, owner_waits: bool, driver: &Waker) {
        if self.lingers() && (owner_waits || self.queued[0].receipt.is_awaited(driver)) {
            self.linger_until_ns = 0;
        }
    }

    fn has_full_batch(&self) -> bool {
        self.queued.len() > 1
            || self.queued.front().is_some_and(|next| next.entries.body_bytes() >= self.merged_bytes_max)
    }

    /// When the next call is due; `None` if it waits for an outcome or an append.
    fn call_due_ns(&self) -> Option<u64> {
        let Some(newest) = self.in_flight.checked_sub(1).map(|last| &self.sent[last]) else {
            let idle_ns = if self.sent.is_empty() && !self.has_full_batch() { self.linger_until_ns } else { 0 };
            return self.settled().is_none().then(|| self.retry.as_ref().map_or(idle_ns, |(_, due_ns)| *due_ns));
        };
        if self.retry.is_some() || self.in_flight >= self.depth.get() || newest.entries.is_large() {
            return None;
        } else if self.in_flight < self.sent.len() {
            return Some(0);
        }
        // A conditional batch has no sequence number, so it must not overtake a lost batch.
        self.queued.front().filter(|next| next.expected.is_none())?;
        if self.has_full_batch() {
            return Some(0);
        }
        let shares = SPREAD_BATCHES_MAX.min(self.depth.get() as u64);
        self.depth.long_base().map(|base| newest.sent.0 + base.as_nanos() as u64 / shares)
    }

    pub(crate) fn next_call(&mut self, now_ns: u64) -> Option<(LogCall, Arc<Entries>)> {
        self.call_due_ns().filter(|due_ns| *due_ns <= now_ns)?;
        if self.in_flight == self.sent.len() {
            // The group would take such a batch for a retry of an earlier one.
            if let Some(expected) = self.queued[0].expected.filter(|index| *index < self.next_index) {
                self.fail(LogError::UnexpectedIndex { expected });
                return None;
            }
            self.stamp_next(now_ns);
        }
        let batch = &mut self.sent[self.in_flight];
        (batch.open_attempts, batch.sent) = (batch.open_attempts + 1, (now_ns, self.in_flight));
        self.in_flight += 1;
        let batch = &self.sent[self.in_flight - 1];
        Some((self.call(Operation::Append(batch.stamp), batch.timeout_ms()), Arc::clone(&batch.entries)))
    }

    fn stamp_next(&mut self, now_ns: u64) {
        let QueuedBatch { entries, expected, receipt } = self.queued.pop_front().expect("a call is due");
        let Bounds { writer_epoch: epoch, next_index, .. } = self.opened_at;
        let stamp = match (self.session, expected) {
            (0, _) => Stamp::Exclusive { epoch, index: next_index + self.stamped },
            (session, None) => Stamp::Session { session, sequence: 1 + self.stamped },
            (session, Some(index)) => Stamp::Conditional { session, index },
        };
        self.stamped += entries.len() as u64;
        if self.sent.is_empty() {
            self.progress_ns = now_ns;
        }
        self.sent.push_back(SentBatch { entries: entries.into(), stamp, receipt, open_attempts: 0, sent: (now_ns, 0) });
    }

    /// Handles the outcome of the oldest call in flight.
    pub(crate) fn on_outcome(&mut self, outcome: LogOutcome, now_ns: u64) {
        assert!(self.awaits_outcomes(), "each outcome has its call");
        self.sent[0].open_attempts = outcome.attempts_in_doubt(self.sent[0].open_attempts);
        match outcome {
            LogOutcome::Done(first_index) => self.on_committed(first_index, now_ns),
            LogOutcome::Failed(error) | LogOutcome::Rejected(error) => self.fail(error),
            outcome => {
                let (obstacle, pause_ns) = obstacle_and_pause(outcome);
                (self.in_flight, self.retry) = (0, Some((obstacle, now_ns + pause_ns)));
            }
        }
    }

    fn on_committed(&mut self, first_index: u64, now_ns: u64) {
        let SentBatch { entries, receipt, open_attempts, sent: (sent_ns, ahead), .. } =
            self.sent.pop_front().expect("it was in flight");
        // The leader responds to a repeated batch without a commit, so that latency would understate the link's.
        if open_attempts == 1 && !entries.is_large() {
            self.depth.on_response(ahead, Duration::from_nanos(now_ns - sent_ns));
        }
        (self.in_flight, self.progress_ns, self.retry) = (self.in_flight - 1, now_ns, None);
        self.bytes -= BATCH_OVERHEAD_BYTES + entries.body_bytes();
        self.committed += entries.len() as u64;
        self.next_index = self.next_index.max(first_index).saturating_add(entries.len() as u64);
        receipt.resolve(Some(first_index).filter(|index| *index > 0).ok_or(LogError::IndexLost), &mut self.wakers);
        self.linger_until_ns = if entries.len() >= BURST_ENTRIES { now_ns + LINGER_NS } else { 0 };
        self.spare = Arc::into_inner(entries).filter(|entries| entries.len() >= BURST_ENTRIES).unwrap_or_default();
        self.spare.clear();
    }

    fn attempt_deadline_ns(&self) -> Option<u64> {
        let oldest = self.sent.front().filter(|_| self.awaits_outcomes())?;
        Some(oldest.sent.0.max(self.progress_ns) + u64::from(oldest.timeout_ms()) * MS)
    }

    fn deadline_ns(&self) -> Option<u64> {
        (self.failure.is_none() && !self.sent.is_empty()).then(|| self.progress_ns.saturating_add(self.timeout_ns))
    }

    /// When to call [`Self::expire`] and [`Self::next_call`] again, at the latest.
    pub(crate) fn next_wake_ns(&self) -> Option<u64> {
        [self.call_due_ns(), self.attempt_deadline_ns(), self.deadline_ns()].into_iter().flatten().min()
    }

    /// Handles timeouts. After the writer's own, batches in doubt are still resent, so that their outcomes become known.
    pub(crate) fn expire(&mut self, now_ns: u64) {
        if self.attempt_deadline_ns().is_some_and(|deadline_ns| deadline_ns <= now_ns) {
            self.on_outcome(LogOutcome::Unknown, now_ns);
        }
        if self.deadline_ns().is_some_and(|deadline_ns| deadline_ns <= now_ns) {
            let (obstacle, _) = self.retry.clone().unwrap_or_else(|| obstacle_and_pause(LogOutcome::Unknown));
            if self.stop(obstacle.clone()).is_none() {
                self.fail(obstacle);
            }
        }
    }

    /// Rejects further appends, and resolves all commits. Returns the error of the batches that may still take effect.
    fn stop(&mut self, error: LogError) -> Option<LogError> {
        let doubt = self.doubt_after(&error);
        for batch in &self.sent {
            batch.receipt.resolve(Err(doubt.as_ref().unwrap_or(&error).clone()), &mut self.wakers);
        }
        self.queued.drain(..).for_each(|batch| batch.receipt.resolve(Err(error.clone()), &mut self.wakers));
        self.failure = Some(error);
        doubt
    }

    /// Ends the writer.
    pub(super) fn fail(&mut self, error: LogError) {
        self.doubt = self.stop(error).or(self.doubt.take());
        self.sent.clear();
        self.in_flight = 0;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// A pipeline that has committed one batch at time 0, and the commit of one more entry.
    fn after_batch(entries: usize) -> (Pipeline, Commit) {
        let bounds = Bounds { first_index: 1, next_index: 1, writer_epoch: 1, is_sealed: false, uid: 0 };
        let mut pipeline = Pipeline::new(bounds, 0, Duration::MAX);
        (0..entries).for_each(|_| drop(pipeline.append(None, b"entry").unwrap()));
        assert_eq!(pipeline.next_call(0).unwrap().1.len(), entries);
        pipeline.on_outcome(LogOutcome::Done(1), 0);
        let (commit, _) = pipeline.append(None, b"next").unwrap();
        pipeline.hurry(false, Waker::noop());
        (pipeline, commit)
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
        drop(full.append(None, &vec![0; MERGED_BYTES_MAX]).unwrap());
        assert_eq!([awaited, flushed, full].map(|mut pipeline| pipeline.next_call(0).is_some()), [true; 3]);
    }
}

//! The uncommitted batches of a writer or an appender, each of which takes effect only after all earlier ones.
//!
//! Outcomes are handled in the order of the batches. After any failure, the oldest batch is sent alone, and then all later
//! ones again (go-back-N).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::{Depth, spacing_ns};
use crate::api::batch::Entries;
use crate::api::limits::POSITIONS_MAX;

pub(crate) struct Sent<T> {
    pub(crate) entries: Arc<Entries>,
    pub(crate) tag: T,
    /// The attempts that may have taken effect, or still may.
    pub(crate) open_attempts: u32,
    /// The batches that were in flight before the last attempt.
    pub(crate) ahead: usize,
    sent_ns: u64,
}

impl<T> Sent<T> {
    pub(crate) fn new(entries: Entries, tag: T, open_attempts: u32) -> Self {
        Self { entries: entries.into(), tag, open_attempts, ahead: 0, sent_ns: 0 }
    }
}

pub(crate) struct Ordered<T> {
    /// Batches may be inserted or removed directly only while none is in flight.
    pub(crate) batches: VecDeque<Sent<T>>,
    in_flight: usize,
    depth: Depth,
    /// When to resend, after a failed attempt.
    retry_ns: Option<u64>,
    /// Since when a commit is awaited, and since when the oldest attempt's outcome.
    progress_ns: u64,
    attempt_ns: u64,
}

impl<T> Ordered<T> {
    pub(crate) fn new(batches_max: usize) -> Self {
        let depth = Depth::new(POSITIONS_MAX..=batches_max);
        Self { batches: VecDeque::new(), in_flight: 0, depth, retry_ns: None, progress_ns: 0, attempt_ns: 0 }
    }

    /// How many batches, from the oldest on, await an outcome.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The next batch to resend.
    pub(crate) fn repeated(&self) -> Option<&Sent<T>> {
        self.batches.get(self.in_flight)
    }

    /// When the next attempt is due; `None` if it waits for an outcome. `is_full` describes the next new batch, if any.
    pub(crate) fn due_ns(&self, is_full: Option<bool>) -> Option<u64> {
        let is_full = self.repeated().is_some() || is_full?;
        let Some(newest) = self.in_flight.checked_sub(1).map(|last| &self.batches[last]) else {
            return self.retry_ns.or(Some(0));
        };
        if self.retry_ns.is_some() || self.in_flight >= self.depth.get() || newest.entries.is_large() {
            return None;
        }
        let spacing_ns = || spacing_ns(self.depth.long_base_ns(), self.in_flight, self.depth.get());
        if is_full { Some(0) } else { Some(newest.sent_ns + spacing_ns()?) }
    }

    pub(crate) fn push(&mut self, entries: Entries, tag: T, now_ns: u64) {
        if self.batches.is_empty() {
            self.progress_ns = now_ns;
        }
        self.batches.push_back(Sent::new(entries, tag, 0));
    }

    pub(crate) fn begin_attempt(&mut self, now_ns: u64) -> &mut Sent<T> {
        let batch = &mut self.batches[self.in_flight];
        (batch.open_attempts, batch.sent_ns, batch.ahead) = (batch.open_attempts + 1, now_ns, self.in_flight);
        if self.in_flight == 0 {
            self.attempt_ns = now_ns;
        }
        self.in_flight += 1;
        batch
    }

    pub(crate) fn on_committed(&mut self, now_ns: u64) -> Sent<T> {
        let batch = self.batches.pop_front().expect("it was in flight");
        // The leader responds to a repeated batch without a commit, so that latency would understate the link's.
        if batch.open_attempts == 1 && !batch.entries.is_large() {
            self.depth.on_response(batch.ahead, Duration::from_nanos(now_ns - batch.sent_ns));
        }
        (self.in_flight, self.retry_ns, self.progress_ns, self.attempt_ns) = (self.in_flight - 1, None, now_ns, now_ns);
        batch
    }

    /// Gives up on the outcomes of all attempts in flight.
    pub(crate) fn go_back(&mut self, pause: Duration, now_ns: u64) {
        (self.in_flight, self.retry_ns) = (0, Some(now_ns + pause.as_nanos() as u64));
    }

    /// Extends the timeouts, at most to their full length.
    pub(crate) fn extend_timeouts(&mut self, by_ns: u64, now_ns: u64) {
        [self.progress_ns, self.attempt_ns] = [self.progress_ns, self.attempt_ns].map(|ns| (ns + by_ns).min(now_ns));
    }

    pub(crate) fn progress_ns(&self) -> u64 {
        self.progress_ns
    }

    /// When the oldest attempt counts as lost.
    pub(crate) fn attempt_deadline_ns(&self, timeout: Duration) -> Option<u64> {
        let oldest = self.batches.front().filter(|_| self.in_flight > 0)?;
        Some(self.attempt_ns + (timeout + oldest.entries.transfer_time()).as_nanos() as u64)
    }
}

//! The uncommitted batches of a writer or an appender, each of which takes effect only after all earlier ones.
//!
//! Outcomes are handled in the order of the batches. After any failure, the oldest batch is sent alone, and then all later
//! ones again (go-back-N). A batch of several calls that `before_propose` rejects, or enlarges too much, is split: the
//! calls did not ask to be merged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::{Depth, MERGED_BYTES_MAX};
use crate::api::batch::Entries;
use crate::api::limits::POSITIONS_MAX;

/// Each commit raises a lowered limit on merging by this fraction. It doubles in about 45 commits.
const REGROWTH_DIVISOR: usize = 64;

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
    /// The batches that were never sent.
    pub(crate) queued: VecDeque<(Entries, T)>,
    pub(crate) merged_bytes_max: usize,
    /// The current limit on merging, which is lower after a batch has grown too large at the leader.
    merged_bytes: usize,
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
        Self {
            queued: VecDeque::new(),
            merged_bytes_max: MERGED_BYTES_MAX,
            merged_bytes: MERGED_BYTES_MAX,
            batches: VecDeque::new(),
            in_flight: 0,
            depth,
            retry_ns: None,
            progress_ns: 0,
            attempt_ns: 0,
        }
    }

    /// How many batches, from the oldest on, await an outcome.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.batches.is_empty()
    }

    /// The last queued batch, if it has room for more.
    pub(crate) fn open_batch(&mut self, bytes: usize) -> Option<&mut (Entries, T)> {
        let full_bytes = self.full_bytes();
        self.queued.back_mut().filter(|(open, _)| open.body_bytes() + bytes <= full_bytes)
    }

    fn full_bytes(&self) -> usize {
        self.merged_bytes.min(self.merged_bytes_max)
    }

    pub(crate) fn has_full_batch(&self) -> bool {
        self.queued.len() > 1 || self.queued.front().is_some_and(|(next, _)| next.body_bytes() >= self.full_bytes())
    }

    /// When the next attempt is due; `None` if it waits for an outcome or for entries. Nothing follows a large entry in
    /// flight, and a batch that `must_lead` waits for the commits of all earlier ones.
    pub(crate) fn due_ns(&self, must_lead: impl Fn(&Entries, &T) -> bool) -> Option<u64> {
        let resent = self.batches.get(self.in_flight);
        let next_must_lead = match resent {
            Some(batch) => must_lead(&batch.entries, &batch.tag),
            None => {
                let (entries, tag) = self.queued.front()?;
                must_lead(entries, tag)
            }
        };
        if self.in_flight == 0 {
            return Some(self.retry_ns.unwrap_or(0));
        }
        let newest = &self.batches[self.in_flight - 1];
        let spacing_ns = self.depth.spacing_ns(self.in_flight, resent.is_some() || self.has_full_batch())?;
        // After a failure, the oldest batch stays alone in flight until its commit clears `retry_ns`.
        if next_must_lead || self.retry_ns.is_some() || newest.entries.is_large() {
            return None;
        }
        Some(newest.sent_ns + spacing_ns)
    }

    /// Closes the next queued batch, unless one is to be resent.
    pub(crate) fn prepare_attempt(&mut self, now_ns: u64) {
        if self.batches.is_empty() {
            self.progress_ns = now_ns;
        }
        if self.batches.len() == self.in_flight
            && let Some((entries, tag)) = self.queued.pop_front()
        {
            self.batches.push_back(Sent::new(entries, tag, 0));
        }
    }

    pub(crate) fn begin_attempt(&mut self, now_ns: u64) -> &mut Sent<T> {
        self.prepare_attempt(now_ns);
        let batch = &mut self.batches[self.in_flight];
        batch.open_attempts += 1;
        batch.sent_ns = now_ns;
        batch.ahead = self.in_flight;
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
        self.in_flight -= 1;
        self.retry_ns = None;
        self.progress_ns = now_ns;
        self.attempt_ns = now_ns;
        self.merged_bytes = self.merged_bytes_max.min(self.merged_bytes + self.merged_bytes.div_ceil(REGROWTH_DIVISOR));
        batch
    }

    /// Gives up on the outcomes of all attempts in flight.
    pub(crate) fn go_back(&mut self, pause: Duration, now_ns: u64) {
        self.in_flight = 0;
        self.retry_ns = Some(now_ns + pause.as_nanos() as u64);
    }

    /// Merges later calls only up to half the size of the oldest batch, which has grown too large at the leader.
    pub(crate) fn on_too_large(&mut self) {
        self.merged_bytes = self.merged_bytes.min(self.batches[0].entries.body_bytes() / 2);
    }

    /// Splits the oldest batch before an entry, and resends from the first part on. `split_tag` leaves that part's tag,
    /// and returns the second part's.
    ///
    /// A late copy of the whole batch does no harm: it takes effect only before the first part, and both parts then count
    /// as retries.
    pub(crate) fn split_oldest(&mut self, position: usize, split_tag: impl FnOnce(&mut T) -> T, now_ns: u64) {
        self.go_back(Duration::ZERO, now_ns);
        let Sent { entries, mut tag, open_attempts, .. } = self.batches.pop_front().expect("a batch has failed");
        assert!(0 < position && position < entries.len(), "both parts have entries");
        let second_tag = split_tag(&mut tag);
        self.batches.push_front(Sent::new(entries.slice(position..entries.len()), second_tag, open_attempts));
        self.batches.push_front(Sent::new(entries.slice(0..position), tag, open_attempts));
    }

    /// Extends the timeouts, at most to their full length.
    pub(crate) fn extend_timeouts(&mut self, by_ns: u64, now_ns: u64) {
        self.progress_ns = (self.progress_ns + by_ns).min(now_ns);
        self.attempt_ns = (self.attempt_ns + by_ns).min(now_ns);
    }

    pub(crate) fn progress_ns(&self) -> u64 {
        self.progress_ns
    }

    /// When the oldest attempt counts as lost.
    pub(crate) fn attempt_deadline_ns(&self, timeout: Duration) -> Option<u64> {
        if self.in_flight == 0 {
            return None;
        }
        let oldest = self.batches.front()?;
        Some(self.attempt_ns + (timeout + oldest.entries.transfer_time()).as_nanos() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::flow::BATCHES_MAX;

    /// The most batches in flight while a backlog of full batches crosses a link with this round trip.
    fn most_in_flight(round_trip: Duration) -> usize {
        let mut ordered = Ordered::new(BATCHES_MAX);
        ordered.queued.extend((0..500).map(|_| (Entries::one(b"x").unwrap(), ())));
        let (mut now_ns, mut most) = (0, 0);
        while !ordered.is_empty() {
            while ordered.due_ns(|_, ()| false).is_some_and(|due_ns| due_ns <= now_ns) {
                ordered.begin_attempt(now_ns);
            }
            most = most.max(ordered.in_flight());
            now_ns = ordered.batches[0].sent_ns + round_trip.as_nanos() as u64;
            ordered.on_committed(now_ns);
        }
        most
    }

    #[test]
    fn batches_shrink_after_one_was_too_large_and_grow_back() {
        let mut ordered = Ordered::new(BATCHES_MAX);
        let send = |ordered: &mut Ordered<()>| {
            ordered.queued.push_back((Entries::one(&[0; 92]).unwrap(), ()));
            ordered.begin_attempt(0);
        };
        send(&mut ordered);
        ordered.on_too_large();
        assert_eq!(ordered.full_bytes(), 50);
        for _ in 0..1000 {
            ordered.on_committed(0);
            send(&mut ordered);
        }
        assert_eq!(ordered.full_bytes(), MERGED_BYTES_MAX);
    }

    #[test]
    fn a_short_link_has_no_more_batches_in_flight_than_a_session_has_positions() {
        assert_eq!(most_in_flight(Duration::from_millis(1)), POSITIONS_MAX);
        assert!(most_in_flight(Duration::from_millis(80)) > POSITIONS_MAX);
    }
}

//! Spaces confirmation rounds and ReadIndex requests while reads are frequent.
//!
//! A round costs each voter a wake-up and two system calls, whatever its size. So a round for many reads is followed by
//! a pause, until as many reads wait again: their callers are usually back soon. A round for a few reads has no pause.

const READS_MIN: u64 = 16;
const PAUSE_NS_PER_READ: u64 = 4_000;
const PAUSE_NS_MAX: u64 = 250_000;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The reads that wait for the next round.
    reads: u64,
    /// So many of them end the pause.
    awaited: u64,
    next_ns: u64,
}

impl Pacing {
    pub(super) fn add_read(&mut self) {
        self.reads += 1;
    }

    /// The earliest time for the next round.
    pub(super) fn next_ns(&self) -> u64 {
        if self.reads < self.awaited { self.next_ns } else { 0 }
    }

    pub(super) fn on_sent(&mut self, now_ns: u64) {
        let reads = std::mem::take(&mut self.reads);
        self.awaited = if reads >= READS_MIN { reads } else { 0 };
        self.next_ns = now_ns + (reads * PAUSE_NS_PER_READ).min(PAUSE_NS_MAX);
    }
}

//! Chooses how the ring makes a write durable: with `RWF_DSYNC`, or with a linked `fdatasync`.
//!
//! The flag saves a kernel thread's wake-up, and a flush on a disk with FUA. But the kernel completes such a write in a
//! worker on the core of the disk's interrupt, which can wait for a whole scheduler tick while that core is busy. That
//! depends on the load, so the probe never ends: the flag stays in use only while it saves time.

use std::time::Duration;

/// Linked writes before the first trial of the flag, and at most between two trials.
const PAUSE_WRITES_MIN: u32 = 256;
const PAUSE_WRITES_MAX: u32 = 32 << 10;
/// While the flag is in use, one write in this many is linked, for comparison.
const COMPARE_EVERY: u32 = 16;

#[derive(Debug)]
pub(super) struct SyncProbe {
    /// The credit at the start of a trial and its limit, in linked writes.
    credit_writes: u32,
    /// The time that a write with the flag may take, in sixteenths of a linked write.
    sixteenths: u32,
    /// The average latency of a linked write.
    linked: Duration,
    /// The time that the flag may still lose; `None` during a pause.
    credit: Option<Duration>,
    /// Writes since the trial or the pause began.
    writes: u32,
    pause_writes: u32,
}

impl SyncProbe {
    /// For writes whose latency is mostly the sync's. The flag has to save a sixteenth.
    pub(super) fn for_small_writes() -> Self {
        Self::new(4, 15)
    }

    /// For writes whose latency varies with their size, by far more than the flag can save. It only must not lose time.
    pub(super) fn for_large_writes() -> Self {
        // Such writes take longer, so the first trial comes after fewer of them.
        Self { pause_writes: PAUSE_WRITES_MIN / 4, ..Self::new(32, 16) }
    }

    fn new(credit_writes: u32, sixteenths: u32) -> Self {
        Self {
            credit_writes,
            sixteenths,
            linked: Duration::ZERO,
            credit: None,
            writes: 0,
            pause_writes: PAUSE_WRITES_MIN,
        }
    }

    pub(super) fn prefers_flag(&self) -> bool {
        self.credit.is_some()
    }

    /// Whether the next write uses the flag.
    pub(super) fn choose(&mut self) -> bool {
        self.writes = self.writes.wrapping_add(1);
        if self.credit.is_none() && self.writes > self.pause_writes {
            self.credit = Some(self.linked * self.credit_writes);
            self.writes = 1;
        }
        self.prefers_flag() && !self.writes.is_multiple_of(COMPARE_EVERY)
    }

    pub(super) fn record(&mut self, has_flag: bool, latency: Duration) {
        if !has_flag {
            // One stall must not make the flag look good.
            let latency = latency.min(2 * self.linked + Duration::from_micros(100));
            self.linked = (self.linked * 7 + latency) / 8;
        } else if let Some(credit) = self.credit {
            let allowed = self.linked * self.sixteenths / 16;
            self.credit = (credit.min(self.linked * self.credit_writes) + allowed).checked_sub(latency);
            if self.credit.is_none() {
                let has_paid = std::mem::take(&mut self.writes) > 4 * PAUSE_WRITES_MIN;
                self.pause_writes =
                    if has_paid { PAUSE_WRITES_MIN } else { (4 * self.pause_writes).min(PAUSE_WRITES_MAX) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 100,000 writes use the flag, if a linked write takes 100 microseconds.
    fn flagged(probe: &mut SyncProbe, flag_us: u64) -> usize {
        let write = |_: &u32| {
            let has_flag = probe.choose();
            probe.record(has_flag, Duration::from_micros(if has_flag { flag_us } else { 100 }));
            has_flag
        };
        (0..100_000).filter(write).count()
    }

    #[test]
    fn the_flag_is_used_only_while_it_is_faster() {
        let mut probe = SyncProbe::for_small_writes();
        assert!(flagged(&mut probe, 70) > 93_000);
        assert!(flagged(&mut probe, 4000) < 10, "the interrupt's core has become busy");
        assert!(flagged(&mut probe, 100) < 300);
        assert!(flagged(&mut probe, 70) > 60_000 && probe.prefers_flag());
    }

    #[test]
    fn a_small_saving_is_found_among_large_writes_of_many_sizes() {
        let flagged = |flag_percent: u64| {
            let mut probe = SyncProbe::for_large_writes();
            let write = |step: &u64| {
                let (has_flag, linked_us) = (probe.choose(), 500 + step * step % 1009);
                let percent = if has_flag { flag_percent } else { 100 };
                probe.record(has_flag, Duration::from_micros(linked_us * percent / 100));
                has_flag
            };
            (0..100_000).filter(write).count()
        };
        let counts = [93, 120, 400].map(flagged);
        assert!(counts[0] > 85_000 && counts[1] < 2000 && counts[2] < 200, "{counts:?}");
    }
}

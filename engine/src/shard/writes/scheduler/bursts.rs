//! Spreads the budget of bulk bytes over time.
//!
//! Votes arrive together, so a budget alone would be sent all at once. The disks and links would then idle while the
//! leader prepares the next slots. Evenly spaced slots would each cost a WAL frame. Bursts avoid both: one is prepared
//! while the previous one is written.

/// The durations that shape the bursts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// The budget lasts for this long, and for at least two bursts.
    pub(super) base_ns: u64,
    /// A burst has the slots that are due within this time.
    pub(super) burst_ns: u64,
    /// A late burst makes up for the delay, but takes no more than the slots of this time.
    pub(super) late_burst_ns: u64,
}

#[derive(Default, Debug)]
pub(super) struct Bursts {
    started_ns: u64,
    /// The current burst is full once the next slot is due at this time.
    until_ns: u64,
    next_ns: u64,
    was_previous_full: bool,
}

impl Bursts {
    /// The earliest start of the next burst.
    pub(super) fn next_ns(&self) -> u64 {
        self.next_ns
    }

    /// Whether a slot may join the burst of this turn, or start one.
    pub(super) fn admit(&self, now_ns: u64) -> bool {
        if now_ns == self.started_ns { !self.is_full() } else { self.next_ns <= now_ns }
    }

    /// Whether the bulk groups have more to send than the bursts take.
    pub(super) fn are_limiting(&self) -> bool {
        self.was_previous_full || self.is_full()
    }

    fn is_full(&self) -> bool {
        self.until_ns > 0 && self.next_ns >= self.until_ns
    }

    /// Accounts for a slot.
    pub(super) fn add(&mut self, bytes: usize, budget: usize, timing: Timing, now_ns: u64) {
        let Timing { base_ns, burst_ns, late_burst_ns } = timing;
        if now_ns != self.started_ns {
            self.was_previous_full = self.is_full();
            self.started_ns = now_ns;
            self.until_ns = now_ns + burst_ns;
            self.next_ns = self.next_ns.max(now_ns.saturating_sub(late_burst_ns.saturating_sub(burst_ns)));
        }
        self.next_ns += base_ns.max(2 * burst_ns) * bytes as u64 / budget as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends up to `queued` slots of a budget of 80, and returns how many the burst took.
    fn burst(bursts: &mut Bursts, queued: usize, base_us: u64, now_us: u64) -> usize {
        let (base_ns, now_ns) = (base_us * 1000, now_us * 1000);
        let timing = Timing { base_ns, burst_ns: 1_000_000, late_burst_ns: base_ns / 8 };
        (0..queued).map_while(|_| bursts.admit(now_ns).then(|| bursts.add(1, 80, timing, now_ns))).count()
    }

    #[test]
    fn a_fast_path_gets_half_of_the_budget_per_burst() {
        let bursts = &mut Bursts::default();
        let taken = [5000, 5000, 5900, 6000, 50_000].map(|now_us| burst(bursts, 100, 300, now_us));
        assert_eq!(taken, [40, 0, 0, 40, 40]);
    }

    #[test]
    fn a_slow_path_gets_the_budget_per_base_latency_even_if_turns_are_late() {
        let bursts = &mut Bursts::default();
        let taken = [100, 101, 104, 200].map(|now_ms| burst(bursts, 100, 40_000, now_ms * 1000));
        assert_eq!(taken, [10, 2, 6, 10]);
    }

    #[test]
    fn a_load_below_the_rate_is_not_limited() {
        let bursts = &mut Bursts::default();
        for (now_ms, (queued, are_limiting)) in (1..).zip([(10, false), (100, true), (10, true), (10, false)]) {
            burst(bursts, queued, 300, now_ms * 1000);
            assert_eq!(bursts.are_limiting(), are_limiting, "at {now_ms} ms");
        }
    }
}

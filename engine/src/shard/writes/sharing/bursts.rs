//! Spreads the budget of bulk bytes over time.
//!
//! Votes arrive together, so a budget alone would be sent all at once. The disks and links would then idle while the
//! leader prepares the next slots. Evenly spaced slots would each cost a WAL frame. Bursts avoid both: one is prepared
//! while the previous one is written.

/// A burst has the slots that are due within this time.
const BURST_NS: u64 = 1_000_000;

#[derive(Default, Debug)]
pub(super) struct Bursts {
    started_ns: u64,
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
        self.next_ns >= self.started_ns + BURST_NS
    }

    /// Accounts for a slot. The budget lasts for `base_ns`, and for at least two bursts. A late burst makes up for the
    /// delay, but takes no more than the slots of `late_burst_ns`.
    pub(super) fn add(&mut self, (bytes, budget): (usize, usize), base_ns: u64, late_burst_ns: u64, now_ns: u64) {
        if now_ns != self.started_ns {
            (self.was_previous_full, self.started_ns) = (self.is_full(), now_ns);
            self.next_ns = self.next_ns.max(now_ns.saturating_sub(late_burst_ns.saturating_sub(BURST_NS)));
        }
        self.next_ns += base_ns.max(2 * BURST_NS) * bytes as u64 / budget as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends up to `queued` slots of a budget of 80, and returns how many the burst took.
    fn burst(bursts: &mut Bursts, queued: usize, base_us: u64, now_us: u64) -> usize {
        let (base_ns, now_ns) = (base_us * 1000, now_us * 1000);
        (0..queued)
            .map_while(|_| bursts.admit(now_ns).then(|| bursts.add((1, 80), base_ns, base_ns / 8, now_ns)))
            .count()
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

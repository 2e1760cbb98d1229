//! Adaptive batching: decides whether new entries wait for the round in flight. A *round* is the newest WAL frame with
//! proposals, from its start until they are chosen.
//!
//! Without waiting, each lone entry would cost a WAL frame on every node. With unconditional waiting, distant voters
//! would slow everything down. So entries wait only while a round takes at most twice as long as the local write, and
//! never for longer than two rounds.

use crate::metrics::SlotTimes;

/// With this many bytes queued, a WAL frame is worth starting at once.
pub(super) const BYTES_MAX: usize = 64 << 10;
/// The newest slot has a weight of one over this in the moving averages.
const AVERAGE_OVER: u64 = 8;

/// The newest replication round (a WAL frame of proposals), and the average latency of rounds.
#[derive(Default, Debug)]
pub(crate) struct Rounds {
    started_ns: u64,
    /// Slots of the newest replication round that are not applied yet.
    open: usize,
    /// Average time from closing a batch until it is durable locally, and until it is chosen.
    write_ns: u64,
    chosen_ns: u64,
}

impl Rounds {
    /// Records that a slot was proposed.
    pub(crate) fn add(&mut self, now_ns: u64) {
        if self.started_ns != now_ns {
            (self.started_ns, self.open) = (now_ns, 0);
        }
        self.open += 1;
    }

    /// Records that a locally proposed slot was applied.
    pub(crate) fn end(&mut self, times: &SlotTimes) {
        if times.closed == self.started_ns {
            self.open = self.open.saturating_sub(1);
        }
        let chosen_ns = times.chosen.saturating_sub(times.closed);
        // A quorum of other voters may be faster than the local write.
        let write_ns = if times.durable == 0 { chosen_ns } else { times.durable.saturating_sub(times.closed) };
        let average = |old: u64, new: u64| (old * (AVERAGE_OVER - 1) + new) / AVERAGE_OVER;
        (self.write_ns, self.chosen_ns) = (average(self.write_ns, write_ns), average(self.chosen_ns, chosen_ns));
    }

    /// Stops waiting for the newest replication round, after a loss of leadership.
    pub(crate) fn abandon(&mut self) {
        self.open = 0;
    }

    /// The time until which `bytes` of queued proposals wait, unless the replication round in flight ends first.
    pub(super) fn delay(&self, bytes: usize, now_ns: u64) -> Option<u64> {
        let until_ns = self.started_ns + 2 * self.chosen_ns;
        let waits = self.open > 0 && bytes < BYTES_MAX && self.chosen_ns <= 2 * self.write_ns && now_ns < until_ns;
        waits.then_some(until_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A history of rounds with these commit and local write latencies in microseconds, with one round in flight.
    fn rounds(chosen: u64, write: u64) -> Rounds {
        let mut rounds = Rounds::default();
        for closed in (1..=100).map(|round| round * 1_000_000_000) {
            rounds.add(closed);
            let (durable, chosen) = (closed + write * 1000, closed + chosen * 1000);
            rounds.end(&SlotTimes { closed, durable, chosen, ..SlotTimes::default() });
        }
        rounds.add(0);
        rounds
    }

    #[test]
    fn only_short_rounds_are_waited_for_and_not_for_long() {
        let near = rounds(500, 300);
        assert!(near.delay(100, 400_000).is_some_and(|until_ns| (900_000..=1_000_000).contains(&until_ns)));
        assert_eq!(near.delay(BYTES_MAX, 400_000), None, "there is enough for a frame");
        assert_eq!(near.delay(100, 1_100_000), None, "something is wrong with this round");
        assert_eq!(rounds(40_000, 300).delay(100, 400_000), None, "the others are far away");
        assert_eq!(Rounds::default().delay(100, 0), None);
    }

    #[test]
    fn a_round_is_over_once_all_its_slots_are_applied() {
        let mut rounds = rounds(500, 300);
        rounds.add(0);
        let times = SlotTimes { closed: 0, durable: 300_000, chosen: 500_000, ..SlotTimes::default() };
        rounds.end(&times);
        assert!(rounds.delay(100, 400_000).is_some());
        rounds.end(&times);
        assert_eq!(rounds.delay(100, 400_000), None);
    }
}

//! Adaptive batching: decides whether new entries wait for the round in flight. A *round* is the newest WAL frame with
//! proposals, from its start until they are chosen.
//!
//! Without waiting, each lone entry would cost a WAL frame on every node. With unconditional waiting, distant voters
//! would slow everything down. So entries wait only while a round takes at most twice as long as the local write, and
//! never for longer than two rounds. Where WAL frames overlap, rounds do too.

use crate::metrics::SlotTimes;

/// The newest slot has a weight of one over this in the moving averages.
const AVERAGE_OVER: u64 = 8;

/// The newest replication round (a WAL frame of proposals), and the average latency of rounds.
#[derive(Default, Debug)]
pub(super) struct Rounds {
    started_ns: u64,
    /// Slots of the newest replication round that are not applied yet.
    open: usize,
    /// Average time from closing a batch until it is durable locally, and until it is chosen.
    write_ns: u64,
    chosen_ns: u64,
}

impl Rounds {
    /// Records that a slot was proposed.
    pub(super) fn add(&mut self, now_ns: u64) {
        if self.started_ns != now_ns {
            self.started_ns = now_ns;
            self.open = 0;
        }
        self.open += 1;
    }

    /// Records that a locally proposed slot was applied.
    pub(super) fn end(&mut self, times: &SlotTimes) {
        if times.closed == self.started_ns {
            self.open = self.open.saturating_sub(1);
        }
        let chosen_ns = times.chosen.saturating_sub(times.closed);
        // A quorum of other voters may be faster than the local write.
        let write_ns = if times.durable == 0 { chosen_ns } else { times.durable.saturating_sub(times.closed) };
        let average = |old: u64, new: u64| (old * (AVERAGE_OVER - 1) + new) / AVERAGE_OVER;
        self.write_ns = average(self.write_ns, write_ns);
        self.chosen_ns = average(self.chosen_ns, chosen_ns);
    }

    /// Stops waiting for the newest replication round, after a loss of leadership.
    pub(super) fn abandon(&mut self) {
        self.open = 0;
    }

    /// The time until which proposals wait, unless the round in flight ends first. `overlapping_ns` is the latency of
    /// WAL frames, if they overlap.
    pub(super) fn delay(&self, overlapping_ns: Option<u64>, now_ns: u64) -> Option<u64> {
        let wait_ns = match overlapping_ns {
            // More than half a write, or the frames would queue at the followers, and behind other shards' frames.
            Some(write_ns) => (self.chosen_ns / 5 * 3).min(write_ns / 10 * 7),
            None if self.chosen_ns <= 2 * self.write_ns => 2 * self.chosen_ns,
            None => 0,
        };
        let until_ns = self.started_ns + wait_ns;
        if self.open > 0 && now_ns < until_ns { Some(until_ns) } else { None }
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
        assert!(near.delay(None, 400_000).is_some_and(|until_ns| (900_000..=1_000_000).contains(&until_ns)));
        assert_eq!(rounds(40_000, 2000).delay(Some(2_000_000), 400_000), Some(1_400_000), "frames overlap");
        assert_eq!(near.delay(None, 1_100_000), None, "something is wrong with this round");
        assert_eq!(rounds(40_000, 300).delay(None, 400_000), None, "the others are far away");
        assert_eq!(Rounds::default().delay(None, 0), None);
    }

    #[test]
    fn a_round_is_over_once_all_its_slots_are_applied() {
        let mut rounds = rounds(500, 300);
        rounds.add(0);
        let times = SlotTimes { closed: 0, durable: 300_000, chosen: 500_000, ..SlotTimes::default() };
        rounds.end(&times);
        assert!(rounds.delay(None, 400_000).is_some());
        rounds.end(&times);
        assert_eq!(rounds.delay(None, 400_000), None);
    }
}

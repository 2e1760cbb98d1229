//! Schedules a shard's clock ticks.

use crate::clock::now_ns;

/// The tick interval while work is in progress. It drives timeouts.
const BUSY_NS: u64 = 5_000_000;
/// The longest interval between ticks.
const IDLE_NS: u64 = 100_000_000;

/// The last tick, and when the shard needs the next one.
pub(super) struct Ticks {
    ticked_ns: u64,
    needed_ns: u64,
}

impl Ticks {
    pub(super) fn new() -> Self {
        Self { ticked_ns: now_ns(), needed_ns: 0 }
    }

    /// Sets when the shard needs its next tick; 0 while work is in progress.
    pub(super) fn need(&mut self, needed_ns: u64) {
        self.needed_ns = needed_ns;
    }

    pub(super) fn due_ns(&self) -> u64 {
        self.needed_ns.clamp(self.ticked_ns + BUSY_NS, self.ticked_ns + IDLE_NS)
    }

    /// Whether a tick is due now. If so, records it.
    pub(super) fn are_due(&mut self, now_ns: u64) -> bool {
        let due = self.due_ns() <= now_ns;
        if due {
            self.ticked_ns = now_ns;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_ticked_when_it_needs_it_and_never_later_than_an_idle_one() {
        const LAST: u64 = 1_000_000_000;
        let due = |needed_ns| Ticks { ticked_ns: LAST, needed_ns }.due_ns();
        assert_eq!(due(0), LAST + BUSY_NS, "it is busy");
        assert_eq!(due(LAST + 1), LAST + BUSY_NS);
        assert_eq!(due(LAST + 12_000_000), LAST + 12_000_000);
        assert_eq!(due(u64::MAX), LAST + IDLE_NS);
        let mut ticks = Ticks { ticked_ns: LAST, needed_ns: 0 };
        assert!(!ticks.are_due(LAST + BUSY_NS - 1) && ticks.are_due(LAST + BUSY_NS) && !ticks.are_due(LAST + BUSY_NS));
    }
}

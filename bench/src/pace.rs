//! When the entries of a load inside a replica are due.
//!
//! Invariants: an open loop's schedule never waits and is never skipped, so latency counts from the due time (no
//! coordinated omission); in a closed loop, an entry is due when its predecessor ends.

use std::collections::VecDeque;
use std::ops::Range;

use crate::account::{Ending, Ledger, Scope};
use crate::conditions::Load;

const NS_PER_SECOND: u128 = 1_000_000_000;
/// Unfinished entries are recorded in one step if their ages differ by less than this part. A histogram could hardly tell
/// them apart, and a rate far above the cluster's leaves billions of them.
pub(crate) const AGE_RESOLUTION: u64 = 2048;

/// An open loop's evenly spaced due times. Entries are numbered from 0, and assigned to the groups round-robin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Schedule {
    scope: Scope,
    rate: u64,
    groups: u64,
}

impl Schedule {
    /// `None` for a closed loop.
    pub(crate) fn new(load: Load, scope: Scope, groups: u64) -> Option<Self> {
        match load {
            Load::Closed { .. } => None,
            Load::Open { rate } => Some(Self { scope, rate, groups }),
        }
    }

    /// When an entry is due; `None` after the last one.
    pub(crate) fn due_ns(&self, number: u64) -> Option<u64> {
        let due_ns = self.scope.load_ns + (u128::from(number) * NS_PER_SECOND / u128::from(self.rate)) as u64;
        (due_ns < self.scope.end_ns).then_some(due_ns)
    }

    /// The offset of an entry's group from the load's first group.
    pub(crate) const fn group_of(&self, number: u64) -> u64 {
        number % self.groups
    }

    /// How many entries are due before `time_ns`.
    pub(crate) fn count_before(&self, time_ns: u64) -> u64 {
        let since_ns = time_ns.min(self.scope.end_ns).saturating_sub(self.scope.load_ns);
        (u128::from(since_ns) * u128::from(self.rate)).div_ceil(NS_PER_SECOND) as u64
    }

    /// The groups of the entries with these numbers, each at most once.
    pub(crate) fn groups_of(&self, numbers: Range<u64>) -> impl Iterator<Item = u64> + use<> {
        let schedule = *self;
        numbers.take(self.groups as usize).map(move |number| schedule.group_of(number))
    }

    /// The part of the group with this offset from the load's first group.
    pub(crate) const fn of_group(self, offset: u64) -> GroupSchedule {
        GroupSchedule { all: self, offset }
    }
}

/// One group's part of a [`Schedule`]. Its entries have *positions*, from 0.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupSchedule {
    all: Schedule,
    offset: u64,
}

impl GroupSchedule {
    pub(crate) fn due_ns(&self, position: u64) -> u64 {
        self.try_due_ns(position).expect("the entry is due")
    }

    /// `None` after the last entry.
    pub(crate) fn try_due_ns(&self, position: u64) -> Option<u64> {
        self.all.due_ns(position * self.all.groups + self.offset)
    }

    fn count_before(&self, time_ns: u64) -> u64 {
        self.all.count_before(time_ns).saturating_sub(self.offset).div_ceil(self.all.groups)
    }

    /// How many entries are due at `now_ns`, or were due earlier.
    pub(crate) fn due_count(&self, now_ns: u64) -> u64 {
        self.count_before(now_ns + 1)
    }

    /// The positions of the entries that are due in the measured time.
    fn measured(&self) -> Range<u64> {
        self.count_before(self.all.scope.start_ns)..self.count_before(self.all.scope.end_ns)
    }

    /// Counts all entries of the measurement as due in advance, so that the report would notice a skipped one.
    pub(crate) fn add_due(&self, ledger: &mut Ledger) {
        let (scope, measured) = (&self.all.scope, self.measured());
        ledger.add_due(scope, scope.start_ns, measured.end - measured.start);
    }

    pub(crate) fn record(&self, positions: Range<u64>, ending: Ending, now_ns: u64, ledger: &mut Ledger) {
        for position in positions {
            ledger.record(&self.all.scope, ending, self.due_ns(position), now_ns, 1);
        }
    }

    /// Closes the account of all entries from `first` on.
    pub(crate) fn record_rest(&self, first: u64, now_ns: u64, ledger: &mut Ledger) {
        let measured = self.measured();
        let due = self.due_count(now_ns);
        let mut position = first.max(measured.start);
        while position < due {
            let due_ns = self.due_ns(position);
            let next = self.due_count(due_ns + (now_ns - due_ns) / AGE_RESOLUTION);
            ledger.record(&self.all.scope, Ending::Unfinished, due_ns, now_ns, next - position);
            position = next;
        }
        ledger.withdraw(measured.end - position);
    }
}

/// Entries of a closed loop that became due together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub(crate) due_ns: u64,
    pub(crate) count: u64,
}

/// A closed loop's entries for one group that are due and have not ended, oldest first. They end in that order.
#[derive(Debug, Default)]
pub(crate) struct Window {
    chunks: VecDeque<Chunk>,
    count: u64,
}

impl Window {
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn oldest_due_ns(&self) -> Option<u64> {
        self.chunks.front().map(|chunk| chunk.due_ns)
    }

    /// The due time of the entry that has `younger` entries after it.
    pub(crate) fn due_ns_from_back(&self, mut younger: u64) -> u64 {
        for chunk in self.chunks.iter().rev() {
            if younger < chunk.count {
                return chunk.due_ns;
            }
            younger -= chunk.count;
        }
        unreachable!("the entry is in the window")
    }

    /// Adds entries that the account already has as due.
    pub(crate) fn push(&mut self, chunk: Chunk) {
        self.count += chunk.count;
        match self.chunks.back_mut() {
            Some(last) if last.due_ns == chunk.due_ns => last.count += chunk.count,
            // An empty chunk would pass for the oldest entry.
            _ if chunk.count == 0 => {}
            _ => self.chunks.push_back(chunk),
        }
    }

    /// Makes `count` entries due, unless the measured time is over.
    pub(crate) fn add(&mut self, count: u64, scope: &Scope, now_ns: u64, ledger: &mut Ledger) {
        if now_ns < scope.end_ns {
            ledger.add_due(scope, now_ns, count);
            self.push(Chunk { due_ns: now_ns, count });
        }
    }

    /// Ends the `count` oldest entries, and makes their successors due.
    pub(crate) fn replace(&mut self, count: u64, ending: Ending, scope: &Scope, now_ns: u64, ledger: &mut Ledger) {
        let mut rest = count;
        while 0 < rest {
            let oldest = self.chunks.front_mut().expect("only entries that are due can end");
            let part = rest.min(oldest.count);
            ledger.record(scope, ending, oldest.due_ns, now_ns, part);
            oldest.count -= part;
            rest -= part;
            if oldest.count == 0 {
                self.chunks.pop_front();
            }
        }
        self.count -= count;
        self.add(count, scope, now_ns, ledger);
    }

    /// Closes the account of all entries.
    pub(crate) fn record_rest(&self, scope: &Scope, now_ns: u64, ledger: &mut Ledger) {
        for chunk in &self.chunks {
            ledger.record(scope, Ending::Unfinished, chunk.due_ns, now_ns, chunk.count);
        }
    }
}

/// By default, Linux may end this thread's sleeps 50 us late, which would count as latency.
pub(crate) fn sleep_precisely() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1000));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::account::Totals;

    fn schedule(rate: u64, groups: u64, warmup: Duration, measured: Duration) -> Schedule {
        let load = Load::Open { rate };
        Schedule::new(load, Scope::new(load, 77, warmup, measured), groups).unwrap()
    }

    #[test]
    fn a_window_that_was_handed_over_empty_has_no_oldest_entry() {
        let mut window = Window::default();
        window.push(Chunk { due_ns: 77, count: 0 });
        assert_eq!(window.oldest_due_ns(), None);
    }

    #[test]
    fn billions_of_unfinished_entries_keep_their_ages() {
        let group = schedule(1_000_000_000, 1, Duration::ZERO, Duration::from_secs(10)).of_group(0);
        let (mut ledger, mut totals) = (Ledger::default(), Totals::default());
        group.add_due(&mut ledger);
        group.record_rest(0, 20_000_000_077, &mut ledger);
        totals.add(ledger);
        assert_eq!((totals.account().due, totals.account().unfinished), (10_000_000_000, 10_000_000_000));
        for (quantile, seconds) in [(0.0, 10.0), (0.5, 15.0), (1.0, 20.0)] {
            let age_us = totals.latencies().quantile_us(quantile).unwrap();
            assert!((age_us / 1e6 / seconds - 1.0).abs() < 0.002, "{quantile}: {age_us}");
        }
    }

    proptest! {
        #[test]
        fn the_account_of_a_schedule_adds_up_whenever_it_is_closed(
            rate in 1u64..300_000, groups in 1u64..9, warmup_us in 0u64..3000, measured_us in 1u64..3000,
            ended_ns in 0u64..7_000_000, later_ns in 0u64..3_000_000,
        ) {
            let all = schedule(rate, groups, Duration::from_micros(warmup_us), Duration::from_micros(measured_us));
            let closed_ns = ended_ns + later_ns;
            let (mut ledger, mut totals) = (Ledger::default(), Totals::default());
            for group in (0..groups).map(|offset| all.of_group(offset)) {
                group.add_due(&mut ledger);
                group.record(0..group.due_count(ended_ns), Ending::Committed, ended_ns, &mut ledger);
                group.record_rest(group.due_count(ended_ns), closed_ns, &mut ledger);
            }
            totals.add(ledger);
            let due_times = (0..).map_while(|number| all.due_ns(number));
            let due = due_times.filter(|due_ns| (all.scope.start_ns..=closed_ns).contains(due_ns)).count() as u64;
            let account = totals.account();
            prop_assert_eq!((account.due, account.ended(), totals.latencies().count()), (due, due, due));
        }
    }
}

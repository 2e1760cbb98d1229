//! Decides when remembered requests expire.
//!
//! A *deadline* names a group's last request of a short period, and is due one lifetime after that period. The leader
//! then proposes to forget all requests up to it. Every replica keeps deadlines, since it may lead by then. A group
//! without requests has none, and stays quiescent.
//!
//! Invariant: only log entries expire requests. The clock decides only when such an entry is proposed.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use synod_core::Slot;

use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::sessions::command::Command;

/// A lifetime has this many periods. A request outlives its lifetime by at most one.
const PERIODS: u64 = 8;

/// A clock that advances only while the shard is running. A request whose id expires early may be applied twice, so
/// neither a clock jump nor a process pause (with retries waiting in the sockets) may count.
#[derive(Debug, Default)]
struct RunningTime {
    ns: u64,
    last_tick_ns: u64,
}

impl RunningTime {
    /// The most that one clock step counts: far longer than the tick interval.
    const STEP_NS_MAX: u64 = 500_000_000;

    fn tick(&mut self, now_ns: u64) -> u64 {
        self.ns += now_ns.saturating_sub(self.last_tick_ns).min(Self::STEP_NS_MAX);
        self.last_tick_ns = now_ns;
        self.ns
    }
}

/// The end of a group's log after the last request of a period.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Deadline {
    slot: Slot,
    next_index: u64,
}

impl Deadline {
    /// The commands that forget the requests up to here.
    pub(super) fn commands(self, state: &ApplyState) -> impl Iterator<Item = Command> + use<> {
        let has_lone = state.lone_requests().next().is_some_and(|oldest| oldest.slot <= self.slot);
        let has_shared = state.request_span().next().is_some_and(|oldest| oldest < self.next_index);
        let lone = has_lone.then_some(Command::ForgetRequests { through: self.slot });
        lone.into_iter().chain(has_shared.then_some(Command::ForgetRequestsBefore { index: self.next_index }))
    }
}

#[derive(Debug)]
pub(crate) struct RequestExpiry {
    lifetime_ns: u64,
    running: RunningTime,
    /// By the running time at which they are due.
    deadlines: BTreeMap<(u64, GroupIdx), Deadline>,
    /// When each group's newest deadline is due.
    newest_ns: FxHashMap<GroupIdx, u64>,
}

impl RequestExpiry {
    pub(super) fn new(lifetime_seconds: u64) -> Self {
        Self {
            lifetime_ns: lifetime_seconds.saturating_mul(1_000_000_000),
            running: RunningTime::default(),
            deadlines: BTreeMap::new(),
            newest_ns: FxHashMap::default(),
        }
    }

    /// Gives a deadline to the requests that a group remembers now. Those of a restore live from its end.
    pub(crate) fn cover(&mut self, idx: GroupIdx, state: &ApplyState, now_ns: u64) {
        if state.first_request_index().is_none() || state.backup().is_restoring() {
            return;
        }
        let earliest_ns = self.running.tick(now_ns) + self.lifetime_ns;
        let due_ns = self.newest_ns.entry(idx).or_default();
        if *due_ns < earliest_ns {
            *due_ns = earliest_ns + self.lifetime_ns / PERIODS;
        }
        self.deadlines.insert((*due_ns, idx), Deadline { slot: state.slot, next_index: state.next_index });
    }

    pub(super) fn take_due(&mut self, now_ns: u64) -> Option<(GroupIdx, Deadline)> {
        let running_ns = self.running.tick(now_ns);
        let first = self.deadlines.first_entry()?;
        let &(due_ns, idx) = first.key();
        if due_ns > running_ns {
            return None;
        }
        let deadline = first.remove();
        if self.newest_ns.get(&idx) == Some(&due_ns) {
            self.newest_ns.remove(&idx);
        }
        Some((idx, deadline))
    }

    pub(super) fn has_deadline(&self, idx: GroupIdx) -> bool {
        self.newest_ns.contains_key(&idx)
    }

    pub(super) fn forget(&mut self, idx: GroupIdx) {
        if self.newest_ns.remove(&idx).is_some() {
            self.deadlines.retain(|(_, group), _| *group != idx);
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_core::{Ballot, Body, MemberId, Value};

    use super::*;
    use crate::state::kind::BatchKind;
    use crate::state::payload::BatchHeader;

    #[test]
    fn a_request_expires_within_one_period_after_its_lifetime() {
        const STEP_NS: u64 = 100_000_000;
        let (mut expiry, mut state, idx) = (RequestExpiry::new(8), ApplyState::default(), GroupIdx::new(0));
        let origin = Ballot::new(1, MemberId(1));
        state.apply_header(Slot(1), &Value { origin, body: Body::EpochStart });
        let request =
            BatchHeader { entries: 1, client: BatchKind::SharedRequests.kind_fields().client, ..Default::default() };
        let mut oldest = 1;
        // The request with index `step` is applied in that step.
        for step in 1..300 {
            if step < 200 {
                state.apply_batch(state.slot.next(), origin, request);
                expiry.cover(idx, &state, step * STEP_NS);
            }
            while let Some((_, deadline)) = expiry.take_due(step * STEP_NS) {
                assert!(step - (deadline.next_index - 1) >= 80 && step - oldest <= 90, "{step}: {deadline:?}");
                oldest = deadline.next_index;
            }
        }
        assert!(oldest == 200 && !expiry.has_deadline(idx));
    }
}

//! The replication window: decides whether a group may put another slot in flight.
//!
//! Invariant: a group with nothing in flight never waits here, whatever the other groups do.

use crate::api::limits::{ENTRY_BYTES_MAX, PARTS_IN_FLIGHT_MAX, WIDE_WINDOW_BYTES, WINDOW_BYTES, WINDOW_SLOTS};
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::shard::peers::flow::Throughput;
use crate::shard::writes::proposals::GroupProposals;

/// This many slots fit any window, and need no spacing.
const BURST_SLOTS: usize = 4;
/// A commit takes longer than its round trip, so some slots of the window are left over.
const SLOTS_PER_ROUND_TRIP: u64 = WINDOW_SLOTS * 7 / 8;

const _: () = assert!(BURST_SLOTS <= PARTS_IN_FLIGHT_MAX && BURST_SLOTS * ENTRY_BYTES_MAX <= WINDOW_BYTES as usize);

/// Each group has a fixed window. Beyond that, a shard's groups share a measured one.
#[derive(Debug, Default)]
pub(crate) struct Window {
    committed: Throughput,
    /// When the first group that spreads its slots may propose again.
    next_slot_ns: Option<u64>,
}

impl Window {
    pub(super) fn on_committed(&mut self, bytes: usize) {
        self.committed.add(bytes);
    }

    /// Begins a pass over the groups with open batches.
    pub(crate) fn begin_pass(&mut self, peers: &Peers, now_ns: u64) {
        self.next_slot_ns = None;
        self.committed.sample(peers.longest_round_trip_ns(), now_ns);
    }

    /// Whether a group may propose its first open batch, while the shard has `shard_bytes` in flight.
    pub(crate) fn admits(
        &mut self,
        group: &Group,
        proposals: &GroupProposals,
        shard_bytes: usize,
        peers: &Peers,
        now_ns: u64,
    ) -> bool {
        let open = proposals.open();
        let in_flight = proposals.in_flight();
        if in_flight.len() < BURST_SLOTS {
            return true;
        }
        let Some(batch) = open.front() else { return true };
        let Some(newest) = in_flight.back() else { return true };
        let round_trip_ns = peers.quorum_round_trip_ns(group, group.replica.quorums().phase_2);

        // Without spacing, a steady load would use up the slots at once, and later entries would wait a round trip.
        let due_ns = newest.times.closed + round_trip_ns / SLOTS_PER_ROUND_TRIP;
        let can_grow = open.len() == 1 && batch.kind_fields.is_none() && batch.large.is_none();
        if can_grow && now_ns < due_ns {
            self.next_slot_ns = Some(self.next_slot_ns.map_or(due_ns, |next_ns| next_ns.min(due_ns)));
            return false;
        }

        let fits_fixed = group.replica.unchosen_bytes() < WINDOW_BYTES
            && (batch.large.is_none() || in_flight.len() < PARTS_IN_FLIGHT_MAX);
        fits_fixed || shard_bytes < self.committed.window(round_trip_ns, now_ns).min(WIDE_WINDOW_BYTES as usize)
    }

    /// When the shard must wake for a batch. A batch that is already due waits for another event, such as the WAL's.
    pub(super) fn next_slot_ns(&self, now_ns: u64) -> Option<u64> {
        self.next_slot_ns.filter(|due_ns| *due_ns > now_ns)
    }
}

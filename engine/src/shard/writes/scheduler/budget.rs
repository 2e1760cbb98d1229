//! Limits the bulk bytes in flight, so that they keep the disks and links busy but form only a short queue.
//!
//! The *base* latency is that of a bulk slot with nothing ahead of it. The budget grows while commits take less than the
//! base plus an allowance, and shrinks otherwise. The base may change, so now and then a *probe* is sent alone. The
//! budget is sent in [bursts](super::bursts).
//!
//! Invariant: a slot that is never chosen does not hold the budget. The queues are FIFO, so its bytes have left them
//! once any later slot is chosen; without such a slot, a timeout releases them.

use super::bursts::{Bursts, Timing};
use crate::api::limits::SHARD_WINDOW_BYTES;

const BYTES_MIN: usize = super::sharing::QUANTUM_BYTES;
/// The shortest allowance. A shorter queue would run empty whenever a thread is preempted.
const ALLOWANCE_NS_MIN: u64 = 1_000_000;
/// Longer bursts would save few WAL frames, and a light group's slot may wait for a whole burst.
const BURST_NS_MAX: u64 = 1_500_000;
/// The base is the shortest latency of this many probes.
const PROBES: usize = 4;
/// The interval of probes, in target latencies, while they agree and while they do not. A probe idles the pipeline for
/// about one.
const PROBE_EVERY: u64 = 128;
const UNSETTLED_PROBE_EVERY: u64 = 16;
const PROBE_INTERVAL_NS_MAX: u64 = 30_000_000_000;
/// Bytes in flight are released after this time plus four base latencies without any commit.
const TIMEOUT_NS: u64 = 50_000_000;

/// A slot's place among the bulk bytes of its shard.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Ticket {
    /// The bulk bytes that were proposed up to and including this slot.
    position: u64,
    /// A bulk slot that was subject to the budget.
    is_admitted: bool,
    is_probe: bool,
    /// At least half of the budget was in use.
    fills_budget: bool,
}

/// The properties of the disk and the links that the budget follows.
#[derive(Default, Debug)]
pub(super) struct Path {
    /// The latency of a small write.
    pub(super) write_ns: u64,
    /// A limit on the base, for when probes cannot be trusted.
    pub(super) base_ns_max: Option<u64>,
}

#[derive(Default, Debug)]
pub(super) struct Budget {
    bytes: usize,
    /// The bulk bytes that were ever proposed, and how many of them have left the queues.
    sent: u64,
    cleared: u64,
    /// The size of the newest bulk slot. It does not count, so two slots of any size can be in flight.
    newest_bytes: usize,
    /// When bytes last left the queues, or entered empty ones.
    progress_ns: u64,
    bursts: Bursts,
    pub(super) path: Path,
    /// The latencies of the last probes, newest first.
    probes_ns: [Option<u64>; PROBES],
    probe_due_ns: u64,
}

impl Budget {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.clamp(BYTES_MIN, SHARD_WINDOW_BYTES)
    }

    /// The earliest time for the next burst of bulk slots.
    pub(super) fn next_slot_ns(&self) -> u64 {
        self.bursts.next_ns()
    }

    fn in_flight(&self) -> usize {
        (self.sent - self.cleared) as usize
    }

    fn base_ns(&self) -> u64 {
        self.probes_ns.into_iter().flatten().min().unwrap_or(0).min(self.path.base_ns_max.unwrap_or(u64::MAX))
    }

    /// A slot waits for the write before its own, and both have bulk. A longer queue would delay the light groups by
    /// more than it gains for the bulk. The share of the base covers the jitter of a long link.
    fn allowance_ns(&self) -> u64 {
        let writes_ns = self.write_ns() / 2 * 5;
        writes_ns.max(self.burst_ns()) + self.base_ns() / 4
    }

    /// The average includes writes that waited behind the bulk of other shards, so the base limits it.
    fn write_ns(&self) -> u64 {
        self.path.write_ns.min(self.base_ns())
    }

    fn target_ns(&self) -> u64 {
        self.base_ns() + self.allowance_ns()
    }

    /// Each burst costs a sync on every replica, so a slower disk gets longer ones. The allowance lets a burst drain.
    fn burst_ns(&self) -> u64 {
        (self.write_ns() / 2 * 3).clamp(ALLOWANCE_NS_MIN, BURST_NS_MAX)
    }

    fn timing(&self) -> Timing {
        Timing { base_ns: self.base_ns(), burst_ns: self.burst_ns(), late_burst_ns: self.allowance_ns() / 2 }
    }

    /// Whether another bulk slot may be proposed. `is_drained`: its group has none in flight.
    pub(super) fn admits(&mut self, is_drained: bool, now_ns: u64) -> bool {
        if now_ns > self.progress_ns + TIMEOUT_NS + 4 * self.base_ns() {
            self.cleared = self.sent;
        }
        !self.is_used_up(now_ns) && (is_drained || now_ns < self.probe_due_ns)
    }

    pub(super) fn is_used_up(&self, now_ns: u64) -> bool {
        if now_ns >= self.probe_due_ns {
            return self.in_flight() > 0;
        }
        !self.bursts.admit(now_ns) || self.in_flight() >= self.bytes() + self.newest_bytes
    }

    pub(super) fn light_ticket(&self) -> Ticket {
        Ticket { position: self.sent, ..Ticket::default() }
    }

    /// `is_admitted`: the slot has passed [`Self::admits`].
    pub(super) fn bulk_ticket(&mut self, bytes: usize, is_admitted: bool, now_ns: u64) -> Ticket {
        if self.in_flight() == 0 {
            self.progress_ns = now_ns;
        }
        self.sent += bytes as u64;
        self.newest_bytes = bytes;
        if is_admitted {
            self.bursts.add(bytes, self.bytes() + bytes, self.timing(), now_ns);
        } else {
            // A budget shrinks faster than it grows, so it begins at the unrestricted amount.
            self.bytes = self.bytes.max(self.in_flight());
        }
        Ticket {
            position: self.sent,
            is_admitted,
            is_probe: is_admitted && now_ns >= self.probe_due_ns,
            fills_budget: 2 * self.in_flight() >= self.bytes() || self.bursts.are_limiting(),
        }
    }

    pub(super) fn on_chosen(&mut self, ticket: Ticket, bytes: usize, took_ns: u64, now_ns: u64) {
        if ticket.position > self.cleared {
            self.cleared = ticket.position;
            self.progress_ns = now_ns;
        }
        if ticket.is_probe {
            return self.on_probe(took_ns, now_ns);
        }
        if !ticket.is_admitted {
            return;
        }
        if took_ns < self.base_ns() {
            // The path has become faster, perhaps by more than this slot shows, so the old target is too long a unit.
            self.probes_ns[0] = Some(took_ns);
            self.probe_due_ns = self.probe_due_ns.min(now_ns + UNSETTLED_PROBE_EVERY * took_ns);
        }
        let target_ns = self.target_ns();
        let half_of = |part_ns: u64, whole_ns: u64| (bytes as u64 * part_ns.min(whole_ns) / whole_ns / 2) as usize;
        if took_ns > target_ns {
            self.bytes = self.bytes().saturating_sub(half_of(took_ns - target_ns, target_ns));
        } else if ticket.fills_budget {
            self.bytes = self.bytes() + half_of(target_ns - took_ns, self.allowance_ns());
        }
    }

    fn on_probe(&mut self, took_ns: u64, now_ns: u64) {
        // The first probes may be full batches, or wait for a follower that still writes its backlog.
        let expected_ns = self.base_ns() / 4 * 3..=2 * self.target_ns();
        let is_settled = self.probes_ns[PROBES - 1].is_some() && expected_ns.contains(&took_ns);
        self.probes_ns.rotate_right(1);
        self.probes_ns[0] = Some(took_ns);
        let every = if is_settled { PROBE_EVERY } else { UNSETTLED_PROBE_EVERY };
        self.probe_due_ns = now_ns + (every * self.target_ns()).min(PROBE_INTERVAL_NS_MAX);
    }
}

//! Keeps a shard's queues short in time, whatever its disks and links can carry.
//!
//! Proposed slots pass outboxes and WALs in order, and votes wait behind them. So the bytes in flight are limited to what
//! commits within [`TARGET_NS`] of the path's own latency. The rest waits in the groups' queues, and
//! [admission](crate::shard::writes::admission) learns here how long for.
//!
//! Invariant: a slot that is never chosen does not hold the limit. Its bytes have left the queues once a later slot is
//! chosen; without such a slot, a timeout releases them.

use synod_wal::record::RECORD_HEADER_BYTES;

use super::sharing::QUANTUM_BYTES;
use crate::metrics::SlotTimes;

/// Well below the timeouts of a leader and of a WAL.
const TARGET_NS: u64 = 100_000_000;
/// The lowest limit, and as much again for each [`ROUND_TRIP_NS`] of a link.
const BYTES_MIN: u64 = 256 << 10;
const ROUND_TRIP_NS: u64 = 20_000_000;
/// A slot up to this size takes hardly longer than an empty one.
const SMALL_BYTES: u64 = 16 << 10;
/// A batch that has waited this long for its slot shows a backlog.
pub(crate) const BACKLOG_NS: u64 = 50_000_000;

/// The bytes that a shard has proposed up to some slot, for light and for bulk groups.
#[derive(Clone, Copy, Default, Debug)]
struct Sent([u64; 2]);

impl Sent {
    fn total(self) -> u64 {
        self.0[0] + self.0[1]
    }
}

/// A slot's place in the queues.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Place {
    end: Sent,
    /// The bytes that were in flight with it.
    in_flight: u64,
}

#[derive(Default, Debug)]
pub(crate) struct Pace {
    limit_bytes: u64,
    /// What would have committed within the target, at the speed of the latest slot that was not small.
    estimate_bytes: Option<u64>,
    sent: Sent,
    /// The bytes that have left the queues.
    cleared: Sent,
    /// When bytes last left the queues, or entered empty ones.
    progress_ns: u64,
    /// The shortest latency of a small slot with nothing ahead. It creeps up, so that it follows a slower path.
    lone_ns: u64,
    /// A round trip and a small write, for a load without such slots.
    path_ns: u64,
    /// What the links add to the lowest limit.
    link_bytes: u64,
    rate: BacklogRate,
}

impl Pace {
    /// The round trip includes the links' own queues, which the [window](super::window) limits.
    pub(super) fn set_path(&mut self, round_trip_ns: u64, write_ns: u64) {
        self.path_ns = round_trip_ns + write_ns;
        self.link_bytes = round_trip_ns / ROUND_TRIP_NS * BYTES_MIN;
    }

    fn target_ns(&self) -> u64 {
        TARGET_NS + 2 * self.lone_ns.max(self.path_ns)
    }

    fn in_flight(&self) -> u64 {
        self.sent.total() - self.cleared.total()
    }

    /// The size at which batches are cut. The last slot that is admitted exceeds the limit by up to this much.
    pub(super) fn batch_bytes_max(&self) -> usize {
        self.estimate_bytes.map_or(usize::MAX, |bytes| QUANTUM_BYTES.max(bytes.max(self.link_bytes) as usize / 4))
    }

    /// Whether another slot may be proposed. Each class can have half of the limit, however busy the other is.
    #[inline]
    pub(crate) fn admits(&mut self, is_bulk: bool, now_ns: u64) -> bool {
        let limit = self.limit_bytes.max(BYTES_MIN + self.link_bytes);
        if self.in_flight() < limit {
            return true;
        }
        if now_ns > self.progress_ns + 4 * self.target_ns() {
            self.cleared = self.sent;
        }
        let class = usize::from(is_bulk);
        self.sent.0[class] - self.cleared.0[class] < limit / 2
    }

    #[inline]
    pub(crate) fn on_proposed(&mut self, bytes: usize, is_bulk: bool, now_ns: u64) -> Place {
        if self.in_flight() == 0 {
            self.progress_ns = now_ns;
        }
        self.sent.0[usize::from(is_bulk)] += (RECORD_HEADER_BYTES + bytes) as u64;
        Place { end: self.sent, in_flight: self.in_flight() }
    }

    #[inline]
    pub(super) fn on_chosen(&mut self, place: Place, bytes: usize, times: &SlotTimes, now_ns: u64) {
        self.rate.add(bytes as u64, times.closed.saturating_sub(times.opened) >= BACKLOG_NS, now_ns);
        if place.end.total() <= self.cleared.total() {
            return;
        }
        self.cleared = place.end;
        self.progress_ns = now_ns;
        let took_ns = now_ns.saturating_sub(times.closed).max(1);
        if place.in_flight <= SMALL_BYTES {
            let crept_ns = self.lone_ns + self.lone_ns.div_ceil(16);
            self.lone_ns = if crept_ns == 0 { took_ns } else { took_ns.min(crept_ns) };
            return;
        }
        let target_ns = self.target_ns();
        let estimate_bytes = *self.estimate_bytes.insert(place.in_flight * target_ns / took_ns);
        if took_ns > target_ns {
            self.limit_bytes = self.limit_bytes.min(estimate_bytes);
        } else if 2 * place.in_flight > self.limit_bytes {
            // At most doubled: a throttled disk serves a short burst at any speed.
            self.limit_bytes = self.limit_bytes.max(place.in_flight * target_ns / took_ns.max(target_ns / 2));
        }
    }

    /// How long the queued bytes will take to commit, if batches are waiting for the disks or links.
    pub(crate) fn backlog_ns(&self, queued_bytes: usize) -> Option<u64> {
        Some(queued_bytes as u64 * 1_000_000 / self.rate.bytes_per_ms()?.max(1))
    }
}

/// The commit rate while there is a backlog. Without one, the rate says nothing about the disks and links.
#[derive(Default, Debug)]
struct BacklogRate {
    /// The current interval.
    since_ns: u64,
    bytes: u64,
    has_backlog: bool,
    /// The earlier intervals of this backlog. Commits come in bunches, so one alone would be far off.
    intervals: u32,
    recent_bytes: u64,
    recent_ns: u64,
}

impl BacklogRate {
    #[inline]
    fn add(&mut self, bytes: u64, has_waited: bool, now_ns: u64) {
        let elapsed_ns = now_ns.saturating_sub(self.since_ns);
        if elapsed_ns >= TARGET_NS {
            let mut next = Self { since_ns: now_ns, ..Self::default() };
            if self.has_backlog {
                next.intervals = self.intervals.saturating_add(1);
                next.recent_bytes = self.recent_bytes / 8 * 7 + self.bytes;
                next.recent_ns = self.recent_ns / 8 * 7 + elapsed_ns;
            }
            *self = next;
        }
        self.bytes += bytes;
        self.has_backlog |= has_waited;
    }

    fn bytes_per_ms(&self) -> Option<u64> {
        (self.intervals >= 2).then(|| self.recent_bytes * 1_000_000 / self.recent_ns)
    }
}

//! Tells a stalled disk from a busy one.

use super::Wal;
use crate::shard::context::Context;

/// If a WAL write is this late, the shard stops sending heartbeats so that other nodes take over leadership.
/// `leader_timeout_ms` extends it: a host that pauses during a write cannot tell that from a stalled disk.
const LATE_NS: u64 = 500_000_000;
/// The longest that a write is expected to take.
const EXPECTED_NS_MAX: u64 = 1_500_000_000;

#[derive(Clone, Copy, Default, Debug)]
struct Write {
    bytes: u64,
    took_ns: u64,
}

impl Write {
    /// How long the disk would have taken for `bytes`, at worst.
    fn scaled_ns(self, bytes: u64) -> u64 {
        self.took_ns.max(self.took_ns.saturating_mul(bytes) / self.bytes.max(1))
    }
}

#[derive(Default, Debug)]
pub(super) struct Progress {
    /// The last frames. One stall delays at most two, so it leaves their median alone.
    recent: [Write; 5],
    /// When the last frame became durable.
    durable_ns: u64,
    /// Since when the WAL has had no open segment.
    closed_since_ns: Option<u64>,
}

impl Wal {
    pub(crate) fn record_write_latency(&mut self, bytes: u64, took_ns: u64, now_ns: u64) {
        self.progress.recent.rotate_right(1);
        self.progress.recent[0] = Write { bytes, took_ns };
        self.progress.durable_ns = now_ns;
    }

    /// Called on each tick.
    pub(crate) fn watch_segment(&mut self, cx: &Context) {
        let since_ns = self.progress.closed_since_ns.unwrap_or(cx.now_ns);
        self.progress.closed_since_ns = self.writer.open_generation().is_none().then_some(since_ns);
    }

    /// Whether the WAL has stalled. Such a node must not remain leader.
    pub(crate) fn is_stuck(&self, cx: &Context) -> bool {
        // A throttled disk may complete the frames in flight together.
        let bytes = self.frames.in_flight.iter().map(|frame| frame.bytes).sum();
        let mut recent_ns = self.progress.recent.map(|write| write.scaled_ns(bytes));
        recent_ns.sort_unstable();
        let [_, _, usual_ns, ..] = recent_ns;
        let limit_ns = usual_ns.saturating_mul(2).min(EXPECTED_NS_MAX) + cx.timeouts.over(0).scaled(LATE_NS);
        // A frame that waits while the disk completes another is not late.
        let writing_since_ns = self.frames.oldest_submitted_ns().map(|ns| ns.max(self.progress.durable_ns));
        let mut waits = [writing_since_ns, self.progress.closed_since_ns].into_iter().flatten();
        waits.any(|since_ns| cx.now_ns > since_ns + limit_ns)
    }
}

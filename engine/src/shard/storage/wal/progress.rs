//! Tells a stalled disk from a busy one.

use super::Wal;
use crate::shard::context::Context;

/// If a WAL write is this late, the shard stops sending heartbeats so that other nodes take over leadership.
/// `leader_timeout_ms` extends it: a host that pauses during a write cannot tell that from a stalled disk.
const LATE_NS: u64 = 500_000_000;
/// The longest that a write is expected to take.
const EXPECTED_NS_MAX: u64 = 1_500_000_000;
/// Each byte in flight gets this much more time. Recent latencies do not show the bandwidth: a throttled disk serves a
/// burst at any speed, and then holds all frames in flight until it has the credit for them.
const NS_PER_BYTE: u64 = 250;

#[derive(Default, Debug)]
pub(super) struct Progress {
    /// The latencies of the last frames. One stall delays at most two, so it leaves their median alone.
    recent_ns: [u64; 5],
    /// Since when the WAL has had no open segment.
    closed_since_ns: Option<u64>,
}

impl Wal {
    pub(crate) fn record_write_latency(&mut self, took_ns: u64) {
        self.progress.recent_ns.rotate_right(1);
        self.progress.recent_ns[0] = took_ns;
    }

    /// Called on each tick.
    pub(crate) fn watch_segment(&mut self, cx: &Context) {
        let since_ns = self.progress.closed_since_ns.unwrap_or(cx.now_ns);
        self.progress.closed_since_ns = self.writer.open_generation().is_none().then_some(since_ns);
    }

    /// Whether the WAL has stalled. Such a node must not remain leader.
    pub(crate) fn is_stuck(&self, cx: &Context) -> bool {
        let mut recent_ns = self.progress.recent_ns;
        recent_ns.sort_unstable();
        let [_, _, usual_ns, ..] = recent_ns;
        let transfer_ns = self.frames.in_flight.iter().map(|frame| frame.bytes * NS_PER_BYTE).sum::<u64>();
        let limit_ns = (2 * usual_ns + transfer_ns).min(EXPECTED_NS_MAX) + cx.timeouts.over(0).scaled(LATE_NS);
        let mut waits = [self.frames.oldest_submitted_ns(), self.progress.closed_since_ns].into_iter().flatten();
        waits.any(|since_ns| cx.now_ns > since_ns + limit_ns)
    }
}

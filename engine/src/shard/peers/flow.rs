//! Measures links, so that windows and timeouts fit them: `docs/internals/flow_control.md`.
//!
//! Invariants:
//! - A short link has a round trip of zero, so only the fixed windows and the configured timeouts apply to it.
//! - A measured window follows delivered bytes, never offered ones: a slow link or disk does not widen it.

use synod_core::replica::VOTERS_MAX;

use super::Peers;
use crate::shard::context::Context;
use crate::shard::group::Group;

/// The fixed windows fill a link with a shorter round trip than this.
const LONG_LINK_NS: u64 = 5_000_000;
/// A longer delay indicates a stalled peer rather than a distant one.
const ROUND_TRIP_NS_MAX: u64 = 500_000_000;
/// A link's round trip is the shortest of this many heartbeats', which excludes most queueing.
const HEARTBEATS: usize = 16;
/// A throughput is forgotten after this many round trips without a sample.
const STALE_ROUND_TRIPS: u64 = 16;
/// The most that a long link adds to the limit of its outbox.
pub(crate) const OUTBOX_EXTRA_BYTES_MAX: usize = 48 << 20;

/// Measures the throughput of a stream, which gives its bandwidth-delay product.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Throughput {
    /// Bytes delivered since `since_ns`.
    bytes: u64,
    since_ns: u64,
    bytes_per_ms: u64,
}

impl Throughput {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }

    /// Takes a sample, at most once per round trip. The estimate rises at once and falls slowly, since a stream that
    /// its window limits arrives in bursts.
    pub(crate) fn sample(&mut self, round_trip_ns: u64, now_ns: u64) {
        let elapsed_ns = now_ns.saturating_sub(self.since_ns);
        if elapsed_ns > round_trip_ns {
            let earlier = if self.is_stale(round_trip_ns, now_ns) { 0 } else { self.bytes_per_ms / 4 * 3 };
            let bytes_per_ms = earlier.max(self.bytes.saturating_mul(1_000_000) / elapsed_ns.max(LONG_LINK_NS));
            *self = Self { bytes: 0, since_ns: now_ns, bytes_per_ms };
        }
    }

    fn is_stale(&self, round_trip_ns: u64, now_ns: u64) -> bool {
        now_ns > self.since_ns + STALE_ROUND_TRIPS * round_trip_ns
    }

    /// Twice the bandwidth-delay product, in bytes. So a window keeps doubling until something else is the limit.
    pub(crate) fn window(&self, round_trip_ns: u64, now_ns: u64) -> usize {
        if self.is_stale(round_trip_ns, now_ns) {
            return 0;
        }
        (self.bytes_per_ms.saturating_mul(2 * round_trip_ns) / 1_000_000) as usize
    }
}

/// The measurements of the link to one peer.
#[derive(Debug, Default)]
pub(crate) struct Link {
    heartbeats_ns: [u64; HEARTBEATS],
    heartbeats: usize,
    round_trip_ns: u64,
    sent: Throughput,
    /// When bytes last waited for room in the socket.
    backlog_ns: u64,
}

impl Link {
    pub(super) fn on_heartbeat_response(&mut self, took_ns: u64) {
        self.heartbeats_ns[self.heartbeats % HEARTBEATS] = took_ns;
        self.heartbeats += 1;
        let shortest_ns = self.shortest_ns();
        self.round_trip_ns = if shortest_ns < LONG_LINK_NS { 0 } else { shortest_ns };
    }

    /// The shortest recent round trip, also of a short link.
    pub(crate) fn shortest_ns(&self) -> u64 {
        self.heartbeats_ns.into_iter().take(self.heartbeats).fold(ROUND_TRIP_NS_MAX, u64::min)
    }

    /// The last round trip, with its queueing.
    pub(crate) fn latest_ns(&self) -> u64 {
        self.heartbeats_ns[(self.heartbeats + HEARTBEATS - 1) % HEARTBEATS].min(ROUND_TRIP_NS_MAX)
    }

    /// The bytes that a long link carries per round trip, if more are waiting; otherwise 0.
    pub(crate) fn saturated_bytes(&self, now_ns: u64) -> usize {
        if now_ns < self.backlog_ns + 2 * self.round_trip_ns {
            self.sent.window(self.round_trip_ns, now_ns) / 2
        } else {
            0
        }
    }

    /// The round trip without queueing; zero if the link is short or not measured yet.
    pub(crate) fn round_trip_ns(&self) -> u64 {
        self.round_trip_ns
    }
}

impl Peers {
    /// Fits the timeouts and the outboxes to the links. An outbox keeps WAL frames in memory, so it exceeds its fixed
    /// limit only while the shard `has_memory`.
    pub(crate) fn adapt_to_links(&mut self, has_memory: bool, cx: &mut Context) {
        self.longest_round_trip_ns = 0;
        for peer in self.all.iter_mut().filter(|peer| peer.connection.is_some()) {
            if !peer.outbox.is_empty() {
                peer.link.backlog_ns = cx.now_ns;
            }
            let Link { round_trip_ns, ref mut sent, .. } = peer.link;
            self.longest_round_trip_ns = self.longest_round_trip_ns.max(round_trip_ns);
            sent.add(peer.outbox.take_sent_bytes());
            sent.sample(round_trip_ns, cx.now_ns);
            // Replication and catch-up may both release a whole window at once, and those windows may be growing.
            let extra = if has_memory { 4 * sent.window(round_trip_ns, cx.now_ns) } else { 0 };
            let extra_max = OUTBOX_EXTRA_BYTES_MAX.min(cx.config.buffer_share(OUTBOX_EXTRA_BYTES_MAX));
            peer.outbox.set_extra_bytes(extra.min(extra_max));
        }
        cx.timeouts = cx.timeouts.over(self.longest_round_trip_ns);
    }

    /// The longest [round trip](Link::round_trip_ns) to a connected peer.
    pub(crate) fn longest_round_trip_ns(&self) -> u64 {
        self.longest_round_trip_ns
    }

    /// The [round trip](Link::round_trip_ns) to a group's nearest `quorum` of live voters, which includes this node.
    /// Without one, the longest: a voter may only seem down because its heartbeats wait behind its promise.
    pub(crate) fn quorum_round_trip_ns(&self, group: &Group, quorum: usize) -> u64 {
        if self.longest_round_trip_ns == 0 {
            return 0;
        }
        let voters = group.replica.members().iter().filter_map(|member| Some(&self[self.peer_of(group, *member)?]));
        let mut times_ns = [self.longest_round_trip_ns; VOTERS_MAX];
        for (time_ns, peer) in times_ns.iter_mut().zip(voters.filter(|peer| peer.is_up())) {
            *time_ns = peer.link.round_trip_ns;
        }
        times_ns.sort_unstable();
        // This node is one of the quorum, which the farthest of the nearest `quorum - 1` peers completes.
        times_ns.into_iter().take(quorum.saturating_sub(1)).next_back().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn a_round_trip_ignores_queueing_and_follows_a_lasting_change() {
        let mut link = Link::default();
        let mut after = |heartbeats, ms| {
            (0..heartbeats).for_each(|_| link.on_heartbeat_response(ms * MS));
            link.round_trip_ns() / MS
        };
        assert_eq!([after(1, 80), after(HEARTBEATS - 1, 200), after(1, 200)], [80, 80, 200]);
        assert_eq!([after(HEARTBEATS, 9000), after(1, 1)], [500, 0]);
    }

    #[test]
    fn a_window_settles_at_twice_the_bandwidth_delay_product() {
        let (mut throughput, mut now_ns) = (Throughput::default(), 0);
        for product in [8_000_000, 500_000] {
            for _ in 0..16 {
                throughput.add(throughput.window(100 * MS, now_ns).clamp(100_000, product));
                now_ns += 100 * MS + 1;
                throughput.sample(100 * MS, now_ns);
            }
            assert!(throughput.window(100 * MS, now_ns).abs_diff(2 * product) < product / 100);
        }
        assert_eq!(throughput.window(0, now_ns), 0, "a short link");
        assert_eq!(throughput.window(100 * MS, now_ns + 2000 * MS), 0, "an idle stream");
    }
}

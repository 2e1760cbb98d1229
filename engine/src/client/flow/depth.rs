//! Sizes a sender's pipeline of full-sized requests to the link: `docs/internals/flow_control.md`.
//!
//! The *base* is a request's latency without queueing. The depth doubles per round trip until responses take twice as
//! long, which is at twice the bandwidth-delay product. So a slow link or disk does not deepen the pipeline.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::BATCHES_MAX;
use crate::api::limits::POSITIONS_MAX;

/// Each batch takes one of the leader's slots, which all senders share.
const SPREAD_BATCHES_MAX: usize = 24;

/// With a shorter base, the least depth fills the link.
const LONG_BASE: Duration = Duration::from_millis(5);
/// A longer queue would risk the response timeouts.
pub(crate) const LATENCY_MAX: Duration = Duration::from_secs(1);

/// How many requests may be in flight.
#[derive(Clone, Debug)]
pub(crate) struct Depth {
    requests: usize,
    limits: RangeInclusive<usize>,
    base: Duration,
}

impl Default for Depth {
    fn default() -> Self {
        Self::new(POSITIONS_MAX..=BATCHES_MAX)
    }
}

impl Depth {
    pub(crate) fn new(limits: RangeInclusive<usize>) -> Self {
        Self { requests: *limits.start(), limits, base: Duration::MAX }
    }

    pub(crate) fn get(&self) -> usize {
        self.requests
    }

    /// The time between the newest batch in flight and the next; `None` if that waits for a response. On a long link,
    /// batches that are not full are spread over the round trip.
    pub(crate) fn spacing_ns(&self, in_flight: usize, is_full: bool) -> Option<u64> {
        if is_full {
            return (in_flight < self.requests).then_some(0);
        }
        let shares = SPREAD_BATCHES_MAX.min(self.requests);
        let is_long = (LONG_BASE..Duration::MAX).contains(&self.base);
        if !is_long || in_flight >= shares {
            return None;
        }
        Some((self.base.as_nanos() as u64).div_ceil(shares as u64))
    }

    /// A request that was sent behind `ahead` others got its response after `took`.
    pub(crate) fn on_response(&mut self, ahead: usize, took: Duration) {
        // A lone request may also show that the link has become longer.
        self.base = if ahead == 0 { took } else { self.base.min(took) };
        if self.base < LONG_BASE || took >= (2 * self.base).min(LATENCY_MAX) {
            self.requests = (self.requests - 1).max(*self.limits.start());
        } else if 2 * (ahead + 1) >= self.requests {
            self.requests = (self.requests + 1).min(*self.limits.end());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The depth on a link that takes `transfer_ms` per request, for a caller with `offered` requests.
    fn settle(depth: &mut Depth, round_trip_ms: u64, transfer_ms: u64, offered: usize) -> usize {
        for number in 1..500 {
            let in_flight = depth.get().min(offered).min(number);
            let took_ms = (round_trip_ms + transfer_ms).max(in_flight as u64 * transfer_ms);
            depth.on_response(in_flight - 1, Duration::from_millis(took_ms));
        }
        depth.get()
    }

    #[test]
    fn the_depth_follows_the_bandwidth_delay_product() {
        let mut depth = Depth::new(1..=32);
        for (round_trip_ms, transfer_ms, expected) in
            [(1, 1, 1..=1), (200, 1, 32..=32), (80, 10, 17..=18), (1, 100, 2..=3), (1, 2000, 1..=1), (1, 1, 1..=1)]
        {
            let found = settle(&mut depth, round_trip_ms, transfer_ms, usize::MAX);
            assert!(expected.contains(&found), "{found} at {round_trip_ms} and {transfer_ms} ms");
        }
    }

    #[test]
    fn an_unused_depth_does_not_grow() {
        assert_eq!(settle(&mut Depth::new(8..=48), 200, 1, 3), 8);
    }
}

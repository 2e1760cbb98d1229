//! The cluster clock: the wall-clock time that a majority of the nodes agree on. No single node's clock is trusted.
//!
//! Invariant: between two [votes](vote), time advances by a monotonic clock, so a change of the system clock has no
//! effect until other nodes confirm it. Entries are stamped with this time, and only entries advance a group's time.

pub(crate) mod keeper;
pub(crate) mod vote;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use crate::machine::system_us;

/// A group whose time is further ahead is set back. Leaders may differ by up to twice [`vote::TOLERANCE_US`].
pub(crate) const AHEAD_MS_MAX: u64 = 5_000;

/// Microseconds since boot. This clock cannot be set, and keeps running while the host is suspended.
pub(super) fn monotonic_us() -> i64 {
    synod::clock::uptime().as_micros() as i64
}

pub(super) fn monotonic_ms() -> u64 {
    monotonic_us() as u64 / 1000
}

/// System time minus monotonic time.
fn own_offset_us() -> i64 {
    // Retry if the thread was preempted between the readings.
    loop {
        let before = monotonic_us();
        let system = system_us();
        let after = monotonic_us();
        if after - before < 1000 {
            return system as i64 - after;
        }
    }
}

#[derive(Debug)]
pub(crate) struct Clock {
    /// Cluster time minus monotonic time.
    offset_us: AtomicI64,
    /// A majority of clocks has agreed, or the wait for a majority has timed out.
    is_ready: AtomicBool,
    /// The highest [transaction time](crate::store::Store::latest_ms) seen in any group.
    latest_ms: AtomicU64,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self { offset_us: own_offset_us().into(), is_ready: false.into(), latest_ms: 0.into() }
    }

    /// Unix time in microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        (monotonic_us() + self.offset_us.load(Ordering::Relaxed)).max(0) as u64
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Whether entries may be stamped with this clock.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    pub(crate) fn observe(&self, latest_ms: u64) {
        self.latest_ms.fetch_max(latest_ms, Ordering::Relaxed);
    }

    /// A new transaction's start time. Not behind any group's known time, so its deadline has not passed already.
    pub(crate) fn transaction_ms(&self) -> u64 {
        self.now_ms().max(self.latest_ms.load(Ordering::Relaxed))
    }
}

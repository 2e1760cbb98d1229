//! The time of day that a server goes by: that of the majority of the nodes, never one node's word.
//!
//! Invariant: between two [votes](vote) the time runs by a monotonic clock, so setting this node's clock has no effect before the
//! others confirm it. Leaders write this time into their entries, and only entries make a group's time pass.

pub(crate) mod keeper;
pub(crate) mod vote;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use crate::machine::system_us;

/// A group whose time is further ahead is set back. Leaders may differ by a [tolerance](vote::TOLERANCE_US) or two.
pub(crate) const AHEAD_MS_MAX: u64 = 5_000;

/// Microseconds since the host was started. Nobody sets this clock, and it runs while the host is suspended.
pub(super) fn monotonic_us() -> i64 {
    synod::uptime().as_micros() as i64
}

pub(super) fn monotonic_ms() -> u64 {
    monotonic_us() as u64 / 1000
}

/// This node's clock minus the monotonic one.
fn own_offset_us() -> i64 {
    // The thread may lose the CPU between two readings.
    loop {
        let (before, system, after) = (monotonic_us(), system_us(), monotonic_us());
        if after - before < 1000 {
            return system as i64 - after;
        }
    }
}

#[derive(Debug)]
pub(crate) struct Clock {
    /// The time of day minus the monotonic time.
    offset_us: AtomicI64,
    /// The other nodes were heard, or waited for in vain.
    is_ready: AtomicBool,
    /// The latest [time for transactions](crate::store::Store::latest_ms) that was seen in any group.
    latest_ms: AtomicU64,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self { offset_us: own_offset_us().into(), is_ready: false.into(), latest_ms: 0.into() }
    }

    /// Microseconds since 1970.
    pub(crate) fn now_us(&self) -> u64 {
        (monotonic_us() + self.offset_us.load(Ordering::Relaxed)).max(0) as u64
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Whether entries may get this time.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    pub(crate) fn observe(&self, latest_ms: u64) {
        self.latest_ms.fetch_max(latest_ms, Ordering::Relaxed);
    }

    /// When a transaction begins, by the groups' logs: however wrong their time is, it is not late from the start.
    pub(crate) fn transaction_ms(&self) -> u64 {
        self.now_ms().max(self.latest_ms.load(Ordering::Relaxed))
    }
}

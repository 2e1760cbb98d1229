//! The budget for the responses to a shard's clients. A response counts while it is read from the disk, crosses a mailbox,
//! or waits in an outbox. While the budget is exhausted, [reads wait](crate::shard::reads::postponed).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::STALLED_CHECKS;
use crate::api::limits::READ_BYTES_MAX;

/// Responses up to this size do not wait, and an outbox up to this size is not counted.
pub(crate) const UNCOUNTED_BYTES: usize = 16 << 10;

/// Other shards use the budget too, when they serve reads for this shard's clients.
#[derive(Debug)]
pub(crate) struct SendBudget {
    used: AtomicUsize,
    bytes_max: usize,
}

/// Bytes of a [`SendBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct SendCharge {
    budget: Arc<SendBudget>,
    bytes: usize,
}

impl SendBudget {
    pub(super) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), bytes_max })
    }

    pub(super) fn has_room(&self) -> bool {
        self.used.load(Ordering::Relaxed) < self.bytes_max
    }

    pub(super) fn is_unused(&self) -> bool {
        self.used.load(Ordering::Relaxed) == 0
    }

    /// Counts a response, even beyond the budget; `None` for a short one.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Option<SendCharge> {
        if bytes <= UNCOUNTED_BYTES {
            return None;
        }
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Some(SendCharge { budget: Arc::clone(self), bytes })
    }
}

impl Drop for SendCharge {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The memory that one outbox holds.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    bytes: usize,
    charge: Option<SendCharge>,
    silent_checks: u32,
}

impl Backlog {
    pub(super) fn on_queued(&mut self, bytes: usize, budget: &Arc<SendBudget>) {
        self.bytes += bytes;
        self.charge = budget.charge(self.bytes);
    }

    /// The socket has taken some bytes, and `unsent` remain.
    pub(super) fn on_sent(&mut self, unsent: usize, budget: &Arc<SendBudget>) {
        // A partly sent response still has all its memory.
        let bytes = if unsent == 0 { 0 } else { self.bytes.min(unsent + READ_BYTES_MAX) };
        *self = Self { bytes, charge: budget.charge(bytes), silent_checks: 0 };
    }

    /// A periodic check. Returns whether the client has stopped reading.
    pub(super) fn check(&mut self) -> bool {
        if self.charge.is_some() {
            self.silent_checks += 1;
        }
        self.silent_checks > STALLED_CHECKS
    }
}

//! The memory for uncommitted entries, which all submissions and writers of a client share, or all writers of a node.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const BUDGET_BYTES: usize = 64 << 20;
/// Writers leave this much to submissions.
const RESERVE_BYTES: usize = 8 << 20;
/// A writer with fewer bytes may always append. So it waits only for its own commits, never for a blocked neighbour.
const FLOOR_BYTES: usize = 16 << 10;

#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(BUDGET_BYTES).into())
    }

    pub(super) async fn take(&self, bytes: usize) -> OwnedSemaphorePermit {
        Arc::clone(&self.0).acquire_many_owned(bytes.min(BUDGET_BYTES) as u32).await.expect("it is never closed")
    }

    pub(super) fn share(&self) -> Share {
        Share(Arc::clone(&self.0).try_acquire_many_owned(0).expect("it is never closed"))
    }
}

/// A writer's part of a budget. The more it has, the more it must leave free: a lone writer gets half.
pub(super) struct Share(OwnedSemaphorePermit);

impl Share {
    /// Whether a writer with `used` bytes may add `more`.
    pub(super) fn admits(&mut self, used: usize, more: usize) -> bool {
        let (held, budget) = (self.0.num_permits(), self.0.semaphore());
        let wanted = (used + more).saturating_sub(held + FLOOR_BYTES).next_multiple_of(FLOOR_BYTES);
        wanted == 0
            || budget.available_permits() >= wanted + (held + wanted).max(RESERVE_BYTES)
                && Arc::clone(budget).try_acquire_many_owned(wanted as u32).map(|permit| self.0.merge(permit)).is_ok()
            || used < FLOOR_BYTES
    }

    pub(super) fn shrink_to(&mut self, used: usize) {
        if self.0.num_permits() > used {
            self.0.split(self.0.num_permits() - used);
        }
    }
}

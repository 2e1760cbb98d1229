//! The memory for uncommitted entries, which all submissions and writers of a client share, or all writers of a node.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::background::{Background, Ended};
use super::lock;
use super::retry::Deadline;

const BUDGET_BYTES: usize = 64 << 20;
/// Writers leave this much to submissions.
const RESERVE_BYTES: usize = 8 << 20;
/// A writer with fewer bytes may always append. So it waits only for its own commits, never for a blocked neighbour.
const FLOOR_BYTES: usize = 16 << 10;
/// How long memory is kept for a caller whose turn has come.
const OFFER: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(BUDGET_BYTES).into())
    }

    /// Fails while other callers wait.
    pub(super) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_many_owned(bytes.min(BUDGET_BYTES) as u32).ok()
    }

    /// Waits for memory, in the order of the calls; `None` after the deadline.
    ///
    /// A task queues for the caller, and then offers it the memory. A caller that does not poll in time loses its turn,
    /// so that it blocks nobody.
    pub(super) async fn take(
        &self,
        bytes: usize,
        deadline: Deadline,
        background: &Background,
    ) -> Result<Option<OwnedSemaphorePermit>, Ended> {
        loop {
            let (offer, offered) = oneshot::channel();
            let turn = Arc::clone(&self.0).acquire_many_owned(bytes.min(BUDGET_BYTES) as u32);
            let task = background.run(async move {
                if let Ok(memory) = timeout(deadline.left(), turn).await {
                    let memory = Arc::new(Mutex::new(memory.ok()));
                    let _ = offer.send(Arc::downgrade(&memory));
                    sleep(OFFER).await;
                }
            });
            let Ok(offer) = offered.await else { return task.await.map(|()| None) };
            let memory = offer.upgrade().and_then(|memory| lock(&memory).take()).or_else(|| self.try_take(bytes));
            if memory.is_some() || deadline.has_passed() {
                return Ok(memory);
            }
        }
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
        let held = self.0.num_permits();
        let budget = self.0.semaphore();
        let wanted = (used + more).saturating_sub(held + FLOOR_BYTES).next_multiple_of(FLOOR_BYTES);
        if wanted == 0 {
            return true;
        }
        let leaves_enough = budget.available_permits() >= wanted + (held + wanted).max(RESERVE_BYTES);
        if leaves_enough && let Ok(permit) = Arc::clone(budget).try_acquire_many_owned(wanted as u32) {
            self.0.merge(permit);
            return true;
        }
        used < FLOOR_BYTES
    }

    pub(super) fn shrink_to(&mut self, used: usize) {
        if self.0.num_permits() > used {
            self.0.split(self.0.num_permits() - used);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_parked_waiter_loses_its_turn_and_gets_a_later_one() {
        let (budget, background) = (Budget::new(), Background::current().unwrap());
        let take = || Box::pin(budget.take(BUDGET_BYTES, Deadline::never(), &background));
        let (all, mut parked) = (budget.try_take(BUDGET_BYTES).unwrap(), take());
        assert!((&mut parked).now_or_never().is_none());
        assert!(budget.take(1, Deadline::after(Duration::ZERO), &background).await.unwrap().is_none());
        drop(all);
        let all = take().await.unwrap().unwrap();
        assert!((&mut parked).now_or_never().is_none());
        drop(all);
        assert_eq!(parked.await.unwrap().unwrap().num_permits(), BUDGET_BYTES);
    }
}

//! The outcome of a writer's batch, which the futures of its entries share.

use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

use futures_util::task::AtomicWaker;

use crate::api::log::LogError;
use crate::client::lock;

#[derive(Default, Debug)]
pub(super) struct Receipt {
    first_index: OnceLock<Result<u64, LogError>>,
    wakers: Mutex<Vec<Waker>>,
    /// The task that holds the batch back until a commit is awaited.
    sender: AtomicWaker,
}

impl Receipt {
    /// Sets the outcome, unless it has one, and adds the waiting tasks to `wakers`.
    pub(super) fn resolve(&self, first_index: Result<u64, LogError>, wakers: &mut Vec<Waker>) {
        self.first_index.get_or_init(|| first_index);
        wakers.append(&mut lock(&self.wakers));
    }

    /// Whether a task awaits one of the commits. If not, the first such task wakes `sender`.
    pub(super) fn is_awaited(&self, sender: &Waker) -> bool {
        self.sender.register(sender);
        !lock(&self.wakers).is_empty()
    }

    pub(super) fn commit(self: &Arc<Self>, position: usize) -> Commit {
        Commit { receipt: Arc::clone(self), position: position as u32, waker: None }
    }
}

/// Resolves to an appended entry's index, once that entry and all earlier ones of its writer are durable on a quorum.
/// Dropping the future does not cancel the append.
#[derive(Debug)]
pub struct Commit {
    receipt: Arc<Receipt>,
    position: u32,
    /// The position of this future's waker in the receipt.
    waker: Option<usize>,
}

impl Future for Commit {
    type Output = Result<u64, LogError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { receipt, position, waker } = self.get_mut();
        if receipt.first_index.get().is_none() {
            let mut wakers = lock(&receipt.wakers);
            let count = wakers.len();
            match wakers.get_mut(*waker.get_or_insert(count)) {
                Some(known) => known.clone_from(context.waker()),
                None => wakers.push(context.waker().clone()),
            }
            drop(wakers);
            receipt.sender.wake();
        }
        let outcome = receipt.first_index.get().cloned();
        outcome.map_or(Poll::Pending, |first| Poll::Ready(first.map(|index| index.saturating_add((*position).into()))))
    }
}

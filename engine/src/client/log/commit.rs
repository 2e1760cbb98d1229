//! The outcome of a writer's batch, which the futures of its entries share.

use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

use futures_util::task::AtomicWaker;

use crate::api::log::LogError;
use crate::client::lock;

#[derive(Default, Debug)]
pub(super) struct Receipt {
    fate: OnceLock<Fate>,
    wakers: Mutex<Vec<Waker>>,
    /// The task that holds the batch back until a commit is awaited.
    sender: AtomicWaker,
}

#[derive(Debug)]
enum Fate {
    /// With the index of the batch's first entry.
    Ended(Result<u64, LogError>),
    /// The entries from `position` on have the second receipt, and the others the first.
    Split { position: u32, first: Arc<Receipt>, second: Arc<Receipt> },
}

impl Receipt {
    /// Sets the outcome, unless it has one, and adds the waiting tasks to `wakers`.
    pub(super) fn resolve(&self, first_index: Result<u64, LogError>, wakers: &mut Vec<Waker>) {
        self.decide(Fate::Ended(first_index), wakers);
    }

    /// Returns the receipts of the entries before `position`, and of the others. The waiting tasks must be woken, so
    /// that they wait at those.
    pub(super) fn split(&self, position: usize, wakers: &mut Vec<Waker>) -> [Arc<Self>; 2] {
        let parts: [Arc<Self>; 2] = Default::default();
        let [first, second] = parts.clone();
        self.decide(Fate::Split { position: position as u32, first, second }, wakers);
        parts
    }

    fn decide(&self, fate: Fate, wakers: &mut Vec<Waker>) {
        self.fate.get_or_init(|| fate);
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

impl Commit {
    fn register(&mut self, waker: &Waker) {
        let mut wakers = lock(&self.receipt.wakers);
        let count = wakers.len();
        match wakers.get_mut(*self.waker.get_or_insert(count)) {
            Some(known) => known.clone_from(waker),
            None => wakers.push(waker.clone()),
        }
        drop(wakers);
        self.receipt.sender.wake();
    }
}

impl Future for Commit {
    type Output = Result<u64, LogError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        loop {
            if this.receipt.fate.get().is_none() {
                this.register(context.waker());
            }
            *this = match this.receipt.fate.get() {
                None => return Poll::Pending,
                Some(Fate::Ended(first_index)) => {
                    return Poll::Ready(first_index.clone().map(|index| index.saturating_add(this.position.into())));
                }
                Some(Fate::Split { position, first, second }) => match this.position.checked_sub(*position) {
                    None => first.commit(this.position as usize),
                    Some(in_second) => second.commit(in_second as usize),
                },
            };
        }
    }
}

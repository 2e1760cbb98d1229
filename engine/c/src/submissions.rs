//! Awaits a node's submissions in reused slots. A task for each would cost too much throughput.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use synod::{Executed, Pending, SubmitError};
use tokio::sync::OwnedSemaphorePermit;

use crate::boundary::lock;
use crate::completion::Callback;
use crate::result::Value;

pub(crate) type Submitted = Pending<Result<Executed, SubmitError>>;
/// With its share of the backlog.
type Call = (Submitted, Callback, OwnedSemaphorePermit);

#[derive(Default)]
struct Work {
    calls: Vec<Call>,
    woken_slots: Vec<usize>,
    /// Wakes the callback thread, if it has seen all other work.
    waker: Option<Waker>,
}

/// The end for all threads.
#[derive(Clone, Default)]
pub(crate) struct Inbox(Arc<Mutex<Work>>);

impl Inbox {
    pub(crate) fn add(&self, call: Call) {
        self.post(|work| work.calls.push(call));
    }

    fn post(&self, change: impl FnOnce(&mut Work)) {
        let mut work = lock(&self.0);
        change(&mut work);
        let waker = work.waker.take();
        drop(work);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

struct SlotWaker(usize, Inbox);

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.1.post(|work| work.woken_slots.push(self.0));
    }
}

/// The end for the callback thread: a future that never ends. Dropping it runs the remaining callbacks.
#[derive(Default)]
pub(crate) struct Submissions {
    inbox: Inbox,
    /// Takes turns with the inbox's buffers.
    work: Work,
    slots: Vec<(Option<Call>, Waker)>,
    free_slots: Vec<usize>,
}

impl Submissions {
    pub(crate) fn inbox(&self) -> Inbox {
        self.inbox.clone()
    }

    fn step(&mut self, waker: Option<Waker>) {
        let Self { inbox, work, slots, free_slots } = self;
        work.waker = waker;
        std::mem::swap(work, &mut lock(&inbox.0));
        for call in work.calls.drain(..) {
            let slot = free_slots.pop().unwrap_or_else(|| {
                slots.push((None, Arc::new(SlotWaker(slots.len(), inbox.clone())).into()));
                slots.len() - 1
            });
            slots[slot].0 = Some(call);
            work.woken_slots.push(slot);
        }
        for slot in work.woken_slots.drain(..) {
            if let (Some((submitted, ..)), waker) = &mut slots[slot]
                && let Poll::Ready(outcome) = Pin::new(submitted).poll(&mut Context::from_waker(waker))
                && let Some((_, mut callback, memory)) = slots[slot].0.take()
            {
                // The callback may make the next call.
                drop(memory);
                callback.run(outcome.map(Value::Executed).map_err(Into::into));
                free_slots.push(slot);
            }
        }
    }
}

impl Future for Submissions {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.step(Some(context.waker().clone()));
        Poll::Pending
    }
}

impl Drop for Submissions {
    fn drop(&mut self) {
        self.step(None);
    }
}

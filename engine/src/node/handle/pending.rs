//! A response that arrives from another thread.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use crate::api::oneshot::{Completer, Receiver, oneshot};
use crate::node::mailbox::ShardId;

/// The pending response to a request. Await it, or block on it with [`Pending::wait`].
pub struct Pending<T> {
    answer: Receiver<T>,
    /// The shard that responds, if any.
    shard: Option<ShardId>,
}

/// If the completer is dropped without a response, the future resolves to the fallback value `lost`.
pub(in crate::node) fn pending<T>(lost: T) -> (Completer<T>, Pending<T>) {
    let (completer, answer) = oneshot(lost);
    (completer, Pending { answer, shard: None })
}

fn unparks_this_thread() -> Waker {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    Waker::from(Arc::new(Unpark(std::thread::current())))
}

impl<T> Future for Pending<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.answer.poll(context.waker())
    }
}

impl<T> Pending<T> {
    pub(super) fn served_by(self, shard: ShardId) -> Self {
        Self { shard: Some(shard), ..self }
    }

    /// Blocks this thread until the response arrives.
    ///
    /// # Panics
    /// On the thread of the shard that must respond, where it would deadlock. So do all blocking calls of a
    /// [`Handle`](super::Handle).
    pub fn wait(mut self) -> T {
        let waker = unparks_this_thread();
        loop {
            match Pin::new(&mut self).poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(value) => return value,
                Poll::Pending => {
                    self.shard.into_iter().for_each(ShardId::assert_not_own_thread);
                    std::thread::park();
                }
            }
        }
    }

    /// Blocks this thread for at most `timeout`. A timeout does not cancel the request: a proposal may still commit.
    ///
    /// # Errors
    /// On timeout, returns the future, so that you can wait again.
    pub fn wait_timeout(mut self, timeout: Duration) -> Result<T, Self> {
        let waker = unparks_this_thread();
        let begin = Instant::now();
        loop {
            if let Poll::Ready(value) = Pin::new(&mut self).poll(&mut Context::from_waker(&waker)) {
                return Ok(value);
            }
            // A timeout may be longer than a clock can represent.
            let left = timeout.saturating_sub(begin.elapsed());
            if left.is_zero() {
                return Err(self);
            }
            std::thread::park_timeout(left);
        }
    }
}

pub(super) fn answered<T>(answer: T) -> Pending<T> {
    let (completer, pending) = pending(answer);
    drop(completer);
    pending
}

//! A response that arrives from another thread.
//!
//! A shard times out its own requests, since only the shard knows whether a request had an effect. But a shard may be
//! blocked, or a request may be with an apply thread, so the caller's side enforces every timeout too.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use super::alarms::Alarm;
use super::nanoseconds;
use crate::api::oneshot::{Completer, Receiver, oneshot, unparks_this_thread};
use crate::api::responses::Response;
use crate::clock::now_ns;
use crate::node::mailbox::ShardId;

/// How long after a timeout the shard may still report the precise outcome.
pub(in crate::node) const GRACE: Duration = Duration::from_millis(500);

/// When the caller of a request with this timeout stops waiting.
pub(super) fn expiry_ns(timeout: Duration) -> u64 {
    now_ns().saturating_add(nanoseconds(timeout.saturating_add(GRACE)))
}

struct Expiry<T> {
    at_ns: u64,
    response: fn() -> T,
    alarm: Option<Alarm>,
}

enum Source<T> {
    Own(Receiver<T>),
    Shared(Response<T>),
}

/// The pending response to a request. Await it, or block on it with [`Pending::wait`].
pub struct Pending<T> {
    source: Source<T>,
    /// The shard that responds, if any.
    shard: Option<ShardId>,
    expiry: Option<Expiry<T>>,
}

/// If the completer is dropped without a response, the future resolves to the fallback value `lost`.
pub(in crate::node) fn pending<T>(lost: T) -> (Completer<T>, Pending<T>) {
    let (completer, answer) = oneshot(lost);
    (completer, Pending { source: Source::Own(answer), shard: None, expiry: None })
}

impl<T> Future for Pending<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let this = self.get_mut();
        let polled = this.check(context.waker());
        if let Some(expiry) = &mut this.expiry {
            expiry.alarm = match polled {
                Poll::Pending => Some(Alarm::set(expiry.at_ns, context.waker().clone())),
                Poll::Ready(_) => None,
            };
        }
        polled
    }
}

impl<T> Pending<T> {
    pub(super) fn shared(response: Response<T>) -> Self {
        Self { source: Source::Shared(response), shard: None, expiry: None }
    }

    pub(super) fn served_by(self, shard: ShardId) -> Self {
        Self { shard: Some(shard), ..self }
    }

    /// Resolves to `response` if there is no other response by `timeout` and a grace period.
    pub(super) fn or_after(self, timeout: Duration, response: fn() -> T) -> Self {
        Self { expiry: Some(Expiry { at_ns: expiry_ns(timeout), response, alarm: None }), ..self }
    }

    fn check(&mut self, waker: &Waker) -> Poll<T> {
        let polled = match &mut self.source {
            Source::Own(receiver) => receiver.poll(waker),
            Source::Shared(response) => response.poll(waker),
        };
        match (polled, &self.expiry) {
            (Poll::Pending, Some(expiry)) if expiry.at_ns <= now_ns() => Poll::Ready((expiry.response)()),
            (polled, _) => polled,
        }
    }

    fn until_expiry(&self) -> Option<Duration> {
        self.expiry.as_ref().map(|expiry| Duration::from_nanos(expiry.at_ns.saturating_sub(now_ns())))
    }

    /// Blocks this thread until the response arrives.
    ///
    /// # Panics
    /// On the thread of the shard that must respond, where it would deadlock. So do all blocking calls of a
    /// [`Handle`](super::Handle).
    pub fn wait(mut self) -> T {
        let waker = unparks_this_thread();
        loop {
            match self.check(&waker) {
                Poll::Ready(value) => return value,
                Poll::Pending => {
                    if let Some(shard) = self.shard {
                        shard.assert_not_own_thread();
                    }
                    match self.until_expiry() {
                        Some(left) => std::thread::park_timeout(left),
                        None => std::thread::park(),
                    }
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
            if let Poll::Ready(value) = self.check(&waker) {
                return Ok(value);
            }
            // A timeout may be longer than a clock can represent.
            let left = timeout.saturating_sub(begin.elapsed());
            if left.is_zero() {
                return Err(self);
            }
            match self.until_expiry() {
                Some(until) => std::thread::park_timeout(until.min(left)),
                None => std::thread::park_timeout(left),
            }
        }
    }
}

pub(super) fn answered<T>(answer: T) -> Pending<T> {
    let (completer, pending) = pending(answer);
    drop(completer);
    pending
}

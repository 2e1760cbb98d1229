//! The responses to many calls, in one allocation that their callers share.
//!
//! Invariants:
//! - Every call gets exactly one response; a dropped [`Responder`] gives the fallback.
//! - No waker is called or dropped under the lock.

pub(crate) mod chains;

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Wake, Waker};

use smallvec::SmallVec;

use chains::{ChainHead, this_thread};

enum Call<T> {
    /// With the caller's waker and thread, once it has polled.
    Waiting(Option<(Waker, usize)>),
    Ready(T),
    /// The caller has its response, or wants none.
    Closed,
}

struct State<T> {
    /// Grows on first use, so adding a call takes no lock.
    calls: SmallVec<Call<T>, 1>,
    has_expired: bool,
    /// Tasks to wake when any of these callers next polls or drops its future.
    chained: Vec<Waker>,
    /// Cancelled by its drop.
    alarm: Option<Box<dyn Any + Send>>,
}

impl<T> State<T> {
    fn calls(&mut self, range: Range<usize>) -> &mut [Call<T>] {
        while self.calls.len() < range.end {
            self.calls.push(Call::Waiting(None));
        }
        &mut self.calls[range]
    }
}

pub(crate) struct Responses<T> {
    state: Mutex<State<T>>,
    fallback: fn() -> T,
}

impl<T> Responses<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Unlocks the state, and wakes the tasks that wait for their chain.
fn finish_chain<T>(mut state: MutexGuard<'_, State<T>>) {
    if !state.chained.is_empty() {
        let chained = std::mem::take(&mut state.chained);
        drop(state);
        for waker in chained {
            waker.wake();
        }
    }
}

impl<T> ChainHead for Responses<T> {
    fn entrust(&self, number: usize, wakers: Vec<Waker>) {
        let mut state = self.lock();
        if state.chained.is_empty() {
            state.chained = wakers;
        } else {
            state.chained.extend(wakers);
        }
        if matches!(state.calls[number], Call::Closed) {
            finish_chain(state);
        }
    }

    fn finish(&self) {
        finish_chain(self.lock());
    }
}

/// Gives the fallback to all callers that still wait.
struct Expiry<T>(Weak<Responses<T>>);

impl<T> Wake for Expiry<T> {
    fn wake(self: Arc<Self>) {
        let Some(responses) = self.0.upgrade() else { return };
        let mut state = responses.lock();
        state.has_expired = true;
        let waiter_of = |call: &mut Call<T>| if let Call::Waiting(waiter) = call { waiter.take() } else { None };
        let waiters = Vec::from_iter(state.calls.iter_mut().filter_map(waiter_of));
        finish_chain(state);
        for (waker, _) in waiters {
            waker.wake();
        }
    }
}

impl<T: Send + 'static> Responses<T> {
    pub(crate) fn new(fallback: fn() -> T, expected_calls: usize) -> Arc<Self> {
        let calls = SmallVec::with_capacity(expected_calls);
        let state = State { calls, has_expired: false, chained: Vec::new(), alarm: None };
        Arc::new(Self { state: Mutex::new(state), fallback })
    }

    /// The caller's end of call `number`. Each number may be used once.
    pub(crate) fn response(self: &Arc<Self>, number: usize) -> Response<T> {
        Response { responses: Some(Arc::clone(self)), number }
    }

    pub(crate) fn responder(self: &Arc<Self>, numbers: Range<u32>) -> Responder<T> {
        Responder { responses: Arc::clone(self), numbers }
    }

    /// Gives the fallback to all callers that still wait when the alarm calls its waker.
    pub(crate) fn expire_by<A: Any + Send>(self: &Arc<Self>, set_alarm: impl FnOnce(Waker) -> A) {
        let alarm = set_alarm(Arc::new(Expiry(Arc::downgrade(self))).into());
        self.lock().alarm = Some(Box::new(alarm));
    }
}

/// One caller's end.
pub(crate) struct Response<T> {
    responses: Option<Arc<Responses<T>>>,
    number: usize,
}

impl<T> Response<T> {
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<T> {
        let responses = self.responses.as_ref().expect("a future is not polled after its end");
        let mut state = responses.lock();
        let has_expired = state.has_expired;
        let call = &mut state.calls(self.number..self.number + 1)[0];
        let is_over = has_expired || matches!(call, Call::Ready(_));
        let next = if is_over { Call::Closed } else { Call::Waiting(Some((waker.clone(), this_thread()))) };
        let previous = std::mem::replace(call, next);
        finish_chain(state);
        let value = match previous {
            Call::Ready(value) => value,
            _ if is_over => (responses.fallback)(),
            _ => return Poll::Pending,
        };
        self.responses = None;
        Poll::Ready(value)
    }
}

impl<T> Drop for Response<T> {
    fn drop(&mut self) {
        if let Some(responses) = &self.responses {
            let mut state = responses.lock();
            let _previous = std::mem::replace(&mut state.calls(self.number..self.number + 1)[0], Call::Closed);
            finish_chain(state);
        }
    }
}

/// The shard's end of consecutive calls.
pub(crate) struct Responder<T: Send + 'static> {
    responses: Arc<Responses<T>>,
    numbers: Range<u32>,
}

impl<T: Send + 'static> Responder<T> {
    pub(crate) fn calls(&self) -> u32 {
        self.numbers.end - self.numbers.start
    }

    /// Whether any of the callers still has its future.
    pub(crate) fn is_awaited(&self) -> bool {
        let numbers = self.numbers.start as usize..self.numbers.end as usize;
        self.responses.lock().calls(numbers).iter().any(|call| !matches!(call, Call::Closed))
    }

    /// One responder for each call.
    pub(crate) fn split(mut self) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || self.numbers.next().map(|number| self.responses.responder(number..number + 1)))
    }

    /// `response` is called once for each call, in order, with its position among them.
    pub(crate) fn respond(mut self, response: impl FnMut(u32) -> T) {
        self.finish(response);
    }

    /// For a responder of one call.
    pub(crate) fn respond_once(self, response: T) {
        let mut response = Some(response);
        self.respond(|_| response.take().expect("the responder has one call"));
    }

    fn finish(&mut self, mut response: impl FnMut(u32) -> T) {
        let numbers = std::mem::take(&mut self.numbers);
        let first = numbers.start as usize;
        let mut waiters = SmallVec::<_, 4>::with_capacity(numbers.len());
        let mut state = self.responses.lock();
        for (position, call) in (0..).zip(state.calls(first..numbers.end as usize)) {
            // `response` is also called for a closed call, since `respond` promises to call it for each.
            let value = response(position);
            let Call::Waiting(waiter) = &mut *call else { continue };
            if let Some((waker, thread)) = waiter.take() {
                waiters.push((waker, thread, first + position as usize));
            }
            *call = Call::Ready(value);
        }
        drop(state);
        for (waker, thread, number) in waiters {
            chains::wake(waker, thread, || (Arc::<Responses<T>>::clone(&self.responses), number));
        }
    }
}

impl<T: Send + 'static> Drop for Responder<T> {
    fn drop(&mut self) {
        if !self.numbers.is_empty() {
            let fallback = self.responses.fallback;
            self.finish(|_| fallback());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::chains::{CHAIN_NS, ChainTimeouts};
    use super::*;

    const LOST: u32 = 99;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Twenty calls whose tasks wait on another thread, and the number of their wake-ups.
    fn waiting() -> (Arc<Responses<u32>>, Vec<Response<u32>>, impl Fn() -> usize) {
        let (responses, woken) = (Responses::new(|| LOST, 1), Arc::<Woken>::default());
        let (mut calls, waker) =
            (Vec::from_iter((0..20).map(|number| responses.response(number))), Arc::clone(&woken).into());
        std::thread::scope(|scope| {
            drop(scope.spawn(|| assert!(calls.iter_mut().all(|call| call.poll(&waker).is_pending()))))
        });
        (responses, calls, move || woken.0.load(Ordering::Relaxed))
    }

    #[test]
    fn all_tasks_are_woken_whatever_the_first_one_does() {
        for case in ["polls", "is dropped", "stalls", "stalls while the shard stops"] {
            let (mut chains, (responses, mut calls, woken)) = (ChainTimeouts::on_this_thread(), waiting());
            chains::collect(|| responses.responder(0..20).respond(|position| position));
            assert_eq!((chains.step(0), woken()), (CHAIN_NS, 1));
            match case {
                "polls" => assert_eq!(calls[0].poll(Waker::noop()), Poll::Ready(0)),
                "is dropped" => drop(calls.remove(0)),
                "stalls" => assert_eq!(chains.step(CHAIN_NS), u64::MAX),
                _ => drop(chains),
            }
            assert_eq!((woken(), calls.pop().unwrap().poll(Waker::noop())), (20, Poll::Ready(19)), "{case}");
        }
    }

    #[test]
    fn a_caller_that_is_already_gone_wakes_nobody() {
        let (_chains, (responses, mut calls, woken)) = (ChainTimeouts::on_this_thread(), waiting());
        chains::collect(|| {
            responses.responder(0..20).respond(|position| position);
            calls.remove(0);
        });
        assert_eq!(woken(), 20);
    }

    #[test]
    fn a_dropped_responder_and_an_alarm_give_the_fallback_to_unanswered_calls() {
        let (responses, mut calls, woken) = waiting();
        responses.responder(0..10).split().nth(3).unwrap().respond(|_| 7);
        assert_eq!(woken(), 10, "nothing is chained from this thread");
        responses.expire_by(Waker::wake);
        assert_eq!(woken(), 20);
        for (number, call) in calls.iter_mut().enumerate() {
            assert_eq!(call.poll(Waker::noop()), Poll::Ready(if number == 3 { 7 } else { LOST }));
        }
    }
}

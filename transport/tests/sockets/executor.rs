//! Runs futures on a reactor.

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use synod_transport::net::reactor::Reactor;

/// A test that sleeps for so long has failed.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Runs a test with each reactor that works here.
pub(crate) fn with_each_reactor(test: fn(Rc<Reactor>)) {
    test(Reactor::install_portable().unwrap());
    for install in [Reactor::install, Reactor::install_polling] {
        install().map_or_else(|error| eprintln!("skipped for io_uring: {error}"), test);
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs a future, and counts how often the thread slept for it.
pub(crate) fn run<T>(reactor: &Reactor, future: impl Future<Output = T>) -> (T, u32) {
    let (mut future, woken, mut sleeps) = (pin!(future), Arc::<Woken>::default(), 0);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&Arc::clone(&woken).into())) {
            return (result, sleeps);
        }
        let since = Instant::now();
        while !woken.0.swap(false, Ordering::Relaxed) {
            assert!(since.elapsed() < PATIENCE, "a wake-up was lost");
            reactor.enter(PATIENCE).unwrap();
            reactor.wake();
        }
        sleeps += 1;
    }
}

/// Polls a future that must wait, and lets its wait reach the kernel.
pub(crate) fn park(reactor: &Reactor, future: Pin<&mut impl Future>) {
    assert!(future.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    reactor.enter(Duration::ZERO).unwrap();
}

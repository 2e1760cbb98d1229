//! A one-shot channel from a thread to a task, in a single allocation, and the waker of a thread that blocks.

use std::any::Any;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

/// Runs a future that needs no executor's services.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = unparks_this_thread();
    let mut future = std::pin::pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => std::thread::park(),
        }
    }
}

pub(crate) fn unparks_this_thread() -> Waker {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    fn create() -> Waker {
        Waker::from(Arc::new(Unpark(std::thread::current())))
    }
    thread_local! {
        static WAKER: Waker = create();
    }
    WAKER.try_with(Waker::clone).unwrap_or_else(|_| create())
}

struct Shared<T> {
    /// Until `is_final`, holds the fallback for a dropped sender.
    value: Option<T>,
    /// Takes the place of the value.
    panic: Option<Box<dyn Any + Send>>,
    is_final: bool,
    waker: Option<Waker>,
}

/// The sending half.
pub(crate) struct Completer<T>(Option<Arc<Mutex<Shared<T>>>>);

pub(crate) struct Receiver<T>(Arc<Mutex<Shared<T>>>);

/// Creates a channel. The receiver gets the fallback value `lost` if the sender is dropped without sending.
pub(crate) fn oneshot<T>(lost: T) -> (Completer<T>, Receiver<T>) {
    let shared = Arc::new(Mutex::new(Shared { value: Some(lost), panic: None, is_final: false, waker: None }));
    (Completer(Some(Arc::clone(&shared))), Receiver(shared))
}

fn lock<T>(shared: &Mutex<Shared<T>>) -> MutexGuard<'_, Shared<T>> {
    shared.lock().expect("no holder panics")
}

impl<T> Completer<T> {
    pub(crate) fn complete(mut self, value: T) {
        if let Some(waker) = self.finish(Some(value)) {
            waker.wake();
        }
    }

    /// Continues a caught panic in the receiver's task.
    pub(crate) fn pass_panic(self, panic: Box<dyn Any + Send>) {
        if let Some(shared) = &self.0 {
            lock(shared).panic = Some(panic);
        }
    }

    /// Drops the `Arc` before the wake-up, so that the receiver's thread, which allocated the memory, also frees it.
    fn finish(&mut self, value: Option<T>) -> Option<Waker> {
        let shared = self.0.take()?;
        let mut locked = lock(&shared);
        if value.is_some() {
            locked.value = value;
        }
        locked.is_final = true;
        locked.waker.take()
    }
}

impl<T> Drop for Completer<T> {
    fn drop(&mut self) {
        if let Some(waker) = self.finish(None) {
            waker.wake();
        }
    }
}

impl<T> Receiver<T> {
    pub(crate) fn poll(&self, waker: &Waker) -> Poll<T> {
        let mut locked = lock(&self.0);
        if locked.is_final {
            if let Some(panic) = locked.panic.take() {
                drop(locked);
                resume_unwind(panic);
            }
            return Poll::Ready(locked.value.take().expect("a future is not polled after its end"));
        }
        locked.waker = Some(waker.clone());
        Poll::Pending
    }
}

//! Timers and threads for tasks that may run on a shard's thread, which has no Tokio runtime and must not block.

use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot::channel;

/// A handle to the server's Tokio runtime, usable from any thread. Once the server is dropped, its futures never
/// resolve; the connections that await them are dropped too.
pub(crate) struct RuntimeHandle(pub(crate) Handle);

impl RuntimeHandle {
    pub(crate) async fn sleep(&self, time: Duration) {
        // Poll the timer inside the runtime: elsewhere it would panic when the runtime shuts down.
        self.in_runtime(async move { tokio::time::sleep(time).await }).await;
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(task);
    }

    /// Runs a future that needs the Tokio runtime. Dropping the returned future cancels it.
    pub(crate) async fn in_runtime<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        let (mut respond, response) = channel();
        self.0.spawn(async move {
            if let Some(result) = until(respond.closed(), work).await {
                let _ = respond.send(result);
            }
        });
        match response.await {
            Ok(result) => result,
            Err(_) => pending().await,
        }
    }

    /// Runs a closure on the blocking thread pool.
    pub(crate) async fn blocking<T: Send + 'static>(&self, run: impl FnOnce() -> T + Send + 'static) -> T {
        match self.0.spawn_blocking(run).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => pending().await,
        }
    }
}

/// Returns the result of `work`, or `None` if `end` resolves first.
pub(crate) async fn until<T>(end: impl Future<Output = ()>, work: impl Future<Output = T>) -> Option<T> {
    let mut end = pin!(end);
    let mut work = pin!(work);
    poll_fn(|context| match end.as_mut().poll(context) {
        Poll::Ready(()) => Poll::Ready(None),
        Poll::Pending => work.as_mut().poll(context).map(Some),
    })
    .await
}

/// Blocks this thread on a future. Unlike Tokio's `block_on`, this also works inside another runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    block_on_while(future, || true).expect("the wait has no limit")
}

/// Like [`block_on`], but gives up once `keep_waiting` returns false.
pub(super) fn block_on_while<T>(future: impl Future<Output = T>, keep_waiting: impl Fn() -> bool) -> Option<T> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return Some(result),
            Poll::Pending if keep_waiting() => thread::park_timeout(Duration::from_millis(100)),
            Poll::Pending => return None,
        }
    }
}

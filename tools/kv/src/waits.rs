//! Waits for tasks that may run on a shard's thread, where the server's runtime is not at hand and nothing may block.

use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot::channel;
use tokio::time::timeout;

/// The timers and threads of the server's runtime, for use from any thread. Once the server is dropped, its waits never end:
/// the connections are dropped too.
pub(crate) struct Waits(pub(crate) Handle);

impl Waits {
    pub(crate) async fn sleep(&self, time: Duration) {
        // The timer stays in the runtime: elsewhere it would panic when the runtime ends.
        let (mut tell, told) = channel();
        self.0.spawn(async move {
            let _ = timeout(time, tell.closed()).await;
            let _ = tell.send(());
        });
        if told.await.is_err() {
            pending().await
        }
    }

    /// Runs something that blocks, on a thread of its own.
    pub(crate) async fn blocking<T: Send + 'static>(&self, run: impl FnOnce() -> T + Send + 'static) -> T {
        match self.0.spawn_blocking(run).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => pending().await,
        }
    }
}

/// The result of `work`, unless `end` comes first.
pub(crate) async fn until<T>(end: impl Future<Output = ()>, work: impl Future<Output = T>) -> Option<T> {
    let (mut end, mut work) = (pin!(end), pin!(work));
    poll_fn(|context| match end.as_mut().poll(context) {
        Poll::Ready(()) => Poll::Ready(None),
        Poll::Pending => work.as_mut().poll(context).map(Some),
    })
    .await
}

//! A thread for connections, writers and timers, so that callers may use any executor.

use std::future::poll_fn;
use std::pin::pin;

use tokio::runtime::{Builder, Runtime};

/// A runtime. Its own tasks must never own it.
pub(crate) struct Background(Option<Runtime>);

impl Background {
    pub(crate) fn start(name: &str) -> std::io::Result<Self> {
        Ok(Self(Some(Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build()?)))
    }

    /// Runs a future on the caller's executor, with this runtime's timers and tasks.
    pub(super) async fn enter<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| {
            let _entered = self.0.as_ref().map(Runtime::enter);
            future.as_mut().poll(context)
        })
        .await
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.as_ref().expect("only the drop takes the runtime").spawn(task);
    }
}

impl Drop for Background {
    /// Dropping a `Runtime` normally blocks, which panics in an async task.
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

//! The runtime of connections, writers and timers, so that callers may use any executor.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

use crate::platform::process::Process;
use crate::platform::threads;

/// A runtime. Its own tasks must never own it.
pub(crate) struct Background {
    handle: Handle,
    /// `None` if the runtime is the user's.
    own: Option<(Runtime, Process)>,
}

impl Background {
    pub(crate) fn start(name: &str) -> std::io::Result<Self> {
        let runtime = threads::runtime(name, Builder::enable_all)?;
        Ok(Self { handle: runtime.handle().clone(), own: Some((runtime, Process::current())) })
    }

    pub(super) fn current() -> std::io::Result<Self> {
        Ok(Self { handle: Handle::try_current().map_err(std::io::Error::other)?, own: None })
    }

    /// Runs a future on the caller's executor, with this runtime's timers and tasks. The runtime must outlive it.
    pub(crate) async fn enter<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| {
            let _entered = self.handle.enter();
            future.as_mut().poll(context)
        })
        .await
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.handle.spawn(task);
    }

    /// Runs a call as a task of this runtime. So the call never holds a lock or a place in a queue while its caller
    /// does not poll.
    pub(super) fn run<T: Send + 'static>(&self, call: impl Future<Output = T> + Send + 'static) -> Running<T> {
        Running(self.handle.spawn(call))
    }
}

/// The user's runtime has shut down.
#[derive(Debug, thiserror::Error)]
#[error("the tokio runtime of this client has ended: create another client")]
pub(super) struct Ended;

/// The outcome of a call's task. Dropping it cancels the task.
pub(super) struct Running<T>(JoinHandle<T>);

impl<T> Future for Running<T> {
    type Output = Result<T, Ended>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Ended,
        })
    }
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Drop for Background {
    /// Dropping a `Runtime` normally blocks, which panics in an async task.
    fn drop(&mut self) {
        match self.own.take() {
            Some((runtime, owner)) if owner.is_current() => runtime.shutdown_background(),
            inherited => std::mem::forget(inherited),
        }
    }
}

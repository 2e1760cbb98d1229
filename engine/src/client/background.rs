//! The runtime of connections, writers and timers, so that callers may use any executor.

use std::future::poll_fn;
use std::pin::pin;

use tokio::runtime::{Builder, Handle, Runtime};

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

    /// Runs a future on the caller's executor, with this runtime's timers and tasks.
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

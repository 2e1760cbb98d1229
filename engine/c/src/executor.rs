//! Runs a handle's calls: on its callback thread, or on the thread of a caller that blocks.
//!
//! Invariant: a call is accepted only under a [`Permit`], so its callback runs before [`Executor::stop`] returns.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use futures_util::{FutureExt, TryFutureExt};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::boundary::lock;
use crate::completion::{Callback, synod_completion};
use crate::error::synod_code::{SYNOD_ERROR_OVERLOADED, SYNOD_ERROR_STOPPED};
use crate::error::{Fallible, io_error, stopped, synod_error};
use crate::process::{PerProcess, Process};
use crate::result::Value;
use crate::submissions::{Inbox, Submissions, Submitted};
use crate::threads;

/// The time for delivering outcomes that are known when the handle stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The memory of the calls that await their callbacks, and roughly that of one call without its data.
const BACKLOG_BYTES: usize = 128 << 20;
const CALL_BYTES: usize = 2 << 10;
/// Likewise, for a node's submission, whose entry counts towards the node's own limits.
const SUBMISSION_BYTES: usize = 384;

/// The timers of callers that block. A callback thread may itself be waiting for such a caller.
static TIMERS: PerProcess<Runtime> =
    PerProcess::new(|| threads::runtime("synod-timers", Builder::enable_time).expect("the system starts a thread"));

pub(crate) struct Executor {
    runtime: Handle,
    submissions: Inbox,
    backlog: Arc<Semaphore>,
    is_open: RwLock<bool>,
    /// Each blocked caller has a receiver.
    cancel: watch::Sender<()>,
    thread: Mutex<Option<JoinHandle<()>>>,
    process: Process,
}

/// The right to start a call. Its holder must not block.
pub(crate) struct Permit<'a> {
    executor: &'a Executor,
    _is_open: RwLockReadGuard<'a, bool>,
}

impl Executor {
    pub(crate) fn start() -> Fallible<Self> {
        let runtime = Builder::new_current_thread().enable_time().build().map_err(io_error)?;
        let handle = runtime.handle().clone();
        let (cancel, mut cancelled) = watch::channel(());
        let task = Submissions::default();
        let submissions = task.inbox();
        let task = runtime.spawn(task);
        // Dropping the runtime runs the remaining callbacks.
        let run = move || {
            runtime.block_on(async {
                let _ = cancelled.changed().await;
                task.abort();
                let deadline = Instant::now() + DRAIN_TIMEOUT;
                while runtime.metrics().num_alive_tasks() > 0 && Instant::now() < deadline {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        };
        let thread = threads::spawn("synod-callbacks", run).map_err(io_error)?;
        Ok(Self {
            runtime: handle,
            submissions,
            backlog: Semaphore::new(BACKLOG_BYTES).into(),
            is_open: true.into(),
            cancel,
            thread: Some(thread).into(),
            process: Process::current(),
        })
    }

    /// Whether this is a forked child's copy, whose locks may be held forever.
    pub(crate) fn is_inherited(&self) -> bool {
        !self.process.is_current()
    }

    pub(crate) fn check_process(&self) -> Fallible<()> {
        let text = "the handle belongs to the parent process: open a new one after fork";
        if self.is_inherited() { Err(synod_error::new(SYNOD_ERROR_STOPPED, text)) } else { Ok(()) }
    }

    pub(crate) fn permit(&self) -> Fallible<Permit<'_>> {
        self.check_process()?;
        let is_open = self.is_open.read().unwrap_or_else(PoisonError::into_inner);
        if *is_open { Ok(Permit { executor: self, _is_open: is_open }) } else { Err(stopped()) }
    }

    /// Rejects new calls, runs `shut_down`, and ends the remaining calls. Later stops only wait for the first.
    pub(crate) fn stop(&self, shut_down: impl FnOnce()) {
        let mut running = lock(&self.thread);
        let Some(thread) = running.take() else { return };
        *self.is_open.write().unwrap_or_else(PoisonError::into_inner) = false;
        shut_down();
        self.cancel.send_replace(());
        // The runtime catches the panics of calls.
        let _ = thread.join();
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        self.stop(|| ());
    }
}

impl Permit<'_> {
    pub(crate) fn run(
        self,
        completion: synod_completion,
        call: impl Future<Output = Fallible<Value>> + Send + 'static,
    ) -> Fallible<Option<Value>> {
        self.run_with_data(0, completion, call)
    }

    /// For a call that holds a copy of `bytes`.
    pub(crate) fn run_with_data(
        self,
        bytes: usize,
        completion: synod_completion,
        call: impl Future<Output = Fallible<Value>> + Send + 'static,
    ) -> Fallible<Option<Value>> {
        if completion.blocks() {
            return self.block_on(call).map(Some);
        }
        let memory = self.reserve(bytes + CALL_BYTES)?;
        let mut callback = Callback::new(completion);
        self.spawn(call.map(move |outcome| {
            // The callback may make the next call.
            drop(memory);
            callback.run(outcome);
        }));
        Ok(None)
    }

    fn reserve(&self, bytes: usize) -> Fallible<OwnedSemaphorePermit> {
        Arc::clone(&self.executor.backlog)
            .try_acquire_many_owned(bytes.min(BACKLOG_BYTES) as u32)
            .map_err(|_| synod_error::new(SYNOD_ERROR_OVERLOADED, "128 MiB of calls await their callbacks"))
    }

    /// Like [`Self::run`], but cheaper.
    pub(crate) fn run_submission(
        self,
        completion: synod_completion,
        submit: impl FnOnce() -> Submitted,
    ) -> Fallible<Option<Value>> {
        if completion.blocks() {
            return self.block_on(submit().map_ok(Value::Executed).err_into()).map(Some);
        }
        let memory = self.reserve(SUBMISSION_BYTES)?;
        self.executor.submissions.add((submit(), Callback::new(completion), memory));
        Ok(None)
    }

    pub(crate) fn spawn(self, task: impl Future<Output = ()> + Send + 'static) {
        self.executor.runtime.spawn(task);
    }

    pub(crate) fn block_on<T>(self, call: impl Future<Output = Fallible<T>>) -> Fallible<T> {
        let mut cancelled = self.executor.cancel.subscribe();
        drop(self);
        match block_on(select(pin!(call), pin!(cancelled.changed()))) {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => Err(stopped().with_effect(true)),
        }
    }
}

/// tokio's own `block_on` has a second thread-local, whose end `thread_exit::is_exiting` would not notice.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let _timers = TIMERS.get().enter();
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => thread::park(),
        }
    }
}

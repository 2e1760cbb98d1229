//! [`Writer`], and the task that drives its [`Pipeline`].
//!
//! Invariant: no task is woken under the lock, except for submissions that wait for memory.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesOrdered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::commit::Commit;
use super::pipeline::{Appendage, Pipeline};
use super::{Link, Log};
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, LARGE_ENTRY_BYTES_MAX};
use crate::api::log::{Bounds, LogError};
use crate::client::budget::Share;
use crate::client::lock;
use crate::clock::now_ns;

/// Appends entries to a [`Log`] exactly once, in call order and without gaps, through leader changes and replica moves.
/// Appends are batched and pipelined.
///
/// The first failed commit stops the writer, and all its later appends fail: the log holds a prefix of them. A writer
/// never reopens by itself. A dropped writer still sends its entries, while its node or client runs.
pub struct Writer {
    log: Log,
    opened_at: Bounds,
    shared: Arc<Mutex<Shared>>,
    /// Its sender lives as long as the driver.
    driver: watch::Receiver<()>,
}

struct Shared {
    pipeline: Pipeline,
    memory: Share,
    is_dropped: bool,
    driver: Option<Waker>,
    /// The owner's task, while it waits for room or for outcomes.
    owner: Option<Waker>,
}

impl Writer {
    pub(super) fn start(log: Log, opened_at: Bounds, mut pipeline: Pipeline) -> Self {
        pipeline.expires_attempts = log.link.loses_calls();
        let memory = log.link.budget().share();
        let shared = Arc::new(Mutex::new(Shared { pipeline, memory, is_dropped: false, driver: None, owner: None }));
        let (running, driver) = watch::channel(());
        let task = Driver(Arc::clone(&shared)).run(Arc::clone(&log.link), running);
        log.link.spawn_writer(Box::pin(task), &log.background);
        Self { log, opened_at, shared, driver }
    }

    /// The log's bounds when this writer opened. For an exclusive writer, `writer_epoch` is its own epoch, and its
    /// entries get consecutive indexes from `next_index` on.
    pub fn opened_at(&self) -> Bounds {
        self.opened_at
    }

    /// Queues an entry of up to 64 MiB, and returns the future of its commit. Waits while 32 MiB are uncommitted, or
    /// fewer if the other writers of the client or node need the memory.
    /// If this call fails or is cancelled, the entry is not queued.
    ///
    /// # Errors
    /// If the entry is too large, or the writer has stopped.
    pub async fn append(&mut self, entry: &[u8]) -> Result<Commit, LogError> {
        self.queue(None, Appendage::One(entry)).await
    }

    /// Like [`Writer::append`], but the entry takes effect only at this index: a compare-and-set on the log's end.
    ///
    /// # Errors
    /// As for [`Writer::append`]. An exclusive writer knows its indexes, so it reports [`LogError::UnexpectedIndex`]
    /// here, and continues. A shared writer learns that error from the commit, and stops.
    pub async fn append_at(&mut self, index: u64, entry: &[u8]) -> Result<Commit, LogError> {
        self.queue(Some(index), Appendage::One(entry)).await
    }

    /// Like [`Writer::append`], for entries that take effect together at consecutive indexes, or not at all. The commit
    /// has the first index. [`Writer::settle`] counts each entry.
    ///
    /// # Errors
    /// As for [`Writer::append`]. An empty batch is rejected as [`LogError::TooLarge`].
    pub async fn append_batch(&mut self, entries: &Entries) -> Result<Commit, LogError> {
        // The result of a read may exceed a batch.
        match entries.len() {
            1 => self.append(&entries.bytes).await,
            2..=BATCH_ENTRIES_MAX if entries.body_bytes() <= BATCH_BYTES_MAX => {
                self.queue(None, Appendage::Batch(entries)).await
            }
            _ => Err(LogError::TooLarge),
        }
    }

    async fn queue(&mut self, expected: Option<u64>, new: Appendage<'_>) -> Result<Commit, LogError> {
        if new.bytes() > 4 + LARGE_ENTRY_BYTES_MAX {
            return Err(LogError::TooLarge);
        }
        let try_append = |Shared { pipeline, memory, driver, .. }: &mut Shared| {
            let is_ready = pipeline.failure().is_some() || memory.admits(pipeline.bytes(), new.bytes());
            if !is_ready {
                return None;
            }
            match pipeline.append(expected, new) {
                Ok((commit, is_due)) => {
                    let to_wake = if is_due { driver.take() } else { None };
                    Some(Ok((commit, to_wake)))
                }
                Err(error) => {
                    // Returns the memory that `admits` has taken for the rejected entries.
                    memory.shrink_to(pipeline.bytes());
                    Some(Err(error))
                }
            }
        };
        let (commit, driver) = self.wait_for(try_append).await?;
        if let Some(driver) = driver {
            driver.wake();
        }
        Ok(commit)
    }

    /// Waits until all appends so far are committed.
    ///
    /// # Errors
    /// That of the first append that is not committed. The earlier ones are in the log: see [`Writer::settle`].
    pub async fn flush(&mut self) -> Result<(), LogError> {
        self.wait_for(|Shared { pipeline, .. }| pipeline.flush_failure().map(Err).or_else(|| pipeline.settled()))
            .await
            .map(drop)
    }

    /// Waits until the outcomes of all appends are known, even after a failure, and returns how many appends are in the
    /// log. The others never will be.
    ///
    /// # Errors
    /// [`LogError::OutcomeUnknown`] after the log's timeout; call it again then. Also if the group or the session is gone
    /// or this node has stopped: then the next exclusive writer's [`Writer::opened_at`] has the answer, or else the log.
    pub async fn settle(&mut self) -> Result<u64, LogError> {
        let background = &self.log.background;
        let time = self.log.timeout;
        // A timer of this future would panic if the client's runtime ended.
        let expiry = async { background.run(async move { sleep(time).await }).await };
        match select(pin!(self.wait_for(|shared| shared.pipeline.settled())), pin!(expiry)).await {
            Either::Left((settled, _)) => settled,
            Either::Right(_) => Err(LogError::OutcomeUnknown("appends are still outstanding".into())),
        }
    }

    /// Like [`Log::truncate`], but fails once this writer is fenced. Appends may continue meanwhile.
    pub fn truncate(&self, before: u64) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        let log = self.log.clone();
        let epoch = self.opened_at.writer_epoch;
        async move { log.truncate_in(Some(epoch), before).await }
    }

    /// Drops the writer, and waits until it has tried to free its session. For a process that is about to exit.
    #[doc(hidden)]
    pub async fn close(self) {
        let mut driver = self.driver.clone();
        drop(self);
        let _ = driver.changed().await;
    }

    async fn wait_for<T>(&self, mut check: impl FnMut(&mut Shared) -> Option<T>) -> T {
        poll_fn(|context| {
            let mut shared = lock(&self.shared);
            let Some(value) = check(&mut shared) else {
                shared.owner = Some(context.waker().clone());
                let driver = if shared.pipeline.lingers() { shared.driver.take() } else { None };
                drop(shared);
                if let Some(driver) = driver {
                    driver.wake();
                }
                return Poll::Pending;
            };
            Poll::Ready(value)
        })
        .await
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let mut shared = lock(&self.shared);
        shared.is_dropped = true;
        let driver = shared.driver.take();
        drop(shared);
        if let Some(driver) = driver {
            driver.wake();
        }
    }
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").field("opened_at", &self.opened_at).finish_non_exhaustive()
    }
}

struct Driver(Arc<Mutex<Shared>>);

impl Driver {
    async fn run(self, link: Arc<dyn Link>, _running: watch::Sender<()>) {
        self.send_all(&*link).await;
        let closing = lock(&self.0).pipeline.closing_call();
        if let Some(call) = closing {
            // Otherwise the session expires.
            let _ = timeout(Duration::from_nanos(call.wait_ns()), link.call(call, Arc::default())).await;
        }
    }

    /// Runs until the writer is dropped, and has committed everything or stopped.
    async fn send_all(&self, link: &dyn Link) {
        let mut calls = FuturesOrdered::new();
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut timer_ns = u64::MAX;
        let mut waited_ns = link.waited_ns();
        poll_fn(|context| {
            loop {
                let outcome = if let Poll::Ready(outcome) = calls.poll_next_unpin(context) { outcome } else { None };
                let mut shared = lock(&self.0);
                let now_ns = now_ns();
                let had_outcome = outcome.is_some();
                let Shared { pipeline, is_dropped, driver, owner, .. } = &mut *shared;
                let earlier_ns = std::mem::replace(&mut waited_ns, link.waited_ns());
                pipeline.on_backpressure(waited_ns - earlier_ns, now_ns);
                if let Some(outcome) = outcome {
                    pipeline.on_outcome(outcome, now_ns);
                }
                pipeline.expire(now_ns);
                pipeline.hurry(owner.is_some(), context.waker());
                if !pipeline.awaits_outcomes() && !calls.is_empty() {
                    calls = FuturesOrdered::new();
                }
                let started = calls.len();
                while let Some((call, entries)) = pipeline.next_call(now_ns) {
                    calls.push_back(link.call(call, entries));
                }
                let is_over = *is_dropped && (pipeline.settled().is_some() || pipeline.failure().is_some());
                let wake_ns = pipeline.next_wake_ns();
                driver.get_or_insert_with(|| context.waker().clone());
                wake_callers(shared);
                if is_over {
                    return Poll::Ready(());
                }
                // Deadlines recede with every commit. A timer that fires early costs less than moving it each time.
                if let Some(wake_ns) = wake_ns
                    && wake_ns < timer_ns
                {
                    timer_ns = wake_ns;
                    timer.as_mut().reset(Instant::now() + Duration::from_nanos(wake_ns.saturating_sub(now_ns)));
                }
                if timer_ns != u64::MAX && timer.as_mut().poll(context).is_ready() {
                    timer_ns = u64::MAX;
                } else if !had_outcome && calls.len() == started {
                    return Poll::Pending;
                }
            }
        })
        .await;
    }
}

fn wake_callers(mut shared: MutexGuard<'_, Shared>) {
    let used = shared.pipeline.bytes();
    shared.memory.shrink_to(used);
    let wakers = shared.pipeline.take_wakers();
    let owner = shared.owner.take();
    drop(shared);
    for waker in wakers {
        waker.wake();
    }
    if let Some(owner) = owner {
        owner.wake();
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let mut shared = lock(&self.0);
        shared.pipeline.fail(LogError::Unavailable("the writer's node has stopped, or its client has ended".into()));
        wake_callers(shared);
    }
}

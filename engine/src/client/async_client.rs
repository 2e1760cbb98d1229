//! The async client; see `docs/client.md`.
//!
//! A call gets a node from [`routing`], and sends its request over one of the [`pool`]'s [`connection`]s. [`batching`]
//! merges concurrent submissions, and [`submitting`] retries each batch under one request id.

mod batching;
mod connection;
mod error;
mod pool;
mod reading;
mod routing;
mod socket;
mod submitting;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use tokio::runtime::{Builder, Runtime};

use self::batching::Batcher;
pub use self::error::CallError;
use self::routing::Router;
use self::submitting::{Answered, Submission};
use super::retry::Deadline;
use super::submissions::{Answer, fits};
use super::{Connector, DEFAULT_TIMEOUT};
use crate::api::batch::Entries;
use crate::api::limits::ENTRY_BYTES_MAX;
use crate::api::outcome::{Executed, ExecutedBatch, GroupId};
use crate::api::reads::{CommittedEntries, Consistency};
use crate::api::submit::RequestId;

/// An async client of a cluster, for any executor. Clones share their connections, and any number of calls may be in flight.
///
/// The client discovers each group's nodes, and fails over when a node fails or stops responding.
///
/// ```no_run
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// use synod::client::{AsyncClient, Connector};
///
/// let client = AsyncClient::new(Connector::read("cluster.toml".as_ref())?)?;
/// let executed = client.submit(1, b"hello").await?;
/// println!("index {}, answer {:?}", executed.committed.first_index, executed.answer);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct AsyncClient {
    router: Arc<Router>,
    batcher: Arc<Batcher>,
    background: Arc<Background>,
    timeout: Duration,
}

impl AsyncClient {
    /// Creates a client from a [`Cluster`](crate::Cluster) or, for TLS, a [`Connector`]. It connects lazily. A
    /// background thread drives the connections, and exits when the last clone is dropped.
    ///
    /// # Errors
    /// If the background runtime cannot be created.
    pub fn new(cluster: impl Into<Connector>) -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("synod-client").enable_all().build()?;
        let router = Arc::new(Router::new(cluster.into()));
        let batcher = Arc::new(Batcher::new(Arc::clone(&router)));
        Ok(Self { router, batcher, background: Arc::new(Background(Some(runtime))), timeout: DEFAULT_TIMEOUT })
    }

    /// Returns a clone whose calls retry for `timeout` instead of 30 s, plus up to a second to learn the outcome.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Commits one entry of at most 1 MiB, and returns its position and the state machine's
    /// [answer](crate::CommittedBatch::answer). The entry takes effect at most once, even if nodes or connections fail
    /// or the future is dropped. Concurrent calls take effect in any order.
    ///
    /// # Errors
    /// After [`OutcomeUnknown`](super::ErrorKind::OutcomeUnknown) the entry may take effect, and after
    /// [`AnswerLost`](super::ErrorKind::AnswerLost) it has. After any other kind it never does.
    pub async fn submit(&self, group: GroupId, entry: &[u8]) -> Result<Executed, CallError> {
        self.submit_entries(group, None, one(entry)?).await.map(only)
    }

    /// Like [`AsyncClient::submit`], for entries that take effect together, in order, at consecutive indexes.
    ///
    /// # Errors
    /// As for [`AsyncClient::submit`]. An empty batch is rejected as [`TooLarge`](super::ErrorKind::TooLarge).
    pub async fn submit_batch(&self, group: GroupId, entries: Entries) -> Result<ExecutedBatch, CallError> {
        self.submit_entries(group, None, entries).await
    }

    /// Like [`AsyncClient::submit`], with a request id that makes your own retries idempotent, even from another
    /// process: see [`Handle::submit_once`](crate::Handle::submit_once). The entry is not batched with other calls.
    ///
    /// # Errors
    /// As for [`AsyncClient::submit`], but about this call only: an earlier call with the same id may have taken
    /// effect.
    pub async fn submit_once(&self, group: GroupId, id: RequestId, entry: &[u8]) -> Result<Executed, CallError> {
        self.submit_entries(group, Some(id), one(entry)?).await.map(only)
    }

    /// Returns a replica's last applied index, once that replica satisfies `consistency`.
    ///
    /// # Errors
    /// If there is no such group, or no replica catches up in time.
    pub async fn read_index(&self, group: GroupId, consistency: Consistency) -> Result<u64, CallError> {
        self.background.enter(reading::read_index(&self.router, group, consistency, self.deadline())).await
    }

    /// Reads up to about 1 MiB of committed entries (or one larger entry), starting at `from_index`, from a replica
    /// that satisfies `consistency`. The result is empty if the log ends before `from_index`.
    ///
    /// # Errors
    /// As for [`AsyncClient::read_index`], or if the entries were trimmed.
    pub async fn read(
        &self,
        group: GroupId,
        from_index: u64,
        consistency: Consistency,
    ) -> Result<CommittedEntries, CallError> {
        self.background.enter(reading::read(&self.router, group, from_index.max(1), consistency, self.deadline())).await
    }

    /// Streams a group's committed entries from `from_index` on, in order and once each, in non-empty chunks.
    ///
    /// The stream ends after its first error: the log was trimmed, the group is gone, or no replica responded in time.
    /// The stream stays with the group that it reads first, and never continues in a later group with the same id.
    pub fn subscribe(
        &self,
        group: GroupId,
        from_index: u64,
    ) -> impl Stream<Item = Result<CommittedEntries, CallError>> + Send + Unpin + use<> {
        let start = (self.clone(), reading::Cursor::new(group, from_index.max(1)));
        Box::pin(futures_util::stream::try_unfold(start, |(client, mut cursor)| async move {
            let entries = client.background.enter(cursor.next(&client.router, client.timeout)).await?;
            Ok(Some((entries, (client, cursor))))
        }))
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    async fn submit_entries(
        &self,
        group: GroupId,
        id: Option<RequestId>,
        entries: Entries,
    ) -> Result<ExecutedBatch, CallError> {
        if !fits(&entries) {
            return Err(CallError::too_large());
        }
        let Answered { committed, answers } = match id {
            None => self.background.enter(self.batcher.submit(group, entries, self.deadline())).await?,
            Some(id) => {
                let submission = Submission::new(group, id, entries, submitting::UNKNOWN_ANSWER_BYTES);
                // Box this large future, so that it does not inflate the common path's future.
                self.background.enter(Box::pin(submission.run(&self.router, self.deadline()))).await?
            }
        };
        let answers = answers.into_iter().map(|answer| match answer {
            Answer::None => Ok(None),
            Answer::Bytes(bytes) => Ok(Some(bytes)),
            Answer::Omitted => Err(CallError::answer_lost(Some(committed))),
        });
        Ok(ExecutedBatch { committed, answers: answers.collect::<Result<_, _>>()? })
    }
}

impl std::fmt::Debug for AsyncClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AsyncClient").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

/// Checks the size first, to avoid copying an entry that would be rejected.
fn one(entry: &[u8]) -> Result<Entries, CallError> {
    (entry.len() <= ENTRY_BYTES_MAX).then(|| Entries::one(entry).ok()).flatten().ok_or_else(CallError::too_large)
}

fn only(ExecutedBatch { committed, mut answers }: ExecutedBatch) -> Executed {
    Executed { committed, answer: answers.pop().flatten() }
}

/// The runtime for a client's connections and timers. Its own tasks must never own it.
struct Background(Option<Runtime>);

impl Background {
    /// Runs a future on the caller's executor, with this runtime's timers and tasks.
    async fn enter<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| {
            let _entered = self.0.as_ref().map(Runtime::enter);
            future.as_mut().poll(context)
        })
        .await
    }
}

impl Drop for Background {
    /// Dropping a `Runtime` normally blocks, which panics in an async task.
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

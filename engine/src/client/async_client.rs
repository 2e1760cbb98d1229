//! The async client: `docs/client.md`.
//!
//! A call asks [`routing`] for a node, and sends its request over one of the [`pool`]'s [`connection`]s. [`batching`] merges
//! concurrent submissions, and [`submitting`] repeats each batch under one request id.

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
/// It finds the nodes of each group, and turns to another node when one fails or is silent.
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
    /// A client of a [`Cluster`](crate::Cluster), or with TLS of a [`Connector`]. It connects when it needs to. It has a thread
    /// for its connections, which ends with the last clone.
    ///
    /// # Errors
    /// When the system has no resources for it.
    pub fn new(cluster: impl Into<Connector>) -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("synod-client").enable_all().build()?;
        let router = Arc::new(Router::new(cluster.into()));
        let batcher = Arc::new(Batcher::new(Arc::clone(&router)));
        Ok(Self { router, batcher, background: Arc::new(Background(Some(runtime))), timeout: DEFAULT_TIMEOUT })
    }

    /// A clone whose calls keep trying for `timeout`, instead of 30 s. A call may take up to a second longer to learn its
    /// outcome.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Commits one entry of at most 1 MiB, and gives its position and the state machine's
    /// [answer](crate::CommittedBatch::answer). It takes effect at most once, whichever nodes and connections fail, and also if
    /// the future is dropped. Concurrent calls take effect in any order.
    ///
    /// # Errors
    /// After [`OutcomeUnknown`](super::ErrorKind::OutcomeUnknown) the entry may take effect, and after [`AnswerLost`](super::ErrorKind::AnswerLost) it has. After any other
    /// kind it never does.
    pub async fn submit(&self, group: GroupId, entry: &[u8]) -> Result<Executed, CallError> {
        self.submit_entries(group, None, one(entry)?).await.map(only)
    }

    /// Like [`AsyncClient::submit`], for entries that take effect together, in order, at consecutive indexes.
    ///
    /// # Errors
    /// The same. An empty batch is refused as [`TooLarge`](super::ErrorKind::TooLarge).
    pub async fn submit_batch(&self, group: GroupId, entries: Entries) -> Result<ExecutedBatch, CallError> {
        self.submit_entries(group, None, entries).await
    }

    /// Like [`AsyncClient::submit`], for a request that you may repeat, also from another process: see
    /// [`Handle::submit_once`](crate::Handle::submit_once). It shares its slot with no other call.
    ///
    /// # Errors
    /// The same, but they speak of this call alone: an earlier call with the same id may have taken effect.
    pub async fn submit_once(&self, group: GroupId, id: RequestId, entry: &[u8]) -> Result<Executed, CallError> {
        self.submit_entries(group, Some(id), one(entry)?).await.map(only)
    }

    /// The last index that a replica has applied, once it has everything that `consistency` requires.
    ///
    /// # Errors
    /// When there is no such group, or no replica gets that far in time.
    pub async fn read_index(&self, group: GroupId, consistency: Consistency) -> Result<u64, CallError> {
        self.background.enter(reading::read_index(&self.router, group, consistency, self.deadline())).await
    }

    /// Up to about 1 MiB of committed entries from `from_index` on, or one larger entry, from a replica that has everything that
    /// `consistency` requires. There are none if the log ends before `from_index`.
    ///
    /// # Errors
    /// As for [`AsyncClient::read_index`], or when the log was trimmed.
    pub async fn read(
        &self,
        group: GroupId,
        from_index: u64,
        consistency: Consistency,
    ) -> Result<CommittedEntries, CallError> {
        self.background.enter(reading::read(&self.router, group, from_index.max(1), consistency, self.deadline())).await
    }

    /// Every committed entry of a group from `from_index` on, once and in order, in runs that are not empty.
    ///
    /// The stream ends after its first error: the log was trimmed, the group is gone, or no replica has answered for the timeout.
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
                // Its state is large, and the usual call should not carry it.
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

/// Copies no entry that would be refused.
fn one(entry: &[u8]) -> Result<Entries, CallError> {
    (entry.len() <= ENTRY_BYTES_MAX).then(|| Entries::one(entry).ok()).flatten().ok_or_else(CallError::too_large)
}

fn only(ExecutedBatch { committed, mut answers }: ExecutedBatch) -> Executed {
    Executed { committed, answer: answers.pop().flatten() }
}

/// The runtime of a client's connections and timers. None of its tasks may own it.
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
    /// A runtime's own drop blocks, and panics in an async task.
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

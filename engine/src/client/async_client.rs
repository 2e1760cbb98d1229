//! The async client; see `docs/client.md`.
//!
//! A call gets a node from [`routing`], and sends its request over one of the [`pool`]'s [`connection`]s. A submission
//! passes through an [`inbox`] to its group's task ([`submitting`]), where [`batching`] merges concurrent ones. Concurrent
//! [queries](querying) share a task too. Any other call is a task of its own.
//!
//! Invariant: only the client's tasks hold its locks, places in its queues, windows and timers. A caller's future just
//! waits for an outcome, so one that is dropped, forgotten or never polled again affects no other call.

mod batching;
mod call;
mod clearance;
mod connection;
mod error;
mod groups;
mod inbox;
mod log_link;
mod pool;
mod querying;
mod reading;
mod request;
mod routing;
mod socket;
pub(crate) mod source;
mod submitting;
mod waiter;
mod window;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::Semaphore;

use self::call::{Answered, Submission};
pub use self::error::CallError;
use self::inbox::Inboxes;
use self::log_link::ClientLink;
use self::querying::OpenBatches;
use self::routing::Router;
use super::background::Background;
use super::budget::Budget;
use super::log::Log;
use super::retry::Deadline;
use super::{Connector, DEFAULT_TIMEOUT, lock};
use crate::api::batch::Entries;
use crate::api::error::Error;
use crate::api::limits::LARGE_ENTRY_BYTES_MAX;
use crate::api::outcome::{Committed, Executed, ExecutedBatch, GroupId};
use crate::api::reads::{CommittedEntries, Consistency};
use crate::api::request_id::RequestId;
use crate::clock::now_ns;
use crate::protocol::submissions::{Answer, fits};

/// Approximate memory overhead per submission.
const OVERHEAD_BYTES: usize = 256;

/// An async client of a cluster, for any executor. Clones share their connections, and any number of calls may be in flight.
///
/// The client discovers each group's nodes, and fails over when a node fails or stops responding. A future or
/// stream that is dropped, or no longer polled, holds up no other call.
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
    /// The router of reads and subscriptions.
    readers: Arc<Router>,
    inboxes: Arc<Inboxes>,
    /// The queries that take the routes of `readers`.
    queries: Arc<OpenBatches>,
    budget: Budget,
    /// Limits the threads for commands about groups.
    commands: Arc<Semaphore>,
    background: Arc<Background>,
    timeout: Duration,
}

impl AsyncClient {
    /// Creates a client from a [`Cluster`](crate::config::Cluster) or, for TLS, a [`Connector`]. It connects lazily. A
    /// background thread drives the connections, and exits when the last clone is dropped.
    ///
    /// # Errors
    /// If the background runtime cannot be created.
    pub fn new(cluster: impl Into<Connector>) -> std::io::Result<Self> {
        Ok(Self::with_background(cluster.into(), Background::start("synod-client")?))
    }

    /// Like [`AsyncClient::new`], but the current tokio runtime drives the connections. That saves two wake-ups of
    /// another thread per call. The runtime must have I/O and timers enabled, and must not be blocked. Once it has
    /// ended, all calls fail.
    ///
    /// # Errors
    /// Outside a tokio runtime.
    pub fn on_tokio(cluster: impl Into<Connector>) -> std::io::Result<Self> {
        Ok(Self::with_background(cluster.into(), Background::current()?))
    }

    fn with_background(cluster: Connector, background: Background) -> Self {
        let router = Arc::new(Router::new(cluster));
        let background = Arc::new(background);
        let inboxes = Arc::new(Inboxes::new());
        let budget = Budget::new();
        let commands = Semaphore::new(groups::COMMANDS_MAX).into();
        let queries = Arc::default();
        Self {
            readers: Arc::clone(&router),
            router,
            budget,
            commands,
            inboxes,
            queries,
            background,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Returns a clone whose calls retry for `timeout` instead of 30 s, plus up to a second to learn the outcome.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a clone that reads and tails from a replica in this [zone](crate::Config::zone), while one is up and
    /// follows a leader. Writes still go to the leader.
    #[must_use]
    pub fn with_zone(&self, zone: &str) -> Self {
        Self { readers: Arc::new(self.router.for_zone(zone)), queries: Arc::default(), ..self.clone() }
    }

    /// A group's log, for ordered and fenced [writers](crate::log::Writer), truncation and sealing.
    pub fn open_log(&self, group: GroupId) -> Log {
        Log::new(
            ClientLink::new(Arc::clone(&self.router), self.budget.clone(), group),
            Arc::clone(&self.background),
            self.timeout,
        )
    }

    /// Commits one entry of at most 64 MiB, and returns its position and the state machine's
    /// [answer](crate::CommittedBatch::answer). The entry takes effect at most once, even if nodes or connections fail
    /// or the future is dropped. Concurrent calls take effect in any order.
    ///
    /// # Errors
    /// After [`OutcomeUnknown`](super::ErrorKind::OutcomeUnknown) the entry may take effect, and after
    /// [`AnswerLost`](super::ErrorKind::AnswerLost) it has. After any other kind it never does.
    pub async fn submit(&self, group: GroupId, entry: &[u8]) -> Result<Executed, CallError> {
        self.submit_one(group, None, entry).await
    }

    /// Like [`AsyncClient::submit`], for entries that take effect together, in order, at consecutive indexes.
    ///
    /// # Errors
    /// As for [`AsyncClient::submit`]. An empty batch is rejected as [`Invalid`](super::ErrorKind::Invalid).
    pub async fn submit_batch(&self, group: GroupId, entries: Entries) -> Result<ExecutedBatch, CallError> {
        if entries.is_empty() {
            return Err(CallError::empty_batch());
        }
        let Answered { committed, answers } =
            self.submit_entries(group, None, entries.bytes.len(), || Some(entries)).await?;
        let answers = answers.into_iter().map(|answer| bytes_of(answer, committed));
        Ok(ExecutedBatch { committed, answers: answers.collect::<Result<_, _>>()? })
    }

    /// Like [`AsyncClient::submit`], with a request id that makes your own retries idempotent, even from another
    /// process: see [`Handle::submit_once`](crate::Handle::submit_once). Concurrent calls travel together, but each
    /// fails or is retried alone.
    ///
    /// # Errors
    /// As for [`AsyncClient::submit`], but about this call only: an earlier call with the same id may have taken
    /// effect.
    pub async fn submit_once(&self, group: GroupId, id: RequestId, entry: &[u8]) -> Result<Executed, CallError> {
        self.submit_one(group, Some(id.marked()), entry).await
    }

    /// Returns an id for [`AsyncClient::submit_once`]: see [`Handle::new_request_id`](crate::Handle::new_request_id).
    ///
    /// # Errors
    /// If there is no such group, or no leader responds in time.
    pub async fn new_request_id(&self, group: GroupId) -> Result<RequestId, Error> {
        self.open_log(group).new_request_id().await
    }

    /// Returns a replica's last applied index, once that replica satisfies `consistency`.
    ///
    /// # Errors
    /// If there is no such group, or no replica catches up in time.
    pub async fn read_index(&self, group: GroupId, consistency: Consistency) -> Result<u64, CallError> {
        let router = Arc::clone(&self.readers);
        let deadline = self.deadline();
        self.background.run(async move { reading::read_index(&router, group, consistency, deadline).await }).await?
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
        let router = Arc::clone(&self.readers);
        let deadline = self.deadline();
        let read = async move { reading::read(&router, group, from_index.max(1), consistency, deadline).await };
        self.background.run(read).await?
    }

    /// Streams a group's committed entries from `from_index` on, in order and once each, in non-empty chunks.
    ///
    /// The stream ends after a sealed log's last entry, or after its first error:
    /// the log was trimmed, the group is gone, or no replica responded in time.
    /// The stream stays with the group that it reads first, and never continues in a later group with the same id.
    pub fn subscribe(
        &self,
        group: GroupId,
        from_index: u64,
    ) -> impl Stream<Item = Result<CommittedEntries, CallError>> + Send + Unpin + use<> {
        self.follow(reading::Cursor::new(group, from_index.max(1)))
    }

    fn follow(
        &self,
        cursor: reading::Cursor,
    ) -> impl Stream<Item = Result<CommittedEntries, CallError>> + Send + Unpin + use<> {
        Box::pin(futures_util::stream::try_unfold((self.clone(), cursor), |(client, mut cursor)| async move {
            let router = Arc::clone(&client.readers);
            let timeout = client.timeout;
            let next = async move { (cursor.next(&router, timeout).await, cursor) };
            let (entries, cursor) = client.background.run(next).await?;
            Ok(entries?.map(|entries| (entries, (client, cursor))))
        }))
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    async fn submit_one(&self, group: GroupId, id: Option<RequestId>, entry: &[u8]) -> Result<Executed, CallError> {
        match self.submit_entries(group, id, entry.len(), || Entries::one(entry).ok()).await {
            Ok(Answered { committed, mut answers }) => {
                let answer = answers.pop().expect("each entry has an answer");
                Ok(Executed { committed, answer: bytes_of(answer, committed)? })
            }
            Err(error) if error.kind() == super::ErrorKind::Refused => {
                let reason = Box::pin(self.open_log(group).refusal_reason(entry)).await;
                Err(reason.map_or(error, |reason| CallError::refused(&reason)))
            }
            Err(error) => Err(error),
        }
    }

    async fn submit_entries(
        &self,
        group: GroupId,
        id: Option<RequestId>,
        bytes: usize,
        entries: impl FnOnce() -> Option<Entries>,
    ) -> Result<Answered, CallError> {
        if bytes > LARGE_ENTRY_BYTES_MAX {
            return Err(CallError::too_large());
        }
        let start_ns = now_ns();
        let bytes = bytes + OVERHEAD_BYTES;
        let memory = match self.budget.try_take(bytes) {
            Some(memory) => memory,
            // Boxed, so that it does not inflate the common path's future.
            None => Box::pin(self.budget.take(bytes, self.deadline(), &self.background))
                .await?
                .ok_or_else(CallError::overloaded)?,
        };
        // The entry is copied only now, so that a waiting call needs no memory.
        let entries = entries().filter(fits).ok_or_else(CallError::too_large)?;
        let submission = Submission { entries, id, start_ns, timeout: self.timeout, memory };
        let start_task = |inbox| self.background.spawn(submitting::run(Arc::clone(&self.router), group, inbox));
        let mut response = self.inboxes.post(group, submission, start_task);
        poll_fn(|context| response.poll(context.waker())).await
    }
}

fn bytes_of(answer: Answer, committed: Committed) -> Result<Option<Vec<u8>>, CallError> {
    match answer {
        Answer::None => Ok(None),
        Answer::Bytes(bytes) => Ok(Some(bytes)),
        Answer::Omitted => Err(CallError::answer_lost(Some(committed))),
    }
}

impl std::fmt::Debug for AsyncClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AsyncClient").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

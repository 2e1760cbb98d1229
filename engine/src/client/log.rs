//! [`Log`]: a group's writers and log commands, over any [`Link`] to a node.

pub(super) mod attempts;
pub(crate) mod commit;
pub(crate) mod download;
mod import;
mod merged;
pub(crate) mod pipeline;
mod query;
pub(crate) mod restore;
pub(crate) mod survivor;
pub(crate) mod writer;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use self::attempts::Attempts;
use self::pipeline::Pipeline;
use self::writer::Writer;
use super::background::Background;
use super::budget::Budget;
use super::retry::{Deadline, GRACE};
use crate::api::backup::GroupState;
use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::error::Error;
use crate::api::log::{Bounds, LogError};
use crate::api::request_id::RequestId;
use crate::codec::wire::log_calls::{BackupCall, EntryName, LISTED_REQUESTS_MAX, LogCall, LogOutcome, Operation};
use crate::random::random_u128;
use crate::state::backup::BackupCommand;
use crate::state::control::LogCommand;

/// Carries one group's calls to a node, normally in the order of the futures' first polls. It repeats nothing.
pub(crate) trait Link: Send + Sync {
    fn call(&self, call: LogCall, entries: Arc<Entries>) -> BoxFuture<'_, LogOutcome>;

    fn budget(&self) -> &Budget;

    /// Whether an attempt needs a timeout. A connection has its own, since it knows when a call has arrived.
    fn loses_calls(&self) -> bool {
        true
    }

    /// The total time for which calls have waited behind other entries that were making progress.
    fn waited_ns(&self) -> u64 {
        0
    }

    /// Starts the task that makes a writer's calls.
    fn spawn_writer(&self, task: BoxFuture<'static, ()>, background: &Background) {
        background.spawn(task);
    }
}

/// A group's log, from [`Handle::open_log`](crate::Handle::open_log) at any node, or from
/// [`AsyncClient::open_log`](super::AsyncClient::open_log). Its futures run on any executor.
///
/// A `Log` and its clones stay with the group that they find first, even if a new group takes its id.
///
/// ```no_run
/// # async fn run(handle: synod::Handle) -> Result<(), synod::log::LogError> {
/// let mut writer = handle.open_log(1).exclusive_writer().await?;
/// println!("earlier writers' entries end before {}", writer.opened_at().next_index);
/// writer.append(b"begin").await?;
/// let commit = writer.append(b"commit").await?;
/// println!("both entries are durable, up to index {}", commit.await?);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Log {
    link: Arc<dyn Link>,
    background: Arc<Background>,
    binding: Binding,
    timeout: Duration,
}

impl Log {
    pub(crate) fn new(link: impl Link + 'static, background: Arc<Background>, timeout: Duration) -> Self {
        Self { link: Arc::new(link), background, binding: Binding::on_first_use(), timeout }
    }

    /// Returns a clone whose calls retry for `timeout`, and whose writers stop after waiting that long for one commit.
    /// With `Duration::MAX` they wait through any outage.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The log's bounds, by a linearizable read.
    ///
    /// # Errors
    /// If there is no such group, or no leader responds in time.
    pub async fn bounds(&self) -> Result<Bounds, LogError> {
        let bounds = |outcome: &LogOutcome| if let LogOutcome::Bounds(bounds) = outcome { Some(*bounds) } else { None };
        let bounds = self.retry(Operation::Bounds, &Arc::default(), self.deadline(), bounds).await?;
        if self.binding.bind(bounds.uid) { Ok(bounds) } else { Err(LogError::NotFound) }
    }

    /// The read is linearizable, so the group forgets nothing from its index on for a whole lifetime of ids.
    pub(crate) async fn new_request_id(self) -> Result<RequestId, Error> {
        let bounds = self.bounds().await?;
        Ok(RequestId::dated(bounds.uid, bounds.next_index, random_u128() as u64))
    }

    /// Opens a *shared* writer: other writers and write calls may append between its entries. It has a session, which
    /// expires if it appends nothing for `session_idle_seconds`.
    ///
    /// # Errors
    /// As for [`Log::bounds`], or if the log is sealed or has an exclusive writer.
    pub async fn writer(&self) -> Result<Writer, LogError> {
        self.shared_writer(|pipeline| pipeline).await
    }

    /// Like [`Log::writer`], with an exclusive writer's batches in flight. Retries often yield [`LogError::IndexLost`].
    #[doc(hidden)]
    pub async fn writer_without_indexes(&self) -> Result<Writer, LogError> {
        self.shared_writer(Pipeline::with_full_window).await
    }

    async fn shared_writer(&self, adapt: fn(Pipeline) -> Pipeline) -> Result<Writer, LogError> {
        let deadline = self.deadline();
        let bounds = self.bounds().await?;
        let session = self.commit(Operation::OpenSession, deadline).await?;
        Ok(Writer::start(self.clone(), bounds, adapt(Pipeline::new(bounds, session, self.timeout))))
    }

    /// Opens the log's *exclusive* writer, in a new epoch. From then on, and **for good**, only the newest exclusive
    /// writer can append: entries of earlier writers and of all other write calls get no index. [`Writer::opened_at`]
    /// has the log's end. An exclusive writer does not expire.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; or [`LogError::Fenced`] if a rival has opened at the same time; or if the log is sealed.
    #[doc(alias = "fence")]
    pub async fn exclusive_writer(&self) -> Result<Writer, LogError> {
        let deadline = self.deadline();
        let bounds = self.bounds().await?;
        self.take_over(bounds, deadline).await
    }

    /// Like [`Log::exclusive_writer`], but only if no exclusive writer has opened since `seen`. So a process can check
    /// in the log that it is still the primary, and then reopen without deposing a successor.
    ///
    /// # Errors
    /// As for [`Log::exclusive_writer`].
    pub async fn exclusive_writer_after(&self, seen: Bounds) -> Result<Writer, LogError> {
        if !self.binding.bind(seen.uid) {
            return Err(LogError::NotFound);
        }
        self.take_over(seen, self.deadline()).await
    }

    async fn take_over(&self, seen: Bounds, deadline: Deadline) -> Result<Writer, LogError> {
        let writer_epoch = seen.writer_epoch.saturating_add(1);
        let fence = LogCommand::Fence { writer_epoch, token: random_u128() as u64 };
        let next_index = self.commit(Operation::Command(fence), deadline).await?;
        let bounds = Bounds { next_index, writer_epoch, ..seen };
        Ok(Writer::start(self.clone(), bounds, Pipeline::new(bounds, 0, self.timeout)))
    }

    /// Ends the log for good, and returns the index after its last entry. The log can still be read, truncated and
    /// moved. Subscriptions end after the last entry. Idempotent.
    ///
    /// # Errors
    /// As for [`Log::bounds`].
    pub async fn seal(&self) -> Result<u64, LogError> {
        let deadline = self.deadline();
        let _ = self.bounds().await?;
        self.commit(Operation::Command(LogCommand::Seal), deadline).await
    }

    /// Removes exactly the entries before an index, on all replicas. Their space is reclaimed later, once no state
    /// machine needs them. A truncation never moves the first index back, so it is idempotent.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; [`LogError::BeyondEnd`]; or [`LogError::Pinned`] if a named reader is further back.
    pub async fn truncate(&self, before: u64) -> Result<(), LogError> {
        self.truncate_in(None, before).await
    }

    async fn truncate_in(&self, epoch: Option<u64>, before: u64) -> Result<(), LogError> {
        // Checked before anything is proposed: a delayed attempt could otherwise take effect once the log has grown.
        let deadline = self.deadline();
        let Bounds { next_index, writer_epoch, .. } = self.bounds().await?;
        // The command cannot name a shared writer. But a later successor's entries begin at `next_index` or after it.
        if epoch == Some(0) && writer_epoch > 0 {
            return Err(LogError::Fenced { epoch: writer_epoch });
        } else if before > next_index {
            return Err(LogError::BeyondEnd { next_index });
        }
        self.commit(Operation::Command(LogCommand::Truncate { writer_epoch: epoch.unwrap_or(0), before }), deadline)
            .await
            .map(drop)
    }

    /// Why [`before_propose`](crate::StateMachine::before_propose) has just rejected this entry, from any write call: the
    /// first 256 characters of its error. Takes at most about a second. `None` if the leader has changed or does not
    /// respond, or its shard has rejected thousands of entries since.
    pub async fn refusal_reason(&self, entry: &[u8]) -> Option<String> {
        let reason_in = |outcome: &LogOutcome| match outcome {
            LogOutcome::Data(text) => Some(String::from_utf8_lossy(text).into_owned()),
            _ => None,
        };
        let operation = Operation::refusal_reason(EntryName::of(entry));
        let reason = self.retry(operation, &Arc::default(), Deadline::after(GRACE), reason_in).await.ok()?;
        (!reason.is_empty()).then_some(reason)
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    async fn commit(&self, operation: Operation, deadline: Deadline) -> Result<u64, LogError> {
        self.retry(operation, &Arc::default(), deadline, number_in).await
    }

    pub(super) fn bound_to(self, uid: u128) -> Self {
        Self { binding: Binding::to(uid), ..self }
    }

    /// The group's state, with all requests since an index.
    pub(super) async fn state(&self, mut since: u64) -> Result<GroupState, LogError> {
        let first = self.state_with_some_requests(since).await?;
        let mut state = first.clone();
        let mut requests = Vec::new();
        while let Some(last) = state.requests.get(LISTED_REQUESTS_MAX - 1) {
            since = last.index + 1;
            requests.append(&mut state.requests);
            state = self.state_with_some_requests(since).await?;
        }
        requests.append(&mut state.requests);
        // Between two responses, a request may have expired, or its client may have made the next.
        let mut clients = HashSet::new();
        requests.reverse();
        requests.retain(|request| request.index >= state.first_request_index && clients.insert(request.client));
        requests.reverse();
        Ok(GroupState { requests, formats: first.formats, ..state })
    }

    async fn state_with_some_requests(&self, since: u64) -> Result<GroupState, LogError> {
        let state_in =
            |outcome: &LogOutcome| if let LogOutcome::State(state) = outcome { Some(state.clone()) } else { None };
        let state = self.backup_call(BackupCall::State { since }, &[], state_in).await?;
        if self.binding.bind(state.bounds.uid) { Ok(*state) } else { Err(LogError::NotFound) }
    }

    pub(super) async fn backup_command(&self, command: BackupCommand) -> Result<u64, LogError> {
        if !command.is_valid() {
            return Err(LogError::Conflict("an index or an epoch is out of range".into()));
        }
        self.backup_call(BackupCall::Command(command), &[], number_in).await
    }

    async fn backup_call<T: Send + 'static>(
        &self,
        call: BackupCall,
        data: &[u8],
        result_in: fn(&LogOutcome) -> Option<T>,
    ) -> Result<T, LogError> {
        self.retry(Operation::Backup(call), &BackupCall::entries(data)?.into(), self.deadline(), result_in).await
    }

    async fn retry<T: Send + 'static>(
        &self,
        operation: Operation,
        entries: &Arc<Entries>,
        deadline: Deadline,
        result_in: fn(&LogOutcome) -> Option<T>,
    ) -> Result<T, LogError> {
        let attempts = Attempts::new(Arc::clone(&self.link), operation, Arc::clone(entries));
        let attempts = Arc::new(attempts.with_binding(self.binding.clone()));
        let running = Arc::clone(&attempts);
        let outcome = self.background.run(async move { running.run(deadline, result_in).await }).await;
        let error = match outcome {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(error)) => error,
            Err(ended) => LogError::Unavailable(ended.to_string()),
        };
        let is_command = matches!(operation, Operation::Command(_) | Operation::Backup(BackupCall::Command(_)));
        if is_command && attempts.are_in_doubt() {
            return Err(LogError::OutcomeUnknown(error.to_string()));
        }
        Err(error)
    }
}

fn number_in(outcome: &LogOutcome) -> Option<u64> {
    if let LogOutcome::Done(number) = outcome { Some(*number) } else { None }
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

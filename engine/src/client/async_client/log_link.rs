//! Carries a group's log calls to the node that the router prefers.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::MutexGuard;

use super::CallError;
use super::connection::{Connection, Purpose};
use super::routing::Router;
use super::waiter::Lost;
use crate::api::batch::Entries;
use crate::api::limits::{REQUEST_BYTES, REQUEST_CLIENTS_MAX};
use crate::api::log::LogError;
use crate::api::outcome::{GroupId, NodeId};
use crate::client::ErrorKind;
use crate::client::budget::Budget;
use crate::client::flow::PROBE_INTERVAL;
use crate::client::log::Link;
use crate::client::retry::Failure;
use crate::clock::now_ns;
use crate::codec::checkpoints::PULL_BYTES_MAX;
use crate::codec::wire::log_calls::{BackupCall, LogCall, LogOutcome, Operation};
use crate::codec::wire::survivors::SurvivorCall;
use crate::protocol::message::Response;
use crate::protocol::submissions::{SubmitResponse, encode_log_call};
use crate::protocol::v1::ReplyV1;

pub(super) struct ClientLink {
    router: Arc<Router>,
    group: GroupId,
    /// A fair lock, which keeps entries in order while they wait for a route, a connection or its window.
    order: tokio::sync::Mutex<()>,
    waited_ns: AtomicU64,
    budget: Budget,
}

impl ClientLink {
    pub(super) fn new(router: Arc<Router>, budget: Budget, group: GroupId) -> Self {
        Self { router, group, budget, waited_ns: 0.into(), order: tokio::sync::Mutex::default() }
    }

    /// Runs `send` at the best node. If that is cancelled, the outcome is the one that `send` has left in its argument.
    pub(super) async fn route(
        &self,
        call: LogCall,
        send: impl AsyncFnOnce(Connection, &mut Option<LogOutcome>) -> Result<LogOutcome, CallError>,
    ) -> LogOutcome {
        // A connection for submissions needs the role `write`.
        let purpose = if call.operation.only_reads() { Purpose::Reads } else { Purpose::Submissions };
        let mut outcome = None;
        let attempt = async |to: Connection| {
            let ended = send(to, &mut outcome).await;
            match outcome.insert(ended.unwrap_or_else(|error| without_effect(&error))) {
                // Only backpressure names a delay, and another node would not help against it.
                LogOutcome::NotLeader(_) | LogOutcome::Unknown | LogOutcome::Retry { after_ms: 0, .. } => {
                    Err(Failure::transient(CallError::timed_out(self.group)))
                }
                _ => Ok(()),
            }
        };
        match (self.router.attempt(self.group, purpose, attempt).await, outcome) {
            (Err(Failure::Transient(error, _)), None) => LogOutcome::retry(error),
            // The lookup has found that of every node.
            (Err(Failure::Final(error)), None) if error.kind() == ErrorKind::NeedsUpgrade => {
                LogOutcome::Rejected(LogError::NeedsUpgrade(self.router.nodes()[0]))
            }
            (Err(Failure::Final(error)), None) => without_effect(&error),
            (_, outcome) => outcome.expect("an attempt that ends has an outcome"),
        }
    }

    /// Awaits `step`, and counts the time in which the connection makes progress.
    async fn under_backpressure<T>(&self, connection: &Connection, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        let mut since_ns = now_ns();
        loop {
            let ended = tokio::time::timeout(PROBE_INTERVAL, &mut step).await;
            let waited_ns = connection.window.state().progress_ns.saturating_sub(since_ns);
            self.waited_ns.fetch_add(waited_ns, Ordering::Relaxed);
            since_ns += waited_ns;
            if let Ok(value) = ended {
                return value;
            }
        }
    }

    /// Sends a call, and keeps `outcome` true in case this future is cancelled.
    async fn attempt(
        &self,
        to: &Connection,
        call: LogCall,
        entries: &Entries,
        turn: Option<MutexGuard<'_, ()>>,
        outcome: &mut Option<LogOutcome>,
    ) -> Result<LogOutcome, CallError> {
        let reservation =
            self.under_backpressure(to, to.reserve(entries.body_bytes(), response_bytes(call.operation))).await?;
        let response =
            to.send(reservation, encode_log_call(self.group, &call, entries), Duration::from_nanos(call.wait_ns()));
        *outcome = Some(LogOutcome::Unknown);
        drop(turn);
        let response = if entries.is_large() { self.under_backpressure(to, response).await } else { response.await };
        outcome_in(response, to)
    }
}

impl Link for ClientLink {
    fn budget(&self) -> &Budget {
        &self.budget
    }

    fn loses_calls(&self) -> bool {
        false
    }

    fn waited_ns(&self) -> u64 {
        self.waited_ns.load(Ordering::Relaxed)
    }

    fn call(&self, call: LogCall, entries: Arc<Entries>) -> BoxFuture<'_, LogOutcome> {
        Box::pin(async move {
            let turn = if entries.is_empty() { None } else { Some(self.order.lock().await) };
            self.route(call, async |to, outcome| self.attempt(&to, call, &entries, turn, outcome).await).await
        })
    }
}

/// Carries the calls of a backup to one replica, instead of the leader.
pub(super) struct SurvivorLink {
    link: ClientLink,
    node: NodeId,
}

impl SurvivorLink {
    pub(super) fn new(link: ClientLink, node: NodeId) -> Self {
        Self { link, node }
    }
}

impl Link for SurvivorLink {
    fn budget(&self) -> &Budget {
        &self.link.budget
    }

    fn call(&self, mut call: LogCall, entries: Arc<Entries>) -> BoxFuture<'_, LogOutcome> {
        call.operation = Operation::Survivor(match call.operation {
            Operation::Survivor(call) => call,
            Operation::Backup(BackupCall::State { since }) => SurvivorCall::State { since },
            Operation::Backup(BackupCall::Checkpoint { index }) => SurvivorCall::Checkpoint { index },
            Operation::Backup(BackupCall::Download { slot, id, offset }) => SurvivorCall::Download { slot, id, offset },
            _ => unreachable!("a survivor is only copied"),
        });
        Box::pin(async move {
            let ended = match self.link.router.connection(self.node, self.link.group, Purpose::Reads) {
                Ok(to) => self.link.attempt(&to, call, &entries, None, &mut None).await,
                Err(error) => Err(error),
            };
            ended.unwrap_or_else(|error| match error.kind() {
                ErrorKind::NeedsUpgrade => LogOutcome::Rejected(LogError::Unavailable(format!(
                    "the release of node {} cannot copy a replica without a quorum: upgrade that node",
                    self.node
                ))),
                _ => without_effect(&error),
            })
        })
    }
}

pub(super) fn outcome_in(response: Result<Response, Lost>, from: &Connection) -> Result<LogOutcome, CallError> {
    Ok(match response {
        Ok(Response::Submit(SubmitResponse::Log(outcome))) => outcome,
        Ok(Response::V1(ReplyV1::Rejected { .. })) => LogOutcome::retry("the node is overloaded or stopping"),
        Ok(Response::V1(ReplyV1::Failed { text })) => return Err(CallError::reported(from.member.node, &text)),
        Err(Lost::Unsent(error)) => return Err(error),
        Ok(_) | Err(Lost::InFlight(_)) => LogOutcome::Unknown,
    })
}

fn response_bytes(operation: Operation) -> usize {
    match operation {
        Operation::Backup(BackupCall::State { since }) if since < u64::MAX && operation.refused_entry().is_none() => {
            REQUEST_CLIENTS_MAX * REQUEST_BYTES as usize
        }
        Operation::Backup(BackupCall::Download { .. }) => PULL_BYTES_MAX as usize,
        Operation::Survivor(_) => PULL_BYTES_MAX as usize,
        _ => 0,
    }
}

fn without_effect(error: &CallError) -> LogOutcome {
    match error.kind() {
        ErrorKind::NotFound => LogOutcome::Rejected(LogError::NotFound),
        ErrorKind::Denied => LogOutcome::Rejected(LogError::Denied(error.to_string())),
        _ => LogOutcome::retry(error),
    }
}

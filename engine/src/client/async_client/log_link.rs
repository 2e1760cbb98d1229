//! Carries a group's log calls to the node that the router prefers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::CallError;
use super::connection::{Lost, PendingResponse, Purpose};
use super::routing::Router;
use crate::api::batch::Entries;
use crate::api::limits::{REQUEST_BYTES, REQUEST_CLIENTS_MAX};
use crate::api::log::LogError;
use crate::api::outcome::{GroupId, NodeId};
use crate::client::ErrorKind;
use crate::client::log::Link;
use crate::client::message::Response;
use crate::client::protocol::ReplyV1;
use crate::client::retry::Failure;
use crate::client::submissions::{SubmitResponse, encode_log_call};
use crate::codec::checkpoints::PULL_BYTES_MAX;
use crate::codec::wire::log_calls::{BackupCall, LogCall, LogOutcome, Operation};

pub(super) struct ClientLink {
    router: Arc<Router>,
    group: GroupId,
    /// A fair lock, which keeps calls in order while one of them waits for a route or a connection.
    order: tokio::sync::Mutex<()>,
}

impl ClientLink {
    pub(super) fn new(router: Arc<Router>, group: GroupId) -> Self {
        Self { router, group, order: tokio::sync::Mutex::default() }
    }

    async fn start(&self, node: NodeId, call: LogCall, entries: &Entries) -> Result<PendingResponse, CallError> {
        // A connection for submissions needs the role `write`.
        let purpose = if call.operation.only_reads() { Purpose::Reads } else { Purpose::Submissions };
        let connection = self.router.connection(node, self.group, purpose)?;
        let response_bytes = match call.operation {
            Operation::Backup(BackupCall::State { since }) if since < u64::MAX => {
                REQUEST_CLIENTS_MAX * REQUEST_BYTES as usize
            }
            Operation::Backup(BackupCall::Download { .. }) => PULL_BYTES_MAX as usize,
            _ => 0,
        };
        let reservation = connection.reserve(response_bytes).await?;
        if purpose == Purpose::Submissions && !connection.terms()?.knows_uids {
            return Err(connection.older_release());
        }
        let body = encode_log_call(self.group, &call, entries);
        Ok(connection.start(reservation, body, Duration::from_nanos(call.wait_ns()))?)
    }
}

impl Link for ClientLink {
    fn call(&self, call: LogCall, entries: Arc<Entries>) -> BoxFuture<'_, LogOutcome> {
        Box::pin(async move {
            let turn = self.order.lock().await;
            let node = match self.router.preferred_node(self.group).await {
                Ok(node) => node,
                Err(Failure::Transient(error, _)) => return LogOutcome::retry(error),
                Err(Failure::Final(error)) => return without_effect(0, &error),
            };
            let started = self.start(node, call, &entries).await;
            drop(turn);
            let outcome = match started {
                Ok(response) => response.await.map_or(LogOutcome::Unknown, |response| outcome_in(node, response)),
                Err(error) => without_effect(node, &error),
            };
            // Only backpressure names a delay, and another node would not help against it.
            if matches!(outcome, LogOutcome::NotLeader(_) | LogOutcome::Unknown | LogOutcome::Retry { after_ms: 0, .. })
            {
                self.router.avoid(self.group, node);
            }
            outcome
        })
    }
}

fn outcome_in(node: NodeId, response: Result<Response, Lost>) -> LogOutcome {
    match response {
        Ok(Response::Submit(SubmitResponse::Log(outcome))) => outcome,
        Ok(Response::V1(ReplyV1::Rejected { .. })) => {
            LogOutcome::retry(format_args!("node {node} is overloaded or stopping"))
        }
        Ok(Response::V1(ReplyV1::Failed { text })) => without_effect(node, &CallError::reported(node, &text)),
        Err(Lost::Unsent(error)) => without_effect(node, &error),
        Ok(_) | Err(Lost::InFlight(_)) => LogOutcome::Unknown,
    }
}

fn without_effect(node: NodeId, error: &CallError) -> LogOutcome {
    match error.kind() {
        ErrorKind::NotFound => LogOutcome::Rejected(LogError::NotFound),
        ErrorKind::Denied => LogOutcome::Rejected(LogError::Denied(error.to_string())),
        ErrorKind::NeedsUpgrade => LogOutcome::Rejected(LogError::NeedsUpgrade(node)),
        _ => LogOutcome::retry(error),
    }
}

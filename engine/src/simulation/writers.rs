//! Log calls and a writer's pipeline, for a simulator.

use std::sync::Arc;
use std::time::Duration;

use super::SimShard;
use crate::api::batch::Entries;
use crate::api::log::{Bounds, LogError};
use crate::api::outcome::GroupId;
use crate::api::reads::Consistency;
use crate::client::log::commit::Commit;
use crate::client::log::pipeline::{Appendage, Pipeline};
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};
use crate::shard::request::ShardRequest;
use crate::shard::writes::forwarding::relay::{CallRequest, Caller};
use crate::state::control::LogCommand;

/// One attempt of a log call.
#[derive(Clone, Debug)]
pub struct SimCall(LogCall, Arc<Entries>);

impl SimCall {
    pub(super) fn with(self, entries: Entries) -> Self {
        Self(self.0, entries.into())
    }

    pub(super) fn new(uid: Option<u128>, operation: Operation) -> Self {
        Self(LogCall { uid, wait_ms: 5000, operation }, Arc::default())
    }

    /// Reads the bounds, which name the group for the other calls.
    pub fn bounds() -> Self {
        Self::new(None, Operation::Bounds)
    }

    /// Queries the state machine.
    ///
    /// # Panics
    /// If the request is larger than an entry.
    pub fn query(consistency: Consistency, request: &[u8]) -> Self {
        Self::new(None, Operation::Query(consistency)).with(Entries::one(request).expect("the request is short"))
    }

    /// Opens a shared writer's session.
    pub fn open(seen: Bounds) -> Self {
        Self::new(Some(seen.uid), Operation::OpenSession)
    }

    /// Begins the next epoch.
    pub fn fence(seen: Bounds, token: u64) -> Self {
        Self::new(Some(seen.uid), Operation::Command(LogCommand::Fence { writer_epoch: seen.writer_epoch + 1, token }))
    }

    /// Seals the log.
    pub fn seal(seen: Bounds) -> Self {
        Self::new(Some(seen.uid), Operation::Command(LogCommand::Seal))
    }

    /// Truncates the log.
    pub fn truncate(seen: Bounds, before: u64) -> Self {
        Self::new(Some(seen.uid), Operation::Command(LogCommand::Truncate { writer_epoch: 0, before }))
    }
}

/// An attempt's outcome.
#[derive(Debug)]
pub struct SimOutcome(pub(super) LogOutcome);

impl SimOutcome {
    /// The response is lost.
    pub const UNKNOWN: Self = Self(LogOutcome::Unknown);

    /// The group's uid and bounds, if they were requested.
    pub fn bounds(&self) -> Option<(u128, Bounds)> {
        if let LogOutcome::Bounds(bounds) = self.0 { Some((bounds.uid, bounds)) } else { None }
    }

    /// The state machine's response to a query, if it has given one.
    pub fn response(&self) -> Option<&[u8]> {
        if let LogOutcome::Queried(Ok(response)) = &self.0 { Some(response) } else { None }
    }

    /// Any other call's result; `None` if the call should be repeated.
    pub fn result(&self) -> Option<Result<u64, &LogError>> {
        match &self.0 {
            LogOutcome::Done(number) => Some(Ok(*number)),
            LogOutcome::Failed(error) | LogOutcome::Rejected(error) => Some(Err(error)),
            _ => None,
        }
    }
}

/// A [`Writer`](crate::log::Writer) without its task.
pub struct SimWriter(Pipeline);

impl SimWriter {
    /// An exclusive writer has session 0.
    pub fn new(opened_at: Bounds, session: u64, timeout_ns: u64, batch_bytes: usize) -> Self {
        Self(Pipeline::new(opened_at, session, Duration::from_nanos(timeout_ns)).with_batch_bytes(batch_bytes))
    }

    /// Queues an entry, unless the writer has stopped or knows that the index is wrong.
    pub fn append(&mut self, expected: Option<u64>, entry: &[u8]) -> Option<Commit> {
        self.0.append(expected, Appendage::One(entry)).ok().map(|(commit, _)| commit)
    }

    /// Passes in the oldest call's outcome, if it has come, and the time. Returns whether other outcomes still count.
    pub fn advance(&mut self, outcome: Option<SimOutcome>, now_ns: u64) -> bool {
        if let Some(outcome) = outcome {
            self.0.on_outcome(outcome.0, now_ns);
        }
        self.0.expire(now_ns);
        self.0.awaits_outcomes()
    }

    /// The next call that is due.
    pub fn next_call(&mut self, now_ns: u64) -> Option<SimCall> {
        self.0.next_call(now_ns).map(|(call, entries)| SimCall(call, entries))
    }

    /// Like [`Writer::settle`](crate::log::Writer::settle); `None` while appends are outstanding.
    pub fn settled(&self) -> Option<Result<u64, LogError>> {
        self.0.settled()
    }
}

impl SimShard {
    /// Serves or relays a log call.
    pub fn log_call(&mut self, group: GroupId, call: SimCall, reply: impl FnOnce(SimOutcome) + Send + 'static) {
        let caller = Caller::Callback(Box::new(|outcome| reply(SimOutcome(outcome))));
        let entries = Arc::unwrap_or_clone(call.1);
        let received_ns = self.shard.probe().cx.now_ns;
        let request = CallRequest { call: call.0, entries, permit: None, received_ns, caller };
        self.shard.on_request(group, ShardRequest::LogCall(request.into()));
    }
}

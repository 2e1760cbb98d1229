//! One call of `submit`, `submit_batch` or `submit_once`, from the moment at which its caller hands it over.

use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;

use super::CallError;
use crate::api::batch::Entries;
use crate::api::outcome::Committed;
use crate::api::request_id::RequestId;
use crate::api::responses::Responder;
use crate::protocol::submissions::Answer;

pub(super) type Outcome = Result<Answered, CallError>;

/// Committed entries, each with the state machine's result.
pub(super) struct Answered {
    pub(super) committed: Committed,
    pub(super) answers: SmallVec<Answer, 1>,
}

/// What a caller submits.
pub(super) struct Submission {
    pub(super) entries: Entries,
    /// The caller's own request id.
    pub(super) id: Option<RequestId>,
    pub(super) start_ns: u64,
    pub(super) timeout: Duration,
    pub(super) memory: OwnedSemaphorePermit,
}

pub(super) struct Call {
    pub(super) entries: Entries,
    pub(super) id: Option<RequestId>,
    /// The most calls of a batch with this one. Halved whenever such a batch is refused.
    pub(super) batch_calls_max: usize,
    start_ns: u64,
    deadline_ns: u64,
    /// `None` once the caller has its outcome, or is known to have left.
    responder: Option<Responder<Outcome>>,
    memory: Option<OwnedSemaphorePermit>,
}

impl Call {
    pub(super) fn new(submission: Submission, responder: Responder<Outcome>) -> Self {
        let Submission { entries, id, start_ns, timeout, memory } = submission;
        let deadline_ns = start_ns.saturating_add(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX));
        let responder = Some(responder);
        Self { entries, id, batch_calls_max: usize::MAX, start_ns, deadline_ns, responder, memory: Some(memory) }
    }

    /// Moves the call out, and leaves a closed call in its position.
    pub(super) fn take(&mut self) -> Self {
        let entries = std::mem::take(&mut self.entries);
        Self { entries, responder: self.responder.take(), memory: self.memory.take(), ..*self }
    }

    /// Whether the call may travel in a [bundle](crate::protocol::bundles).
    pub(super) fn suits_bundle(&self) -> bool {
        self.id.is_some() && self.entries.len() == 1
    }

    pub(super) fn deadline_ns(&self) -> u64 {
        self.deadline_ns
    }

    pub(super) fn waited(&self, now_ns: u64) -> Duration {
        Duration::from_nanos(now_ns.saturating_sub(self.start_ns))
    }

    pub(super) fn left(&self, now_ns: u64) -> Duration {
        Duration::from_nanos(self.deadline_ns.saturating_sub(now_ns))
    }

    pub(super) fn is_open(&self) -> bool {
        self.responder.is_some()
    }

    /// Closes the call if its future was dropped.
    pub(super) fn close_if_abandoned(&mut self) {
        self.responder.take_if(|responder| !responder.is_awaited());
    }

    /// Gives the caller its outcome, unless the call is closed.
    pub(super) fn finish(&mut self, outcome: Outcome) {
        if let Some(responder) = self.responder.take() {
            responder.respond_once(outcome);
        }
    }
}

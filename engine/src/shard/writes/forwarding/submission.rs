//! The entries and the callback of one submit call.

use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::outcome::{Committed, Executed, ExecutedBatch};
use crate::api::submit::{RequestId, SubmitError};
use crate::shard::request::Callback;
use crate::state::requests::RequestKey;

/// Approximate memory overhead of a submission.
const OVERHEAD_BYTES: usize = 192;

/// The callback for a submission's outcome.
pub(crate) enum SubmitReply {
    One(Callback<Result<Executed, SubmitError>>),
    Batch(Callback<Result<ExecutedBatch, SubmitError>>),
}

impl SubmitReply {
    pub(crate) fn fail(self, error: SubmitError) {
        match self {
            Self::One(reply) => reply(Err(error)),
            Self::Batch(reply) => reply(Err(error)),
        }
    }

    pub(super) fn succeed(self, committed: Committed, mut responses: impl Iterator<Item = Option<Vec<u8>>>) {
        match self {
            Self::One(reply) => reply(Ok(Executed { committed, answer: responses.next().flatten() })),
            Self::Batch(reply) => reply(Ok(ExecutedBatch { committed, answers: responses.collect() })),
        }
    }
}

/// The entries of one submit call, which commit atomically.
pub(crate) struct Submission {
    pub(super) entries: Entries,
    pub(super) id: Option<RequestKey>,
    binding: Binding,
    pub(super) deadline_ns: u64,
    /// `None` once the caller has its outcome, such as a timeout.
    pub(super) reply: Option<SubmitReply>,
    /// Must not be merged with other submissions: the leader rejected the merged batch as too large.
    pub(super) is_unmergeable: bool,
}

impl Submission {
    pub(crate) fn new(entries: Entries, deadline_ns: u64, reply: SubmitReply) -> Self {
        Self { entries, id: None, binding: Binding::default(), deadline_ns, reply: Some(reply), is_unmergeable: false }
    }

    pub(crate) fn with_id(self, id: Option<RequestId>) -> Self {
        Self { id: id.map(|id| RequestKey::new(id, &self.entries)), ..self }
    }

    pub(crate) fn with_binding(self, binding: Binding) -> Self {
        Self { binding, ..self }
    }

    pub(crate) fn binding(&self) -> &Binding {
        &self.binding
    }

    pub(crate) fn deadline_ns(&self) -> u64 {
        self.deadline_ns
    }

    /// Approximate memory use.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.body_bytes() + OVERHEAD_BYTES
    }

    pub(crate) fn fail(&mut self, error: SubmitError) {
        self.reply.take().into_iter().for_each(|reply| reply.fail(error));
    }
}

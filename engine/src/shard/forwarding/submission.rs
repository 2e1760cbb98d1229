//! One call to submit entries, and its caller.

use crate::api::batch::Entries;
use crate::api::outcome::{Committed, Executed, ExecutedBatch};
use crate::api::submit::{RequestId, SubmitError};
use crate::shard::request::Callback;
use crate::state::requests::RequestKey;

/// What a submission takes besides its entries, about.
const OVERHEAD_BYTES: usize = 192;

/// Who gets the outcome of a submission.
pub(crate) enum SubmitReply {
    One(Callback<Result<Executed, SubmitError>>),
    Batch(Callback<Result<ExecutedBatch, SubmitError>>),
}

impl SubmitReply {
    fn fail(self, error: SubmitError) {
        match self {
            Self::One(reply) => reply(Err(error)),
            Self::Batch(reply) => reply(Err(error)),
        }
    }

    pub(super) fn succeed(self, committed: Committed, mut answers: impl Iterator<Item = Option<Vec<u8>>>) {
        match self {
            Self::One(reply) => reply(Ok(Executed { committed, answer: answers.next().flatten() })),
            Self::Batch(reply) => reply(Ok(ExecutedBatch { committed, answers: answers.collect() })),
        }
    }
}

/// The entries of one call, which take effect together.
pub(crate) struct Submission {
    pub(super) entries: Entries,
    pub(super) id: Option<RequestKey>,
    pub(super) deadline_ns: u64,
    /// `None` once the caller has been told that the time is up.
    pub(super) reply: Option<SubmitReply>,
    /// It shares no batch, since its batch has grown too large at the leader.
    pub(super) is_alone: bool,
}

impl Submission {
    pub(crate) fn new(entries: Entries, deadline_ns: u64, reply: SubmitReply) -> Self {
        Self { entries, id: None, deadline_ns, reply: Some(reply), is_alone: false }
    }

    /// With a request id, if there is one.
    pub(crate) fn with_id(self, id: Option<RequestId>) -> Self {
        Self { id: id.map(|id| RequestKey::new(id, &self.entries)), ..self }
    }

    /// The memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.body_bytes() + OVERHEAD_BYTES
    }

    pub(crate) fn fail(&mut self, error: SubmitError) {
        self.reply.take().into_iter().for_each(|reply| reply.fail(error));
    }
}

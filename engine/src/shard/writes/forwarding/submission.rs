//! The entries and the callback of one submit call.

use crate::api::answers::RequestResponses;
use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::limits::ENTRY_BYTES_MAX;
use crate::api::outcome::{Committed, Executed, ExecutedBatch};
use crate::api::request_id::{IdKind, RequestId};
use crate::api::responses::Responder;
use crate::api::submit::SubmitError;
use crate::codec::wire::forwarding::ForwardedRequest;
use crate::shard::clients::ready_responses::BundleReply;
use crate::shard::clients::replies::Callback;
use crate::state::large::LargePermit;
use crate::state::requests::RequestKey;

/// Approximate memory overhead of a submission.
const OVERHEAD_BYTES: usize = 192;

/// The callback for a submission's outcome.
pub(crate) enum SubmitReply {
    /// One caller for each entry.
    Each(Responder<Result<Executed, SubmitError>>),
    One(Callback<Result<Executed, SubmitError>>),
    Batch(Callback<Result<ExecutedBatch, SubmitError>>),
    Bundled(BundleReply),
}

impl SubmitReply {
    pub(crate) fn fail(self, error: SubmitError) {
        match self {
            Self::Each(callers) => callers.respond(|position| match error {
                SubmitError::AnswerLost(all) => Err(SubmitError::AnswerLost(all.map(|all| all.entry(position)))),
                error => Err(error),
            }),
            Self::One(reply) => reply(Err(error)),
            Self::Batch(reply) => reply(Err(error)),
            Self::Bundled(reply) => reply.fail(error),
        }
    }

    pub(super) fn succeed(self, committed: Committed, mut responses: impl Iterator<Item = Option<Vec<u8>>>) {
        match self {
            Self::Each(callers) => callers.respond(|position| {
                Ok(Executed { committed: committed.entry(position), answer: responses.next().flatten() })
            }),
            Self::One(reply) => reply(Ok(Executed { committed, answer: responses.next().flatten() })),
            Self::Batch(reply) => reply(Ok(ExecutedBatch { committed, answers: responses.collect() })),
            Self::Bundled(reply) => reply.succeed(committed, responses.next().flatten()),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct SubmittedId {
    pub(super) kind: IdKind,
    key: RequestKey,
}

/// The entries of one submit call, which commit atomically; or of several calls with one entry each.
pub(crate) struct Submission {
    pub(super) entries: Entries,
    pub(super) id: Option<SubmittedId>,
    calls: u32,
    binding: Binding,
    pub(super) deadline_ns: u64,
    /// Since when it waits behind other submissions, and not for a leader.
    pub(super) queued_ns: u64,
    /// `None` once the caller has its outcome, such as a timeout. Each outcome takes the reply, so none follows.
    pub(super) reply: Option<SubmitReply>,
    /// Must not be merged with other submissions: the leader rejected the merged batch as too large.
    pub(super) is_unmergeable: bool,
    _permit: Option<Box<LargePermit>>,
}

impl Submission {
    pub(crate) fn new(entries: Entries, deadline_ns: u64, reply: SubmitReply) -> Self {
        let calls = if let SubmitReply::Each(callers) = &reply { callers.calls() } else { 1 };
        Self {
            entries,
            id: None,
            calls,
            binding: Binding::default(),
            deadline_ns,
            queued_ns: 0,
            reply: Some(reply),
            is_unmergeable: false,
            _permit: None,
        }
    }

    pub(crate) fn with_id(self, id: Option<RequestId>) -> Self {
        let id = id.map(|id| SubmittedId { kind: id.kind(), key: RequestKey::new(id, &self.entries) });
        Self { id, ..self }
    }

    pub(crate) fn with_since(mut self, since: Option<u64>) -> Self {
        if let Some(id) = &mut self.id {
            id.kind.set_sent_date(since);
        }
        self
    }

    /// The request for any group, and so without its `since`.
    pub(super) fn request(&self) -> Option<ForwardedRequest> {
        let SubmittedId { kind, key } = self.id?;
        let entries = self.entries.len() as u32;
        Some(ForwardedRequest { key, entries, is_clients_own: kind.is_clients_own(), since: None })
    }

    pub(crate) fn with_permit(self, permit: Option<LargePermit>) -> Self {
        Self { _permit: permit.map(Box::new), ..self }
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

    pub(crate) fn calls(&self) -> u32 {
        self.calls
    }

    /// One submission for each call, with the same [`bytes`](Self::bytes) in total.
    pub(super) fn separate(mut self) -> Vec<Self> {
        let Some(SubmitReply::Each(callers)) = self.reply.take_if(|reply| matches!(reply, SubmitReply::Each(_))) else {
            return vec![self];
        };
        let single = |(position, caller)| Self {
            queued_ns: self.queued_ns,
            ..Self::new(self.entries.slice(position..position + 1), self.deadline_ns, SubmitReply::Each(caller))
        };
        callers.split().enumerate().map(single).collect()
    }

    /// Approximate memory use. A permit covers the rest of a large entry.
    pub(crate) fn bytes(&self) -> usize {
        (self.entries.body_bytes() - 4).min(2 * ENTRY_BYTES_MAX) + self.calls as usize * (4 + OVERHEAD_BYTES)
    }

    pub(crate) fn fail(&mut self, error: SubmitError) {
        if let Some(reply) = self.reply.take() {
            reply.fail(error);
        }
    }

    pub(super) fn succeed(&mut self, committed: Committed, responses: RequestResponses) {
        if let Some(reply) = self.reply.take() {
            reply.succeed(committed, responses.into_iter());
        }
    }
}

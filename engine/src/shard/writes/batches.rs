//! Batches of proposals, and their proposers.
//!
//! Invariant: a batch of a session, or with a large entry, is never shared with other proposals.
//! Requests with ids share batches only with each other.

use smallvec::SmallVec;
use synod_core::{Ballot, Slot};

use super::forwarding::requests::RequestAttempt;
use super::forwarding::requests::replies::{RequestReply, Sender};
use super::forwarding::serving::ForwardedAttempt;
use super::large::LargeEntry;
use super::scheduler::budget::Ticket;
use super::scheduler::pace::Place;
use super::sessions::SessionRequest;
use crate::api::batch::Entries;
use crate::api::oneshot::Completer;
use crate::api::outcome::{Epoch, Executed, ExecutedBatch, Outcome, ProposeError, Rejection};
use crate::api::responses::Responder;
use crate::codec::wire::forwarding::Attempt;
use crate::metrics::SlotTimes;
use crate::shard::context::request_address::RequestAddress;
use crate::state::kind::KindFields;
use crate::state::large::LargePermit;
use crate::state::requests::block::OpenBlock;

/// A request that adds a batch to a log.
pub(crate) enum WriteRequest {
    /// Propose entries.
    Propose {
        entries: Entries,
        /// `None` for plain entries. A session's id has the client's form.
        kind_fields: Option<KindFields>,
        /// For a `Proposer`: its id and epoch. Rejected at any other epoch, or after an earlier rejection.
        handle: Option<(u64, Epoch)>,
        submitted_ns: u64,
        /// A large entry's share of the memory budget.
        permit: Option<LargePermit>,
        reply: ProposalReply,
    },
    /// Propose those of a submitter's requests that are new.
    Requests { sender: Box<Sender>, attempt: Box<RequestAttempt>, submitted_ns: u64, permit: Option<LargePermit> },
    /// Open or close a session, or set the log's retention.
    Session { request: SessionRequest, submitted_ns: u64, reply: ProposalReply },
}

impl WriteRequest {
    /// Independent calls of `propose`, one for each entry.
    pub(crate) fn propose_each(entries: Entries, submitted_ns: u64, callers: Responder<Outcome>) -> Self {
        let reply = ProposalReply::Each(callers);
        Self::Propose { entries, kind_fields: None, handle: None, submitted_ns, permit: None, reply }
    }
}

/// Where to deliver a proposal's outcome.
pub(crate) enum ProposalReply {
    /// A producer on this shard, by number. The producer's tag identifies the proposal.
    Local(u32),
    /// A producer's entries that have failed in the queue. They ride along with the batch before them, because a
    /// producer gets its outcomes in order.
    FailedLocal(u32, Box<ProposeError>),
    /// A client's request.
    Client(RequestAddress),
    /// One caller of [`Handle::propose`](crate::Handle::propose) for each entry.
    Each(Responder<Outcome>),
    /// A caller of [`Handle::propose_batch`](crate::Handle::propose_batch).
    Awaited(Completer<Outcome>),
    /// Any other caller.
    Callback(Box<dyn FnOnce(Outcome) + Send>),
    /// A caller that waits for the state machine's response to a single entry.
    Executed(Box<dyn FnOnce(Result<Executed, ProposeError>) + Send>),
    /// A caller that waits for the state machine's responses to several entries.
    ExecutedBatch(Box<dyn FnOnce(Result<ExecutedBatch, ProposeError>) + Send>),
    /// A submitter, on any node, that forwarded the proposal to this leader.
    Forwarded(Box<ForwardedAttempt>),
    /// This shard's submitter, with a batch that is proposed as it is. Unlike `Forwarded`, this needs no allocation.
    Submitted {
        attempt: Attempt,
        /// Set by [`watch_batch`](super::Writes::watch_batch) when the batch takes effect. The submitter then gets the
        /// state machine's responses instead of a verdict.
        is_watched: bool,
    },
    /// A submitter, on any node, that waits for the responses of this replica's state machine. Proposes nothing.
    Watched(Box<ForwardedAttempt>),
    /// The submitter of requests with ids.
    Requests(Box<RequestReply>),
}

impl ProposalReply {
    /// How many calls wait for the outcome.
    pub(crate) fn calls(&self) -> u32 {
        if let Self::Each(callers) = self { callers.calls() } else { 1 }
    }

    /// Reports a rejection to a proposer outside the shard.
    pub(crate) fn reject(self, rejection: Rejection) {
        match self {
            Self::Each(callers) => callers.respond(|_| Err(rejection.into())),
            Self::Awaited(caller) => caller.complete(Err(rejection.into())),
            Self::Callback(reply) => reply(Err(rejection.into())),
            Self::Executed(reply) => reply(Err(rejection.into())),
            Self::ExecutedBatch(reply) => reply(Err(rejection.into())),
            Self::Local(_)
            | Self::FailedLocal(..)
            | Self::Client(..)
            | Self::Forwarded(_)
            | Self::Submitted { .. }
            | Self::Watched(_)
            | Self::Requests(_) => {
                unreachable!("these proposers are notified by the shard")
            }
        }
    }
}

/// Consecutive entries of one proposer within a batch.
pub(crate) struct ProposalRun {
    pub(crate) reply: ProposalReply,
    pub(crate) tag: u64,
    pub(crate) count: u32,
    pub(crate) submitted_ns: u64,
    /// The id of the `Proposer` (ordered handle) that submitted the entries.
    pub(crate) handle: Option<u64>,
}

/// A batch's runs of entries, one per proposer. With many groups, most batches have only one.
pub(crate) type ProposalRuns = SmallVec<ProposalRun, 1>;

/// A batch that still accepts entries.
#[derive(Default)]
pub(crate) struct OpenBatch {
    pub(crate) entries: Entries,
    pub(crate) runs: ProposalRuns,
    /// `None` for plain entries, which join no batch of another kind. A session's id has the log's form.
    pub(crate) kind_fields: Option<KindFields>,
    pub(crate) opened_ns: u64,
    /// A large entry, which has the batch to itself.
    pub(crate) large: Option<Box<LargeEntry>>,
    /// The ids, if the entries are those of requests.
    pub(crate) requests: Option<Box<OpenBlock>>,
    /// No overload rejects this batch, because nobody would propose it again. Only a queue's first batch can be required.
    pub(crate) is_required: bool,
}

impl OpenBatch {
    /// The bytes that the batch counts for in the proposal queue.
    pub(crate) fn weight(&self) -> usize {
        self.large.as_deref().map_or(self.entries.body_bytes() - 4, LargeEntry::weight)
    }

    /// An upper bound on the body size of the batch's next slot.
    pub(crate) fn next_bytes(&self) -> usize {
        let ids = self.requests.as_deref().map_or(0, OpenBlock::bytes);
        self.large.as_deref().map_or(ids + self.entries.body_bytes(), LargeEntry::weight)
    }

    /// Whether a part of the batch's large entry has already been proposed.
    pub(crate) fn has_begun(&self) -> bool {
        self.large.as_deref().is_some_and(LargeEntry::is_partly_proposed)
    }
}

/// A batch that this leader has proposed but not yet applied.
#[repr(C)]
pub(crate) struct InFlightBatch {
    pub(crate) slot: Slot,
    pub(crate) origin: Ballot,
    pub(crate) times: SlotTimes,
    pub(crate) acks: u32,
    // Votes touch only the fields above.
    pub(crate) entries: u32,
    pub(crate) bytes: usize,
    pub(crate) runs: ProposalRuns,
    pub(crate) ticket: Ticket,
    pub(crate) place: Place,
}

//! Messages between the replicas of a group.
//!
//! A [`Vote`] vouches for the sender's durable state, so it waits for its record. A [`Message`] is sent immediately.

use crate::ids::{Ballot, Slot};
use crate::value::Value;

/// A message that may be sent only after a WAL record of its sender is durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Vote<P> {
    /// Phase 1a. The candidate's own promise is already durable, so a restart cannot reuse `ballot`.
    Prepare {
        /// The candidate's ballot.
        ballot: Ballot,
        /// The attempt number at this ballot, so that responses to a retried Prepare are not mixed with earlier ones.
        attempt: u32,
        /// The candidate's configuration version.
        version: u64,
        /// In a leadership transfer, the old leader's ballot; otherwise zero.
        order: Ballot,
    },
    /// Phase 1b: a promise. It is complete once `reports` [`Vote::Report`]s of the same ballot and attempt arrive.
    Promise {
        /// The ballot of the Prepare.
        ballot: Ballot,
        /// The attempt of the Prepare.
        attempt: u32,
        /// The acceptor's commit index. The candidate must learn the slots up to it, never propose in them.
        chosen: Slot,
        /// How many slots above `chosen` the acceptor holds a value for.
        reports: u32,
    },
    /// Phase 1b: the acceptor's value in one slot above its chosen prefix.
    Report {
        /// The ballot of the Prepare.
        ballot: Ballot,
        /// The attempt of the Prepare.
        attempt: u32,
        /// The reported slot.
        slot: Slot,
        /// The ballot at which the sender accepted the value.
        accepted: Ballot,
        /// The accepted Paxos value.
        value: Value<P>,
    },
    /// Phase 2b, cumulative: every slot from the ballot's first to `up_to` is durably accepted by the sender at
    /// `ballot`, or known to it as chosen.
    Accepted {
        /// The leader's ballot.
        ballot: Ballot,
        /// The last acknowledged slot; there are no gaps before it.
        up_to: Slot,
        /// The acceptor's persisted commit index: it will never request the slots up to it again.
        stable: Slot,
    },
}

/// A message that may be sent at once, without waiting for the WAL.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message<P> {
    /// Asks whether the receiver would promise this ballot, without changing its promise.
    PreVote {
        /// The ballot that the sender would campaign with.
        ballot: Ballot,
        /// The sender's configuration version.
        version: u64,
    },
    /// The response to a [`Message::PreVote`].
    PreVoteReply {
        /// The ballot of the pre-vote.
        ballot: Ballot,
        /// Whether the sender would promise the ballot.
        granted: bool,
        /// The sender's highest promised ballot.
        promised: Ballot,
    },
    /// Phase 2a: the leader asks the receiver to accept a value in a slot.
    Accept {
        /// The leader's ballot.
        ballot: Ballot,
        /// The ballot's first slot: it follows the commit index that the leader had when it was elected.
        first: Slot,
        /// The slot in which the value is proposed.
        slot: Slot,
        /// The leader's commit index: slots from `first` up to here were chosen by votes at `ballot`.
        chosen: Slot,
        /// The proposed Paxos value.
        value: Value<P>,
    },
    /// Reports a gap in the received Accepts: the leader must resend from `next`.
    Expected {
        /// The leader's ballot.
        ballot: Ballot,
        /// The next slot that the acceptor can accept.
        next: Slot,
    },
    /// Rejects a Prepare, Accept or Commit below the sender's promise.
    Reject {
        /// The rejected ballot.
        ballot: Ballot,
        /// The sender's highest promised ballot.
        promised: Ballot,
    },
    /// Announces the commit index: slots `first` to `chosen` were chosen by votes at `ballot`.
    Commit {
        /// The leader's ballot.
        ballot: Ballot,
        /// The first slot in which this ballot's leader proposes.
        first: Slot,
        /// The leader's chosen prefix (commit index).
        chosen: Slot,
        /// The low watermark: every voter has persisted this commit index, and will not request earlier slots.
        low: Slot,
        /// The leader made no progress during its last timeout, and may need the receiver's vote.
        stalled: bool,
    },
    /// Catch-up request for chosen values starting at `from`.
    LearnRequest {
        /// The first slot wanted.
        from: Slot,
        /// The approximate size limit of the response, in bytes; zero lets the responder choose.
        bytes: u32,
    },
    /// Catch-up response: one Paxos value. Only sent by a replica that knows it to be chosen.
    Learned {
        /// The slot in which the value was chosen.
        slot: Slot,
        /// The last slot of this catch-up response; the requester continues after it.
        through: Slot,
        /// The chosen Paxos value.
        value: Value<P>,
    },
    /// Tells the receiver to catch up: its configuration is outdated, or it is a learner, which gets no Commits.
    Behind {
        /// The sender's commit index; the current configuration was chosen at or before it.
        chosen: Slot,
        /// The ballot at which the sender leads, or zero.
        ballot: Ballot,
    },
    /// The leader of `ballot` has stepped down.
    Resign {
        /// The ballot that the sender led.
        ballot: Ballot,
    },
    /// Leadership transfer: the leader tells the receiver to campaign immediately (Raft's TimeoutNow).
    Campaign {
        /// The current leader's ballot.
        ballot: Ballot,
        /// A user requested the transfer, so the receiver should remain leader even if another node is preferred. The
        /// core only passes this flag through.
        stays: bool,
    },
}

/// The commit index that an Accept would piggyback: slots `first..=chosen` were chosen by votes at `ballot`. Unlike a
/// [`Message::Commit`], it is neither persisted nor acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Hint {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The first slot in which this ballot's leader proposes.
    pub first: Slot,
    /// The leader's chosen prefix (commit index).
    pub chosen: Slot,
}

//! What travels between the replicas of a group.
//!
//! [`Vote`]s say something about the sender's durable state, so they are sent only once the record is durable;
//! [`Message`]s may be sent at once.

use crate::ids::{Ballot, Slot};
use crate::value::Value;

/// A message that rests on a durable record of its sender.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Vote<P> {
    /// Phase 1a. The candidate's own promise at `ballot` is already durable, so that no ballot is begun twice.
    Prepare {
        /// The candidate's ballot.
        ballot: Ballot,
        /// Counts the candidate's tries at this ballot: reports of different tries are not mixed.
        attempt: u32,
        /// The version of the configuration under which the ballot is begun.
        version: u64,
        /// The ballot of the leader that ordered the candidate to take over; zero if nobody did.
        order: Ballot,
    },
    /// Phase 1b: a promise, complete once `reports` messages [`Vote::Report`] of the same ballot and attempt have
    /// arrived.
    Promise {
        /// The ballot of the Prepare.
        ballot: Ballot,
        /// The attempt of the Prepare.
        attempt: u32,
        /// All slots up to here are chosen. The candidate learns them and never fills them.
        chosen: Slot,
        /// How many slots above `chosen` the acceptor holds a value for.
        reports: u32,
    },
    /// Phase 1b: what the acceptor holds in one slot above its chosen prefix.
    Report {
        /// The ballot of the Prepare.
        ballot: Ballot,
        /// The attempt of the Prepare.
        attempt: u32,
        /// The slot.
        slot: Slot,
        /// The ballot at which it was accepted.
        accepted: Ballot,
        /// The value.
        value: Value<P>,
    },
    /// Phase 2b, cumulative: every slot from the ballot's first to `up_to` is durably accepted here at `ballot`, or
    /// known here to be chosen.
    Accepted {
        /// The leader's ballot.
        ballot: Ballot,
        /// The end of the unbroken run.
        up_to: Slot,
        /// The chosen prefix that the acceptor's durable log covers: it will not ask for that again.
        stable: Slot,
    },
}

/// A message that may be sent at once.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message<P> {
    /// Would you promise this ballot? Changes nothing at the replica asked.
    PreVote {
        /// The ballot that the sender would begin.
        ballot: Ballot,
        /// The version of the configuration under which it would be begun.
        version: u64,
    },
    /// The answer to a [`Message::PreVote`].
    PreVoteReply {
        /// The ballot of the pre-vote.
        ballot: Ballot,
        /// Whether a Prepare would get a promise here.
        granted: bool,
        /// The highest ballot promised here.
        promised: Ballot,
    },
    /// Phase 2a.
    Accept {
        /// The leader's ballot.
        ballot: Ballot,
        /// The ballot's first slot: the one after the leader's chosen prefix after phase 1.
        first: Slot,
        /// The slot.
        slot: Slot,
        /// The leader's chosen prefix: slots from `first` up to here were chosen by votes at `ballot`.
        chosen: Slot,
        /// The value.
        value: Value<P>,
    },
    /// There is a gap: the acceptor waits for this slot, and the leader goes back to it.
    Expected {
        /// The leader's ballot.
        ballot: Ballot,
        /// The slot that the acceptor can take next.
        next: Slot,
    },
    /// Refuses a Prepare or an Accept below the ballot promised here.
    Reject {
        /// The ballot that was refused.
        ballot: Ballot,
        /// The ballot promised here.
        promised: Ballot,
    },
    /// Commit knowledge: slots `first` to `chosen` were chosen by votes at `ballot`.
    Commit {
        /// The leader's ballot.
        ballot: Ballot,
        /// The ballot's first slot.
        first: Slot,
        /// The leader's chosen prefix.
        chosen: Slot,
        /// Every voter's durable log covers at least this chosen prefix: nobody will ask for anything in it.
        low: Slot,
        /// The leader has waited in vain for something to be chosen: it may need the receiver.
        stalled: bool,
    },
    /// Asks for chosen values from `from` on.
    LearnRequest {
        /// The first slot wanted.
        from: Slot,
        /// About how many bytes of values the answer may bring; zero leaves it to the replica that answers.
        bytes: u32,
    },
    /// A chosen value. Only sent by a replica that knows it to be chosen.
    Learned {
        /// The slot.
        slot: Slot,
        /// The end of what this answer brings; the asker goes on from there.
        through: Slot,
        /// The value.
        value: Value<P>,
    },
    /// The receiver lacks a configuration that governs, and must learn it first; or it has no vote, and hears from
    /// nobody else that more is chosen.
    Behind {
        /// The sender's chosen prefix, which includes that configuration.
        chosen: Slot,
        /// The ballot at which the sender leads, or zero.
        ballot: Ballot,
    },
    /// The leader of `ballot` has stepped down.
    Resign {
        /// The ballot given up.
        ballot: Ballot,
    },
    /// The leader of `ballot` orders the receiver to take over at once.
    Campaign {
        /// The ballot that orders it.
        ballot: Ballot,
        /// A user asked for this: the receiver should keep leading, even if another node is preferred. For the caller;
        /// the core does not use it.
        stays: bool,
    },
}

/// What is chosen, as an Accept says it in passing: slots `first..=chosen`, by votes at `ballot`. Unlike a
/// [`Message::Commit`], it asks for no record and no answer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Hint {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The first slot that it proposed.
    pub first: Slot,
    /// Its chosen prefix.
    pub chosen: Slot,
}

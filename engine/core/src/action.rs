//! The replica's outputs: records to persist, messages to send, and notifications.

use crate::held_vote::HeldVote;
use crate::ids::{Ballot, MemberId, RecordSeq, Slot};
use crate::message::Message;
use crate::value::Value;

/// A WAL record. Each also carries the replica's chosen prefix (commit index) at that moment. The prefix is valid once
/// the record is durable, because the values that it covers were appended earlier.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Record<P> {
    /// The replica promised `ballot`.
    Promise {
        /// The new promise.
        ballot: Ballot,
    },
    /// The replica accepted a value, which also promises its ballot.
    Accept {
        /// The slot that holds the accepted value.
        slot: Slot,
        /// The ballot of the vote.
        ballot: Ballot,
        /// The first slot in which this ballot's leader proposes.
        first: Slot,
        /// The accepted Paxos value.
        value: Value<P>,
    },
    /// The replica learned a chosen value. It replaces the slot's accepted value and leaves the promise unchanged.
    Learned {
        /// The slot that holds the chosen value.
        slot: Slot,
        /// The chosen Paxos value.
        value: Value<P>,
    },
    /// The replica installed another replica's snapshot, which covers all slots up to this one.
    Installed {
        /// The last slot that the snapshot covers.
        slot: Slot,
    },
    /// Persists only the chosen prefix (commit index), when there is no other record to piggyback it on.
    Chosen,
}

/// An output of the replica. The caller must execute actions in order.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Action<P> {
    /// Append a record to the WAL, in order. Call [`crate::Replica::durable`] once it is durable.
    Persist {
        /// The record's sequence number.
        seq: RecordSeq,
        /// The replica's chosen prefix (commit index), to be stored in the record.
        chosen: Slot,
        /// The WAL record to append.
        record: Record<P>,
    },
    /// Send a message now, without waiting for the WAL.
    Send {
        /// The recipient; never the replica itself.
        to: MemberId,
        /// The message to send.
        message: Message<P>,
    },
    /// Send a vote once its WAL record and all before it are durable.
    SendAfter {
        /// The recipient; never the replica itself.
        to: MemberId,
        /// The vote to send.
        vote: HeldVote<P>,
    },
    /// The chosen prefix (commit index) has grown to `up_to`: apply the new slots in order.
    Chosen {
        /// The new end of the chosen prefix.
        up_to: Slot,
    },
    /// Answer a catch-up request: send chosen values starting at `from`, from memory or from the WAL.
    ServeLearn {
        /// The replica that sent the catch-up request.
        to: MemberId,
        /// The first slot wanted; at most the chosen prefix.
        from: Slot,
        /// The approximate size limit of the response, in bytes.
        bytes: u32,
    },
    /// This replica became leader at `ballot`. It accepts proposals once its epoch start (initial no-op) is chosen.
    Elected {
        /// The new leader's ballot.
        ballot: Ballot,
    },
    /// This replica no longer leads: the outcome of anything in flight is unknown.
    SteppedDown {
        /// The ballot at which this replica was leader.
        ballot: Ballot,
    },
    /// This replica follows the leader of `ballot` from now on.
    Follows {
        /// The leader's ballot.
        ballot: Ballot,
    },
    /// A new configuration is in effect: [`crate::Replica::configuration`] returns it.
    Reconfigured,
    /// A learner has caught up with this leader, and may be promoted to voter.
    CaughtUp {
        /// The learner that has caught up.
        learner: MemberId,
        /// Whether it still lacks the last few chosen values.
        lags: bool,
        /// The first slot of its request.
        from: Slot,
        /// The size limit of its request.
        bytes: u32,
    },
    /// Restart the group's timer ([`crate::Replica::timer`]), even if its kind has not changed.
    RestartTimer,
}

//! The only form in which a replica emits a [`Vote`]: closed until its WAL record is durable.

use crate::ids::RecordSeq;
use crate::message::Vote;

/// A vote that must not leave the node before a WAL record, and all before it, are durable. Otherwise a restart could
/// forget a promise or an acceptance on which another node relies.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct HeldVote<P> {
    record: RecordSeq,
    vote: Vote<P>,
}

/// The variant of a [`Vote`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum VoteKind {
    /// [`Vote::Prepare`].
    Prepare,
    /// [`Vote::Promise`].
    Promise,
    /// [`Vote::Report`].
    Report,
    /// [`Vote::Accepted`].
    Accepted,
}

impl<P> HeldVote<P> {
    /// Holds a vote until `record` is durable.
    #[inline]
    pub fn new(record: RecordSeq, vote: Vote<P>) -> Self {
        Self { record, vote }
    }

    /// The record that must be durable first.
    #[inline]
    pub fn record(&self) -> RecordSeq {
        self.record
    }

    /// The kind of the vote, by which a queue recognizes a superseded one.
    pub fn kind(&self) -> VoteKind {
        match self.vote {
            Vote::Prepare { .. } => VoteKind::Prepare,
            Vote::Promise { .. } => VoteKind::Promise,
            Vote::Report { .. } => VoteKind::Report,
            Vote::Accepted { .. } => VoteKind::Accepted,
        }
    }

    /// Opens the vote for sending. The replica's records are durable up to `durable`.
    ///
    /// # Panics
    /// If the vote's record is not among them.
    #[inline]
    pub fn release(self, durable: RecordSeq) -> Vote<P> {
        assert!(self.record <= durable, "a vote leaves only after its record is durable");
        self.vote
    }
}

//! The Paxos values stored in a log's slots.

use alloc::boxed::Box;

use crate::configuration::Configuration;
use crate::ids::Ballot;

/// A handle to a batch of entries. The caller owns the bytes; the core neither copies nor compares them.
pub trait Payload: Clone {
    /// Size of the batch in bytes, for the in-flight limit.
    fn bytes(&self) -> u32;

    /// The form that a witness stores: metadata such as size and checksum, without the bytes.
    #[must_use]
    fn stub(&self) -> Self;

    /// Whether this is a witness's stub: metadata without the batch's bytes.
    fn is_stub(&self) -> bool;

    /// Whether two batches have the same metadata. This only detects corruption: (slot, origin) identifies a batch.
    fn agrees(&self, other: &Self) -> bool;
}

/// The kinds of Paxos values.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Body<P> {
    /// A batch of entries.
    Batch(P),
    /// Fills a hole: a slot below the highest reported one that was empty in a whole phase-1 quorum.
    Noop,
    /// A new leader's no-op, as in Raft: it follows the re-proposed values and precedes the leader's own batches.
    EpochStart,
    /// A membership change: the voters from the next slot on.
    Configuration(Box<Configuration>),
}

/// A Paxos value with its origin: the ballot that first proposed it. (slot, origin) identifies a value.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Value<P> {
    /// The ballot that first proposed this value; re-proposing keeps it.
    pub origin: Ballot,
    /// The batch, no-op or configuration.
    pub body: Body<P>,
}

impl<P: Payload> Value<P> {
    /// The form that a witness stores. Only batches lose their bytes; other values are small.
    #[must_use]
    pub fn stub(&self) -> Self {
        let body = match &self.body {
            Body::Batch(payload) => Body::Batch(payload.stub()),
            body => body.clone(),
        };
        Self { origin: self.origin, body }
    }

    /// Whether the payload is missing. A stub identifies a value, but can be neither proposed nor applied.
    pub fn is_stub(&self) -> bool {
        matches!(&self.body, Body::Batch(payload) if payload.is_stub())
    }

    /// Whether this is the full value for `stub`, a witness's copy without payload. Both must be from the same slot.
    pub(crate) fn completes(&self, stub: &Self) -> bool {
        let agrees = match (&self.body, &stub.body) {
            (Body::Batch(payload), Body::Batch(other)) => payload.agrees(other),
            _ => false,
        };
        agrees && self.origin == stub.origin && !self.is_stub()
    }

    /// The value's size in bytes, for the in-flight limit.
    pub(crate) fn bytes(&self) -> u64 {
        match &self.body {
            Body::Batch(payload) => u64::from(payload.bytes()),
            Body::Noop | Body::EpochStart | Body::Configuration(_) => 0,
        }
    }
}

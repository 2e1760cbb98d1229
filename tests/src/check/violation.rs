//! Violations in a client history, each with the operations that prove it.

use super::history::{Append, Freshness, Read};

/// A violated guarantee to clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Violation {
    /// The test itself is wrong: its payloads are not unique.
    #[error("the test is wrong: {0} and {1} share a payload")]
    PayloadReused(Append, Append),
    /// An entry that nobody appended.
    #[error("the log has payload {payload} at index {index}, which nobody appended")]
    Phantom {
        /// The payload in the log.
        payload: u64,
        /// Its index.
        index: u64,
    },
    /// One append, two entries.
    #[error("{append} is in the log twice, at indexes {first} and {second}")]
    Doubled {
        /// The append.
        append: Append,
        /// The lower index.
        first: u64,
        /// The higher index.
        second: u64,
    },
    /// An acknowledged append is not in the log.
    #[error("lost: {0} is not in the log")]
    Lost(Append),
    /// An append was acknowledged with another index than it has.
    #[error("{append} is in the log at index {index}")]
    Moved {
        /// The append.
        append: Append,
        /// Its index in the log.
        index: u64,
    },
    /// A rejected or superseded append is in the log.
    #[error("{append} took effect: it is in the log at index {index}")]
    TookEffect {
        /// The append.
        append: Append,
        /// Its index in the log.
        index: u64,
    },
    /// The appends of one handle are not in invocation order.
    #[error("out of the handle's order: at index {index}, before it, stands {later}; after it {earlier}")]
    HandleReordered {
        /// Invoked first.
        earlier: Append,
        /// Invoked later, with a lower index.
        later: Append,
        /// The index of the later one.
        index: u64,
    },
    /// A handle's append took effect though an earlier one did not.
    #[error("in order or not at all: {later} is at index {index}, but before it {absent} never took effect")]
    HandleGap {
        /// The handle's first append that is not in the log.
        absent: Append,
        /// A later one that is.
        later: Append,
        /// Its index.
        index: u64,
    },
    /// An append was invoked after one with a higher index had returned.
    #[error("real time: index {low_index} is {low}, but index {high_index} had returned before: {high}")]
    RealTime {
        /// The later one in time.
        low: Append,
        /// Its index.
        low_index: u64,
        /// The earlier one in time.
        high: Append,
        /// Its index.
        high_index: u64,
    },
    /// A read missed an append that was acknowledged before the read began.
    #[error("stale: {read} missed {append}, at index {index}")]
    StaleRead {
        /// The read.
        read: Read,
        /// The missed append.
        append: Append,
        /// Its index.
        index: u64,
    },
    /// A read returned an entry that was appended only later.
    #[error("{read} saw index {index} before it was asked for: {append}")]
    FutureRead {
        /// The read.
        read: Read,
        /// Invoked after the read had returned.
        append: Append,
        /// Its index.
        index: u64,
    },
    /// A linearizable read saw less than one that had returned before it.
    #[error("the log shrank: {later} came after {earlier}")]
    ReadsWentBack {
        /// The read that saw more.
        earlier: Read,
        /// The read that saw less.
        later: Read,
    },
    /// A read returned indexes that the log does not have.
    #[error("{read} saw index {}, but the log ends at {end}", read.seen())]
    BeyondLog {
        /// The read.
        read: Read,
        /// The log's last index.
        end: u64,
    },
    /// A read returned entries above the tail that it reported.
    #[error("{0} told of an entry above its own tail")]
    BeyondTail(Read),
    /// A read returned another entry than the log has.
    #[error("{read} told payload {told} at index {index}, where the log has {agreed}")]
    ReadDiffers {
        /// The read.
        read: Read,
        /// The index.
        index: u64,
        /// The payload that the read returned.
        told: u64,
        /// The payload in the log.
        agreed: u64,
    },
    /// A read saw less than its minimum index.
    #[error("{0} saw less than it asked for")]
    TooOld(Read),
    /// A client's monotonic read saw less than an earlier one of the same client.
    #[error("client {} went back: {later} came after {earlier}", later.client)]
    ClientWentBack {
        /// The read that saw more.
        earlier: Read,
        /// The read that saw less.
        later: Read,
    },
}

impl Read {
    /// Whether the read respects its minimum index.
    pub(super) fn keeps_bound(&self) -> bool {
        match self.freshness {
            Freshness::AtLeast(bound) => self.tail.is_none_or(|tail| bound <= tail),
            Freshness::Linearizable | Freshness::Monotonic | Freshness::Stale => true,
        }
    }
}

//! The state of pending log reads and disk reads; [`serve`](super::serve) executes them.

use std::collections::HashMap;
use std::sync::Weak;

use synod_core::Slot;

use crate::api::reads::{CommittedEntries, ReadError};
use crate::client::protocol::ReplyV1;
use crate::shard::request::ReplyTo;
use crate::state::group_idx::GroupIdx;

/// The client connection that a read came from, if any. Closing it cancels a waiting read, on any shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asker(pub(super) Option<Weak<()>>);

impl Asker {
    /// Whether the client has disconnected.
    pub(super) fn is_gone(&self) -> bool {
        self.0.as_ref().is_some_and(|open| open.strong_count() == 0)
    }
}

/// A request to read a group's committed entries.
pub(crate) struct ReadRequest {
    pub(crate) from_index: u64,
    pub(crate) bytes_max: usize,
    /// Wait for entries until this time.
    pub(crate) wait_until_ns: u64,
    /// Whether a large entry is returned whole, or only reported.
    pub(crate) whole: bool,
    pub(crate) asker: Asker,
    pub(crate) reply: ReplyTo<Result<CommittedEntries, ReadError>>,
}

/// A shard's pending reads.
#[derive(Default)]
pub(crate) struct Reads {
    /// The full cache size applies until this time.
    pub(super) cache_wanted_until_ns: u64,
    /// Disk reads in flight, by request id.
    pub(super) under_way: HashMap<u64, Purpose>,
    /// The id of the last disk read.
    pub(super) last: u64,
    /// Groups with waiting readers. Some may be listed more than once, or have none left.
    pub(super) waiting: Vec<GroupIdx>,
    /// The number of waiting readers.
    pub(super) waiters: usize,
}

/// Why a disk read was issued.
pub(crate) enum Purpose {
    /// Chosen values for a lagging replica.
    Learn { group: GroupIdx, peer: u16 },
    /// Entries for a reader. `firsts` has the index of each slot's first entry.
    Entries { group: GroupIdx, request: ReadRequest, firsts: Vec<u64> },
    /// Entries for the group's state machine.
    Machine { group: GroupIdx, slots: Vec<(Slot, u64)> },
    /// Parts of a large entry being reassembled.
    Gather { group: GroupIdx, number: u64 },
    /// Records of a group that is migrating to another shard.
    Leave { group: GroupIdx },
    /// Live records of the oldest segment, for compaction.
    Clean,
    /// The apply state at the start of a group's log, for a lagging replica.
    Begin { group: GroupIdx, peer: u16 },
    /// One part of a large entry for a client. `answer` is the response, still without the part's bytes.
    Part { group: GroupIdx, slot: Slot, answer: ReplyV1, reply: ReplyTo<ReplyV1> },
}

//! Reads of committed entries and of the disk that are under way; [`serve`](super::serve) carries them out.

use std::collections::HashMap;
use std::sync::Weak;

use synod_core::Slot;

use crate::api::reads::{CommittedEntries, ReadError};
use crate::client::protocol::ReplyV1;
use crate::shard::request::ReplyTo;

/// The client's connection that a read came over, if any: a waiting read ends with it, whichever shard the read is on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asker(pub(super) Option<Weak<()>>);

impl Asker {
    /// Whether nobody waits for the answer.
    pub(super) fn is_gone(&self) -> bool {
        self.0.as_ref().is_some_and(|open| open.strong_count() == 0)
    }
}

/// A read of one group.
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

/// Reads that are not answered yet.
#[derive(Default)]
pub(crate) struct Reads {
    /// Until when the cache keeps all that it can.
    pub(super) cache_wanted_until_ns: u64,
    /// By the number of the request to the disk.
    pub(super) under_way: HashMap<u64, Purpose>,
    /// The number of the last such request.
    pub(super) last: u64,
    /// Groups with waiting readers. Some may be listed more than once, or have none left.
    pub(super) waiting: Vec<u32>,
    /// How many readers are waiting.
    pub(super) waiters: usize,
}

/// What a read from the disk is for.
pub(crate) enum Purpose {
    /// Chosen values for a lagging replica: peer, the slots asked for.
    Learn { group: u32, peer: u16 },
    /// Entries for a reader: the index of each slot's first entry.
    Entries { group: u32, request: ReadRequest, firsts: Vec<u64> },
    /// Entries for the group's machine.
    Machine { group: u32, slots: Vec<(Slot, u64)> },
    /// Parts of a large entry that is being put together.
    Gather { group: u32, number: u64 },
    /// Records of a group that is leaving for another shard.
    Leave { group: u32 },
    /// What must stay of the oldest segment.
    Clean,
    /// The state before the beginning of a group's log, for a lagging replica.
    Begin { group: u32, peer: u16 },
    /// One part: its slot, and the answer without it.
    Part { group: u32, slot: Slot, answer: ReplyV1, reply: ReplyTo<ReplyV1> },
}

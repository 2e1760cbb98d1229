//! Checkpoints on disk: the effects of the entries up to an index, with everything that a replica needs to continue from
//! there.
//!
//! `format` defines a checkpoint's bytes, and `packs` puts small ones into one file. `files` is the directory, and `contents`
//! says what is where in it; `sets` stores those that are a set of files. `writing` and `reading` connect them to state
//! machines, and `store` carries out what shards ask for. The store blocks: in production it runs on helper threads, and in a
//! simulation when the simulator says so.

pub(crate) mod contents;
pub(crate) mod files;
pub(crate) mod format;
pub(crate) mod hand_over;
mod layout;
mod manifest;
pub(crate) mod packs;
mod reading;
pub(crate) mod sets;
pub(crate) mod store;
pub(crate) mod writing;

use synod_core::Slot;

use self::format::FormatError;
use self::hand_over::Exported;
use self::writing::{WriteRequest, Written};
use crate::api::machine::StateMachine;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

/// How many small checkpoints a shard has written at a time: the store makes them durable together.
pub(crate) const WRITES_MAX: usize = 64;
/// A checkpoint of at most this many bytes is small.
pub(crate) const SMALL_BYTES: u64 = 256 << 10;

/// A checkpoint that is complete and durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Kept {
    /// The apply state at its slot.
    pub(crate) state: ApplyState,
    /// Bytes of the file.
    pub(crate) bytes: u64,
    /// Identifies the file's content: two files with the same id, length and slot are equal.
    pub(crate) id: u64,
    /// Earlier releases cannot read the file. An offer does not tell.
    pub(crate) is_extended: bool,
}

impl Kept {
    /// The last slot that it covers.
    pub(crate) fn slot(&self) -> Slot {
        self.state.slot
    }

    /// The last index that it covers.
    pub(crate) fn index(&self) -> u64 {
        self.state.next_index - 1
    }
}

/// Identifies a checkpoint that is being received: its group, slot and content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Part {
    pub(crate) uid: u128,
    pub(crate) slot: u64,
    pub(crate) id: u64,
}

/// What a shard asks of its store. Every operation except `Remove` is answered.
pub(crate) enum StoreOp {
    /// Write a checkpoint and make it durable.
    Write(WriteRequest),
    /// The second half of a write whose first was [detached](store::Store::detach).
    Name(Written),
    /// Pass on the result of a detached operation.
    Answer(StoreDone),
    /// Read bytes of a checkpoint's file for a peer.
    Read { request: u64, uid: u128, slot: u64, offset: u64, bytes: u32 },
    /// Start receiving a checkpoint, or continue.
    Begin { group: GroupIdx, part: Part },
    /// Bytes that were received.
    Append { group: GroupIdx, part: Part, offset: u64, bytes: Vec<u8> },
    /// All bytes were received: check the checkpoint and make it durable.
    Finish { group: GroupIdx, part: Part },
    /// Restore a machine from a checkpoint.
    Restore { group: GroupIdx, uid: u128, slot: u64, machine: Box<dyn StateMachine> },
    /// Open a checkpoint for the store of another shard.
    Export { group: GroupIdx, uid: u128, slot: u64 },
    /// Take over a checkpoint from the store of another shard.
    Import { group: GroupIdx, uid: u128, from: Exported },
    /// Durably record where a group is. It is done here because it blocks.
    Note { group: GroupIdx, note: Box<dyn FnOnce() -> Result<(), String> + Send> },
    /// Delete a checkpoint.
    Remove { uid: u128, slot: u64 },
}

/// A store's answers. Failures are described in words.
pub(crate) enum StoreDone {
    Written {
        group: GroupIdx,
        result: Result<Kept, String>,
    },
    Read {
        request: u64,
        result: Result<Vec<u8>, FormatError>,
    },
    /// How many bytes are there already and are intact.
    Begun {
        group: GroupIdx,
        part: Part,
        result: Result<u64, String>,
    },
    /// How many bytes are there now.
    Appended {
        group: GroupIdx,
        part: Part,
        result: Result<u64, String>,
    },
    Finished {
        group: GroupIdx,
        part: Part,
        result: Result<Kept, String>,
    },
    Exported {
        group: GroupIdx,
        result: Result<Exported, FormatError>,
    },
    Imported {
        group: GroupIdx,
        result: Result<Kept, String>,
    },
    Noted {
        group: GroupIdx,
        result: Result<(), String>,
    },
    /// Returns the machine, with the index that it was restored to.
    Restored {
        group: GroupIdx,
        machine: Box<dyn StateMachine>,
        result: Result<u64, String>,
    },
}

impl StoreDone {
    /// The group that the answer concerns.
    pub(crate) fn group(&self) -> Option<GroupIdx> {
        match self {
            Self::Written { group, .. } | Self::Begun { group, .. } | Self::Appended { group, .. } => Some(*group),
            Self::Finished { group, .. } | Self::Restored { group, .. } | Self::Exported { group, .. } => Some(*group),
            Self::Imported { group, .. } | Self::Noted { group, .. } => Some(*group),
            Self::Read { .. } => None,
        }
    }
}

impl StoreOp {
    /// The operation's name, for a simulator's trace.
    #[cfg(feature = "simulation")]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Write(_) | Self::Name(_) => "write",
            Self::Answer(_) => "answer",
            Self::Read { .. } => "read",
            Self::Begin { .. } => "begin",
            Self::Append { .. } => "append",
            Self::Finish { .. } => "finish",
            Self::Restore { .. } => "restore",
            Self::Export { .. } => "export",
            Self::Import { .. } => "import",
            Self::Note { .. } => "note",
            Self::Remove { .. } => "remove",
        }
    }
}

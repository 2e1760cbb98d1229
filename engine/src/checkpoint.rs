//! Checkpoints (Raft's snapshots) on disk: a group's state machine and apply state as of an index.
//!
//! `format` defines the file format, and `packs` combines small checkpoints into one file. `files` abstracts the
//! directory, `contents` indexes it, and `sets` stores checkpoints that are sets of files. `writing` and `reading`
//! connect checkpoints to state machines, `scrub` verifies them in the background, and `store` executes the shards'
//! requests. The store blocks, so it runs on helper threads, or when the simulator schedules it.

pub(crate) mod contents;
pub(crate) mod export;
pub(crate) mod files;
pub(crate) mod format;
mod layout;
pub(crate) mod manifest;
pub(crate) mod packs;
pub(crate) mod reading;
pub(crate) mod scrub;
pub(crate) mod sets;
pub(crate) mod store;
pub(crate) mod streams;
pub(crate) mod writing;

use synod_core::Slot;

use self::export::Exported;
use self::format::FormatError;
use self::reading::RestoreError;
use self::scrub::ScrubStep;
use self::streams::{StreamOp, StreamReply, Streamed};
use self::writing::{WriteRequest, Written};
use crate::api::machine::StateMachine;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

/// The maximum number of checkpoint writes in flight per shard. The store syncs small ones together.
pub(crate) const WRITES_MAX: usize = 64;
/// The size limit of a small checkpoint, which is stored in a pack.
pub(crate) const SMALL_BYTES: u64 = 256 << 10;

/// Describes a complete, durable checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CheckpointInfo {
    /// The apply state at its slot.
    pub(crate) state: ApplyState,
    /// The file size.
    pub(crate) bytes: u64,
    /// Identifies the file's content: two files with the same id, length and slot are equal.
    pub(crate) id: u64,
    /// The file has an extension, which earlier releases cannot read. Always false in a peer's offer.
    pub(crate) is_extended: bool,
}

impl CheckpointInfo {
    /// The last slot that it covers.
    pub(crate) fn slot(&self) -> Slot {
        self.state.slot
    }

    /// The last index that it covers.
    pub(crate) fn index(&self) -> u64 {
        self.state.next_index - 1
    }
}

/// Identifies a checkpoint being fetched: its group, slot and content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FetchId {
    pub(crate) uid: u128,
    pub(crate) slot: u64,
    pub(crate) id: u64,
}

/// A shard's request to its store. Every operation except a removal and `RewriteDamagedPacks` gets a [`StoreDone`].
pub(crate) enum StoreOp {
    /// Write a checkpoint and make it durable.
    Write(WriteRequest),
    /// Give a [detached](store::Store::detach) write its final name.
    FinishWrite(Written),
    /// Pass on the result of a detached operation.
    Forward(StoreDone),
    /// Read bytes of a checkpoint's file for a peer.
    Read { request: u64, uid: u128, slot: u64, offset: u64, bytes: u32 },
    /// Serve a client.
    Stream(StreamOp, StreamReply),
    /// Start or resume a fetch.
    Begin { group: GroupIdx, part: FetchId },
    /// Append fetched bytes.
    Append { group: GroupIdx, part: FetchId, offset: u64, bytes: Vec<u8> },
    /// Verify a fully fetched checkpoint, and make it durable.
    Finish { group: GroupIdx, part: FetchId },
    /// Restore a state machine from a checkpoint.
    Restore { group: GroupIdx, uid: u128, slot: u64, machine: Box<dyn StateMachine> },
    /// Open a checkpoint for another shard's store.
    Export { group: GroupIdx, uid: u128, slot: u64 },
    /// Copy a checkpoint from another shard's store.
    Import { group: GroupIdx, uid: u128, from: Exported },
    /// Persist a group's migration in the data directory. This runs on the store because it blocks.
    PersistMigration { group: GroupIdx, note: Box<dyn FnOnce() -> Result<(), String> + Send> },
    /// Delete a checkpoint.
    Remove { uid: u128, slot: u64 },
    /// Delete all checkpoints of a group that has left the shard, also incomplete ones.
    RemoveGroup { uid: u128 },
    /// Verify the next piece of the stored checkpoints.
    Scrub,
    /// Replace the packs that contain damage, which no group needs any more.
    RewriteDamagedPacks,
}

/// The result of a [`StoreOp`].
pub(crate) enum StoreDone {
    Written {
        group: GroupIdx,
        result: Result<CheckpointInfo, String>,
    },
    Read {
        request: u64,
        result: Result<Vec<u8>, FormatError>,
    },
    /// The number of intact bytes from an earlier attempt.
    Begun {
        group: GroupIdx,
        part: FetchId,
        result: Result<u64, String>,
    },
    /// The number of bytes stored so far.
    Appended {
        group: GroupIdx,
        part: FetchId,
        result: Result<u64, String>,
    },
    Finished {
        group: GroupIdx,
        part: FetchId,
        result: Result<CheckpointInfo, String>,
    },
    Exported {
        group: GroupIdx,
        result: Result<Exported, FormatError>,
    },
    Imported {
        group: GroupIdx,
        result: Result<CheckpointInfo, String>,
    },
    MigrationPersisted {
        group: GroupIdx,
        result: Result<(), String>,
    },
    /// Returns the state machine, with the index that it was restored to.
    Restored {
        group: GroupIdx,
        machine: Box<dyn StateMachine>,
        result: Result<u64, RestoreError>,
    },
    Scrubbed(ScrubStep),
    Streamed {
        uid: u128,
        result: Result<Streamed, String>,
        reply: StreamReply,
    },
}

impl StoreDone {
    pub(crate) fn group(&self) -> Option<GroupIdx> {
        match self {
            Self::Written { group, .. } | Self::Begun { group, .. } | Self::Appended { group, .. } => Some(*group),
            Self::Finished { group, .. } | Self::Restored { group, .. } | Self::Exported { group, .. } => Some(*group),
            Self::Imported { group, .. } | Self::MigrationPersisted { group, .. } => Some(*group),
            Self::Read { .. } | Self::Scrubbed(_) | Self::Streamed { .. } => None,
        }
    }
}

impl StoreOp {
    /// The operation's name, for a simulator's trace.
    #[cfg(feature = "simulation")]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Write(_) | Self::FinishWrite(_) => "write",
            Self::Forward(_) => "answer",
            Self::Read { .. } => "read",
            Self::Begin { .. } => "begin",
            Self::Append { .. } => "append",
            Self::Finish { .. } => "finish",
            Self::Restore { .. } => "restore",
            Self::Export { .. } => "export",
            Self::Import { .. } => "import",
            Self::PersistMigration { .. } => "note",
            Self::Remove { .. } | Self::RemoveGroup { .. } => "remove",
            Self::Stream(..) => "stream",
            Self::Scrub => "scrub",
            Self::RewriteDamagedPacks => "rewrite",
        }
    }
}

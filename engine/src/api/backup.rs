//! What a backup stores about a group, besides its entries and the data of its checkpoints.
//!
//! The types are sent and stored in postcard's encoding: change no fields.

use serde::{Deserialize, Serialize};

use super::keep::Retention;
use super::log::Bounds;

/// A group's replicated state at one moment, without that of its state machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupState {
    /// The log's bounds.
    pub bounds: Bounds,
    /// The retention policy.
    pub keep: Retention,
    /// Whether the leader has a state machine.
    pub has_machine: bool,
    /// Whether that state machine takes checkpoints.
    pub takes_checkpoints: bool,
    /// The names of the state machine's [formats](crate::StateMachine::formats); reported only since index 0.
    pub formats: Vec<String>,
    /// Whether the leader stores an unarchived entry above 1 MiB, which a read returns whole.
    pub has_large_entries: bool,
    /// Whether the group has [begun](crate::log::Log::begin) from a backup, and is still hidden.
    pub is_restoring: bool,
    /// The archive for which entries are retained.
    pub claim: Option<Claim>,
    /// The remembered requests since the index that the caller has named, in log order.
    pub requests: Vec<LastRequest>,
    /// The group has forgotten all requests before this index.
    pub first_request_index: u64,
}

/// A client's last [request id](crate::RequestId), as a group remembers it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastRequest {
    /// The index of the request's first entry.
    pub index: u64,
    /// A hash of the client's id.
    pub client: u64,
    /// The request's sequence number, and the checksum of its entries.
    pub fingerprint: u64,
}

/// An archive's claim on a group's entries. All replicas retain the entries that are not archived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// The archive's id.
    pub archive: u32,
    /// The first index that is not archived.
    pub next_index: u64,
    /// Whether a full WAL rejects writes. Otherwise a nearly full WAL deletes entries that are not archived.
    pub blocks_writes: bool,
}

/// Where an empty group [begins](crate::log::Log::begin).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Beginning {
    /// Names the history that is restored. Callers with the same token must supply the same entries.
    pub token: u32,
    /// The index of the group's first entry.
    pub first_index: u64,
    /// Whether a checkpoint covers the indexes before the first. Otherwise the group is a bare log, or begins at 1.
    pub has_checkpoint: bool,
}

/// The state in which a restored group opens.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Opening {
    /// The log's end.
    pub next_index: u64,
    /// The epoch of the last exclusive writer, or 0.
    pub writer_epoch: u64,
    /// Whether the log is sealed.
    pub is_sealed: bool,
}

/// A file or a directory of a checkpoint that is a [set of files](crate::machine::CheckpointFiles).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckpointFile {
    /// A relative path, separated by slashes.
    pub path: String,
    /// The file's size; `None` for a directory.
    pub bytes: Option<u64>,
}

/// A replica's part in an archive or a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct BackupStatus {
    /// A lower bound on the age of the oldest entry that is not archived; `None` without a [`Claim`].
    pub lag_seconds: Option<u64>,
    /// The replica's first index, if an archive that allows no gaps still needs earlier entries.
    pub lacks_before: Option<u64>,
    /// Whether the group has begun from a backup, and is still hidden.
    pub is_restoring: bool,
    /// Once such a restore is complete: the index after its entries.
    pub restored_end: Option<u64>,
}

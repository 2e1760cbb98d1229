//! The bounds of a group's log, and the errors of its writers and commands.
//!
//! Both types are sent in postcard's encoding: add variants at the end, and change no fields.

use serde::{Deserialize, Serialize};

use super::outcome::NodeId;

/// Where a log begins and ends, and who may append to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bounds {
    /// The first index that the leader can read: that of the last truncation, unless retention has deleted more.
    pub first_index: u64,
    /// The index that the next entry gets: the log's end.
    pub next_index: u64,
    /// The number of exclusive writers so far. Unless it is 0, only the last of them can append.
    pub writer_epoch: u64,
    /// Whether the log has ended for good.
    pub is_sealed: bool,
    pub(crate) uid: u128,
}

/// Why an append or a log command failed. It never takes effect, except after the first two errors.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LogError {
    /// The call may take effect, at most once. For appends, [`Writer::settle`](crate::log::Writer::settle) finds out.
    #[error("the outcome is unknown: {0}")]
    OutcomeUnknown(String),
    /// A shared writer's entry is committed, but the group has too many sessions to remember its index for a retry.
    /// The writer continues.
    #[error("the entry is committed, but its index is no longer known")]
    IndexLost,
    /// Another exclusive writer has taken over.
    #[error("fenced: the log belongs to the exclusive writer of epoch {epoch}")]
    Fenced {
        /// That writer's epoch.
        epoch: u64,
    },
    /// The log is sealed.
    #[error("the log is sealed, and takes no more entries")]
    Sealed,
    /// The entry, or an earlier one of the writer, would not get the index that it named.
    #[error("the log's next index is not {expected}")]
    UnexpectedIndex {
        /// The index that was named.
        expected: u64,
    },
    /// A shared writer was idle for longer than `session_idle_seconds`, or was evicted by `sessions_max`.
    #[error("the writer's session has expired: open another writer")]
    SessionExpired,
    /// A truncation names an index beyond the log's end.
    #[error("the log cannot be truncated beyond its end: its next index is {next_index}")]
    BeyondEnd {
        /// The log's end.
        next_index: u64,
    },
    /// A reader still needs entries that a truncation would remove.
    #[error("{0}")]
    Pinned(String),
    /// The group does not exist, or was dropped, even if another group has its id now.
    #[error("there is no such group, or the group was dropped")]
    NotFound,
    /// The entry exceeds 64 MiB or its log's share of `wal_mib_max`, or `before_propose` made the entries of one
    /// `append_batch` too large.
    #[error(
        "an entry is larger than 64 MiB or than `wal_mib_max` leaves for its log, or the state machine has enlarged a \
         batch beyond 512 KiB: split it, or raise `wal_mib_max`"
    )]
    TooLarge,
    /// The state machine's `before_propose` rejected this entry, one in its `append_batch`, or an earlier one of the writer.
    #[error("the group's state machine refuses an entry: the leader's log at level debug says why")]
    Refused,
    /// The client's certificate lacks the role.
    #[error("{0}")]
    Denied(String),
    /// The node runs a release before 0.1.3, or a leader of 0.1.3 has found such a replica.
    #[error(
        "node {0} runs Synod 0.1.2 or earlier: upgrade it to 0.1.3 first, or stop all nodes and upgrade them together"
    )]
    NeedsUpgrade(NodeId),
    /// The call timed out, or this node or client has stopped. The text has the last obstacle.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// A call of a [backup or a restore](crate::backup) does not fit the group.
    #[error("{0}")]
    Conflict(String),
}

//! Read consistency levels, results and errors.

use crate::api::batch::Entries;
use crate::api::outcome::{Epoch, GroupId};

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consistency {
    /// The read sees every write acknowledged before it began. A quorum confirms it, in one round trip for all reads that
    /// wait. A node without [`quorum_reads`](crate::Config::quorum_reads) relies on the leader's lease instead.
    Linearizable,
    /// Like `Linearizable`, but never relies on a lease.
    Quorum,
    /// The read sees at least the entry with this index. Pass the index from an earlier write or read to get
    /// read-your-writes or monotonic reads.
    AtLeast(u64),
    /// The read sees whatever this node has applied. It waits only while the state machine needs or restores a
    /// checkpoint.
    Stale,
}

/// A read index: this node has applied all entries up to `index`.
#[doc(alias = "ReadIndex")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadPoint {
    /// The last applied index.
    pub index: u64,
    /// The epoch of the leader that confirmed the read, if the consistency level requires confirmation.
    pub epoch: Option<Epoch>,
}

/// Committed entries, in order and without gaps.
#[derive(Clone, Debug, Default)]
pub struct CommittedEntries {
    /// The index of the first entry.
    pub first_index: u64,
    /// The entries; empty if nothing from the requested index on is committed yet.
    pub entries: Entries,
    /// The index that the next committed entry of the group will get on this node.
    pub next_index: u64,
    /// If the first entry is so large that it must be fetched in parts, their number; otherwise 0.
    pub(crate) parts: u32,
    pub(crate) is_sealed: bool,
}

impl CommittedEntries {
    /// Whether the log is [sealed](crate::log::Log::seal), and no entry follows these. Entries that were read before
    /// the seal cannot report it, nor can those of the blocking [`Client`](crate::client::Client).
    pub fn ends_log(&self) -> bool {
        self.is_sealed && self.first_index.saturating_add(self.entries.len() as u64) >= self.next_index
    }
}

/// Why a read failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The requested index has been trimmed.
    #[error("the log of this group was trimmed: it begins at index {first_index}")]
    Trimmed {
        /// The first index still available.
        first_index: u64,
    },
    /// There is no such group.
    #[error("there is no group {0} on this node")]
    UnknownGroup(GroupId),
    /// The log could not be read, or the group cannot serve because it lacks its state or is being restored from a backup.
    #[error("the log could not be read: {0}")]
    Disk(String),
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// This node knows no leader of the group.
    #[error("no leader of the group is known here: an election may be in progress, or too few voters are up")]
    NotLeader {
        /// The leader, if one is known by now.
        leader: Option<crate::NodeId>,
    },
    /// The read timed out.
    #[error(
        "the read timed out: no quorum responded, the index is not applied yet, or the state machine is being restored \
         from a checkpoint; retry, possibly with a longer timeout"
    )]
    TimedOut,
    /// Too many reads are pending.
    #[error("too many reads wait: read again later")]
    Overloaded,
    /// The group is migrating to another shard of this node, or its replica has just left this node.
    #[error("the group is migrating to another shard of this node, or to other nodes: retry shortly")]
    Moving,
    /// This node is a witness and stores no entries.
    #[error("this node is a witness: it keeps no entries and answers no reads; ask another")]
    Witness,
    /// The group has no state machine of the requested type on this node.
    #[error("the group has no state machine of this type on this node")]
    NoMachine,
}

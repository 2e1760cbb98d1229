//! Proposal outcomes and errors.

use std::time::Duration;

use synod_core::Ballot;

use crate::clock::time_text;

/// A group's number, the same on every node of the cluster.
pub type GroupId = u64;
/// A node's number in its cluster; never 0.
pub type NodeId = u64;

/// A leader's ballot, like a Raft term: it increases with every leader change.
#[doc(alias("Term", "Ballot"))]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Epoch(pub(crate) Ballot);

impl Epoch {
    /// The epoch as an integer that increases with every leader change in the group.
    pub fn number(self) -> u64 {
        self.0.pack()
    }
}

impl std::fmt::Display for Epoch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The log position of committed entries. They are durable on a quorum, and their order is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Committed {
    /// The slot that holds the entries; for a large entry that spans several slots, the last one.
    pub slot: u64,
    /// The index of the first entry; the others follow consecutively.
    pub first_index: u64,
    /// The number of entries.
    pub count: u32,
}

/// The result of an entry proposed with [`Handle::execute`](crate::Handle::execute).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Executed {
    /// Where the entry was committed.
    pub committed: Committed,
    /// The local state machine's result ([`CommittedBatch::answer`](crate::CommittedBatch::answer)); `None` if it gave
    /// none, or was being restored from a checkpoint that covers the entry.
    #[doc(alias("response", "result"))]
    pub answer: Option<Vec<u8>>,
}

/// The results of entries proposed with [`Handle::execute_batch`](crate::Handle::execute_batch).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExecutedBatch {
    /// Where the entries were committed.
    pub committed: Committed,
    /// The local state machine's result for each entry, as in [`Executed::answer`].
    pub answers: Vec<Option<Vec<u8>>>,
}

/// The exhausted resource that caused backpressure on a proposal.
#[doc(alias = "Backpressure")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
#[non_exhaustive]
pub enum Overload {
    /// The shard's mailbox is full: its thread cannot keep up.
    Shard,
    /// The group's proposal queue is full: replication cannot keep up.
    Group,
    /// The shard's memory for queued proposals or unapplied values is full.
    Memory,
    /// The WAL has no room for the entry within `wal_mib_max`: its entries are not trimmed, or an unreachable replica, a
    /// reader or a missing checkpoint holds them.
    Log,
    /// The WAL index has reached twice `index_mib`.
    Index,
    /// The disk is full on this node, or on so many voters that the rest are not a quorum.
    Disk,
    /// The disks or links cannot keep up: the proposal has waited for `queue_ms_max`, or others would.
    Wait,
    /// The session has the maximum number of batches in flight.
    Session,
    /// The state machine is 16 MiB behind on an apply thread, or it uses `before_propose` and is being restored.
    /// Or the group has no leader because the state machine lacks its state: `synod status` has the remedy.
    /// Or the group is being restored from a backup.
    Machine,
    /// The shard or the node has the maximum number of large entries queued.
    Large,
    /// The shard remembers as many [request ids](crate::RequestId) as `request_id_mib` and `wal_mib_max` allow, so it takes
    /// none of a new client.
    RequestIds,
    /// The sessions of the shard's groups take a fifth of `wal_mib_max`, so it opens no new one.
    Sessions,
}

impl Committed {
    /// The position of one of the entries.
    pub(crate) fn entry(self, position: u32) -> Self {
        Self { first_index: self.first_index.saturating_add(position.into()), count: 1, ..self }
    }
}

impl Overload {
    /// All variants. The wire format encodes a variant as its position in this list.
    pub(crate) const ALL: [Self; 12] = [
        Self::Shard,
        Self::Group,
        Self::Memory,
        Self::Log,
        Self::Index,
        Self::Disk,
        Self::Wait,
        Self::Session,
        Self::Machine,
        Self::Large,
        Self::RequestIds,
        Self::Sessions,
    ];

    /// The default retry delay, used when no measurement is available.
    pub(crate) fn retry_after_ms(self) -> u32 {
        match self {
            // The shard's next clock tick.
            Self::Shard | Self::Group | Self::Memory | Self::Wait | Self::Session => 5,
            Self::Large => 100,
            Self::Log | Self::Index | Self::Machine | Self::RequestIds | Self::Sessions => 500,
            Self::Disk => 1000,
        }
    }

    pub(crate) fn rejection(self) -> Rejection {
        Rejection::Overloaded { what: self, retry_after_ms: self.retry_after_ms() }
    }
}

impl std::fmt::Display for Overload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Shard => "the shard's mailbox is full: send less, or use more shards",
            Self::Group => "the group's queue is full: keep fewer entries in flight",
            Self::Memory => "the shard's memory for proposals is full: keep fewer entries in flight, or raise buffer_mib",
            Self::Log => {
                "the log has no room for the entry within wal_mib_max. `synod status` names what holds a full log, and the \
                 command that frees it; if it names nothing, the entry is larger than the room that is left. Trim unneeded \
                 entries (`synod trim`), or raise the limit"
            }
            Self::Index => {
                "the log's index has reached twice index_mib: `synod status` names what holds its entries. Trim them, \
                 or raise the limit"
            }
            Self::Disk => "the disk is full, here or at too many voters: `synod status` names the node and the remedy",
            Self::Wait => {
                "the disks or links cannot keep up, so the proposal would be queued for too long: send less, or raise \
                 queue_ms_max"
            }
            Self::RequestIds => {
                "the shard remembers too many request ids: lower request_id_seconds, or raise the limit that the node's \
                 log names (request_id_mib or wal_mib_max)"
            }
            Self::Sessions => {
                "the groups' sessions take a fifth of wal_mib_max: close sessions, lower sessions_max or \
                 session_idle_seconds, or raise the limit"
            }
            Self::Session => "the session has too many batches in flight",
            Self::Machine => {
                "the state machine is far behind, or lacks its state, or awaits the end of a restore or an import, which \
                 its caller must repeat if it was interrupted (see `synod status`)"
            }
            Self::Large => "too many entries of more than 1 MiB wait to be proposed",
        })
    }
}

/// Why a proposal was rejected before replication. It never takes effect, so a retry is safe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// Another node leads the group, or no leader is elected yet.
    #[error("this node does not lead the group{}", match leader { Some(l) => format!("; node {l} does"), None => String::new() })]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Backpressure: retry later.
    #[error("overloaded: {what}; try again in {}", time_text(Duration::from_millis(u64::from(*retry_after_ms))))]
    Overloaded {
        /// The exhausted resource.
        what: Overload,
        /// The suggested retry delay, in milliseconds.
        retry_after_ms: u32,
    },
    /// An entry or a batch exceeds its limit. Or a proposed batch is empty, which has no variant of its own.
    #[error(
        "an entry is larger than 64 MiB or than `wal_mib_max` leaves for its log, or a batch is empty or larger than 512 KiB"
    )]
    TooLarge,
    /// There is no such group.
    #[error("there is no such group on this node")]
    UnknownGroup,
    /// The [`Proposer`](crate::propose::Proposer)'s epoch has ended, or one of its proposals was rejected: open a new one.
    #[doc(alias = "ProposerClosed")]
    #[error("the proposer's epoch has ended, or one of its proposals was rejected: open a new one")]
    HandleClosed,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// The group is being dropped and accepts no more proposals.
    #[error("the group is being dropped, and accepts no more proposals")]
    GroupDropped,
    /// The state machine rejected the entry: see [`StateMachine::before_propose`](crate::StateMachine::before_propose).
    /// Or the log is sealed or has an exclusive writer, which its [bounds](crate::log::Log::bounds) show.
    #[error(
        "the group's state machine refuses the entry: the leader's log at level debug says why. Or the group is sealed or \
         has an exclusive writer: see `synod status`"
    )]
    Refused,
}

/// Why a proposal did not return a committed position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The entry was never proposed.
    #[error("rejected: {0}")]
    Rejected(#[from] Rejection),
    /// The entry never takes effect: another value was chosen for its slot, or a leader change voided its batch.
    #[error("superseded by another leader: the proposal never takes effect")]
    Superseded,
    /// The session already committed the entry, but no longer remembers its position. The entry is in the log exactly
    /// once: treat this as success. (Retrying a recently committed batch returns `Ok` with its position.)
    #[error("already committed in this session, at a position that is no longer remembered: treat it as success")]
    Duplicate,
    /// The sequence number is not the session's next, so the entry has no effect. Retry the earlier entries first.
    #[error("the sequence number is not the session's next: retry the earlier entries first")]
    OutOfSession,
    /// The session was closed, timed out or was evicted. This attempt has no effect, but an earlier one may have. Check
    /// the log for the entry, and open a new session.
    #[error(
        "the session has expired, and whether these entries were committed before is unknown: look for them in the log, \
         then open a new session"
    )]
    SessionExpired,
    /// The entry may or may not take effect: leadership was lost, or the timeout expired, while it was in flight. Check
    /// the log for the entry, or retry it in a session.
    #[error("outcome unknown: the proposal may or may not take effect; check the log, or use a session")]
    Unknown,
}

/// The outcome of a proposal.
pub type Outcome = Result<Committed, ProposeError>;

/// Why a leadership transfer failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node does not lead the group.
    #[error("this node does not lead the group{}: ask its leader", match leader { Some(l) => format!("; node {l} does"), None => String::new() })]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// There is no such group.
    #[error("there is no group {0} on this node")]
    UnknownGroup(GroupId),
    /// The target is a witness, which stores no entries and never leads.
    #[error("node {0} is a witness, which never leads: transfer leadership to another node")]
    Witness(NodeId),
    /// The target is not a voter of the group, or is not connected to this node.
    #[error("node {0} has no vote in the group now, or no connection to its leader: see `synod status`")]
    NotReady(NodeId),
    /// A leadership transfer is already in progress.
    #[error("a leadership transfer is already in progress: wait for it to finish")]
    Busy,
    /// The target did not take over in time; this node is still the leader.
    #[error("the other node did not take over in time: it lags or cannot be reached; this node is still the leader")]
    TimedOut,
    /// The node is stopping, or its mailbox is full.
    #[error("the node is stopping or overloaded")]
    Stopping,
}

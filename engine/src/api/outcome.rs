//! What becomes of a proposal, and the types that describe it.

use std::time::Duration;

use synod_core::Ballot;

use crate::clock::time_text;

/// A group's number, the same on every node of the cluster.
pub type GroupId = u64;
/// A node's number in its cluster; never 0.
pub type NodeId = u64;

/// A leader's ballot as users see it: it grows with every change of leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Epoch(pub(crate) Ballot);

impl Epoch {
    /// A number that grows with every change of leader of the group.
    pub fn number(self) -> u64 {
        self.0.pack()
    }
}

impl std::fmt::Display for Epoch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Where entries were committed: durably, on a quorum, in this order for ever.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Committed {
    /// The slot that holds them; for an entry that is cut into parts, the last of its slots.
    pub slot: u64,
    /// The index of the first of them; the others follow without a gap.
    pub first_index: u64,
    /// How many.
    pub count: u32,
}

/// What became of an entry that was proposed with [`Handle::execute`](crate::Handle::execute).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Executed {
    /// Where the entry was committed.
    pub committed: Committed,
    /// What the group's state machine on this node answered ([`CommittedBatch::answer`](crate::CommittedBatch::answer));
    /// `None` if it gave no answer, or was being restored from a checkpoint that contains the entry.
    pub answer: Option<Vec<u8>>,
}

/// What became of entries that were proposed with [`Handle::execute_batch`](crate::Handle::execute_batch).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExecutedBatch {
    /// Where the entries were committed.
    pub committed: Committed,
    /// What the group's state machine on this node answered to each of them, as in [`Executed::answer`].
    pub answers: Vec<Option<Vec<u8>>>,
}

/// What has no room for a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Overload {
    /// The mailbox of the group's shard: its thread cannot keep up.
    Shard,
    /// The queue of the group: its slots cannot keep up.
    Group,
    /// The shard's memory for proposals that wait for a slot, or for values that are not applied yet.
    Memory,
    /// The log has reached `wal_mib_max`, and something prevents trimming: a replica that is away, a reader's pin, a missing
    /// checkpoint. A new session is refused so, too, when the sessions of all groups take a fifth of it.
    Log,
    /// The log's index has reached twice `index_mib`.
    Index,
    /// The disk of this node, or those of so many voters that the others are no quorum.
    Disk,
    /// Nothing is full, but the proposal waited longer than `queue_ms_max`.
    Wait,
    /// The session has as many unsettled batches as it may.
    Session,
    /// The state machine: it is 16 MiB behind on an apply thread, or it prepares proposals and is being restored.
    Machine,
    /// The shard or the node has as many large entries waiting to be proposed as it may.
    Large,
}

impl Overload {
    /// All of them; archives store a position in this list.
    pub(crate) const ALL: [Self; 10] = [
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
    ];

    /// When it is worth trying again, where nothing is measured.
    pub(crate) fn retry_after_ms(self) -> u32 {
        match self {
            // The next tick.
            Self::Shard | Self::Group | Self::Memory | Self::Wait | Self::Session => 5,
            Self::Large => 100,
            Self::Log | Self::Index | Self::Machine => 500,
            Self::Disk => 1000,
        }
    }

    /// The rejection to return.
    pub(crate) fn rejection(self) -> Rejection {
        Rejection::Overloaded { what: self, retry_after_ms: self.retry_after_ms() }
    }
}

impl std::fmt::Display for Overload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Shard => "the shard's mailbox is full",
            Self::Group => "the group's queue is full",
            Self::Memory => "the shard's memory for proposals is full",
            Self::Log => {
                "the log has reached wal_mib_max: trim what nobody needs, bring back replicas that are away, unpin what \
                 readers do not need, have checkpoints taken, close sessions, or raise it"
            }
            Self::Index => "the log's index has reached twice index_mib",
            Self::Disk => "the disk is full, here or at too many voters",
            Self::Wait => "it has waited longer than queue_ms_max",
            Self::Session => "the session has too many unsettled batches",
            Self::Machine => "the state machine is far behind, or is being restored",
            Self::Large => "too many entries of more than 1 MiB wait to be proposed",
        })
    }
}

/// Why a proposal was refused before it was proposed: it never takes effect, and may be tried again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Rejection {
    /// Another node leads the group, or no leader is elected yet.
    #[error("this node does not lead the group{}", match leader { Some(l) => format!("; node {l} does"), None => String::new() })]
    NotLeader {
        /// The leader, where it is known.
        leader: Option<NodeId>,
    },
    /// There is no room for it now. Try again later.
    #[error("overloaded: {what}; try again in {}", time_text(Duration::from_millis(u64::from(*retry_after_ms))))]
    Overloaded {
        /// What is full.
        what: Overload,
        /// An estimate of when there may be room again, in milliseconds.
        retry_after_ms: u32,
    },
    /// An entry or a batch exceeds its limit.
    #[error("an entry is larger than 64 MiB, or a batch of several larger than 512 KiB")]
    TooLarge,
    /// There is no such group.
    #[error("there is no such group on this node")]
    UnknownGroup,
    /// The handle's epoch has ended, or one of its proposals was refused: open a new one.
    #[error("the handle's epoch has ended or a proposal of it was refused: open a new one")]
    HandleClosed,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// The group is being dropped and takes no more proposals.
    #[error("the group is being dropped, and takes nothing more")]
    GroupDropped,
    /// The group's state machine refuses it: see [`StateMachine::before_propose`](crate::StateMachine::before_propose).
    #[error("the group's state machine refuses the entry: the leader's log at level debug says why")]
    Refused,
}

/// What became of a proposal that was not committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// It was never proposed.
    #[error("rejected: {0}")]
    Rejected(#[from] Rejection),
    /// Its slot holds another value, or it is void: it never takes effect.
    #[error("superseded by another leader: it never takes effect")]
    Superseded,
    /// Its session committed it before, so long ago that the position is no longer known. It is in the log once: treat it as
    /// done. (A repeated batch that was committed recently gives `Ok`, with its position.)
    #[error("already committed in this session, at a position that is no longer remembered: take it for done")]
    Duplicate,
    /// Its sequence number does not follow on from its session's, so it does not take effect. First repeat what comes before
    /// it.
    #[error("the sequence does not follow the session: repeat first what comes before it")]
    OutOfSession,
    /// Its session has ended: closed, unused for too long, or displaced by others. It will not take effect now or later in
    /// this session, but it is not known whether it did before. Look for it in the log, and open a new session.
    #[error(
        "the session has expired, and whether these entries were committed before is unknown: look for them in the log, \
         then open a new session"
    )]
    SessionExpired,
    /// It may or may not take effect: leadership was lost, or the time ran out, while it was in flight. Look for it in the
    /// log, or repeat it in a session.
    #[error("unknown: it may take effect or not; look for it in the log, or use a session")]
    Unknown,
}

/// The outcome of a proposal.
pub type Outcome = Result<Committed, ProposeError>;

/// Why leadership was not handed over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TransferError {
    /// This node does not lead the group.
    #[error("this node does not lead the group{}: ask its leader", match leader { Some(l) => format!("; node {l} does"), None => String::new() })]
    NotLeader {
        /// The leader, where it is known.
        leader: Option<NodeId>,
    },
    /// There is no such group.
    #[error("there is no group {0} on this node")]
    UnknownGroup(GroupId),
    /// That node is a witness, which keeps no entries and never leads.
    #[error("node {0} is a witness, which never leads: hand the group to another")]
    Witness(NodeId),
    /// That node has no vote in the group, or no connection to this one.
    #[error("node {0} has no vote in the group now, or no connection to its leader: see `synod status`")]
    NotReady(NodeId),
    /// The group is already being handed over.
    #[error("the group is being handed over already: wait for that")]
    Busy,
    /// The other node did not take over in time; this node still leads.
    #[error("the other node did not take over in time: it lags or cannot be reached; this node leads on")]
    TimedOut,
    /// The node is stopping, or its mailbox is full.
    #[error("the node is stopping or overloaded")]
    Stopping,
}

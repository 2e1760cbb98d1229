//! Group membership and reconfiguration.

use crate::api::outcome::{NodeId, Rejection};

/// A group's voters, learners and quorum sizes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    /// Incremented by each change. A change request names the version that it applies to.
    pub version: u64,
    /// The phase 1 quorum: the number of voters needed to elect a leader.
    pub phase_1: usize,
    /// The phase 2 quorum: the number of voters needed to choose a value.
    pub phase_2: usize,
    /// Whether both quorums are majorities that follow the number of voters. Otherwise `phase_2` is fixed.
    pub majority: bool,
    /// The nodes whose replicas vote.
    pub voters: Vec<NodeId>,
    /// The voters that are witnesses: they store votes but no entries.
    pub witnesses: Vec<NodeId>,
    /// The nodes whose replicas receive the log but do not vote.
    pub learners: Vec<NodeId>,
}

/// A change to a group's voters or quorum sizes. A group processes one change at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Promotes the node's replica from learner to voter, once it has caught up.
    Add(NodeId),
    /// Like [`MembershipChange::Add`], for a witness. The variant must match the node's kind. The node's own config
    /// sets its kind, and the leader's config or the node's [registration](crate::admin::NodeRegistration) must agree.
    AddWitness(NodeId),
    /// Demotes the node's replica from voter to learner.
    Remove(NodeId),
    /// Atomically replaces the first node with the second, once the second has caught up, so the number of voters never
    /// changes. Both must be witnesses, or neither.
    Replace(NodeId, NodeId),
    /// Sets the phase 2 quorum; 0 means a majority. If q of n voters choose a value, electing a leader takes n + 1 - q,
    /// so that the quorums intersect. Beware: with q = 1, a committed entry may be on a single disk.
    Quorum(u16),
}

impl MembershipChange {
    /// The affected node, if any; for `Replace`, the new voter.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Self::Add(node) | Self::AddWitness(node) | Self::Remove(node) | Self::Replace(_, node) => Some(node),
            Self::Quorum(_) => None,
        }
    }
}

/// Why a membership change failed. Only after [`MembershipError::Unknown`] may it have taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The node rejected the request: see [`Rejection`].
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// The membership has changed since the given version.
    #[error("the group's voters have changed and have version {version} now: fetch the membership and retry")]
    VersionConflict {
        /// The current version.
        version: u64,
    },
    /// The node is already a voter.
    #[error("node {0} is already a voter")]
    VotesAlready(NodeId),
    /// The node is a witness (it stores no entries), but the change is for a full replica.
    #[error("node {0} is a witness, which keeps no entries: add it as one (`synod member add --witness`)")]
    IsWitness(NodeId),
    /// The change is for a witness, but the node is not one.
    #[error("node {0} is not a witness: neither the leader's config nor its registration says so")]
    NoWitness(NodeId),
    /// Of the old and the new voter, one is a witness and the other is not.
    #[error("only one of nodes {0} and {1} is a witness: add and remove them separately")]
    OtherKind(NodeId, NodeId),
    /// Witnesses alone would form a phase 2 quorum, so a chosen value might be stored nowhere.
    #[error(
        "{phase_2} of {voters} voters would choose an entry, and {witnesses} of them would be witnesses, which keep no entries: \
         add other voters, or choose a larger quorum (`synod member quorum`)"
    )]
    Witnesses {
        /// The resulting phase 2 quorum.
        phase_2: usize,
        /// The resulting number of voters.
        voters: usize,
        /// The resulting number of witnesses.
        witnesses: usize,
    },
    /// The node is not a voter.
    #[error("node {0} does not vote")]
    DoesNotVote(NodeId),
    /// The cluster has no such node.
    #[error("there is no node {0} in this cluster")]
    UnknownNode(NodeId),
    /// The last voter cannot be removed: the group would be lost.
    #[error("node {0} is the last voter, and a group without voters would be lost: give another node a vote first")]
    LastVoter(NodeId),
    /// The group has reached its limit on current voters, or on voters over its lifetime.
    #[error("the group has reached its limit of voters")]
    TooMany,
    /// Without the node, too few voters would be reachable to commit.
    #[error("without node {0}, too few voters can be reached: bring the others back first")]
    WouldStop(NodeId),
    /// There would be fewer voters than the phase 2 quorum.
    #[error(
        "{phase_2} of {voters} voters cannot choose an entry: choose a smaller quorum first (`synod member quorum`)"
    )]
    Quorum {
        /// The phase 2 quorum.
        phase_2: u16,
        /// The resulting number of voters.
        voters: usize,
    },
    /// After the change, too few voters would be reachable to elect a leader and choose values.
    #[error(
        "of the {voters} voters after the change, {needed} must be reachable, but only {reached} are: bring the others back first"
    )]
    TooFew {
        /// The resulting number of voters.
        voters: usize,
        /// The number of voters that must be reachable.
        needed: usize,
        /// The number of voters that are reachable.
        reached: usize,
    },
    /// Another membership change is in progress.
    #[error("another change of this group's voters is under way: try again when it is done")]
    Busy,
    /// The node did not catch up in time. Nothing has changed.
    #[error("node {0} has not caught up in time, or cannot be reached: nothing was changed")]
    NotCaughtUp(NodeId),
    /// The node has no room for a replica of the group. Nothing has changed.
    #[error(
        "the group takes {needed_mib} MiB, and node {node} has room for {free_mib} MiB more, so nothing was changed: trim \
         logs, raise that node's `wal_mib_max`, or free its disk"
    )]
    NoRoom {
        /// The node.
        node: NodeId,
        /// The size of a replica.
        needed_mib: u64,
        /// The node's room.
        free_mib: u64,
    },
    /// The change was proposed, but its outcome is not known.
    #[error("the change was proposed, but its outcome is unknown: look at the group's voters")]
    Unknown,
}

/// The outcome of a membership change. The new membership is reported once a value has been chosen under it; a removed
/// voter may then be shut down.
pub type MembershipOutcome = Result<Membership, MembershipError>;

//! What becomes of entries that are [submitted](crate::Handle::submit).

use crate::api::outcome::{Committed, NodeId, Rejection};

/// Names a request that its client may repeat: see [`Handle::submit_once`](crate::Handle::submit_once).
///
/// A client has one request at a time in each group, and gives the next one a higher `sequence`. An idempotency key that stands
/// alone, such as a UUID, is a `client` with any fixed `sequence`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RequestId {
    /// Unique among the clients of a group: random, or counted. The log has a hash of 62 bits.
    pub client: u128,
    /// It may skip numbers.
    pub sequence: u32,
}

/// Why a submission has no answer. The engine has retried already where that could help.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// It never takes effect. If the timeout has passed, this is the last obstacle: no leader, or an overload.
    #[error("rejected: {0}")]
    Rejected(#[from] Rejection),
    /// It never takes effect: the group's leader runs a release that takes no forwarded entries. For a request id, any replica
    /// runs such a release, or it is the group's first id and a replica is away.
    #[error("node {0} is not known to run a release that takes this submission: upgrade it, or start it if it is down")]
    NeedsUpgrade(NodeId),
    /// It may take effect, at most once. The timeout has passed, this node is stopping, or the group is gone. Or its session was
    /// displaced (`sessions_max`) while a leader failed.
    #[error("unknown: it may take effect or not, and at most once")]
    Unknown,
    /// It has taken effect once, here if that is still known, but the state machine's answer is not available: this node has
    /// skipped the entry by a checkpoint, or has not applied it within the timeout. On a node without a copy of the group, the
    /// answers were larger than 1 MiB, or no replica that gave them was connected. For a repeated request id, neither this
    /// node nor the leader still has the answer.
    #[error("committed, but the state machine's answer is not available: do not submit it again")]
    AnswerLost(Option<Committed>),
    /// It takes no effect: its request id has taken effect with other entries.
    #[error("the request id was used for other entries")]
    IdReused,
    /// A request of the same client with a higher sequence has taken effect. This one took effect before that, or never will.
    #[error("a later request of this client has taken effect, and the outcome of this one is no longer known")]
    IdOutdated,
}

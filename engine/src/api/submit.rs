//! What becomes of entries that are [submitted](crate::Handle::submit).

use crate::api::outcome::{Committed, NodeId, Rejection};

/// Why a submission has no answer. The engine has retried already where that could help.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// It never takes effect. If the timeout has passed, this is the last obstacle: no leader, or an overload.
    #[error("rejected: {0}")]
    Rejected(#[from] Rejection),
    /// It never takes effect: the group's leader runs a release that takes no forwarded entries.
    #[error("the leader, node {0}, runs an older release that takes no forwarded entries: upgrade it, or submit there")]
    NeedsUpgrade(NodeId),
    /// It may take effect, at most once. The timeout has passed, this node is stopping, or the group is gone. Or its session was
    /// displaced (`sessions_max`) while a leader failed.
    #[error("unknown: it may take effect or not, and at most once")]
    Unknown,
    /// It has taken effect once, here if that is still known, but the state machine's answer is not available: this node has
    /// skipped the entry by a checkpoint, or has not applied it within the timeout. On a node without a copy of the group, the
    /// answers were larger than 1 MiB, or no replica that gave them was connected.
    #[error("committed, but the state machine's answer is not available: do not submit it again")]
    AnswerLost(Option<Committed>),
}

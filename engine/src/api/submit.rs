//! Errors for [submitted](crate::Handle::submit) entries.

use crate::api::outcome::{Committed, NodeId, Rejection};

/// Any node takes submissions, so the cause is never that this one does not lead.
fn reason(rejection: &Rejection) -> &dyn std::fmt::Display {
    match rejection {
        Rejection::NotLeader { .. } => {
            &"no leader of the group was reached: an election may be in progress, or too few voters are up"
        }
        other => other,
    }
}

/// Why a submission failed. The engine has already retried where that could help.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// The entry never takes effect. After a timeout, this is the last rejection: no leader, or overload.
    #[error("rejected: {}", reason(.0))]
    Rejected(#[from] Rejection),
    /// The entry never takes effect: the leader's release does not accept forwarded entries, or none above 1 MiB.
    /// With an id from [`new_request_id`](crate::Handle::new_request_id): the leader runs release 0.1.3, which cannot
    /// tell whether the id is too old.
    #[error(
        "node {0} is not known to run a release that supports this submission: upgrade it, or start it if it is down"
    )]
    NeedsUpgrade(NodeId),
    /// The entry may take effect, at most once. The call timed out, this node is stopping, the group is gone, or the
    /// submission's session was evicted (`sessions_max`) during a leader failure.
    #[error("outcome unknown: the entry may or may not take effect, at most once")]
    Unknown,
    /// The entry took effect once, at this position if still known, but the state machine's answer is unavailable:
    /// - this node skipped the entry by restoring a checkpoint, or did not apply it within the timeout;
    /// - on a node without a replica: an answer exceeded 64 MiB, or no replica that had the answers was connected;
    /// - for a retried request id: neither this node nor the leader still caches the answer.
    #[error("committed, but the state machine's answer is not available: do not submit it again")]
    AnswerLost(Option<Committed>),
    /// The entry has no effect: its request id was already used for different entries.
    #[error("the request id was used for other entries")]
    IdReused,
    /// A later request of this client has taken effect. This request either took effect before it, or never will.
    #[error("a later request of this client has taken effect, and the outcome of this one is no longer known")]
    IdOutdated,
    /// The entry never takes effect: the log has an [exclusive writer](crate::log::Log::exclusive_writer).
    #[error("fenced: only the group's exclusive writer can append")]
    Fenced,
    /// The entry never takes effect: the log is [sealed](crate::log::Log::seal).
    #[error("the log is sealed, and takes no more entries")]
    Sealed,
    /// The batch has no entry.
    #[error("the batch is empty: it needs at least one entry")]
    EmptyBatch,
    /// The entry never takes effect: the call's timeout was zero.
    #[error("timed out before the entry was sent: the timeout is zero")]
    ZeroTimeout,
    /// The group cannot tell whether the request has taken effect, and never lets it take effect again: it has forgotten
    /// requests since the id was made or last used, or the id is from another group.
    #[error(
        "the request id is too old for the group to tell whether it is new: the request may have taken effect, so check \
         before you send it with a new id. Get ids from `new_request_id`, or call `remembered_for` on your own"
    )]
    IdExpired,
    /// This call has no effect: the group would forget the id before the time given to
    /// [`remembered_for`](crate::RequestId::remembered_for).
    #[error(
        "the request id must be remembered for {seconds} s: set `request_id_seconds` to at least {} on all nodes",
        2 * u64::from(*.seconds)
    )]
    IdLifetimeTooShort {
        /// The time that the caller has stated.
        seconds: u32,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_submission_without_a_leader_does_not_blame_its_node() {
        let text = |rejection| SubmitError::Rejected(rejection).to_string();
        assert!(text(Rejection::NotLeader { leader: None }).starts_with("rejected: no leader of the group"));
        assert_eq!(text(Rejection::GroupDropped), format!("rejected: {}", Rejection::GroupDropped));
    }
}

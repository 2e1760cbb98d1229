//! Request ids and errors for [submitted](crate::Handle::submit) entries.

use crate::api::outcome::{Committed, NodeId, Rejection};

/// Identifies a request so that retries are deduplicated: see [`Handle::submit_once`](crate::Handle::submit_once).
///
/// A client has at most one request in flight per group, and increases `sequence` for each new request. To use a
/// standalone idempotency key, such as a UUID, pass it as `client` with any fixed `sequence`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RequestId {
    /// Unique among the group's clients: random or from a counter. The log stores a 62-bit hash of it.
    pub client: u128,
    /// Increases with each request; gaps are allowed.
    pub sequence: u32,
}

/// The top 64 bits of the client ids under which an [`AsyncClient`](crate::client::AsyncClient) sends its own batches.
pub(crate) const OWN_CLIENT_PREFIX: u64 = 0x5379_6e6f_6443_6c69;

impl RequestId {
    /// Whether an async client has generated this id for a batch of plain submissions.
    pub(crate) fn is_clients_own(self) -> bool {
        (self.client >> 64) as u64 == OWN_CLIENT_PREFIX
    }
}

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
    /// With a request id: some
    /// replica's release does not support it, or this is the group's first request id and a replica is down that
    /// has not been seen with a release that does.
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

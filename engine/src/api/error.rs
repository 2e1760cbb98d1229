//! The error into which all others convert, and the kinds that they share.

use std::fmt::Display;

/// The category of a failed call. Match on this, not on the error's text, which may change.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Nothing accepts connections at a node's address.
    Unreachable,
    /// The handshake was rejected, the connection broke, or the node does not respond.
    Disconnected,
    /// No leader, or no replica able to serve the call, responded in time.
    Unavailable,
    /// A node applied backpressure: retry later.
    Overloaded,
    /// The request may or may not take effect.
    OutcomeUnknown,
    /// The entries are committed, but the state machine's result is not available.
    AnswerLost,
    /// The request id was already used for different entries.
    IdReused,
    /// There is no such group or node, in the cluster or on the contacted node.
    NotFound,
    /// The requested index has been trimmed.
    Trimmed,
    /// The session has ended.
    SessionExpired,
    /// An entry or a batch exceeds its limit.
    TooLarge,
    /// The group's state machine rejected the entry.
    Refused,
    /// The client's certificate lacks the required role, or the nodes reject the client.
    Denied,
    /// A node runs an older release that does not support the request.
    NeedsUpgrade,
    /// The node is a witness, which keeps no entries.
    Witness,
    /// A group with this id, or the data directory, already exists.
    Exists,
    /// Another change of the group or its voters is in progress.
    Busy,
    /// The group's replicas are already being moved.
    AlreadyMoving,
    /// The leader changed first, and the request had no effect.
    Superseded,
    /// The entry is damaged on the contacted node, and no other replica has a good copy; or a local file is damaged.
    Damaged,
    /// Any other failure. Later releases may give it a kind of its own.
    Other,
    /// The log has an [exclusive writer](crate::log::Log::exclusive_writer).
    Fenced,
    /// The log is [sealed](crate::log::Log::seal).
    Sealed,
    /// The config or an argument is invalid, or the request exceeds a fixed limit. A retry does not help.
    Invalid,
    /// This node is stopping.
    Stopping,
    /// The call needs the leader, and this node does not lead.
    NotLeader,
    /// A reader still needs the entries.
    Pinned,
    /// The call does not fit the current state: an expected index, version or sequence number differs.
    Conflict,
    /// A local file or socket has failed.
    Io,
}

/// Any failure of Synod. Each of the [specific errors](crate::error) converts into it with `?`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    kind: ErrorKind,
    may_have_taken_effect: bool,
    text: String,
}

impl Error {
    /// The error of a call that has had no effect.
    pub(crate) fn new(kind: ErrorKind, text: impl Display) -> Self {
        Self { kind, may_have_taken_effect: false, text: text.to_string() }
    }

    pub(crate) fn with_effect(self, may_have_taken_effect: bool) -> Self {
        Self { may_have_taken_effect, ..self }
    }

    /// The category of the failure.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the failed write or command has taken effect, or still can. If not, it is safe to repeat.
    pub fn may_have_taken_effect(&self) -> bool {
        self.may_have_taken_effect
    }

    /// Whether to repeat the call as it is, after a pause: it has had no effect, and its cause can pass.
    ///
    /// A write with a [request id](crate::Handle::submit_once) is also safe to repeat if it
    /// [may have taken effect](Self::may_have_taken_effect).
    #[doc(alias("is_transient", "should_retry"))]
    pub fn is_retryable(&self) -> bool {
        use ErrorKind::{Busy, Disconnected, Overloaded, Unavailable, Unreachable};
        !self.may_have_taken_effect && matches!(self.kind, Unreachable | Disconnected | Unavailable | Overloaded | Busy)
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, ErrorKind};
    use crate::api::outcome::Rejection;
    use crate::api::submit::SubmitError;

    #[test]
    fn only_a_call_without_an_effect_and_with_a_passing_cause_is_retryable() {
        assert!(Error::from(SubmitError::Rejected(Rejection::NotLeader { leader: Some(2) })).is_retryable());
        assert!(!Error::from(SubmitError::Unknown).is_retryable());
        assert!(!Error::from(SubmitError::Rejected(Rejection::TooLarge)).is_retryable());
        assert!(!Error::new(ErrorKind::Disconnected, "it broke").with_effect(true).is_retryable());
    }
}

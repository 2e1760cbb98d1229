//! The blocking client's error type.

use std::fmt::{Debug, Display};
use std::net::SocketAddr;
use std::time::Duration;

use super::refusals::refusal_like;
use crate::api::error::ErrorKind;
use crate::api::groups::name_of;
use crate::api::outcome::{GroupId, NodeId};
use crate::clock::time_text;
use crate::config::{Member, hosts};
use crate::protocol::texts;

impl ErrorKind {
    /// Classifies a timeout by its last obstacle, which is known only by its text.
    pub(crate) fn of_obstacle(text: &str) -> Self {
        if text.contains(texts::OVERLOADED) {
            Self::Overloaded
        } else if text.contains(texts::UNSUPPORTED_RELEASE) {
            Self::NeedsUpgrade
        } else {
            Self::Unavailable
        }
    }

    /// Classifies an error that is known only by its text. The first match wins, since one message may quote another.
    pub(super) fn of_text(text: &str) -> Self {
        const KINDS: [(&str, ErrorKind); 19] = [
            (texts::OUTCOME_UNKNOWN, ErrorKind::OutcomeUnknown),
            (texts::UNSUPPORTED_RELEASE, ErrorKind::NeedsUpgrade),
            (texts::MALFORMED, ErrorKind::NeedsUpgrade),
            (texts::NO_LEADER, ErrorKind::Unavailable),
            (texts::DENIED, ErrorKind::Denied),
            (texts::OTHER_BOOTSTRAP, ErrorKind::Denied),
            (texts::GROUP_BUSY, ErrorKind::Busy),
            (texts::VOTERS_BUSY, ErrorKind::Busy),
            (texts::ALREADY_MOVING, ErrorKind::AlreadyMoving),
            (texts::SUPERSEDED, ErrorKind::Superseded),
            (texts::GROUP_EXISTS, ErrorKind::Exists),
            (texts::NO_GROUP, ErrorKind::NotFound),
            (texts::WITNESS, ErrorKind::Witness),
            (texts::MIGRATING, ErrorKind::Unavailable),
            (texts::READS_OVERLOADED, ErrorKind::Overloaded),
            (texts::REFUSED, ErrorKind::Refused),
            (texts::TOO_LARGE, ErrorKind::TooLarge),
            (texts::NO_GOOD_COPY, ErrorKind::Damaged),
            (texts::OUT_OF_SEQUENCE, ErrorKind::Conflict),
        ];
        let kind = KINDS.into_iter().find(|(words, _)| text.contains(words)).map(|(_, kind)| kind);
        kind.or_else(|| Some(refusal_like(text)?.kind())).unwrap_or(Self::Other)
    }
}

/// Why a call of the blocking client failed. Match on its [kind](ClientError::kind).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection could not be established, or broke. Requests in flight have an unknown outcome.
    #[error("node {node} at {}: {reason}", hosts::show(*.address))]
    Connection {
        /// The node.
        node: NodeId,
        /// The node's address.
        address: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// No leader responded in time.
    #[error("{} has no leader that answers after {}: {last}", name_of(*group), time_text(*waited))]
    NoLeader {
        /// The group.
        group: GroupId,
        /// How long the client tried.
        waited: Duration,
        /// The last attempt's error.
        last: String,
    },
    /// The cluster has no such node or group.
    #[error("the cluster has no {0}")]
    Unknown(String),
    /// The requested index has been trimmed.
    #[error("the log of group {group} was trimmed: it begins at index {first_index}")]
    Trimmed {
        /// The group.
        group: GroupId,
        /// The first index still available.
        first_index: u64,
    },
    /// The session was closed, timed out or was evicted.
    #[error("session {session} of group {group} has expired, and {}", match perhaps_committed {
        true => "whether the last batch was committed before is unknown: look for it in the log, then open a new session",
        false => "the last batch is not committed: append it in a new session",
    })]
    SessionExpired {
        /// The group.
        group: GroupId,
        /// The session.
        session: u64,
        /// Whether the batch may have been committed before: an earlier attempt of this call had an unknown outcome.
        perhaps_committed: bool,
    },
    /// The request failed permanently.
    #[error("{0}")]
    Failed(String),
}

impl ClientError {
    /// The kind of the failure.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Connection { reason, .. } if reason.starts_with(texts::CANNOT_CONNECT) => ErrorKind::Unreachable,
            Self::Connection { reason, .. } if reason == texts::UNSUPPORTED_RELEASE => ErrorKind::NeedsUpgrade,
            Self::Connection { .. } => ErrorKind::Disconnected,
            Self::NoLeader { last, .. } => ErrorKind::of_obstacle(last),
            Self::Unknown(_) => ErrorKind::NotFound,
            Self::Trimmed { .. } => ErrorKind::Trimmed,
            Self::SessionExpired { .. } => ErrorKind::SessionExpired,
            Self::Failed(text) => ErrorKind::of_text(text),
        }
    }

    /// See [`Error::may_have_taken_effect`](crate::Error::may_have_taken_effect). This is true unless the call was refused,
    /// and none of its attempts has an unknown outcome.
    pub fn may_have_taken_effect(&self) -> bool {
        use ErrorKind::{NeedsUpgrade, Other, OutcomeUnknown, Unavailable};
        match self {
            Self::SessionExpired { perhaps_committed, .. } => *perhaps_committed,
            Self::Connection { .. } | Self::NoLeader { .. } => true,
            Self::Unknown(_) | Self::Trimmed { .. } => false,
            Self::Failed(text) if text.contains(texts::RESPONSE_LOST) || self.is_of_other_cluster() => true,
            Self::Failed(text) => refusal_like(text).map_or_else(
                || [OutcomeUnknown, Unavailable, NeedsUpgrade, Other].contains(&self.kind()),
                |error| error.may_have_taken_effect(),
            ),
        }
    }

    /// Whether the node belongs to another cluster than the client. No retry helps then.
    pub(super) fn is_of_other_cluster(&self) -> bool {
        matches!(self, Self::Failed(text) if text.contains(texts::OTHER_BOOTSTRAP))
    }

    /// Whether the node has rejected the request because its replica is between two shards.
    pub(super) fn is_migrating(&self) -> bool {
        matches!(self, Self::Failed(text) if text.contains(texts::MIGRATING))
    }

    /// Whether a node proposed a change of groups, placement or membership, but does not know the outcome, usually
    /// because it lost leadership.
    pub fn is_outcome_unknown(&self) -> bool {
        self.kind() == ErrorKind::OutcomeUnknown
    }
}

/// A refusal. `is_in_doubt`: an earlier attempt of the call may have taken effect.
pub(super) fn failed(text: impl Display, is_in_doubt: bool) -> ClientError {
    ClientError::Failed(if is_in_doubt { format!("{text} {}", texts::RESPONSE_LOST) } else { text.to_string() })
}

/// A connection error.
pub(super) fn lost(member: Member, reason: impl ToString) -> ClientError {
    let Member { node, address } = member;
    ClientError::Connection { node, address, reason: reason.to_string() }
}

/// The error for a response that does not match the request.
pub(super) fn unexpected(node: NodeId, response: &impl Debug) -> ClientError {
    ClientError::Failed(format!("node {node} answered {response:?}"))
}

#[cfg(test)]
mod tests {
    use synod_transport::net::listen::DialError;
    use synod_transport::tls::Access;

    use super::*;
    use crate::api::groups::GroupError;
    use crate::api::membership::MembershipError;
    use crate::api::outcome::Rejection;
    use crate::api::placement::PlacementError;
    use crate::api::reads::ReadError;
    use crate::protocol::roles::denial;

    /// Released clients compare whole messages, so the whole messages are frozen.
    #[test]
    fn the_messages_that_clients_decide_by_are_the_released_ones() {
        let check = |error: &dyn ToString, released: &str, kind| {
            assert_eq!(error.to_string(), released);
            assert_eq!(ClientError::Failed(format!("node 2: {released}")).kind(), kind, "{released}");
        };
        let unknown = ErrorKind::OutcomeUnknown;
        let change = "the change was proposed, but its outcome is unknown";
        check(&GroupError::Unknown, &format!("{change}: see `synod group list`"), unknown);
        check(&MembershipError::Unknown, &format!("{change}: look at the group's voters"), unknown);
        let order = "the order was proposed, but its outcome is unknown: see `synod status --placement`";
        check(&PlacementError::Unknown, order, unknown);
        check(&GroupError::Busy, texts::GROUP_BUSY, ErrorKind::Busy);
        check(&MembershipError::Busy, texts::VOTERS_BUSY, ErrorKind::Busy);
        check(&GroupError::Superseded, texts::SUPERSEDED, ErrorKind::Superseded);
        check(&GroupError::Exists(9), &format!("group 9 {}", texts::GROUP_EXISTS), ErrorKind::Exists);
        check(&GroupError::UnknownGroup(9), "there is no group 9: see `synod group list`", ErrorKind::NotFound);
        check(&ReadError::UnknownGroup(9), "there is no group 9 on this node", ErrorKind::NotFound);
        let migrating = "the group is migrating to another shard of this node, or to other nodes: retry shortly";
        check(&ReadError::Moving, migrating, ErrorKind::Unavailable);
        check(&ReadError::Witness, texts::WITNESS, ErrorKind::Witness);
        check(&ReadError::Overloaded, texts::READS_OVERLOADED, ErrorKind::Overloaded);
        check(&texts::MALFORMED, "malformed request", ErrorKind::NeedsUpgrade);
        let denied = "permission denied: a node's certificate has no role";
        check(&denial(None, Access::Read).unwrap(), denied, ErrorKind::Denied);
    }

    #[test]
    fn errors_that_arise_in_the_client_have_kinds() {
        let kind = |error: &dyn ToString| ClientError::Failed(error.to_string()).kind();
        assert_eq!(kind(&Rejection::Refused), ErrorKind::Refused);
        assert_eq!(kind(&Rejection::TooLarge), ErrorKind::TooLarge);
        assert_eq!(kind(&GroupError::TooMany), ErrorKind::Invalid);
        let member = Member { node: 1, address: "127.0.0.1:7001".parse().unwrap() };
        let refused = DialError::Connect { addr: member.address, source: std::io::ErrorKind::ConnectionRefused.into() };
        assert_eq!(lost(member, refused).kind(), ErrorKind::Unreachable);
        assert_eq!(lost(member, "does not answer").kind(), ErrorKind::Disconnected);
    }
}

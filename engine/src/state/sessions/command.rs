//! Logged commands that open and end sessions, expire request ids, and set log retention.

use synod_core::Slot;

use crate::api::keep::Retention;
use crate::state::kind::KindFields;
use crate::state::sessions::ids::SessionId;

const OPEN: u64 = u64::MAX;
const CLOSE: u64 = u64::MAX - 1;
pub(crate) const EXPIRE: u64 = u64::MAX - 2;
pub(crate) const KEEP: u64 = u64::MAX - 3;
const FORGET_REQUESTS: u64 = u64::MAX - 4;
const FORGET_REQUESTS_BEFORE: u64 = u64::MAX - 5;

/// A change to a group's sessions, request ids or log retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Command {
    /// Opens a session. If there would then be more than `sessions_max`, the least recently used ones end.
    Open {
        /// The session limit configured on the proposing leader.
        sessions_max: u64,
    },
    /// Ends one session, if it exists.
    Close { session: SessionId },
    /// Ends all sessions that were not used after this slot.
    Expire { unused_since: Slot },
    /// Sets the group's log retention.
    Keep(Retention),
    /// Expires the requests that were alone in a slot up to this one.
    ForgetRequests { through: Slot },
    /// Expires the requests that shared a slot, and begin before this index.
    ForgetRequestsBefore { index: u64 },
}

impl Command {
    /// The header fields of the batch that encodes this command.
    pub(crate) fn kind_fields(self) -> KindFields {
        match self {
            Self::Open { sessions_max } => KindFields { client: OPEN, sequence: sessions_max },
            Self::Close { session } => KindFields { client: CLOSE, sequence: session.0 },
            Self::Expire { unused_since } => KindFields { client: EXPIRE, sequence: unused_since.0 },
            Self::Keep(keep) => KindFields { client: KEEP, sequence: keep.number() },
            Self::ForgetRequests { through } => KindFields { client: FORGET_REQUESTS, sequence: through.0 },
            Self::ForgetRequestsBefore { index } => KindFields { client: FORGET_REQUESTS_BEFORE, sequence: index },
        }
    }

    /// The command that a batch encodes; `None` for a client's batch.
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        match client {
            OPEN => Some(Self::Open { sessions_max: sequence }),
            CLOSE => Some(Self::Close { session: SessionId(sequence) }),
            EXPIRE => Some(Self::Expire { unused_since: Slot(sequence) }),
            KEEP => Retention::of_number(sequence).map(Self::Keep),
            FORGET_REQUESTS => Some(Self::ForgetRequests { through: Slot(sequence) }),
            FORGET_REQUESTS_BEFORE => Some(Self::ForgetRequestsBefore { index: sequence }),
            _ => None,
        }
    }
}

//! Logged commands that open and end sessions, expire request ids, and set log retention.

use synod_core::Slot;

use crate::api::keep::Retention;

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
    Close { session: u64 },
    /// Ends all sessions that were not used after this slot.
    Expire { unused_since: Slot },
    /// Sets the group's log retention. Nodes that do not know this command ignore it.
    Keep(Retention),
    /// Expires the requests that were alone in a slot up to this one.
    ForgetRequests { through: Slot },
    /// Expires the requests that shared a slot, and begin before this index.
    ForgetRequestsBefore { index: u64 },
}

impl Command {
    /// The session and sequence fields of the batch that encodes this command.
    pub(crate) fn header(self) -> (u64, u64) {
        match self {
            Self::Open { sessions_max } => (OPEN, sessions_max),
            Self::Close { session } => (CLOSE, session),
            Self::Expire { unused_since } => (EXPIRE, unused_since.0),
            Self::Keep(keep) => (KEEP, keep.number()),
            Self::ForgetRequests { through } => (FORGET_REQUESTS, through.0),
            Self::ForgetRequestsBefore { index } => (FORGET_REQUESTS_BEFORE, index),
        }
    }

    /// The command that a batch encodes; `None` for a client's batch.
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        match client {
            OPEN => Some(Self::Open { sessions_max: sequence }),
            CLOSE => Some(Self::Close { session: sequence }),
            EXPIRE => Some(Self::Expire { unused_since: Slot(sequence) }),
            KEEP => Retention::of_number(sequence).map(Self::Keep),
            FORGET_REQUESTS => Some(Self::ForgetRequests { through: Slot(sequence) }),
            FORGET_REQUESTS_BEFORE => Some(Self::ForgetRequestsBefore { index: sequence }),
            _ => None,
        }
    }
}

//! Logged commands that open and end sessions, expire request ids, and set log retention.
//!
//! A command is a batch of one empty entry with a reserved session id. The header holds the whole command, so a replica
//! that reads only headers can apply it too. It has no index, and the state machine never sees it.

use synod_core::Slot;

use crate::api::keep::Keep;
use crate::state::payload::{BATCH, PART};

/// The exclusive upper bound of session ids. Above come [request ids](crate::state::requests), then commands.
const SESSIONS_END: u64 = 1 << 63;
const COMMANDS_FROM: u64 = 3 << 62;
const OPEN: u64 = u64::MAX;
const CLOSE: u64 = u64::MAX - 1;
const EXPIRE: u64 = u64::MAX - 2;
const KEEP: u64 = u64::MAX - 3;
const FORGET_REQUESTS: u64 = u64::MAX - 4;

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
    Keep(Keep),
    /// Expires the request ids that took effect up to this slot.
    ForgetRequests { through: Slot },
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
        }
    }

    /// The command that a batch encodes; `None` for a client's batch.
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        match client {
            OPEN => Some(Self::Open { sessions_max: sequence }),
            CLOSE => Some(Self::Close { session: sequence }),
            EXPIRE => Some(Self::Expire { unused_since: Slot(sequence) }),
            KEEP => Keep::of_number(sequence).map(Self::Keep),
            FORGET_REQUESTS => Some(Self::ForgetRequests { through: Slot(sequence) }),
            _ => None,
        }
    }
}

/// Whether a value holds user entries (a batch or a part of a large entry) rather than a command.
pub(crate) fn has_user_entries(flags: u8, client: u64) -> bool {
    matches!(flags, BATCH | PART) && !is_command(client)
}

/// Whether this session field denotes a session command or a catalog command.
pub(crate) fn is_command(client: u64) -> bool {
    client >= COMMANDS_FROM
}

/// Whether `id` is in the range of client session ids.
pub(crate) fn is_session(id: u64) -> bool {
    (1..SESSIONS_END).contains(&id)
}

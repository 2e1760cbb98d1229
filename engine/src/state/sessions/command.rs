//! The log entries that open and end sessions, and the one that sets how long a group's log keeps its entries.
//!
//! A command is a batch of one empty entry in a session that no client can have. Its header contains everything, so that a
//! replica which reads only headers carries it out too. It has no index and is not delivered.

use synod_core::Slot;

use crate::api::keep::Keep;
use crate::state::payload::{BATCH, PART};

/// The numbers from here on are [request ids](crate::state::requests), and then commands.
const SESSIONS_END: u64 = 1 << 63;
const COMMANDS_FROM: u64 = 3 << 62;
const OPEN: u64 = u64::MAX;
const CLOSE: u64 = u64::MAX - 1;
const EXPIRE: u64 = u64::MAX - 2;
const KEEP: u64 = u64::MAX - 3;
const FORGET_REQUESTS: u64 = u64::MAX - 4;

/// A change to a group's sessions or request ids, or to how long its log keeps entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Command {
    /// Opens a session. If there would then be more than `sessions_max`, the least recently used ones end.
    Open {
        /// The limit in the config of the leader that proposes it.
        sessions_max: u64,
    },
    /// Ends one session, if it exists.
    Close {
        /// Its id.
        session: u64,
    },
    /// Ends all sessions that were not used after this slot.
    Expire {
        /// The slot.
        unused_since: Slot,
    },
    /// Sets how the group's log keeps its entries from now on. Nodes that do not know this command ignore it.
    Keep(Keep),
    /// Forgets the request ids that took effect up to a slot.
    ForgetRequests {
        /// The slot.
        through: Slot,
    },
}

impl Command {
    /// The session and sequence of the batch that encodes this command.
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

/// Whether a value holds users' entries: a batch or a part of one, in a session or not, and not a command.
pub(crate) fn is_of_users(flags: u8, client: u64) -> bool {
    matches!(flags, BATCH | PART) && !is_command(client)
}

/// Whether a batch with this number in the place of a session is a command, to sessions or to a directory.
pub(crate) fn is_command(client: u64) -> bool {
    client >= COMMANDS_FROM
}

/// Whether a number can be a client's session at all.
pub(crate) fn is_session(id: u64) -> bool {
    (1..SESSIONS_END).contains(&id)
}

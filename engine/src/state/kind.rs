//! The kinds of batches. A header's `client` field selects the kind, and its `sequence` field is an argument.
//!
//! | top byte of `client` | kind | rest of `client` | `sequence` |
//! |---|---|---|---|
//! | (all of it is 0) | plain entries | | |
//! | `00` to `7f` | entries of a [session](super::sessions) | the session | the first sequence number |
//! | `80` to `bf` | the entries of one [request](super::requests) | the client | the number and a checksum |
//! | `c0`, `d0` | [catalog](super::catalog) commands | | |
//! | `e0` | entries of the exclusive writer | its writer epoch | the first index |
//! | `e1` | conditional entries of a session | the session | the first index |
//! | `e2` to `e4` | [log commands](super::control) | a writer epoch | a token or an index |
//! | `e5` | the entries of several requests, whose ids are in the body | | |
//! | `f0` to `f7` | [commands of backups](super::backup) | arguments | |
//! | `ff` | [session commands](super::sessions::command), and more catalog commands | | |
//!
//! A command is all in its header, so a replica that reads only headers can apply it too. Its one entry is ignored.

use serde::{Deserialize, Serialize};

use super::backup::BackupCommand;
use super::catalog::CatalogCommand;
use super::control::LogCommand;
use super::payload::{BATCH, PART};
use super::requests::RequestKey;
use super::sessions::command::{Command, EXPIRE, KEEP};
use super::sessions::ids::{SequenceNumber, SessionId};

const TAG_SHIFT: u32 = 56;
/// The largest writer epoch or session that fits beside a tag.
pub(crate) const TAGGED_MAX: u64 = (1 << TAG_SHIFT) - 1;
const EXCLUSIVE: u8 = 0xe0;
const CONDITIONAL: u8 = 0xe1;
const FENCE: u8 = 0xe2;
const SEAL: u8 = 0xe3;
const TRUNCATE: u8 = 0xe4;
const SHARED_REQUESTS: u8 = 0xe5;
const BACKUP: u8 = 0xf0;

/// The two fields of a batch header that encode its [`BatchKind`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct KindFields {
    pub(crate) client: u64,
    pub(crate) sequence: u64,
}

impl KindFields {
    pub(crate) const PLAIN: Self = Self { client: 0, sequence: 0 };

    /// The fields of a session's batch whose first entry has this sequence number.
    #[inline]
    pub(crate) fn in_session(session: SessionId, sequence: SequenceNumber) -> Self {
        Self { client: session.0, sequence: sequence.0 }
    }

    /// Converts the session id and the sequence number that a client has passed.
    #[inline]
    pub(crate) fn from_client(numbers: Option<(u64, u64)>) -> Option<Self> {
        numbers.map(|(client, sequence)| Self { client, sequence })
    }

    /// The session of a session's batch. For any other kind, this is an id that no session has.
    #[inline]
    pub(crate) fn session(self) -> SessionId {
        SessionId(self.client)
    }

    /// The first sequence number of a session's batch.
    #[inline]
    pub(crate) fn first_sequence(self) -> SequenceNumber {
        SequenceNumber(self.sequence)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BatchKind {
    Plain,
    Session {
        session: SessionId,
        sequence: SequenceNumber,
    },
    Request(RequestKey),
    SharedRequests,
    Exclusive {
        writer_epoch: u64,
        index: u64,
    },
    /// The session's next entries, if the first gets this index.
    Conditional {
        session: SessionId,
        index: u64,
    },
    Command(Command),
    Log(LogCommand),
    Backup(BackupCommand),
    Catalog(CatalogCommand),
    /// A command of a later release. It has no effect.
    Unknown(KindFields),
}

fn tag(client: u64) -> u8 {
    (client >> TAG_SHIFT) as u8
}

impl BatchKind {
    #[inline]
    pub(crate) fn of(fields: KindFields) -> Self {
        let KindFields { client, sequence } = fields;
        let rest = client & TAGGED_MAX;
        match tag(client) {
            _ if client == 0 => Self::Plain,
            _ if is_session(client) => Self::Session { session: fields.session(), sequence: fields.first_sequence() },
            EXCLUSIVE => Self::Exclusive { writer_epoch: rest, index: sequence },
            CONDITIONAL => Self::Conditional { session: SessionId(rest), index: sequence },
            FENCE => Self::Log(LogCommand::Fence { writer_epoch: rest, token: sequence }),
            SEAL => Self::Log(LogCommand::Seal),
            TRUNCATE => Self::Log(LogCommand::Truncate { writer_epoch: rest, before: sequence }),
            SHARED_REQUESTS => Self::SharedRequests,
            _ => (RequestKey::of(client, sequence).map(Self::Request))
                .or_else(|| Command::of(client, sequence).map(Self::Command))
                .or_else(|| CatalogCommand::of(client, sequence).map(Self::Catalog))
                .or_else(|| BackupCommand::of(tag(client).checked_sub(BACKUP)?, rest, sequence).map(Self::Backup))
                .unwrap_or(Self::Unknown(fields)),
        }
    }

    /// The header's `client` and `sequence` fields.
    pub(crate) fn kind_fields(self) -> KindFields {
        let tagged = |tag: u8, rest: u64, sequence: u64| {
            assert!(rest <= TAGGED_MAX, "calls are validated when they are decoded");
            KindFields { client: u64::from(tag) << TAG_SHIFT | rest, sequence }
        };
        match self {
            Self::Plain => KindFields::PLAIN,
            Self::Session { session, sequence } => KindFields::in_session(session, sequence),
            Self::Request(key) => key.kind_fields(),
            Self::SharedRequests => tagged(SHARED_REQUESTS, 0, 0),
            Self::Exclusive { writer_epoch, index } => tagged(EXCLUSIVE, writer_epoch, index),
            Self::Conditional { session, index } => tagged(CONDITIONAL, session.0, index),
            Self::Command(command) => command.kind_fields(),
            Self::Log(LogCommand::Fence { writer_epoch, token }) => tagged(FENCE, writer_epoch, token),
            Self::Log(LogCommand::Seal) => tagged(SEAL, 0, 0),
            Self::Log(LogCommand::Truncate { writer_epoch, before }) => tagged(TRUNCATE, writer_epoch, before),
            Self::Backup(command) => {
                let (number, short, long) = command.fields();
                tagged(BACKUP + number, short, long)
            }
            Self::Catalog(command) => command.kind_fields(),
            Self::Unknown(fields) => fields,
        }
    }

    /// Whether the batch is a command that a full WAL admits, because it may free space or precede one that does.
    pub(crate) fn passes_full_wal(self) -> bool {
        use CatalogCommand::{BeginDrop, FinishDrop, Piece};
        match self {
            Self::Command(command) => !matches!(command, Command::Open { .. }),
            Self::Backup(command) => matches!(command, BackupCommand::Claim(_) | BackupCommand::Release { .. }),
            kind => matches!(kind, Self::Log(_) | Self::Catalog(BeginDrop { .. } | FinishDrop { .. } | Piece(_))),
        }
    }
}

/// Whether a value holds user entries (a batch or a part of a large entry) rather than a command.
pub(crate) fn has_user_entries(flags: u8, client: u64) -> bool {
    matches!(flags, BATCH | PART) && !is_command(client)
}

pub(crate) fn is_command(client: u64) -> bool {
    !matches!(tag(client), ..0xc0 | EXCLUSIVE | CONDITIONAL | SHARED_REQUESTS)
}

/// Whether a batch lets a replica give up entries, and so may use the reserve of a full disk.
pub(crate) fn releases_entries(client: u64) -> bool {
    // A leader aborts a large entry with `EXPIRE`.
    if tag(client) == TRUNCATE || client == KEEP || client == EXPIRE {
        return true;
    }
    match BatchKind::of(KindFields { client, sequence: 0 }) {
        // In a group's own log, it begins a move.
        BatchKind::Catalog(CatalogCommand::Piece(_)) => true,
        kind @ BatchKind::Backup(_) => kind.passes_full_wal(),
        _ => false,
    }
}

pub(crate) fn is_session(client: u64) -> bool {
    (1..1 << 63).contains(&client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_keeps_its_header() {
        for (kind, (client, sequence), has_entries) in [
            (BatchKind::Plain, (0, 0), true),
            (BatchKind::Session { session: SessionId(5), sequence: SequenceNumber(6) }, (5, 6), true),
            (BatchKind::Exclusive { writer_epoch: 5, index: 6 }, (0xe000_0000_0000_0005, 6), true),
            (BatchKind::Conditional { session: SessionId(5), index: 6 }, (0xe100_0000_0000_0005, 6), true),
            (BatchKind::Log(LogCommand::Fence { writer_epoch: 5, token: 6 }), (0xe200_0000_0000_0005, 6), false),
            (BatchKind::Log(LogCommand::Seal), (0xe300_0000_0000_0000, 0), false),
            (BatchKind::Log(LogCommand::Truncate { writer_epoch: 5, before: 6 }), (0xe400_0000_0000_0005, 6), false),
            (BatchKind::Command(Command::Close { session: SessionId(6) }), (u64::MAX - 1, 6), false),
            (BatchKind::SharedRequests, (0xe5 << 56, 0), true),
            (BatchKind::Command(Command::ForgetRequestsBefore { index: 6 }), (u64::MAX - 5, 6), false),
            (BatchKind::Backup(BackupCommand::Requests { last_index: 5 }), (0xf700_0000_0000_0005, 0), false),
            (BatchKind::Unknown(KindFields { client: 0xe6 << 56, sequence: 6 }), (0xe6 << 56, 6), false),
        ] {
            let fields = KindFields { client, sequence };
            assert_eq!((kind.kind_fields(), BatchKind::of(fields), is_command(client)), (fields, kind, !has_entries));
        }
    }
}

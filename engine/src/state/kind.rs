//! The kinds of batches. A header's `client` field selects the kind, and its `sequence` field is an argument.
//!
//! | top byte of `client` | kind | rest of `client` | `sequence` |
//! |---|---|---|---|
//! | (all of it is 0) | plain entries | | |
//! | `00` to `7f` | entries of a [session](super::sessions) | the session | the first sequence number |
//! | `80` to `bf` | the entries of one [request](super::requests) | the client | the number and a checksum |
//! | `c0`, `d0` | [catalog](super::catalog) commands | | |
//! | `e0` | entries of the exclusive writer | its epoch | the first index |
//! | `e1` | conditional entries of a session | the session | the first index |
//! | `e2` to `e4` | [log commands](super::control) | an epoch | a token or an index |
//! | `e5` | the entries of several requests, whose ids are in the body | | |
//! | `f0` to `f7` | [commands of backups](super::backup) | arguments | |
//! | `ff` | [session commands](super::sessions::command), and more catalog commands | | |
//!
//! A command is a batch of one entry that the apply state ignores, so a replica that reads only headers can apply it too.

use super::backup::BackupCommand;
use super::catalog::CatalogCommand;
use super::control::LogCommand;
use super::payload::{BATCH, PART};
use super::requests::RequestKey;
use super::sessions::command::{Command, EXPIRE, KEEP};

const TAG_SHIFT: u32 = 56;
/// The largest epoch or session that fits beside a tag.
pub(crate) const TAGGED_MAX: u64 = (1 << TAG_SHIFT) - 1;
const EXCLUSIVE: u8 = 0xe0;
const CONDITIONAL: u8 = 0xe1;
const FENCE: u8 = 0xe2;
const SEAL: u8 = 0xe3;
const TRUNCATE: u8 = 0xe4;
const SHARED_REQUESTS: u8 = 0xe5;
const BACKUP: u8 = 0xf0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BatchKind {
    Plain,
    Session {
        session: u64,
        sequence: u64,
    },
    Request(RequestKey),
    SharedRequests,
    Exclusive {
        epoch: u64,
        index: u64,
    },
    /// The session's next entries, if the first gets this index.
    Conditional {
        session: u64,
        index: u64,
    },
    Command(Command),
    Log(LogCommand),
    Backup(BackupCommand),
    Catalog(CatalogCommand),
    /// A command of a later release. It has no effect.
    Unknown(u64, u64),
}

fn tag(client: u64) -> u8 {
    (client >> TAG_SHIFT) as u8
}

impl BatchKind {
    #[inline]
    pub(crate) fn of((client, sequence): (u64, u64)) -> Self {
        let rest = client & TAGGED_MAX;
        match tag(client) {
            _ if client == 0 => Self::Plain,
            _ if is_session(client) => Self::Session { session: client, sequence },
            EXCLUSIVE => Self::Exclusive { epoch: rest, index: sequence },
            CONDITIONAL => Self::Conditional { session: rest, index: sequence },
            FENCE => Self::Log(LogCommand::Fence { epoch: rest, token: sequence }),
            SEAL => Self::Log(LogCommand::Seal),
            TRUNCATE => Self::Log(LogCommand::Truncate { epoch: rest, before: sequence }),
            SHARED_REQUESTS => Self::SharedRequests,
            _ => (RequestKey::of(client, sequence).map(Self::Request))
                .or_else(|| Command::of(client, sequence).map(Self::Command))
                .or_else(|| CatalogCommand::of(client, sequence).map(Self::Catalog))
                .or_else(|| BackupCommand::of(tag(client).checked_sub(BACKUP)?, rest, sequence).map(Self::Backup))
                .unwrap_or(Self::Unknown(client, sequence)),
        }
    }

    /// The header's `client` and `sequence` fields.
    pub(crate) fn header(self) -> (u64, u64) {
        let tagged = |tag: u8, rest: u64| {
            assert!(rest <= TAGGED_MAX, "calls are validated when they are decoded");
            u64::from(tag) << TAG_SHIFT | rest
        };
        match self {
            Self::Plain => (0, 0),
            Self::Session { session: client, sequence } | Self::Unknown(client, sequence) => (client, sequence),
            Self::Request(key) => key.header(),
            Self::SharedRequests => (tagged(SHARED_REQUESTS, 0), 0),
            Self::Exclusive { epoch, index } => (tagged(EXCLUSIVE, epoch), index),
            Self::Conditional { session, index } => (tagged(CONDITIONAL, session), index),
            Self::Command(command) => command.header(),
            Self::Log(LogCommand::Fence { epoch, token }) => (tagged(FENCE, epoch), token),
            Self::Log(LogCommand::Seal) => (tagged(SEAL, 0), 0),
            Self::Log(LogCommand::Truncate { epoch, before }) => (tagged(TRUNCATE, epoch), before),
            Self::Backup(command) => {
                let (number, short, long) = command.fields();
                (tagged(BACKUP + number, short), long)
            }
            Self::Catalog(command) => command.header(),
        }
    }

    /// Whether the batch is a command that a full WAL admits, because it may free space or precede one that does.
    pub(crate) fn frees_space(self) -> bool {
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

/// Whether a batch ends the retention of entries, and so may use the reserve of a full disk.
pub(crate) fn releases_entries(client: u64) -> bool {
    tag(client) == TRUNCATE
        || client == KEEP
        // A leader aborts a large entry with this command.
        || client == EXPIRE
        || (BACKUP..0xff).contains(&tag(client)) && BatchKind::of((client, 0)).frees_space()
}

pub(crate) fn is_session(client: u64) -> bool {
    (1..1 << 63).contains(&client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_keeps_its_header() {
        for (kind, header, has_entries) in [
            (BatchKind::Plain, (0, 0), true),
            (BatchKind::Session { session: 5, sequence: 6 }, (5, 6), true),
            (BatchKind::Exclusive { epoch: 5, index: 6 }, (0xe000_0000_0000_0005, 6), true),
            (BatchKind::Conditional { session: 5, index: 6 }, (0xe100_0000_0000_0005, 6), true),
            (BatchKind::Log(LogCommand::Fence { epoch: 5, token: 6 }), (0xe200_0000_0000_0005, 6), false),
            (BatchKind::Log(LogCommand::Seal), (0xe300_0000_0000_0000, 0), false),
            (BatchKind::Log(LogCommand::Truncate { epoch: 5, before: 6 }), (0xe400_0000_0000_0005, 6), false),
            (BatchKind::Command(Command::Close { session: 6 }), (u64::MAX - 1, 6), false),
            (BatchKind::SharedRequests, (0xe5 << 56, 0), true),
            (BatchKind::Command(Command::ForgetRequestsBefore { index: 6 }), (u64::MAX - 5, 6), false),
            (BatchKind::Backup(BackupCommand::Requests { last_index: 5 }), (0xf700_0000_0000_0005, 0), false),
            (BatchKind::Unknown(0xe6 << 56, 6), (0xe6 << 56, 6), false),
        ] {
            assert_eq!((kind.header(), BatchKind::of(header), is_command(header.0)), (header, kind, !has_entries));
        }
    }
}

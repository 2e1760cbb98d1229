//! *Log calls*: a writer's appends, log commands, queries, and reads at a node without the entries. Any node takes them, and
//! relays them to the leader. Every call may be repeated: `docs/internals/writers.md`.
//!
//! The types are sent in postcard's encoding: add variants at the end, and change no fields.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use super::queries::{ConsistencyTwin, QueryFailure};
use super::survivors::SurvivorCall;
use crate::api::backup::GroupState;
use crate::api::batch::Entries;
use crate::api::limits::QUERY_BYTES_MAX;
use crate::api::log::{Bounds, LogError};
use crate::api::outcome::{NodeId, Rejection};
use crate::api::reads::Consistency;
use crate::state::backup::BackupCommand;
use crate::state::control::LogCommand;
use crate::state::kind::{BatchKind, TAGGED_MAX};
use crate::state::sessions::ids::{SequenceNumber, SessionId};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LogCall {
    /// The group that the call is for; `None` for whichever has the id. For an [`Operation::GroupCommand`], the command's
    /// idempotency token, which release 0.1.3 neither sends nor reads.
    pub(crate) uid: Option<u128>,
    /// How long the node may wait for the leader, or a read for entries.
    pub(crate) wait_ms: u32,
    pub(crate) operation: Operation,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    Bounds,
    /// Only between nodes.
    Read {
        from_index: u64,
    },
    OpenSession,
    CloseSession(SessionId),
    Command(LogCommand),
    Append(Stamp),
    Backup(BackupCall),
    /// Only between nodes, for the leader of the group's catalog: see [`super::group_commands`].
    GroupCommand,
    /// The entry is a request for the state machine. Any replica that stores entries serves it.
    Query(#[serde(with = "ConsistencyTwin")] Consistency),
    /// Never relayed.
    Survivor(SurvivorCall),
}

/// The most requests in one [`BackupCall::Remember`].
pub(crate) const REMEMBERED_MAX: usize = 256;
/// The most requests in the response to [`BackupCall::State`]. The caller asks again for the later ones.
pub(crate) const LISTED_REQUESTS_MAX: usize = crate::api::limits::REQUEST_CLIENTS_MAX;

/// A call of a backup or a restore: `docs/internals/backup.md`. The last three have their data in one entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum BackupCall {
    State {
        since: u64,
    },
    /// Requests a checkpoint that covers this index.
    Checkpoint {
        index: u64,
    },
    Download {
        slot: u64,
        id: u64,
        offset: u64,
    },
    /// The result of `Loaded` is 0 while the leader lacks the checkpoint.
    Command(BackupCommand),
    /// The data is the optional list of files. The result is the next offset, or 0 once the leader has the checkpoint.
    StartUpload {
        upload: u64,
    },
    /// The data continues the checkpoint's file after its head. The result is as above.
    Upload {
        upload: u64,
        offset: NonZeroU64,
        is_last: bool,
    },
    /// The data is a list of requests.
    Remember,
}

impl BackupCall {
    pub(crate) fn entries(data: &[u8]) -> Result<Entries, LogError> {
        if data.is_empty() { Ok(Entries::new()) } else { Entries::one(data).map_err(|_| LogError::TooLarge) }
    }
}

/// Names an entry in a request for the reason of its refusal: the low [`DIGEST_BITS`] of the entry's XXH3.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EntryName(u64);

impl EntryName {
    pub(crate) fn of(entry: &[u8]) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64(entry) & DIGEST_MASK)
    }
}

// A request for a reason has a tag and an `EntryName` in `BackupCall::State::since`. No log reaches such an index.
const DIGEST_TAG: u64 = 0b110;
const DIGEST_BITS: u32 = 61;
const DIGEST_MASK: u64 = (1 << DIGEST_BITS) - 1;

impl Operation {
    /// Requests why `before_propose` has rejected an entry. The response is [`LogOutcome::Data`].
    pub(crate) fn refusal_reason(EntryName(digest): EntryName) -> Self {
        Self::Backup(BackupCall::State { since: DIGEST_TAG << DIGEST_BITS | digest })
    }

    /// The inverse of [`Self::refusal_reason`].
    pub(crate) fn refused_entry(self) -> Option<EntryName> {
        let Self::Backup(BackupCall::State { since }) = self else { return None };
        (since >> DIGEST_BITS == DIGEST_TAG).then_some(EntryName(since & DIGEST_MASK))
    }

    pub(crate) fn only_reads(self) -> bool {
        use BackupCall::{Checkpoint, Download, State};
        matches!(
            self,
            Self::Bounds
                | Self::Read { .. }
                | Self::Query(_)
                | Self::Survivor(_)
                | Self::Backup(State { .. } | Checkpoint { .. } | Download { .. })
        )
    }
}

/// Identifies a writer's batch, so that it takes effect once and in order. A session's id has the log's form.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Stamp {
    Session { session: SessionId, sequence: SequenceNumber },
    Conditional { session: SessionId, index: u64 },
    Exclusive { writer_epoch: u64, index: u64 },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum LogOutcome {
    /// An append's first index (0 if it is forgotten), a new session's id, or a command's
    /// [result](crate::state::control::LogControl::result).
    Done(u64),
    Bounds(Bounds),
    /// A read's entries follow.
    Entries {
        next_index: u64,
        is_sealed: bool,
    },
    Trimmed {
        first_index: u64,
    },
    /// This attempt had no effect. The leader is named if it is known.
    NotLeader(Option<NodeId>),
    /// This attempt had no effect, and a later one may succeed.
    Retry {
        reason: String,
        after_ms: u32,
    },
    /// This attempt may take effect.
    Unknown,
    /// This attempt had no effect, and a later one would fail too.
    Rejected(LogError),
    /// No attempt has taken effect, and none will.
    Failed(LogError),
    State(Box<GroupState>),
    /// The leader's checkpoint, and the size of its file.
    Checkpoint {
        slot: u64,
        id: u64,
        bytes: u64,
    },
    /// A piece of that file, the reason of a refusal, or the outcome of a group command.
    Data(Vec<u8>),
    Queried(Result<Vec<u8>, QueryFailure>),
}

impl LogCall {
    /// Whether the call's numbers fit a batch header, and it has entries exactly if it needs some.
    pub(crate) fn is_valid_with(&self, entries: &Entries) -> bool {
        match self.operation {
            Operation::Append(
                Stamp::Session { session: SessionId(writer), .. }
                | Stamp::Conditional { session: SessionId(writer), .. }
                | Stamp::Exclusive { writer_epoch: writer, .. },
            ) => (1..=TAGGED_MAX).contains(&writer) && entries.is_proposable(),
            Operation::Command(LogCommand::Fence { writer_epoch: 0, .. }) => false,
            Operation::Command(LogCommand::Fence { writer_epoch, .. } | LogCommand::Truncate { writer_epoch, .. }) => {
                writer_epoch <= TAGGED_MAX && entries.is_empty()
            }
            Operation::Backup(BackupCall::Command(command)) => command.is_valid() && entries.is_empty(),
            operation @ Operation::Backup(_) if !operation.only_reads() => entries.len() == 1,
            Operation::GroupCommand => entries.len() == 1,
            Operation::Query(_) => entries.len() == 1 && entries.bytes.len() <= QUERY_BYTES_MAX,
            _ => entries.is_empty(),
        }
    }

    pub(crate) fn wait_ns(&self) -> u64 {
        u64::from(self.wait_ms) * 1_000_000
    }
}

impl From<Stamp> for BatchKind {
    fn from(stamp: Stamp) -> Self {
        match stamp {
            Stamp::Session { session, sequence } => Self::Session { session, sequence },
            Stamp::Conditional { session, index } => Self::Conditional { session, index },
            Stamp::Exclusive { writer_epoch, index } => Self::Exclusive { writer_epoch, index },
        }
    }
}

impl LogOutcome {
    /// How many attempts may still take effect, if `open` might before this outcome of one of them.
    pub(crate) fn attempts_in_doubt(&self, open: u32) -> u32 {
        match self {
            Self::Failed(_) => 0,
            Self::Rejected(_) | Self::Retry { .. } | Self::NotLeader(_) => open - 1,
            _ => open,
        }
    }

    pub(crate) fn retry(reason: impl ToString) -> Self {
        Self::Retry { reason: reason.to_string(), after_ms: 0 }
    }
}

impl From<Rejection> for LogOutcome {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::NotLeader { leader } => Self::NotLeader(leader),
            Rejection::UnknownGroup | Rejection::HandleClosed | Rejection::Stopping => Self::NotLeader(None),
            Rejection::Overloaded { what, retry_after_ms } => {
                Self::Retry { reason: format!("overloaded: {what}"), after_ms: retry_after_ms }
            }
            Rejection::TooLarge => Self::Rejected(LogError::TooLarge),
            Rejection::GroupDropped => Self::Rejected(LogError::NotFound),
            Rejection::Refused => Self::Rejected(LogError::Refused),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_for_reasons_keep_their_numbers() {
        let state = |since| Operation::Backup(BackupCall::State { since });
        let request = state(0xcd06_8005_38d3_94c2);
        assert_eq!(Operation::refusal_reason(EntryName::of(b"")), request);
        assert_eq!(request.refused_entry(), Some(EntryName::of(b"")));
        assert_eq!([0, 7, u64::MAX].map(|since| state(since).refused_entry()), [None; 3]);
    }
}

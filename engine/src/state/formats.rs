//! The engine's own formats that release 3b0b169 cannot read. Each is recorded in the data directory before its first use.

use crate::api::formats::Format;
use crate::state::apply::ApplyState;
use crate::state::backup::BackupCommand;
use crate::state::kind::BatchKind;

/// The format of a request that is alone in its slot, and of apply states after it.
const LONE_REQUESTS: Format = Format::new("synod.requests", 1);

/// The format of requests that share a slot, and of the apply states and pages after them.
const SHARED_REQUESTS: Format = Format::new("synod.requests", 2);

/// The format of checkpoints that consist of several files, or whose state machine was ahead of its log.
pub(crate) const EXTENDED_CHECKPOINTS: Format = Format::new("synod.checkpoint", 6);

/// The format of [compressed](super::compression) batches.
pub(crate) const COMPRESSION: Format = Format::new("synod.compression", 1);

/// The format of log commands, of exclusive and conditional appends, and of apply states after any of them.
const WRITERS: Format = Format::new("synod.writers", 1);

/// The format of the commands of backups, and of apply states after any of them.
const BACKUPS: Format = Format::new("synod.backups", 1);

/// The format of summaries and copies in a log with [holes](super::holes).
pub(crate) const HOLES: Format = Format::new("synod.holes", 1);

/// The highest version of each format that this release reads. The names begin with `synod.`.
pub(crate) const KNOWN: &[Format] = &[SHARED_REQUESTS, EXTENDED_CHECKPOINTS, COMPRESSION, WRITERS, BACKUPS, HOLES];

/// The format that a batch requires.
pub(crate) fn of_batch(kind: BatchKind) -> Option<Format> {
    match kind {
        BatchKind::Request(_) => Some(LONE_REQUESTS),
        BatchKind::SharedRequests | BatchKind::Backup(BackupCommand::Requests { .. }) => Some(SHARED_REQUESTS),
        BatchKind::Exclusive { .. } | BatchKind::Conditional { .. } | BatchKind::Log(_) => Some(WRITERS),
        BatchKind::Backup(_) => Some(BACKUPS),
        _ => None,
    }
}

/// The formats that a group's state requires in a summary or a checkpoint.
pub(crate) fn of_state(state: &ApplyState) -> impl Iterator<Item = Format> + use<> {
    let used = [
        (state.lone_requests.is_some(), LONE_REQUESTS),
        (state.has_shared_requests(), SHARED_REQUESTS),
        (state.has_control(), WRITERS),
        (state.has_backup(), BACKUPS),
    ];
    used.into_iter().filter_map(|(is_used, format)| is_used.then_some(format))
}

//! The engine's own formats that release 3b0b169 cannot read. Each is recorded in the data directory before its first use.

use crate::api::formats::Format;
use crate::state::apply::ApplyState;

/// The highest version of each format that this release reads. The names begin with `synod.`.
pub(crate) const KNOWN: &[Format] = &[];

/// The format of a command, by the session and sequence of its batch.
pub(crate) fn of_command(_session: u64, _sequence: u64) -> Option<Format> {
    None
}

/// The format of a group's state, in a summary or a checkpoint.
pub(crate) fn of_state(_state: &ApplyState) -> Option<Format> {
    None
}

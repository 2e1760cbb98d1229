//! Ensures that the destination group retains all imported entries.
//!
//! A state machine keeps the entries' effects. Without one, the log must have space for all entries, and its retention
//! must not be `window`.

use std::io::Write;
use std::time::Duration;

use synod::NodeId;
use synod::client::ClientError;
use synod::client::log_requests::LogInfo;
use synod::config::Retention;

use super::log::Log;
use crate::error::ToolError;
use crate::terminal::complain;

const TIMEOUT: Duration = Duration::from_secs(2);
/// WAL record headers and padding add less than 1/32 to an export's size.
const OVERHEAD_DIVISOR: u64 = 32;

/// Each node's log status.
type Logs = Vec<(NodeId, Result<LogInfo, ClientError>)>;

fn responses(logs: &Logs) -> impl Iterator<Item = (NodeId, &LogInfo)> {
    logs.iter().filter_map(|(node, log)| Some((*node, log.as_ref().ok()?)))
}

fn is_window(logs: &Logs) -> bool {
    responses(logs).any(|(_, log)| log.keep == Some(Retention::Window))
}

/// The first index that every node still has.
fn first_index(logs: &Logs) -> u64 {
    responses(logs).map(|(_, log)| log.first_index).max().unwrap_or(1)
}

/// How an import treats its group's retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Preservation {
    /// The state machine keeps the entries' effects, so the log may be trimmed.
    Machine,
    /// The log must keep every entry.
    All,
    /// Leave the retention unchanged (`--window`), even if that deletes the oldest entries.
    Unchanged,
}

impl Preservation {
    /// Runs before the first append. `bytes` is the approximate remaining size of the export, if known.
    pub(crate) fn prepare(self, log: &mut Log, bytes: Option<u64>) -> Result<(), ToolError> {
        let (group, logs) = (log.group, log.logs());
        if self == Self::Machine || self == Self::Unchanged && is_window(&logs) {
            return Ok(());
        }
        if let Some(bytes) = bytes {
            check_room(log, &logs, bytes + bytes / OVERHEAD_DIVISOR)?;
        }
        let keeps_all = |(_, log): &(_, Result<LogInfo, _>)| {
            log.as_ref().is_ok_and(|log| log.keep == Some(Retention::UntilTrimmed))
        };
        if self == Self::Unchanged || logs.iter().all(keeps_all) {
            return Ok(());
        }
        let refused = |error: &ClientError| {
            ToolError::Failed(format!(
                "group {group} keeps only its newest entries, and the import cannot change that: {error}; nothing was \
                 appended; run `synod group keep --group {group} until_trimmed` first, or accept the loss with --window"
            ))
        };
        check_complete(log, &logs, is_window(&logs))?;
        // A node that is down may default to `window` retention, but that alone is no reason to fail.
        let changed = log.client.set_retention(group, Retention::UntilTrimmed);
        if is_window(&logs) || responses(&logs).next().is_none() {
            changed.map_err(|error| refused(&error))?;
            // This is a notice, so it lacks the `synod:` prefix of errors.
            let _ = writeln!(
                std::io::stderr(),
                "synod import: group {group} kept only its newest entries; from now on it keeps all until they are trimmed \
                 (see `synod group keep`)"
            );
            let logs = log.logs();
            check_complete(log, &logs, true)?;
        }
        Ok(())
    }

    /// Checks the group's retention again after the import's last entry is committed.
    pub(crate) fn verify(self, log: &mut Log) -> Result<(), ToolError> {
        let logs = log.logs();
        match self {
            Self::All => check_complete(log, &logs, is_window(&logs))?,
            Self::Unchanged if is_window(&logs) => {
                let (group, first) = (log.group, first_index(&logs));
                complain(format_args!("group {group} keeps only its newest entries: currently from index {first} on"));
            }
            Self::Unchanged | Self::Machine => {}
        }
        Ok(())
    }
}

/// Fails if `window` retention has deleted entries. With other retention, trimming was deliberate.
fn check_complete(log: &Log, logs: &Logs, is_window: bool) -> Result<(), ToolError> {
    match first_index(logs) {
        first if is_window && first > 1 => Err(ToolError::Failed(format!(
            "group {} has kept only its newest entries, and has lost those before index {first}: import into a new group",
            log.group
        ))),
        _ => Ok(()),
    }
}

fn check_room(log: &mut Log, logs: &Logs, bytes: u64) -> Result<(), ToolError> {
    for (node, info) in responses(logs) {
        let on_disk = log.client.health(node, TIMEOUT).ok().and_then(|health| health.disk_free_bytes);
        for (room, storage, remedy) in
            [(info.room_bytes, "log", "raise `wal_mib_max`"), (on_disk, "disk", "free disk space")]
        {
            if let Some(room) = room.filter(|room| *room < bytes) {
                return Err(ToolError::Failed(format!(
                    "the import needs {} MiB, and the {storage} of node {node} has room for {} MiB; nothing was \
                     appended; {remedy}, or trim other groups",
                    bytes.div_ceil(1 << 20),
                    room >> 20
                )));
            }
        }
    }
    Ok(())
}

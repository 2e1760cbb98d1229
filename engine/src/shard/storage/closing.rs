//! Ends the WAL of a stopping shard so that no single damaged frame costs a vote: the shard stops voting, appends a second
//! copy of its unchosen values, and then the groups' summaries. Each step waits until the previous one is durable, so they
//! are in different frames.

use super::Storage;
use super::wal::Wal;
use super::wal::ledger::{Grant, Purpose};
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;

/// The limit on the copied bytes: a stop has a deadline.
const COPY_BYTES_MAX: u64 = 4 << 20;

/// A new segment or a commit index may follow the summaries, which are then repeated.
pub(super) const ROUNDS_MAX: u8 = 3;

/// The step in progress.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Closing {
    #[default]
    Open,
    Votes,
    Summaries {
        /// The last essential frame before the summaries; `None` before the first round.
        after: Option<u64>,
        /// How often the summaries were written.
        rounds: u8,
    },
}

impl Storage {
    pub(super) fn is_closing(&self) -> bool {
        !matches!(self.closing, Closing::Open)
    }
}

/// The groups whose unchosen values are copied.
pub(super) fn groups_to_copy(groups: &Groups, wal: &Wal) -> Vec<(GroupIdx, Grant)> {
    if wal.is_memory_low() {
        return Vec::new();
    }
    let mut total = 0;
    let mut selected = Vec::new();
    for idx in groups.live_groups() {
        let group = &groups[idx];
        let log = group.replica.log();
        let bytes = total + wal.unchosen_bytes(group);
        let fits = log.last() > log.chosen() && group.records.are_durable() && bytes <= COPY_BYTES_MAX;
        if fits && let Some(grant) = wal.grant(Purpose::Redundancy, || bytes) {
            total = bytes;
            selected.push((idx, grant));
        }
    }
    selected
}

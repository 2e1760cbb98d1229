//! Ends the WAL of a stopping shard so that no single damaged frame costs a vote: the shard stops voting, appends a second
//! copy of its unchosen values, and then the groups' summaries. Each step waits until the previous one is durable, so they
//! are in different frames.

use super::Storage;
use crate::planted::{Bug, is};
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;

/// The limit on the copied bytes: a stop has a deadline.
const COPY_BYTES_MAX: u64 = 4 << 20;

/// The step in progress, with the last WAL frame that it waits for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Closing {
    #[default]
    Open,
    Votes(u64),
    Copies(u64),
    Summaries,
}

impl Storage {
    pub(super) fn is_closing(&self) -> bool {
        !matches!(self.closing, Closing::Open)
    }

    /// The groups whose unchosen values are copied.
    pub(super) fn groups_to_copy(&self, groups: &Groups) -> Vec<GroupIdx> {
        if self.is_full() || self.is_memory_low() || is(Bug::StopsLeaveSingleCopies) {
            return Vec::new();
        }
        let mut total = 0;
        let fits = |idx: &GroupIdx| {
            let (group, log) = (&groups[*idx], groups[*idx].replica.log());
            let bytes = total + self.unchosen_bytes(group);
            let fits = log.last() > log.chosen()
                && group.records.are_durable()
                && bytes <= COPY_BYTES_MAX
                && self.has_room_to_copy(|| bytes);
            total = if fits { bytes } else { total };
            fits
        };
        groups.live_groups().filter(fits).collect()
    }
}

//! Closing batches into slots: the limits of one WAL frame, and the compression of its batches.

pub(super) mod compressor;
mod steps;

use crate::shard::storage::wal::ledger::Grant;
use crate::state::group_idx::GroupIdx;

/// Bounds a WAL frame, so that with thousands of busy groups followers process one frame while the leader fills the
/// next.
const SLOTS_PER_FRAME_MAX: usize = 1024;
/// Limit on a light group's slots per WAL frame, when sessions prevent merging its batches.
const LIGHT_SLOTS_PER_FRAME_MAX: usize = 8;

/// One pass over the groups with open batches, which fills one WAL frame.
struct Pass {
    slots: usize,
    light_slots: usize,
    /// Slots with a part of a large entry.
    parts: usize,
    /// The light group with which the next pass begins.
    first_without_room: Option<GroupIdx>,
    /// Entries from this shard's producers.
    local_entries: u64,
    /// For entries, or else only for the commands that may free space.
    grant: Option<Grant>,
    /// The open frame with earlier records in which this pass began.
    inherited_frame: Option<u64>,
    compresses: bool,
}

impl Pass {
    fn grant(&self) -> &Grant {
        self.grant.as_ref().expect("no batch is closed without a grant")
    }
}

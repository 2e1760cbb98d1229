//! Keeps the shard's [`Superblock`] up to date. No vote waits for it.
//!
//! Invariants:
//! - The superblock names only durable frames and segments.
//! - A segment's file is reused or deleted only once the superblock no longer names it.
//! - At most one update is in flight.

use std::collections::VecDeque;

use synod_wal::ops::DiskOp;

use super::Wal;
use crate::data_dir::superblock::{LIST_MAX, Superblock};
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;

/// The longest interval between updates, if anything has changed.
const INTERVAL_NS: u64 = 1_000_000_000;

/// The end of a WAL, as a superblock records it.
#[derive(Clone, Copy)]
struct RecordedEnd {
    /// The generation of the newest segment.
    newest: u64,
    /// The last frame that votes may depend on.
    essential: u64,
    /// The last durable frame.
    durable: u64,
}

/// An operation on a segment's file that waits for an update.
struct HeldOp {
    /// The WAL's oldest segment when the operation was held.
    oldest: u64,
    op: DiskOp,
}

#[derive(Default)]
pub(super) struct SuperblockUpdates {
    /// The last update that was passed to the driver.
    latest: Superblock,
    is_in_flight: bool,
    due_ns: u64,
    /// The oldest segment according to the last completed update.
    recorded_oldest: u64,
    held: VecDeque<HeldOp>,
    /// Whether any group was ever trimmed. Otherwise an update visits no group.
    has_trims: bool,
    /// The end that the start has found. It stays until summaries follow any damage: only they may show that a damaged
    /// frame holds no vote.
    found_end: Option<RecordedEnd>,
}

impl SuperblockUpdates {
    /// Makes an update due now.
    pub(super) fn schedule(&mut self) {
        self.due_ns = 0;
    }

    pub(super) fn on_trim(&mut self) {
        self.has_trims = true;
        self.due_ns = 0;
    }

    /// Whether all trims and reclaimed segments are recorded, and the operations on their files are with the driver.
    pub(super) fn is_current(&self) -> bool {
        self.due_ns > 0 && !self.is_in_flight && self.held.is_empty()
    }

    /// Returns `op`, unless it must wait until `oldest` is recorded as the oldest segment.
    pub(super) fn admit(&mut self, op: DiskOp, oldest: u64) -> Option<DiskOp> {
        let changes_files = matches!(op, DiskOp::Prepare { .. } | DiskOp::Discard { .. });
        // After a crash, a segment that the superblock names but that has no file would count as damage.
        if changes_files && self.recorded_oldest < oldest {
            self.held.push_back(HeldOp { oldest, op });
            return None;
        }
        Some(op)
    }

    /// The next operation that has waited long enough. All of them precede the next call of [`Self::admit`].
    pub(super) fn next_released(&mut self) -> Option<DiskOp> {
        if self.held.front()?.oldest > self.recorded_oldest {
            return None;
        }
        self.held.pop_front().map(|held| held.op)
    }
}

impl Wal {
    /// Continues from the superblock that a start has found, for the WAL `log` and this process's `boot`.
    pub(crate) fn restore_superblock(&mut self, found: &Superblock, log: u128, boot: u64, groups: &mut Groups) {
        self.superblock.latest = Superblock { log, boot, ..Superblock::default() };
        self.superblock.recorded_oldest = self.oldest_generation().max(1);
        if found.log != log {
            return;
        }
        let found_end = RecordedEnd { newest: found.newest, essential: found.essential, durable: found.durable };
        self.superblock.found_end = Some(found_end);
        if self.wal_end.recovered_end <= found.durable && self.writer.newest_generation() <= found.newest {
            self.wal_end.essential = found.essential.min(self.wal_end.recovered_end);
        }
        for (uid, index) in &found.trims {
            if let Some(idx) = groups.find_uid(*uid) {
                groups[idx].retention.trim_index = *index;
                self.superblock.on_trim();
            }
        }
    }

    /// The end that the start has found, while it may describe damaged frames that the WAL still has.
    fn needed_found_end(&self, has_unsummarized_damage: bool) -> Option<RecordedEnd> {
        let end = self.superblock.found_end?;
        let is_needed = has_unsummarized_damage && self.oldest_generation() <= end.newest;
        if is_needed { Some(end) } else { None }
    }

    /// The superblock for the shard's present state.
    pub(crate) fn superblock_for(&self, has_unsummarized_damage: bool, groups: &Groups, peers: &Peers) -> Superblock {
        let mut trimmed = Vec::new();
        if self.superblock.has_trims {
            trimmed.extend(groups.user_groups().filter(|group| group.retention.trim_index > 0));
        }
        // A finished trim matters less, but a crash can bring its segments back.
        trimmed.sort_by_key(|group| group.retention.trim_index <= group.first_index());
        let end = RecordedEnd {
            newest: self.writer.newest_generation(),
            essential: self.wal_end.essential,
            durable: self.writer.durable_through(),
        };
        let oldest = self.oldest_generation();
        let RecordedEnd { newest, essential, durable } = self.needed_found_end(has_unsummarized_damage).unwrap_or(end);
        debug_assert!(oldest <= newest, "the superblock names a reclaimed segment");
        Superblock {
            oldest,
            newest,
            essential,
            durable,
            watermarks: peers.watermarks().into_iter().take(LIST_MAX).collect(),
            releases: Vec::new(),
            trims: trimmed.iter().map(|group| (group.ids.uid, group.retention.trim_index)).take(LIST_MAX).collect(),
            ..self.superblock.latest
        }
    }

    /// The update that the driver must write now, if any.
    #[inline]
    pub(crate) fn next_superblock(
        &mut self,
        has_unsummarized_damage: bool,
        cx: &Context,
        groups: &Groups,
        peers: &Peers,
    ) -> Option<Box<Superblock>> {
        if cx.now_ns < self.superblock.due_ns || self.superblock.is_in_flight {
            return None;
        }
        self.superblock.found_end = self.needed_found_end(has_unsummarized_damage);
        let superblock = self.superblock_for(has_unsummarized_damage, groups, peers);
        let updates = &mut self.superblock;
        updates.due_ns = cx.now_ns + INTERVAL_NS;
        updates.is_in_flight = superblock != updates.latest;
        updates.latest = superblock;
        if updates.is_in_flight { Some(Box::new(updates.latest.clone())) } else { None }
    }

    pub(crate) fn on_superblock_written(&mut self) {
        let updates = &mut self.superblock;
        assert!(std::mem::take(&mut updates.is_in_flight), "an update completes once");
        updates.recorded_oldest = updates.recorded_oldest.max(updates.latest.oldest);
    }

    /// Makes the next update, which is due now, list the groups' trims.
    pub(crate) fn record_trims(&mut self) {
        self.superblock.on_trim();
    }

    pub(crate) fn is_superblock_current(&self) -> bool {
        self.superblock.is_current()
    }
}

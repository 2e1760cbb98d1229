//! Keeps the shard's [`Superblock`] up to date. No vote waits for it.
//!
//! Invariants:
//! - The superblock names only durable frames and segments.
//! - A segment's file is reused or deleted only once the superblock no longer names it.
//! - At most one update is in flight.

use std::collections::VecDeque;

use synod_wal::ops::DiskOp;

use super::Storage;
use crate::data_dir::superblock::{LIST_MAX, Superblock};
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;

/// The longest interval between updates, if anything has changed.
const INTERVAL_NS: u64 = 1_000_000_000;

#[derive(Default)]
pub(super) struct SuperblockUpdates {
    /// The last update that was passed to the driver.
    latest: Superblock,
    is_in_flight: bool,
    due_ns: u64,
    /// The oldest segment according to the last completed update.
    recorded_oldest: u64,
    /// Operations on segment files that wait for an update, each with the WAL's oldest segment at its time.
    held: VecDeque<(u64, DiskOp)>,
    /// Whether any group was ever trimmed. Otherwise an update visits no group.
    has_trims: bool,
    /// The newest segment, and the essential and the durable frame, as the start has found them. They stay until
    /// summaries follow any damage: only they may show that a damaged frame holds no vote.
    found_end: Option<(u64, u64, u64)>,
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
        if changes_files && self.recorded_oldest < oldest {
            self.held.push_back((oldest, op));
            return None;
        }
        Some(op)
    }

    /// The next operation that has waited long enough. All of them precede the next call of [`Self::admit`].
    pub(super) fn next_released(&mut self) -> Option<DiskOp> {
        self.held.front().filter(|(oldest, _)| *oldest <= self.recorded_oldest)?;
        self.held.pop_front().map(|(_, op)| op)
    }
}

impl Storage {
    /// Continues from the superblock that a start has found, for the WAL `log` and this process's `boot`.
    pub(crate) fn restore_superblock(&mut self, found: &Superblock, (log, boot): (u128, u64), groups: &mut Groups) {
        self.superblock.latest = Superblock { log, boot, ..Superblock::default() };
        self.superblock.recorded_oldest = self.oldest_generation().max(1);
        if found.log != log {
            return;
        }
        self.superblock.found_end = Some((found.newest, found.essential, found.durable));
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
    fn needed_found_end(&self) -> Option<(u64, u64, u64)> {
        let end = self.superblock.found_end.filter(|_| self.is_damage_unsummarized());
        end.filter(|(newest, ..)| self.oldest_generation() <= *newest)
    }

    /// The superblock for the shard's present state.
    pub(crate) fn superblock(&self, groups: &Groups, peers: &Peers) -> Superblock {
        let trimmed = groups.user_groups().take_while(|_| self.superblock.has_trims);
        let mut trimmed = Vec::from_iter(trimmed.filter(|group| group.retention.trim_index > 0));
        // A finished trim matters less, but a crash can bring its segments back.
        trimmed.sort_by_key(|group| group.retention.trim_index <= group.first_index());
        let end = (self.writer.newest_generation(), self.wal_end.essential, self.writer.durable_through());
        let oldest = self.oldest_generation();
        let (newest, essential, durable) = self.needed_found_end().unwrap_or(end);
        debug_assert!(oldest <= newest, "the superblock names a reclaimed segment");
        Superblock {
            oldest,
            newest,
            essential,
            durable,
            watermarks: peers.watermarks().into_iter().take(LIST_MAX).collect(),
            releases: peers.releases().take(LIST_MAX).collect(),
            trims: trimmed.iter().map(|group| (group.ids.uid, group.retention.trim_index)).take(LIST_MAX).collect(),
            ..self.superblock.latest
        }
    }

    /// The update that the driver must write now, if any.
    #[inline]
    pub(crate) fn take_superblock(&mut self, cx: &Context, groups: &Groups, peers: &Peers) -> Option<Box<Superblock>> {
        if cx.now_ns < self.superblock.due_ns || self.superblock.is_in_flight {
            return None;
        }
        self.superblock.found_end = self.needed_found_end();
        let superblock = self.superblock(groups, peers);
        let updates = &mut self.superblock;
        updates.due_ns = cx.now_ns + INTERVAL_NS;
        updates.is_in_flight = superblock != updates.latest;
        updates.latest = superblock;
        updates.is_in_flight.then(|| Box::new(updates.latest.clone()))
    }

    pub(crate) fn on_superblock_written(&mut self) {
        let updates = &mut self.superblock;
        assert!(std::mem::take(&mut updates.is_in_flight), "an update completes once");
        updates.recorded_oldest = updates.recorded_oldest.max(updates.latest.oldest);
    }
}

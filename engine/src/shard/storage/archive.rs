//! Retains the entries that an [archive](crate::backup::Claim) has yet to store, and measures how long they wait.

use super::pins::has_room_for_holds;
use super::wal::Wal;
use crate::api::backup::BackupStatus;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::group::stored::EndSample;
use crate::state::backup::Phase;
use crate::state::holdings::{RetentionFloor, may_give_up};

impl Group {
    /// The first index that this replica stores and the group's archive does not.
    pub(super) fn unarchived_index(&self) -> Option<u64> {
        // No archiver can read a group that is being restored, and the restore may be longer than the WAL.
        let backup = self.apply.backup();
        let claim = backup.claim()?;
        if self.replica.is_witness() || backup.is_restoring() {
            return None;
        }
        Some(claim.next_index.max(self.first_index()))
    }

    /// Whether the archive needs entries from before the start of this replica's log.
    fn lacks_unarchived(&self) -> bool {
        self.apply.backup().irreplaceable_from(self.apply.next_index).is_some_and(|index| index < self.first_index())
    }

    pub(crate) fn backup_status(&self, cx: &Context) -> BackupStatus {
        let backup = self.apply.backup();
        let is_promised = backup.claim().is_some_and(|claim| claim.blocks_writes);
        let is_open = backup.phase() == Phase::Open;
        BackupStatus {
            lag_seconds: backup.claim().map(|_| self.archive_lag_ns(cx) / 1_000_000_000),
            lacks_before: if is_promised && self.lacks_unarchived() { self.unarchived_index() } else { None },
            is_restoring: backup.is_restoring(),
            restored_end: if is_open { Some(backup.restored_end(self.apply.next_index)) } else { None },
        }
    }

    /// Whether the leader of a group that is being dropped may end its log: the archive, if any, has all entries. A slot
    /// that is not applied could hold more entries, or a first claim.
    pub(crate) fn is_ready_to_end(&self) -> bool {
        let backup = self.apply.backup();
        let log = self.replica.log();
        // A drop raises the floor, but not past the claim.
        let floor = match backup.claim() {
            Some(claim) if !backup.is_restoring() => RetentionFloor(claim.next_index),
            _ => RetentionFloor::TOP,
        };
        log.last() == log.chosen()
            && !self.has_chosen_slots
            && may_give_up(1..self.apply.next_index, floor, &[]).is_ok()
    }

    /// A lower bound on the age of the oldest entry that is not archived.
    pub(crate) fn archive_lag_ns(&self, cx: &Context) -> u64 {
        self.retention.archive_lag.map_or(0, |sample| cx.now_ns.saturating_sub(sample.taken_ns))
    }
}

/// Samples a group's lag, and keeps the cache for its archiver: under load, reads from the disk could not keep up.
pub(crate) fn attend_archive(group: &mut Group, cx: &Context, wal: &mut Wal) {
    let backup = group.apply.backup();
    let claim = if backup.is_restoring() { None } else { backup.claim() };
    let Some(claim) = claim else {
        group.retention.archive_lag = None;
        return;
    };
    // A sample stays until the archive has reached it.
    let awaits_sample = group.retention.archive_lag.is_some_and(|sample| claim.next_index < sample.next_index);
    if !awaits_sample {
        let sample = EndSample { next_index: group.apply.next_index, taken_ns: cx.now_ns };
        group.retention.archive_lag = if claim.next_index < sample.next_index { Some(sample) } else { None };
    }
    wal.enable_full_cache(cx);
}

/// The index from which the group's log is retained for its archive.
pub(super) fn claimed_index(group: &Group, wal: &Wal) -> Option<u64> {
    let claim = group.apply.backup().claim()?;
    if claim.blocks_writes || has_room_for_holds(wal) { group.unarchived_index() } else { None }
}

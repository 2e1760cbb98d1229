//! The shard's superblock on a simulated disk, and segments that are deleted under a running process.
//!
//! An update is a write to a segment number that no WAL uses, so every simulator delays, fails and loses it like any
//! other write. It is atomic, as the real file's two copies make it.

use synod_wal::ops::{DiskOp, WriteData};
use synod_wal::{AlignedBuf, Extent};

use super::directory::Name;
use super::{OpKind, SimDisk};
use crate::data_dir::superblock::Superblock;

/// The generation and the ticket of a write to the superblock.
pub const SUPERBLOCK: u64 = 0;

impl SimDisk {
    pub(crate) fn superblock_write(superblock: &Superblock) -> DiskOp {
        let copy = superblock.encode();
        let mut pages = AlignedBuf::new(copy.len());
        pages.extend_from_slice(&copy);
        DiskOp::Write {
            ticket: SUPERBLOCK,
            generation: SUPERBLOCK,
            offset: 0,
            data: WriteData::Page(pages),
            alone: false,
        }
    }

    pub(crate) fn superblock(&self) -> Superblock {
        self.superblock.clone()
    }

    /// The extent that the superblock records.
    pub fn extent(&self) -> Extent {
        self.superblock.extent(self.superblock.log, self.superblock.boot)
    }

    /// Deletes the superblock.
    pub fn lose_superblock(&mut self) {
        self.superblock = Superblock::default();
    }

    pub(crate) fn missing_segments(&self) -> Vec<u64> {
        let named = self.superblock.oldest.max(1)..=self.superblock.newest;
        named.filter(|generation| self.directory.file(Name::Segment(*generation)).is_err()).collect()
    }

    /// Deletes the segment that the process is writing, and returns whether there is one. Writes still succeed.
    pub fn unlink_open_segment(&mut self) -> bool {
        let is_unlinked = self.directory.rename(Name::Segment(self.written), Name::Unlinked(self.written)).is_ok();
        self.directory.sync();
        is_unlinked
    }

    /// Whether the end of the process would lose the open segment.
    pub fn has_unlinked_segment(&self) -> bool {
        self.directory.file(Name::Unlinked(self.written)).is_ok()
    }

    /// Restores the segment whose writes have ended, as the real drivers do.
    pub(super) fn restore_written(&mut self) {
        if self.directory.rename(Name::Unlinked(self.written), Name::Segment(self.written)).is_ok() {
            self.directory.sync();
        }
    }

    pub(crate) fn close(&mut self, last: &Superblock) {
        self.restore_written();
        self.writes.retain(|job| !matches!(job.kind(), OpKind::Write { generation: SUPERBLOCK, .. }));
        self.superblock = last.clone();
    }
}

//! The operations on the WAL's segment files.

use super::Wal;
use crate::shard::context::Context;
use crate::shard::groups::Groups;

impl Wal {
    pub(crate) fn start_writing(&mut self) {
        self.writer.allow_packing();
        self.writer.start(&mut self.disk_ops);
    }

    /// Called once a new segment is open, and its summaries are appended.
    pub(crate) fn on_segment_opened(&mut self, groups: &Groups) {
        self.superblock.schedule();
        self.repeat_downgrade_blocker(groups);
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn are_files_settled(&self) -> bool {
        self.writer.open_generation().is_some() && self.disk_ops.is_empty() && self.is_superblock_current()
    }

    pub(crate) fn seal_segment(&mut self) {
        self.writer.seal_segment(&mut self.disk_ops);
    }

    /// Removes the oldest segment. Its file is deleted, or else kept for reuse, once the superblock no longer names it.
    pub(crate) fn remove_segment(&mut self, generation: u64, deletes_file: bool) {
        self.scattered.forget(generation);
        self.superblock.schedule();
        if deletes_file {
            self.writer.shrink(generation, &mut self.disk_ops);
        } else {
            self.writer.release(generation, &mut self.disk_ops);
        }
    }

    pub(crate) fn prepare_ahead(&mut self, segments: usize) {
        self.writer.prepare_ahead(segments, &mut self.disk_ops);
    }

    pub(crate) fn retry_prepare(&mut self) {
        self.writer.retry_prepare(&mut self.disk_ops);
    }

    pub(crate) fn discard_surplus(&mut self) {
        self.writer.discard_surplus(&mut self.disk_ops);
    }

    /// Replaces the spare segments from this one on, if it is a spare: it has no file.
    pub(crate) fn on_spares_end(&mut self, generation: u64, cx: &Context) {
        if self.writer.on_spare_missing(generation, &mut self.disk_ops) {
            let file = synod_wal::segment_name(generation);
            tracing::warn!(shard = cx.shard, file, "a spare WAL segment was deleted: creating it again");
        }
    }
}

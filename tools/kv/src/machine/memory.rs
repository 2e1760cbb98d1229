//! The memory limit that a node's groups share.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::disk_room::DiskRoom;

/// A combined memory limit for the keys of several [`Machine`](crate::Machine)s. Clones share the limit.
#[derive(Clone, Debug)]
pub struct MemoryLimit {
    bytes_max: usize,
    used: Arc<AtomicUsize>,
    disks: Vec<Arc<DiskRoom>>,
}

impl MemoryLimit {
    /// Creates a limit. Once the keys use `bytes_max` of memory, commands that need more are rejected.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, used: Arc::default(), disks: Vec::new() }
    }

    /// Also rejects those commands while the disk of `dir` has no room for a checkpoint of the keys. Otherwise a store
    /// that outgrows its disk rejects deletions too. Call it for each disk that takes checkpoints.
    #[must_use]
    pub fn within_disk(mut self, dir: impl Into<PathBuf>) -> Self {
        self.disks.push(Arc::new(DiskRoom::new(dir.into())));
        self
    }
}

/// One group's contribution to the memory usage.
#[derive(Debug)]
pub(super) struct Share {
    limit: MemoryLimit,
    bytes: usize,
}

impl Share {
    pub(super) fn new(limit: &MemoryLimit) -> Self {
        Self { limit: limit.clone(), bytes: 0 }
    }

    pub(super) fn set(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        if change != 0 {
            self.limit.used.fetch_add(change, Ordering::Relaxed);
        }
    }

    /// Whether the limit is reached if this group uses `bytes`.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        let used = self.limit.used.load(Ordering::Relaxed) - self.bytes + bytes;
        used >= self.limit.bytes_max || self.limit.disks.iter().any(|disk| used > disk.bytes_max())
    }

    /// Measures the disks again, unless that was done recently.
    pub(super) fn measure_disk(&self) {
        for disk in &self.limit.disks {
            disk.measure(self.limit.used.load(Ordering::Relaxed));
        }
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.limit.bytes_max
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

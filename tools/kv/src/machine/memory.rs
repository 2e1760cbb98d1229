//! The memory that the groups of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A limit for the keys of several [`Machine`](crate::Machine)s together. Its clones are the same limit.
#[derive(Clone, Debug)]
pub struct MemoryLimit {
    bytes_max: usize,
    used: Arc<AtomicUsize>,
}

impl MemoryLimit {
    /// Once the keys take up so many bytes of memory, commands that need more are refused.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, used: Arc::default() }
    }
}

/// One group's part of the used memory.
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

    /// Whether the limit is reached if this group has so many bytes.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        self.limit.used.load(Ordering::Relaxed) - self.bytes + bytes >= self.limit.bytes_max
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

//! Page-aligned buffers for direct I/O, and a pool with a memory limit.
//!
//! Invariants:
//! - all bytes up to the capacity are initialised at allocation, and `len <= capacity`;
//! - a growing buffer exposes zeros or newly copied bytes, never an earlier user's data;
//! - a pool never lends more than its limit.

mod blocks;

use std::{
    cell::{Cell, RefCell},
    fmt,
    ops::{Deref, DerefMut},
    rc::Rc,
};

use crate::PAGE_BYTES;
use blocks::{Block, FreeBlocks};

/// The largest WAL frame, in bytes: 1 MiB and a page for headers.
pub const FRAME_BYTES_MAX: usize = (1 << 20) + PAGE_BYTES;

/// Capacities of pooled buffers, in bytes, ascending. The largest holds the largest frame.
pub const BUF_CLASSES: [usize; 5] = [4 << 10, 16 << 10, 64 << 10, 256 << 10, FRAME_BYTES_MAX];

/// A fixed-capacity byte buffer that starts at a multiple of 4096.
pub struct AlignedBuf {
    /// `None` only while being dropped.
    block: Option<Block>,
    len: usize,
    pool: Option<Rc<Pool>>,
}

impl AlignedBuf {
    /// An empty buffer outside any pool, of at least `capacity` bytes, rounded up to whole pages.
    ///
    /// # Panics
    /// If `capacity` is zero.
    pub fn new(capacity: usize) -> Self {
        assert!(capacity > 0, "a buffer needs a capacity");
        Self { block: Some(Block::new(capacity.next_multiple_of(PAGE_BYTES))), len: 0, pool: None }
    }

    /// Bytes that the buffer can hold.
    pub fn capacity(&self) -> usize {
        self.block().bytes()
    }

    /// The unused capacity, in bytes.
    pub fn remaining(&self) -> usize {
        self.capacity() - self.len
    }

    /// Sets the length; new bytes are zero.
    ///
    /// # Panics
    /// If `len` is over the capacity.
    pub fn resize(&mut self, len: usize) {
        assert!(len <= self.capacity(), "{len} bytes in a buffer of {}", self.capacity());
        // Most of a small frame is padding, which its predecessor has left zero.
        let old = self.len;
        let zeros_from = self.block().zeros_from;
        self.len = len.min(zeros_from);
        if old < self.len {
            self[old..].fill(0);
        }
        if zeros_from <= len {
            self.block_mut().zeros_from = zeros_from.min(old);
        }
        self.len = len;
    }

    /// Sets the length to zero.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Appends `bytes`.
    ///
    /// # Panics
    /// If they do not fit.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.extend_by(bytes.len()).copy_from_slice(bytes);
    }

    /// Appends `count` bytes from the buffer's earlier use, which the caller must overwrite.
    #[inline]
    pub(crate) fn extend_by(&mut self, count: usize) -> &mut [u8] {
        assert!(count <= self.remaining(), "{count} bytes into {} left", self.remaining());
        let at = self.len;
        self.len += count;
        &mut self[at..]
    }

    #[inline]
    fn block_mut(&mut self) -> &mut Block {
        self.block.as_mut().expect("a buffer has its block until it is dropped")
    }

    #[inline]
    fn block(&self) -> &Block {
        self.block.as_ref().expect("a buffer has its block until it is dropped")
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the block owns `capacity` initialised bytes (zeroed at allocation), and `len <= capacity`.
        unsafe { std::slice::from_raw_parts(self.block().start(), self.len) }
    }
}

impl DerefMut for AlignedBuf {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        self.block_mut().zeros_from = self.block().zeros_from.max(self.len);
        // SAFETY: as in `deref`; `&mut self` makes the access unique.
        unsafe { std::slice::from_raw_parts_mut(self.block().start(), self.len) }
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} of {} bytes)", self.len, self.capacity())
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if let (Some(block), Some(pool)) = (self.block.take(), self.pool.take()) {
            pool.give_back(block);
        }
    }
}

/// A pool of buffers in a few size classes, with a limit on the bytes in use. Clones share the pool.
#[derive(Clone)]
pub struct BufPool {
    pool: Rc<Pool>,
}

impl BufPool {
    /// A pool that hands out at most `bytes_max` bytes at a time, counted by capacity.
    pub fn new(bytes_max: usize) -> Self {
        Self { pool: Rc::new(Pool { bytes_max, in_use_bytes: Cell::new(0), free: RefCell::default() }) }
    }

    /// An empty buffer of the smallest class that holds `bytes_min`. `None` if the limit is reached, or no class is
    /// that large.
    pub fn take(&self, bytes_min: usize) -> Option<AlignedBuf> {
        let class = BUF_CLASSES.iter().position(|capacity| bytes_min <= *capacity)?;
        let in_use_bytes = self.pool.in_use_bytes.get() + BUF_CLASSES[class];
        if in_use_bytes > self.pool.bytes_max {
            return None;
        }
        self.pool.in_use_bytes.set(in_use_bytes);
        let block = self.pool.free.borrow_mut()[class].take(BUF_CLASSES[class]);
        Some(AlignedBuf { block: Some(block), len: 0, pool: Some(Rc::clone(&self.pool)) })
    }

    /// Returns the large buffers' memory to the system, as far as it has been unused since the previous call.
    pub fn release_unused(&self) {
        for blocks in self.pool.free.borrow_mut().iter_mut() {
            blocks.release_unused();
        }
    }

    /// Bytes in use, counted by capacity.
    pub fn in_use_bytes(&self) -> usize {
        self.pool.in_use_bytes.get()
    }

    /// The limit on bytes in use.
    pub fn bytes_max(&self) -> usize {
        self.pool.bytes_max
    }
}

impl fmt::Debug for BufPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufPool({} of {} bytes in use)", self.in_use_bytes(), self.bytes_max())
    }
}

struct Pool {
    bytes_max: usize,
    in_use_bytes: Cell<usize>,
    free: RefCell<[FreeBlocks; BUF_CLASSES.len()]>,
}

impl Pool {
    fn give_back(&self, block: Block) {
        let bytes = block.bytes();
        let class =
            BUF_CLASSES.iter().position(|capacity| *capacity == bytes).expect("pooled blocks have a class's size");
        self.in_use_bytes.set(self.in_use_bytes.get().checked_sub(bytes).expect("a block returns once"));
        self.free.borrow_mut()[class].give_back(block);
    }
}

const _: () = {
    let mut class = 0;
    while class < BUF_CLASSES.len() {
        assert!(BUF_CLASSES[class].is_multiple_of(PAGE_BYTES));
        class += 1;
    }
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_acts_like_a_vector_whatever_it_held_before() {
        // Every sequence of five steps.
        for steps in 0..8_usize.pow(5) {
            let (mut buf, mut model) = (AlignedBuf::new(1), Vec::new());
            for step in (0..5).map(|position| steps >> (3 * position) & 7) {
                match step {
                    6 => (buf.fill(1), model.fill(1)),
                    7 => (buf.extend_from_slice(&[2]), model.push(2)),
                    len => (buf.resize(len), model.resize(len, 0)),
                };
                assert_eq!(*buf, *model, "{steps:o}");
            }
        }
    }
}

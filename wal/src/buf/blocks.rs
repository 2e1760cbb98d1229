//! The memory of buffers. Small blocks come from the allocator, and large ones from *slabs* of [huge pages](HugePages).
//!
//! Invariants:
//! - a block owns initialised memory that no other block overlaps, and keeps its slab mapped;
//! - a slab is mapped only when no block of its size is free, so a size's slabs exceed its peak use by less than one.

use std::{
    alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error},
    cell::Cell,
    collections::BTreeMap,
    ptr::NonNull,
    rc::Rc,
};

use crate::{
    PAGE_BYTES,
    huge_pages::{HUGE_PAGE_BYTES, HugePages},
};

/// A smaller block has too few pages for their layout to matter.
const LARGE_BYTES_MIN: usize = 64 << 10;
/// The largest blocks then leave an eighth of a slab unused.
const SLAB_BLOCKS_MIN: usize = 7;
/// Free blocks from the allocator are kept up to this many bytes for each size.
const SMALL_BYTES_MAX: usize = 4 << 20;

struct Slab {
    _pages: HugePages,
    /// A block was taken since the last [`FreeBlocks::release_unused`].
    is_used: Cell<bool>,
    /// How many of its blocks are in [`FreeBlocks::large`].
    free: Cell<usize>,
}

/// Page-aligned memory.
pub(super) struct Block {
    start: NonNull<u8>,
    layout: Layout,
    /// `None` for memory from the allocator.
    slab: Option<Rc<Slab>>,
    /// All bytes from this offset on are zero.
    pub(super) zeros_from: usize,
}

impl Block {
    pub(super) fn new(bytes: usize) -> Self {
        let layout = layout_of(bytes);
        // SAFETY: `layout_of` returns no layout of size zero.
        let start = unsafe { alloc_zeroed(layout) };
        Self {
            start: NonNull::new(start).unwrap_or_else(|| handle_alloc_error(layout)),
            layout,
            slab: None,
            zeros_from: 0,
        }
    }

    /// The blocks of a new slab; none if the system refuses the mapping.
    fn of_new_slab(bytes: usize) -> Vec<Self> {
        let Ok(mut pages) = HugePages::map((SLAB_BLOCKS_MIN * bytes).div_ceil(HUGE_PAGE_BYTES)) else {
            return Vec::new();
        };
        let starts = Vec::from_iter(pages.bytes().chunks_exact_mut(bytes).map(|block| NonNull::from(block).cast()));
        let slab = Rc::new(Slab { _pages: pages, is_used: Cell::new(false), free: Cell::new(0) });
        starts
            .into_iter()
            .map(|start| Self { start, layout: layout_of(bytes), slab: Some(Rc::clone(&slab)), zeros_from: 0 })
            .collect()
    }

    pub(super) fn start(&self) -> *mut u8 {
        self.start.as_ptr()
    }

    pub(super) fn bytes(&self) -> usize {
        self.layout.size()
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        if self.slab.is_none() {
            // SAFETY: `start` came from `alloc_zeroed` with this very layout, and is freed only here.
            unsafe { dealloc(self.start.as_ptr(), self.layout) };
        }
    }
}

fn layout_of(bytes: usize) -> Layout {
    assert!(bytes > 0 && bytes.is_multiple_of(PAGE_BYTES));
    Layout::from_size_align(bytes, PAGE_BYTES).expect("a buffer's size is far below isize::MAX")
}

/// The free blocks of one size.
#[derive(Default)]
pub(super) struct FreeBlocks {
    small: Vec<Block>,
    /// By address. The lowest is taken first, so that the other slabs become unused when the load falls.
    large: BTreeMap<usize, Block>,
}

impl FreeBlocks {
    pub(super) fn take(&mut self, bytes: usize) -> Block {
        if bytes >= LARGE_BYTES_MIN && self.large.is_empty() {
            for block in Block::of_new_slab(bytes) {
                self.give_back(block);
            }
        }
        let block = match self.large.pop_first() {
            Some((_, block)) => block,
            None => self.small.pop().unwrap_or_else(|| Block::new(bytes)),
        };
        if let Some(slab) = &block.slab {
            slab.is_used.set(true);
            slab.free.set(slab.free.get() - 1);
        }
        block
    }

    pub(super) fn give_back(&mut self, block: Block) {
        if let Some(slab) = &block.slab {
            slab.free.set(slab.free.get() + 1);
            self.large.insert(block.start().addr(), block);
        } else if (self.small.len() + 1) * block.bytes() <= SMALL_BYTES_MAX {
            self.small.push(block);
        }
    }

    /// Unmaps the slabs that have no block in use, and had none taken since the previous call.
    pub(super) fn release_unused(&mut self) {
        self.large.retain(|_, block| {
            let slab = block.slab.as_ref().expect("a large block has a slab");
            // Each block holds one reference to its slab, so the surplus references are blocks in use.
            let has_block_in_use = slab.free.get() < Rc::strong_count(slab);
            let stays = slab.is_used.get() || has_block_in_use;
            if !stays {
                slab.free.set(slab.free.get() - 1);
            }
            stays
        });
        for slab in self.large.values().flat_map(|block| &block.slab) {
            slab.is_used.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buf::{BUF_CLASSES, FRAME_BYTES_MAX};

    #[test]
    fn blocks_are_aligned_and_do_not_overlap() {
        for bytes in BUF_CLASSES {
            let mut free = FreeBlocks::default();
            let mut blocks = Vec::from_iter((0..40).map(|_| free.take(bytes)));
            blocks.sort_by_key(Block::start);
            assert!(blocks.iter().all(|block| block.start().addr().is_multiple_of(PAGE_BYTES)));
            assert!(blocks.iter().all(|block| block.slab.is_some() == (bytes >= LARGE_BYTES_MIN)));
            assert!(blocks.is_sorted_by(|low, high| low.start().addr() + bytes <= high.start().addr()));
        }
    }

    #[test]
    fn slabs_are_unmapped_once_the_load_has_left_them() {
        let mut free = FreeBlocks::default();
        let mut burst = Vec::from_iter((0..10 * SLAB_BLOCKS_MIN).map(|_| free.take(FRAME_BYTES_MAX)));
        burst.sort_by_key(Block::start);
        let slabs = Vec::from_iter(burst.iter().flat_map(|block| &block.slab).map(Rc::downgrade));
        let mapped = || slabs.iter().filter(|slab| slab.strong_count() > 0).count() / SLAB_BLOCKS_MIN;
        let held = burst.pop().unwrap();
        burst.into_iter().for_each(|block| free.give_back(block));
        free.release_unused();
        assert_eq!(mapped(), 10, "the burst may return");

        for _ in 0..100 {
            let block = free.take(FRAME_BYTES_MAX);
            free.give_back(block);
        }
        free.release_unused();
        assert_eq!(mapped(), 2, "one for the light load, and one for the block that is held");

        free.release_unused();
        drop(free);
        assert_eq!(mapped(), 1);
        drop(held);
        assert_eq!(mapped(), 0);
    }
}

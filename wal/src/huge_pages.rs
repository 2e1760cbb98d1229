//! Memory in huge pages, for direct I/O.
//!
//! A disk transfers physically contiguous memory in one piece, and other memory page by page. On a virtual disk, that
//! can take over twice as long. An allocator promises no huge pages, so this memory is mapped directly. Where the system
//! has none, it falls back to ordinary pages.

use std::io;

use memmap2::MmapMut;

use crate::platform;

pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Zeroed memory that begins and ends at the boundary of a huge page. A page uses no memory until it is touched.
pub(crate) struct HugePages(MmapMut);

impl HugePages {
    pub(crate) fn map(pages: usize) -> io::Result<Self> {
        // The extra page leaves room to align the start.
        let memory = MmapMut::map_anon((pages + 1) * HUGE_PAGE_BYTES)?;
        platform::advise_huge_pages(&memory);
        Ok(Self(memory))
    }

    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(HUGE_PAGE_BYTES);
        let len = self.0.len() - HUGE_PAGE_BYTES;
        &mut self.0[start..start + len]
    }
}

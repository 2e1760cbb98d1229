//! The reactor's receive buffers: an io_uring provided buffer ring.
//!
//! Invariant: each buffer is either offered to the kernel, or held by one [`Filled`]; only a held one is read.

use std::alloc::Layout;
use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::types::BufRingEntry;
use io_uring::{IoUring, cqueue};

use crate::net::reactor::BUFFER_BYTES;

/// The buffer group id.
pub(super) const GROUP: u16 = 0;
/// Receive buffers: a power of two, enough for an embedder's clients. While all are in use, sockets use ordinary reads.
const BUFFERS: u16 = 256;

/// The memory shared with the kernel.
#[repr(C)]
struct Memory {
    offers: [BufRingEntry; BUFFERS as usize],
    buffers: [[u8; BUFFER_BYTES]; BUFFERS as usize],
}

impl Memory {
    /// The kernel requires a page-aligned buffer ring, and pages have 16 or 64 KiB on some CPUs.
    fn layout() -> Layout {
        Layout::new::<Self>().align_to(rustix::param::page_size()).expect("a page size is a power of two")
    }
}

/// A buffer with bytes that were not read yet.
pub(super) struct Filled {
    id: u16,
    unread: Range<usize>,
}

impl Filled {
    pub(super) fn len(&self) -> usize {
        self.unread.len()
    }
}

/// All buffers of one ring. Their memory is freed only by [`Buffers::unregister`].
pub(super) struct Buffers {
    memory: NonNull<Memory>,
    /// The buffer ring's tail: how many buffers were given to the kernel so far, wrapping.
    tail: u16,
    held: u16,
}

impl Buffers {
    pub(super) fn register(ring: &IoUring) -> io::Result<Self> {
        let layout = Memory::layout();
        // SAFETY: the layout is not empty, and zeros are a valid `Memory`.
        let memory = NonNull::new(unsafe { std::alloc::alloc_zeroed(layout) }).ok_or(io::ErrorKind::OutOfMemory)?;
        let mut buffers = Self { memory: memory.cast(), tail: 0, held: BUFFERS };
        for id in 0..BUFFERS {
            buffers.release(Filled { id, unread: 0..0 });
        }
        let address = memory.as_ptr().expose_provenance() as u64;
        // SAFETY: the offers are at the start of the memory, which stays until they are unregistered.
        match unsafe { ring.submitter().register_buf_ring_with_flags(address, BUFFERS, GROUP, 0) } {
            Ok(()) => Ok(buffers),
            Err(error) => {
                // SAFETY: it was allocated above, and the kernel has not taken it.
                unsafe { std::alloc::dealloc(memory.as_ptr(), layout) };
                Err(error)
            }
        }
    }

    /// Frees the memory, unless the kernel might still write to it.
    ///
    /// # Safety
    /// `ring` is the one that they were registered with, and it receives only while this thread has entered it.
    pub(super) unsafe fn unregister(self, ring: &IoUring) {
        if ring.submitter().unregister_buf_ring(GROUP).is_ok() {
            // SAFETY: `register` allocated it with this layout. No receive is in progress, and no later one can get a
            // buffer.
            unsafe { std::alloc::dealloc(self.memory.as_ptr().cast(), Memory::layout()) };
        }
    }

    pub(super) fn are_exhausted(&self) -> bool {
        self.held == BUFFERS
    }

    /// The buffer attached to a completion, if any.
    pub(super) fn take(&mut self, completion: &cqueue::Entry) -> Option<Filled> {
        let id = cqueue::buffer_select(completion.flags())?;
        let bytes = usize::try_from(completion.result()).unwrap_or(0);
        assert!(id < BUFFERS && bytes <= BUFFER_BYTES, "the kernel fills what it was offered");
        self.held += 1;
        Some(Filled { id, unread: 0..bytes })
    }

    /// Copies out as many bytes as fit, and returns their number.
    pub(super) fn read(&self, filled: &mut Filled, to: &mut [u8]) -> usize {
        // SAFETY: the memory lives as long as `self`, and the kernel leaves a held buffer alone.
        let buffer = unsafe { &(*self.memory.as_ptr()).buffers[usize::from(filled.id)] };
        let bytes = filled.len().min(to.len());
        to[..bytes].copy_from_slice(&buffer[filled.unread.start..][..bytes]);
        filled.unread.start += bytes;
        bytes
    }

    /// Returns a receive buffer to the kernel.
    pub(super) fn release(&mut self, filled: Filled) {
        let memory = self.memory.as_ptr();
        // SAFETY: the memory lives as long as `self`. There are as many offers as buffers, so the one at the tail is not in use.
        // The kernel reads offers only while this thread is in a system call, and only those before the tail.
        unsafe {
            let buffer = &raw mut (*memory).buffers[usize::from(filled.id)];
            let offer = &mut (*memory).offers[usize::from(self.tail % BUFFERS)];
            offer.set_addr(buffer.expose_provenance() as u64);
            offer.set_len(BUFFER_BYTES as u32);
            offer.set_bid(filled.id);
            self.tail = self.tail.wrapping_add(1);
            AtomicU16::from_ptr(BufRingEntry::tail(memory.cast()).cast_mut()).store(self.tail, Ordering::Release);
        }
        self.held -= 1;
    }
}

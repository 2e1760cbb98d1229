//! Synod's write-ahead log (WAL): one per shard, shared by all its groups.
//!
//! # Modules
//! Sans-IO:
//! - [`record`]: a 96-byte header and a body, identical on disk and on the wire;
//! - [`frame`]: the WAL frame, one write batch with the records of many groups;
//! - [`segment`]: the header page of a segment file;
//! - [`buf`]: page-aligned buffers and their pool;
//! - [`ops`]: disk operations and their completions;
//! - [`writer`]: adaptive group commit, segment rollover and recycling, poisoning;
//! - [`recover`](mod@recover): replays all segments, and distinguishes a torn tail from corruption;
//!   [`salvage`] reads on past the corruption;
//! - [`index`]: the location of each group's slots.
//!
//! Thin drivers behind the trait [`Disk`]: `UringDisk` (feature `uring`), [`disk::portable`], [`disk::blocking`].
//!
//! # One commit
//! ```text
//! Frame::push* ─▶ Writer::append ─▶ DiskOp::Write ─▶ Disk ─▶ DiskDone::Written ─▶ Writer::on_done ─▶ WalEvent::Durable
//! ```
//!
//! # Invariants
//! - Records are opaque numbers and bytes: the WAL knows nothing of Paxos.
//! - Frames are reported durable in order, and frame n is submitted only once frame n-2 is durable.
//! - No block that holds acknowledged data is overwritten; a segment is recycled only after the caller releases it.
//! - Nothing is written after the first failure. A segment with a successor gets no more frames.
//! - Recovery never guesses: unreadable acknowledged data is an error, not a shorter log.
//!
//! # Out of scope
//! Clocks, commit delay timers, threads outside the drivers, compaction, and in-place repair. The caller stores the
//! [`Extent`]; losing frames beyond it looks like a torn tail here (see `docs/internals/wal_format.md`).

// Unsafe code is allowed only to allocate memory, pass it to the kernel, and use the CPU's checksum instructions.
#![deny(unsafe_code)]

#[allow(unsafe_code)]
pub mod buf;
mod checksum;
pub mod disk;
pub mod frame;
mod huge_pages;
pub mod index;
pub mod marks;
pub mod ops;
mod padding;
mod platform;
pub mod record;
pub mod recover;
pub mod segment;
pub mod writer;

pub use buf::{AlignedBuf, BufPool};
pub use checksum::{crc32c_append, crc32c_append_array};
#[cfg(all(feature = "uring", target_os = "linux"))]
pub use disk::UringDisk;
pub use disk::{BlockingDisk, Disk, DiskConfig, FileSource, PortableDisk, SyncMode, flush_tail};
pub use frame::{
    FRAME_BYTES_MAX, FRAME_HEADER_BYTES, Frame, FrameError, FrameHeader, FrameMeta, RecordSpan, SharedFrame,
    check_frame,
};
pub use index::{Index, SlotLocation};
pub use ops::{DiskDone, DiskError, DiskOp, RecordPlace, WriteData};
pub use record::{
    RECORD_ALIGN, RECORD_BODY_BYTES_MAX, RECORD_HEADER_BYTES, RecordError, RecordHeader, Records, body_crc,
    record_bytes,
};
pub use recover::{
    Expect, Extent, RecoverError, Recovery, Salvaged, SegmentInfo, SegmentSource, Verdict, Visit, recover, salvage,
};
pub use segment::{End, SEGMENT_BYTES, SegmentError, SegmentHeader, segment_generation, segment_name, wal_tag};
pub use writer::{Appended, WalError, WalEvent, Writer, WriterConfig};

/// Everything on disk starts at a multiple of this many bytes, and is padded to one.
pub const PAGE_BYTES: usize = 4096;

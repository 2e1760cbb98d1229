//! The write-ahead log of Synod: one per shard, shared by all its groups.
//!
//! # Parts
//! Pure, bytes in and operations out:
//! - [`record`]: the record, 96 bytes of header and a body, the same on disk and on the wire;
//! - [`buf`]: page-aligned buffers and their pool;
//! - [`frame`]: the frame, one durable write with the records of many groups;
//! - [`segment`]: the header page of a segment file;
//! - [`ops`]: what is asked of a disk and what it answers;
//! - [`writer`]: adaptive group commit, rolling, recycling, poisoning;
//! - [`recover`](mod@recover): reads all segments back and tells a torn tail from damage;
//! - [`index`]: per group, where each slot lies.
//!
//! Thin drivers behind the trait [`Disk`]: `UringDisk` (feature `uring`), [`disk::portable`], [`disk::blocking`].
//!
//! # One commit
//! ```text
//! Frame::push* ─▶ Writer::append ─▶ DiskOp::Write ─▶ Disk ─▶ DiskDone::Written ─▶ Writer::on_done ─▶ WalEvent::Durable
//! ```
//!
//! # Invariants
//! - The log knows records as opaque numbers and bytes. It knows nothing of Paxos.
//! - Nothing is reported durable before it and everything before it are: frame n is submitted only when n-2 is durable.
//! - No block that holds acknowledged data is overwritten; a file is recycled only once its owner has released it.
//! - After the first failure nothing more is written. After a start a new segment is opened; old ones get no more
//!   frames.
//! - Recovery never guesses: acknowledged data that cannot be read is an error, not a shorter log.
//!
//! # Absent on purpose
//! No clock, no timer that delays a commit, no thread outside the drivers, no compaction, no repair in place.
//! If the last two frames are lost after they were acknowledged, that looks like a torn tail here; peers detect it (see
//! `docs/internals/wal_format.md`).

// Unsafe is allowed only where memory is allocated or handed to the kernel, and for the processor's checksums.
#![deny(unsafe_code)]

#[allow(unsafe_code)]
pub mod buf;
mod checksum;
mod codec;
pub mod disk;
pub mod frame;
pub mod index;
pub mod marks;
pub mod ops;
pub mod planted;
mod platform;
pub mod record;
pub mod recover;
pub mod segment;
pub mod writer;

pub use buf::{AlignedBuf, BufPool};
pub use checksum::crc32c_append;
#[cfg(all(feature = "uring", target_os = "linux"))]
pub use disk::UringDisk;
pub use disk::{BlockingDisk, Disk, DiskConfig, FileSource, PortableDisk, SyncMode, flush_tail};
pub use frame::{
    FRAME_BYTES_MAX, FRAME_HEADER_BYTES, Frame, FrameError, FrameHeader, FrameMeta, RecordSpan, SharedFrame,
    check_frame,
};
pub use index::{Index, Place};
pub use ops::{DiskDone, DiskError, DiskOp, RecordPlace, WriteData};
pub use record::{
    RECORD_ALIGN, RECORD_BODY_BYTES_MAX, RECORD_HEADER_BYTES, RecordError, RecordHeader, Records, body_crc,
    record_bytes,
};
pub use recover::{Expect, RecoverError, Recovery, SegmentInfo, SegmentSource, Verdict, Visit, recover};
pub use segment::{End, SEGMENT_BYTES, SegmentError, SegmentHeader, segment_generation, segment_name, wal_tag};
pub use writer::{Appended, WalError, WalEvent, Writer, WriterConfig};

/// Everything on disk starts at a multiple of this many bytes, and is padded to one.
pub const PAGE_BYTES: usize = 4096;

//! The interface for custom write-ahead log (WAL) storage.
//!
//! For each shard's WAL, a [`LogStore`] provides the segments that recovery reads, and a [`Disk`] that executes I/O
//! operations. The built-in store is [`DiskBackend`]: files in the data directory, accessed through the node's I/O
//! driver or blocking calls. Set a custom store in [`Options::log_store`](crate::Options::log_store); it may wrap the
//! built-in one.
//!
//! The store holds only the WALs. Node and peer metadata, and checkpoints, remain files in the data directory.
//!
//! # Contract
//! A node sends a vote once the store reports it as durable, so the safety of acknowledged entries depends on this
//! contract:
//!
//! - **Identity**: each WAL has a random 128-bit id, [`LogPlace::log`]. Data written under an id must be found under
//!   that id, and no other, in this and all later processes. A WAL that must no longer vote is abandoned together with
//!   its id, and the shard continues with a new one.
//! - **Segments**: a WAL is a set of fixed-size files, *segments*, numbered by *generation*. Unwritten ranges read as
//!   zeros, or as the old content of a recycled segment.
//! - [`DiskOp::Write`]: once it completes with `Ok`, its bytes survive the failure that [`LogPlace::sync`] names: a
//!   power failure ([`SyncMode::Durable`]) or a process crash ([`SyncMode::Os`]). Until then each of its pages may be
//!   old, new or, if it was being written, torn. Two writes may be in flight, and may execute in any order; no page
//!   filled by a completed write may change.
//! - [`DiskOp::Prepare`] preallocates a segment: once it completes with `Ok`, the segment survives a power failure at
//!   its full size. With `recycle` it atomically replaces another segment: after a crash, exactly one of the two
//!   exists. A segment that was prepared but never written may or may not exist after a crash.
//! - [`DiskOp::Discard`] has no completion. Until it is durable, the segment may reappear after a crash, but only
//!   together with all segments discarded or recycled after it: segments are removed oldest first, and a gap counts as
//!   corruption.
//! - [`DiskOp::Read`] completes with one result per requested record: the whole, verified record
//!   ([`RecordPlace::check`]) or an error. Only records of completed writes are requested.
//! - **Ordering**: `Prepare`, `Discard` and `Read` execute in submission order. A `Write` only targets a segment whose
//!   `Prepare` has completed, or that recovery found.
//! - **Every operation except `Discard` completes exactly once**, through [`Disk::poll`] or [`Disk::wait`].
//! - **A write error** means that the write's outcome is unknown. The store must never retry the write and then report
//!   `Ok`: after a failed sync, the operating system drops the unwritten data. The shard never writes again, and the
//!   node stops with a fatal error ([`Options::on_fatal`](crate::Options::on_fatal)); recovery determines whether the
//!   write persisted. The same applies to a failed `Prepare`, unless the disk is full
//!   ([`StorageFull`](std::io::ErrorKind::StorageFull), [`QuotaExceeded`](std::io::ErrorKind::QuotaExceeded)): the node
//!   then waits and retries the `Prepare`.
//! - **A read error** (EIO) is logged, and the record is repaired from a peer; votes are unaffected. During recovery, a
//!   single unreadable page counts as damage. Any other error prevents the node from starting, and nothing is modified.
//! - [`Disk::event_fd`] is a [`Signal`], or on Linux any *blocking* eventfd. It is signaled whenever an operation
//!   completes after [`Disk::submit`] has returned; completions inside `submit` need not signal it. It must stay the
//!   same, and open, for the disk's lifetime.
//! - **Threads**: several shards may call [`LogStore`] concurrently. A `Disk` stays on its shard's thread and must not
//!   block it. It is dropped only when nothing is in flight, unless the shard has panicked.
//!
//! A crash may lose any incomplete operation, but no completed one. If a previously opened WAL is found empty, the node
//! refuses to start, because its votes are lost.
//!
//! The node validates a store's output as far as possible: generations, sizes, record checksums, and that every
//! completion matches an operation. Contract violations and corrupted data are reported as errors.

mod checked;
#[cfg(any(test, feature = "simulation"))]
#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub, reason = "other packages' tests use it"))]
pub(crate) mod failing;

use std::io;
use std::path::PathBuf;

use synod_wal::disk::{BlockingDisk, DiskConfig, FileSource, PortableDisk, flush_tail};

pub use synod_wal::PAGE_BYTES;
pub use synod_wal::disk::{Disk, Signal, SyncMode};
pub use synod_wal::ops::{DiskDone, DiskError, DiskOp, RecordPlace, WriteData};
pub use synod_wal::recover::SegmentSource;

pub(crate) use checked::CheckedStore;

use crate::config::{DiskBackend, Durability, IoDriver, LoneWrite};
use crate::platform::uring;

/// A WAL's identity, location and storage settings.
#[doc(alias = "WalLocation")]
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogPlace {
    /// The WAL's id: random, and never reused.
    pub log: u128,
    /// The shard that owns the WAL.
    pub shard: usize,
    /// Where the built-in store keeps this WAL. The directory exists when [`LogStore::open`] is called, and is
    /// exclusive to this process.
    pub directory: PathBuf,
    /// The size of new segments, in bytes. Existing ones may have other sizes.
    pub segment_bytes: u64,
    /// When a write counts as durable.
    pub sync: SyncMode,
    /// How to write a small WAL frame when the shard has no other work.
    pub lone_write: LoneWrite,
    /// The node's I/O driver.
    pub io: IoDriver,
}

impl LogPlace {
    fn config(&self) -> DiskConfig {
        DiskConfig { directory: self.directory.clone(), segment_bytes: self.segment_bytes, sync: self.sync }
    }
}

impl From<Durability> for SyncMode {
    fn from(sync: Durability) -> Self {
        match sync {
            Durability::Durable => Self::Durable,
            Durability::Os => Self::Os,
        }
    }
}

/// A storage backend for WALs. The [module documentation](self) has its contract.
#[doc(alias = "WalStorage")]
pub trait LogStore: Send + std::marker::Sync {
    /// Returns a WAL's segments for recovery; none if the WAL does not exist. No writes happen meanwhile. May be called
    /// several times, even without an `open` in between.
    ///
    /// # Errors
    /// If the segments cannot be listed. The node then does not start.
    fn segments(&self, place: &LogPlace) -> io::Result<Box<dyn SegmentSource>>;

    /// Opens a WAL for writing, on its shard's thread, once per start. `tail` is the newest segment that recovery found
    /// in use. Before returning, the store must make that segment and all earlier ones as durable as a completed write,
    /// because recovery may have read data that never reached the disk.
    ///
    /// # Errors
    /// If the WAL is not writable. The node then does not start.
    fn open(&self, place: &LogPlace, tail: Option<u64>) -> Result<Box<dyn Disk>, DiskError>;

    /// Reports that a WAL's space may be reclaimed: its records were copied to other WALs, or it was never completed. A
    /// crash may prevent this call. It is not made for corrupted WALs, which are kept for salvaging entries.
    fn forget(&self, place: &LogPlace) {
        let _ = place;
    }
}

/// The built-in, file-based store. An unused WAL is deleted together with its directory.
impl LogStore for DiskBackend {
    fn segments(&self, place: &LogPlace) -> io::Result<Box<dyn SegmentSource>> {
        Ok(Box::new(FileSource::new(&place.directory)))
    }

    fn open(&self, place: &LogPlace, tail: Option<u64>) -> Result<Box<dyn Disk>, DiskError> {
        if let Some(tail) = tail {
            flush_tail(&place.directory, tail)?;
        }
        let blocks_alone = (place.lone_write != LoneWrite::Auto).then_some(place.lone_write == LoneWrite::Blocking);
        Ok(match self {
            Self::Uring if place.io == IoDriver::Uring => uring::open_disk(place.config(), blocks_alone)?,
            Self::Uring => Box::new(PortableDisk::new(place.config())?.blocking_alone(blocks_alone)),
            Self::Blocking => Box::new(BlockingDisk::new(place.config())?),
        })
    }
}

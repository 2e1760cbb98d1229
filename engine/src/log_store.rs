//! Where a node keeps its logs: the interface for bringing your own storage.
//!
//! For each shard's log, a node asks its [`LogStore`] for two things: the log's segments, which recovery reads, and a
//! [`Disk`] that carries out the log's operations. The system's own store is [`DiskBackend`]: files in the node's directory,
//! accessed through the node's driver or blocking calls. Pass another one as [`Options::log_store`](crate::Options::log_store); it may
//! wrap the system's.
//!
//! The store holds only the logs. What the node stores about itself and its peers, and the checkpoints of its state machines,
//! remain files in its directory.
//!
//! # Contract
//! A vote leaves this node once the log has said that it is durable, so acknowledged entries are only as safe as this
//! contract is kept:
//!
//! - **A log has a name**: [`LogPlace::log`], 128 bits that are drawn once. Whatever was written under a name is found again
//!   under that name, in this process and all later ones, and under no other name. A log that must not be voted with again is
//!   abandoned together with its name, and the shard continues with a new one.
//! - **Segments**: a log is a set of files, *segments*, numbered by *generations*. Each has a fixed size. Where nothing was
//!   written, it reads as zeros, or as the old content of the file that was recycled into it.
//! - [`DiskOp::Write`]: once it is answered with `Ok`, its bytes survive whatever [`LogPlace::sync`] names: a power cut
//!   ([`SyncMode::Durable`]), or the end of the process ([`SyncMode::Os`]). Until then each of its pages may be old or new,
//!   or, if it was being written, damaged. Two writes may be in flight, and may be carried out in any order; no page filled
//!   by an answered write may change.
//! - [`DiskOp::Prepare`]: once it is answered with `Ok`, the segment survives a power cut, in its full size. With `recycle`
//!   it replaces another segment, which is then gone: after a crash exactly one of the two exists, never both and never
//!   neither. A segment that was prepared before a crash, but never written to, may or may not exist.
//! - [`DiskOp::Discard`] has no answer. Until it is durable, the segment may come back after a crash, but only together with
//!   all that were discarded or recycled after it: segments leave the log in order, oldest first, and a gap counts as damage.
//! - [`DiskOp::Read`] is answered with as many records as were asked for, each complete and checked ([`RecordPlace::check`]),
//!   or an error. Only records from answered writes are asked for.
//! - **Order**: `Prepare`, `Discard` and `Read` are carried out in the order in which they are submitted. A `Write` only goes
//!   into a segment whose `Prepare` was answered, or which recovery found.
//! - **Each operation but `Discard` is answered exactly once**, by [`Disk::poll`] or [`Disk::wait`].
//! - **A write error** means that the outcome of the write is unknown. The store must never retry the write and then report
//!   `Ok`: after a failed sync the system forgets what it could not write. The shard never writes again, and the node stops
//!   loudly ([`Options::on_fatal`](crate::Options::on_fatal)); recovery finds out whether the write is there. The same holds
//!   for a failed `Prepare`, except when the disk is full ([`StorageFull`](std::io::ErrorKind::StorageFull),
//!   [`QuotaExceeded`](std::io::ErrorKind::QuotaExceeded)): then the node waits, and submits the `Prepare` again.
//! - **A read error** (an EIO) is logged, and the reader or peer gets nothing; votes are not affected. During recovery it
//!   keeps the node from starting, and nothing is changed.
//! - [`Disk::event_fd`] is a [`Signal`], or on Linux any *blocking* eventfd. It is raised whenever an operation completes after
//!   [`Disk::submit`] has returned. Operations that complete within `submit` need not raise it. It remains the same, and
//!   open, for as long as the disk lives.
//! - **Threads**: [`LogStore`] may be called from several shards at once. A `Disk` stays on its shard's thread and must not
//!   block it: all the shard's other work would wait. It is dropped only when nothing is in flight, unless the shard has
//!   panicked.
//!
//! A crash may take everything that was not answered, and nothing that was. If a store is found empty under a name that was
//! opened before, the node does not start, since its votes are lost.
//!
//! What a store says is checked as far as possible: numbers, sizes, records' checksums, and that every answer belongs to an
//! operation. A store that breaks the contract gets an error that says so, and so does one that returns other bytes than were
//! written.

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

use crate::config::{DiskBackend, IoDriver, LoneWrite, Sync};
use crate::platform::uring;

/// Which log, and how to store it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogPlace {
    /// The log's name: drawn once, and never used for another log.
    pub log: u128,
    /// The shard.
    pub shard: usize,
    /// Where the system's store keeps this log. The directory exists when [`LogStore::open`] is called, and belongs to this
    /// process alone.
    pub directory: PathBuf,
    /// The size of new segments, in bytes. Existing ones may have other sizes.
    pub segment_bytes: u64,
    /// When a write counts as done.
    pub sync: SyncMode,
    /// How to carry out a write that nothing else waits beside.
    pub lone_write: LoneWrite,
    /// The node's driver.
    pub io: IoDriver,
}

impl LogPlace {
    fn config(&self) -> DiskConfig {
        DiskConfig { directory: self.directory.clone(), segment_bytes: self.segment_bytes, sync: self.sync }
    }
}

impl From<Sync> for SyncMode {
    fn from(sync: Sync) -> Self {
        match sync {
            Sync::Durable => Self::Durable,
            Sync::Os => Self::Os,
        }
    }
}

/// Where logs are stored. The [module](self) describes its contract.
pub trait LogStore: Send + std::marker::Sync {
    /// The segments of a log, for recovery; none if nothing exists under its name. Nothing is written meanwhile. This may be
    /// called several times, even without an `open` in between.
    ///
    /// # Errors
    /// When they cannot be listed: the node does not start.
    fn segments(&self, place: &LogPlace) -> io::Result<Box<dyn SegmentSource>>;

    /// Opens a log for writing, on its shard's thread, once per start. `tail` is the newest segment that recovery found in
    /// use. Before this returns, everything in that segment and the earlier ones must be as durable as an answered write,
    /// because what recovery has read may never have reached the disk.
    ///
    /// # Errors
    /// When the log cannot be written to: the node does not start.
    fn open(&self, place: &LogPlace, tail: Option<u64>) -> Result<Box<dyn Disk>, DiskError>;

    /// A log is no longer used: its records were copied into others, or it was never finished. Its space may be reclaimed. A
    /// crash may prevent this call. It is not made for damaged logs, which are kept for whoever looks for lost entries.
    fn forget(&self, place: &LogPlace) {
        let _ = place;
    }
}

/// The system's files. An unused log is deleted together with its directory.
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

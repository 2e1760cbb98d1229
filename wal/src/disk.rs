//! The disk interface: operations in, completions out, and one event fd to wait on. The drivers are io_uring
//! (`UringDisk`), a writer thread ([`portable`]) and blocking calls ([`blocking`]); the simulator has its own.
//!
//! Invariants: a driver belongs to one thread, holds a write's data until its completion, and never reports a write as
//! durable before it is.

use std::{os::fd::BorrowedFd, path::PathBuf};

use crate::ops::{DiskDone, DiskOp};

pub mod blocking;
pub mod files;
mod helper;
mod in_place;
pub mod portable;
pub mod private;
mod runs;
mod signal;
mod smooth;
#[cfg(all(feature = "uring", target_os = "linux"))]
mod sync_probe;
#[cfg(all(feature = "uring", target_os = "linux"))]
mod uring;
mod writing;
mod zeros;

pub use blocking::BlockingDisk;
pub use files::{FileSource, flush_tail, free_tails, is_in_memory};
pub use helper::yield_to_shards;
pub use in_place::{create_overwritable, restore_blocks};
pub use portable::PortableDisk;
pub use signal::Signal;
pub use smooth::{PIECE_BYTES, write_received, write_smoothly};
#[cfg(all(feature = "uring", target_os = "linux"))]
pub use uring::UringDisk;

/// A driver that executes the WAL's disk operations.
pub trait Disk {
    /// Starts an operation. It may complete immediately, so poll before sleeping: the event fd signals only later
    /// completions.
    fn submit(&mut self, op: DiskOp);

    /// Appends the available completions to `done`, without blocking. Spurious calls are harmless.
    fn poll(&mut self, done: &mut Vec<DiskDone>);

    /// Becomes readable (8 bytes) when [`poll`](Self::poll) may return a completion. The waiter reads it, then polls.
    /// It is a [`Signal`], or on Linux any blocking eventfd.
    fn event_fd(&self) -> BorrowedFd<'_>;

    /// Blocks until a completion is available, then appends all available ones. Returns immediately if nothing is in
    /// flight.
    fn wait(&mut self, done: &mut Vec<DiskDone>);

    /// Operations submitted whose completion has not been returned yet; `Discard` has none and is not counted.
    fn in_flight(&self) -> usize;

    /// Describes how the driver now executes a write while nothing else is in flight (`alone` in [`DiskOp::Write`]).
    fn lone_write(&self) -> &'static str {
        "as every other"
    }
}

/// Whether a write completes when it is durable, or when the operating system has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMode {
    /// After fdatasync: survives a power failure.
    Durable,
    /// No sync: survives only a process crash. After a power failure, recovery may reject the WAL as damaged. For
    /// benchmarks and throwaway clusters.
    Os,
}

/// A disk driver's configuration.
#[derive(Debug, Clone)]
pub struct DiskConfig {
    /// The directory of one shard's segments. It must exist, and the caller must hold its lock.
    pub directory: PathBuf,
    /// Size of a segment file, in bytes.
    pub segment_bytes: u64,
    /// Whether a write waits for fdatasync before it completes.
    pub sync: SyncMode,
}

/// [`Disk::wait`] for a disk that raises `signal`.
fn wait_on(signal: Signal, disk: &mut impl Disk, done: &mut Vec<DiskDone>) {
    let before = done.len();
    while 0 < disk.in_flight() {
        disk.poll(done);
        if before < done.len() {
            return;
        }
        signal.wait();
    }
}

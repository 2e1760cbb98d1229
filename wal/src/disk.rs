//! The seam to a disk: operations in, completions out, one event fd to sleep on. Behind it are io_uring
//! (`UringDisk`), a writer thread ([`portable`]), plain blocking calls ([`blocking`]), and a simulated disk elsewhere.
//!
//! Invariants: a driver belongs to one thread; it holds the data of a write until the write's completion; it never
//! reports a write as durable that is not.

use std::{os::fd::BorrowedFd, path::PathBuf};

use crate::ops::{DiskDone, DiskOp};

pub mod blocking;
pub mod files;
mod helper;
pub mod portable;
mod signal;
mod smooth;
#[cfg(all(feature = "uring", target_os = "linux"))]
mod uring;
mod writing;

pub use blocking::BlockingDisk;
pub use files::{FileSource, flush_tail, is_in_memory};
pub use helper::yield_to_shards;
pub use portable::PortableDisk;
pub use signal::Signal;
pub use smooth::{PIECE_BYTES, write_smoothly};
#[cfg(all(feature = "uring", target_os = "linux"))]
pub use uring::UringDisk;

/// A disk that carries out the log's operations.
pub trait Disk {
    /// Starts an operation. It may complete at once, so whoever submits polls before it sleeps: the event fd only
    /// signals what completes later.
    fn submit(&mut self, op: DiskOp);

    /// Adds what has completed to `done`, without waiting. Spurious calls are harmless.
    fn poll(&mut self, done: &mut Vec<DiskDone>);

    /// Becomes readable (8 bytes) when [`poll`](Self::poll) may return something. Whoever sleeps on it reads it, then
    /// polls. It is a [`Signal`], or on Linux any blocking eventfd.
    fn event_fd(&self) -> BorrowedFd<'_>;

    /// Waits until there is at least one completion, and adds all there are; returns at once if nothing is in flight.
    fn wait(&mut self, done: &mut Vec<DiskDone>);

    /// Operations submitted whose completion has not been returned yet; `Discard` has none and is not counted.
    fn in_flight(&self) -> usize;

    /// How a write that nothing else waits beside reaches the disk just now, in a few words for people.
    fn lone_write(&self) -> &'static str {
        "as every other"
    }
}

/// Whether a write counts as done when it is durable, or when the operating system has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMode {
    /// After fdatasync: survives a power cut.
    Durable,
    /// Without any sync: survives a crash of the process only; after a power cut recovery may refuse the log as
    /// damaged. For measurements and throwaway clusters.
    Os,
}

/// What a disk driver must know.
#[derive(Debug, Clone)]
pub struct DiskConfig {
    /// The directory of one shard's segments; it must exist, and its owner must hold its lock.
    pub directory: PathBuf,
    /// Size of a segment file, in bytes.
    pub segment_bytes: u64,
    /// When a write counts as done.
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

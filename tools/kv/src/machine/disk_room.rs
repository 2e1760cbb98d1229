//! Limits the keys by the disk that takes their checkpoints.
//!
//! Only a checkpoint lets the log be trimmed. Once none fits, the log fills the disk, and even deletions are rejected.

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct DiskRoom {
    dir: PathBuf,
    /// The size of the keys at which the next checkpoint might not fit.
    bytes_max: AtomicUsize,
    measured: Mutex<Option<Instant>>,
}

impl DiskRoom {
    pub(super) fn new(dir: PathBuf) -> Self {
        let room = Self { dir, bytes_max: usize::MAX.into(), measured: Mutex::default() };
        room.measure(0);
        room
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Updates the limit, unless it is recent. The keys take `used` bytes now.
    pub(super) fn measure(&self, used: usize) {
        let Ok(mut measured) = self.measured.try_lock() else { return };
        if measured.is_some_and(|at| at.elapsed() < MEASURE_INTERVAL) {
            return;
        }
        *measured = Some(Instant::now());
        if let Ok(disk) = rustix::fs::statvfs(&self.dir) {
            let free = usize::try_from(disk.f_bavail.saturating_mul(disk.f_frsize)).unwrap_or(usize::MAX);
            self.bytes_max.store(limit(used, free), Ordering::Relaxed);
        }
    }
}

/// A checkpoint must fit with a quarter to spare. Until the next measurement, each new byte also takes a byte of the
/// log.
fn limit(used: usize, free: usize) -> usize {
    free.saturating_add(used) / 9 * 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_may_grow_while_their_checkpoint_fits() {
        assert_eq!([limit(0, 900), limit(400, 500), limit(400, 50)], [400, 400, 200]);
    }
}

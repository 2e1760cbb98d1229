//! Decides by the load whether a new segment is filled with zeros.
//!
//! The first write to a reserved block changes metadata, so its sync also commits the file system's journal. Zeros
//! spare every frame that commit, but write each byte twice. They pay for small frames, which need a low latency and
//! leave the disk idle. Large frames mean that the disk's bandwidth is the limit, and on a slow disk smaller ones do.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// From this average frame size on, new segments get no zeros.
const LARGE_FRAME_BYTES: usize = 128 << 10;
/// Likewise, if the disk takes this long for as many zeros as a frame has bytes. A journal commit takes less.
const SLOW_FRAME: Duration = Duration::from_millis(5);
/// A shorter time says little about the disk's rate.
const SAMPLE_MIN: Duration = Duration::from_millis(200);
/// The newest frame has a weight of one over this in the average, so a single large entry changes nothing.
const AVERAGE_OVER: usize = 64;

/// The average size of recent frames. The shard's thread writes it, and the file thread reads it.
#[derive(Debug, Clone, Default)]
pub(super) struct FrameSizes(Arc<AtomicUsize>);

impl FrameSizes {
    pub(super) fn record(&self, bytes: usize) {
        self.0.store((self.0.load(Relaxed) * (AVERAGE_OVER - 1) + bytes) / AVERAGE_OVER, Relaxed);
    }

    /// Whether to go on with a segment whose first `zeros` bytes `took` this long.
    pub(super) fn need_zeros(&self, zeros: u64, took: Duration) -> bool {
        let frame_bytes = self.0.load(Relaxed);
        let is_slow =
            took >= SAMPLE_MIN && took.as_micros() * frame_bytes as u128 > SLOW_FRAME.as_micros() * u128::from(zeros);
        frame_bytes < LARGE_FRAME_BYTES && !is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_load_of_large_frames_goes_without_zeros() {
        let sizes = FrameSizes::default();
        for (frames, bytes, need_zeros) in [(0, 0, true), (2, 1 << 20, true), (32, 512 << 10, false), (100, 4096, true)]
        {
            (0..frames).for_each(|_| sizes.record(bytes));
            assert_eq!(sizes.need_zeros(0, Duration::ZERO), need_zeros, "{frames} x {bytes}");
        }
    }

    #[test]
    fn a_slow_disk_gets_zeros_only_for_the_smallest_frames() {
        for (bytes, per_second, need_zeros) in
            [(64 << 10, 125_000_000, true), (64 << 10, 3_000_000, false), (4096, 3_000_000, true)]
        {
            let sizes = FrameSizes::default();
            (0..200).for_each(|_| sizes.record(bytes));
            assert_eq!(sizes.need_zeros(per_second, Duration::from_secs(1)), need_zeros, "{bytes} at {per_second} B/s");
        }
    }
}

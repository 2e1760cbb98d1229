//! Decides by the load whether a new segment is filled with zeros.
//!
//! The first write to a reserved block changes metadata, so its sync also commits the file system's journal. Zeros
//! spare every frame that commit, but write each byte twice. They pay for small frames, which need a low latency and
//! leave the disk idle. Large frames mean that the disk's bandwidth is the limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// From this average frame size on, new segments get no zeros.
const LARGE_FRAME_BYTES: usize = 128 << 10;
/// The newest frame has a weight of one over this in the average, so a single large entry changes nothing.
const AVERAGE_OVER: usize = 64;

/// The average size of recent frames. The shard's thread writes it, and the file thread reads it.
#[derive(Debug, Clone, Default)]
pub(super) struct FrameSizes(Arc<AtomicUsize>);

impl FrameSizes {
    pub(super) fn record(&self, bytes: usize) {
        self.0.store((self.0.load(Relaxed) * (AVERAGE_OVER - 1) + bytes) / AVERAGE_OVER, Relaxed);
    }

    pub(super) fn need_zeros(&self) -> bool {
        self.0.load(Relaxed) < LARGE_FRAME_BYTES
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
            assert_eq!(sizes.need_zeros(), need_zeros, "{frames} x {bytes}");
        }
    }
}

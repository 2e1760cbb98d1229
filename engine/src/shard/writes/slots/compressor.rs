//! Decides which of a leader's batches are [compressed](crate::state::compression).

use std::rc::Rc;

use crate::api::batch::Entries;
use crate::state::compression::compress;

/// A smaller batch has too few repetitions.
const BYTES_MIN: usize = 256;
/// A batch must shrink by one over this, since every replica pays for decompressing it.
const SAVING_DIVISOR: usize = 8;
/// The most batches that a group skips after one that did not shrink.
const SKIPS_MAX: u8 = 63;

/// Keeps a group with incompressible entries from paying for an attempt on every batch.
#[derive(Default)]
pub(crate) struct Backoff {
    skips: u8,
    skips_after_failure: u8,
}

#[derive(Default)]
pub(crate) struct Compressor {
    /// Shared with a batch only until that is copied into its WAL frame.
    buffer: Rc<Vec<u8>>,
}

impl Compressor {
    /// A buffer that starts with the compressed body, and the body's length; `None` to store the batch plain.
    pub(super) fn compress(&mut self, entries: &Entries, backoff: &mut Backoff) -> Option<(Rc<Vec<u8>>, usize)> {
        let plain = entries.body_bytes();
        if plain < BYTES_MIN {
            return None;
        }
        if backoff.skips > 0 {
            backoff.skips -= 1;
            return None;
        }
        let bytes = compress(entries, Rc::make_mut(&mut self.buffer));
        if bytes > plain - plain / SAVING_DIVISOR {
            let skips = backoff.skips_after_failure;
            *backoff = Backoff { skips, skips_after_failure: (2 * skips + 1).min(SKIPS_MAX) };
            return None;
        }
        *backoff = Backoff::default();
        Some((Rc::clone(&self.buffer), bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompressible_batches_are_seldom_tried_and_compression_resumes_after_them() {
        let [noise, rows] = [Vec::from_iter(0..=255), vec![7; 256]].map(|entry| Entries::one(&entry).unwrap());
        let (mut compressor, mut backoff, mut attempts) = (Compressor::default(), Backoff::default(), 0);
        for _ in 0..1000 {
            attempts += u32::from(backoff.skips == 0);
            assert!(compressor.compress(&noise, &mut backoff).is_none());
        }
        assert!(attempts < 25, "{attempts}");
        let plain = (0..1000).filter(|_| compressor.compress(&rows, &mut backoff).is_none()).count();
        assert!(plain <= SKIPS_MAX.into());
    }
}

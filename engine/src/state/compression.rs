//! The encoding of a compressed batch: `[count | 1 << 31: u32][end u32 x count][LZ4 block of the entries' bytes]`.
//!
//! The offsets are those of the [plain batch](crate::api::batch), so a replica checks a batch's sizes without
//! decompressing it. Checksums cover the compressed bytes. Release 0.1.0 rejects the count as too high.
//!
//! The readers here take a body as it is stored, and skip its [block of request ids](super::requests::block).
//!
//! Invariant: no body decompresses to more than a slot can hold.

use std::borrow::Cow;

use crate::api::batch::{Batch, Entries, MalformedBatch};
use crate::api::limits::{BATCH_ENTRIES_MAX, ENTRY_BYTES_MAX};
use crate::state::requests::block::{self, without_block};

/// The flag in the count's last byte.
const COMPRESSED: u8 = 1 << 7;
/// The plain body of a batch with the largest entry.
const PLAIN_BYTES_MAX: usize = 8 + ENTRY_BYTES_MAX;

pub(crate) fn is_compressed(stored: &[u8]) -> bool {
    without_block(stored).get(3).is_some_and(|byte| byte & COMPRESSED != 0)
}

/// Writes the compressed body to the start of `buffer`, which only grows, and returns its length.
pub(crate) fn compress(entries: &Entries, buffer: &mut Vec<u8>) -> usize {
    entries.with_parts(|parts| {
        let offsets = parts[0];
        let bytes = parts[1];
        buffer.resize(buffer.len().max(offsets.len() + lz4_flex::block::get_maximum_output_size(bytes.len())), 0);
        let (head, block) = buffer.split_at_mut(offsets.len());
        head.copy_from_slice(offsets);
        head[3] |= COMPRESSED;
        head.len() + lz4_flex::block::compress_into(bytes, block).expect("the buffer has the largest size of a block")
    })
}

/// The sizes of a compressed body, in bytes.
struct Lengths {
    /// The count and the offsets, which are not compressed.
    head: usize,
    /// The whole plain body.
    plain: usize,
}

/// Validates a compressed body's count and offsets.
fn lengths(body: &[u8]) -> Result<Lengths, MalformedBatch> {
    let (words, _) = body.as_chunks::<4>();
    let (count, words) = words.split_first().ok_or(MalformedBatch)?;
    let count = (u32::from_le_bytes(*count) & u32::MAX >> 1) as usize;
    if count > BATCH_ENTRIES_MAX {
        return Err(MalformedBatch);
    }
    let ends = words.get(..count).ok_or(MalformedBatch)?;
    let last_end = u32::from_le_bytes(*ends.last().ok_or(MalformedBatch)?);
    let head = 4 + 4 * count;
    let plain = head.saturating_add(last_end as usize);
    // This limit bounds the buffer that decompression allocates.
    let is_valid = plain <= PLAIN_BYTES_MAX && ends.is_sorted_by_key(|end| u32::from_le_bytes(*end));
    if is_valid { Ok(Lengths { head, plain }) } else { Err(MalformedBatch) }
}

/// The number of entries in a stored body. Validates everything but the LZ4 block.
#[inline(always)]
pub(crate) fn count_entries(stored: &[u8]) -> Result<usize, MalformedBatch> {
    let body = without_block(stored);
    let count = if is_compressed(stored) { lengths(body)?.head / 4 - 1 } else { Batch::decode(body)?.len() };
    if block::fits(stored, count) { Ok(count) } else { Err(MalformedBatch) }
}

/// The length of [`plain`], without decompressing.
pub(crate) fn plain_bytes(stored: &[u8]) -> usize {
    let body = without_block(stored);
    if is_compressed(stored) { lengths(body).map_or(0, |lengths| lengths.plain) } else { body.len() }
}

/// The plain body of a batch, decompressed if necessary.
pub(crate) fn plain(stored: &[u8]) -> Result<Cow<'_, [u8]>, MalformedBatch> {
    let body = without_block(stored);
    if !is_compressed(stored) {
        return Ok(Cow::Borrowed(body));
    }
    let Lengths { head, plain: bytes } = lengths(body)?;
    let mut plain = vec![0; bytes];
    plain[..head].copy_from_slice(&body[..head]);
    plain[3] &= !COMPRESSED;
    match lz4_flex::block::decompress_into(&body[head..], &mut plain[head..]) {
        Ok(written) if head + written == bytes => Ok(Cow::Owned(plain)),
        _ => Err(MalformedBatch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Format 1: 40 times `a`, an empty entry, and `bcdefg`.
    const GOLDEN: &[u8] = include_bytes!("../../tests/golden/compressed-batch-1.bin");

    fn entries_of(body: &[u8]) -> Result<Vec<Vec<u8>>, MalformedBatch> {
        let plain = plain(body)?;
        let batch = Batch::decode(&plain)?;
        assert_eq!((count_entries(body), plain_bytes(body)), (Ok(batch.len()), plain.len()));
        Ok(batch.iter().map(Vec::from).collect())
    }

    #[test]
    fn the_first_format_stays_readable_and_is_no_plain_batch() {
        assert_eq!(entries_of(GOLDEN).unwrap(), [&[b'a'; 40][..], b"", b"bcdefg"]);
        assert!(Batch::decode(GOLDEN).is_err());
    }

    #[test]
    fn the_largest_and_the_emptiest_batches_come_back() {
        let buffer = &mut Vec::new();
        for all in [vec![vec![7; ENTRY_BYTES_MAX]], vec![Vec::new(); BATCH_ENTRIES_MAX], vec![vec![1, 2], vec![3]]] {
            let mut entries = Entries::new();
            all.iter().for_each(|entry| entries.push(entry).unwrap());
            let bytes = compress(&entries, buffer);
            assert_eq!(entries_of(&buffer[..bytes]).unwrap(), all);
        }
    }

    #[test]
    fn damage_gives_an_error_or_a_batch_within_the_limit() {
        for (at, byte) in (0..GOLDEN.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let damaged = [&GOLDEN[..at], &[byte], &GOLDEN[at + 1..]].concat();
            assert!(plain_bytes(&damaged) <= PLAIN_BYTES_MAX);
            assert!(entries_of(&damaged).map_or(true, |entries| entries.concat().len() <= 46));
            assert!(entries_of(&GOLDEN[..at]).is_err());
        }
        let huge = [&GOLDEN[..12], &[0xff; 4], &GOLDEN[16..]].concat();
        assert_eq!(count_entries(&huge), Err(MalformedBatch));
    }
}

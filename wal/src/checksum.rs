//! CRC32C, by the fastest of three methods for the input's length. For short inputs, the `crc32c` crate makes one
//! function call per eight bytes.

use crc_fast::{CrcAlgorithm, Digest};

/// From this length on, vector instructions make up for their setup.
const VECTORS_BYTES_MIN: usize = 8 << 10;

pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// Extends the checksum `crc` with `bytes`.
#[inline]
#[allow(unsafe_code)]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    // From 768 bytes on, the `crc32c` crate is faster: it checksums three blocks in parallel.
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < 768 && is_x86_feature_detected!("sse4.2") {
        // SAFETY: the CPU supports SSE4.2.
        return unsafe { append_short(crc, bytes) };
    }
    if bytes.len() < VECTORS_BYTES_MIN { crc32c::crc32c_append(crc, bytes) } else { append_long(crc, bytes) }
}

/// Like [`crc32c_append`], without a loop.
#[inline]
#[allow(unsafe_code)]
pub fn crc32c_append_array<const N: usize>(crc: u32, bytes: &[u8; N]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") {
        // SAFETY: the CPU supports SSE4.2.
        return unsafe { append_short(crc, bytes) };
    }
    crc32c_append(crc, bytes)
}

#[inline(never)]
fn append_long(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn append_short(crc: u32, bytes: impl AsRef<[u8]>) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};

    let add =
        |crc, words: &[[u8; 8]]| words.iter().fold(crc, |crc, word| _mm_crc32_u64(crc, u64::from_le_bytes(*word)));
    let (words, rest) = bytes.as_ref().as_chunks();
    let (lines, words) = words.as_chunks::<8>();
    let crc = add(lines.iter().fold(u64::from(!crc), |crc, line| add(crc, line)), words);
    let (half, rest) = rest.as_chunks();
    let crc = half.first().map_or(crc as u32, |half| _mm_crc32_u32(crc as u32, u32::from_le_bytes(*half)));
    !rest.iter().fold(crc, |crc, byte| _mm_crc32_u8(crc, *byte))
}

#[cfg(test)]
mod tests {
    #[test]
    fn it_agrees_with_the_library_at_any_length_and_alignment() {
        let bytes: Vec<u8> = (0..9000_u32).map(|at| (at * at / 7) as u8).collect();
        for (from, to) in (0..8).flat_map(|from| (from..bytes.len()).map(move |to| (from, to))) {
            let (crc, bytes) = (crc32c::crc32c(&bytes[..from]), &bytes[from..to]);
            assert_eq!(super::crc32c_append(crc, bytes), crc32c::crc32c_append(crc, bytes));
        }
    }
}

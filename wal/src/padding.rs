//! Zero padding to whole blocks.

/// The smallest multiple of `block` (a power of two) that is at least `bytes`.
#[inline]
pub(crate) const fn round_up(bytes: usize, block: usize) -> usize {
    assert!(block.is_power_of_two());
    (bytes + block - 1) & !(block - 1)
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // 16 bytes at a time, because recovery checks whole segments.
    let (words, rest) = bytes.as_chunks::<16>();
    words.iter().all(|word| u128::from_ne_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

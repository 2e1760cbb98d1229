//! Lists of byte strings, such as a command's `argv` (name and arguments). Entries, RPCs and backups store them
//! length-prefixed.

use smallvec::SmallVec;

pub(crate) type Words = Vec<Vec<u8>>;

pub(crate) fn slices(words: &Words) -> Slices<'_> {
    words.iter().map(Vec::as_slice).collect()
}

pub(crate) fn owned(words: &[&[u8]]) -> Words {
    words.iter().map(|word| word.to_vec()).collect()
}

/// Appends each string after its length, a little-endian `u32`.
pub(crate) fn join(words: &[&[u8]], out: &mut Vec<u8>) {
    for word in words {
        out.extend_from_slice(&(word.len() as u32).to_le_bytes());
        out.extend_from_slice(word);
    }
}

/// Iterates over length-prefixed strings, and stops at a truncated one.
pub(crate) fn split(mut packed: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, after) = packed.split_first_chunk()?;
        let (word, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        packed = after;
        Some(word)
    })
}

/// A borrowed `argv`. Most commands are short enough to need no heap allocation.
pub(crate) type Slices<'a> = SmallVec<[&'a [u8]; 6]>;

/// Decodes length-prefixed strings. `None` if one is truncated.
pub(crate) fn unpack(packed: &[u8]) -> Option<Slices<'_>> {
    let words: Slices<'_> = split(packed).collect();
    (joined_len(&words) == packed.len()).then_some(words)
}

pub(crate) fn joined_len(words: &[&[u8]]) -> usize {
    words.iter().map(|word| word.len() + 4).sum()
}

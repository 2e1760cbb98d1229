//! Lists of byte strings, such as a command's `argv` (name and arguments), and their length-prefixed encoding.

use smallvec::SmallVec;

pub(crate) type Strings = Vec<Vec<u8>>;

pub(crate) fn slices(strings: &Strings) -> Slices<'_> {
    strings.iter().map(Vec::as_slice).collect()
}

pub(crate) fn owned(strings: &[&[u8]]) -> Strings {
    strings.iter().map(|string| string.to_vec()).collect()
}

/// Appends each string after its length, a little-endian `u32`.
pub(crate) fn join(strings: &[&[u8]], out: &mut Vec<u8>) {
    for string in strings {
        out.extend_from_slice(&(string.len() as u32).to_le_bytes());
        out.extend_from_slice(string);
    }
}

/// Iterates over length-prefixed strings, and stops at a truncated one.
pub(crate) fn split(mut packed: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, after) = packed.split_first_chunk()?;
        let (string, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        packed = after;
        Some(string)
    })
}

/// A borrowed `argv`. Most commands are short enough to need no heap allocation.
pub(crate) type Slices<'a> = SmallVec<&'a [u8], 6>;

/// Decodes length-prefixed strings. `None` if one is truncated.
pub(crate) fn unpack(packed: &[u8]) -> Option<Slices<'_>> {
    let strings: Slices<'_> = split(packed).collect();
    (joined_len(&strings) == packed.len()).then_some(strings)
}

pub(crate) fn joined_len(strings: &[&[u8]]) -> usize {
    strings.iter().map(|string| string.len() + 4).sum()
}

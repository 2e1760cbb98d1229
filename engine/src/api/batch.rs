//! Batches: how entries are laid out in the Paxos value of a slot.
//!
//! `[count u32][end u32 x count][bytes]`, little-endian. Each end offset is relative to the start of `bytes`. The
//! overhead is 4 bytes per entry, and an open batch's entries are always copied as one contiguous block.

use std::time::Duration;

use smallvec::SmallVec;

use crate::api::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, ENTRY_BYTES_MAX, LARGE_ENTRY_BYTES_MAX};

/// An owned list of entries that fits into one batch.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    /// Each entry's end offset in `bytes`. Inline for small batches, to avoid an allocation.
    pub(crate) ends: SmallVec<u32, 4>,
    pub(crate) bytes: Vec<u8>,
}

/// An entry or a batch exceeds its size limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an entry is larger than 64 MiB, or a batch exceeds 512 KiB or 65536 entries: split it")]
pub struct TooLarge;

impl Entries {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a list with one entry.
    pub fn one(entry: &[u8]) -> Result<Self, TooLarge> {
        let mut entries = Self::new();
        entries.push(entry)?;
        Ok(entries)
    }

    /// Adds an entry, which may be empty.
    ///
    /// # Errors
    /// If the entry exceeds 64 MiB, or a batch of several entries would exceed 512 KiB or 65536 entries.
    pub fn push(&mut self, entry: &[u8]) -> Result<(), TooLarge> {
        if entry.len() > LARGE_ENTRY_BYTES_MAX || self.ends.len() == BATCH_ENTRIES_MAX {
            return Err(TooLarge);
        }
        if !self.ends.is_empty() && self.body_bytes() + entry.len() + 4 > BATCH_BYTES_MAX {
            return Err(TooLarge);
        }
        self.bytes.extend_from_slice(entry);
        self.ends.push(self.bytes.len() as u32);
        Ok(())
    }

    /// Builds a list from end offsets and bytes; `None` if they are inconsistent.
    pub(crate) fn from_parts(ends: Vec<u32>, bytes: Vec<u8>) -> Option<Self> {
        let ordered = ends.is_sorted() && ends.last().map_or(0, |end| *end as usize) == bytes.len();
        ordered.then_some(Self { ends: ends.into(), bytes })
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The size of these entries when encoded as the body of a batch.
    pub(crate) fn body_bytes(&self) -> usize {
        4 + 4 * self.ends.len() + self.bytes.len()
    }

    /// Whether this is one entry that is too large for a slot.
    pub(crate) fn is_large(&self) -> bool {
        self.len() == 1 && (ENTRY_BYTES_MAX + 1..=LARGE_ENTRY_BYTES_MAX).contains(&self.bytes.len())
    }

    /// Whether a leader can take these entries from another process.
    pub(crate) fn is_proposable(&self) -> bool {
        let fits_slot = !self.is_empty() && self.body_bytes() <= ENTRY_BYTES_MAX + 8;
        fits_slot || self.is_large()
    }

    /// How much longer an attempt with a large entry may take: enough for a link of 1 MiB/s.
    pub(crate) fn transfer_time(&self) -> Duration {
        Duration::from_secs(self.bytes.len().saturating_sub(1) as u64 >> 20)
    }

    /// Whether `entries` more entries, totalling `bytes`, fit into the batch without exceeding `entries_max`.
    pub(crate) fn has_room(&self, entries: usize, bytes: usize, entries_max: usize) -> bool {
        self.ends.is_empty()
            || (self.body_bytes() + 4 * entries + bytes <= BATCH_BYTES_MAX && self.ends.len() + entries <= entries_max)
    }

    /// Appends all of `more`; the caller has checked that there is room.
    pub(crate) fn append(&mut self, more: &Self) {
        let base = self.bytes.len() as u32;
        self.bytes.extend_from_slice(&more.bytes);
        for end in &more.ends {
            self.ends.push(base + end);
        }
    }

    /// Appends one entry; the caller has checked that there is room.
    pub(crate) fn append_one(&mut self, entry: &[u8]) {
        self.bytes.extend_from_slice(entry);
        self.ends.push(self.bytes.len() as u32);
    }

    /// Appends a batch's entries, except for the first `skip`; the caller has checked that there is room.
    pub(crate) fn append_batch(&mut self, batch: Batch<'_>, skip: usize) {
        let skip = skip.min(batch.len());
        let base = self.bytes.len();
        let start = batch.start(skip);
        self.bytes.extend_from_slice(&batch.bytes[start..]);
        self.ends.extend((skip..batch.len()).map(|at| (base + batch.end(at) - start) as u32));
    }

    /// A copy of some entries; at least one.
    pub(crate) fn slice(&self, positions: std::ops::Range<usize>) -> Self {
        let start = positions.start.checked_sub(1).map_or(0, |last| self.ends[last]);
        let end = self.ends[positions.end - 1];
        let mut ends = SmallVec::with_capacity(positions.len());
        for end in &self.ends[positions] {
            ends.push(end - start);
        }
        Self { ends, bytes: self.bytes[start as usize..end as usize].to_vec() }
    }

    pub(crate) fn clear(&mut self) {
        self.ends.clear();
        self.bytes.clear();
    }

    /// The encoded body as two slices: the count and end offsets (written to `scratch`), then the entries' bytes.
    pub(crate) fn parts<'a>(&'a self, scratch: &'a mut Vec<u8>) -> [&'a [u8]; 2] {
        scratch.clear();
        scratch.resize(4 + 4 * self.ends.len(), 0);
        let (words, _) = scratch.as_chunks_mut();
        words[0] = (self.ends.len() as u32).to_le_bytes();
        for (word, end) in words[1..].iter_mut().zip(&self.ends) {
            *word = end.to_le_bytes();
        }
        [scratch, &self.bytes]
    }

    /// Calls `f` with the [two slices](Self::parts) of the encoded batch. Does not allocate for a single entry.
    pub(crate) fn with_parts<R>(&self, f: impl FnOnce(&[&[u8]]) -> R) -> R {
        match self.ends[..] {
            [end] => f(&[[1, end].map(u32::to_le_bytes).as_flattened(), &self.bytes]),
            _ => f(&self.parts(&mut Vec::new())),
        }
    }

    /// The bytes of all entries, in order and without separators.
    pub fn concatenated(&self) -> &[u8] {
        &self.bytes
    }

    /// The entries in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.ends.iter().map(move |end| {
            let entry = &self.bytes[start..*end as usize];
            start = *end as usize;
            entry
        })
    }
}

/// A borrowed, validated batch: its end offsets are sorted and in bounds.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    ends: &'a [u8],
    bytes: &'a [u8],
    /// The first entry's offset in `bytes`.
    start: usize,
}

/// The bytes are not a valid batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the body of a batch is malformed")]
pub struct MalformedBatch;

impl<'a> Batch<'a> {
    /// Validates an encoded batch.
    ///
    /// # Errors
    /// If the count or an end offset is inconsistent with the bytes.
    pub fn decode(body: &'a [u8]) -> Result<Self, MalformedBatch> {
        let (count, rest) = body.split_first_chunk::<4>().ok_or(MalformedBatch)?;
        let count = u32::from_le_bytes(*count) as usize;
        if count == 0 || count > BATCH_ENTRIES_MAX || rest.len() < 4 * count {
            return Err(MalformedBatch);
        }
        let (ends, bytes) = rest.split_at(4 * count);
        let batch = Self { ends, bytes, start: 0 };
        let mut last = 0;
        for at in 0..count {
            let end = batch.end(at);
            if end < last {
                return Err(MalformedBatch);
            }
            last = end;
        }
        if last == bytes.len() { Ok(batch) } else { Err(MalformedBatch) }
    }

    /// Builds a batch from the [two slices](Entries::parts) of its encoding.
    pub(crate) fn of_parts(head: &'a [u8], bytes: &'a [u8]) -> Self {
        Self { ends: &head[4..], bytes, start: 0 }
    }

    /// A batch of one entry, whose length is in `end`.
    pub(crate) fn of_one(end: &'a [u8; 4], entry: &'a [u8]) -> Self {
        debug_assert!(u32::from_le_bytes(*end) as usize == entry.len());
        Self { ends: end, bytes: entry, start: 0 }
    }

    /// The batch without its first `count` entries.
    pub(crate) fn skip(self, count: usize) -> Self {
        assert!(count < self.len(), "a batch has at least one entry");
        Self { ends: &self.ends[4 * count..], bytes: self.bytes, start: self.start(count) }
    }

    #[inline]
    fn start(&self, at: usize) -> usize {
        if at == 0 { self.start } else { self.end(at - 1) }
    }

    #[inline]
    fn end(&self, at: usize) -> usize {
        let end = self.ends[4 * at..4 * at + 4].try_into().expect("four bytes");
        u32::from_le_bytes(end) as usize
    }

    /// The number of entries; at least one.
    pub fn len(&self) -> usize {
        self.ends.len() / 4
    }

    /// Always false: a batch has at least one entry.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// The entry at position `at`.
    ///
    /// # Panics
    /// If `at` is not less than [`Batch::len`].
    #[inline]
    pub fn get(&self, at: usize) -> &'a [u8] {
        &self.bytes[self.start(at)..self.end(at)]
    }

    /// The entries in order.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let batch = *self;
        (0..self.len()).map(move |at| batch.get(at))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn body(entries: &Entries) -> Vec<u8> {
        entries.parts(&mut Vec::new()).concat()
    }

    proptest! {
        #[test]
        fn entries_come_back(entries in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..40)) {
            let mut batch = Entries::new();
            for entry in &entries {
                batch.push(entry).unwrap();
            }
            let body = body(&batch);
            prop_assert_eq!(body.len(), batch.body_bytes());
            let decoded = Batch::decode(&body).unwrap();
            prop_assert!(decoded.iter().eq(entries.iter().map(Vec::as_slice)));
            prop_assert!(batch.iter().eq(entries.iter().map(Vec::as_slice)));
        }

        #[test]
        fn a_batch_is_appended_from_any_entry_on(
            entries in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..10), 1..10),
            skip in 0usize..12,
        ) {
            let mut batch = Entries::new();
            entries.iter().for_each(|entry| batch.append_one(entry));
            let mut all = Entries::one(b"first").unwrap();
            all.append_batch(Batch::decode(&body(&batch)).unwrap(), skip);
            let expected: Vec<&[u8]> = std::iter::once(&b"first"[..]).chain(batch.iter().skip(skip)).collect();
            prop_assert_eq!(all.concatenated(), expected.concat());
            prop_assert!(all.iter().eq(expected));
        }

        #[test]
        fn random_bytes_never_panic(body in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(batch) = Batch::decode(&body) {
                prop_assert!(batch.iter().count() == batch.len());
            }
        }
    }

    #[test]
    fn runs_are_appended() {
        let mut all = Entries::one(b"a").unwrap();
        let mut more = Entries::one(b"bc").unwrap();
        more.push(b"").unwrap();
        assert!(all.has_room(more.ends.len(), more.bytes.len(), BATCH_ENTRIES_MAX));
        all.append(&more);
        let body = body(&all);
        assert_eq!(Batch::decode(&body).unwrap().iter().collect::<Vec<_>>(), [&b"a"[..], b"bc", b""]);
    }

    #[test]
    fn a_batch_is_bounded() {
        assert_eq!(Entries::one(&vec![0; LARGE_ENTRY_BYTES_MAX + 1]).unwrap_err(), TooLarge);
        let mut large = Entries::one(&vec![0; LARGE_ENTRY_BYTES_MAX]).unwrap();
        assert_eq!(large.push(b"x"), Err(TooLarge));
    }
}

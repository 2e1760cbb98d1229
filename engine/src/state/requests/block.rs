//! The ids of the requests that share a batch. They precede the batch's plain or compressed body:
//!
//! `[count | 1 << 30: u32][(client u64, fingerprint u64, entries u32) x count][body]`, little-endian.
//!
//! The requests' entries follow each other in the body. Release 252f41d rejects the first word as a count that is too high.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::RequestKey;
use crate::bytes::Reader;
use crate::state::kind::KindFields;

const FLAG_MASK: u32 = 0b11 << 30;
const FLAG: u32 = 1 << 30;
const COUNT_BYTES: usize = 4;
pub(crate) const REQUEST_BYTES: usize = 20;

/// The bytes of one request in a block.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RequestLayout {
    client: U64,
    fingerprint: U64,
    entries: U32,
}

const _: () = assert!(size_of::<RequestLayout>() == REQUEST_BYTES);

/// A request in a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchedRequest {
    pub(crate) key: RequestKey,
    /// The position of its first entry in the batch.
    pub(crate) offset: u32,
    pub(crate) entries: u32,
}

/// The block of a batch that is still being filled.
#[derive(Debug, Default)]
pub(crate) struct OpenBlock {
    requests: Vec<u8>,
}

impl OpenBlock {
    pub(crate) fn push(&mut self, key: RequestKey, entries: u32) {
        let KindFields { client, sequence: fingerprint } = key.kind_fields();
        let request = RequestLayout { client: client.into(), fingerprint: fingerprint.into(), entries: entries.into() };
        self.requests.extend_from_slice(request.as_bytes());
    }

    pub(crate) fn append(&mut self, later: &Self) {
        self.requests.extend_from_slice(&later.requests);
    }

    pub(crate) fn has_several(&self) -> bool {
        self.requests.len() > REQUEST_BYTES
    }

    /// The size of the encoded block.
    pub(crate) fn bytes(&self) -> usize {
        COUNT_BYTES + self.requests.len()
    }

    /// The block, followed by the parts of a batch's body.
    pub(crate) fn before(&self, body: &[&[u8]]) -> Vec<u8> {
        let first_word = ((self.requests.len() / REQUEST_BYTES) as u32 | FLAG).to_le_bytes();
        [&[&first_word[..], &self.requests], body].concat().concat()
    }
}

/// Splits a stored body into the encoded requests and the rest; `None` if it does not begin with a whole block.
#[inline(always)]
fn split(stored: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut reader = Reader::new(stored);
    let first_word = reader.u32()?;
    if first_word & FLAG_MASK != FLAG {
        return None;
    }
    let count = (first_word & !FLAG) as usize;
    let requests = reader.bytes(count.checked_mul(REQUEST_BYTES)?)?;
    Some((requests, reader.rest()))
}

/// The plain or compressed batch in a stored body.
#[inline(always)]
pub(crate) fn without_block(stored: &[u8]) -> &[u8] {
    split(stored).map_or(stored, |(_, body)| body)
}

/// The requests in a stored body, in order; `None` without a block.
pub(crate) fn requests_in(stored: &[u8]) -> Option<impl Iterator<Item = BatchedRequest>> {
    let (requests, _) = split(stored)?;
    let requests = <[RequestLayout]>::ref_from_bytes(requests).ok()?;
    let mut next_offset = 0u32;
    Some(requests.iter().map_while(move |request| {
        let key = RequestKey::of(request.client.get(), request.fingerprint.get())?;
        let offset = next_offset;
        let entries = request.entries.get();
        next_offset = offset.checked_add(entries)?;
        Some(BatchedRequest { key, offset, entries })
    }))
}

/// Whether a body has no block, or one whose requests have exactly these entries.
#[inline(always)]
pub(crate) fn fits(stored: &[u8], entries: usize) -> bool {
    split(stored).is_none_or(|(requests, _)| are_valid(stored, requests.len() / REQUEST_BYTES, entries))
}

fn are_valid(stored: &[u8], requests: usize, entries: usize) -> bool {
    let valid = requests_in(stored).into_iter().flatten().take_while(|request| request.entries > 0);
    let last = valid.enumerate().last();
    last.is_some_and(|(number, last)| number + 1 == requests && (last.offset + last.entries) as usize == entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::batch::{Batch, Entries};
    use crate::state::compression::{count_entries, plain};

    /// Format 2 of request ids: a request with `a` and `bc`, and one with an empty entry.
    const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/request-block-2.bin");

    fn key(client: u64) -> RequestKey {
        RequestKey::of(1 << 63 | client, 5 << 32 | 6).unwrap()
    }

    #[test]
    fn a_block_keeps_its_bytes_and_hides_from_readers_of_entries() {
        let (mut block, mut entries) = (OpenBlock::default(), Entries::new());
        block.push(key(1), 2);
        block.push(key(2), 1);
        [&b"a"[..], b"bc", b""].into_iter().for_each(|entry| entries.append_one(entry));
        assert_eq!(entries.with_parts(|parts| block.before(parts)), GOLDEN);
        assert_eq!(block.bytes() + entries.body_bytes(), GOLDEN.len());

        let expected = [
            BatchedRequest { key: key(1), offset: 0, entries: 2 },
            BatchedRequest { key: key(2), offset: 2, entries: 1 },
        ];
        assert!(requests_in(GOLDEN).unwrap().eq(expected));
        assert_eq!(count_entries(GOLDEN), Ok(3));
        assert!(Batch::decode(&plain(GOLDEN).unwrap()).unwrap().iter().eq(entries.iter()));
        assert!(Batch::decode(GOLDEN).is_err(), "an earlier release rejects it");
    }

    #[test]
    fn a_valid_body_has_requests_for_exactly_its_entries() {
        for (at, byte) in (0..GOLDEN.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let damaged = [&GOLDEN[..at], &[byte], &GOLDEN[at + 1..]].concat();
            if let (Ok(count), Some(requests)) = (count_entries(&damaged), requests_in(&damaged)) {
                assert_eq!(requests.map(|request| request.entries as usize).sum::<usize>(), count);
            }
            assert!(count_entries(&GOLDEN[..at]).is_err());
        }
    }
}

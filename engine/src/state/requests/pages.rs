//! Pages: the form in which a [table](super::table) of requests is written to the WAL, sent to a peer, or restored.
//!
//! A page has all remembered requests that begin in a range of indexes. Each is four little-endian words: the client,
//! the fingerprint, the slot and the first index, by ascending index.

use std::collections::BTreeMap;
use std::ops::Range;

use synod_core::Slot;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::{Remembered, RequestKey};
use crate::state::kind::KindFields;
use crate::state::ranges::first_gap;

pub(crate) const REQUEST_BYTES: usize = 32;
/// Encoding more at once would delay commits.
pub(crate) const REQUESTS_MAX: usize = 2048;

/// The bytes of one request in a page.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RequestLayout {
    client: U64,
    fingerprint: U64,
    slot: U64,
    first_index: U64,
}

const _: () = assert!(size_of::<RequestLayout>() == REQUEST_BYTES);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Page {
    pub(crate) indexes: Range<u64>,
    pub(crate) requests: Vec<Remembered>,
}

impl Page {
    pub(crate) fn encode_requests(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.requests.len() * REQUEST_BYTES);
        for request in &self.requests {
            let KindFields { client, sequence: fingerprint } = request.key.kind_fields();
            let layout = RequestLayout {
                client: client.into(),
                fingerprint: fingerprint.into(),
                slot: request.slot.0.into(),
                first_index: request.first_index.into(),
            };
            out.extend_from_slice(layout.as_bytes());
        }
        out
    }

    /// `None` unless the requests are in order, and within the indexes.
    pub(crate) fn decode(indexes: Range<u64>, body: &[u8]) -> Option<Self> {
        let encoded = <[RequestLayout]>::ref_from_bytes(body).ok()?;
        let mut free = indexes.clone();
        let mut requests = Vec::with_capacity(encoded.len());
        for request in encoded {
            let first_index = request.first_index.get();
            if !free.contains(&first_index) {
                return None;
            }
            free.start = first_index + 1;
            let key = RequestKey::of(request.client.get(), request.fingerprint.get())?;
            requests.push(Remembered { key, slot: Slot(request.slot.get()), first_index });
        }
        (!indexes.is_empty()).then_some(Self { indexes, requests })
    }
}

/// Where the WAL has a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PagePlace {
    pub(crate) generation: u64,
    /// The sequence number of the record's WAL frame.
    pub(crate) sequence: u64,
}

#[derive(Clone, Copy, Debug)]
struct SavedPage {
    end: u64,
    bytes: u64,
    /// `None` until its frame is submitted.
    place: Option<PagePlace>,
}

/// The pages of one group in the WAL.
///
/// A restart collects recent requests from the log, so only those before the log's start need a page.
#[derive(Clone, Debug, Default)]
pub(crate) struct SavedPages {
    /// By first index. They do not overlap.
    pages: BTreeMap<u64, SavedPage>,
    /// The requests before this index need a page.
    needed_before: u64,
}

impl SavedPages {
    pub(crate) fn needed_before(&self) -> u64 {
        self.needed_before
    }

    pub(crate) fn need_before(&mut self, index: u64) {
        self.needed_before = self.needed_before.max(index);
    }

    /// Adds a page in place of those that it overlaps.
    pub(crate) fn insert(&mut self, indexes: &Range<u64>, bytes: u64, place: Option<PagePlace>) {
        while let Some((&start, overlapped)) = self.pages.range(..indexes.end).next_back()
            && overlapped.end > indexes.start
        {
            self.pages.remove(&start);
        }
        self.pages.insert(indexes.start, SavedPage { end: indexes.end, bytes, place });
        self.need_before(indexes.end);
    }

    pub(crate) fn on_submitted(&mut self, first_index: u64, place: PagePlace) {
        if let Some(page) = self.pages.get_mut(&first_index) {
            page.place = Some(place);
        }
    }

    /// The first part of `wanted` that has no page whose place `counts`.
    pub(crate) fn first_gap(
        &self,
        wanted: Range<u64>,
        counts: impl Fn(Option<PagePlace>) -> bool,
    ) -> Option<Range<u64>> {
        let counted = self.pages.iter().filter(|(_, page)| counts(page.place));
        first_gap(counted.map(|(start, page)| *start..page.end), wanted)
    }

    /// Stops counting on the segments up to this one.
    pub(crate) fn forget_segments(&mut self, generation: u64) {
        self.pages.retain(|_, page| page.place.is_none_or(|place| place.generation > generation));
    }

    pub(super) fn forget_before(&mut self, index: u64) {
        while let Some(first) = self.pages.first_entry()
            && first.get().end <= index
        {
            first.remove();
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.pages.values().map(|page| page.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_keeps_its_bytes_and_rejects_requests_out_of_place() {
        let golden: &[u8] = include_bytes!("../../../tests/golden/request-page-2.bin");
        let request = |client: u64, first_index| Remembered {
            key: RequestKey::of(1 << 63 | client, 5 << 32 | 6).unwrap(),
            slot: Slot(3),
            first_index,
        };
        let page = Page { indexes: 10..13, requests: vec![request(1, 10), request(2, 12)] };
        assert_eq!(page.encode_requests(), golden);
        assert_eq!(Page::decode(10..13, golden), Some(page));
        let reversed = [&golden[REQUEST_BYTES..], &golden[..REQUEST_BYTES]].concat();
        for (indexes, body) in
            [(11..13, golden), (10..12, golden), (10..13, &golden[1..]), (10..13, &reversed), (9..9, &[])]
        {
            assert_eq!(Page::decode(indexes, body), None);
        }
    }
}

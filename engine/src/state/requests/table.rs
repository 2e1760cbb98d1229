//! A replica's table of the requests that shared a slot: each client's last one.
//!
//! The table may hold millions of requests, so it is not part of the apply state, and no slot's effect depends on it:
//! the leader consults it before it proposes. The apply state has only the *span*, the range of indexes in which
//! the group remembers such requests. A replica that skipped slots lacks a part of the span, and fetches that from a peer.
//!
//! Invariants:
//! - If an index is `known`, then the table has the request that begins there, unless that request has expired, or a
//!   later request of its client is chosen.
//! - `by_index` and `by_client` have the same requests.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use synod_core::{Payload as _, Slot};

use super::pages::{self, Page, SavedPages};
use super::{Remembered, block};
use crate::api::batch::Batch;
use crate::api::index_map::IndexMap;
use crate::state::apply::ApplyState;
use crate::state::kind::BatchKind;
use crate::state::payload::Payload;
use crate::state::ranges::IndexRanges;

/// The memory that a request takes in the two maps, which may be half empty.
pub(crate) const MEMORY_PER_REQUEST: u64 = 96;

#[derive(Clone, Debug, Default)]
pub(crate) struct RequestTable {
    /// A B-tree, because a hash table of this size would pause the shard whenever it grows.
    by_client: BTreeMap<u64, Remembered>,
    /// The client of each request, by first index.
    by_index: IndexMap<u64>,
    known: IndexRanges,
    pub(crate) saved: SavedPages,
}

impl RequestTable {
    /// The number of requests, with expired ones that are not yet [swept](Self::sweep).
    pub(crate) fn len(&self) -> usize {
        self.by_client.len()
    }

    /// A client's last request in the span.
    pub(crate) fn last_of(&self, client: u64, span: &Range<u64>) -> Option<Remembered> {
        self.by_client.get(&client).filter(|last| span.contains(&last.first_index)).copied()
    }

    /// Whether a client's last request begins at this index.
    pub(crate) fn has_index(&self, index: u64) -> bool {
        self.by_index.get(index).is_some()
    }

    /// The first part of the span whose requests this replica does not know.
    pub(crate) fn first_missing(&self, span: Range<u64>) -> Option<Range<u64>> {
        self.known.first_gap(span)
    }

    /// The parts of a range whose requests this replica knows.
    pub(crate) fn known_within(&self, indexes: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.known.within(indexes)
    }

    /// The requests that begin in a range, in log order.
    pub(crate) fn requests(&self, indexes: Range<u64>) -> impl Iterator<Item = Remembered> {
        let clients = self.by_index.iter_from(indexes.start).take_while(move |(index, _)| *index < indexes.end);
        clients.map(|(_, client)| self.by_client[client])
    }

    /// The first page of the known requests in a range.
    pub(crate) fn page(&self, indexes: Range<u64>, requests_max: usize) -> Option<Page> {
        let known = self.known.within(indexes).next()?;
        let mut all = self.requests(known.clone());
        let requests = all.by_ref().take(requests_max).collect();
        let end = all.next().map_or(known.end, |next| next.first_index);
        Some(Page { indexes: known.start..end, requests })
    }

    /// All pages of the known requests in a range.
    pub(crate) fn pages(&self, mut indexes: Range<u64>) -> impl Iterator<Item = Page> {
        std::iter::from_fn(move || {
            let page = self.page(indexes.clone(), pages::REQUESTS_MAX)?;
            indexes.start = page.indexes.end;
            Some(page)
        })
    }

    pub(crate) fn insert_page(&mut self, page: Page) {
        for request in page.requests {
            self.insert(request);
        }
        self.known.insert(page.indexes);
    }

    /// Adds a request, unless a later one of its client is there. Returns the first index of the request that it replaces.
    fn insert(&mut self, request: Remembered) -> Option<u64> {
        let client = request.key.client();
        let replaced = match self.by_client.entry(client) {
            Entry::Occupied(last) if last.get().first_index >= request.first_index => return None,
            Entry::Occupied(mut last) => Some(last.insert(request).first_index),
            Entry::Vacant(vacant) => {
                vacant.insert(request);
                None
            }
        };
        if let Some(index) = replaced {
            self.by_index.remove(index);
        }
        if let Some(other) = self.by_index.insert(request.first_index, client) {
            // Only a faulty peer or backup names two requests at one index.
            self.by_client.remove(&other);
        }
        replaced
    }

    /// Takes the requests of the slot that `state` has just applied. Before that slot, the span ended at `span_end`.
    /// Calls `on_replaced` with the first index of each request that is no longer its client's last.
    pub(crate) fn on_applied(
        &mut self,
        batch: &Payload,
        span_end: u64,
        state: &ApplyState,
        mut on_replaced: impl FnMut(u64),
    ) {
        let span = state.request_span();
        let added = span_end.max(span.start)..span.end;
        if added.is_empty() || batch.is_stub() {
            return;
        }
        let header = batch.header();
        // A batch with a damaged body leaves its indexes unknown.
        batch.with_body(|body| {
            if header.kind() != BatchKind::SharedRequests {
                if let Some(page) = restored_page(added, state.slot, body) {
                    self.insert_page(page);
                }
            } else if let Some(requests) = block::requests_in(body) {
                let first_index = span.end - u64::from(header.entries);
                for request in requests {
                    let first_index = first_index + u64::from(request.offset);
                    if let Some(index) = self.insert(Remembered { key: request.key, slot: state.slot, first_index }) {
                        on_replaced(index);
                    }
                }
                self.known.insert(added);
            }
        });
        // Keeps up with any rate of new requests, also during recovery.
        self.sweep(span.start, 2 * header.entries as usize);
    }

    /// Removes up to `limit` requests before an index. Returns how many it has removed.
    pub(crate) fn sweep(&mut self, before: u64, limit: usize) -> usize {
        self.known.limit_to(&(before..u64::MAX));
        self.saved.forget_before(before);
        let mut removed = 0;
        while removed < limit
            && let Some(client) = self.by_index.pop_before(before)
        {
            self.by_client.remove(&client);
            removed += 1;
        }
        removed
    }

    /// The table for another WAL.
    pub(crate) fn without_pages(self) -> Self {
        Self { saved: SavedPages::default(), ..self }
    }

    /// Removes the requests from an index on. A restart can find pages of slots that it has not applied.
    pub(crate) fn truncate(&mut self, end: u64) {
        while let Some(client) = self.by_index.pop_from(end) {
            self.by_client.remove(&client);
        }
        self.known.limit_to(&(0..end));
    }
}

/// The requests in the only entry of a restore's command. They count as committed in the command's slot.
fn restored_page(indexes: Range<u64>, slot: Slot, body: &[u8]) -> Option<Page> {
    // A repeated command may begin with requests that are already restored.
    let mut page = Page::decode(0..indexes.end, Batch::decode(body).ok()?.get(0))?;
    for request in &mut page.requests {
        request.slot = slot;
    }
    Some(Page { indexes, ..page })
}

#[cfg(test)]
mod tests {
    use super::super::RequestKey;
    use super::*;

    fn request(client: u64, first_index: u64) -> Remembered {
        Remembered { key: RequestKey::of(1 << 63 | client, first_index << 32).unwrap(), slot: Slot(1), first_index }
    }

    fn table(indexes: Range<u64>, requests: &[Remembered]) -> RequestTable {
        let mut table = RequestTable::default();
        table.insert_page(Page { indexes, requests: requests.to_vec() });
        table
    }

    #[test]
    fn pages_carry_a_table_in_any_order() {
        let all = table(1..20, &[request(1, 2), request(2, 5), request(3, 6), request(1, 9), request(4, 19)]);
        let mut rest = 0..30;
        let pages = Vec::from_iter(std::iter::from_fn(|| {
            all.page(rest.clone(), 2).inspect(|page| rest.start = page.indexes.end)
        }));
        assert_eq!(Vec::from_iter(pages.iter().map(|page| page.indexes.clone())), [1..9, 9..20]);

        let mut copy = table(1..3, &[request(1, 2)]);
        copy.insert_page(pages[1].clone());
        assert_eq!(copy.first_missing(1..20), Some(3..9));
        copy.insert_page(pages[0].clone());
        copy.insert_page(Page { indexes: 1..3, requests: vec![request(1, 2)] });
        assert_eq!(copy.first_missing(1..20), None);
        assert!(copy.requests(0..30).eq(all.requests(0..30)));
    }

    #[test]
    fn an_expired_request_is_ignored_before_it_is_swept() {
        let mut table = table(1..20, &[request(1, 2), request(2, 5), request(3, 6)]);
        assert_eq!(table.last_of(request(2, 5).key.client(), &(6..20)), None);
        assert_eq!([table.sweep(6, 1), table.sweep(6, 5), table.len()], [1, 1, 1]);
        assert_eq!(table.first_missing(1..20), Some(1..6));
        table.truncate(6);
        assert_eq!((table.len(), table.first_missing(6..20)), (0, Some(6..20)));
    }
}

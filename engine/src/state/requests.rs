//! Request ids, by which a group recognizes a retry: `docs/internals/request_ids.md`.
//!
//! A group remembers each client's last request, in one of two places:
//!
//! - Requests that share a slot have their ids in a [`block`] before the entries. Each replica collects them in its
//!   [`table`], which is stored and transferred in [`pages`]. The apply state has only the range of their indexes.
//! - A request that is alone in its slot has its id in the batch's header, and is remembered in the apply state
//!   ([`lone`]). That is the way of large entries. Releases up to 0.1.3 have also stored small ones so.

pub(crate) mod block;
pub(crate) mod lone;
pub(crate) mod pages;
pub(crate) mod table;

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use synod_core::Slot;
use synod_wal::record::body_crc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::api::backup::LastRequest;
use crate::api::batch::Entries;
use crate::api::request_id::{HASH_BITS, RequestId};
use crate::state::kind::KindFields;

/// Marks a header's `client` field as a request's client id, in its top two bits. Sessions are lower, commands higher.
const REQUEST_TAG: u64 = 0b10;

/// A request id as stored in the log, with a checksum of the submitted entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RequestKey {
    client: u64,
    sequence: u32,
    /// A digest; or a CRC, in lone requests that releases up to 0.1.3 have stored.
    checksum: u32,
}

impl RequestKey {
    pub(crate) fn new(id: RequestId, entries: &Entries) -> Self {
        let client = REQUEST_TAG << HASH_BITS | id.client_hash();
        Self { client, sequence: id.sequence, checksum: 0 }.with_digest(entries)
    }

    /// Tells entries apart that a CRC cannot: all entries that end in their own CRC have the same one.
    fn with_digest(self, entries: &Entries) -> Self {
        let digest = entries.iter().fold(0, |earlier, entry| xxh3_64_with_seed(entry, earlier));
        Self { checksum: digest as u32, ..self }
    }

    /// The key under which releases up to 0.1.3 may have stored this request.
    fn with_crc(self, entries: &Entries) -> Self {
        Self { checksum: entries.with_parts(body_crc), ..self }
    }

    /// Whether a `stored` key is that of this request, whose checksum is the digest of its `entries`.
    pub(crate) fn is_stored_as(self, stored: Self, entries: &Entries) -> bool {
        stored == self || (stored.sequence == self.sequence && stored == self.with_crc(entries))
    }

    /// The request id in a batch's header, if it has one.
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        let key = Self { client, sequence: (sequence >> 32) as u32, checksum: sequence as u32 };
        key.is_valid().then_some(key)
    }

    pub(crate) fn is_valid(self) -> bool {
        self.client >> HASH_BITS == REQUEST_TAG
    }

    /// The hash of the client's id.
    pub(crate) fn client(self) -> u64 {
        self.client
    }

    /// The header fields of a batch that holds only this request.
    pub(crate) fn kind_fields(self) -> KindFields {
        KindFields { client: self.client, sequence: u64::from(self.sequence) << 32 | u64::from(self.checksum) }
    }
}

/// An index from which on a group has forgotten no request.
///
/// It is not stored, and not replicated: a replica follows it exactly while it applies slots, and derives a bound when it
/// reads an apply state. A bound that is too high only makes its leader refuse more ids.
#[derive(Clone, Copy, Eq, Debug)]
pub(crate) struct Horizon(u64);

impl Horizon {
    pub(super) const START: Self = Self(1);

    pub(super) fn index(self) -> u64 {
        self.0
    }

    pub(super) fn raise(&mut self, index: u64) {
        self.0 = self.0.max(index);
    }
}

/// Apply states are equal whatever their replicas know of the horizon.
impl PartialEq for Horizon {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// A request that has taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Remembered {
    pub(crate) key: RequestKey,
    pub(crate) slot: Slot,
    pub(crate) first_index: u64,
}

impl Remembered {
    /// How another request of the same client relates to this one. `is_same` compares it with an equally numbered key.
    pub(crate) fn status_of(self, key: RequestKey, is_same: impl FnOnce(RequestKey) -> bool) -> RequestStatus {
        match key.sequence.cmp(&self.key.sequence) {
            Ordering::Greater => RequestStatus::Follows(self.first_index),
            Ordering::Equal if is_same(self.key) => RequestStatus::Repeated(self.slot, self.first_index),
            Ordering::Equal => RequestStatus::Reused,
            Ordering::Less => RequestStatus::Outdated,
        }
    }
}

impl From<Remembered> for LastRequest {
    fn from(request: Remembered) -> Self {
        let KindFields { client, sequence: fingerprint } = request.key.kind_fields();
        Self { index: request.first_index, client, fingerprint }
    }
}

/// The result of looking a request up among the remembered ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestStatus {
    /// The group remembers no request of the client.
    First,
    /// The request is newer than the client's last one, which is at this log index.
    Follows(u64),
    /// A retry of the request that took effect at this slot and index.
    Repeated(Slot, u64),
    /// The request id already took effect with different entries.
    Reused,
    /// A later request of the client has taken effect.
    Outdated,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(all: &[&[u8]]) -> Entries {
        let mut entries = Entries::new();
        all.iter().for_each(|entry| entries.append_one(entry));
        entries
    }

    #[test]
    fn entries_that_end_in_their_own_crc_have_different_keys() {
        let id = RequestId { client: 7, sequence: 1 };
        let [ann, bob] =
            [b"ann", b"bob"].map(|text| entries(&[&[&text[..], &crc32c::crc32c(text).to_le_bytes()].concat()]));
        let (of_ann, of_bob) = (RequestKey::new(id, &ann), RequestKey::new(id, &bob));
        assert!(of_ann.is_stored_as(of_ann, &ann) && of_ann.is_stored_as(of_ann.with_crc(&ann), &ann));
        assert!(!of_bob.is_stored_as(of_ann, &bob));
    }

    #[test]
    fn the_digest_keeps_its_value_and_covers_the_boundaries_between_entries() {
        let key = |all: &[&[u8]]| RequestKey::new(RequestId { client: 7, sequence: 1 }, &entries(all));
        // The low half of XXH3 of no bytes.
        assert_eq!(key(&[b""]).kind_fields(), KindFields { client: 0x8000_0000_0000_0007, sequence: 0x1_38d3_94c2 });
        assert_ne!(key(&[b"a", b"b"]), key(&[b"ab", b""]));
        assert_ne!(key(&[b"a", b"b"]), key(&[b"b", b"a"]));
    }
}

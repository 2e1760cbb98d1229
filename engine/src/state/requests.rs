//! The deduplication table for [`RequestId`]s: each client's last request. Part of the apply state, so all replicas
//! agree.
//!
//! Each request is its own batch, whose header carries a [`RequestKey`] in the session and sequence fields. It takes
//! effect if the client is new or the sequence number exceeds the client's last. Only a logged command evicts clients.
//!
//! Encoded as 64-bit words: the number of clients, then for each, by ascending slot, the two words of its key, the slot
//! and the first index.

use std::collections::BTreeMap;

use synod_core::Slot;
use synod_wal::record::body_crc;

use crate::api::backup::LastRequest;
use crate::api::batch::Entries;
use crate::api::limits::REQUEST_CLIENTS_MAX;
use crate::api::submit::RequestId;
use crate::planted::{Bug, is};

/// Marks a header's session field as a request's client id, in its top two bits. Sessions are lower, commands higher.
const REQUEST_TAG: u64 = 0b10;
const CLIENT_BITS: u32 = 62;

/// A request id as stored in the log, with a checksum of the submitted entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequestKey {
    client: u64,
    sequence: u32,
    checksum: u32,
}

impl RequestKey {
    pub(crate) fn new(id: RequestId, entries: &Entries) -> Self {
        // Client ids that differ only in their low bits, such as counters, never collide.
        let high = mix(mix((id.client >> 64) as u64).wrapping_add(id.client as u64 >> CLIENT_BITS));
        let client = REQUEST_TAG << CLIENT_BITS | (id.client as u64 ^ high) & ((1 << CLIENT_BITS) - 1);
        Self { client, sequence: id.sequence, checksum: entries.with_parts(body_crc) }
    }

    /// The request id in a batch's header, if it has one.
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        let key = Self { client, sequence: (sequence >> 32) as u32, checksum: sequence as u32 };
        (client >> CLIENT_BITS == REQUEST_TAG).then_some(key)
    }

    /// The session and sequence fields of the batch header.
    pub(crate) fn header(self) -> (u64, u64) {
        (self.client, u64::from(self.sequence) << 32 | u64::from(self.checksum))
    }
}

/// The finalizer of SplitMix64, which hashes client ids. It is part of the on-disk format.
fn mix(number: u64) -> u64 {
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

/// The result of looking a request up in the deduplication table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestStatus {
    /// The client is not in the deduplication table.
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Remembered {
    key: RequestKey,
    first_index: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Requests {
    by_slot: BTreeMap<Slot, Remembered>,
    slots: BTreeMap<u64, Slot>,
}

impl Requests {
    /// The number of clients in the deduplication table.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether the batch in `slot` is a client's last request.
    pub(crate) fn is_at(&self, slot: Slot) -> bool {
        self.by_slot.contains_key(&slot)
    }

    /// The slot and log index of the oldest request in the deduplication table.
    pub(crate) fn oldest(&self) -> Option<(Slot, u64)> {
        self.by_slot.first_key_value().map(|(slot, last)| (*slot, last.first_index))
    }

    /// The requests from an index on, in log order.
    pub(crate) fn since(&self, index: u64) -> Vec<LastRequest> {
        let newest_first = self.by_slot.values().rev().take_while(|last| last.first_index >= index).map(|last| {
            let (client, fingerprint) = last.key.header();
            LastRequest { index: last.first_index, client, fingerprint }
        });
        Vec::from_iter(newest_first).into_iter().rev().collect()
    }

    pub(crate) fn status(&self, key: RequestKey) -> RequestStatus {
        let Some(slot) = self.slots.get(&key.client).filter(|_| !is(Bug::RequestIdsAreIgnored)) else {
            return RequestStatus::First;
        };
        let last = self.by_slot[slot];
        match key.sequence.cmp(&last.key.sequence) {
            std::cmp::Ordering::Greater => RequestStatus::Follows(last.first_index),
            std::cmp::Ordering::Equal if key == last.key => RequestStatus::Repeated(*slot, last.first_index),
            std::cmp::Ordering::Equal => RequestStatus::Reused,
            std::cmp::Ordering::Less => RequestStatus::Outdated,
        }
    }

    /// Records the request in `slot` if it takes effect. A full table rejects new clients: evicting a client could let
    /// its request take effect twice.
    pub(crate) fn append(&mut self, key: RequestKey, slot: Slot, first_index: u64) -> Result<(), RequestStatus> {
        match self.status(key) {
            RequestStatus::First if self.len() < REQUEST_CLIENTS_MAX => {}
            RequestStatus::Follows(_) => {}
            status => return Err(status),
        }
        if let Some(previous) = self.slots.insert(key.client, slot) {
            self.by_slot.remove(&previous);
        }
        self.by_slot.insert(slot, Remembered { key, first_index });
        Ok(())
    }

    /// Evicts the clients whose last request is at or before `slot`.
    pub(crate) fn forget_through(&mut self, slot: Slot) {
        while let Some(oldest) = self.by_slot.first_entry().filter(|oldest| *oldest.key() <= slot) {
            self.slots.remove(&oldest.remove().key.client);
        }
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        let words = |(slot, last): (&Slot, &Remembered)| {
            let (client, sequence) = last.key.header();
            [client, sequence, slot.0, last.first_index]
        };
        [self.len() as u64].into_iter().chain(self.by_slot.iter().flat_map(words))
    }

    /// Decodes the table; `None` if it is invalid for a state at `slot` with this next index.
    pub(crate) fn take(slot: Slot, next_index: u64, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let count = numbers.next().filter(|count| *count <= REQUEST_CLIENTS_MAX as u64)?;
        let (mut requests, mut before) = (Self::default(), (0, 0));
        for _ in 0..count {
            let key = RequestKey::of(numbers.next()?, numbers.next()?)?;
            let at = numbers.next().filter(|at| *at > before.0 && *at <= slot.0)?;
            let first_index = numbers.next().filter(|index| *index > before.1 && *index < next_index)?;
            if requests.slots.insert(key.client, Slot(at)).is_some() {
                return None;
            }
            requests.by_slot.insert(Slot(at), Remembered { key, first_index });
            before = (at, first_index);
        }
        Some(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(client: u128, sequence: u32, entry: &[u8]) -> RequestKey {
        RequestKey::new(RequestId { client, sequence }, &Entries::one(entry).unwrap())
    }

    #[test]
    fn only_a_higher_sequence_takes_effect() {
        let mut requests = Requests::default();
        assert_eq!(requests.append(key(1, 5, b"a"), Slot(2), 1), Ok(()));
        assert_eq!(requests.append(key(1, 5, b"a"), Slot(3), 2), Err(RequestStatus::Repeated(Slot(2), 1)));
        assert_eq!(requests.append(key(1, 5, b"b"), Slot(4), 2), Err(RequestStatus::Reused));
        assert_eq!(requests.append(key(1, 4, b"a"), Slot(5), 2), Err(RequestStatus::Outdated));
        assert_eq!(requests.append(key(2, 0, b"a"), Slot(6), 2), Ok(()));
        assert_eq!(requests.append(key(1, 9, b"a"), Slot(7), 3), Ok(()));
        requests.forget_through(Slot(6));
        assert_eq!((requests.len(), requests.status(key(2, 0, b"a"))), (1, RequestStatus::First));
    }

    #[test]
    fn a_full_table_forgets_nobody_and_serves_the_clients_that_it_has() {
        let (mut requests, full) = (Requests::default(), REQUEST_CLIENTS_MAX as u64);
        (1..=full).for_each(|at| requests.append(key(at.into(), 0, b""), Slot(at), at).unwrap());
        assert_eq!(requests.append(key(0, 0, b""), Slot(full + 1), full + 1), Err(RequestStatus::First));
        assert_eq!(requests.append(key(1, 1, b""), Slot(full + 2), full + 1), Ok(()));
        assert_eq!(Requests::take(Slot(full + 2), full + 2, &mut requests.clone().numbers()), Some(requests));
    }

    #[test]
    fn keys_and_tables_keep_their_bytes() {
        let mut requests = Requests::default();
        requests.append(key(7, 1, b"x"), Slot(3), 2).unwrap();
        requests.append(key(u128::MAX, 0, b""), Slot(4), 3).unwrap();
        let golden = [2, 0x8000_0000_0000_0007, 0x1_8c8b_dd85, 3, 2, 0xa516_2315_11bd_a93d, 0xc514_cfad, 4, 3];
        assert_eq!(Vec::from_iter(requests.numbers()), golden);
        assert_eq!(Requests::take(Slot(4), 4, &mut golden.into_iter()), Some(requests));
        for (at, wrong) in [(0, 3), (1, 7), (5, golden[1]), (7, 3), (7, 5), (8, 2), (8, 4)] {
            let mut numbers = golden;
            numbers[at] = wrong;
            assert_eq!(Requests::take(Slot(4), 4, &mut numbers.into_iter()), None, "word {at}");
        }
    }
}

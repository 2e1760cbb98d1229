//! The requests that were alone in their slot: each client's last one. Part of the apply state, so all replicas agree.
//!
//! The batch's header carries a [`RequestKey`] in the session and sequence fields. The batch takes effect if the client
//! is new or the sequence number exceeds the client's last. Only a logged command evicts clients.
//!
//! Encoded as 64-bit words: the number of clients, then for each, by ascending slot, the two words of its key, the slot
//! and the first index.

use std::collections::BTreeMap;

use synod_core::Slot;

use super::{Horizon, Remembered, RequestKey, RequestStatus};
use crate::api::limits::REQUEST_CLIENTS_MAX;
use crate::state::kind::KindFields;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct LoneRequests {
    by_slot: BTreeMap<Slot, Remembered>,
    slots: BTreeMap<u64, Slot>,
}

impl LoneRequests {
    /// The number of clients.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether the batch in `slot` is a client's last request.
    pub(crate) fn is_at(&self, slot: Slot) -> bool {
        self.by_slot.contains_key(&slot)
    }

    /// All requests, in log order.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Remembered> {
        self.by_slot.values().copied()
    }

    pub(crate) fn last_of(&self, client: u64) -> Option<Remembered> {
        self.slots.get(&client).map(|slot| self.by_slot[slot])
    }

    pub(crate) fn status(&self, key: RequestKey) -> RequestStatus {
        match self.last_of(key.client) {
            Some(last) => last.status_of(key, |stored| stored == key),
            None => RequestStatus::First,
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
        self.by_slot.insert(slot, Remembered { key, slot, first_index });
        Ok(())
    }

    /// Evicts the clients whose last request is at or before `slot`.
    pub(crate) fn forget_through(&mut self, slot: Slot, horizon: &mut Horizon) {
        while let Some(oldest) = self.by_slot.first_entry().filter(|oldest| *oldest.key() <= slot) {
            let request = oldest.remove();
            self.slots.remove(&request.key.client);
            horizon.raise(request.first_index + 1);
        }
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        let words = |last: Remembered| {
            let KindFields { client, sequence } = last.key.kind_fields();
            [client, sequence, last.slot.0, last.first_index]
        };
        [self.len() as u64].into_iter().chain(self.iter().flat_map(words))
    }

    /// Decodes the table; `None` if it is invalid for a state at `slot` with this next index.
    pub(crate) fn take(slot: Slot, next_index: u64, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let count = numbers.next().filter(|count| *count <= REQUEST_CLIENTS_MAX as u64)?;
        let mut requests = Self::default();
        let mut previous_slot = 0;
        let mut previous_index = 0;
        for _ in 0..count {
            let key = RequestKey::of(numbers.next()?, numbers.next()?)?;
            let request_slot = numbers.next().filter(|number| *number > previous_slot && *number <= slot.0)?;
            let first_index = numbers.next().filter(|index| *index > previous_index && *index < next_index)?;
            if requests.slots.insert(key.client, Slot(request_slot)).is_some() {
                return None;
            }
            requests.by_slot.insert(Slot(request_slot), Remembered { key, slot: Slot(request_slot), first_index });
            previous_slot = request_slot;
            previous_index = first_index;
        }
        Some(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::batch::Entries;
    use crate::api::request_id::RequestId;

    fn key(client: u128, sequence: u32, entry: &[u8]) -> RequestKey {
        let entries = Entries::one(entry).unwrap();
        RequestKey::new(RequestId { client, sequence }, &entries).with_crc(&entries)
    }

    #[test]
    fn only_a_higher_sequence_takes_effect() {
        let mut requests = LoneRequests::default();
        assert_eq!(requests.append(key(1, 5, b"a"), Slot(2), 1), Ok(()));
        assert_eq!(requests.append(key(1, 5, b"a"), Slot(3), 2), Err(RequestStatus::Repeated(Slot(2), 1)));
        assert_eq!(requests.append(key(1, 5, b"b"), Slot(4), 2), Err(RequestStatus::Reused));
        assert_eq!(requests.append(key(1, 4, b"a"), Slot(5), 2), Err(RequestStatus::Outdated));
        assert_eq!(requests.append(key(2, 0, b"a"), Slot(6), 2), Ok(()));
        assert_eq!(requests.append(key(1, 9, b"a"), Slot(7), 3), Ok(()));
        requests.forget_through(Slot(6), &mut { Horizon::START });
        assert_eq!((requests.len(), requests.status(key(2, 0, b"a"))), (1, RequestStatus::First));
    }

    #[test]
    fn a_full_table_forgets_nobody_and_serves_the_clients_that_it_has() {
        let (mut requests, full) = (LoneRequests::default(), REQUEST_CLIENTS_MAX as u64);
        (1..=full).for_each(|at| requests.append(key(at.into(), 0, b""), Slot(at), at).unwrap());
        assert_eq!(requests.append(key(0, 0, b""), Slot(full + 1), full + 1), Err(RequestStatus::First));
        assert_eq!(requests.append(key(1, 1, b""), Slot(full + 2), full + 1), Ok(()));
        assert_eq!(LoneRequests::take(Slot(full + 2), full + 2, &mut requests.clone().numbers()), Some(requests));
    }

    #[test]
    fn keys_and_tables_keep_their_bytes() {
        let mut requests = LoneRequests::default();
        requests.append(key(7, 1, b"x"), Slot(3), 2).unwrap();
        requests.append(key(u128::MAX, 0, b""), Slot(4), 3).unwrap();
        let golden = [2, 0x8000_0000_0000_0007, 0x1_8c8b_dd85, 3, 2, 0xa516_2315_11bd_a93d, 0xc514_cfad, 4, 3];
        assert_eq!(Vec::from_iter(requests.numbers()), golden);
        assert_eq!(LoneRequests::take(Slot(4), 4, &mut golden.into_iter()), Some(requests));
        for (at, wrong) in [(0, 3), (1, 7), (5, golden[1]), (7, 3), (7, 5), (8, 2), (8, 4)] {
            let mut numbers = golden;
            numbers[at] = wrong;
            assert_eq!(LoneRequests::take(Slot(4), 4, &mut numbers.into_iter()), None, "word {at}");
        }
    }
}

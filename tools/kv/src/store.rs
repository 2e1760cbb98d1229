//! A group's in-memory keys, their deadlines, and the group's time.
//!
//! Invariants: only log entries move the time, and only a set-back entry moves it backwards, so all replicas expire the
//! same keys. A [reader's time](Store::as_of) only hides keys from that reader. No stored collection is empty.

pub(crate) mod keyspace;
pub(crate) mod layout;
mod leaf;
pub(crate) mod list;
pub(crate) mod locks;
pub(crate) mod reclaim;
pub(crate) mod slots;
pub(crate) mod sorted;
pub(crate) mod table;
mod tree;
pub(crate) mod value;

use std::borrow::Cow;
use std::cell::Cell;
use std::sync::Arc;

use crate::resp::Error;
use keyspace::{Item, ItemRef, Keyspace};
use layout::Layout;
use leaf::Record;
use locks::Locks;
use tree::Tree;
use value::{Kind, Value};

/// The most expired keys that one entry removes. Any others are already invisible to commands.
pub(crate) const EXPIRED_MAX: usize = 64;

/// The result of a read at a reader's time.
pub(crate) struct AsOf<T> {
    pub(crate) value: T,
    /// The read has met a key that has expired by the reader's time, but not by the group's. Such a result is not
    /// linearizable: an entry with an earlier timestamp may still extend the key's life.
    pub(crate) is_ahead_of_log: bool,
}

/// The read in progress. The group's time stands still between entries, so a read brings its own.
#[derive(Debug, Default)]
struct Reader {
    now_ms: Cell<u64>,
    is_ahead_of_log: Cell<bool>,
}

#[derive(Debug, Default)]
pub(crate) struct Store {
    keys: Keyspace,
    /// The keys that have a deadline, sorted by deadline.
    deadlines: Tree<8>,
    /// A separate namespace, visible only to the `LOCK.*` commands.
    pub(crate) locks: Locks,
    /// Set only in group 1.
    pub(crate) layout: Layout,
    now_ms: u64,
    /// The highest time from which `now_ms` was set back.
    set_back_from_ms: u64,
    /// The current entry may not run commands that need more memory.
    pub(crate) is_full: bool,
    /// The current entry updates a key's version only if it really changes the key.
    pub(crate) has_exact_versions: bool,
    /// The log index of the current entry.
    index: u64,
    /// The state of the deterministic random number generator.
    rng_state: Cell<u64>,
    reader: Reader,
}

impl Store {
    /// The time by which keys expire.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The time by which the current command sees keys.
    pub(crate) fn command_ms(&self) -> u64 {
        self.now_ms.max(self.reader.now_ms.get())
    }

    /// Runs `read` without the keys that have expired by `now_ms`.
    pub(crate) fn as_of<T>(&self, now_ms: u64, read: impl FnOnce() -> T) -> AsOf<T> {
        self.reader.now_ms.set(now_ms);
        let value = read();
        self.reader.now_ms.set(0);
        AsOf { value, is_ahead_of_log: self.reader.is_ahead_of_log.take() }
    }

    /// The highest time so far. Transaction deadlines use it: a transaction whose record has expired must stay expired.
    pub(crate) fn latest_ms(&self) -> u64 {
        self.now_ms.max(self.set_back_from_ms)
    }

    /// Sets the time back after a wrong clock. Expired keys stay deleted, and the other keys keep their deadlines.
    pub(crate) fn set_back(&mut self, now_ms: u64) {
        while self.next_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= self.now_ms) {
            self.advance(0);
        }
        self.set_back_from_ms = self.latest_ms();
        self.now_ms = self.now_ms.min(now_ms);
    }

    /// A copy with only `keys`, on which commands for those keys behave identically.
    pub(crate) fn copy_of(&self, keys: &[&[u8]]) -> Self {
        let deadlines = Tree::default();
        let locks = Locks::default();
        let rng_state = self.rng_state.clone();
        let reader = Reader::default();
        let mut copy = Self { keys: Keyspace::default(), deadlines, locks, rng_state, reader, ..*self };
        for key in keys {
            copy.put(key, self.item(key).map(ItemRef::to_item));
        }
        copy
    }

    /// Whether there are keys in this hash slot or a higher one.
    pub(crate) fn has_keys_from(&self, slot: u16) -> bool {
        self.keys.has_any_from(slot)
    }

    /// Starts the entry at `index`, which also seeds the random number generator identically on all replicas.
    pub(crate) fn begin(&mut self, index: u64) {
        self.index = index;
        self.rng_state.set(index);
        // A read that has panicked must not leave its time to an entry: replicas would differ.
        self.reader = Reader::default();
    }

    /// The index of the entry that last changed the key; 0 if the key does not exist.
    pub(crate) fn version(&self, key: &[u8]) -> u64 {
        self.item(key).map_or(0, |item| item.version)
    }

    /// A deterministic pseudo-random number.
    pub(crate) fn next_random(&self) -> u64 {
        // SplitMix64.
        let next = self.rng_state.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
        self.rng_state.set(next);
        let mixed = (next ^ next >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ mixed >> 31
    }

    /// A uniformly distributed pseudo-random number below `end`.
    pub(crate) fn random_below(&self, end: usize) -> usize {
        ((u128::from(self.next_random()) * end as u128) >> 64) as usize
    }

    /// Advances the time to an entry's timestamp, and removes up to [`EXPIRED_MAX`] expired keys.
    pub(crate) fn advance(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        if self.next_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= self.now_ms) {
            let due = 0..self.due(self.now_ms).min(EXPIRED_MAX);
            for record in self.deadlines.range(due.clone()) {
                _ = self.keys.remove(record.name);
            }
            self.deadlines.remove_range(due);
        }
    }

    /// How many keys have a deadline at or before this time.
    pub(crate) fn due(&self, now_ms: u64) -> usize {
        self.deadlines.count_below(now_ms.saturating_add(1))
    }

    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        (self.deadlines.len() > 0).then(|| self.deadlines.at(0).order)
    }

    fn is_live(&self, deadline_ms: Option<u64>) -> bool {
        let Some(deadline_ms) = deadline_ms else { return true };
        let is_live = deadline_ms > self.command_ms();
        if !is_live && deadline_ms > self.now_ms {
            self.reader.is_ahead_of_log.set(true);
        }
        is_live
    }

    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.keys.prefetch(keys);
    }

    pub(crate) fn item(&self, key: &[u8]) -> Option<ItemRef<'_>> {
        self.keys.get(key).filter(|item| self.is_live(item.deadline_ms))
    }

    /// The key's string value, if the key exists. Fails with `WRONGTYPE` for another type.
    pub(crate) fn text(&self, key: &[u8]) -> Result<Option<&[u8]>, Error> {
        self.item(key).map(|item| item.text().ok_or(Error::WRONG_TYPE)).transpose()
    }

    /// The key's collection, or an empty one if the key does not exist. Fails with `WRONGTYPE` for another type.
    pub(crate) fn read<T: Kind>(&self, key: &[u8]) -> Result<Cow<'_, T>, Error> {
        let collection = match self.item(key).map(|item| item.value()) {
            None => Some(Cow::Owned(T::default())),
            Some(Cow::Borrowed(value)) => T::of(value).map(Cow::Borrowed),
            Some(Cow::Owned(mut value)) => T::of_mut(&mut value).map(std::mem::take).map(Cow::Owned),
        };
        collection.ok_or(Error::WRONG_TYPE)
    }

    /// Modifies a key's value, which starts empty for a missing key. Deletes a collection that ends up empty. Fails
    /// with `WRONGTYPE` for another type.
    pub(crate) fn edit<T: Kind, R>(&mut self, key: &[u8], edit: impl FnOnce(&mut T) -> R) -> Result<R, Error> {
        self.edit_if(key, edit, |_| true)
    }

    /// Like [`edit`](Self::edit), for a closure that returns the number of elements added or removed.
    pub(crate) fn edit_some<T: Kind>(
        &mut self,
        key: &[u8],
        edit: impl FnOnce(&mut T) -> usize,
    ) -> Result<usize, Error> {
        self.edit_if(key, edit, |count| *count > 0)
    }

    /// Like [`edit`](Self::edit), but the key keeps its version unless `is_change` accepts the result.
    pub(crate) fn edit_if<T: Kind, R>(
        &mut self,
        key: &[u8],
        edit: impl FnOnce(&mut T) -> R,
        is_change: impl FnOnce(&R) -> bool,
    ) -> Result<R, Error> {
        let new = || Item { value: Arc::new(T::default().into_value()), deadline_ms: None, version: 0 };
        let mut item = self.keys.take(key).filter(|item| self.is_live(item.deadline_ms)).unwrap_or_else(new);
        let result = T::of_mut(Arc::make_mut(&mut item.value)).map(edit).ok_or(Error::WRONG_TYPE);
        if !self.has_exact_versions || result.as_ref().is_ok_and(is_change) {
            item.version = self.index;
        }
        self.put(key, Some(item));
        result
    }

    pub(crate) fn set(&mut self, key: &[u8], value: impl Into<Arc<Value>>, deadline_ms: Option<u64>) {
        self.put(key, Some(Item { value: value.into(), deadline_ms, version: self.index }));
    }

    /// Like [`set`](Self::set), for a string.
    pub(crate) fn set_text(&mut self, key: &[u8], text: &[u8], deadline_ms: Option<u64>) {
        let old = self.keys.put_text(key, text, deadline_ms, self.index);
        self.move_deadline(key, old, deadline_ms);
    }

    /// Stores an item with its existing version, or deletes the key if there is no item or its collection is empty.
    pub(crate) fn put(&mut self, key: &[u8], item: Option<Item>) {
        let Some(item) = item.filter(|item| !item.value.is_empty()) else {
            self.remove(key);
            return;
        };
        let deadline_ms = item.deadline_ms;
        let old = self.keys.put(key, item);
        self.move_deadline(key, old, deadline_ms);
    }

    fn move_deadline(&mut self, key: &[u8], old: Option<u64>, new: Option<u64>) {
        if old != new {
            if let Some(order) = old {
                _ = self.deadlines.remove(order, key);
            }
            if let Some(order) = new {
                _ = self.deadlines.insert(Record { order, name: key, value: &[] }, |_| ());
            }
        }
    }

    /// Sets or clears a key's deadline. The key must exist.
    pub(crate) fn set_deadline(&mut self, key: &[u8], deadline_ms: Option<u64>) {
        let item = self.item(key).expect("the command has found the key");
        if !self.has_exact_versions || deadline_ms.is_some() || item.deadline_ms.is_some() {
            self.set(key, item.to_item().value, deadline_ms);
        }
    }

    /// Removes a key. Returns whether it existed and had not expired.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let Some(deadline_ms) = self.keys.remove(key) else { return false };
        self.move_deadline(key, deadline_ms, None);
        self.is_live(deadline_ms)
    }

    pub(crate) fn clear(&mut self) {
        reclaim::discard(self.bytes(), (std::mem::take(&mut self.keys), std::mem::take(&mut self.deadlines)));
    }

    /// See [`Locks::take`]. Returns the owner's queue position, and the holder's fencing token.
    pub(crate) fn take_lock(&mut self, name: &[u8], owner: &[u8], lease_ms: u64, waits: bool) -> (Option<usize>, u64) {
        let position = self.locks.take(name, owner, lease_ms, waits, self.index);
        (position, self.locks.0.get(name).map_or(0, |lock| lock.token))
    }

    pub(crate) fn leave_lock(&mut self, name: &[u8], owner: &[u8], renewed: Option<u64>) -> bool {
        self.locks.leave(name, owner, renewed, self.index)
    }

    /// The number of keys in memory, including expired ones.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// The number of unexpired keys.
    pub(crate) fn live_len(&self) -> usize {
        let expired = self.due(self.command_ms());
        if expired > self.due(self.now_ms) {
            self.reader.is_ahead_of_log.set(true);
        }
        self.len() - expired
    }

    pub(crate) fn expiring(&self) -> usize {
        self.deadlines.len()
    }

    /// Estimated memory usage. Tree branches and the allocator's size classes add about a quarter to the records.
    pub(crate) fn bytes(&self) -> usize {
        (self.keys.bytes() + self.deadlines.bytes()) / 4 * 5
    }

    /// The index of the last entry.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// A copy-on-write snapshot of all keys.
    pub(crate) fn freeze(&self) -> Keyspace {
        self.keys.clone()
    }

    /// The unexpired keys, starting at `rank`.
    pub(crate) fn keys_from(&self, rank: usize) -> impl Iterator<Item = &[u8]> {
        self.keys.iter_from(rank).filter(|(_, item)| self.is_live(item.deadline_ms)).map(|(key, _)| key)
    }

    /// One page of keys from the cursor `from`, and the next cursor, which is 0 at the end.
    pub(crate) fn scan(&self, from: u64, count: usize) -> (u64, impl Iterator<Item = (&[u8], ItemRef<'_>)>) {
        let (next, found) = self.keys.scan(from, count);
        (next, found.filter(|(_, item)| self.is_live(item.deadline_ms)))
    }

    pub(crate) fn pick(&self) -> Option<&[u8]> {
        self.keys_from(self.random_below(self.len())).chain(self.keys_from(0)).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_changed_only_where_nobody_else_sees_it() {
        for len in [3, 3000] {
            let mut store = Store::default();
            store.set_text(b"key", &vec![1; len], None);
            let frozen = store.freeze();
            store.set_text(b"key", &vec![2; len], None);
            let before = store.item(b"key").unwrap().to_item();
            store.begin(7);
            store.edit(b"key", |text: &mut Vec<u8>| text.fill(3)).unwrap();
            let texts = [
                frozen.get(b"key").unwrap().text(),
                Vec::of(&before.value).map(Vec::as_slice),
                store.text(b"key").unwrap(),
            ];
            assert_eq!(texts.map(|text| text.unwrap()[0]), [1, 2, 3]);
            assert_eq!(store.version(b"key"), 7);
            store.set_deadline(b"key", Some(5));
            assert_eq!(store.next_deadline_ms(), Some(5));
            store.remove(b"key");
            assert_eq!((store.bytes(), store.next_deadline_ms()), (0, None));
        }
    }

    #[test]
    fn a_collection_leaves_its_key_as_it_grows_and_returns_as_it_shrinks() {
        let mut store = Store::default();
        let mut sizes = Vec::new();
        for number in 0..500_u32 {
            sizes.push(store.bytes());
            store
                .edit(b"key", |set: &mut sorted::Sorted| set.insert(&number.to_be_bytes(), -f64::from(number)))
                .unwrap();
            assert_eq!(store.read::<sorted::Sorted>(b"key").unwrap().rank(&[0; 4], 0.0), Ok(number as usize));
        }
        for _ in 0..500 {
            store.edit(b"key", |set: &mut sorted::Sorted| set.remove_range(0..1)).unwrap();
            let size = sizes.pop().unwrap();
            assert!(sizes.len() > 10 || store.bytes() == size, "{} members", sizes.len());
        }
    }

    #[test]
    fn what_is_expired_is_gone_at_once_and_removed_step_by_step() {
        let mut store = Store::default();
        for number in 0..1000_u32 {
            store.set(&number.to_le_bytes(), Value::Text(vec![1]), Some(u64::from(number % 2) * 1000 + 10));
        }
        store.advance(10);
        assert_eq!(store.keys_from(0).count(), 500);
        assert_eq!((store.len(), store.due(10)), (1000 - EXPIRED_MAX, 500 - EXPIRED_MAX));
        (0..20).for_each(|_| store.advance(5));
        assert_eq!((store.len(), store.now_ms(), store.next_deadline_ms()), (500, 10, Some(1010)));
        store.advance(1 << 40);
        (0..20).for_each(|_| store.advance(0));
        assert_eq!((store.len(), store.bytes()), (0, 0));
    }
}

//! All keys of a group, their deadlines, and the store's own time.
//!
//! Invariants: time comes only with commands from the log, and goes back only by an entry that says so, so every replica
//! finds the same keys expired. No collection is empty.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::command::Error;
use crate::layout::Layout;
use crate::locks::Locks;
use crate::slots::Slots;
use crate::table::Weight;
use crate::value::{Kind, Value};

/// The most keys that one command removes because their time is over. The others are already as good as gone.
const EXPIRED_MAX: usize = 64;

/// What a key holds, and for how long.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    /// Shared with checkpoints that are being written: copied when it changes meanwhile.
    pub(crate) value: Arc<Value>,
    pub(crate) deadline_ms: Option<u64>,
    /// The index of the entry that has changed it last.
    pub(crate) version: u64,
}

impl Weight for Item {
    fn weight(&self) -> usize {
        self.value.weight() + if self.deadline_ms.is_some() { 64 } else { 16 }
    }
}

/// Keys and what they hold.
#[derive(Debug, Default)]
pub(crate) struct Store {
    keys: Slots,
    deadlines: BTreeSet<(u64, Box<[u8]>)>,
    /// These are no keys: only their own commands know them.
    pub(crate) locks: Locks,
    /// Only the first group has one.
    pub(crate) layout: Layout,
    now_ms: u64,
    /// The latest time from which it was set back.
    set_back_from_ms: u64,
    /// The entry that is being executed may take up no more room.
    pub(crate) is_full: bool,
    /// It gives new versions only to keys that it really changes.
    pub(crate) has_exact_versions: bool,
    /// The index of the entry that is being executed.
    index: u64,
    /// The last number that was drawn.
    drawn: Cell<u64>,
}

impl Store {
    /// The time by which keys expire.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The latest time that it ever had. Transactions go by this: the ledger forgets them as it passes, and must not meet them again.
    pub(crate) fn latest_ms(&self) -> u64 {
        self.now_ms.max(self.set_back_from_ms)
    }

    /// Undoes the time of a wrong clock. Keys that have expired stay away, and the others keep their deadlines.
    pub(crate) fn set_back(&mut self, now_ms: u64) {
        while self.next_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= self.now_ms) {
            self.advance(0);
        }
        (self.set_back_from_ms, self.now_ms) = (self.latest_ms(), self.now_ms.min(now_ms));
    }

    /// A store with only these keys, in which commands on them do the same.
    pub(crate) fn copy_of(&self, keys: &[&[u8]]) -> Self {
        let (deadlines, locks, drawn) = (BTreeSet::new(), Locks::default(), self.drawn.clone());
        let mut copy = Self { keys: Slots::default(), deadlines, locks, drawn, ..*self };
        keys.iter().for_each(|key| copy.put(key, self.item(key).cloned()));
        copy
    }

    /// Whether there are keys in this hash slot or a higher one.
    pub(crate) fn has_keys_from(&self, slot: u16) -> bool {
        self.keys.has_any_from(slot)
    }

    /// The entry with this index is executed from here on. It draws the same numbers on all replicas.
    pub(crate) fn begin(&mut self, index: u64) {
        self.index = index;
        self.drawn.set(index);
    }

    /// The index of the entry that has changed a key last; 0 if it is not there.
    pub(crate) fn version(&self, key: &[u8]) -> u64 {
        self.item(key).map_or(0, |item| item.version)
    }

    /// A number that looks random.
    pub(crate) fn draw(&self) -> u64 {
        // SplitMix64.
        let next = self.drawn.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
        self.drawn.set(next);
        let mixed = (next ^ next >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ mixed >> 31
    }

    /// A command came at this time. Removes some of what is expired.
    pub(crate) fn advance(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        for _ in 0..EXPIRED_MAX {
            let Some((_, key)) = self.deadlines.first().filter(|(deadline_ms, _)| *deadline_ms <= self.now_ms) else {
                return;
            };
            let key = key.clone();
            self.remove(&key);
        }
    }

    /// When the next key expires.
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.deadlines.first().map(|(deadline_ms, _)| *deadline_ms)
    }

    fn is_live(&self, item: &Item) -> bool {
        item.deadline_ms.is_none_or(|deadline_ms| deadline_ms > self.now_ms)
    }

    /// See [`Slots::prefetch`].
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.keys.prefetch(keys);
    }

    pub(crate) fn item(&self, key: &[u8]) -> Option<&Item> {
        self.keys.get(key).filter(|item| self.is_live(item))
    }

    /// What a key holds, if it is there.
    ///
    /// # Errors
    /// If it holds another type.
    pub(crate) fn read<T: Kind>(&self, key: &[u8]) -> Result<Option<&T>, Error> {
        self.item(key).map(|item| T::of(&item.value).ok_or(Error::WRONG_TYPE)).transpose()
    }

    /// Changes what a key holds, which is empty at first if the key is not there. It goes if it is empty afterwards.
    ///
    /// # Errors
    /// If it holds another type.
    pub(crate) fn edit<T: Kind, R>(&mut self, key: &[u8], edit: impl FnOnce(&mut T) -> R) -> Result<R, Error> {
        self.edit_if(key, edit, |_| true)
    }

    /// Like [`edit`](Self::edit), for what returns how many elements it has added or removed.
    pub(crate) fn edit_some<T: Kind>(
        &mut self,
        key: &[u8],
        edit: impl FnOnce(&mut T) -> usize,
    ) -> Result<usize, Error> {
        self.edit_if(key, edit, |count| *count > 0)
    }

    /// Like [`edit`](Self::edit), but the key keeps its version unless the result `is_change`.
    pub(crate) fn edit_if<T: Kind, R>(
        &mut self,
        key: &[u8],
        edit: impl FnOnce(&mut T) -> R,
        is_change: impl FnOnce(&R) -> bool,
    ) -> Result<R, Error> {
        if self.item(key).is_none() {
            self.remove(key);
            self.keys.insert(key, Item { value: Arc::new(T::default().into_value()), deadline_ms: None, version: 0 });
        }
        let (index, is_exact) = (self.index, self.has_exact_versions);
        let change = |item: &mut Item| {
            let result = T::of_mut(Arc::make_mut(&mut item.value)).map(edit).ok_or(Error::WRONG_TYPE);
            if !is_exact || result.as_ref().is_ok_and(is_change) {
                item.version = index;
            }
            (result, item.value.is_empty())
        };
        let (result, is_empty) = self.keys.edit(key, change).expect("it is there");
        if is_empty {
            self.remove(key);
        }
        result
    }

    /// Sets what a key holds, and until when.
    pub(crate) fn set(&mut self, key: &[u8], value: impl Into<Arc<Value>>, deadline_ms: Option<u64>) {
        self.put(key, Some(Item { value: value.into(), deadline_ms, version: self.index }));
    }

    /// Like [`set`](Self::set), for a string. One of the same length is overwritten, unless a checkpoint or a transaction still
    /// needs it: to free the old one would wait for more memory that is not in the cache.
    pub(crate) fn set_text(&mut self, key: &[u8], text: &[u8], deadline_ms: Option<u64>) {
        let index = self.index;
        let overwrite = |item: &mut Item| match Arc::get_mut(&mut item.value) {
            Some(Value::Text(old)) if old.len() == text.len() && item.deadline_ms == deadline_ms => {
                old.copy_from_slice(text);
                item.version = index;
                true
            }
            _ => false,
        };
        if self.keys.edit(key, overwrite) != Some(true) {
            self.set(key, Value::Text(text.to_vec()), deadline_ms);
        }
    }

    /// Gives a key back what it held at some time.
    pub(crate) fn put(&mut self, key: &[u8], item: Option<Item>) {
        let Some(item) = item.filter(|item| !item.value.is_empty()) else {
            self.remove(key);
            return;
        };
        let deadline_ms = item.deadline_ms;
        if let Some(old) = self.keys.insert(key, item).and_then(|old| old.deadline_ms) {
            self.deadlines.remove(&(old, key.into()));
        }
        self.deadlines.extend(deadline_ms.map(|deadline_ms| (deadline_ms, key.into())));
    }

    /// Sets until when a key is there.
    pub(crate) fn keep_until(&mut self, key: &[u8], deadline_ms: Option<u64>) {
        if self.has_exact_versions
            && deadline_ms.is_none()
            && self.item(key).is_some_and(|item| item.deadline_ms.is_none())
        {
            return;
        }
        let index = self.index;
        let change = |item: &mut Item| {
            item.version = index;
            std::mem::replace(&mut item.deadline_ms, deadline_ms)
        };
        let old = self.keys.edit(key, change).flatten();
        if let Some(old) = old {
            self.deadlines.remove(&(old, key.into()));
        }
        self.deadlines.extend(deadline_ms.map(|deadline_ms| (deadline_ms, key.into())));
    }

    /// Removes a key, and returns what it held.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Item> {
        let item = self.keys.remove(key)?;
        if let Some(deadline_ms) = item.deadline_ms {
            self.deadlines.remove(&(deadline_ms, key.into()));
        }
        Some(item).filter(|item| self.is_live(item))
    }

    pub(crate) fn clear(&mut self) {
        (self.keys, self.deadlines) = (Slots::default(), BTreeSet::new());
    }

    /// Takes a lock or a turn: how many are before this owner, and the holder's token.
    pub(crate) fn take_lock(&mut self, name: &[u8], owner: &[u8], lease_ms: u64, waits: bool) -> (Option<usize>, u64) {
        let place = self.locks.take(name, owner, lease_ms, waits, self.index);
        (place, self.locks.0.get(name).map_or(0, |lock| lock.token))
    }

    pub(crate) fn leave_lock(&mut self, name: &[u8], owner: &[u8], renewed: Option<u64>) -> bool {
        self.locks.leave(name, owner, renewed, self.index)
    }

    /// How many keys there are. As in Redis, some may be expired.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// What all of it takes up in memory, about, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.keys.bytes()
    }

    /// All keys as they are now, whatever happens to them later.
    pub(crate) fn freeze(&self) -> Slots {
        self.keys.clone()
    }

    /// All keys that are not expired.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &Item)> {
        self.keys.iter().filter(|(_, item)| self.is_live(item))
    }

    /// Some keys from a place on, and where to go on; 0 at the end.
    pub(crate) fn walk(&self, from: u64, count: usize) -> (u64, Vec<(&[u8], &Item)>) {
        let (next, mut found) = self.keys.walk(from, count);
        found.retain(|(_, item)| self.is_live(item));
        (next, found)
    }

    /// One of the keys.
    pub(crate) fn pick(&self) -> Option<&[u8]> {
        let (key, _) = self.keys.pick(self.draw())?;
        self.item(key).map(|_| key).or_else(|| self.iter().next().map(|(key, _)| key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_overwritten_only_where_nobody_else_sees_it() {
        let text = |item: Option<&Item>| Vec::of(&item.unwrap().value).unwrap().clone();
        let mut store = Store::default();
        store.set_text(b"key", b"one", None);
        let frozen = store.freeze();
        store.set_text(b"key", b"two", None);
        let before = store.item(b"key").cloned();
        store.set_text(b"key", b"six", None);
        store.begin(7);
        store.set_text(b"key", b"ten", None);
        assert_eq!(
            [text(frozen.get(b"key")), text(before.as_ref()), text(store.item(b"key"))],
            [b"one", b"two", b"ten"]
        );
        assert_eq!(store.version(b"key"), 7);
        store.set_text(b"key", b"ten", Some(5));
        assert_eq!(store.next_deadline_ms(), Some(5));
    }

    #[test]
    fn what_is_expired_is_gone_at_once_and_removed_step_by_step() {
        let mut store = Store::default();
        for number in 0..1000_u32 {
            store.set(&number.to_le_bytes(), Value::Text(vec![1]), Some(u64::from(number % 2) * 1000 + 10));
        }
        store.advance(10);
        assert_eq!(store.iter().count(), 500);
        assert_eq!(store.len(), 1000 - EXPIRED_MAX);
        (0..20).for_each(|_| store.advance(5));
        assert_eq!((store.len(), store.now_ms(), store.next_deadline_ms()), (500, 10, Some(1010)));
        store.advance(1 << 40);
        (0..20).for_each(|_| store.advance(0));
        assert_eq!((store.len(), store.bytes()), (0, 0));
    }
}

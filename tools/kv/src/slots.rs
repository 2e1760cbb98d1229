//! Keys by hash slot, as in Redis Cluster.
//!
//! A copy of all of them costs one pointer per slot. Whoever changes a slot that is part of a copy copies the slot first, but
//! none of the values in it.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;

use crate::store::Item;
use crate::table::Table;
use crate::value::Kind;

/// How many slots there are.
pub(crate) const SLOTS: u16 = 16_384;

/// The hash slot of a key: that of what stands between the first `{` and the next `}`, if there is anything.
pub(crate) fn slot_of(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        rest.iter().position(|byte| *byte == b'}').filter(|end| *end > 0).map(|end| &rest[..end])
    });
    crc16(tag.unwrap_or(key)) % SLOTS
}

/// The slots of one of so many groups, which are counted from 1.
pub(crate) fn slots_of(group: u64, groups: u64) -> std::ops::Range<u16> {
    let begin = |group: u64| (group * u64::from(SLOTS)).div_ceil(groups) as u16;
    begin(group - 1)..begin(group)
}

/// What the upper byte of a checksum becomes.
const STEPS: [u16; 256] = {
    let mut steps = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let (mut crc, mut bit) = ((byte as u16) << 8, 0);
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
            bit += 1;
        }
        steps[byte] = crc;
        byte += 1;
    }
    steps
};

/// CRC-16/XMODEM.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc: u16, byte| crc << 8 ^ STEPS[usize::from((crc >> 8) as u8 ^ byte)])
}

/// All keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slots {
    /// From the slot `first` on: a group has a range of them. One without keys has no table.
    tables: VecDeque<Option<Arc<Table<Item>>>>,
    first: u16,
    len: usize,
    bytes: usize,
}

impl Slots {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Item> {
        self.table(key)?.get(key)
    }

    fn table(&self, key: &[u8]) -> Option<&Table<Item>> {
        self.tables.get(usize::from(slot_of(key).checked_sub(self.first)?))?.as_deref()
    }

    /// Brings keys into the processor's cache. A search mostly waits for memory, one pointer after the other; the waits
    /// overlap if each step is taken for all keys before the next.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let tables: Vec<_> = keys.filter_map(|key| Some((self.table(key)?, key))).collect();
        black_box(tables.iter().map(|(table, _)| table.len()).max());
        tables.iter().for_each(|(table, _)| table.prefetch());
        let items: Vec<&Item> = tables.iter().filter_map(|(table, key)| table.get(key)).collect();
        black_box(items.iter().map(|item| Arc::strong_count(&item.value)).max());
        for text in items.iter().filter_map(|item| Vec::of(&item.value)) {
            black_box((text.first().copied(), text.last().copied()));
        }
    }

    /// Where a slot's table is, once there is room for it.
    fn reach(&mut self, slot: u16) -> usize {
        if self.tables.is_empty() {
            self.first = slot;
        }
        (slot..self.first).for_each(|_| self.tables.push_front(None));
        self.first = self.first.min(slot);
        let at = usize::from(slot - self.first);
        if at >= self.tables.len() {
            self.tables.resize(at + 1, None);
        }
        at
    }

    /// The slots with keys, from this one on.
    fn tables_from(&self, slot: u16) -> impl Iterator<Item = (u16, &Table<Item>)> {
        let tables = self.tables.iter().skip(slot.saturating_sub(self.first).into());
        tables.zip(slot.max(self.first)..).filter_map(|(table, slot)| Some((slot, table.as_deref()?)))
    }

    pub(crate) fn has_any_from(&self, slot: u16) -> bool {
        self.tables_from(slot).next().is_some()
    }

    fn change<R>(&mut self, key: &[u8], change: impl FnOnce(&mut Table<Item>) -> R) -> R {
        let at = self.reach(slot_of(key));
        let table = Arc::make_mut(self.tables[at].get_or_insert_default());
        let (len, bytes) = (table.len(), table.bytes());
        let result = change(table);
        (self.len, self.bytes) = (self.len - len + table.len(), self.bytes - bytes + table.bytes());
        if table.len() == 0 {
            self.tables[at] = None;
        }
        result
    }

    pub(crate) fn insert(&mut self, key: &[u8], item: Item) -> Option<Item> {
        self.change(key, |table| table.insert(key, item))
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Item> {
        self.get(key)?;
        self.change(key, |table| table.remove(key))
    }

    pub(crate) fn edit<R>(&mut self, key: &[u8], edit: impl FnOnce(&mut Item) -> R) -> Option<R> {
        self.get(key)?;
        self.change(key, |table| table.edit(key, edit))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &Item)> {
        self.tables.iter().flatten().flat_map(|table| table.iter())
    }

    /// At least `count` keys from a place on, if there are so many, and where to go on; 0 at the end.
    pub(crate) fn walk(&self, from: u64, count: usize) -> (u64, Vec<(&[u8], &Item)>) {
        let (first, mut place) = ((from >> 32) as u16, from & u64::from(u32::MAX));
        let mut found = Vec::new();
        for (slot, table) in self.tables_from(first) {
            let before = u64::from(slot) << 32;
            if found.len() >= count {
                return (before, found);
            }
            let (next, more) = table.walk(if slot == first { place } else { 0 }, count - found.len());
            found.extend(more);
            if next > 0 {
                return (before | next, found);
            }
            place = 0;
        }
        (0, found)
    }

    /// One of the keys, chosen by a number.
    pub(crate) fn pick(&self, number: u64) -> Option<(&[u8], &Item)> {
        let slot = (number >> 32) as u16 % SLOTS;
        let after = self.tables_from(slot).next().or_else(|| self.tables_from(0).next());
        after.and_then(|(_, table)| table.pick(number & u64::from(u32::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
        assert_eq!((slot_of(b"foo"), slot_of(b"{foo}bar"), slot_of(b"x{foo}{bar}")), (12182, 12182, 12182));
        assert_eq!(slot_of(b"{}foo"), crc16(b"{}foo") % SLOTS);
    }
}

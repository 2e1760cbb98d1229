//! Maps the slots of a group that took effect to the index of their first entry.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, RangeInclusive};

use synod_core::Slot;

/// The arguments of [`Indexes::push`].
pub(crate) type IndexRun = (Slot, u64, u64);

/// (slot, index of its first entry), in order. A large entry is listed under the slot of its first part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Indexes {
    firsts: VecDeque<(Slot, u64)>,
    /// How many slots each large entry has, by its first slot.
    large: BTreeMap<Slot, u64>,
}

impl Indexes {
    /// Records entries that took effect in the `slots` slots ending at `slot`.
    pub(crate) fn push(&mut self, slot: Slot, slots: u64, first_index: u64) {
        let first = Slot(slot.0 + 1 - slots);
        self.firsts.push_back((first, first_index));
        if slots > 1 {
            self.large.insert(first, slots);
        }
    }

    /// How many slots the entries that begin in `slot` occupy.
    pub(crate) fn slots(&self, slot: Slot) -> u64 {
        self.large.get(&slot).copied().unwrap_or(1)
    }

    /// Whether a large entry has this index or a later one.
    pub(crate) fn has_large_from(&self, index: u64) -> bool {
        let first = self.firsts.get(self.partition_point(|(_, first)| *first < index));
        first.is_some_and(|(slot, _)| self.large.range(slot..).next().is_some())
    }

    /// Like `VecDeque::partition_point`, but tries the newest element first: most searches end there, and each step of
    /// a binary search is a cache miss.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&(Slot, u64)) -> bool) -> usize {
        if self.firsts.back().is_some_and(&is_before) {
            self.firsts.len()
        } else {
            self.firsts.partition_point(is_before)
        }
    }

    /// Removes all entries that begin at or before `slot`.
    pub(crate) fn trim(&mut self, slot: Slot) {
        while self.firsts.front().is_some_and(|(of, _)| *of <= slot) {
            self.firsts.pop_front();
        }
        while self.large.first_key_value().is_some_and(|(of, _)| *of <= slot) {
            self.large.pop_first();
        }
    }

    /// Replaces the entries that begin in these slots. None of the replaced entries is large.
    pub(crate) fn replace(&mut self, slots: RangeInclusive<Slot>, runs: impl IntoIterator<Item = IndexRun>) {
        let mut later = self.firsts.split_off(self.partition_point(|(slot, _)| slot <= slots.end()));
        self.firsts.truncate(self.partition_point(|(slot, _)| slot < slots.start()));
        runs.into_iter().for_each(|(slot, slots, first_index)| self.push(slot, slots, first_index));
        self.firsts.append(&mut later);
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Deref for Indexes {
    type Target = VecDeque<(Slot, u64)>;

    fn deref(&self) -> &Self::Target {
        &self.firsts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_entry_is_under_its_first_slot() {
        let mut indexes = Indexes::default();
        indexes.push(Slot(2), 1, 1);
        indexes.push(Slot(6), 4, 3);
        indexes.push(Slot(7), 1, 4);
        assert_eq!(*indexes, [(Slot(2), 1), (Slot(3), 3), (Slot(7), 4)]);
        assert_eq!((indexes.slots(Slot(2)), indexes.slots(Slot(3)), indexes.slots(Slot(7))), (1, 4, 1));
        // Trimming one part trims the whole entry.
        indexes.trim(Slot(4));
        assert_eq!(*indexes, [(Slot(7), 4)]);
        assert_eq!(indexes.slots(Slot(3)), 1);
    }
}

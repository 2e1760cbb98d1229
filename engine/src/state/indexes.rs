//! Maps the slots of a group that took effect to the index of their first entry.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use synod_core::Slot;

/// The arguments of [`Indexes::push`].
pub(crate) type IndexRun = (Slot, u64, u64);

/// A [`Run`] is stored once it has this many elements, so that no single slot has much to copy.
const RUN_MAX: u32 = 32;

/// Consecutive slots with equally many entries.
#[derive(Clone, Copy, Debug, Default)]
struct Run {
    slot: Slot,
    index: u64,
    entries: u32,
    len: u32,
}

impl Run {
    fn at(self, position: usize) -> (Slot, u64) {
        (Slot(self.slot.0 + position as u64), self.index + position as u64 * u64::from(self.entries))
    }
}

/// (slot, index of its first entry), in order. A large entry is listed under the slot of its first part.
#[derive(Clone, Debug, Default)]
#[repr(C)]
pub(crate) struct Indexes {
    /// Follows `earlier`. Among thousands of groups, most slots have one entry, and then touch no other memory.
    newest: Run,
    earlier: VecDeque<(Slot, u64)>,
    /// How many slots each large entry has, by its first slot.
    large: BTreeMap<Slot, u64>,
}

impl Indexes {
    /// The leading bytes of this struct that most slots touch.
    pub(crate) const HOT_BYTES: usize = size_of::<Run>();

    /// Records entries that took effect in the `slots` slots ending at `slot`.
    #[inline]
    pub(crate) fn push(&mut self, slot: Slot, slots: u64, first_index: u64) {
        let first = Slot(slot.0 + 1 - slots);
        let run = &mut self.newest;
        if run.len == 1 {
            // A run's second element shows how many entries each of its slots has.
            run.entries = first_index.wrapping_sub(run.index) as u32;
        }
        if (1..RUN_MAX).contains(&run.len) && run.at(run.len as usize) == (first, first_index) {
            run.len += 1;
        } else {
            self.end_run();
            self.newest = Run { slot: first, index: first_index, entries: 0, len: 1 };
        }
        if slots > 1 {
            self.large.insert(first, slots);
        }
    }

    fn end_run(&mut self) {
        let run = std::mem::take(&mut self.newest);
        self.earlier.extend((0..run.len as usize).map(|position| run.at(position)));
    }

    pub(crate) fn len(&self) -> usize {
        self.earlier.len() + self.newest.len as usize
    }

    pub(crate) fn get(&self, position: usize) -> Option<(Slot, u64)> {
        (position < self.len()).then(|| self.at(position))
    }

    /// Panics beyond the end.
    pub(crate) fn at(&self, position: usize) -> (Slot, u64) {
        assert!(position < self.len(), "the slot is listed");
        match position.checked_sub(self.earlier.len()) {
            Some(in_run) => self.newest.at(in_run),
            None => self.earlier[position],
        }
    }

    pub(crate) fn last(&self) -> Option<(Slot, u64)> {
        self.get(self.len().checked_sub(1)?)
    }

    /// The elements from a position on.
    pub(crate) fn iter_from(&self, start: usize) -> impl Iterator<Item = (Slot, u64)> + Clone {
        (start..self.len()).map(|position| self.at(position))
    }

    /// How many slots the entries that begin in `slot` occupy.
    pub(crate) fn slots(&self, slot: Slot) -> u64 {
        self.large.get(&slot).copied().unwrap_or(1)
    }

    /// Whether a large entry has this index or a later one.
    pub(crate) fn has_large_from(&self, index: u64) -> bool {
        let first = self.get(self.partition_point(|(_, first)| *first < index));
        first.is_some_and(|(slot, _)| self.large.range(slot..).next().is_some())
    }

    /// Like `VecDeque::partition_point`, but tries the newest elements first: most searches end there, and each step of
    /// a binary search is a cache miss.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&(Slot, u64)) -> bool) -> usize {
        let newest = (self.earlier.len()..self.len()).rfind(|position| is_before(&self.at(*position)));
        match newest {
            Some(position) => position + 1,
            None => self.earlier.partition_point(&is_before),
        }
    }

    /// Removes all entries that begin at or before `slot`.
    pub(crate) fn trim(&mut self, slot: Slot) {
        self.end_run();
        while self.earlier.front().is_some_and(|(first, _)| *first <= slot) {
            self.earlier.pop_front();
        }
        while self.large.first_key_value().is_some_and(|(first, _)| *first <= slot) {
            self.large.pop_first();
        }
    }

    /// Replaces the entries that begin in these slots. The replaced large entries must be among the new ones.
    pub(crate) fn replace(&mut self, slots: RangeInclusive<Slot>, runs: impl IntoIterator<Item = IndexRun>) {
        self.end_run();
        let mut later = self.earlier.split_off(self.partition_point(|(slot, _)| slot <= slots.end()));
        self.earlier.truncate(self.partition_point(|(slot, _)| slot < slots.start()));
        for (slot, slots, first_index) in runs {
            self.push(slot, slots, first_index);
        }
        self.end_run();
        self.earlier.append(&mut later);
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl PartialEq for Indexes {
    fn eq(&self, other: &Self) -> bool {
        self.iter_from(0).eq(other.iter_from(0)) && self.large == other.large
    }
}

impl Eq for Indexes {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_entry_is_under_its_first_slot() {
        let mut indexes = Indexes::default();
        indexes.push(Slot(2), 1, 1);
        indexes.push(Slot(6), 4, 3);
        indexes.push(Slot(7), 1, 4);
        assert_eq!(Vec::from_iter(indexes.iter_from(0)), [(Slot(2), 1), (Slot(3), 3), (Slot(7), 4)]);
        assert_eq!((indexes.slots(Slot(2)), indexes.slots(Slot(3)), indexes.slots(Slot(7))), (1, 4, 1));
        // Trimming one part trims the whole entry.
        indexes.trim(Slot(4));
        assert_eq!(Vec::from_iter(indexes.iter_from(0)), [(Slot(7), 4)]);
        assert_eq!(indexes.slots(Slot(3)), 1);
    }

    #[test]
    fn runs_of_equal_slots_read_like_a_list() {
        let (mut indexes, mut list, mut last) = (Indexes::default(), Vec::new(), (Slot(100), 1));
        let sizes = [1, 2, 65_536, 1 << 32, (1 << 32) + 1, 1];
        // Runs of many lengths, which end with another size, with a slot without entries, or with a trim.
        for (run, len) in [1, 2, 3, 31, 32, 33, 70].repeat(8).into_iter().enumerate() {
            for step in 0..len {
                last = (Slot(last.0.0 + 1 + u64::from(step == 0 && run % 3 == 0)), last.1 + sizes[run / 2 % 6]);
                indexes.push(last.0, 1, last.1);
                list.push(last);
                assert!(indexes.iter_from(0).eq(list.iter().copied()) && indexes.last() == Some(last));
                for back in [0, 1, 5, 40, 100] {
                    let is_before = |(slot, _): &(Slot, u64)| slot.0 <= last.0.0 - back;
                    assert_eq!(indexes.partition_point(is_before), list.partition_point(is_before));
                }
            }
            if run % 5 == 4 {
                indexes.trim(Slot(last.0.0 - 10));
                list.retain(|(slot, _)| slot.0 > last.0.0 - 10);
            }
        }
    }
}

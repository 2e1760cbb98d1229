//! The *holes* of a replica's log: chosen slots after its start whose values it lacks, or cannot give indexes.
//!
//! Indexes come from a replay, which cannot pass a hole. So a value that fills one travels with its index, as a compaction
//! copy does. In [`Indexes`], a slot of a hole *stands in* for the entries that are missing before the next known ones,
//! so whoever looks for one of them finds the hole.
//!
//! Invariant: between two batches with known indexes there is a stand-in exactly if entries are missing.

use std::ops::{Range, RangeInclusive};

use synod_core::Slot;

use super::indexes::{IndexRun, Indexes};
use super::ranges::IndexRanges;

/// The first index in the copy of a value in a hole. Its effect is unknown, but another replica's replay may need it.
pub(crate) const UNINDEXED: u64 = u64::MAX;

/// The effect of a chosen value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IndexedValue {
    pub(crate) slot: Slot,
    /// How many slots the entry that ends with this value occupies: more than one for a large entry.
    pub(crate) slots: u64,
    /// The index of the value's first entry; 0 if the value had no effect.
    pub(crate) first_index: u64,
    pub(crate) entries: u64,
}

/// What a summary says of its log's holes. Recovery finds the single holes by the absence of values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordedHoles {
    /// The first slot of the first hole, and the last slot of the last.
    pub(crate) first: Slot,
    pub(crate) last: Slot,
    /// The highest retention floor that the replica knew.
    pub(crate) floor: u64,
    /// If the summary installs a peer's state: the last slot before the hole that this leaves.
    pub(crate) kept: Option<Slot>,
}

impl RecordedHoles {
    pub(crate) fn slots(self) -> RangeInclusive<Slot> {
        self.first..=self.last
    }
}

/// The entries of consecutive slots.
struct Batch {
    first: Slot,
    slots: u64,
    indexes: Range<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Holes {
    slots: IndexRanges,
}

impl Holes {
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The holes, as ranges of slot numbers.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Range<u64>> + ExactSizeIterator + Clone {
        self.slots.iter()
    }

    /// The slot after the hole that has `slot`.
    pub(crate) fn end_of(&self, slot: Slot) -> Option<Slot> {
        self.slots.next_from(slot.0).filter(|hole| hole.start == slot.0).map(|hole| Slot(hole.end))
    }

    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.end_of(slot).is_some()
    }

    pub(crate) fn to_record(&self, floor: u64, kept: Option<Slot>) -> Option<RecordedHoles> {
        let first = Slot(self.iter().next()?.start);
        let last = Slot(self.iter().next_back()?.end - 1);
        Some(RecordedHoles { first, last, floor, kept })
    }

    /// Makes a hole of slots whose entries, or their stand-in, the log's indexes list already.
    pub(crate) fn add(&mut self, slots: RangeInclusive<Slot>) {
        self.slots.insert(slots.start().0..slots.end().0 + 1);
    }

    /// Makes a hole of slots that are new to the log, and have these entries.
    pub(crate) fn open(&mut self, slots: RangeInclusive<Slot>, entries: Range<u64>, indexes: &mut Indexes) {
        if !slots.is_empty() && !entries.is_empty() {
            indexes.replace(slots.clone(), [(*slots.start(), 1, entries.start)]);
        }
        self.add(slots);
    }

    /// Takes slots out of their holes, without a change to the log's indexes.
    pub(crate) fn remove(&mut self, slots: RangeInclusive<Slot>) {
        self.slots.remove(slots.start().0..slots.end().0 + 1);
    }

    /// Fills slots, given in order, of a log that ends before `next_index`.
    pub(crate) fn fill(&mut self, values: &[IndexedValue], indexes: &mut Indexes, next_index: u64) {
        let (Some(first), Some(last)) = (values.first(), values.last()) else { return };
        let end = indexes.partition_point(|(slot, _)| *slot <= last.slot);
        let start = indexes.partition_point(|(slot, _)| *slot <= first.slot).saturating_sub(1);
        let index_at = |position: usize| indexes.get(position).map_or(next_index, |(_, index)| index);
        let mut batches = Vec::new();
        for position in start..end {
            let (first, index) = indexes.at(position);
            let slots = indexes.slots(first);
            if slots > 1 || !self.contains(first) {
                batches.push(Batch { first, slots, indexes: index..index_at(position + 1) });
            }
        }
        for &IndexedValue { slot, slots, first_index, entries } in values {
            self.remove(slot..=slot);
            if first_index > 0 && slots <= slot.0 {
                let first = Slot(slot.0 + 1 - slots);
                batches.push(Batch { first, slots, indexes: first_index..first_index.saturating_add(entries) });
            }
        }
        if start == end {
            return;
        }
        batches.sort_by_key(|batch| batch.first);
        let (listed, _) = indexes.at(start);
        let limit = indexes.get(end).map_or(Slot(u64::MAX), |(slot, _)| slot);
        let runs = self.with_stand_ins(batches, listed..limit, index_at(start)..index_at(end));
        indexes.replace(listed..=limit.prev(), runs);
    }

    /// The runs for `entries`, which lie in `slots`. Leaves out the batches that contradict earlier ones, or repeat them.
    fn with_stand_ins(&self, batches: Vec<Batch>, slots: Range<Slot>, entries: Range<u64>) -> Vec<IndexRun> {
        let mut runs = Vec::new();
        let mut next_slot = slots.start;
        let mut next_index = entries.start;
        let stand_in = |slots: Range<Slot>, missing: Range<u64>| {
            let hole = self.slots.next_from(slots.start.0).filter(|hole| hole.start < slots.end.0)?;
            (!missing.is_empty()).then_some((Slot(hole.start), 1, missing.start))
        };
        for Batch { first, slots, indexes } in batches {
            if next_index <= indexes.start && indexes.end <= entries.end {
                runs.extend(stand_in(next_slot..first, next_index..indexes.start));
                next_slot = Slot(first.0 + slots);
                next_index = indexes.end;
                runs.push((next_slot.prev(), slots, indexes.start));
            }
        }
        runs.extend(stand_in(next_slot..slots.end, next_index..entries.end));
        runs
    }
}

/// The entries that cannot be read without these slots, in a log that ends before `next_index`.
pub(crate) fn entries_in(slots: Range<u64>, indexes: &Indexes, next_index: u64) -> Range<u64> {
    let start = indexes.partition_point(|(first, _)| first.0 + indexes.slots(*first) <= slots.start);
    let end = indexes.partition_point(|(first, _)| first.0 < slots.end);
    let index_at = |position: usize| indexes.get(position).map_or(next_index, |(_, index)| index);
    index_at(start)..index_at(end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A log in which each element of `shapes` is a value without effect, a batch, or a large entry.
    fn log_of(shapes: &[u8]) -> (Vec<IndexedValue>, u64) {
        let (mut values, mut next_index) = (Vec::new(), 1);
        for shape in shapes {
            let (slots, entries) = [(1, 0), (1, 1), (1, 5), (3, 1)][usize::from(*shape)];
            for part in 1..=slots {
                let first_index = if part == slots && entries > 0 { next_index } else { 0 };
                values.push(IndexedValue { slot: Slot(values.len() as u64 + 1), slots, first_index, entries });
            }
            next_index += entries;
        }
        (values, next_index)
    }

    proptest! {
        #[test]
        fn exactly_the_entries_of_unfilled_slots_are_missing(
            shapes in prop::collection::vec(0..4u8, 1..12),
            rounds in prop::collection::vec(0..4u8, 36),
        ) {
            let (values, next_index) = log_of(&shapes);
            let (mut holes, mut indexes) = (Holes::default(), Indexes::default());
            holes.open(Slot(1)..=Slot(values.len() as u64), 1..next_index, &mut indexes);
            for round in 0..4 {
                let round_of = |slot: u64| rounds[slot as usize - 1];
                let filled = Vec::from_iter(values.iter().copied().filter(|value| round_of(value.slot.0) == round));
                holes.fill(&filled, &mut indexes, next_index);
                let missing = IndexRanges::from_iter(holes.iter().map(|hole| entries_in(hole, &indexes, next_index)));
                let mut expected = IndexRanges::default();
                for value in values.iter().filter(|value| value.first_index > 0) {
                    let first = value.slot.0 + 1 - value.slots;
                    if (first..=value.slot.0).any(|slot| round_of(slot) > round) {
                        expected.insert(value.first_index..value.first_index + value.entries);
                    } else {
                        prop_assert!(indexes.iter_from(0).any(|run| run == (Slot(first), value.first_index)));
                    }
                }
                prop_assert_eq!(missing, expected);
            }
            prop_assert!(holes.is_empty());
        }
    }
}

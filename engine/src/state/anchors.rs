//! Anchors: WAL records of a group's apply state after some slot. A group's log can start at any anchor.
//!
//! Recovery reads a group's entries from its first anchor on. A replica that lacks trimmed entries gets the state in
//! the oldest anchor, then the entries after it.

use std::collections::VecDeque;
use std::ops::Range;

use synod_core::Slot;
use synod_wal::ops::RecordPlace;

/// The initial value of [`Anchor::written`]. It is not zero because, after a restart, records that compaction copied
/// count as written earlier.
pub(crate) const WRITTEN_AT_START: u64 = 1 << 60;

/// A WAL record of a group's apply state after a slot, from which the group's log can be replayed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Anchor {
    pub(crate) slot: Slot,
    /// The index of the first entry after `slot`.
    pub(crate) next_index: u64,
    /// The cumulative disk bytes written for the group up to `slot`, including [`padding`].
    pub(crate) written: u64,
    pub(crate) location: RecordPlace,
    /// The sequence number of the record's WAL frame.
    pub(crate) sequence: u64,
}

/// A point in a group's log, with the meaning of an [`Anchor`]'s fields. It need not have a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogPosition {
    pub(crate) slot: Slot,
    pub(crate) next_index: u64,
    pub(crate) written: u64,
}

impl LogPosition {
    /// The position before a log's first slot.
    pub(crate) const START: Self = Self { slot: Slot::ZERO, next_index: 1, written: WRITTEN_AT_START };
}

impl Anchor {
    pub(crate) fn position(&self) -> LogPosition {
        LogPosition { slot: self.slot, next_index: self.next_index, written: self.written }
    }
}

/// The WAL records of one group's apply state, sorted by slot, at most one per slot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Anchors(VecDeque<Anchor>);

impl Anchors {
    /// Adds an anchor. If its slot already has one, the newer record wins.
    pub(crate) fn insert(&mut self, anchor: Anchor) {
        let position = self.0.partition_point(|known| known.slot < anchor.slot);
        match self.0.get_mut(position).filter(|known| known.slot == anchor.slot) {
            Some(known) if known.sequence > anchor.sequence => {}
            Some(known) => *known = Anchor { written: known.written.min(anchor.written), ..anchor },
            None => self.0.insert(position, anchor),
        }
    }

    /// The first anchor at `slot` or later whose WAL frame is `durable` or an earlier one.
    pub(crate) fn first_durable_from(&self, slot: Slot, durable: u64) -> Option<&Anchor> {
        // Segments are numbered from 1.
        self.first_from(slot, 0, durable)
    }

    /// The first anchor at `slot` or later that is durable and in a newer segment than `generation`.
    pub(crate) fn first_from(&self, slot: Slot, generation: u64, durable: u64) -> Option<&Anchor> {
        let from = self.0.partition_point(|anchor| anchor.slot < slot);
        self.0.range(from..).find(|anchor| anchor.location.generation > generation && anchor.sequence <= durable)
    }

    pub(crate) fn last_that(&self, predicate: impl Fn(&Anchor) -> bool) -> Option<&Anchor> {
        self.0.iter().rev().find(|anchor| predicate(anchor))
    }

    pub(crate) fn at(&self, slot: Slot) -> Option<&Anchor> {
        self.0.binary_search_by_key(&slot, |anchor| anchor.slot).ok().map(|position| &self.0[position])
    }

    /// The total size of the apply state records in a range of slots.
    pub(crate) fn bytes_within(&self, slots: Range<Slot>) -> u64 {
        let from = self.0.partition_point(|anchor| anchor.slot < slots.start);
        self.0
            .range(from..)
            .take_while(|anchor| anchor.slot < slots.end)
            .map(|anchor| u64::from(anchor.location.bytes))
            .sum()
    }

    /// Counts the bytes of values up to `slot` that were written after the later anchors.
    pub(crate) fn add_written(&mut self, slot: Slot, bytes: u64) {
        for anchor in self.0.iter_mut().filter(|anchor| anchor.slot >= slot) {
            anchor.written += bytes;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Anchor> {
        self.0.iter()
    }

    pub(crate) fn last(&self) -> Option<&Anchor> {
        self.0.back()
    }

    /// Removes the state records before this slot, after which the log now starts.
    pub(crate) fn trim(&mut self, gone: Slot) {
        while self.0.front().is_some_and(|anchor| anchor.slot < gone) {
            self.0.pop_front();
        }
    }

    /// Removes the state records in reclaimed WAL segments, up to and including `generation`.
    pub(crate) fn forget(&mut self, generation: u64) {
        self.0.retain(|anchor| anchor.location.generation > generation);
    }

    pub(crate) fn retain(&mut self, keeps: impl FnMut(&Anchor) -> bool) {
        self.0.retain(keeps);
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Each Paxos value's share of a WAL frame's padding. A frame's only entry is charged for the whole page.
pub(crate) fn padding(frame_bytes: u64, used_bytes: u64, values: usize) -> u64 {
    frame_bytes.saturating_sub(used_bytes) / values.max(1) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn anchor(slot: u64, generation: u64, sequence: u64) -> Anchor {
        let place = RecordPlace { generation, offset: 4096, bytes: 96 };
        Anchor { slot: Slot(slot), next_index: slot, written: 10 * slot, location: place, sequence }
    }

    #[test]
    fn an_anchor_counts_where_it_is_durable_and_newer_than_what_goes() {
        let mut anchors = Anchors::default();
        [anchor(0, 1, 1), anchor(5, 2, 7), anchor(9, 3, 9)].into_iter().for_each(|of| anchors.insert(of));
        let first = |slot, generation, durable| anchors.first_from(Slot(slot), generation, durable).map(|of| of.slot.0);
        assert_eq!((first(0, 0, 9), first(0, 1, 9), first(6, 1, 9)), (Some(0), Some(5), Some(9)));
        assert_eq!((first(6, 1, 8), first(10, 0, 9), first(0, 3, 9)), (None, None, None));
    }

    #[test]
    fn the_newest_record_after_a_slot_stands_for_it() {
        let mut anchors = Anchors::default();
        [anchor(5, 2, 7), anchor(5, 4, 12), anchor(5, 3, 9)].into_iter().for_each(|of| anchors.insert(of));
        assert_eq!(anchors.at(Slot(5)).unwrap().location.generation, 4);
        anchors.insert(anchor(8, 5, 20));
        anchors.trim(Slot(6));
        assert_eq!((anchors.at(Slot(5)), anchors.last().unwrap().slot), (None, Slot(8)));
    }
}

//! Recovery of the chosen values that compaction copied to the tail of the WAL.
//!
//! Once the oldest segment is reclaimed, only these copies of its records remain. Together with the state recorded
//! before them (a [base](crate::codec::persist::base_record)) they form the new start of the group's log. Copies can
//! appear in any order and more than once: the newest wins. They also fill the log's [holes](super::holes).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use synod_core::Slot;
use synod_wal::index::{Index, SlotLocation};

use crate::state::anchors::{Anchor, Anchors, LogPosition};
use crate::state::holes::{Holes, IndexedValue, UNINDEXED};
use crate::state::indexes::Indexes;

/// A chosen Paxos value that compaction copied to the tail of the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CompactedValue {
    pub(crate) location: SlotLocation,
    pub(crate) effect: IndexedValue,
}

/// One group's values that compaction copied, and the apply states (bases) from which its log may start.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactedValues {
    pub(crate) values: BTreeMap<Slot, CompactedValue>,
    pub(crate) bases: BTreeMap<Slot, Anchor>,
}

/// The slots after `from` up to `to`, whose values in the WAL index are all compaction copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Copied {
    pub(crate) from: Slot,
    pub(crate) to: Slot,
}

impl Copied {
    pub(crate) fn contains(self, slot: Slot) -> bool {
        self.from < slot && slot <= self.to
    }

    /// Adds newer copies. The older ones still count if the two ranges touch.
    pub(crate) fn extend(&mut self, newer: Self) {
        let touch = newer.from <= self.to && self.from <= newer.to;
        *self = if touch { Self { from: self.from.min(newer.from), to: self.to.max(newer.to) } } else { newer };
    }
}

/// The start of a group's log and its indexes, which [`CompactedValues::restore`] extends backwards.
pub(crate) struct LogStart<'a> {
    pub(crate) gone: &'a mut Slot,
    pub(crate) indexes: &'a mut Indexes,
    pub(crate) anchors: &'a mut Anchors,
    pub(crate) bases: &'a mut Anchors,
    pub(crate) holes: &'a mut Holes,
    pub(crate) next_index: u64,
}

impl CompactedValues {
    /// The copied values and the base slots without their WAL locations, for comparison.
    pub(crate) fn digest(&self) -> (Vec<(Slot, u64, u64)>, Vec<Slot>) {
        let values = self.values.iter().map(|(slot, value)| (*slot, value.effect.slots, value.effect.first_index));
        (values.collect(), self.bases.keys().copied().collect())
    }

    /// Extends a group's log backwards through its copies, and through the absent slots among `may_be_absent`, to the
    /// earliest base that they reach. Then fills its holes. Returns the slots that need not be copied again.
    pub(crate) fn restore(
        self,
        uid: u128,
        may_be_absent: Option<RangeInclusive<Slot>>,
        mut log: LogStart<'_>,
        index: &mut Index,
    ) -> Copied {
        // A replica may have accepted values there that were never chosen.
        for hole in log.holes.iter() {
            index.vacate_all(uid, hole);
        }
        self.extend(may_be_absent, &mut log);
        let mut filled = Vec::new();
        for hole in log.holes.iter() {
            for (slot, value) in self.values.range(Slot(hole.start)..Slot(hole.end)) {
                index.restore(uid, slot.0, value.location);
                if value.effect.first_index != UNINDEXED {
                    filled.push(value.effect);
                }
            }
        }
        log.holes.fill(&filled, log.indexes, log.next_index);
        let Self { values, bases } = self;
        let mut run_after = |from: Slot| {
            let mut to = from;
            loop {
                if let Some(value) = values.get(&to.next()) {
                    to = to.next();
                    index.restore(uid, to.0, value.location);
                } else if let Some(end) = log.holes.end_of(to.next()) {
                    to = values.range(to.next()..end).next().map_or(end, |(slot, _)| *slot).prev();
                } else {
                    return Copied { from, to };
                }
            }
        };
        let mut copied = run_after(*log.gone);
        // A crash may have interrupted a compaction that skips dead slots. A full disk has no room to repeat it.
        for from in bases.keys().filter(|slot| values.contains_key(&slot.next())) {
            if copied.to < *from {
                copied = run_after(*from);
            }
        }
        copied
    }

    /// Makes the slots between the earliest reachable base and the start of the log a hole, for the copies to fill.
    fn extend(&self, may_be_absent: Option<RangeInclusive<Slot>>, log: &mut LogStart<'_>) {
        let Self { values, bases } = self;
        let gone = *log.gone;
        let mut from = gone;
        while from > Slot::ZERO {
            match &may_be_absent {
                Some(absent) if absent.contains(&from) => from = absent.start().prev(),
                _ if values.contains_key(&from) => from = from.prev(),
                _ => break,
            }
        }
        let first = bases.range(from..=gone).next().map(|(_, base)| base.position());
        // The state before the first slot needs no record.
        let begins_with_hole = may_be_absent.is_some_and(|absent| *absent.start() == Slot(1));
        let first = if from == Slot::ZERO && begins_with_hole { Some(LogPosition::START) } else { first };
        let Some(first) = first else { return };
        let begin = first.slot;
        let bytes_of = |after: Slot, to: Slot| -> u64 {
            values.range(after.next()..to.next()).map(|(_, value)| u64::from(value.location.bytes)).sum()
        };
        let known = log.anchors.at(gone).map_or(first.written, |anchor| anchor.written);
        let mut written = known.saturating_sub(bytes_of(begin, gone));
        let mut counted = begin;
        for (&slot, base) in bases.range(begin..) {
            if slot <= gone {
                written += bytes_of(counted, slot);
                counted = slot;
            }
            log.bases.insert(if slot <= gone { Anchor { written, ..*base } } else { *base });
        }
        let end = log.indexes.get(0).map_or(log.next_index, |(_, index)| index);
        log.holes.open(begin.next()..=gone, first.next_index..end, log.indexes);
        *log.gone = begin;
    }
}

//! Recovery of the chosen values that compaction copied to the tail of the WAL.
//!
//! Once the oldest segment is reclaimed, only these copies of its records remain. Together with the state recorded
//! before them (a [base](crate::codec::persist::base_record)) they form the new start of the group's log. Copies can
//! appear in any order and more than once: the newest wins.

use std::collections::BTreeMap;
use std::ops::Bound;

use synod_core::Slot;
use synod_wal::index::{Index, SlotLocation};

use crate::state::anchors::{Anchor, Anchors};
use crate::state::indexes::Indexes;

/// A chosen Paxos value that compaction copied to the tail of the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CompactedValue {
    pub(crate) location: SlotLocation,
    /// How many slots the entry that ends with this value occupies: more than one for a large entry.
    pub(crate) slots: u64,
    /// The index of the value's first entry; 0 if the value had no effect.
    pub(crate) first_index: u64,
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
    pub(crate) anchors: &'a Anchors,
    pub(crate) bases: &'a mut Anchors,
}

impl CompactedValues {
    /// The copied values and the base slots without their WAL locations, for comparison.
    pub(crate) fn digest(&self) -> (Vec<(Slot, u64, u64)>, Vec<Slot>) {
        let values = self.values.iter().map(|(slot, value)| (*slot, value.slots, value.first_index));
        (values.collect(), self.bases.keys().copied().collect())
    }

    /// Extends a group's log backwards through contiguous compaction copies, to the earliest apply state (base) that
    /// they reach. Returns the slots that need not be copied again.
    pub(crate) fn restore(self, uid: u128, log: LogStart<'_>, index: &mut Index) -> Copied {
        let Self { values, bases } = self;
        let mut from = *log.gone;
        while from > Slot::ZERO && values.contains_key(&from) {
            from = from.prev();
        }
        if let Some((begin, _)) = bases.range(from..=*log.gone).next() {
            let copied = values.range((Bound::Excluded(*begin), Bound::Included(*log.gone)));
            let bytes: u64 = copied.clone().map(|(_, value)| u64::from(value.location.bytes)).sum();
            let known = log.anchors.at(*log.gone).map_or(bases[begin].written, |anchor| anchor.written);
            let mut written = known.saturating_sub(bytes);
            log.bases.insert(Anchor { written, ..bases[begin] });
            let later = std::mem::take(log.indexes);
            for (slot, value) in copied {
                written += u64::from(value.location.bytes);
                if value.first_index > 0 {
                    log.indexes.push(*slot, value.slots, value.first_index);
                }
                if let Some(base) = bases.get(slot) {
                    log.bases.insert(Anchor { written, ..*base });
                }
            }
            for (first, index) in later.iter_from(0) {
                let slots = later.slots(first);
                log.indexes.push(Slot(first.0 + slots - 1), slots, index);
            }
            for (_, base) in bases.range(log.gone.next()..) {
                log.bases.insert(*base);
            }
            *log.gone = *begin;
        }
        let mut run_after = |from: Slot| {
            let mut to = from;
            while let Some(value) = values.get(&to.next()) {
                to = to.next();
                index.restore(uid, to.0, value.location);
            }
            Copied { from, to }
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
}

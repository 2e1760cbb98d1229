//! Chosen values that were written again at the end of a log, as recovery finds them.
//!
//! When the oldest segment is trimmed, recovery loses what it held of a group, except for these copies. Together with the
//! state recorded before them (a [base](crate::codec::persist::base_record)) they form the new beginning of the group's log.
//! Copies come in any order, some of them more than once: the newest one wins.

use std::collections::BTreeMap;
use std::ops::Bound;

use synod_core::Slot;
use synod_core::planted::{AnyBug, is_any};
use synod_wal::index::{Index, Place};

use crate::state::anchors::{Anchor, Anchors};
use crate::state::indexes::Indexes;

/// A value that was written again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KeptValue {
    pub(crate) place: Place,
    /// How many slots the entry that ends with it has.
    pub(crate) slots: u64,
    /// The index of its first entry; 0: nothing took effect with it.
    pub(crate) first_index: u64,
}

/// All values of one group that were written again, and the states that its log may begin with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Kept {
    pub(crate) values: BTreeMap<Slot, KeptValue>,
    pub(crate) bases: BTreeMap<Slot, Anchor>,
}

/// Where a group's log begins, and what is known about its content.
pub(crate) struct Beginning<'a> {
    pub(crate) gone: &'a mut Slot,
    pub(crate) indexes: &'a mut Indexes,
    pub(crate) anchors: &'a Anchors,
    pub(crate) bases: &'a mut Anchors,
}

impl Kept {
    /// The part of it that matters, regardless of where it is stored.
    pub(crate) fn digest(&self) -> (Vec<(Slot, u64, u64)>, Vec<Slot>) {
        let values = self.values.iter().map(|(slot, of)| (*slot, of.slots, of.first_index));
        (values.collect(), self.bases.keys().copied().collect())
    }

    /// Extends a group's log back as far as copies reach without a gap, beginning after one of the states. Returns the slot
    /// up to which all values of the log are copies.
    pub(crate) fn restore(self, uid: u128, log: Beginning<'_>, index: &mut Index) -> Slot {
        if is_any(AnyBug::CopiesAreForgotten) {
            return *log.gone;
        }
        let Self { values, bases } = self;
        let mut from = *log.gone;
        while from > Slot::ZERO && values.contains_key(&from) {
            from = from.prev();
        }
        if let Some((begin, _)) = bases.range(from..=*log.gone).next() {
            let copied = values.range((Bound::Excluded(*begin), Bound::Included(*log.gone)));
            let bytes: u64 = copied.clone().map(|(_, of)| u64::from(of.place.bytes)).sum();
            let known = log.anchors.at(*log.gone).map_or(bases[begin].written, |of| of.written);
            let mut written = known.saturating_sub(bytes);
            log.bases.insert(Anchor { written, ..bases[begin] });
            let later = std::mem::take(log.indexes);
            for (slot, of) in copied {
                written += u64::from(of.place.bytes);
                if of.first_index > 0 {
                    log.indexes.push(*slot, of.slots, of.first_index);
                }
                if let Some(base) = bases.get(slot) {
                    log.bases.insert(Anchor { written, ..*base });
                }
            }
            for (first, index) in later.iter() {
                let slots = later.slots(*first);
                log.indexes.push(Slot(first.0 + slots - 1), slots, *index);
            }
            bases.range(log.gone.next()..).for_each(|(_, base)| log.bases.insert(*base));
            *log.gone = *begin;
        }
        let mut to = *log.gone;
        for (slot, of) in values.range(to.next()..) {
            if *slot != to.next() {
                break;
            }
            index.restore(uid, slot.0, of.place);
            to = *slot;
        }
        to
    }
}

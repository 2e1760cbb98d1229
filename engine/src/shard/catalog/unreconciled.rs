//! The parts of a shard's catalogs that its groups may not match.
//!
//! Invariant: a part that is due includes the deferred part of its catalog, so a new group is never reconciled without
//! the dropped group whose id it takes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use synod_core::Slot;

/// Groups of one catalog, by the slots of their create commands. Static groups have slot 0.
pub(super) type Slots = RangeInclusive<Slot>;

pub(super) const ALL: Slots = Slot::ZERO..=Slot(u64::MAX);

/// By the catalog's number.
#[derive(Default)]
pub(super) struct Unreconciled {
    /// For this turn.
    due: BTreeMap<u64, Slots>,
    /// For a retry.
    deferred: BTreeMap<u64, Slots>,
}

impl Unreconciled {
    pub(super) fn schedule(&mut self, catalog: u64, slots: Slots) {
        widen(&mut self.due, catalog, slots);
    }

    pub(super) fn defer(&mut self, catalog: u64, slots: Slots) {
        widen(&mut self.deferred, catalog, slots);
    }

    pub(super) fn retry(&mut self) {
        while let Some((catalog, slots)) = self.deferred.pop_first() {
            self.schedule(catalog, slots);
        }
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn take_due(&mut self) -> Option<(u64, Slots)> {
        let (catalog, slots) = self.due.pop_first()?;
        let deferred = self.deferred.remove(&catalog);
        Some((catalog, deferred.into_iter().fold(slots, hull)))
    }
}

fn widen(parts: &mut BTreeMap<u64, Slots>, catalog: u64, slots: Slots) {
    let known = parts.remove(&catalog);
    parts.insert(catalog, known.into_iter().fold(slots, hull));
}

fn hull(one: Slots, other: Slots) -> Slots {
    *one.start().min(other.start())..=*one.end().max(other.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_due_part_includes_the_deferred_part_of_its_catalog() {
        let mut parts = Unreconciled::default();
        parts.defer(0, Slot(3)..=Slot(3));
        parts.defer(1, Slot(5)..=Slot(5));
        assert!(!parts.is_due());
        parts.schedule(0, Slot(9)..=Slot(9));
        assert_eq!([parts.take_due(), parts.take_due()], [Some((0, Slot(3)..=Slot(9))), None]);
        parts.retry();
        assert_eq!([parts.take_due(), parts.take_due()], [Some((1, Slot(5)..=Slot(5))), None]);
    }
}

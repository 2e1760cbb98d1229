//! The in-memory tail of a group's log.
//!
//! Invariants:
//! - slots are contiguous from `floor + 1` to `last`, and `floor <= chosen <= last`;
//! - `chosen` never decreases, a chosen slot is never overwritten, and only chosen slots leave memory.

use crate::ids::{Ballot, Slot};
use crate::queue::Queue;
use crate::value::{Body, Payload, Value};

/// The contents of one slot.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Entry<P> {
    /// The ballot at which this replica accepted the value; zero if it only learned that the value is chosen.
    pub accepted: Ballot,
    /// The slot's Paxos value.
    pub value: Value<P>,
}

/// The window of slots in memory.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Log<P> {
    floor: Slot,
    chosen: Slot,
    /// Inline: the slot in flight, and the one before it.
    entries: Queue<Entry<P>, 2>,
}

impl<P: Payload> Log<P> {
    /// An empty log whose slots up to `floor` are chosen and not in memory.
    pub(crate) fn new(floor: Slot) -> Self {
        Self { floor, chosen: floor, entries: Queue::default() }
    }

    /// Slots up to here are chosen and no longer in memory.
    pub fn floor(&self) -> Slot {
        self.floor
    }

    /// The chosen prefix (commit index): all slots up to here are chosen.
    pub fn chosen(&self) -> Slot {
        self.chosen
    }

    /// The last slot that holds a value.
    pub fn last(&self) -> Slot {
        Slot(self.floor.0 + self.entries.len() as u64)
    }

    /// The entry in `slot`, if it is in memory.
    #[inline(always)]
    pub fn get(&self, slot: Slot) -> Option<&Entry<P>> {
        let index = slot.0.checked_sub(self.floor.0 + 1)?;
        self.entries.get(usize::try_from(index).ok()?)
    }

    /// See [`Replica::relocate`](crate::Replica::relocate).
    pub(crate) fn relocate(&mut self, slot: Slot, origin: Ballot, copy: P) {
        if self.get(slot).is_some_and(|entry| entry.value.origin == origin)
            && let Body::Batch(batch) = &mut self.entries[(slot.0 - self.floor.0 - 1) as usize].value.body
        {
            assert!(batch.agrees(&copy), "(slot, origin) identifies a value");
            *batch = copy;
        }
    }

    /// Appends an entry, or overwrites one that is not chosen yet.
    #[inline(always)]
    pub(crate) fn put(&mut self, slot: Slot, entry: Entry<P>) {
        assert!(slot > self.chosen, "slot {slot} is chosen and never written again");
        assert!(slot <= self.last().next(), "slot {slot} would leave a gap after {}", self.last());
        if slot == self.last().next() {
            self.entries.push_back(entry);
        } else {
            let index = (slot.0 - self.floor.0 - 1) as usize;
            self.entries[index] = entry;
        }
    }

    /// Grows the chosen prefix to `up_to`.
    pub(crate) fn choose(&mut self, up_to: Slot) {
        assert!(up_to > self.chosen, "the chosen prefix only grows");
        assert!(up_to <= self.last(), "only a slot that holds a value can be chosen");
        self.chosen = up_to;
    }

    /// Marks all slots up to `up_to` as chosen without their values, which a snapshot covers. Later entries are kept.
    pub(crate) fn skip_to(&mut self, up_to: Slot) {
        assert!(up_to > self.chosen, "the chosen prefix only grows");
        self.drop_front(up_to);
        self.chosen = up_to;
    }

    /// Drops the slots up to `up_to` from memory.
    #[inline(always)]
    pub(crate) fn release(&mut self, up_to: Slot) {
        assert!(up_to <= self.chosen, "only chosen slots leave memory");
        self.drop_front(up_to);
    }

    #[inline(always)]
    fn drop_front(&mut self, up_to: Slot) {
        if up_to > self.floor {
            // A snapshot may reach beyond the last entry.
            let count = (up_to.0 - self.floor.0).min(self.entries.len() as u64);
            for _ in 0..count {
                drop(self.entries.pop_front());
            }
            self.floor = up_to;
        }
    }
}

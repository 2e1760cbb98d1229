//! Where a group's records lie in the WAL, and where its log would begin without the oldest segment.

use synod_core::Slot;

use super::Wal;
use crate::shard::group::Group;
use crate::shard::group::stored::{GroupRetention, OldCopy};

impl Wal {
    /// Whether the index locates a slot's value in a segment newer than `generation`.
    pub(crate) fn is_stored_after(&self, group: &Group, slot: Slot, generation: u64) -> bool {
        self.index.get(group.ids.uid, slot.0).is_some_and(|location| location.generation > generation)
    }

    /// The first slot from `slot` on that should have a record: it has one, or is in no hole.
    pub(crate) fn next_stored(&self, group: &Group, slot: Slot) -> Slot {
        let Some(end) = group.retention.holes.end_of(slot) else { return slot };
        self.index.next_slot(group.ids.uid, slot.0).map_or(end, |located| Slot(located).min(end))
    }

    /// The slots after `after` up to `to` that should have a record. A hole may be far longer than the log.
    pub(crate) fn stored_slots(&self, group: &Group, after: Slot, to: Slot) -> impl Iterator<Item = Slot> {
        let next = move |slot: &Slot| Some(self.next_stored(group, slot.next()));
        std::iter::successors(next(&after), next).take_while(move |slot| *slot <= to)
    }

    /// Whether a slot has a compaction copy in a segment newer than `generation`.
    pub(crate) fn has_copy_after(&self, group: &Group, slot: Slot, generation: u64) -> bool {
        group.retention.copied.contains(slot) && self.is_stored_after(group, slot, generation)
    }

    /// A group's last slot with a record in the oldest segment; zero if none. Unchosen slots, and the parts of an
    /// unfinished large entry, do not count if they were all durably re-appended to a later segment.
    pub(crate) fn last_slot_in_segment(&self, group: &Group, generation: u64) -> Slot {
        let Some(highest) = self.index.highest_in(group.ids.uid, generation) else { return Slot::ZERO };
        let chosen = group.replica.log().chosen();
        let is_reappended = |slot| self.is_stored_after(group, Slot(slot), generation);
        // The index has a value's new location before that record is durable. Until then a crash would leave only the
        // old record of the vote.
        let are_durable = group.records.are_durable();
        let is_resolved = highest <= chosen.0 || are_durable && (chosen.0 + 1..=highest).all(is_reappended);
        let last = Slot(if is_resolved { highest.min(chosen.0) } else { highest });
        let boundary = group.apply.entry_boundary();
        let is_mid_entry = boundary < last && last <= group.apply.slot;
        if is_mid_entry && are_durable && (boundary.0 + 1..=last.0).all(is_reappended) { boundary } else { last }
    }

    /// The slot after which a group's log would begin if the oldest segment were reclaimed without compaction: that of
    /// the first newer, durable summary with no gap after it. `None` until such a summary exists.
    pub(crate) fn log_start_without_copies(&self, group: &Group, generation: u64) -> Option<Slot> {
        let last = group.retention.reclaimed_to.max(self.last_slot_in_segment(group, generation));
        group.retention.anchors.first_from(last, generation, self.writer.durable_through()).map(|anchor| anchor.slot)
    }

    /// The slot after which a group's log begins without the oldest segment, counting copies. `None` until that is
    /// durable.
    pub(crate) fn log_start_after_reclaim(&self, group: &Group, generation: u64) -> Option<Slot> {
        if group.is_vacant() || group.retention.first_generation > generation {
            return Some(group.retention.reclaimed_to);
        }
        let to = self.log_start_without_copies(group, generation)?;
        if to == group.retention.reclaimed_to || !group.retention.copied.contains(to) {
            return Some(to);
        }
        // The copies count only from a durable base on, after which no slot depends on the oldest segment.
        let uncopied = self.last_old_copy(group, generation, to);
        let base =
            group.retention.bases.first_from(uncopied, generation, self.writer.durable_through()).map(|base| base.slot);
        Some(base.map_or(to, |base| base.min(to)))
    }

    /// The last slot up to `to` without a copy after the oldest segment; otherwise the last removed slot.
    fn last_old_copy(&self, group: &Group, generation: u64, to: Slot) -> Slot {
        let GroupRetention { reclaimed_to, copied, ref old_copy, .. } = group.retention;
        debug_assert!(reclaimed_to < to && copied.contains(to));
        if let Some(cached) = old_copy.get()
            && cached.generation == generation
            && cached.to == to
        {
            return cached.last;
        }
        let after = reclaimed_to.max(copied.from);
        let old = self.stored_slots(group, after, to).filter(|slot| !self.is_stored_after(group, *slot, generation));
        let last = old.last().unwrap_or(after);
        old_copy.set(Some(OldCopy { generation, to, last }));
        last
    }

    /// The size of the values after one slot up to another.
    pub(crate) fn value_bytes(&self, group: &Group, from: Slot, to: Slot) -> u64 {
        self.index.bytes_of(group.ids.uid, from.0 + 1, to.0)
    }

    /// The bytes that compaction writes for the slots after `from` up to `to`: values and intermediate states.
    pub(crate) fn copy_bytes(&self, group: &Group, from: Slot, to: Slot) -> u64 {
        let states = group.retention.anchors.bytes_within(from..to) + group.retention.bases.bytes_within(from..to);
        self.value_bytes(group, from, to) + states
    }

    pub(crate) fn unchosen_bytes(&self, group: &Group) -> u64 {
        self.value_bytes(group, group.replica.log().chosen(), group.replica.log().last())
    }
}

//! Opens, fills and trims the [holes](crate::state::holes) of a running replica.
//!
//! Invariant: the data directory is marked before a summary records a hole.

use synod_core::Slot;
use synod_wal::record::RecordHeader;

use super::{AppendedReplacement, GroupRepair, Repairs, Replacement};
use crate::api::outcome::NodeId;
use crate::codec::persist::{kept_effect, kept_header, relearned_header};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::storage::retention::{TrimBlocker, advance_log_start, blocking_consumer, is_retained};
use crate::shard::storage::space::RetentionWindow;
use crate::shard::storage::wal::Wal;
use crate::shard::storage::wal::frames::TrackedRecord;
use crate::shard::storage::wal::ledger::Purpose;
use crate::state::anchors::LogPosition;
use crate::state::compacted::Copied;
use crate::state::formats::HOLES;
use crate::state::holdings::may_give_up;
use crate::state::holes::{IndexedValue, UNINDEXED, entries_in};
use crate::state::payload::{BATCH_STUB, PART_STUB};
use crate::state::span::Candidates;

impl Group {
    /// Fills slots with values that take `bytes` in the WAL, so that the group's window counts them.
    pub(super) fn fill_holes(&mut self, values: &[IndexedValue], bytes: u64) {
        let Some(last) = values.last() else { return };
        self.retention.holes.fill(values, &mut self.indexes, self.apply.next_index);
        self.records.written += bytes;
        self.retention.anchors.add_written(last.slot, bytes);
        self.retention.bases.add_written(last.slot, bytes);
    }

    /// Makes a hole of all slots before the start of the log, which nobody may have trimmed. The WAL has the `visible`
    /// ones.
    pub(super) fn reopen_start(&mut self, visible: &Candidates, cx: &mut Context, wal: &mut Wal) {
        let slots = Slot(1)..=self.retention.reclaimed_to;
        let first_index = self.first_index();
        wal.require_format(HOLES, cx);
        self.retention.holes.open(slots.clone(), 1..first_index, &mut self.indexes);
        self.retention.reclaimed_to = Slot::ZERO;
        self.retention.copied = Copied::default();
        self.retention.old_copy.set(None);
        let mut indexed = Vec::new();
        let mut bytes = 0;
        for (slot, value) in visible.range(slots).filter(|(_, value)| value.is_chosen) {
            wal.index_mut().restore(self.ids.uid, slot.0, value.location);
            indexed.extend(value.effect);
            bytes += u64::from(value.location.bytes);
        }
        self.fill_holes(&indexed, bytes);
    }

    /// Begins the log after a hole at its start, if the rule lets the hole's entries go. Returns whether it does.
    pub(super) fn trim_first_hole(&mut self, cx: &Context, wal: &mut Wal) -> bool {
        let first = self.retention.reclaimed_to.next();
        let Some(end) = self.retention.holes.end_of(first) else { return false };
        let entries = entries_in(first.0..end.0, &self.indexes, self.apply.next_index);
        if may_give_up(entries.clone(), self.floor(), &[]).is_err() {
            return false;
        }
        // The later parts of a large entry are of no use without its first.
        let listed =
            self.indexes.partition_point(|(slot, _)| *slot < end).checked_sub(1).map(|last| self.indexes.at(last));
        let slot = listed.map_or(end, |(slot, _)| end.max(Slot(slot.0 + self.indexes.slots(slot)))).prev();
        let written = self.log_start().written;
        advance_log_start(self, slot, cx, wal);
        if self.anchor_at(slot).is_none() {
            wal.push_log_start(self, LogPosition { slot, next_index: entries.end, written });
        }
        wal.push_summary(self);
        true
    }
}

impl GroupRepair {
    /// Turns the damage into holes, which compaction and migration pass. Good copies that await room stay.
    pub(super) fn write_off(&mut self, damaged_through: u64, group: &mut Group, cx: &mut Context, wal: &mut Wal) {
        debug_assert!(self.appended.is_empty(), "a replacement for a span has no index");
        let mut damage = std::mem::take(&mut self.damage);
        self.damage.values = damage.values.extract_if(.., |_, value| value.good_copy().is_some()).collect();
        if damage.is_empty() {
            return;
        }
        wal.require_format(HOLES, cx);
        for slots in damage.slots() {
            tracing::warn!(group = group.ids.id, ?slots, "no replica can repair these slots now: they become a hole");
            group.retention.holes.add(Slot(slots.start)..=Slot(slots.end - 1));
        }
        let visible = damage.spans.iter().flat_map(|span| damage.candidates.range(span.slots()));
        let intact = visible.filter(|(slot, _)| wal.index().get(group.ids.uid, slot.0).is_some());
        group.fill_holes(&Vec::from_iter(intact.filter_map(|(_, value)| value.effect)), 0);
        // Compaction's copies follow this summary, so it is durable before the damaged segment goes.
        wal.push_summary(group);
        self.remains_through = damaged_through;
    }

    /// Trims the log past the first slot that it lacks, if nothing needs the entries up to there. Returns the obstacle
    /// otherwise.
    pub(super) fn trim_past_lacking(&self, group: &mut Group, cx: &Context, wal: &mut Wal) -> Option<TrimBlocker> {
        let slots = group.retention.holes.iter().chain(self.damage.slots());
        let slot = Slot(slots.min_by_key(|slots| slots.start)?.end - 1);
        let Some(&anchor) = group.retention.first_durable_anchor(slot, wal.writer().durable_through()) else {
            return Some(TrimBlocker::Summary);
        };
        // `hold_entries` only saves peers a checkpoint transfer.
        if let Some(blocker) = blocking_consumer(group, anchor.position(), 0, cx, wal) {
            return Some(blocker);
        }
        if is_retained(group, anchor.position(), RetentionWindow::UNLIMITED, cx) {
            return Some(TrimBlocker::Retention);
        }
        let first_index = anchor.next_index;
        tracing::warn!(group = group.ids.id, first_index, "trimmed a log past a damaged record that nothing needs");
        advance_log_start(group, anchor.slot, cx, wal);
        None
    }
}

impl Repairs {
    /// Appends a node's verified copy of a value with its index, if the slot is in a hole.
    pub(super) fn offer_for_hole(
        &mut self,
        node: NodeId,
        header: &RecordHeader,
        body: &[u8],
        group: &Group,
        wal: &mut Wal,
    ) {
        let (Some(repair), Some(effect)) = (self.groups.get_mut(&group.idx), kept_effect(header)) else { return };
        let IndexedValue { slot, first_index, entries, .. } = effect;
        if !group.retention.holes.contains(slot) || repair.appended.contains_key(&slot) {
            return;
        }
        let first = group.indexes.partition_point(|(first, _)| *first <= slot).saturating_sub(1);
        let index_at = |position: usize| group.indexes.get(position).map_or(group.apply.next_index, |(_, index)| index);
        let fits = first_index == 0
            || index_at(first) <= first_index && first_index.saturating_add(entries) <= index_at(first + 1);
        let is_valid = fits && first_index != UNINDEXED && !matches!(header.flags, BATCH_STUB | PART_STUB);
        if is_valid
            && !wal.memory_full()
            && !group.frozen
            && let Some(grant) = wal.grant(Purpose::Backfill, || 0)
        {
            let header = kept_header(&relearned_header(header), first_index);
            wal.append_tracked(&grant, group.idx, TrackedRecord::Replacement { slot }, &header, body);
            repair
                .appended
                .insert(slot, AppendedReplacement { replacement: Replacement::InHole(effect), submitted: None });
            repair.supplier = Some(node);
        }
    }
}

//! Rebuilds the part of a group's log that precedes a gap in the WAL, from the visible values and apply states.
//!
//! Invariant: only values that are known to be chosen enter the WAL index.

use std::collections::{BTreeMap, BTreeSet};

use synod_core::Slot;
use synod_wal::index::{Index, SlotLocation};
use synod_wal::ops::RecordPlace;
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader};

use super::RecoveredGroup;
use crate::codec::persist::{base_of, kept_effect};
use crate::codec::wire::{kind, packed_ballot, record_slot, value_with};
use crate::shard::storage::repair::damage::{GroupDamage, LostStart};
use crate::shard::storage::wal::position::WalPosition;
use crate::state::anchors::Anchor;
use crate::state::apply::ApplyState;
use crate::state::compacted::Copied;
use crate::state::holes::{RecordedHoles, UNINDEXED};
use crate::state::indexes::IndexRun;
use crate::state::payload::PayloadLocation;
use crate::state::span::{Candidate, Candidates, Span, SpanEnd, header_of};

/// A stretch of the WAL that may hide records.
#[derive(Clone, Copy)]
pub(super) struct Gap {
    pub(super) position: WalPosition,
    pub(super) bytes: u64,
}

impl Gap {
    pub(super) fn end(&self) -> WalPosition {
        WalPosition { offset: self.position.offset.saturating_add(self.bytes), ..self.position }
    }
}

/// An apply state, and its records.
#[derive(Default)]
struct RecordedState {
    state: ApplyState,
    /// Only the slot and the next index are valid.
    is_partial: bool,
    /// The position of the first record of this state.
    first: WalPosition,
    /// The values of all later slots were accepted after this position.
    values_after: WalPosition,
    summary: Option<Anchor>,
    base: Option<Anchor>,
}

/// All visible values and apply states of one group.
#[derive(Default)]
pub(super) struct History {
    candidates: Candidates,
    /// Values that no record shows as chosen yet, and that no gap follows.
    unchosen: BTreeSet<Slot>,
    states: BTreeMap<Slot, RecordedState>,
    /// The group's own records that are of no use.
    lost: Vec<Gap>,
    /// The group migrated here, so values may follow the summary that covers them.
    has_migrated: bool,
}

impl History {
    /// Takes the next record, which is in the WAL frame `sequence`.
    /// `written` is the group's count of WAL bytes so far.
    pub(super) fn record(
        &mut self,
        sequence: u64,
        location: RecordPlace,
        header: &RecordHeader,
        body: &[u8],
        written: u64,
    ) {
        let [slot, ballot, _, _, chosen, ..] = header.numbers;
        let slot = Slot(slot);
        let RecordPlace { generation, offset, bytes } = location;
        match header.kind {
            kind::SUMMARY | kind::BASE => return self.record_state(sequence, location, header, body, written),
            kind::ACCEPT | kind::LEARNED | kind::KEPT => {
                let Ok(value) = value_with(header, body, PayloadLocation::Stub).map(header_of) else { return };
                let location = SlotLocation { generation, offset, bytes, ballot };
                let is_chosen = header.kind != kind::ACCEPT;
                let effect = if header.kind == kind::KEPT { kept_effect(header) } else { None };
                let effect = effect.filter(|effect| effect.first_index != UNINDEXED);
                self.candidates.insert(slot, Candidate { value, location, is_chosen, effect });
                self.unchosen.insert(slot);
            }
            _ => {}
        }
        // The record's commit index confirms the values that no gap separates from the record.
        while let Some(&slot) = self.unchosen.first()
            && slot.0 <= chosen
        {
            self.unchosen.remove(&slot);
            self.candidates.get_mut(&slot).expect("the slot has a value").is_chosen = true;
        }
    }

    fn record_state(&mut self, sequence: u64, location: RecordPlace, header: &RecordHeader, body: &[u8], written: u64) {
        let Some((state, is_complete)) = base_of(header, body) else { return };
        let slot = state.slot;
        let first = WalPosition::start_of(location);
        let anchor = Some(Anchor { slot, next_index: state.next_index, written, location, sequence });
        let values_after = self.newest_position(slot).unwrap_or_default();
        let new = || RecordedState { is_partial: true, first, values_after, ..RecordedState::default() };
        let recorded = self.states.entry(slot).or_insert_with(new);
        if recorded.is_partial {
            recorded.state = state;
            recorded.is_partial = !is_complete;
        }
        if header.kind == kind::BASE {
            recorded.base = anchor;
        } else {
            recorded.summary = anchor;
            let [_, _, migration, ..] = header.numbers;
            self.has_migrated |= migration > 0;
            // The state may be a peer's, installed in place of values that were never chosen.
            self.unchosen = self.unchosen.split_off(&slot.next());
        }
    }

    /// Takes a record from inside a gap, after all others. It may be a leftover from the file's previous use: a value is
    /// doubtful, whereas every recorded state is true for its slot.
    pub(super) fn record_inside_gap(&mut self, location: RecordPlace, header: &RecordHeader, body: &[u8]) {
        let slot = record_slot(header);
        let RecordPlace { generation, offset, bytes } = location;
        match header.kind {
            kind::SUMMARY | kind::BASE if !self.states.contains_key(&slot) => {
                self.record_state(0, location, header, body, u64::MAX);
                if let Some(state) = self.states.get_mut(&slot) {
                    state.values_after = WalPosition::default();
                }
            }
            kind::ACCEPT | kind::LEARNED | kind::KEPT if !self.candidates.contains_key(&slot) => {
                let Ok(value) = value_with(header, body, PayloadLocation::Stub).map(header_of) else { return };
                let location = SlotLocation { generation, offset, bytes, ballot: packed_ballot(header) };
                self.candidates.insert(slot, Candidate { value, location, is_chosen: false, effect: None });
            }
            _ => {}
        }
    }

    /// Handles a gap: a hidden record may have replaced an unchosen value, so no later commit index confirms the value.
    pub(super) fn doubt_unchosen(&mut self) {
        self.unchosen.clear();
    }

    pub(super) fn lose_record(&mut self, location: RecordPlace) {
        self.lost.push(Gap { position: WalPosition::start_of(location), bytes: u64::from(location.bytes) });
    }

    /// The location of a slot's newest record.
    pub(super) fn newest(&self, slot: Slot) -> Option<SlotLocation> {
        self.candidates.get(&slot).map(|candidate| candidate.location)
    }

    fn newest_position(&self, slot: Slot) -> Option<WalPosition> {
        self.newest(slot).map(|location| WalPosition::start_of(location.record()))
    }

    pub(super) fn is_newest(&self, slot: Slot, location: RecordPlace) -> bool {
        self.newest(slot).is_some_and(|newest| newest.record() == location)
    }

    /// Moves the start of the group's log back from one recorded state to the previous one, as long as the slots in
    /// between are present, or may be hidden by damage, or are a hole. Slots that were trimmed or skipped end the walk.
    pub(super) fn rebuild(
        mut self,
        uid: u128,
        gaps: &[Gap],
        recovered: &mut RecoveredGroup,
        index: &mut Index,
        oldest_generation: u64,
        is_witness: bool,
    ) -> GroupDamage {
        let gaps = [gaps, &self.lost].concat();
        let mut damage = GroupDamage::default();
        let old_start = recovered.reclaimed_to;
        let hidden_max = gaps.iter().map(|gap| gap.bytes / RECORD_HEADER_BYTES as u64).sum();
        if gaps.is_empty() {
            return damage;
        }
        let Some(mut end) = self.states.remove(&old_start) else { return damage };
        // Only the earlier states remain.
        self.states.split_off(&old_start);
        let first_state = self.states.keys().next().copied().unwrap_or(old_start);
        if first_state > Slot::ZERO
            && (oldest_generation == 1 || self.candidates.range(..=first_state).next().is_some())
        {
            self.states.insert(Slot::ZERO, RecordedState::default());
        }
        let anchor = recovered.bases.at(old_start).or(recovered.anchors.at(old_start));
        let mut written = anchor.map_or(recovered.written(), |anchor| anchor.written);
        let mut runs = Vec::new();
        let recorded = recovered.recorded_holes.map(RecordedHoles::slots);
        // The spans that no replay can pass.
        let mut holes: Vec<Span> = Vec::new();
        while let Some((slot, start)) = self.states.pop_last() {
            let mut span = Span::new(start.state.clone(), SpanEnd::of(&end.state));
            let slots = span.slots();
            let is_among_values = |gap: &&Gap| (start.values_after..end.first).contains(&gap.position);
            if let Some(copied) = self.copied_runs(slot, end.state.slot) {
                runs.push(copied);
                if recovered.copied.from == end.state.slot {
                    recovered.copied.from = slot;
                }
            } else {
                let has_hole =
                    recorded.as_ref().is_some_and(|holes| holes.start() <= slots.end() && slots.start() <= holes.end());
                let replayed = if start.is_partial {
                    span.advance(&Candidates::new())
                } else {
                    span.confirm(&mut self.candidates);
                    span.advance(&self.candidates)
                };
                // Copies may be anywhere in the WAL, also before the visible record of their base.
                let has_copies = start.base.is_some() || slot == Slot::ZERO || self.has_migrated;
                let may_be_hidden = !start.is_partial
                    && span.missing(&self.candidates) <= hidden_max
                    && (has_copies || gaps.iter().any(|gap| is_among_values(&gap)));
                if span.is_inconsistent() || !(span.is_done() || may_be_hidden || has_hole) {
                    break;
                }
                runs.push(replayed);
                if !span.is_done() {
                    let spans = if has_hole { &mut holes } else { &mut damage.spans };
                    spans.push(span);
                }
                recovered.copied = Copied { from: slot, to: slot };
            }
            // A repaired value follows the summary that covers it. Only this rebuild finds it there, so the segment
            // with the gap must stay until the value is compacted or trimmed.
            for gap in gaps.iter().filter(is_among_values) {
                index.count_in(uid, slots.end().0, gap.position.generation);
            }
            // A doubtful value stays out of the index, so that no reader or peer gets it as chosen.
            for (slot, candidate) in self.candidates.range(slots) {
                if candidate.is_chosen {
                    index.restore(uid, slot.0, candidate.location);
                    written -= u64::from(candidate.location.bytes);
                }
            }
            if let Some(anchor) = start.summary {
                written = written.min(anchor.written);
                recovered.anchors.insert(Anchor { written, ..anchor });
            }
            if let Some(anchor) = start.base {
                recovered.bases.insert(Anchor { written, ..anchor });
            }
            end = start;
        }
        let start = end.state.slot;
        recovered.reclaimed_to = start;
        if !is_witness {
            recovered.indexes.replace(Slot::ZERO..=old_start, runs.into_iter().rev().flatten());
        }
        for span in holes {
            recovered.holes.add(span.slots());
            let effects =
                Vec::from_iter(self.candidates.range(span.slots()).filter_map(|(_, candidate)| candidate.effect));
            recovered.holes.fill(&effects, &mut recovered.indexes, recovered.apply.next_index);
        }
        if end.state.next_index > 1 {
            let follows_gap = gaps.iter().any(|gap| gap.position < end.first);
            let follows_copy = self.candidates.get(&start).is_some_and(|candidate| candidate.effect.is_some());
            let has_earlier = self.newest_position(start).is_some_and(|position| end.first < position);
            let is_likely = follows_gap || has_earlier && (end.base.is_none() || follows_copy);
            damage.start = Some(if is_likely { LostStart::Likely } else { LostStart::Possible });
        }
        damage.spans.reverse();
        self.candidates.retain(|slot, _| *slot <= start || damage.is_in_span(*slot));
        GroupDamage { candidates: self.candidates, ..damage }
    }

    /// The indexes of the slots after `start` up to `end`, if all are compaction copies, which carry their indexes.
    fn copied_runs(&self, start: Slot, end: Slot) -> Option<Vec<IndexRun>> {
        let copies = self.candidates.range(start.next()..=end).filter_map(|(_, candidate)| candidate.effect);
        if copies.clone().count() as u64 != end.0 - start.0 {
            return None;
        }
        Some(copies.filter(|copy| copy.first_index > 0).map(|copy| (copy.slot, copy.slots, copy.first_index)).collect())
    }
}

//! Rebuilds the part of a group's log that precedes a gap in the WAL, from the visible values and apply states.
//!
//! Invariant: only values that are known to be chosen enter the WAL index.

use std::collections::{BTreeMap, BTreeSet};

use synod_core::{Body, Slot};
use synod_wal::index::{Index, SlotLocation};
use synod_wal::ops::RecordPlace;
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader};

use super::RecoveredGroup;
use crate::codec::persist::base_of;
use crate::codec::wire::{kind, value_with};
use crate::shard::storage::repair::damage::{GroupDamage, LostStart};
use crate::state::anchors::Anchor;
use crate::state::apply::ApplyState;
use crate::state::compacted::Copied;
use crate::state::indexes::IndexRun;
use crate::state::payload::PayloadLocation;
use crate::state::span::{Candidate, Candidates, Span, SpanEnd, header_of};

/// A segment's generation and a file offset, which order records as the WAL does.
type Position = (u64, u64);

/// A stretch of the WAL that may hide records.
#[derive(Clone, Copy)]
pub(super) struct Gap {
    pub(super) position: Position,
    pub(super) bytes: u64,
}

impl Gap {
    pub(super) fn end(&self) -> Position {
        (self.position.0, self.position.1.saturating_add(self.bytes))
    }
}

/// An apply state, and its records.
#[derive(Default)]
struct RecordedState {
    state: ApplyState,
    /// Only the slot and the next index are valid.
    is_partial: bool,
    first: Position,
    /// The values of all later slots were accepted after this position.
    values_after: Position,
    summary: Option<Anchor>,
    base: Option<Anchor>,
}

/// All visible values and apply states of one group.
#[derive(Default)]
pub(super) struct History {
    candidates: Candidates,
    /// The slots whose newest record is a compaction copy, with its first index.
    copies: BTreeMap<Slot, u64>,
    /// Values that no record shows as chosen yet, and that no gap follows.
    unchosen: BTreeSet<Slot>,
    states: BTreeMap<Slot, RecordedState>,
    /// The group's own records that are of no use.
    lost: Vec<Gap>,
    /// The group migrated here, so values may follow the summary that covers them.
    has_migrated: bool,
}

impl History {
    /// Takes the next record. `written` is the group's count of WAL bytes so far.
    pub(super) fn record(
        &mut self,
        (sequence, at): (u64, RecordPlace),
        header: &RecordHeader,
        body: &[u8],
        written: u64,
    ) {
        let [slot, ballot, _, first_index, chosen, ..] = header.numbers;
        let slot = Slot(slot);
        let RecordPlace { generation, offset, bytes } = at;
        match header.kind {
            kind::SUMMARY | kind::BASE => return self.record_state((sequence, at), header, body, written),
            kind::ACCEPT | kind::LEARNED | kind::KEPT => {
                let Ok(value) = value_with(header, body, PayloadLocation::Stub).map(header_of) else { return };
                let location = SlotLocation { generation, offset, bytes, ballot };
                self.candidates.insert(slot, Candidate { value, location, is_chosen: header.kind != kind::ACCEPT });
                self.unchosen.insert(slot);
                match header.kind {
                    kind::KEPT => self.copies.insert(slot, first_index),
                    _ => self.copies.remove(&slot),
                };
            }
            _ => {}
        }
        while let Some(slot) = self.unchosen.first().copied().filter(|slot| slot.0 <= chosen) {
            self.unchosen.remove(&slot);
            self.candidates.get_mut(&slot).expect("the slot has a value").is_chosen = true;
        }
    }

    fn record_state(
        &mut self,
        (sequence, location): (u64, RecordPlace),
        header: &RecordHeader,
        body: &[u8],
        written: u64,
    ) {
        let Some((state, is_complete)) = base_of(header, body) else { return };
        let slot = state.slot;
        let first = (location.generation, location.offset);
        let anchor = Some(Anchor { slot, next_index: state.next_index, written, location, sequence });
        let values_after = self.newest(slot).map_or((0, 0), |at| (at.generation, at.offset));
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
            self.has_migrated |= header.numbers[2] > 0;
            // The state may be a peer's, installed in place of values that were never chosen.
            self.unchosen = self.unchosen.split_off(&slot.next());
        }
    }

    /// Takes a record from inside a gap, after all others. It may be a leftover from the file's previous use: a value is
    /// doubtful, whereas every recorded state is true for its slot.
    pub(super) fn record_stray(&mut self, at: RecordPlace, header: &RecordHeader, body: &[u8]) {
        let slot = Slot(header.numbers[0]);
        let RecordPlace { generation, offset, bytes } = at;
        match header.kind {
            kind::SUMMARY | kind::BASE if !self.states.contains_key(&slot) => {
                self.record_state((0, at), header, body, u64::MAX);
                self.states.entry(slot).and_modify(|state| state.values_after = (0, 0));
            }
            kind::ACCEPT | kind::LEARNED | kind::KEPT if !self.candidates.contains_key(&slot) => {
                let Ok(value) = value_with(header, body, PayloadLocation::Stub).map(header_of) else { return };
                let location = SlotLocation { generation, offset, bytes, ballot: header.numbers[1] };
                self.candidates.insert(slot, Candidate { value, location, is_chosen: false });
            }
            _ => {}
        }
    }

    pub(super) fn doubt_unchosen(&mut self) {
        self.unchosen.clear();
    }

    pub(super) fn lose_record(&mut self, location: RecordPlace) {
        self.lost.push(Gap { position: (location.generation, location.offset), bytes: u64::from(location.bytes) });
    }

    /// The location of a slot's newest record.
    pub(super) fn newest(&self, slot: Slot) -> Option<SlotLocation> {
        self.candidates.get(&slot).map(|candidate| candidate.location)
    }

    pub(super) fn is_newest(&self, slot: Slot, location: RecordPlace) -> bool {
        self.newest(slot).is_some_and(|newest| newest.record() == location)
    }

    /// Moves the start of the group's log back from one recorded state to the previous one, as long as the slots in
    /// between are present, or may be hidden by damage. Slots that were trimmed or skipped end the walk.
    pub(super) fn rebuild(
        mut self,
        uid: u128,
        gaps: &[Gap],
        recovered: &mut RecoveredGroup,
        index: &mut Index,
        (oldest_generation, is_witness): (u64, bool),
    ) -> GroupDamage {
        let gaps = [gaps, &self.lost].concat();
        let mut damage = GroupDamage::default();
        let old_start = recovered.reclaimed_to;
        let hidden_max = gaps.iter().map(|gap| gap.bytes / RECORD_HEADER_BYTES as u64).sum();
        let Some(mut end) = self.states.remove(&old_start).filter(|_| !gaps.is_empty()) else { return damage };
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
                if start.is_partial {
                    break;
                }
                span.confirm(&mut self.candidates);
                let replayed = span.advance(&self.candidates);
                let has_copies = start.base.is_some() || slot == Slot::ZERO || self.has_migrated;
                let is_among_copies = |gap: &Gap| has_copies && start.first < gap.end();
                let may_be_hidden = span.missing(&self.candidates) <= hidden_max
                    && gaps.iter().any(|gap| is_among_values(&gap) || is_among_copies(gap));
                if span.is_inconsistent() || !(span.is_done() || may_be_hidden) {
                    break;
                }
                runs.push(replayed);
                damage.spans.extend((!span.is_done()).then_some(span));
                recovered.copied = Copied { from: slot, to: slot };
            }
            // A repaired value follows the summary that covers it. Only this rebuild finds it there, so the segment
            // with the gap must stay until the value is compacted or trimmed.
            for gap in gaps.iter().filter(is_among_values) {
                index.count_in(uid, slots.end().0, gap.position.0);
            }
            for (slot, of) in self.candidates.range(slots).filter(|(_, of)| of.is_chosen) {
                index.restore(uid, slot.0, of.location);
                written -= u64::from(of.location.bytes);
            }
            written = start.summary.map_or(written, |anchor| anchor.written.min(written));
            if let Some(anchor) = start.summary {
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
        if end.state.next_index > 1 && !end.is_partial {
            let follows_gap = gaps.iter().any(|gap| gap.position < end.first);
            let is_evident = end.base.is_none() || self.copies.contains_key(&start);
            let has_earlier =
                self.newest(start).is_some_and(|at| follows_gap || end.first < (at.generation, at.offset));
            damage.start = Some(LostStart {
                end: SpanEnd::of(&end.state),
                is_evident: is_evident && has_earlier,
                follows_gap,
                hidden_max,
            });
        }
        damage.spans.reverse();
        self.candidates.retain(|slot, _| *slot <= start || damage.is_in_span(*slot));
        GroupDamage { candidates: self.candidates, ..damage }
    }

    /// The indexes of the slots after `start` up to `end`, if all are compaction copies, which carry their indexes.
    fn copied_runs(&self, start: Slot, end: Slot) -> Option<Vec<IndexRun>> {
        let copies = self.copies.range(start.next()..=end);
        let run = |(slot, first_index): (&Slot, &u64)| match &self.candidates[slot].value.body {
            Body::Batch(batch) if *first_index > 0 => Some((*slot, batch.slots(), *first_index)),
            _ => None,
        };
        (copies.clone().count() as u64 == end.0 - start.0).then(|| copies.filter_map(run).collect())
    }
}

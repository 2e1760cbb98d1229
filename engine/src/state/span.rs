//! Replays the slots between two recorded apply states of a damaged WAL, to find the indexes of their entries.
//!
//! Invariant: a span advances only over values that are known to be chosen.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use synod_core::{Body, Slot, Value};
use synod_wal::index::SlotLocation;

use super::apply::{ApplyState, Effect};
use super::holes::IndexedValue;
use super::indexes::IndexRun;
use super::payload::{BatchHeader, Payload};

/// The newest visible record of a slot.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) value: Value<BatchHeader>,
    pub(crate) location: SlotLocation,
    /// False for a *doubtful* value: a hidden record may have replaced it.
    pub(crate) is_chosen: bool,
    /// Known without a replay if the record is a compaction copy.
    pub(crate) effect: Option<IndexedValue>,
}

pub(crate) type Candidates = BTreeMap<Slot, Candidate>;

/// A value without its payload.
pub(crate) fn header_of(value: Value<Payload>) -> Value<BatchHeader> {
    let body = match value.body {
        Body::Batch(payload) => Body::Batch(payload.header()),
        Body::Noop => Body::Noop,
        Body::EpochStart => Body::EpochStart,
        Body::Configuration(configuration) => Body::Configuration(configuration),
    };
    Value { origin: value.origin, body }
}

/// The fields of an apply state that a replay must arrive at.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SpanEnd {
    pub(crate) slot: Slot,
    pub(crate) next_index: u64,
    chain: u32,
}

impl SpanEnd {
    pub(crate) fn of(state: &ApplyState) -> Self {
        Self { slot: state.slot, next_index: state.next_index, chain: state.chain }
    }
}

/// Chosen slots whose indexes are not known yet.
#[derive(Debug)]
pub(crate) struct Span {
    state: ApplyState,
    end: SpanEnd,
}

impl Span {
    pub(crate) fn new(state: ApplyState, end: SpanEnd) -> Self {
        assert!(state.slot < end.slot, "a span has slots");
        Self { state, end }
    }

    /// The slots that remain to be replayed.
    pub(crate) fn slots(&self) -> RangeInclusive<Slot> {
        self.state.slot.next()..=self.end.slot
    }

    pub(crate) fn is_done(&self) -> bool {
        self.state.slot == self.end.slot
    }

    /// Whether the replayed entries contradict the state at the end.
    pub(crate) fn is_inconsistent(&self) -> bool {
        if self.is_done() {
            self.state.next_index != self.end.next_index
        } else {
            self.state.next_index > self.end.next_index
        }
    }

    /// How many of the remaining slots have no value at all.
    pub(crate) fn missing(&self, candidates: &Candidates) -> u64 {
        let present = candidates.range(self.state.slot.next()..self.end.slot.next()).count();
        self.end.slot.0 - self.state.slot.0 - present as u64
    }

    /// Whether each remaining slot has a value, and these values lead to the state at the end, so that they are chosen.
    pub(crate) fn is_completed_by<'a>(&self, value_of: impl Fn(Slot) -> Option<&'a Value<BatchHeader>>) -> bool {
        let mut state = self.state.clone();
        while let Some(value) = value_of(state.slot.next())
            && state.slot < self.end.slot
        {
            state.apply_header(state.slot.next(), value);
        }
        SpanEnd::of(&state) == self.end
    }

    /// Marks the doubtful values as chosen if they complete the span. Returns their slots.
    pub(crate) fn confirm(&self, candidates: &mut Candidates) -> Vec<Slot> {
        if self.is_done() || !self.is_completed_by(|slot| Some(&candidates.get(&slot)?.value)) {
            return Vec::new();
        }
        let mut confirmed = Vec::new();
        for (slot, candidate) in candidates.range_mut(self.slots()) {
            if !candidate.is_chosen {
                candidate.is_chosen = true;
                confirmed.push(*slot);
            }
        }
        confirmed
    }

    /// Replays up to the first slot without a chosen value, and returns the indexes. That slot stands in for all
    /// remaining entries, so whoever needs one of them finds a slot that awaits repair.
    pub(crate) fn advance(&mut self, candidates: &Candidates) -> Vec<IndexRun> {
        let mut runs = Vec::new();
        while !self.is_done() {
            let slot = self.state.slot.next();
            let Some(Candidate { value, is_chosen: true, .. }) = candidates.get(&slot) else {
                if self.state.next_index < self.end.next_index {
                    runs.push((slot, 1, self.state.next_index));
                }
                break;
            };
            let effect = self.state.apply_header(slot, value);
            if let Effect::Entries { first_index } = effect
                && let Body::Batch(batch) = &value.body
            {
                runs.push((slot, batch.slots(), first_index));
            }
        }
        runs
    }
}

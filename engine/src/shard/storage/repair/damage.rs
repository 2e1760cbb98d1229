//! The damaged records of one group's log, until they are repaired or become [holes](crate::state::holes).
//!
//! Invariant: a slot after the start of the log that awaits repair has no location in the WAL index.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use synod_core::{Slot, Value};
use synod_wal::ops::RecordPlace;
use synod_wal::record::{RecordHeader, body_crc};

use crate::state::payload::BatchHeader;
use crate::state::span::{Candidates, Span};

/// How many cuts [`splice`] tries. Each try could match the CRC by chance, once in 2^32 times.
const CUTS_MAX: usize = 4;

/// A WAL record in memory.
pub(crate) struct OwnedRecord {
    pub(crate) header: RecordHeader,
    pub(crate) body: Vec<u8>,
}

/// A value from a peer that does not know the value to be chosen.
pub(crate) struct BorrowedValue {
    pub(super) value: Value<BatchHeader>,
    pub(super) record: OwnedRecord,
}

/// A chosen value whose record is damaged.
pub(crate) struct DamagedValue {
    pub(crate) location: RecordPlace,
    /// The packed ballot at which the value was accepted here; 0 if it was only learned.
    pub(crate) ballot: u64,
    /// The true header and the body as found. Only recovery sees the bytes of a damaged record.
    pub(crate) remains: Option<OwnedRecord>,
}

impl DamagedValue {
    /// Whether another replica's record for the same slot holds this value. A ballot proposes one value per slot.
    pub(super) fn is_in(&self, other: &RecordHeader) -> bool {
        let [_, ballot, origin, ..] = other.numbers;
        let has_same_ballot = self.ballot != 0 && self.ballot == ballot;
        let has_same_origin = self.remains.as_ref().is_some_and(|own| own.header.numbers[2] == origin);
        has_same_ballot || has_same_origin
    }

    /// The record, if the damage has spared its body.
    pub(crate) fn good_copy(&self) -> Option<&OwnedRecord> {
        self.remains.as_ref().filter(|record| record.header.check_body(&record.body).is_ok())
    }
}

/// A gap may hide an earlier start of the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LostStart {
    /// Earlier values are visible, or the gap precedes the state at which the log begins now.
    Likely,
    /// The gap may hide all compaction copies before that state.
    Possible,
}

#[derive(Default)]
pub(crate) struct GroupDamage {
    pub(crate) values: BTreeMap<Slot, DamagedValue>,
    /// In slot order.
    pub(crate) spans: Vec<Span>,
    /// The visible values in the spans, and before the start of the log.
    pub(crate) candidates: Candidates,
    pub(crate) start: Option<LostStart>,
    /// Peers' doubtful values for slots in the spans, with their records. They are written only once confirmed.
    pub(crate) borrowed: BTreeMap<Slot, BorrowedValue>,
}

impl GroupDamage {
    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// The amount of damage, for metrics.
    pub(super) fn count(&self) -> u64 {
        (self.values.len() + self.spans.len()) as u64
    }

    /// The slots that cannot be read, as ranges of numbers.
    pub(super) fn slots(&self) -> impl Iterator<Item = Range<u64>> {
        let spans = self.spans.iter().map(|span| span.slots().start().0..span.slots().end().0 + 1);
        self.values.keys().map(|slot| slot.0..slot.0 + 1).chain(spans)
    }

    pub(crate) fn is_in_span(&self, slot: Slot) -> bool {
        self.spans.iter().any(|span| span.slots().contains(&slot))
    }

    /// Whether a slot's value must be fetched.
    pub(super) fn lacks(&self, slot: Slot) -> bool {
        self.values.contains_key(&slot) || self.is_in_span(slot) && self.is_unknown(slot)
    }

    /// The first slot from `from` on whose value must be fetched.
    pub(super) fn next_lacking(&self, from: Slot) -> Option<Slot> {
        self.next_where(from, |slot| self.is_unknown(slot))
    }

    /// Like [`Self::next_lacking`], but skips the slots that have a doubtful value.
    pub(super) fn next_missing(&self, from: Slot) -> Option<Slot> {
        self.next_where(from, |slot| !self.candidates.contains_key(&slot) && !self.borrowed.contains_key(&slot))
    }

    fn next_where(&self, from: Slot, is_wanted: impl Fn(Slot) -> bool) -> Option<Slot> {
        let in_spans = self.spans.iter().flat_map(|span| span.slots().start().0.max(from.0)..=span.slots().end().0);
        let wanted = in_spans.map(Slot).find(|slot| is_wanted(*slot));
        let damaged = self.values.range(from..).next().map(|(slot, _)| *slot);
        damaged.into_iter().chain(wanted).min()
    }

    /// Takes the records of the borrowed values that complete a span.
    pub(super) fn take_confirmed(&mut self) -> Vec<OwnedRecord> {
        let mut borrowed = std::mem::take(&mut self.borrowed);
        borrowed.retain(|slot, _| self.is_in_span(*slot) && self.is_unknown(*slot));
        let value_of = |slot| match borrowed.get(&slot) {
            Some(from_peer) => Some(&from_peer.value),
            None => self.candidates.get(&slot).map(|candidate| &candidate.value),
        };
        let complete = self.spans.iter().filter(|span| !borrowed.is_empty() && span.is_completed_by(value_of));
        let slots: Vec<Slot> = complete.flat_map(|span| borrowed.range(span.slots())).map(|(slot, _)| *slot).collect();
        self.borrowed = borrowed;
        slots.iter().filter_map(|slot| self.borrowed.remove(slot)).map(|confirmed| confirmed.record).collect()
    }

    fn is_unknown(&self, slot: Slot) -> bool {
        self.candidates.get(&slot).is_none_or(|candidate| !candidate.is_chosen)
    }
}

/// Joins the start of one damaged copy of a body to the end of another, so that the result has the checksum `crc`. The
/// cut is sought in the longest stretches between differences.
pub(super) fn splice(one: &[u8], other: &[u8], crc: u32) -> Option<Vec<u8>> {
    if one.len() != other.len() {
        return None;
    }
    let differences: Vec<usize> = (0..one.len()).filter(|offset| one[*offset] != other[*offset]).collect();
    let mut cuts: Vec<_> = differences.windows(2).map(|pair| (Reverse(pair[1] - pair[0]), pair[1])).collect();
    cuts.sort_unstable();
    for (_, cut) in cuts.into_iter().take(CUTS_MAX) {
        for parts in [[&one[..cut], &other[cut..]], [&other[..cut], &one[cut..]]] {
            if body_crc(&parts) == crc {
                return Some(parts.concat());
            }
        }
    }
    None
}

//! The engine's WAL records. The WAL itself treats them as opaque numbers and bytes.

use synod_core::{Ballot, Record, Slot};
use synod_wal::record::{RecordHeader, body_crc};
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::api::keep::Retention;
use crate::api::limits::SUMMARY_BYTES;
use crate::bytes::Reader;
use crate::codec::wire::{RECORD_VERSION, ValueFields, kind, plain_header, value_header};
use crate::state::apply::ApplyState;
use crate::state::holes::{IndexedValue, RecordedHoles};
use crate::state::large::PartOf;
use crate::state::payload::{PART, Payload};
use crate::state::requests::pages::Page;

/// The header for a record of the Paxos core. The body, if any, is the value's batch.
#[inline(always)]
pub(crate) fn record_header(uid: u128, chosen: Slot, record: &Record<Payload>) -> RecordHeader {
    match record {
        Record::Promise { ballot } => plain_header(kind::PROMISE, uid, [0, ballot.pack(), 0, 0, chosen.0, 0, 0]),
        Record::Accept { slot, ballot, first, value } => {
            let fields = ValueFields { slot: *slot, ballot: *ballot, first: *first, chosen };
            value_header(kind::ACCEPT, uid, &fields, value)
        }
        Record::Learned { slot, value } => {
            let fields = ValueFields { slot: *slot, ballot: Ballot::ZERO, first: Slot::ZERO, chosen };
            value_header(kind::LEARNED, uid, &fields, value)
        }
        Record::Installed { .. } => unreachable!("a summary stands for it"),
        Record::Chosen => plain_header(kind::CHOSEN, uid, [0, 0, 0, 0, chosen.0, 0, 0]),
    }
}

/// A snapshot of a group's acceptor and apply state. It supersedes all the group's older records, except the values
/// above `apply.slot`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Summary {
    pub(crate) promised: Ballot,
    pub(crate) chosen: Slot,
    pub(crate) apply: ApplyState,
    /// The number of the migration that brought the group into this WAL; 0 if it has always been here.
    pub(crate) arrival: u64,
    /// The [replica incarnation](crate::state::placements) that the summary belongs to.
    pub(crate) stay: u64,
    /// (slot, ballot, origin) of each value accepted above the chosen prefix.
    pub(crate) accepted: Vec<(Slot, Ballot, Ballot)>,
    pub(crate) holes: Option<RecordedHoles>,
}

impl Summary {
    /// Returns the record's header and body.
    pub(crate) fn encode(&self, uid: u128) -> (RecordHeader, Vec<u8>) {
        let mut body = Vec::with_capacity(SUMMARY_BYTES as usize);
        self.apply.encode(&mut body);
        body.extend_from_slice(&(self.accepted.len() as u64).to_le_bytes());
        for (slot, ballot, origin) in &self.accepted {
            for number in [slot.0, ballot.pack(), origin.pack()] {
                body.extend_from_slice(&number.to_le_bytes());
            }
        }
        if let Some(RecordedHoles { first, last, floor, kept }) = self.holes {
            for number in [first.0, last.0, floor, kept.map_or(0, |kept| kept.0 + 1)] {
                body.extend_from_slice(&number.to_le_bytes());
            }
        }
        let keep = self.apply.keep.map_or(0, Retention::number);
        let numbers = [self.apply.slot.0, self.promised.pack(), self.arrival, keep, self.chosen.0, self.stay, 0];
        let header = RecordHeader {
            body_len: body.len() as u32,
            body_crc: body_crc(&[&body]),
            ..plain_header(kind::SUMMARY, uid, numbers)
        };
        (header, body)
    }

    /// Returns `None` unless the record is a valid summary.
    pub(crate) fn decode(header: &RecordHeader, body: &[u8]) -> Option<Self> {
        if header.kind != kind::SUMMARY || header.version != RECORD_VERSION {
            return None;
        }
        let [slot, promised, arrival, keep, chosen, stay, _] = header.numbers;
        let mut reader = Reader::new(body);
        let apply = ApplyState::decode(&mut reader.words())?.with_keep(keep);
        let count = reader.u64()?;
        let mut accepted = Vec::new();
        for _ in 0..count {
            let slot = reader.u64()?;
            let ballot = reader.u64()?;
            let origin = reader.u64()?;
            accepted.push((Slot(slot), Ballot::unpack(ballot), Ballot::unpack(origin)));
        }
        let mut holes = None;
        if !reader.is_empty() {
            let first = Slot(reader.u64()?);
            let last = Slot(reader.u64()?);
            let floor = reader.u64()?;
            let kept = reader.u64()?.checked_sub(1).map(Slot);
            if first == Slot::ZERO || last < first || apply.slot < last || kept.is_some_and(|kept| kept >= apply.slot) {
                return None;
            }
            holes = Some(RecordedHoles { first, last, floor, kept });
        }
        if !reader.is_empty() || apply.slot != Slot(slot) {
            return None;
        }
        Some(Self { promised: Ballot::unpack(promised), chosen: Slot(chosen), apply, arrival, stay, accepted, holes })
    }
}

/// Marks a summary as *interim*: it only limits what damage can hide, and no segment is reclaimed on its account.
pub(crate) fn interim_header(mut summary: RecordHeader) -> RecordHeader {
    let [.., interim] = &mut summary.numbers;
    *interim = 1;
    summary
}

pub(crate) fn is_interim(summary: &RecordHeader) -> bool {
    let [.., interim] = summary.numbers;
    interim == 1
}

/// The apply state at the start of a compacted log. The values after it are [`KEPT`](kept_header) records. If `known`
/// is false, only the state's slot and next index are valid.
pub(crate) fn base_record(uid: u128, apply: &ApplyState, known: bool) -> (RecordHeader, Vec<u8>) {
    let chosen = apply.slot;
    let apply = apply.clone();
    let summary = Summary {
        promised: Ballot::ZERO,
        chosen,
        apply,
        arrival: u64::from(!known),
        stay: 0,
        accepted: Vec::new(),
        holes: None,
    };
    let (header, body) = summary.encode(uid);
    (RecordHeader { kind: kind::BASE, ..header }, body)
}

/// Decodes a [`base_record`] or a summary: its apply state, and whether that state is complete.
pub(crate) fn base_of(header: &RecordHeader, body: &[u8]) -> Option<(ApplyState, bool)> {
    let summary = Summary::decode(&RecordHeader { kind: kind::SUMMARY, ..*header }, body)?;
    match header.kind {
        // A base record has the opposite of `known` in the place of `arrival`.
        kind::BASE => Some((summary.apply, summary.arrival == 0)),
        kind::SUMMARY => Some((summary.apply, true)),
        _ => None,
    }
}

/// The header of a chosen value that compaction copies to the WAL's tail; the body is unchanged. `first_index` is the
/// index of the first entry that took effect with the value, 0 if none did, or
/// [`UNINDEXED`](crate::state::holes::UNINDEXED).
pub(crate) fn kept_header(value: &RecordHeader, first_index: u64) -> RecordHeader {
    let [slot, ballot, origin, _, chosen, client, sequence] = value.numbers;
    RecordHeader { kind: kind::KEPT, numbers: [slot, ballot, origin, first_index, chosen, client, sequence], ..*value }
}

/// The effect of the value in a [`KEPT`](kept_header) record; `None` if the header is invalid.
pub(crate) fn kept_effect(header: &RecordHeader) -> Option<IndexedValue> {
    let [slot, _, _, first_index, ..] = header.numbers;
    let (slots, entries) = match header.flags {
        PART => (PartOf::unpack(header.entries, header.body_len)?.count.into(), 1),
        _ => (1, header.entries.into()),
    };
    Some(IndexedValue { slot: Slot(slot), slots, first_index, entries })
}

/// The header with which a chosen value is appended again. It has no ballot and no commit index, so its replay raises
/// no promise and counts as no vote.
pub(crate) fn relearned_header(value: &RecordHeader) -> RecordHeader {
    let [slot, _, origin, _, _, client, sequence] = value.numbers;
    RecordHeader { kind: kind::LEARNED, numbers: [slot, 0, origin, 0, 0, client, sequence], ..*value }
}

/// A page of the group's remembered requests, which outlives the slots that had them.
pub(crate) fn page_record(uid: u128, page: &Page) -> (RecordHeader, Vec<u8>) {
    let body = page.encode_requests();
    let plain = plain_header(kind::REQUESTS, uid, [0, 0, page.indexes.start, page.indexes.end, 0, 0, 0]);
    (RecordHeader { body_len: body.len() as u32, body_crc: body_crc(&[&body]), ..plain }, body)
}

/// Decodes a [`page_record`].
pub(crate) fn page_of(header: &RecordHeader, body: &[u8]) -> Option<Page> {
    let [_, _, first_index, end_index, ..] = header.numbers;
    Page::decode(first_index..end_index, body)
}

/// Marks a group's arrival in this WAL by migration `number`. It invalidates the group's earlier records.
pub(crate) fn arrival_header(uid: u128, number: u64) -> RecordHeader {
    plain_header(kind::ARRIVAL, uid, [number, 0, 0, 0, 0, 0, 0])
}

/// Marks the start of a new, empty replica incarnation on this node. It invalidates the group's earlier records.
pub(crate) fn incarnation_header(uid: u128, stay: u64) -> RecordHeader {
    plain_header(kind::ARRIVAL, uid, [0, 0, 0, 0, 0, stay, 0])
}

/// A *birth record* states that a replica incarnation has no records so far. A replay takes it for a commit index of 0.
pub(crate) fn birth_header(uid: u128, incarnation: u64) -> RecordHeader {
    plain_header(kind::CHOSEN, uid, [0, 0, 0, 0, 0, incarnation, 0])
}

/// The incarnation in a [birth record](birth_header).
pub(crate) fn born_incarnation(header: &RecordHeader) -> Option<u64> {
    let [.., incarnation, _] = header.numbers;
    (header.kind == kind::CHOSEN && incarnation > 0).then_some(incarnation)
}

/// The maximum runs per [`readable_record`], which must leave room for other records in its WAL frame.
pub(crate) const READABLE_RUNS_MAX: usize = 2000;

/// The bytes of one run in a [`readable_record`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RunLayout {
    first_slot: U64,
    slots: U64,
    first_index: U64,
}

const _: () = assert!(size_of::<RunLayout>() == 24);

/// Maps a migrated group's readable slots after `gone` to entry indexes, as runs in slot order.
pub(crate) fn readable_record(uid: u128, gone: Slot, runs: &[(Slot, u64, u64)]) -> (RecordHeader, Vec<u8>) {
    let mut body = Vec::with_capacity(runs.len() * size_of::<RunLayout>());
    for &(first_slot, slots, first_index) in runs {
        let run = RunLayout { first_slot: first_slot.0.into(), slots: slots.into(), first_index: first_index.into() };
        body.extend_from_slice(run.as_bytes());
    }
    let plain = plain_header(kind::READABLE, uid, [gone.0, 0, 0, 0, 0, 0, 0]);
    (RecordHeader { body_len: body.len() as u32, body_crc: body_crc(&[&body]), ..plain }, body)
}

/// Decodes the runs of a [`readable_record`]: first slot, slot count, first index. `None` if the body is invalid.
pub(crate) fn readable_runs(body: &[u8]) -> Option<impl Iterator<Item = (Slot, u64, u64)> + '_> {
    let runs = <[RunLayout]>::ref_from_bytes(body).ok()?;
    Some(runs.iter().map(|run| (Slot(run.first_slot.get()), run.slots.get(), run.first_index.get())))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use synod_core::MemberId;

    use super::*;

    #[test]
    fn a_summary_comes_back() {
        let ballot = Ballot::new(4, MemberId(2));
        let summary = Summary {
            promised: ballot,
            chosen: Slot(0),
            apply: ApplyState::default(),
            arrival: 3,
            stay: 0,
            accepted: vec![(Slot(1), ballot, ballot), (Slot(2), ballot, Ballot::ZERO)],
            holes: None,
        };
        let (header, body) = summary.encode(7);
        header.check_body(&body).unwrap();
        assert_eq!(Summary::decode(&header, &body), Some(summary));
    }

    #[test]
    fn what_can_be_read_comes_back() {
        let runs = [(Slot(4), 1, 9), (Slot(5), 3, 12)];
        let (header, body) = readable_record(7, Slot(3), &runs);
        header.check_body(&body).unwrap();
        assert_eq!(readable_runs(&body).unwrap().collect::<Vec<_>>(), runs);
        assert!(readable_runs(&body[1..]).is_none());
    }

    proptest! {
        #[test]
        fn random_summaries_never_panic(body in prop::collection::vec(any::<u8>(), 0..300)) {
            let header = plain_header(kind::SUMMARY, 1, [0; 7]);
            let _ = Summary::decode(&header, &body);
        }
    }
}

//! What the records of the log mean: the engine's part of the write-ahead log's format.

use synod_core::{Ballot, Record, Slot};
use synod_wal::record::{RecordHeader, body_crc};

use crate::api::keep::Keep;
use crate::codec::wire::{RECORD_VERSION, ValueFields, kind, plain_header, value_header};
use crate::state::apply::ApplyState;
use crate::state::payload::Payload;

/// The header of a core record; the body, if any, is the value's batch.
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

/// A group's votes in short form. It replaces all older records of the group, except the
/// values above `apply.slot`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Summary {
    pub(crate) promised: Ballot,
    pub(crate) chosen: Slot,
    pub(crate) apply: ApplyState,
    /// The number of the move that brought the group into this log; 0: it has always been here.
    pub(crate) arrival: u64,
    /// Which of the group's [stays](crate::state::placements) on this node it belongs to.
    pub(crate) stay: u64,
    /// (slot, ballot, origin) of each value accepted above the chosen prefix.
    pub(crate) accepted: Vec<(Slot, Ballot, Ballot)>,
}

impl Summary {
    /// The record: its header and its body.
    pub(crate) fn encode(&self, uid: u128) -> (RecordHeader, Vec<u8>) {
        let mut body = Vec::new();
        self.apply.encode(&mut body);
        body.extend_from_slice(&(self.accepted.len() as u64).to_le_bytes());
        for (slot, ballot, origin) in &self.accepted {
            for number in [slot.0, ballot.pack(), origin.pack()] {
                body.extend_from_slice(&number.to_le_bytes());
            }
        }
        let keep = self.apply.keep.map_or(0, Keep::number);
        let numbers = [self.apply.slot.0, self.promised.pack(), self.arrival, keep, self.chosen.0, self.stay, 0];
        let header = RecordHeader {
            body_len: body.len() as u32,
            body_crc: body_crc(&[&body]),
            ..plain_header(kind::SUMMARY, uid, numbers)
        };
        (header, body)
    }

    /// The summary in a record; `None` if the record is not one.
    pub(crate) fn decode(header: &RecordHeader, body: &[u8]) -> Option<Self> {
        if header.kind != kind::SUMMARY || header.version != RECORD_VERSION {
            return None;
        }
        let (numbers, rest) = body.as_chunks::<8>();
        if !rest.is_empty() {
            return None;
        }
        let mut numbers = numbers.iter().map(|n| u64::from_le_bytes(*n));
        let apply = ApplyState::decode(&mut numbers)?.with_keep(header.numbers[3]);
        let count = numbers.next()?;
        let mut accepted = Vec::new();
        for _ in 0..count {
            let (slot, ballot, origin) = (numbers.next()?, numbers.next()?, numbers.next()?);
            accepted.push((Slot(slot), Ballot::unpack(ballot), Ballot::unpack(origin)));
        }
        let [_, promised, arrival, _, chosen, stay, _] = header.numbers;
        let (promised, chosen) = (Ballot::unpack(promised), Slot(chosen));
        let summary = Self { promised, chosen, apply, arrival, stay, accepted };
        (numbers.next().is_none() && summary.apply.slot.0 == header.numbers[0]).then_some(summary)
    }
}

/// The effects of a group's slots up to `apply.slot`, for a log that begins there: the values after it are
/// [`kept`](kept_header) ones. `known` means that these are all the effects; otherwise only the slot and the next index are
/// known.
pub(crate) fn base_record(uid: u128, apply: &ApplyState, known: bool) -> (RecordHeader, Vec<u8>) {
    let (chosen, apply) = (apply.slot, apply.clone());
    let summary =
        Summary { promised: Ballot::ZERO, chosen, apply, arrival: u64::from(!known), stay: 0, accepted: Vec::new() };
    let (header, body) = summary.encode(uid);
    (RecordHeader { kind: kind::BASE, ..header }, body)
}

/// The state in a record of [`base_record`], or in a summary, and whether it has all the effects of the slots.
pub(crate) fn base_of(header: &RecordHeader, body: &[u8]) -> Option<(ApplyState, bool)> {
    let is_base = header.kind == kind::BASE;
    let summary = Summary::decode(&RecordHeader { kind: kind::SUMMARY, ..*header }, body)?;
    (is_base || header.kind == kind::SUMMARY).then_some((summary.apply, !is_base || summary.arrival == 0))
}

/// The header of a chosen value that is written again at the end of the log, because the segment with its first record will
/// be trimmed. What took effect with it begins at `first_index`; 0: nothing did. The body is unchanged.
pub(crate) fn kept_header(value: &RecordHeader, first_index: u64) -> RecordHeader {
    let [slot, ballot, origin, _, chosen, client, sequence] = value.numbers;
    RecordHeader { kind: kind::KEPT, numbers: [slot, ballot, origin, first_index, chosen, client, sequence], ..*value }
}

/// A group comes into this log by the move with this number: anything that the log says about it before this is from an
/// earlier stay, and no longer valid.
pub(crate) fn arrival_header(uid: u128, number: u64) -> RecordHeader {
    plain_header(kind::ARRIVAL, uid, [number, 0, 0, 0, 0, 0, 0])
}

/// A group comes to this node, empty: anything that the log says about it before this is no longer valid.
pub(crate) fn stay_header(uid: u128, stay: u64) -> RecordHeader {
    plain_header(kind::ARRIVAL, uid, [0, 0, 0, 0, 0, stay, 0])
}

/// The most runs in one record of [`readable_record`], which must leave room for others in its frame.
pub(crate) const READABLE_RUNS_MAX: usize = 2000;

/// How many numbers a run has in a record of [`readable_record`].
const RUN_NUMBERS: usize = 3;

/// What can still be read of a group that has arrived, after slot `gone`: some of its indexes, in order.
pub(crate) fn readable_record(uid: u128, gone: Slot, runs: &[(Slot, u64, u64)]) -> (RecordHeader, Vec<u8>) {
    let numbers = runs.iter().flat_map(|(first, slots, index)| [first.0, *slots, *index]);
    let body: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
    let plain = plain_header(kind::READABLE, uid, [gone.0, 0, 0, 0, 0, 0, 0]);
    (RecordHeader { body_len: body.len() as u32, body_crc: body_crc(&[&body]), ..plain }, body)
}

/// The runs in a record of [`readable_record`]: first slot, how many slots, index of the first entry. `None` if the body is
/// not valid.
pub(crate) fn readable_runs(body: &[u8]) -> Option<impl Iterator<Item = (Slot, u64, u64)> + '_> {
    let (runs, rest) = body.as_chunks::<{ 8 * RUN_NUMBERS }>();
    let number = |run: &[u8; 8 * RUN_NUMBERS], at: usize| {
        u64::from_le_bytes(run[8 * at..8 * at + 8].try_into().expect("eight bytes"))
    };
    rest.is_empty().then(|| runs.iter().map(move |run| (Slot(number(run, 0)), number(run, 1), number(run, 2))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use synod_core::MemberId;

    use super::*;

    #[test]
    fn a_summary_comes_back() {
        let ballot = Ballot { round: 4, member: MemberId(2) };
        let summary = Summary {
            promised: ballot,
            chosen: Slot(0),
            apply: ApplyState::default(),
            arrival: 3,
            stay: 0,
            accepted: vec![(Slot(1), ballot, ballot), (Slot(2), ballot, Ballot::ZERO)],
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

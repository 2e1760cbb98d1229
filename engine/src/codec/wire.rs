//! The encoding of messages between peers; see `docs/internals/wire_format.md`.
//!
//! A wire frame of kind [`RECORDS`] is a sequence of records in the format of `synod_wal::record`, so an Accept is byte
//! for byte the record in the leader's WAL. [`ACKS`] is a list of fixed-size acknowledgements. [`HEARTBEAT`],
//! [`HEARTBEAT_ACK`] and [`UDP_OFFER`] are per pair of shards, not per group. The decoders validate all input.

use synod_core::steady::AcceptHeader;
use synod_core::{Ballot, Body, Hint, Message, Slot, Value, Vote};
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader, body_crc};
use zerocopy::little_endian::{U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::api::keep::Retention;
use crate::bytes::Reader;
use crate::codec::checkpoints::{self, CheckpointMessage};
use crate::state::apply::ApplyState;
use crate::state::compression;
use crate::state::configuration;
use crate::state::holdings::Holdings;
use crate::state::large::PartOf;
use crate::state::payload::{
    BATCH, BATCH_STUB, BatchHeader, CONFIGURATION, EPOCH_START, NOOP, PART, PART_STUB, Payload, PayloadLocation,
};
use crate::state::ranges::IndexRanges;

pub(crate) mod addresses;
pub(crate) mod condition;
pub(crate) mod forwarding;
pub(crate) mod group_commands;
pub(crate) mod holes;
pub(crate) mod log_calls;
pub(crate) mod placement;
pub(crate) mod queries;
pub(crate) mod read_index;
pub(crate) mod registrations;
pub(crate) mod survivors;

use condition::Condition;

/// Wire frame kind: records, each with its own checksums.
pub(crate) const RECORDS: u8 = 3;
/// Wire frame kind: acknowledgements.
pub(crate) const ACKS: u8 = 4;
/// Wire frame kind: a heartbeat of the sender's shard.
pub(crate) const HEARTBEAT: u8 = 5;
/// Wire frame kind: the response to a heartbeat.
pub(crate) const HEARTBEAT_ACK: u8 = 6;
/// Wire frame kind: a client's request.
pub(crate) const CLIENT_REQUEST: u8 = 7;
/// Wire frame kind: the reply to a client.
pub(crate) const CLIENT_REPLY: u8 = 8;

/// Wire frame kind: the UDP port at which the sender's shard receives heartbeats, and the token that they must carry.
pub(crate) const UDP_OFFER: u8 = 9;

/// The value of [`Heartbeat::support`] in a heartbeat over TCP whose sender accepts datagrams.
pub(crate) const ACCEPTS_DATAGRAMS: u64 = 1;

/// The size limit that marks a catch-up request as one for repair: its sender wants no checkpoint, and understands
/// [`kind::DAMAGED`] and [`kind::DOUBTFUL`].
pub(crate) const REPAIR_REQUEST_BYTES: u32 = 1;
/// The size limit with which a learner says that its state machine still waits for a checkpoint.
pub(crate) const STATELESS_REQUEST_BYTES: u32 = 2;

/// The version of all record layouts.
pub(crate) const RECORD_VERSION: u16 = 8;

/// Record kinds. Kinds 1 to 10 are WAL records, of which `ACCEPT`, `LEARNED` and `KEPT` are also sent on the wire.
pub(crate) mod kind {
    pub(crate) const ACCEPT: u8 = 1;
    pub(crate) const PROMISE: u8 = 2;
    pub(crate) const LEARNED: u8 = 3;
    pub(crate) const CHOSEN: u8 = 4;
    pub(crate) const SUMMARY: u8 = 5;
    pub(crate) const ARRIVAL: u8 = 6;
    pub(crate) const READABLE: u8 = 7;
    pub(crate) const BASE: u8 = 8;
    pub(crate) const KEPT: u8 = 9;
    pub(crate) const REQUESTS: u8 = 10;
    pub(crate) const PREPARE: u8 = 16;
    pub(crate) const PROMISED: u8 = 17;
    pub(crate) const REPORT: u8 = 18;
    pub(crate) const PRE_VOTE: u8 = 20;
    pub(crate) const PRE_VOTE_REPLY: u8 = 21;
    pub(crate) const EXPECTED: u8 = 22;
    pub(crate) const REJECT: u8 = 23;
    pub(crate) const COMMIT: u8 = 24;
    pub(crate) const LEARN_REQUEST: u8 = 25;
    pub(crate) const BEHIND: u8 = 26;
    pub(crate) const RESIGN: u8 = 27;
    pub(crate) const STATE: u8 = 28;
    pub(crate) const CAMPAIGN: u8 = 44;
    pub(crate) const NAMED: u8 = 45;
    pub(crate) const APPLIED: u8 = 46;
    pub(crate) const DAMAGED: u8 = 60;
    pub(crate) const DOUBTFUL: u8 = 61;
    pub(crate) const WANTED: u8 = 62;
    pub(crate) const HOLDINGS: u8 = 63;
}

const _: () = assert!(*checkpoints::KINDS.end() < kind::DAMAGED);

/// Bytes that are not a valid message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed message: {0}")]
pub(crate) struct Malformed(pub(crate) &'static str);

/// The fields shared by all records that hold a value.
#[derive(Debug)]
pub(crate) struct ValueFields {
    pub(crate) slot: Slot,
    pub(crate) ballot: Ballot,
    pub(crate) first: Slot,
    pub(crate) chosen: Slot,
}

/// The header of a record that holds a value. Its numbers: slot, ballot, origin, first, chosen, client, sequence.
#[inline(always)]
pub(crate) fn value_header(kind: u8, uid: u128, fields: &ValueFields, value: &Value<Payload>) -> RecordHeader {
    let (flags, batch) = match &value.body {
        Body::Noop => (NOOP, BatchHeader::default()),
        Body::EpochStart => (EPOCH_START, BatchHeader::default()),
        Body::Batch(payload) => {
            let mut batch = payload.header();
            let stub = stub_body(value);
            if let Some(stub) = &stub {
                batch.bytes = stub.len() as u32;
                batch.crc = body_crc(&[stub]);
            }
            match batch.part {
                Some(part) => {
                    (if stub.is_some() { PART_STUB } else { PART }, BatchHeader { entries: part.pack(), ..batch })
                }
                None => (if stub.is_some() { BATCH_STUB } else { BATCH }, batch),
            }
        }
        Body::Configuration(configuration) => {
            let bytes = configuration::encode(configuration);
            let len = bytes.len() as u32;
            let crc = body_crc(&[&bytes]);
            (CONFIGURATION, BatchHeader { bytes: len, crc, ..BatchHeader::default() })
        }
    };
    header_with(kind, flags, uid, fields, value.origin, batch)
}

/// Like [`value_header`], for an Accept in the [steady state](synod_core::steady).
#[inline(always)]
pub(crate) fn accept_header(uid: u128, accept: AcceptHeader, batch: BatchHeader) -> RecordHeader {
    let AcceptHeader { ballot, first, slot, chosen } = accept;
    let (flags, entries) = match batch.part {
        Some(part) => (PART, part.pack()),
        None => (BATCH, batch.entries),
    };
    header_with(
        kind::ACCEPT,
        flags,
        uid,
        &ValueFields { slot, ballot, first, chosen },
        ballot,
        BatchHeader { entries, ..batch },
    )
}

/// Like [`decode_record`], for a well-formed Accept of a whole batch at the ballot that first proposes it.
#[inline(always)]
pub(crate) fn decode_accept(header: &RecordHeader, body: &[u8]) -> Option<AcceptHeader> {
    let [slot, ballot, origin, first, chosen, ..] = header.numbers;
    let is_batch_accept = header.kind == kind::ACCEPT && header.flags == BATCH && header.version == RECORD_VERSION;
    if !is_batch_accept || origin != ballot || header.entries == 0 {
        return None;
    }
    if !compression::count_entries(body).is_ok_and(|count| count == header.entries as usize) {
        return None;
    }
    Some(AcceptHeader { ballot: Ballot::unpack(ballot), first: Slot(first), slot: Slot(slot), chosen: Slot(chosen) })
}

#[inline(always)]
fn header_with(
    kind: u8,
    flags: u8,
    uid: u128,
    fields: &ValueFields,
    origin: Ballot,
    batch: BatchHeader,
) -> RecordHeader {
    RecordHeader {
        kind,
        flags,
        version: RECORD_VERSION,
        body_len: batch.bytes,
        uid,
        numbers: [
            fields.slot.0,
            fields.ballot.pack(),
            origin.pack(),
            fields.first.0,
            fields.chosen.0,
            batch.client,
            batch.sequence,
        ],
        entries: batch.entries,
        body_crc: batch.crc,
    }
}

/// The slot of a record that holds a value or an apply state.
#[inline(always)]
pub(crate) fn record_slot(header: &RecordHeader) -> Slot {
    let [slot, ..] = header.numbers;
    Slot(slot)
}

/// The [packed](Ballot::pack) ballot of a record that holds a value.
pub(crate) fn packed_ballot(header: &RecordHeader) -> u64 {
    let [_, ballot, ..] = header.numbers;
    ballot
}

/// The sender's commit index in a `LEARNED` record; 0 if absent.
pub(crate) fn value_chosen(header: &RecordHeader) -> Slot {
    let [_, _, _, _, chosen, ..] = header.numbers;
    Slot(chosen)
}

/// Appends a chosen value to a catch-up response that ends at slot `through`. `chosen` is the sender's commit index.
pub(crate) fn append_learned(
    out: &mut Vec<u8>,
    uid: u128,
    slot: Slot,
    through: Slot,
    chosen: Slot,
    value: &Value<Payload>,
) {
    let fields = ValueFields { slot, ballot: Ballot::ZERO, first: through, chosen };
    append_value(out, &value_header(kind::LEARNED, uid, &fields, value), value);
}

/// The bytes of a stub: the length and the checksum of the batch that it stands for.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct StubLayout {
    bytes: U32,
    crc: U32,
}

const _: () = assert!(size_of::<StubLayout>() == 8);

/// The record body of a stub, which a witness stores instead of a batch: the batch's length and checksum.
pub(crate) fn stub_body(value: &Value<Payload>) -> Option<[u8; 8]> {
    let Body::Batch(payload) = &value.body else { return None };
    let BatchHeader { bytes, crc, .. } = payload.header();
    if !value.is_stub() {
        return None;
    }
    Some(zerocopy::transmute!(StubLayout { bytes: bytes.into(), crc: crc.into() }))
}

fn decode_stub(body: &[u8]) -> Result<&StubLayout, Malformed> {
    StubLayout::ref_from_bytes(body).map_err(|_| Malformed("the length of a stub"))
}

/// The checksum of the batch in a record that holds a value: the body's own, or the one in the stub.
#[cfg(feature = "simulation")]
pub(crate) fn batch_crc(header: &RecordHeader, body: &[u8]) -> u32 {
    match header.flags {
        BATCH_STUB | PART_STUB => decode_stub(body).map_or(0, |stub| stub.crc.get()),
        _ => header.body_crc,
    }
}

/// The header of a record without a value.
pub(crate) fn plain_header(kind: u8, uid: u128, numbers: [u64; 7]) -> RecordHeader {
    RecordHeader { kind, flags: 0, version: RECORD_VERSION, body_len: 0, uid, numbers, entries: 0, body_crc: 0 }
}

/// Decodes a record's value. `location` says where its batch is stored.
pub(crate) fn value_with(
    header: &RecordHeader,
    body: &[u8],
    location: PayloadLocation,
) -> Result<Value<Payload>, Malformed> {
    let [_, _, origin, _, _, client, sequence] = header.numbers;
    let body = match header.flags {
        NOOP if header.body_len == 0 => Body::Noop,
        EPOCH_START if header.body_len == 0 => Body::EpochStart,
        BATCH if header.entries > 0 => Body::Batch(Payload::new(BatchHeader::of(header), location)),
        PART => {
            PartOf::unpack(header.entries, header.body_len).ok_or(Malformed("the part of an entry"))?;
            Body::Batch(Payload::new(BatchHeader::of(header), location))
        }
        BATCH_STUB if header.entries > 0 => {
            let stub = decode_stub(body)?;
            let bytes = stub.bytes.get();
            let crc = stub.crc.get();
            let batch = BatchHeader { entries: header.entries, bytes, crc, client, sequence, part: None };
            Body::Batch(Payload::new(batch, PayloadLocation::Stub))
        }
        PART_STUB => {
            let stub = decode_stub(body)?;
            let bytes = stub.bytes.get();
            let crc = stub.crc.get();
            let part = PartOf::unpack(header.entries, bytes).ok_or(Malformed("the part of an entry"))?;
            let batch = BatchHeader { entries: 1, bytes, crc, client, sequence, part: Some(part) };
            Body::Batch(Payload::new(batch, PayloadLocation::Stub))
        }
        CONFIGURATION => {
            let configuration = configuration::decode(body).ok_or(Malformed("the configuration"))?;
            Body::Configuration(Box::new(configuration))
        }
        _ => return Err(Malformed("the kind of value")),
    };
    Ok(Value { origin: Ballot::unpack(origin), body })
}

/// Appends a whole record to `out`, padded.
pub(crate) fn append_record(out: &mut Vec<u8>, header: &RecordHeader, body: &[&[u8]]) {
    let start = out.len();
    out.reserve(header.record_bytes());
    out.extend_from_slice(&header.encode());
    for part in body {
        out.extend_from_slice(part);
    }
    assert!(out.len() - start == RECORD_HEADER_BYTES + header.body_len as usize);
    out.resize(start + header.record_bytes(), 0);
}

/// Appends a record that holds a value, with the bytes of its batch.
pub(crate) fn append_value(out: &mut Vec<u8>, header: &RecordHeader, value: &Value<Payload>) {
    if let Some(stub) = stub_body(value) {
        return append_record(out, header, &[&stub]);
    }
    match &value.body {
        Body::Batch(payload) => payload.with_parts(&[], |parts| append_record(out, header, parts)),
        Body::Configuration(configuration) => append_record(out, header, &[&configuration::encode(configuration)]),
        Body::Noop | Body::EpochStart => append_record(out, header, &[]),
    }
}

/// Appends a message. An Accept that is already in the WAL is instead sent by reference to its WAL frame.
pub(crate) fn append_message(out: &mut Vec<u8>, uid: u128, message: &Message<Payload>) {
    let (kind, numbers) = match message {
        Message::Accept { ballot, first, slot, chosen, value } => {
            let fields = ValueFields { slot: *slot, ballot: *ballot, first: *first, chosen: *chosen };
            let header = value_header(kind::ACCEPT, uid, &fields, value);
            return append_value(out, &header, value);
        }
        Message::Learned { slot, through, value } => {
            return append_learned(out, uid, *slot, *through, Slot::ZERO, value);
        }
        Message::PreVote { ballot, version } => (kind::PRE_VOTE, [*version, ballot.pack(), 0, 0, 0, 0, 0]),
        Message::PreVoteReply { ballot, granted, promised } => {
            (kind::PRE_VOTE_REPLY, [0, ballot.pack(), promised.pack(), u64::from(*granted), 0, 0, 0])
        }
        Message::Expected { ballot, next } => (kind::EXPECTED, [next.0, ballot.pack(), 0, 0, 0, 0, 0]),
        Message::Reject { ballot, promised } => (kind::REJECT, [0, ballot.pack(), promised.pack(), 0, 0, 0, 0]),
        Message::Commit { ballot, first, chosen, low, stalled } => {
            (kind::COMMIT, [0, ballot.pack(), low.0, first.0, chosen.0, u64::from(*stalled), 0])
        }
        Message::LearnRequest { from, bytes } => (kind::LEARN_REQUEST, [from.0, 0, u64::from(*bytes), 0, 0, 0, 0]),
        Message::Behind { chosen, ballot } => (kind::BEHIND, [0, ballot.pack(), 0, 0, chosen.0, 0, 0]),
        Message::Resign { ballot } => (kind::RESIGN, [0, ballot.pack(), 0, 0, 0, 0, 0]),
        Message::Campaign { ballot, stays } => (kind::CAMPAIGN, [0, ballot.pack(), 0, u64::from(*stays), 0, 0, 0]),
    };
    append_record(out, &plain_header(kind, uid, numbers), &[]);
}

/// Appends a vote other than an acknowledgement. `log_end` is the durable end of the WAL that the vote depends on. A
/// report omits it, since its promise carries it.
pub(crate) fn append_vote(out: &mut Vec<u8>, uid: u128, vote: &Vote<Payload>, log_end: u64) {
    let (kind, numbers) = match vote {
        Vote::Prepare { ballot, attempt, version, order } => {
            (kind::PREPARE, [*version, ballot.pack(), 0, log_end, 0, u64::from(*attempt), order.pack()])
        }
        Vote::Promise { ballot, attempt, chosen, reports } => {
            (kind::PROMISED, [0, ballot.pack(), 0, log_end, chosen.0, u64::from(*attempt), u64::from(*reports)])
        }
        Vote::Report { ballot, attempt, slot, accepted, value } => {
            // The session keeps its usual fields, so `first` and `chosen` carry the accepted ballot and the attempt.
            let fields = ValueFields {
                slot: *slot,
                ballot: *ballot,
                first: Slot(accepted.pack()),
                chosen: Slot(u64::from(*attempt)),
            };
            let header = value_header(kind::REPORT, uid, &fields, value);
            return append_value(out, &header, value);
        }
        Vote::Accepted { .. } => unreachable!("acknowledgements have a list of their own"),
    };
    append_record(out, &plain_header(kind, uid, numbers), &[]);
}

/// The content of a record on the wire.
#[derive(Debug)]
pub(crate) enum Incoming {
    Message(Message<Payload>),
    Hint(Hint),
    /// A vote, and the durable end of the sender's WAL that it depends on; 0 if absent.
    Vote(Vote<Payload>, u64),
    /// A group's apply state, for a lagging replica.
    State(ApplyState),
    Checkpoint(CheckpointMessage),
    /// The record's body is the sender's damaged copy of this slot's batch.
    Damaged(Slot),
    /// The record holds a value for a repair, which the sender does not know to be chosen.
    Doubtful,
    /// A request for the receiver's holdings, and for its values in these ranges of slots.
    Wanted(IndexRanges),
    /// The sender's retention floor, and its holdings.
    Holdings(u64, Holdings),
    /// The record holds a chosen value with its index, for a hole.
    Copy,
    /// The sender's replica id in this group. It overrides the replica rules of the sender's hello.
    ReplicaId(u128),
    /// The chained checksum of the sender's apply state after a slot.
    Applied {
        slot: Slot,
        chain: u32,
    },
}

/// Appends a hint.
pub(crate) fn append_hint(out: &mut Vec<u8>, uid: u128, hint: Hint) {
    let Hint { ballot, first, chosen } = hint;
    append_record(out, &plain_header(kind::COMMIT, uid, [0, ballot.pack(), 0, first.0, chosen.0, 0, 1]), &[]);
}

/// Appends the chained checksum of the apply state after a slot.
pub(crate) fn append_applied(out: &mut Vec<u8>, uid: u128, slot: Slot, chain: u32) {
    append_record(out, &plain_header(kind::APPLIED, uid, [slot.0, 0, u64::from(chain), 0, 0, 0, 0]), &[]);
}

/// Appends the sender's replica id in a group.
pub(crate) fn append_replica_id(out: &mut Vec<u8>, uid: u128, replica: u128) {
    append_record(out, &plain_header(kind::NAMED, uid, [replica as u64, 0, (replica >> 64) as u64, 0, 0, 0, 0]), &[]);
}

/// Appends a group's apply state.
pub(crate) fn append_state(out: &mut Vec<u8>, uid: u128, state: &ApplyState) {
    let mut body = Vec::new();
    state.encode(&mut body);
    let keep = state.keep.map_or(0, Retention::number);
    let plain = plain_header(kind::STATE, uid, [state.slot.0, 0, 0, keep, 0, 0, 0]);
    let header = RecordHeader { body_len: body.len() as u32, body_crc: body_crc(&[&body]), ..plain };
    append_record(out, &header, &[&body]);
}

/// Appends a damaged copy of a slot's batch, in response to a [repair request](REPAIR_REQUEST_BYTES).
pub(crate) fn append_damaged(out: &mut Vec<u8>, uid: u128, slot: Slot, body: &[u8]) {
    let plain = plain_header(kind::DAMAGED, uid, [slot.0, 0, 0, 0, 0, 0, 0]);
    append_record(out, &RecordHeader { body_len: body.len() as u32, body_crc: body_crc(&[body]), ..plain }, &[body]);
}

/// Decodes a record whose checksums have been verified. `body` is its body's range in the receive buffer `buffer`,
/// where an Accept's batch stays until it is stored.
pub(crate) fn decode_record(
    header: &RecordHeader,
    buffer: &[u8],
    body: std::ops::Range<usize>,
) -> Result<Incoming, Malformed> {
    if header.version != RECORD_VERSION {
        return Err(Malformed("the record's version"));
    }
    // The second number is the ballot in every kind of record that has one. The other numbers depend on the kind.
    let numbers = header.numbers;
    let [_, ballot, ..] = numbers;
    let ballot = Ballot::unpack(ballot);
    let narrow = |number: u64| u32::try_from(number).map_err(|_| Malformed("the attempt"));
    let checked_value = |location: PayloadLocation| {
        let value = value_with(header, &buffer[body.clone()], location)?;
        if let Body::Batch(payload) = &value.body
            && payload.header().part.is_none()
            && !value.is_stub()
        {
            let entries = compression::count_entries(&buffer[body.clone()]).map_err(|_| Malformed("the batch"))?;
            if entries != payload.header().entries as usize {
                return Err(Malformed("the number of entries"));
            }
        }
        Ok(value)
    };
    let owned = || PayloadLocation::Owned(buffer[body.clone()].into());
    let message = match header.kind {
        kind::ACCEPT => {
            let [slot, _, _, first, chosen, ..] = numbers;
            let value = checked_value(PayloadLocation::Received(body.clone()))?;
            Message::Accept { ballot, first: Slot(first), slot: Slot(slot), chosen: Slot(chosen), value }
        }
        kind::LEARNED => {
            let [slot, _, _, through, ..] = numbers;
            let value = checked_value(PayloadLocation::Received(body.clone()))?;
            Message::Learned { slot: Slot(slot), through: Slot(through), value }
        }
        kind::PRE_VOTE => {
            let [version, ..] = numbers;
            Message::PreVote { ballot, version }
        }
        kind::PRE_VOTE_REPLY => {
            let [_, _, promised, granted, ..] = numbers;
            Message::PreVoteReply { ballot, granted: granted == 1, promised: Ballot::unpack(promised) }
        }
        kind::EXPECTED => {
            let [next, ..] = numbers;
            Message::Expected { ballot, next: Slot(next) }
        }
        kind::REJECT => {
            let [_, _, promised, ..] = numbers;
            Message::Reject { ballot, promised: Ballot::unpack(promised) }
        }
        kind::COMMIT => {
            let [_, _, low, first, chosen, stalled, is_hint] = numbers;
            if is_hint == 1 {
                return Ok(Incoming::Hint(Hint { ballot, first: Slot(first), chosen: Slot(chosen) }));
            }
            Message::Commit { ballot, first: Slot(first), chosen: Slot(chosen), low: Slot(low), stalled: stalled == 1 }
        }
        kind::LEARN_REQUEST => {
            let [from, _, bytes, ..] = numbers;
            let bytes = u32::try_from(bytes).map_err(|_| Malformed("the size limit of a catch-up request"))?;
            Message::LearnRequest { from: Slot(from), bytes }
        }
        kind::BEHIND => {
            let [_, _, _, _, chosen, ..] = numbers;
            Message::Behind { chosen: Slot(chosen), ballot }
        }
        kind::RESIGN => Message::Resign { ballot },
        kind::CAMPAIGN => {
            let [_, _, _, stays, ..] = numbers;
            Message::Campaign { ballot, stays: stays == 1 }
        }
        kind::STATE => {
            let [slot, _, _, keep, ..] = numbers;
            return match ApplyState::decode_bytes(&buffer[body.clone()]) {
                Some(state) if state.slot == Slot(slot) => Ok(Incoming::State(state.with_keep(keep))),
                _ => Err(Malformed("the state of a group")),
            };
        }
        kind::PREPARE => {
            let [version, _, _, log_end, _, attempt, order] = numbers;
            let vote = Vote::Prepare { ballot, attempt: narrow(attempt)?, version, order: Ballot::unpack(order) };
            return Ok(Incoming::Vote(vote, log_end));
        }
        kind::PROMISED => {
            let [_, _, _, log_end, chosen, attempt, reports] = numbers;
            let reports = narrow(reports)?;
            let vote = Vote::Promise { ballot, attempt: narrow(attempt)?, chosen: Slot(chosen), reports };
            return Ok(Incoming::Vote(vote, log_end));
        }
        kind::REPORT => {
            let [slot, _, _, accepted, attempt, ..] = numbers;
            let attempt = narrow(attempt)?;
            let value = checked_value(owned())?;
            let vote = Vote::Report { ballot, attempt, slot: Slot(slot), accepted: Ballot::unpack(accepted), value };
            return Ok(Incoming::Vote(vote, 0));
        }
        kind::DAMAGED => {
            let [slot, ..] = numbers;
            return Ok(Incoming::Damaged(Slot(slot)));
        }
        kind::DOUBTFUL => return checked_value(owned()).map(|_| Incoming::Doubtful),
        kind::KEPT => return checked_value(owned()).map(|_| Incoming::Copy),
        kind::WANTED => return holes::decode_ranges(&buffer[body]).map(Incoming::Wanted),
        kind::HOLDINGS => {
            let [floor, _, state_index, ..] = numbers;
            let entries = holes::decode_ranges(&buffer[body])?;
            return Ok(Incoming::Holdings(floor, Holdings { entries, state_index }));
        }
        kind::NAMED => {
            let [low, _, high, ..] = numbers;
            return Ok(Incoming::ReplicaId(u128::from(high) << 64 | u128::from(low)));
        }
        kind::APPLIED => {
            let [slot, _, chain, ..] = numbers;
            let chain = u32::try_from(chain).map_err(|_| Malformed("the chained checksum"))?;
            return Ok(Incoming::Applied { slot: Slot(slot), chain });
        }
        kind if checkpoints::KINDS.contains(&kind) => {
            return CheckpointMessage::decode(header, &buffer[body]).map(Incoming::Checkpoint);
        }
        _ => return Err(Malformed("the kind of record")),
    };
    Ok(Incoming::Message(message))
}

/// A follower's cumulative acknowledgement for one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ack {
    pub(crate) uid: u128,
    pub(crate) ballot: Ballot,
    pub(crate) up_to: Slot,
    pub(crate) stable: Slot,
    /// How long the follower's WAL took to make the votes durable, in microseconds.
    pub(crate) wal_us: u32,
}

/// The encoded size of an [`Ack`].
pub(crate) const ACK_BYTES: usize = 48;

/// The bytes of an [`Ack`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct AckLayout {
    uid: U128,
    ballot: U64,
    up_to: U64,
    stable: U64,
    wal_us: U32,
    /// Written as zeros, and ignored.
    unused: [u8; 4],
}

const _: () = assert!(size_of::<AckLayout>() == ACK_BYTES);

impl Ack {
    #[inline]
    pub(crate) fn append(&self, out: &mut Vec<u8>) {
        let layout = AckLayout {
            uid: self.uid.into(),
            ballot: self.ballot.pack().into(),
            up_to: self.up_to.0.into(),
            stable: self.stable.0.into(),
            wal_us: self.wal_us.into(),
            unused: [0; 4],
        };
        out.extend_from_slice(layout.as_bytes());
    }

    /// Decodes an [`ACKS`] frame: the durable end of the WAL that the votes depend on, and the acknowledgements.
    pub(crate) fn decode_all(body: &[u8]) -> Result<(u64, impl Iterator<Item = Self> + Clone + '_), Malformed> {
        let mut reader = Reader::new(body);
        let log_end = reader.u64().ok_or(Malformed("the end of the log"))?;
        let acks = <[AckLayout]>::ref_from_bytes(reader.rest())
            .map_err(|_| Malformed("the length of a list of acknowledgements"))?;
        let acks = acks.iter().map(|ack| Self {
            uid: ack.uid.get(),
            ballot: Ballot::unpack(ack.ballot.get()),
            up_to: Slot(ack.up_to.get()),
            stable: Slot(ack.stable.get()),
            wal_us: ack.wal_us.get(),
        });
        Ok((log_end, acks))
    }
}

/// A heartbeat or its response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Heartbeat {
    /// The requester's clock in nanoseconds, which the response echoes.
    pub(crate) sent_ns: u64,
    pub(crate) condition: Condition,
    /// The sender's disk is full, so it rejects proposals.
    pub(crate) full: bool,
    /// In a response: the id of the lease grant. In a heartbeat: [`ACCEPTS_DATAGRAMS`], or 0.
    pub(crate) support: u64,
}

/// The bytes of a [`Heartbeat`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct HeartbeatLayout {
    sent_ns: U64,
    condition: U64,
    /// 0 or 1.
    full: U64,
    support: U64,
}

const _: () = assert!(size_of::<HeartbeatLayout>() == 32);

impl Heartbeat {
    pub(crate) fn encode(&self) -> [u8; 32] {
        let layout = HeartbeatLayout {
            sent_ns: self.sent_ns.into(),
            condition: self.condition.pack().into(),
            full: u64::from(self.full).into(),
            support: self.support.into(),
        };
        zerocopy::transmute!(layout)
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Self, Malformed> {
        let layout = HeartbeatLayout::ref_from_bytes(body).map_err(|_| Malformed("the length of a heartbeat"))?;
        let full = match layout.full.get() {
            0 => false,
            1 => true,
            _ => return Err(Malformed("the flags of a heartbeat")),
        };
        let condition = Condition::unpack(layout.condition.get());
        Ok(Self { sent_ns: layout.sent_ns.get(), condition, full, support: layout.support.get() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use synod_core::MemberId;
    use synod_wal::record::body_crc;

    use super::*;
    use crate::api::batch::Entries;
    use crate::state::apply::Effect;
    use crate::state::kind::KindFields;
    use crate::state::sessions::command::Command;

    fn ballot(round: u64) -> Ballot {
        Ballot::new(round, MemberId(3))
    }

    fn batch() -> Value<Payload> {
        let mut entries = Entries::one(b"hello").unwrap();
        entries.push(b"world").unwrap();
        let mut scratch = Vec::new();
        let parts = entries.parts(&mut scratch);
        let header = BatchHeader {
            entries: 2,
            bytes: entries.body_bytes() as u32,
            crc: body_crc(&parts),
            client: 9,
            sequence: 4,
            part: None,
        };
        Value { origin: ballot(2), body: Body::Batch(Payload::new(header, PayloadLocation::Closed(entries.clone()))) }
    }

    fn part(part: PartOf) -> Value<Payload> {
        let (bytes, crc) = (5, body_crc(&[b"hello"]));
        let header = BatchHeader { entries: 1, bytes, crc, client: 9, sequence: 4, part: Some(part) };
        let entry = std::rc::Rc::new(b"say hello".to_vec());
        Value { origin: ballot(2), body: Body::Batch(Payload::new(header, PayloadLocation::Shared(entry, 4..9))) }
    }

    #[test]
    fn parts_come_back() {
        let sent = PartOf { number: 3, count: 200 };
        let message =
            Message::Accept { ballot: ballot(2), first: Slot(1), slot: Slot(5), chosen: Slot(3), value: part(sent) };
        let mut bytes = Vec::new();
        append_message(&mut bytes, 77, &message);
        let Incoming::Message(Message::Accept { value, .. }) = decode(&bytes) else { panic!("an Accept") };
        let Body::Batch(payload) = &value.body else { panic!("a batch") };
        let header = payload.header();
        assert_eq!((header.part, header.bytes, header.client, header.sequence), (Some(sent), 5, 9, 4));
        payload.with_parts(&bytes, |parts| assert_eq!(parts.concat(), b"hello"));
    }

    #[test]
    fn stubs_come_back_without_a_byte_of_the_batch() {
        for whole in [batch(), part(PartOf { number: 3, count: 200 })] {
            let (Body::Batch(payload), sent) = (&whole.body, whole.stub()) else { panic!("a batch") };
            let message = Message::Accept {
                ballot: ballot(2),
                first: Slot(1),
                slot: Slot(5),
                chosen: Slot(3),
                value: sent.clone(),
            };
            let mut bytes = Vec::new();
            append_message(&mut bytes, 77, &message);
            assert!(!bytes.windows(5).any(|window| window == b"hello"));
            let Incoming::Message(Message::Accept { value, .. }) = decode(&bytes) else { panic!("an Accept") };
            let Body::Batch(stub) = &value.body else { panic!("a batch") };
            assert!(value.is_stub() && value.origin == whole.origin);
            assert_eq!(stub.header(), payload.header());
            let mut again = Vec::new();
            append_value(&mut again, &RecordHeader::decode(&bytes).unwrap(), &value);
            assert_eq!(again, bytes);
        }
    }

    fn decode(bytes: &[u8]) -> Incoming {
        let header = RecordHeader::decode(bytes).unwrap();
        let body = RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + header.body_len as usize;
        header.check_body(&bytes[body.clone()]).unwrap();
        decode_record(&header, bytes, body).unwrap()
    }

    /// Encoding a decoded message gives the same bytes.
    fn check_message(message: &Message<Payload>) {
        let mut bytes = Vec::new();
        append_message(&mut bytes, 77, message);
        let Incoming::Message(decoded) = decode(&bytes) else { panic!("a message") };
        assert_eq!(std::mem::discriminant(&decoded), std::mem::discriminant(message));
        match (&decoded, message) {
            (Message::Accept { slot, .. } | Message::Learned { slot, .. }, _) => assert_eq!(*slot, Slot(5)),
            _ => {
                let mut again = Vec::new();
                append_message(&mut again, 77, &decoded);
                assert_eq!(again, bytes);
            }
        }
    }

    #[test]
    fn every_message_comes_back() {
        let (b, p) = (ballot(7), ballot(8));
        check_message(&Message::Accept { ballot: b, first: Slot(1), slot: Slot(5), chosen: Slot(3), value: batch() });
        check_message(&Message::Learned { slot: Slot(5), through: Slot(6), value: batch() });
        check_message(&Message::PreVote { ballot: b, version: 3 });
        check_message(&Message::Behind { chosen: Slot(4), ballot: b });
        check_message(&Message::PreVoteReply { ballot: b, granted: true, promised: p });
        check_message(&Message::Expected { ballot: b, next: Slot(4) });
        check_message(&Message::Reject { ballot: b, promised: p });
        check_message(&Message::Commit { ballot: b, first: Slot(1), chosen: Slot(2), low: Slot(1), stalled: true });
        check_message(&Message::LearnRequest { from: Slot(4), bytes: 1 << 20 });
        check_message(&Message::Resign { ballot: b });
        for stays in [false, true] {
            check_message(&Message::Campaign { ballot: b, stays });
        }
    }

    #[test]
    fn a_hint_keeps_its_bytes() {
        let hint = Hint { ballot: ballot(7), first: Slot(2), chosen: Slot(5) };
        let mut bytes = Vec::new();
        append_hint(&mut bytes, 77, hint);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = "18000800000000004d000000000000000000000000000000000000000000000003000700000000000000000000000000\
                      02000000000000000500000000000000000000000000000001000000000000000000000000000000000000009341fe94";
        assert_eq!(hex, golden);
        assert!(matches!(decode(&bytes), Incoming::Hint(read) if read == hint));
    }

    #[test]
    fn every_vote_comes_back() {
        for vote in [
            Vote::Prepare { ballot: ballot(7), attempt: 3, version: 2, order: ballot(6) },
            Vote::Promise { ballot: ballot(7), attempt: 3, chosen: Slot(9), reports: 2 },
            Vote::Report { ballot: ballot(7), attempt: 3, slot: Slot(5), accepted: ballot(6), value: batch() },
        ] {
            let mut bytes = Vec::new();
            append_vote(&mut bytes, 77, &vote, 12);
            let Incoming::Vote(decoded, log_end) = decode(&bytes) else { panic!("a vote") };
            assert_eq!(log_end, if matches!(decoded, Vote::Report { .. }) { 0 } else { 12 });
            let mut again = Vec::new();
            append_vote(&mut again, 77, &decoded, 12);
            assert_eq!(again, bytes);
        }
    }

    #[test]
    fn sessions_survive_a_state_message() {
        let value = |body| Value { origin: ballot(1), body };
        let batch =
            |KindFields { client, sequence }| BatchHeader { entries: 1, client, sequence, ..BatchHeader::default() };
        let mut state = ApplyState::default();
        state.apply_header(Slot(1), &value(Body::EpochStart));
        state.apply_header(Slot(2), &value(Body::Batch(batch(Command::Open { sessions_max: 8 }.kind_fields()))));
        state.apply_header(Slot(3), &value(Body::Batch(batch(KindFields { client: 2, sequence: 1 }))));
        let mut bytes = Vec::new();
        append_state(&mut bytes, 77, &state);
        let Incoming::State(mut taken) = decode(&bytes) else { panic!("a state") };
        assert_eq!(taken, state);
        let again = taken.apply_header(Slot(4), &value(Body::Batch(batch(KindFields { client: 2, sequence: 1 }))));
        assert_eq!(again, Effect::Duplicate(Some((Slot(3), 1))));
    }

    #[test]
    fn acks_and_heartbeats_come_back() {
        let ack = Ack { uid: 5, ballot: ballot(7), up_to: Slot(9), stable: Slot(8), wal_us: 120 };
        let mut bytes = 12u64.to_le_bytes().to_vec();
        ack.append(&mut bytes);
        ack.append(&mut bytes);
        let (log_end, acks) = Ack::decode_all(&bytes).unwrap();
        assert_eq!((log_end, acks.collect::<Vec<_>>()), (12, vec![ack, ack]));
        assert!(Ack::decode_all(&bytes[1..]).is_err());
        let heartbeat = Heartbeat { sent_ns: 5, condition: Condition::default(), full: true, support: 7 };
        assert_eq!(Heartbeat::decode(&heartbeat.encode()), Ok(heartbeat));
    }

    proptest! {
        #[test]
        fn random_records_never_panic(
            kind in 0u8..48, flags in 0u8..8, numbers in any::<[u64; 7]>(), entries in prop_oneof![0u32..5, 0x20000u32..0x50005],
            body in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let header = RecordHeader {
                kind, flags, version: RECORD_VERSION, body_len: body.len() as u32, uid: 1, numbers, entries,
                body_crc: body_crc(&[&body]),
            };
            let _ = decode_record(&header, &body, 0..body.len());
            let _ = Heartbeat::decode(&body);
            let _ = Ack::decode_all(&body).map(|(_, acks)| acks.count());
        }
    }
}

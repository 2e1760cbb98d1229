//! Entry points for fuzzers: every decoder of disk and wire bytes, without a shard, and valid seed inputs
//! (*specimens*).
//!
//! Each `recode_*` function decodes as production does and encodes the result, or returns `None` for invalid input. A
//! fuzzer can thus detect panics, excessive allocation, and values that do not round-trip.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;

use synod_core::{
    Ballot, Body, Configuration, MemberId, Message, Payload as _, Record, Replica, ReplicaId, Slot, Value, Vote,
};
use synod_wal::ops::RecordPlace;
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader, Records, body_crc};

use crate::api::batch::Entries;
use crate::api::limits::{WINDOW_BYTES, WINDOW_SLOTS};
use crate::api::log::LogError;
use crate::api::outcome::Committed;
use crate::api::request_id::RequestId;
use crate::checkpoint::format::{Decoder, Encoder, Extension, Head};
use crate::checkpoint::packs;
use crate::codec::persist::{Summary, record_header};
use crate::codec::wire::forwarding::{Attempt, CommitPosition, ForwardMessage, Obstacle, Verdict, pack_answers};
use crate::codec::wire::holes;
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation, Stamp};
use crate::codec::wire::{
    Ack, Heartbeat, Incoming, append_applied, append_message, append_replica_id, append_state, append_vote,
};
use crate::codec::wire::{decode_accept, decode_record, registrations};
use crate::config::introductions::NodeRegistration;
use crate::config::{Config, Member};
use crate::data_dir::meta::{MetaV8, decode_meta, encode_meta};
use crate::data_dir::pins::{self, StoredPin};
use crate::protocol::bundles::Bundle;
use crate::protocol::submissions::{Answer, SubmitRequest, SubmitResponse, Terms};
use crate::shard::storage::recovery::Recoverer;
use crate::state::apply::ApplyState;
use crate::state::kind::KindFields;
use crate::state::large::PartOf;
use crate::state::payload::{BatchHeader, Payload, PayloadLocation};

/// The group of all specimens.
pub const UID: u128 = 77;
/// The cluster of all specimens.
const CLUSTER: u128 = 7;

/// The body of a wire frame of records: prepares, promises, reports, accepts, and all other group messages.
pub fn recode_messages(body: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    for record in Records::new(body) {
        let (header, record_body, range) = record.ok()?;
        let start = range.start + RECORD_HEADER_BYTES;
        let incoming = decode_record(&header, body, start..start + record_body.len());
        if let Some(short) = decode_accept(&header, record_body) {
            let Ok(Incoming::Message(Message::Accept { ballot, first, slot, chosen, value })) = &incoming else {
                panic!("only the shortcut takes {header:?}")
            };
            assert_eq!([*first, *slot, *chosen], [short.first, short.slot, short.chosen]);
            assert_eq!([*ballot, value.origin], [short.ballot; 2]);
        }
        match incoming.ok()? {
            Incoming::Message(message) => append_message(&mut out, header.uid, &with_owned_batch(message, body)),
            Incoming::Hint(hint) => crate::codec::wire::append_hint(&mut out, header.uid, hint),
            Incoming::Vote(vote, log_end) => append_vote(&mut out, header.uid, &vote, log_end),
            Incoming::State(state) => append_state(&mut out, header.uid, &state),
            Incoming::Checkpoint(message) => message.append(header.uid, &mut out),
            Incoming::ReplicaId(replica) => append_replica_id(&mut out, header.uid, replica),
            Incoming::Applied { slot, chain } => append_applied(&mut out, header.uid, slot, chain),
            Incoming::Damaged(slot) => crate::codec::wire::append_damaged(&mut out, header.uid, slot, record_body),
            Incoming::Doubtful | Incoming::Copy => crate::codec::wire::append_record(&mut out, &header, &[record_body]),
            Incoming::Wanted(slots) => out.extend(holes::wanted_record(header.uid, slots.iter())),
            Incoming::Holdings(floor, holdings) => out.extend(holes::holdings_record(header.uid, floor, &holdings)),
        }
    }
    Some(out)
}

/// The body of a wire frame of acknowledgements.
pub fn recode_acks(body: &[u8]) -> Option<Vec<u8>> {
    let (log_end, acks) = Ack::decode_all(body).ok()?;
    let mut out = log_end.to_le_bytes().to_vec();
    for ack in acks {
        ack.append(&mut out);
    }
    Some(out)
}

/// The body of a heartbeat or its response.
pub fn recode_heartbeat(body: &[u8]) -> Option<Vec<u8>> {
    Heartbeat::decode(body).ok().map(|heartbeat| heartbeat.encode().to_vec())
}

/// The body of a forwarding frame.
pub fn recode_forwarding(body: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let (group, message, tail) = ForwardMessage::decode(body).ok()?;
    message.append(group, &tail, &mut out);
    Some(out)
}

/// The body of a client's submission, or of a node's response to one.
pub fn recode_submission(body: &[u8]) -> Option<Vec<u8>> {
    let request = SubmitRequest::decode(body).map(|request| request.encode());
    request.or_else(|| SubmitResponse::decode(body).map(|response| response.encode()))
}

const APPEND: LogCall =
    LogCall { uid: Some(7), wait_ms: 5, operation: Operation::Append(Stamp::Exclusive { writer_epoch: 2, index: 3 }) };

/// Valid submissions, and responses to them.
pub fn submission_specimens() -> Vec<Vec<u8>> {
    let id = RequestId { client: 7, sequence: 1 };
    let committed = Committed { slot: 5, first_index: 6, count: 3 };
    let entries = Entries::one(b"an entry").expect("it is small");
    let requests = [
        SubmitRequest::Bundle(
            Bundle { group: 9, uid: Some(7), deadline_ns: 4, ids: vec![id; entries.len()], entries: entries.clone() }
                .into(),
        ),
        SubmitRequest::Log { group: 9, call: APPEND, entries: entries.clone() },
        SubmitRequest::Fragment { total: 9, offset: 2, bytes: b"part".into() },
        SubmitRequest::Submit { group: 9, uid: None, id, since: Some(1), deadline_ns: 4, entries },
        SubmitRequest::Terms { group: 9 },
    ];
    let responses = [
        SubmitResponse::Executed(committed, vec![Answer::Bytes(b"an answer".to_vec()), Answer::None, Answer::Omitted]),
        SubmitResponse::Terms(Terms { clock_ns: 1, repeat_ns: 2 }),
        SubmitResponse::AnswersLost(Some(committed)),
        SubmitResponse::NeedsUpgrade(2),
        SubmitResponse::Log(LogOutcome::Rejected(LogError::Pinned("a reader".into()))),
        SubmitResponse::Part { is_last: false, bytes: b"a part".to_vec() },
    ];
    requests.iter().map(SubmitRequest::encode).chain(responses.iter().map(SubmitResponse::encode)).collect()
}

/// Valid forwarding messages.
pub fn forwarding_specimens() -> Vec<Vec<u8>> {
    let body = |(message, tail): (ForwardMessage, Entries)| {
        let mut out = Vec::new();
        message.append((9, (!tail.is_empty()).then_some(7)), &tail, &mut out);
        out
    };
    let verdict = Verdict::Rejected(Obstacle::Refused(vec![0, 7]));
    let attempt = Attempt { number: 1, epoch: 2, kind_fields: KindFields { client: 3, sequence: 4 } };
    let applied = ForwardMessage::Applied {
        kind_fields: KindFields { client: 3, sequence: 4 },
        position: CommitPosition { slot: 5, first_index: 6 },
    };
    [
        (ForwardMessage::Propose(attempt), Entries::one(b"entry").expect("it is small")),
        (ForwardMessage::Outcome { attempt: 1, verdict }, Entries::new()),
        (ForwardMessage::Call { number: 1, call: APPEND }, Entries::one(b"entry").expect("it is small")),
        (ForwardMessage::Return { number: 1, outcome: LogOutcome::Done(3) }, Entries::new()),
        (ForwardMessage::Fragment { total: 9 }, Entries::one(b"part").expect("it is small")),
        (applied, pack_answers(&[None, Some(b"answer".into())])),
    ]
    .map(body)
    .into()
}

/// The body of a wire frame of node registrations.
pub fn recode_introductions(body: &[u8]) -> Option<Vec<u8>> {
    registrations::decode(body).ok().map(|list| registrations::encode(&list))
}

/// The header and body of a group's summary record in the WAL.
pub fn recode_summary(header: &RecordHeader, body: &[u8]) -> Option<(RecordHeader, Vec<u8>)> {
    Summary::decode(header, body).map(|summary| summary.encode(header.uid))
}

/// The file of readers' pins.
pub fn recode_pins(bytes: &[u8]) -> Option<Vec<u8>> {
    pins::decode(bytes).ok().map(pins::encode)
}

/// A data directory's meta file.
pub fn recode_meta(bytes: &[u8]) -> Option<Vec<u8>> {
    decode_meta(bytes).ok().map(|meta| encode_meta(&meta))
}

/// A checkpoint file.
pub fn recode_checkpoint(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = Decoder::open(bytes, CLUSTER, UID).ok()?;
    let mut data = Vec::new();
    decoder.read_to_end(&mut data).ok()?;
    Some(encode_checkpoint(&decoder.head, &data))
}

fn encode_checkpoint(head: &Head, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = |piece: &[u8]| {
        bytes.extend_from_slice(piece);
        Ok(())
    };
    let mut encoder = Encoder::new(head, &mut out).expect("memory takes all");
    encoder.write_all(data).and_then(|()| encoder.finish()).expect("memory takes all");
    bytes
}

/// The offset and length of each member of a checkpoint pack.
pub fn find_packed(bytes: &[u8]) -> Vec<(u64, u64)> {
    let read = |offset: u64, most: usize| {
        let start = (offset as usize).min(bytes.len());
        Ok(bytes[start..bytes.len().min(start + most)].to_vec())
    };
    let members = packs::members(bytes.len() as u64, read).expect("memory can be read");
    members.iter().map(|member| (member.offset, member.bytes)).collect()
}

/// A node's config: parses and validates it, and calls the accessors that startup uses.
pub fn recode_config(text: &str) -> Option<String> {
    let config: Config = toml::from_str(text).ok()?;
    config.validate().ok()?;
    assert!(config.nodes().contains(&config.node), "a node is one of its members");
    assert!(config.members.iter().any(|member| member.address == config.address()));
    for group in [1, config.groups] {
        assert_ne!(config.group_uid(group), 0, "no group is called 0");
        let _ = config.prefers(group);
    }
    Some(toml::to_string(&config).expect("a configuration that was read can be written"))
}

/// A group's state after its WAL records are replayed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Replayed {
    /// The promise, packed.
    pub promised: u64,
    /// The chosen prefix, which has been applied.
    pub chosen: u64,
    /// The last slot that holds a value.
    pub last: u64,
    /// The index that the next entry gets.
    pub next_index: u64,
}

/// Replays records as recovery does, then starts the replica of the group `uid` from them. `None` if a record is invalid or a
/// slot is missing.
pub fn replay<'a>(uid: u128, records: impl Iterator<Item = (RecordPlace, RecordHeader, &'a [u8])>) -> Option<Replayed> {
    let mut recoverer = Recoverer::default();
    for (place, header, body) in records {
        recoverer.record(place, &header, body);
    }
    if recoverer.malformed.is_some() {
        return None;
    }
    let (state, recovered) = recoverer.finish(1, uid).ok()?;
    // Only a witness has stubs.
    let witness = state.entries.iter().any(|(_, value)| value.is_stub());
    let voters = [(1, ReplicaId(1)), (2, ReplicaId(2)), (3, ReplicaId(3).of_kind(true))];
    let config = synod_core::Config {
        replica: if witness { voters[2].1 } else { ReplicaId(1) },
        genesis: Configuration::genesis(voters),
        peers: 0,
        window_slots: WINDOW_SLOTS,
        window_bytes: WINDOW_BYTES,
    };
    let replica = Replica::new(config, state);
    let log = replica.log();
    for slot in log.chosen().0 + 1..=log.last().0 {
        let entry = log.get(Slot(slot)).expect("the log has no gaps");
        assert!(entry.accepted <= replica.promised(), "a vote is a promise");
        if let Body::Batch(payload) = &entry.value.body
            && !entry.value.is_stub()
        {
            assert_eq!(payload.with_body(<[u8]>::len), payload.bytes() as usize);
        }
    }
    Some(Replayed {
        promised: replica.promised().pack(),
        chosen: log.chosen().0,
        last: log.last().0,
        next_index: recovered.apply.next_index,
    })
}

/// Copies a message's batch out of the receive buffer, so that the message can be encoded again.
fn with_owned_batch(message: Message<Payload>, buffer: &[u8]) -> Message<Payload> {
    let own = |value: Value<Payload>| {
        let body = match value.body {
            Body::Batch(payload) if !synod_core::Payload::is_stub(&payload) => {
                let bytes = payload.with_parts(buffer, |parts| parts.concat());
                Body::Batch(Payload::new(payload.header(), PayloadLocation::Owned(bytes.into())))
            }
            other => other,
        };
        Value { origin: value.origin, body }
    };
    match message {
        Message::Accept { ballot, first, slot, chosen, value } => {
            Message::Accept { ballot, first, slot, chosen, value: own(value) }
        }
        Message::Learned { slot, through, value } => Message::Learned { slot, through, value: own(value) },
        other => other,
    }
}

fn ballot(round: u64) -> Ballot {
    Ballot::new(round, MemberId(2))
}

fn epoch_start(round: u64) -> Value<Payload> {
    Value { origin: ballot(round), body: Body::EpochStart }
}

/// A batch of two entries; in a session when `sequence` is not 0.
fn batch(round: u64, sequence: u64) -> Value<Payload> {
    let mut entries = Entries::one(b"hello").expect("it is short");
    entries.push(b"world").expect("it is short");
    let header = BatchHeader {
        entries: 2,
        bytes: entries.body_bytes() as u32,
        crc: body_crc(&entries.parts(&mut Vec::new())),
        client: if sequence == 0 { 0 } else { 9 },
        sequence,
        part: None,
    };
    Value { origin: ballot(round), body: Body::Batch(Payload::new(header, PayloadLocation::Closed(entries))) }
}

/// A part of a large entry; in a session when `sequence` is not 0.
fn part(round: u64, number: u16, sequence: u64) -> Value<Payload> {
    let client = if sequence == 0 { 0 } else { 9 };
    let part = Some(PartOf { number, count: 2 });
    let header = BatchHeader { entries: 1, bytes: 5, crc: body_crc(&[b"hello"]), client, sequence, part };
    Value { origin: ballot(round), body: Body::Batch(Payload::new(header, PayloadLocation::Owned((*b"hello").into()))) }
}

/// One valid wire frame body for each kind of message and vote.
pub fn message_specimens() -> Vec<Vec<u8>> {
    let b = ballot(7);
    let p = ballot(8);
    let messages = [
        Message::Accept { ballot: b, first: Slot(1), slot: Slot(5), chosen: Slot(3), value: batch(7, 4) },
        Message::Learned { slot: Slot(5), through: Slot(6), value: batch(6, 0) },
        Message::Accept { ballot: b, first: Slot(1), slot: Slot(5), chosen: Slot(3), value: batch(7, 4).stub() },
        Message::PreVote { ballot: b, version: 2 },
        Message::Behind { chosen: Slot(6), ballot: b },
        Message::PreVoteReply { ballot: b, granted: true, promised: p },
        Message::Expected { ballot: b, next: Slot(4) },
        Message::Reject { ballot: b, promised: p },
        Message::Commit { ballot: b, first: Slot(1), chosen: Slot(2), low: Slot(1), stalled: true },
        Message::LearnRequest { from: Slot(4), bytes: 1 << 20 },
        Message::Resign { ballot: b },
    ];
    let parts = [
        Message::Accept { ballot: b, first: Slot(1), slot: Slot(6), chosen: Slot(3), value: part(7, 1, 6) },
        Message::Learned { slot: Slot(6), through: Slot(6), value: part(6, 0, 0) },
    ];
    let votes = [
        Vote::Prepare { ballot: b, attempt: 3, version: 2, order: b },
        Vote::Promise { ballot: b, attempt: 3, chosen: Slot(9), reports: 2 },
        Vote::Report { ballot: b, attempt: 3, slot: Slot(5), accepted: ballot(6), value: batch(6, 1) },
        Vote::Report { ballot: b, attempt: 3, slot: Slot(6), accepted: ballot(6), value: epoch_start(6) },
    ];
    let encode = |append: &dyn Fn(&mut Vec<u8>)| {
        let mut out = Vec::new();
        append(&mut out);
        out
    };
    let encoded = |message: &Message<Payload>| encode(&|out| append_message(out, UID, message));
    let votes = votes.iter().map(|vote| encode(&|out| append_vote(out, UID, vote, 12)));
    let applied = encode(&|out| append_applied(out, UID, Slot(1024), 0xfeed));
    messages.iter().map(encoded).chain(votes).chain(parts.iter().map(encoded)).chain([applied]).collect()
}

/// Valid lists of acknowledgements, and a heartbeat.
pub fn ack_specimens() -> Vec<Vec<u8>> {
    let ack = Ack { uid: UID, ballot: ballot(7), up_to: Slot(9), stable: Slot(8), wal_us: 120 };
    let mut two = 12u64.to_le_bytes().to_vec();
    ack.append(&mut two);
    ack.append(&mut two);
    vec![two, Heartbeat { sent_ns: 5, condition: Default::default(), full: true, support: 7 }.encode().to_vec()]
}

/// Valid lists of node registrations.
pub fn introduction_specimens() -> Vec<Vec<u8>> {
    let of = |node, address: SocketAddr, witness| NodeRegistration { node, address, witness, version: 1 };
    let local = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let far = SocketAddr::from(([0xfe80, 0, 0, 0, 0, 0, 0, 2], 7005));
    [vec![of(4, local(7004), false)], vec![of(4, local(7004), false), of(5, far, true), of(9, local(7009), false)]]
        .map(|list| registrations::encode(&list))
        .into()
}

/// WAL records, as (header, body): a summary, then the votes after it.
pub fn record_specimens() -> Vec<(RecordHeader, Vec<u8>)> {
    let mut apply = ApplyState::default();
    apply.apply(Slot(1), &epoch_start(1));
    apply.apply(Slot(2), &batch(1, 1));
    let accepted = vec![(Slot(3), ballot(1), ballot(1))];
    let summary =
        Summary { promised: ballot(1), chosen: Slot(2), apply, arrival: 0, stay: 0, accepted, holes: None }.encode(UID);
    let accept = |slot, round, value| Record::Accept { slot: Slot(slot), ballot: ballot(round), first: Slot(1), value };
    let records = [
        (2, Record::Promise { ballot: ballot(1) }),
        (2, accept(3, 1, batch(1, 3))),
        (3, Record::Promise { ballot: ballot(4) }),
        (3, accept(4, 4, epoch_start(4))),
        (3, accept(5, 4, batch(4, 0))),
        (3, accept(6, 4, part(4, 0, 5))),
        (3, accept(7, 4, part(4, 1, 5))),
        (4, Record::Chosen),
        (4, Record::Learned { slot: Slot(5), value: batch(4, 0) }),
        (7, accept(8, 4, Value { origin: ballot(4), body: Body::Noop })),
    ];
    let record = |(chosen, record): &(u64, Record<Payload>)| {
        let body = match record {
            Record::Accept { value: Value { body: Body::Batch(payload), .. }, .. }
            | Record::Learned { value: Value { body: Body::Batch(payload), .. }, .. } => {
                payload.with_body(<[u8]>::to_vec)
            }
            _ => Vec::new(),
        };
        (record_header(UID, Slot(*chosen), record), body)
    };
    std::iter::once(summary).chain(records.iter().map(record)).collect()
}

/// A valid file of pins.
pub fn pins_specimen() -> Vec<u8> {
    let pin = |group, name: &str, index| StoredPin { group, name: name.into(), index, age_ns: 60_000_000_000 };
    pins::encode(vec![pin(1, "a reader", 5), pin(2, "", 1)])
}

/// A valid meta file.
pub fn meta_specimen() -> Vec<u8> {
    encode_meta(&MetaV8::specimen())
}

/// Valid checkpoint files, with increasing amounts of data.
pub fn checkpoint_specimens() -> Vec<Vec<u8>> {
    let mut state = ApplyState::default();
    let files = "entries = [{ path = 'a' }, { path = 'a/b', bytes = 60 }, { path = 'c', bytes = 40 }]";
    let set = Extension { ahead: 2, files: Some(toml::from_str(files).expect("it is a manifest")) };
    let plain = |bytes| (bytes, Extension::default());
    [plain(0), plain(1), plain(100), plain(300), (100, set)]
        .map(|(bytes, extension)| {
            let origin = Ballot::new(1, MemberId(1));
            state.apply(state.slot.next(), &Value { origin, body: Body::EpochStart });
            encode_checkpoint(&Head { extension, ..Head::new(CLUSTER, UID, state.clone()) }, &vec![7; bytes])
        })
        .into()
}

/// A valid pack of checkpoints.
pub fn pack_specimen() -> Vec<u8> {
    let mut pack = Vec::new();
    for (uid, checkpoint) in (UID..).zip(checkpoint_specimens()) {
        packs::append(&mut pack, uid, 9, &checkpoint);
    }
    pack
}

/// A valid config file.
pub fn config_specimen() -> String {
    let member = |node: u16| Member { node: node.into(), address: SocketAddr::from(([127, 0, 0, 1], 7000 + node)) };
    let config = Config::new(7, 1, "data", vec![member(1), member(2), member(3)]);
    toml::to_string(&config).expect("numbers and texts have a TOML form")
}

//! Nodes that fail in every way a cluster can, with the sessions of a real one.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use synod_core::Slot;
use synod_transport::frame::{Decoder, append_frame};
use synod_transport::net::listen::ServingListener;

use super::*;
use crate::api::outcome::Overload;
use crate::client::tests::{client_of, serve};
use crate::codec::wire::CLIENT_REPLY;
use crate::protocol::v1::RejectionV1;
use crate::state::sessions::command::Command;
use crate::state::sessions::ids::{SequenceNumber, SessionId};
use crate::state::sessions::{SequenceCheck, Sessions};

const SESSION: u64 = 1;

/// What all nodes have chosen.
#[derive(Default)]
struct Log {
    sessions: Sessions,
    slot: u64,
    entries: Vec<Vec<u8>>,
    /// Attempts that are still on their way.
    late: Vec<(u64, Entries)>,
    leader: u64,
    /// How many of a hundred requests go wrong.
    faults: u64,
    random: u64,
    batches: usize,
    /// The retries whose positions were forgotten. On a busy host the link seems long, and more batches are in flight
    /// than a session remembers.
    forgotten: Vec<u64>,
}

impl Log {
    fn new(faults: u64, random: u64) -> Arc<Mutex<Self>> {
        let mut log = Self { slot: SESSION, leader: 1, faults, random, ..Self::default() };
        log.sessions.command(Slot(SESSION), Command::Open { sessions_max: 8 });
        Arc::new(Mutex::new(log))
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }

    fn apply(&mut self, sequence: u64, entries: &Entries) -> ReplyV1 {
        self.slot += 1;
        let (count, first_index) = (entries.len() as u32, self.entries.len() as u64 + 1);
        match self.sessions.append(SessionId(SESSION), SequenceNumber(sequence), count, Slot(self.slot), first_index) {
            SequenceCheck::Next => {
                self.batches += 1;
                self.entries.extend(entries.iter().map(<[u8]>::to_vec));
                ReplyV1::Committed { slot: self.slot, first_index, count }
            }
            SequenceCheck::Duplicate(Some((slot, first_index))) => {
                ReplyV1::Committed { slot: slot.0, first_index, count }
            }
            SequenceCheck::Duplicate(None) => {
                self.forgotten.push(sequence);
                ReplyV1::Duplicate
            }
            SequenceCheck::Gap => ReplyV1::OutOfSession,
            SequenceCheck::Unknown => ReplyV1::SessionExpired,
        }
    }

    /// A node's answer; `None` breaks the connection.
    fn answer(&mut self, node: u64, sequence: u64, entries: &Entries) -> Option<ReplyV1> {
        if !self.late.is_empty() && self.below(4) == 0 {
            let place = self.below(self.late.len() as u64) as usize;
            let (sequence, entries) = self.late.swap_remove(place);
            self.apply(sequence, &entries);
        }
        if node != self.leader {
            return Some(ReplyV1::Rejected { rejection: RejectionV1::NotLeader, leader: self.leader });
        }
        if self.faults <= self.below(100) {
            return Some(self.apply(sequence, entries));
        }
        match self.below(8) {
            0 => Some(rejection(Overload::Group)),
            1 => Some(ReplyV1::Superseded),
            2 => {
                self.apply(sequence, entries);
                Some(ReplyV1::Unknown)
            }
            3 => {
                self.late.push((sequence, entries.clone()));
                Some(ReplyV1::Unknown)
            }
            4 => {
                self.apply(sequence, entries);
                None
            }
            5 => {
                self.late.push((sequence, entries.clone()));
                None
            }
            6 => {
                // The request arrives twice.
                self.apply(sequence, entries);
                Some(self.apply(sequence, entries))
            }
            _ => {
                self.leader = 3 - self.leader;
                Some(ReplyV1::Rejected { rejection: RejectionV1::NotLeader, leader: 0 })
            }
        }
    }
}

fn rejection(what: Overload) -> ReplyV1 {
    let what = Overload::ALL.iter().position(|of| *of == what).unwrap() as u8;
    ReplyV1::Rejected { rejection: RejectionV1::Overloaded { what, retry_after_ms: 1 }, leader: 0 }
}

fn node(node: u64, log: &Arc<Mutex<Log>>) -> ServingListener {
    let log = Arc::clone(log);
    serve(move |stream| speak(stream, |sequence, entries| log.lock().unwrap().answer(node, sequence, entries)))
}

fn speak(stream: &mut TcpStream, answer: impl FnMut(u64, &Entries) -> Option<ReplyV1>) {
    // Until the client leaves, or there is no answer for it.
    let _ = answer_all(stream, answer);
}

fn answer_all(stream: &mut TcpStream, mut answer: impl FnMut(u64, &Entries) -> Option<ReplyV1>) -> Option<()> {
    let mut decoder = Decoder::new();
    loop {
        while let Some(frame) = decoder.next().ok()? {
            let Request::Append { session: Some((SESSION, sequence)), entries, .. } =
                Request::decode(frame.body).ok()?
            else {
                return None;
            };
            let mut bytes = Vec::new();
            append_frame(&mut bytes, CLIENT_REPLY, frame.header.tag, &answer(sequence, &entries)?.encode());
            stream.write_all(&bytes).ok()?;
        }
        let read = stream.read(decoder.space()).ok().filter(|read| *read > 0)?;
        decoder.filled(read);
    }
}

fn entries(of: &[&[u8]]) -> Entries {
    let mut entries = Entries::new();
    of.iter().for_each(|entry| entries.push(entry).unwrap());
    entries
}

/// Fails unless these follow each other without a gap, and the log has them where they are reported to be.
fn check(log: &Log, told: &[Appended], all: &[Vec<u8>]) {
    assert!(log.entries == all, "{} entries instead of {}", log.entries.len(), all.len());
    let mut next = 1;
    for appended in told {
        assert_eq!(appended.sequence, next);
        // Nothing else has written, so the numbers are the indexes.
        match appended.committed {
            Some(at) => assert_eq!((at.first_index, at.count), (next, appended.count)),
            None => assert!(log.forgotten.contains(&next), "the position of {next} is missing"),
        }
        next += u64::from(appended.count);
    }
    assert_eq!(next, all.len() as u64 + 1);
}

#[test]
fn all_is_committed_once_and_in_order_whatever_goes_wrong() {
    for seed in 1..=12 {
        let log = Log::new(4 * (seed % 4), seed);
        let nodes = [node(1, &log), node(2, &log)];
        let client = client_of(&[&nodes[0], &nodes[1]]);
        let mut appender = client.appender(1, SESSION, 1);
        let (mut all, mut told) = (Vec::new(), Vec::new());
        for number in 0..300_u32 {
            let bytes = if number % 5 == 0 { 40_000 } else { 10 };
            let pair = [number.to_le_bytes().repeat(bytes), number.to_be_bytes().to_vec()];
            told.extend(appender.append(&entries(&[&pair[0], &pair[1]])).unwrap());
            all.extend(pair);
            if number % 64 == 0 {
                told.extend(appender.wait(Duration::from_millis(1)).unwrap());
            }
        }
        told.extend(appender.flush().unwrap());
        assert!(appender.is_settled() && appender.unsettled_sequence() == 601);
        check(&log.lock().unwrap(), &told, &all);
        drop(appender);
    }
}

#[test]
fn a_position_is_told_though_its_answer_is_lost_again_and_again() {
    let log = Log::new(0, 1);
    let for_node = Arc::clone(&log);
    let nodes = [serve(move |stream| {
        speak(stream, |sequence, entries| {
            let mut log = for_node.lock().unwrap();
            let reply = log.answer(1, sequence, entries);
            // The first three attempts are accepted, but the client never learns of it.
            let tries = log.late.len();
            if sequence == 1 && tries < 3 {
                log.late.push((1, entries.clone()));
                return Some(ReplyV1::Unknown);
            }
            reply
        });
    })];
    let mut appender = client_of(&[&nodes[0]]).appender(1, SESSION, 1);
    let (mut all, mut told) = (Vec::new(), Vec::new());
    for number in 0..60_u8 {
        // Each becomes a batch of its own.
        all.push(vec![number; 70_000]);
        told.extend(appender.append(&entries(&[&all[usize::from(number)]])).unwrap());
    }
    told.extend(appender.flush().unwrap());
    check(&log.lock().unwrap(), &told, &all);
}

#[test]
fn small_calls_share_batches_while_the_way_is_full() {
    let log = Log::new(0, 1);
    let nodes = [node(1, &log)];
    let mut appender = client_of(&[&nodes[0]]).appender(1, SESSION, 1);
    let (mut all, mut told) = (Vec::new(), Vec::new());
    let answers = log.lock().unwrap();
    for number in 0..1000_u32 {
        told.extend(appender.append(&entries(&[&number.to_le_bytes()])).unwrap());
        all.push(number.to_le_bytes().to_vec());
    }
    drop(answers);
    told.extend(appender.flush().unwrap());
    let log = log.lock().unwrap();
    check(&log, &told, &all);
    assert_eq!(log.batches, 2);
}

#[test]
fn a_session_goes_on_where_an_earlier_life_has_stopped() {
    let log = Log::new(0, 1);
    let nodes = [node(1, &log)];
    let client = client_of(&[&nodes[0]]);
    let calls = [entries(&[b"a", b"b"]), entries(&[b"c"]), entries(&[b"d", b"e"])];
    let mut before = client.appender(1, SESSION, 1);
    before.append(&calls[0]).unwrap();
    before.flush().unwrap();
    drop(before);
    let mut appender = client.appender(1, SESSION, 1);
    // They become one batch, which can no longer be committed.
    calls.iter().for_each(|call| appender.queue(call));
    assert_eq!(appender.flow.queued.len(), 1);
    let told = appender.flush().unwrap();
    let all: Vec<Vec<u8>> = calls.iter().flat_map(|call| call.iter().map(<[u8]>::to_vec)).collect();
    check(&log.lock().unwrap(), &told, &all);
    // Missing entries are noticed.
    drop(appender);
    let mut gap = client.appender(1, SESSION, 7);
    gap.append(&calls[1]).unwrap();
    assert!(gap.flush().unwrap_err().to_string().contains("retry the earlier entries first"));
}

#[test]
fn an_ended_session_gives_back_what_is_not_committed() {
    for lost in [false, true] {
        let log = Log::new(0, 1);
        let for_node = Arc::clone(&log);
        let nodes = [serve(move |stream| {
            speak(stream, |sequence, entries| {
                let mut log = for_node.lock().unwrap();
                if sequence == 2 && log.sessions.len() > 0 {
                    log.sessions.command(Slot(0), Command::Close { session: SessionId(SESSION) });
                    if lost {
                        return Some(ReplyV1::Unknown);
                    }
                }
                log.answer(1, sequence, entries)
            });
        })];
        let mut appender = client_of(&[&nodes[0]]).appender(1, SESSION, 1);
        [b"a", b"b", b"c"].iter().for_each(|entry| appender.flow.queued.push_back((entries(&[*entry]), vec![1])));
        match appender.flush() {
            Err(ClientError::SessionExpired { perhaps_committed, .. }) => assert_eq!(perhaps_committed, lost),
            other => panic!("{other:?}"),
        }
        assert_eq!(appender.unsettled_sequence(), 2);
        let left: Vec<Vec<u8>> = appender
            .into_unsettled()
            .iter()
            .flat_map(|batch| batch.iter().map(<[u8]>::to_vec).collect::<Vec<_>>())
            .collect();
        assert_eq!(left, [b"b", b"c"]);
    }
}

#[test]
fn what_is_refused_for_good_is_told_when_all_before_it_is_committed() {
    let log = Log::new(0, 1);
    let for_node = Arc::clone(&log);
    let nodes = [serve(move |stream| {
        let mut overloaded = false;
        speak(stream, |sequence, entries| {
            if entries.iter().any(|entry| entry == b"bad") {
                return Some(ReplyV1::Rejected { rejection: RejectionV1::Refused, leader: 0 });
            }
            // The first one is refused too, but not for good.
            if !std::mem::replace(&mut overloaded, true) {
                return Some(rejection(Overload::Group));
            }
            for_node.lock().unwrap().answer(1, sequence, entries)
        });
    })];
    let mut appender = client_of(&[&nodes[0]]).appender(1, SESSION, 1);
    [&b"a"[..], b"b", b"bad", b"c"]
        .iter()
        .for_each(|entry| appender.flow.queued.push_back((entries(&[entry]), vec![1])));
    for _ in 0..2 {
        let error = appender.flush().unwrap_err().to_string();
        assert!(error.contains("refuses the entry"), "{error}");
        assert_eq!(appender.unsettled_sequence(), 3);
    }
    assert_eq!(log.lock().unwrap().entries, [b"a", b"b"]);
}

#[test]
fn calls_do_not_fail_because_they_were_merged() {
    let log = Log::new(0, 1);
    let for_node = Arc::clone(&log);
    let nodes = [serve(move |stream| {
        speak(stream, |sequence, entries| {
            if entries.iter().any(|entry| entry == b"bad") {
                return Some(ReplyV1::Rejected { rejection: RejectionV1::Refused, leader: 0 });
            } else if entries.len() > 7 {
                return Some(ReplyV1::Rejected { rejection: RejectionV1::TooLarge, leader: 0 });
            }
            assert_eq!(entries.len() % 2, 0, "a call is split");
            for_node.lock().unwrap().answer(1, sequence, entries)
        });
    })];
    let mut appender = client_of(&[&nodes[0]]).appender(1, SESSION, 1);
    let all = Vec::from_iter((0..100).map(|number| vec![number]));
    for pair in all.chunks(2) {
        appender.queue(&entries(&[&pair[0], &pair[1]]));
    }
    appender.queue(&entries(&[b"good", b"bad"]));
    assert_eq!(appender.flow.queued.len(), 1);
    let error = appender.flush().unwrap_err().to_string();
    assert!(error.contains("refuses the entry"), "{error}");
    check(&log.lock().unwrap(), &appender.acknowledged, &all);
}

#[test]
fn who_waits_in_vain_is_told_and_may_try_again() {
    let log = Log::new(0, 1);
    log.lock().unwrap().leader = 2;
    let nodes = [node(1, &log)];
    let mut client = client_of(&[&nodes[0]]);
    client.set_timeout(Duration::from_millis(100));
    // The node refers its clients to node 2, which is not in their file.
    let mut appender = client.appender(1, SESSION, 1);
    appender.append(&entries(&[b"a"])).unwrap();
    for leader in [2, 0] {
        log.lock().unwrap().leader = leader;
        assert!(matches!(appender.flush(), Err(ClientError::NoLeader { .. })));
    }
    log.lock().unwrap().leader = 1;
    assert_eq!(appender.flush().unwrap().len(), 1);
}

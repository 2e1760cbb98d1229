//! A lower bound for the CPU time of a slot among many groups: three replicas take turns on one thread, without I/O.
//!
//! ```sh
//! cargo run --release -p synod-bench --example floor_groups -- --groups 4096 --lines 4
//! ```
//!
//! Each slot has Synod's record and checksums, a lookup by uid, a vote count, an index entry and an apply. There are no
//! callers, timers, metrics or failures. Under `valgrind --tool=callgrind --cache-sim=yes --LL=1048576,16,64`, the
//! totals divided by the slots compare with those of `counts`.

use std::time::Instant;

use clap::{Parser, value_parser};
use rustc_hash::FxHashMap;
use synod_wal::buf::{BufPool, FRAME_BYTES_MAX};
use synod_wal::crc32c_append_array;
use synod_wal::frame::{FRAME_HEADER_BYTES, Frame};
use synod_wal::index::{Index, SlotLocation};
use synod_wal::record::{RecordHeader, Records, body_crc};

const SLOTS_PER_FRAME: usize = 1024;
/// A batch with one entry of 128 bytes.
const BODY: [u8; 136] = [7; 136];

/// Measure a lower bound for the CPU time of a slot.
#[derive(Parser)]
struct Args {
    /// Groups, which each commit one slot per round.
    #[arg(long, default_value_t = 4096, value_parser = value_parser!(u16).range(1..))]
    groups: u16,
    /// Cache lines of a group that each step of a slot touches.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u8).range(1..))]
    lines: u8,
    /// How many rounds to run.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
}

#[derive(Clone, Default)]
#[repr(align(64))]
struct Line {
    visits: u64,
    votes: u64,
    chain: u32,
}

struct Replica {
    by_uid: FxHashMap<u128, usize>,
    state: Vec<Line>,
    lines: usize,
    index: Index,
    pool: BufPool,
    received: Vec<u8>,
}

impl Replica {
    fn new(uids: &[u128], lines: usize) -> Self {
        let (by_uid, state) = (uids.iter().copied().zip(0..).collect(), vec![Line::default(); uids.len() * lines]);
        Self { by_uid, state, lines, index: Index::new(), pool: BufPool::new(usize::MAX), received: Vec::new() }
    }

    fn visit(&mut self, uid: u128) -> &mut Line {
        let lines = &mut self.state[self.by_uid[&uid] * self.lines..][..self.lines];
        lines.iter_mut().for_each(|line| line.visits += 1);
        &mut lines[0]
    }

    fn append<'a>(&mut self, records: impl Iterator<Item = (RecordHeader, &'a [u8])>) -> Frame {
        let mut frame = Frame::new(self.pool.take(FRAME_BYTES_MAX).expect("the pool has no limit"));
        for (header, body) in records {
            self.visit(header.uid).votes += 1;
            let span = frame.push(&header, &[body]);
            let location =
                SlotLocation { generation: 1, offset: span.start.into(), bytes: span.end - span.start, ballot: 1 };
            self.index.insert(header.uid, header.numbers[0], location);
        }
        frame
    }

    fn accept(&mut self, sent: &Frame) -> Frame {
        let mut received = std::mem::take(&mut self.received);
        sent.bytes()[FRAME_HEADER_BYTES..].clone_into(&mut received);
        let records = Records::new(&received).map(|record| record.expect("the leader's records are intact"));
        let frame = self.append(records.map(|(header, body, _)| (header, body)));
        self.received = received;
        frame
    }

    fn apply(&mut self, frame: &Frame) {
        let mut rest = &frame.bytes()[FRAME_HEADER_BYTES..];
        while !rest.is_empty() {
            let header = RecordHeader::decode_unchecked(rest);
            let group = self.visit(header.uid);
            group.chain = crc32c_append_array(group.chain, &header.body_crc.to_le_bytes());
            rest = &rest[header.record_bytes()..];
        }
    }
}

fn main() {
    let Args { groups, lines, rounds } = Args::parse();
    let uids = Vec::from_iter((0..groups).map(|_| fastrand::u128(..)));
    let [mut leader, mut followers @ ..] = [(); 3].map(|()| Replica::new(&uids, lines.into()));
    let begin = Instant::now();
    for slot in 1..=rounds.into() {
        for uids in uids.chunks(SLOTS_PER_FRAME) {
            let frame = leader.append(uids.iter().map(|&uid| {
                let (body_len, body_crc, numbers) = (BODY.len() as u32, body_crc(&[&BODY]), [slot; 7]);
                (
                    RecordHeader { kind: 1, flags: 0, version: 1, body_len, uid, numbers, entries: 1, body_crc },
                    &BODY[..],
                )
            }));
            let copies = followers.each_mut().map(|follower| follower.accept(&frame));
            uids.iter().chain(uids).for_each(|uid| leader.visit(*uid).votes += 1);
            leader.apply(&frame);
            followers.iter_mut().zip(&copies).for_each(|(follower, frame)| follower.apply(frame));
        }
    }
    let (slots, took) = (u32::from(groups) * u32::from(rounds), begin.elapsed());
    for uid in uids {
        let Line { votes, chain, .. } = *leader.visit(uid);
        assert!(
            votes == 3 * u64::from(rounds) && followers.iter_mut().all(|follower| follower.visit(uid).chain == chain)
        );
    }
    println!("{slots} slots, {:.2?} each", took / slots);
}

//! Gives background reads the disk's time that the WAL's writes leave (`docs/internals/flow_control.md`).
//!
//! A disk serves requests in order, so a long read delays the commits behind it. Reads are free while no write is in
//! flight; they may overlap with writes for a fixed share of the time.
//!
//! Invariants:
//! - No read is held for longer than [`HELD_NS_MAX`].
//! - A read reaches the disk before any later operation that recycles or deletes one of its segments.

use std::collections::{HashMap, VecDeque};

use synod_wal::ops::{DiskOp, RecordPlace};

/// Reads overlap with writes for at most one part in this many of the time.
const SHARE: u64 = 3;
/// An unused share is saved up for this long, so a fast disk rarely holds a read.
const BURST_NS: u64 = 10_000_000;
/// A writing shard ticks this often. A longer interval is a pause of its thread, and not time on the disk.
const INTERVAL_NS_MAX: u64 = 20_000_000;
const HELD_NS_MAX: u64 = 500_000_000;
/// For this long after a write, no read joins this many bytes of reads in flight.
const WRITES_EXPECTED_NS: u64 = 1_000_000_000;
const IN_FLIGHT_BYTES_MAX: usize = 1 << 20;

struct HeldRead {
    request: u64,
    places: Vec<RecordPlace>,
    /// Set when the read is first offered to the disk.
    until_ns: Option<u64>,
}

#[derive(Default)]
pub(super) struct BackgroundReads {
    held: VecDeque<HeldRead>,
    /// The sizes of the reads in flight by request id, and their sum.
    in_flight: HashMap<u64, usize>,
    bytes: usize,
    /// Since when reads have overlapped with a write, without being charged.
    overlap_since_ns: Option<u64>,
    /// When the reads are within their share again.
    free_ns: u64,
    writes_expected_until_ns: u64,
}

impl BackgroundReads {
    pub(super) fn push(&mut self, request: u64, places: Vec<RecordPlace>) {
        self.held.push_back(HeldRead { request, places, until_ns: None });
    }

    pub(super) fn on_completed(&mut self, request: u64) {
        if let Some(bytes) = self.in_flight.remove(&request) {
            self.bytes -= bytes;
        }
    }

    /// When the oldest read is due, unless a completion comes first.
    pub(super) fn due_ns(&self) -> u64 {
        let Some(oldest) = self.held.front() else { return u64::MAX };
        let room_ns = if self.bytes < IN_FLIGHT_BYTES_MAX { 0 } else { self.writes_expected_until_ns };
        self.free_ns.max(room_ns).min(oldest.until_ns.unwrap_or(0))
    }

    /// Submits the reads that must precede `op`.
    pub(super) fn release_before(&mut self, op: &DiskOp, submit: &mut impl FnMut(DiskOp)) {
        if let DiskOp::Prepare { recycle: Some(generation), .. } | DiskOp::Discard { generation } = op {
            let needs_segment = |read: &HeldRead| read.places.iter().any(|place| place.generation == *generation);
            let Some(last) = self.held.iter().rposition(needs_segment) else { return };
            for _ in 0..=last {
                submit(self.take_oldest());
            }
        }
    }

    /// Submits the reads that are due. `is_writing` holds until the next call.
    pub(super) fn release(&mut self, is_writing: bool, now_ns: u64, submit: &mut impl FnMut(DiskOp)) {
        if let Some(since_ns) = self.overlap_since_ns {
            let charge_ns = SHARE * now_ns.saturating_sub(since_ns).min(INTERVAL_NS_MAX);
            self.free_ns = (self.free_ns.max(since_ns.saturating_sub(BURST_NS)) + charge_ns).min(now_ns + HELD_NS_MAX);
        }
        if is_writing {
            self.writes_expected_until_ns = now_ns + WRITES_EXPECTED_NS;
        }
        if !self.held.is_empty() {
            let new = self.held.iter_mut().rev().take_while(|read| read.until_ns.is_none());
            for read in new {
                read.until_ns = Some(now_ns + HELD_NS_MAX);
            }
            while self.due_ns() <= now_ns {
                submit(self.take_oldest());
            }
        }
        self.overlap_since_ns = if is_writing && self.bytes > 0 { Some(now_ns) } else { None };
    }

    fn take_oldest(&mut self) -> DiskOp {
        let HeldRead { request, places, .. } = self.held.pop_front().expect("the caller has seen a read");
        let bytes = places.iter().map(|place| place.bytes as usize).sum();
        self.in_flight.insert(request, bytes);
        self.bytes += bytes;
        DiskOp::Read { request, places }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn mebibyte(generation: u64) -> Vec<RecordPlace> {
        vec![RecordPlace { generation, offset: 0, bytes: 1 << 20 }]
    }

    /// A reader's reads of 10 ms each in 3 s, while writes are in flight for `writing_ms` of every 10.
    fn reads_beside(writing_ms: u64) -> u64 {
        let (mut reads, mut count, mut done_ms) = (BackgroundReads::default(), 0, 0);
        for ms in 0..3000 {
            if ms == done_ms {
                reads.on_completed(count);
                count += 1;
                reads.push(count, mebibyte(1));
            }
            reads.release(ms % 10 < writing_ms, ms * MS, &mut |_| done_ms = ms + 10);
        }
        count
    }

    #[test]
    fn reads_take_an_idle_disk_and_a_third_of_a_busy_one() {
        assert_eq!([0, 2, 10].map(reads_beside), [300, 300, 101]);
    }

    #[test]
    fn a_pause_of_the_shard_delays_no_later_read() {
        let mut reads = BackgroundReads::default();
        reads.push(1, mebibyte(1));
        reads.release(true, 0, &mut drop);
        reads.on_completed(1);
        reads.push(2, mebibyte(1));
        reads.release(false, 2000 * MS, &mut drop);
        assert!(reads.held.is_empty());
    }

    #[test]
    fn a_read_is_held_neither_for_long_nor_past_the_end_of_its_segment() {
        let (mut reads, mut ops) = (BackgroundReads::default(), Vec::new());
        (1..=4).for_each(|generation| reads.push(generation, mebibyte(generation)));
        reads.release(true, 0, &mut |op| ops.push(op));
        for (op, released) in [
            (DiskOp::Discard { generation: 9 }, 1),
            (DiskOp::Discard { generation: 2 }, 2),
            (DiskOp::Prepare { generation: 10, recycle: Some(3) }, 3),
        ] {
            reads.release_before(&op, &mut |op| ops.push(op));
            assert_eq!(ops.len(), released);
        }
        assert_eq!(reads.due_ns(), HELD_NS_MAX);
        reads.release(true, HELD_NS_MAX, &mut |op| ops.push(op));
        assert_eq!(ops.len(), 4);
    }
}

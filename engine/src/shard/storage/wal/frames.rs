//! WAL frames (write batches) that are not yet durable, and the work that waits for them.
//!
//! Invariants:
//! - Frame ids are consecutive, and frames are submitted and become durable in id order.
//! - Only the newest frame accepts records.

use std::collections::VecDeque;
use std::rc::Rc;

use smallvec::SmallVec;
use synod_core::replica::VOTERS_MAX;
use synod_core::{Ballot, RecordSeq, Slot};
use synod_wal::buf::BufPool;
use synod_wal::frame::{FRAME_HEADER_BYTES, Frame, RecordSpan, SharedFrame};
use synod_wal::index::RowHint;
use synod_wal::record::{RecordHeader, record_bytes};

use super::ledger::Grant;
use super::votes::VoteQueue;
use crate::shard::peers::peer::RecordChunk;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// The minimum initial size of a WAL frame's buffer, which grows on demand.
const FRAME_BYTES_MIN: usize = 4 << 10;
pub(super) const SPARE_WAITERS_MAX: usize = 3;
/// Large buffers that were not needed for this long are returned to the system.
const RELEASE_EVERY_NS: u64 = 5_000_000_000;

/// A Paxos value in a WAL frame, to be entered into the WAL index.
#[derive(Debug)]
pub(super) struct FramedValue {
    pub(super) group: GroupIdx,
    /// The offset of the value's record.
    pub(super) start: u32,
    pub(super) index_row: RowHint,
    /// The first record of a slot with user entries, which counts towards the group's retention window.
    pub(super) is_counted: bool,
}

/// A record whose WAL location must be remembered.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TrackedRecord {
    /// The group's state after a slot: an [anchor](crate::state::anchors::Anchor). Its byte count is known only when
    /// the frame is submitted, because the values before it may be in open frames.
    State { slot: Slot, next_index: u64 },
    /// The group's state after a slot, rewritten by compaction ahead of the values it copies.
    Base { slot: Slot, next_index: u64, written: u64 },
    /// A compaction copy of a chosen value.
    Copy { slot: Slot, ballot: Ballot },
    /// A base that begins the log after a hole that nobody needs.
    Start { slot: Slot, next_index: u64, written: u64 },
    /// A good copy of a damaged value, or of one in a hole.
    Replacement { slot: Slot },
    /// A page of remembered requests.
    Page { first_index: u64 },
}

/// A group's tracked record, and its bytes within an open WAL frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrackedSpan {
    pub(super) idx: GroupIdx,
    pub(super) record: TrackedRecord,
    pub(super) span: RecordSpan,
}

/// Records to send to a peer once their WAL frame is sealed.
#[derive(Debug)]
pub(super) struct PendingSend {
    pub(super) peer: PeerIdx,
    pub(super) chunk: RecordChunk,
}

/// A WAL frame that is open for records, or is full and waits to be submitted.
#[derive(Debug)]
pub(super) struct OpenFrame {
    pub(super) id: u64,
    pub(super) frame: Rc<SharedFrame>,
    pub(super) waiters: FrameWaiters,
    pub(super) values: Vec<FramedValue>,
    pub(super) tracked: Vec<TrackedSpan>,
    pub(super) sends: Vec<PendingSend>,
    /// False for a marker frame, and for one with only interim summaries.
    pub(super) is_essential: bool,
    control_bytes: u32,
}

impl OpenFrame {
    #[inline(always)]
    fn charge(&mut self, grant: &Grant, span: RecordSpan) {
        if grant.is_control() {
            self.control_bytes += span.end - span.start;
        }
    }

    /// The bytes of a sealed frame that count as control records: all, unless it has other records.
    pub(super) fn control_bytes(&self, used: u64) -> u64 {
        let records = u64::from(self.control_bytes);
        if FRAME_HEADER_BYTES as u64 + records < used { records } else { self.frame.sealed_bytes().len() as u64 }
    }

    /// Tracks a record of this frame: its WAL location is recorded when the frame is submitted.
    #[inline]
    pub(super) fn track(&mut self, idx: GroupIdx, record: TrackedRecord, span: RecordSpan) {
        self.tracked.push(TrackedSpan { idx, record, span });
    }

    /// Queues records for a peer. Adjacent records of a WAL frame become one range.
    #[inline(always)]
    pub(super) fn send(&mut self, peer: PeerIdx, chunk: RecordChunk) {
        let last = self.sends.iter_mut().rev().take(VOTERS_MAX).find(|send| send.peer == peer);
        let is_merged = last.is_some_and(|last| last.chunk.extend(&chunk));
        if !is_merged {
            self.sends.push(PendingSend { peer, chunk });
        }
    }
}

/// A group's last record in a WAL frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastRecord {
    pub(crate) group: GroupIdx,
    pub(crate) seq: RecordSeq,
    /// The replica leads or campaigns, so it counts its own vote. A follower that campaigns later appends another
    /// record, its promise.
    pub(crate) is_awaited: bool,
}

/// Empty lists of earlier WAL frames, so that the next frame allocates none.
#[derive(Debug, Default)]
pub(super) struct SpareLists {
    /// At most one for each frame that may be in flight or open meanwhile.
    pub(super) waiters: SmallVec<FrameWaiters, SPARE_WAITERS_MAX>,
    pub(super) values: Vec<FramedValue>,
    pub(super) sends: Vec<PendingSend>,
}

/// Work that waits for a WAL frame to become durable.
#[derive(Debug, Default)]
pub(crate) struct FrameWaiters {
    pub(crate) last_records: Vec<LastRecord>,
    pub(super) votes: VoteQueue,
}

/// A submitted WAL frame that is not yet durable.
#[derive(Debug)]
pub(crate) struct InFlightFrame {
    pub(crate) id: u64,
    pub(super) sequence: u64,
    pub(super) is_essential: bool,
    pub(super) bytes: u64,
    pub(crate) submitted_ns: u64,
    pub(crate) waiters: FrameWaiters,
}

/// All WAL frames that are not yet durable.
#[derive(Debug)]
pub(crate) struct WalFrames {
    pool: BufPool,
    release_due_ns: u64,
    frame_bytes_max: usize,
    pub(super) open: VecDeque<OpenFrame>,
    pub(super) in_flight: VecDeque<InFlightFrame>,
    next_id: u64,
    /// The bytes of records that are about to be appended, so that a frame's buffer grows only once for them.
    pub(super) expected_bytes: usize,
    pub(super) spare: SpareLists,
}

impl WalFrames {
    pub(super) fn new(pool: BufPool, frame_bytes_max: usize) -> Self {
        Self {
            pool,
            release_due_ns: 0,
            frame_bytes_max,
            open: VecDeque::new(),
            in_flight: VecDeque::new(),
            next_id: 1,
            expected_bytes: 0,
            spare: SpareLists::default(),
        }
    }

    /// Bytes of buffers in use, by pending frames and by cached values.
    pub(crate) fn bytes_in_use(&self) -> usize {
        self.pool.in_use_bytes()
    }

    pub(super) fn release_unused_buffers(&mut self, now_ns: u64) {
        if now_ns >= self.release_due_ns {
            self.release_due_ns = now_ns + RELEASE_EVERY_NS;
            self.pool.release_unused();
        }
    }

    /// Bytes in WAL frames that are not yet submitted.
    pub(crate) fn open_bytes(&self) -> usize {
        self.open.iter().map(|open| open.frame.with_bytes(<[u8]>::len)).sum()
    }

    /// Whether a record with a body of this length fits into the open WAL frame.
    pub(crate) fn fits(&self, body_len: usize) -> bool {
        self.open.back().is_none_or(|open| {
            let used = open.frame.with_bytes(<[u8]>::len);
            used + record_bytes(body_len) <= self.frame_bytes_max
        })
    }

    /// The WAL frame for the next record, opened or grown as needed.
    fn frame_for(&mut self, body_len: usize) -> &mut OpenFrame {
        let needed = record_bytes(body_len);
        let expected = self.expected_bytes;
        let bytes_max = self.frame_bytes_max;
        let bytes_after = |used: usize| (used + needed).max(bytes_max.min(used + expected));
        if self.open.is_empty() || !self.fits(body_len) {
            let bytes = FRAME_BYTES_MIN.max(bytes_after(FRAME_HEADER_BYTES));
            let buf = self.pool.take(bytes).expect("admission control keeps the buffer pool below its limit");
            self.expected_bytes = 0;
            self.open.push_back(OpenFrame {
                id: self.next_id,
                frame: SharedFrame::new(Frame::new(buf)),
                waiters: self.spare.waiters.pop().unwrap_or_default(),
                values: std::mem::take(&mut self.spare.values),
                tracked: Vec::new(),
                sends: std::mem::take(&mut self.spare.sends),
                is_essential: false,
                control_bytes: 0,
            });
            self.next_id += 1;
        }
        let open = self.open.back_mut().expect("a frame is open");
        debug_assert_eq!(open.id + 1, self.next_id, "only the newest frame accepts records");
        if open.frame.remaining() < needed {
            let bytes = bytes_after(open.frame.with_bytes(<[u8]>::len));
            self.expected_bytes = 0;
            let buf = self.pool.take(bytes).expect("admission control keeps the buffer pool below its limit");
            open.frame.grow(buf);
        }
        open
    }

    /// Appends a record to the open WAL frame.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        grant: &Grant,
        header: &RecordHeader,
        body: &[&[u8]],
    ) -> (&mut OpenFrame, RecordSpan) {
        let span = if let Some(open) = self.open.back()
            && let Some(span) = open.frame.push_within(self.frame_bytes_max, header, body)
        {
            span
        } else {
            self.frame_for(header.body_len as usize).frame.push(header, body)
        };
        let open = self.open.back_mut().expect("a frame has the record");
        open.is_essential = true;
        open.charge(grant, span);
        (open, span)
    }

    /// Appends a record that only repeats earlier information. Returns the id of its frame.
    pub(super) fn push_redundant(&mut self, grant: &Grant, header: &RecordHeader, body: &[u8]) -> u64 {
        let open = self.frame_for(body.len());
        let span = open.frame.push(header, &[body]);
        open.charge(grant, span);
        open.id
    }

    /// Queues an empty marker frame, which records how far the WAL was durable before it.
    pub(super) fn push_marker(&mut self, _: &Grant) {
        assert!(self.open.is_empty(), "a marker frame has no records");
        self.frame_for(0);
    }

    /// Drops all pending work of a removed group.
    pub(super) fn remove_group(&mut self, idx: GroupIdx) {
        for open in &mut self.open {
            open.values.retain(|value| value.group != idx);
            open.tracked.retain(|tracked| tracked.idx != idx);
        }
        let open = self.open.iter_mut().map(|frame| &mut frame.waiters);
        let in_flight = self.in_flight.iter_mut().map(|frame| &mut frame.waiters);
        for waiters in open.chain(in_flight) {
            waiters.last_records.retain(|record| record.group != idx);
            waiters.votes.remove_group(idx);
        }
    }

    /// The id of the newest WAL frame; 0 if there has been none.
    pub(crate) fn newest(&self) -> u64 {
        self.next_id - 1
    }

    /// The work that waits for WAL frame `id`; `None` once the frame is durable.
    #[inline(always)]
    pub(super) fn waiters(&mut self, id: u64) -> Option<&mut FrameWaiters> {
        debug_assert!(id < self.next_id, "a future frame would be mistaken for a durable one");
        let first_open = self.next_id - self.open.len() as u64;
        Some(match id.checked_sub(first_open) {
            Some(position) => &mut self.open[position as usize].waiters,
            None => &mut self.in_flight.iter_mut().find(|frame| frame.id == id)?.waiters,
        })
    }

    /// Whether the WAL frame with this id is open or in flight.
    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.in_flight.iter().any(|frame| frame.id == id) || self.open.iter().any(|frame| frame.id == id)
    }

    /// Whether no WAL frame is open or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.open.is_empty()
    }

    /// When the oldest frame in flight was submitted.
    pub(crate) fn oldest_submitted_ns(&self) -> Option<u64> {
        self.in_flight.front().map(|frame| frame.submitted_ns)
    }

    /// The number of votes that wait for a WAL frame to become durable.
    #[cfg(feature = "simulation")]
    pub(crate) fn waiting_votes(&self) -> usize {
        let open = self.open.iter().map(|frame| &frame.waiters);
        let in_flight = self.in_flight.iter().map(|frame| &frame.waiters);
        open.chain(in_flight).map(|waiters| waiters.votes.len()).sum()
    }

    /// How many WAL frames are submitted but not yet durable.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// How many WAL frames are open: not yet submitted.
    pub(crate) fn open(&self) -> usize {
        self.open.len()
    }
}

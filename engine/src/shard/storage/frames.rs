//! WAL frames (write batches) that are not yet durable, and the votes that wait for them.
//!
//! Invariants:
//! - Frame ids are consecutive, and frames are submitted and become durable in id order.
//! - Only the newest frame accepts records.
//! - A vote is sent only after the frame with its group's last record, and thus every earlier frame, is durable.

use std::collections::VecDeque;
use std::rc::Rc;

use rustc_hash::FxHashSet;
use synod_core::{Ballot, RecordSeq, Slot, Vote};
use synod_wal::buf::BufPool;
use synod_wal::frame::{Frame, RecordSpan, SharedFrame};
use synod_wal::record::{RecordHeader, record_bytes};

use crate::marks::{Mark, mark};
use crate::shard::peers::peer::RecordChunk;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// The minimum initial size of a frame's buffer, which grows on demand.
const FRAME_BYTES_MIN: usize = 4 << 10;

/// A value in a WAL frame, to be entered into the WAL index.
#[derive(Debug)]
pub(crate) struct FramedValue {
    pub(crate) group: GroupIdx,
    pub(crate) slot: Slot,
    pub(crate) ballot: Ballot,
    pub(crate) span: RecordSpan,
    /// The value has user entries, which count towards the group's retention.
    pub(crate) has_user_entries: bool,
}

/// A record whose WAL location must be remembered.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TrackedRecord {
    /// The group's state after a slot: an [anchor](crate::state::anchors::Anchor).
    State { slot: Slot, next_index: u64, written: u64 },
    /// The same state, rewritten by compaction ahead of the values it copies.
    Base { slot: Slot, next_index: u64, written: u64 },
    /// A compaction copy of a chosen value.
    Copy { slot: Slot, ballot: Ballot },
}

/// A WAL frame that is open for records, or is full and waits to be submitted.
#[derive(Debug)]
pub(crate) struct OpenFrame {
    pub(crate) id: u64,
    pub(crate) frame: Rc<SharedFrame>,
    pub(crate) waits: FrameWaiters,
    pub(crate) values: Vec<FramedValue>,
    pub(crate) tracked: Vec<(GroupIdx, TrackedRecord, RecordSpan)>,
    /// Records to send once the frame is sealed: (peer, records).
    pub(crate) sends: Vec<(u16, RecordChunk)>,
    /// Whether this is an empty marker frame: see [`Frames::push_marker`].
    pub(crate) is_marker: bool,
}

/// Work that waits for a WAL frame to become durable.
#[derive(Debug, Default)]
pub(crate) struct FrameWaiters {
    /// The sequence number of each group's last record in the frame.
    pub(crate) last_records: Vec<(GroupIdx, RecordSeq)>,
    /// (peer, group, vote).
    pub(crate) votes: Vec<(u16, GroupIdx, Vote<Payload>)>,
}

impl FrameWaiters {
    /// Queues a vote. While the disk is stalled, candidates and leaders keep retrying, so superseded votes are dropped
    /// before the list reallocates.
    pub(super) fn push_vote(&mut self, peer: u16, group: GroupIdx, vote: Vote<Payload>) {
        if self.votes.len() == self.votes.capacity() && self.votes.len() >= VOTES_MIN + self.last_records.len() {
            self.drop_superseded();
        }
        self.votes.push((peer, group, vote));
    }

    /// Keeps, for each group and peer, the last promise with its reports, the last acknowledgement and the last Prepare.
    fn drop_superseded(&mut self) {
        let before = self.votes.len();
        let mut seen = FxHashSet::default();
        let mut kept: Vec<_> = std::mem::take(&mut self.votes).into_iter().rev().collect();
        kept.retain(|(peer, group, vote)| match vote {
            Vote::Promise { .. } => seen.insert((*peer, *group, 0)),
            // Reports follow their promise, so in reverse order the newest reports precede any promise.
            Vote::Report { .. } => !seen.contains(&(*peer, *group, 0)),
            Vote::Accepted { .. } => seen.insert((*peer, *group, 1)),
            Vote::Prepare { .. } => seen.insert((*peer, *group, 2)),
        });
        kept.reverse();
        if kept.len() < before {
            mark(Mark::VotesReplaced);
        }
        // Double the capacity to amortize this scan.
        kept.reserve(kept.len());
        self.votes = kept;
    }
}

/// Superseded votes are dropped only once the votes outnumber `Waits::last_records` by this many.
const VOTES_MIN: usize = 256;

/// A submitted WAL frame that is not yet durable.
#[derive(Debug)]
pub(crate) struct InFlightFrame {
    pub(crate) id: u64,
    pub(crate) sequence: u64,
    pub(crate) submitted_ns: u64,
    pub(crate) waits: FrameWaiters,
}

/// All WAL frames that are not yet durable.
#[derive(Debug)]
pub(crate) struct WalFrames {
    pool: BufPool,
    frame_bytes_max: usize,
    pub(crate) open: VecDeque<OpenFrame>,
    pub(crate) in_flight: VecDeque<InFlightFrame>,
    next_id: u64,
}

impl WalFrames {
    pub(crate) fn new(pool: BufPool, frame_bytes_max: usize) -> Self {
        Self { pool, frame_bytes_max, open: VecDeque::new(), in_flight: VecDeque::new(), next_id: 1 }
    }

    /// Bytes of buffers in use, by pending frames and by cached values.
    pub(crate) fn bytes_in_use(&self) -> usize {
        self.pool.in_use_bytes()
    }

    /// Bytes in frames that are not yet submitted.
    pub(crate) fn open_bytes(&self) -> usize {
        self.open.iter().map(|f| f.frame.with_bytes(<[u8]>::len)).sum()
    }

    /// Whether a record with a body of this length fits into the open frame.
    pub(crate) fn fits(&self, body_len: usize) -> bool {
        self.open.back().is_none_or(|f| {
            let used = f.frame.with_bytes(<[u8]>::len);
            used + record_bytes(body_len) <= self.frame_bytes_max
        })
    }

    /// The frame for the next record, opened or grown as needed.
    fn frame_for(&mut self, body_len: usize) -> &mut OpenFrame {
        let need = record_bytes(body_len);
        if self.open.is_empty() || !self.fits(body_len) {
            let bytes = (synod_wal::frame::FRAME_HEADER_BYTES + need).max(FRAME_BYTES_MIN);
            let buf = self.pool.take(bytes).expect("admission control keeps the buffer pool below its limit");
            self.open.push_back(OpenFrame {
                id: self.next_id,
                frame: SharedFrame::new(Frame::new(buf)),
                waits: FrameWaiters::default(),
                values: Vec::new(),
                tracked: Vec::new(),
                sends: Vec::new(),
                is_marker: false,
            });
            self.next_id += 1;
        }
        let filling = self.open.back_mut().expect("a frame is open");
        debug_assert_eq!(filling.id + 1, self.next_id, "only the newest frame accepts records");
        if filling.frame.remaining() < need {
            let used = filling.frame.with_bytes(<[u8]>::len);
            let bytes = (used + need).max(4 * used).min(self.frame_bytes_max);
            let buf = self.pool.take(bytes).expect("admission control keeps the buffer pool below its limit");
            filling.frame.grow(buf);
        }
        filling
    }

    /// Appends a record to the open frame.
    pub(crate) fn push(&mut self, header: &RecordHeader, body: &[&[u8]]) -> (&mut OpenFrame, RecordSpan) {
        let filling = self.frame_for(header.body_len as usize);
        let span = filling.frame.push(header, body);
        filling.is_marker = false;
        (filling, span)
    }

    /// Queues an empty marker frame, which records how far the WAL was durable before it.
    pub(super) fn push_marker(&mut self) {
        assert!(self.open.is_empty(), "a marker frame has no records");
        self.frame_for(0).is_marker = true;
    }

    /// Drops all pending work of a removed group.
    pub(crate) fn remove_group(&mut self, idx: GroupIdx) {
        self.open.iter_mut().for_each(|filling| {
            filling.values.retain(|held| held.group != idx);
            filling.tracked.retain(|(group, ..)| *group != idx);
        });
        let waits = self.open.iter_mut().map(|f| &mut f.waits).chain(self.in_flight.iter_mut().map(|f| &mut f.waits));
        for waits in waits {
            waits.last_records.retain(|(group, _)| *group != idx);
            waits.votes.retain(|(_, group, _)| *group != idx);
        }
    }

    /// The id of the newest frame; 0 if there has been none.
    pub(crate) fn newest(&self) -> u64 {
        self.next_id - 1
    }

    /// The work that waits for frame `id`; `None` once the frame is durable.
    pub(crate) fn waiters(&mut self, id: u64) -> Option<&mut FrameWaiters> {
        debug_assert!(id < self.next_id, "a future frame would be mistaken for a durable one");
        if let Some(flying) = self.in_flight.iter_mut().find(|f| f.id == id) {
            return Some(&mut flying.waits);
        }
        self.open.iter_mut().find(|f| f.id == id).map(|f| &mut f.waits)
    }

    /// Whether the frame with this id is open or in flight.
    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.in_flight.iter().any(|frame| frame.id == id) || self.open.iter().any(|frame| frame.id == id)
    }

    /// Whether no frame is open or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.open.is_empty()
    }

    /// How many frames are open: not yet submitted.
    pub(crate) fn open(&self) -> usize {
        self.open.len()
    }
}

#[cfg(test)]
mod tests {
    use synod_core::{Ballot, MemberId};

    use super::*;

    #[test]
    fn votes_that_wait_for_a_disk_that_hangs_are_bounded() {
        let mut waits = FrameWaiters::default();
        let ballot = |round| Ballot { round, member: MemberId(2) };
        let report = |round| Vote::Report {
            ballot: ballot(round),
            attempt: 1,
            slot: Slot(1),
            accepted: ballot(1),
            value: synod_core::Value { origin: ballot(1), body: synod_core::Body::Noop },
        };
        for round in 2..5000 {
            waits.push_vote(
                0,
                GroupIdx::new(7),
                Vote::Accepted { ballot: ballot(1), up_to: Slot(round), stable: Slot(0) },
            );
            waits.push_vote(
                0,
                GroupIdx::new(7),
                Vote::Promise { ballot: ballot(round), attempt: 1, chosen: Slot(0), reports: 1 },
            );
            waits.push_vote(0, GroupIdx::new(7), report(round));
        }
        assert!(waits.votes.len() <= 2 * VOTES_MIN, "{} votes wait", waits.votes.len());
        waits.drop_superseded();
        let last = [
            Vote::Accepted { ballot: ballot(1), up_to: Slot(4999), stable: Slot(0) },
            Vote::Promise { ballot: ballot(4999), attempt: 1, chosen: Slot(0), reports: 1 },
            report(4999),
        ];
        let left: Vec<String> = waits.votes.iter().map(|(.., vote)| format!("{vote:?}")).collect();
        assert_eq!(left, last.map(|vote: Vote<Payload>| format!("{vote:?}")));
    }
}

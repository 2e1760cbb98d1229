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
pub(crate) struct Held {
    pub(crate) group: GroupIdx,
    pub(crate) slot: Slot,
    pub(crate) ballot: Ballot,
    pub(crate) span: RecordSpan,
    /// The value has user entries, which count towards the group's retention.
    pub(crate) counts: bool,
}

/// A record whose WAL location must be remembered.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Tracked {
    /// The group's state after a slot: an [anchor](crate::state::anchors::Anchor).
    State { slot: Slot, next_index: u64, written: u64 },
    /// The same state, rewritten by compaction ahead of the values it copies.
    Base { slot: Slot, next_index: u64, written: u64 },
    /// A compaction copy of a chosen value.
    Copy { slot: Slot, ballot: Ballot },
}

/// A WAL frame that is open for records, or is full and waits to be submitted.
#[derive(Debug)]
pub(crate) struct Filling {
    pub(crate) id: u64,
    pub(crate) frame: Rc<SharedFrame>,
    pub(crate) waits: Waits,
    pub(crate) held: Vec<Held>,
    pub(crate) tracked: Vec<(GroupIdx, Tracked, RecordSpan)>,
    /// Records to send once the frame is sealed: (peer, records).
    pub(crate) sends: Vec<(u16, RecordChunk)>,
    /// Whether this is an empty marker frame: see [`Frames::push_mark`].
    pub(crate) mark: bool,
}

/// Work that waits for a WAL frame to become durable.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    /// The sequence number of each group's last record in the frame.
    pub(crate) marks: Vec<(GroupIdx, RecordSeq)>,
    /// (peer, group, vote).
    pub(crate) votes: Vec<(u16, GroupIdx, Vote<Payload>)>,
}

impl Waits {
    /// Queues a vote. While the disk is stalled, candidates and leaders keep retrying, so superseded votes are dropped
    /// before the list reallocates.
    pub(super) fn push_vote(&mut self, peer: u16, group: GroupIdx, vote: Vote<Payload>) {
        if self.votes.len() == self.votes.capacity() && self.votes.len() >= VOTES_MIN + self.marks.len() {
            self.drop_replaced();
        }
        self.votes.push((peer, group, vote));
    }

    /// Keeps, for each group and peer, the last promise with its reports, the last acknowledgement and the last Prepare.
    fn drop_replaced(&mut self) {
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

/// Superseded votes are dropped only once the votes outnumber `Waits::marks` by this many.
const VOTES_MIN: usize = 256;

/// A submitted WAL frame that is not yet durable.
#[derive(Debug)]
pub(crate) struct Flying {
    pub(crate) id: u64,
    pub(crate) sequence: u64,
    pub(crate) submitted_ns: u64,
    pub(crate) waits: Waits,
}

/// All WAL frames that are not yet durable.
#[derive(Debug)]
pub(crate) struct Frames {
    pool: BufPool,
    frame_bytes_max: usize,
    pub(crate) filling: VecDeque<Filling>,
    pub(crate) flying: VecDeque<Flying>,
    next_id: u64,
}

impl Frames {
    pub(crate) fn new(pool: BufPool, frame_bytes_max: usize) -> Self {
        Self { pool, frame_bytes_max, filling: VecDeque::new(), flying: VecDeque::new(), next_id: 1 }
    }

    /// Bytes of buffers in use, by pending frames and by cached values.
    pub(crate) fn bytes_in_use(&self) -> usize {
        self.pool.in_use_bytes()
    }

    /// Bytes in frames that are not yet submitted.
    pub(crate) fn bytes_filling(&self) -> usize {
        self.filling.iter().map(|f| f.frame.with_bytes(<[u8]>::len)).sum()
    }

    /// Whether a record with a body of this length fits into the open frame.
    pub(crate) fn fits(&self, body_len: usize) -> bool {
        self.filling.back().is_none_or(|f| {
            let used = f.frame.with_bytes(<[u8]>::len);
            used + record_bytes(body_len) <= self.frame_bytes_max
        })
    }

    /// The frame for the next record, opened or grown as needed.
    fn room(&mut self, body_len: usize) -> &mut Filling {
        let need = record_bytes(body_len);
        if self.filling.is_empty() || !self.fits(body_len) {
            let bytes = (synod_wal::frame::FRAME_HEADER_BYTES + need).max(FRAME_BYTES_MIN);
            let buf = self.pool.take(bytes).expect("admission control keeps the buffer pool below its limit");
            self.filling.push_back(Filling {
                id: self.next_id,
                frame: SharedFrame::new(Frame::new(buf)),
                waits: Waits::default(),
                held: Vec::new(),
                tracked: Vec::new(),
                sends: Vec::new(),
                mark: false,
            });
            self.next_id += 1;
        }
        let filling = self.filling.back_mut().expect("a frame is open");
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
    pub(crate) fn push(&mut self, header: &RecordHeader, body: &[&[u8]]) -> (&mut Filling, RecordSpan) {
        let filling = self.room(header.body_len as usize);
        let span = filling.frame.push(header, body);
        filling.mark = false;
        (filling, span)
    }

    /// Queues an empty marker frame, which records how far the WAL was durable before it.
    pub(super) fn push_mark(&mut self) {
        assert!(self.filling.is_empty(), "a marker frame has no records");
        self.room(0).mark = true;
    }

    /// Drops all pending work of a removed group.
    pub(crate) fn forget_group(&mut self, at: GroupIdx) {
        self.filling.iter_mut().for_each(|filling| {
            filling.held.retain(|held| held.group != at);
            filling.tracked.retain(|(group, ..)| *group != at);
        });
        let waits = self.filling.iter_mut().map(|f| &mut f.waits).chain(self.flying.iter_mut().map(|f| &mut f.waits));
        for waits in waits {
            waits.marks.retain(|(group, _)| *group != at);
            waits.votes.retain(|(_, group, _)| *group != at);
        }
    }

    /// The id of the newest frame; 0 if there has been none.
    pub(crate) fn newest(&self) -> u64 {
        self.next_id - 1
    }

    /// The work that waits for frame `id`; `None` once the frame is durable.
    pub(crate) fn waits(&mut self, id: u64) -> Option<&mut Waits> {
        debug_assert!(id < self.next_id, "a future frame would be mistaken for a durable one");
        if let Some(flying) = self.flying.iter_mut().find(|f| f.id == id) {
            return Some(&mut flying.waits);
        }
        self.filling.iter_mut().find(|f| f.id == id).map(|f| &mut f.waits)
    }

    /// Whether the frame with this id is open or in flight.
    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.flying.iter().any(|frame| frame.id == id) || self.filling.iter().any(|frame| frame.id == id)
    }

    /// Whether no frame is open or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.flying.is_empty() && self.filling.is_empty()
    }

    /// How many frames are open: not yet submitted.
    pub(crate) fn open(&self) -> usize {
        self.filling.len()
    }
}

#[cfg(test)]
mod tests {
    use synod_core::{Ballot, MemberId};

    use super::*;

    #[test]
    fn votes_that_wait_for_a_disk_that_hangs_are_bounded() {
        let mut waits = Waits::default();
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
        waits.drop_replaced();
        let last = [
            Vote::Accepted { ballot: ballot(1), up_to: Slot(4999), stable: Slot(0) },
            Vote::Promise { ballot: ballot(4999), attempt: 1, chosen: Slot(0), reports: 1 },
            report(4999),
        ];
        let left: Vec<String> = waits.votes.iter().map(|(.., vote)| format!("{vote:?}")).collect();
        assert_eq!(left, last.map(|vote: Vote<Payload>| format!("{vote:?}")));
    }
}

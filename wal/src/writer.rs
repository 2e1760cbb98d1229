//! The sans-IO writer: turns frames into disk operations, and completions into durability events.
//!
//! Invariants:
//! - frame n is submitted only when n-2 and all before it are durable: at most two frames are in flight;
//! - durability is reported in order and cumulatively;
//! - a segment's header is submitted only when all earlier frames are durable (otherwise it could refer to a frame that
//!   a crash loses), and the segment's first frame only when that header is durable;
//! - the first failed write or preallocation poisons the writer permanently: nothing more is submitted or reported
//!   durable. The exception is a preallocation on a full disk, which touches no live data and is retried as long as
//!   another segment is available;
//! - segments are released oldest first, so a crash leaves no gaps between live segments.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    rc::Rc,
};

use thiserror::Error;

use crate::{
    PAGE_BYTES,
    buf::AlignedBuf,
    frame::{FrameMeta, SharedFrame},
    marks::{Mark, mark},
    ops::{DiskDone, DiskError, DiskOp, WriteData},
    recover::{Recovery, SegmentInfo},
    segment::{End, SEGMENT_BYTES, SEGMENT_BYTES_MIN, SegmentHeader, frame_bytes_max, sealed_disk_usage, wal_tag},
};

/// At most this many frames are in flight.
pub const FRAMES_IN_FLIGHT_MAX: usize = 2;
/// The largest WAL frame that may be written by a blocking call: it takes hardly longer to write than one page.
pub(crate) const BLOCKING_WRITE_BYTES_MAX: usize = 60 << 10;

/// Beyond the spare segments, this many bytes of released files (at least two files) are kept for reuse. Segments are
/// often released several at a time, and preallocating a new file costs as much I/O as filling it.
const RECYCLE_POOL_BYTES: u64 = 128 << 20;
/// Reclaimed files kept for reuse take at most the WAL's `bytes_max` divided by this.
const RECYCLE_POOL_DIVISOR: u64 = 16;
/// The space reserved for votes at the end of the open segment, in maximum-size frames. Two frames may be in progress
/// when it is reached, and the remainder must be worth reclaiming when a restart seals the segment.
const RESERVE_FRAMES: u64 = 4;

/// A writer's configuration.
#[derive(Debug, Clone)]
pub struct WriterConfig {
    /// Size of a segment file in bytes: a multiple of 4096, [`SEGMENT_BYTES`] by default. Segments below twice
    /// [`FRAME_BYTES_MAX`](crate::frame::FRAME_BYTES_MAX), as in tests, lower [`Writer::frame_bytes_max`].
    pub segment_bytes: u64,
    /// How many segments to preallocate. With 0, each is created on demand, and frames wait for it.
    pub spare_segments: usize,
    /// The shard that owns the WAL.
    pub shard: u32,
    /// The random id (incarnation) of the data directory.
    pub incarnation: u128,
    /// The soft limit on the WAL's disk usage: see [`Writer::bytes_over_limit`].
    pub bytes_max: u64,
}

impl WriterConfig {
    /// The defaults for a shard of a data directory.
    pub fn new(shard: u32, incarnation: u128) -> Self {
        Self { segment_bytes: SEGMENT_BYTES, spare_segments: 2, shard, incarnation, bytes_max: 64 * SEGMENT_BYTES }
    }
}

/// An event for the writer's caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalEvent {
    /// Every frame up to this sequence is durable.
    Durable {
        /// The sequence number of the last durable frame.
        through: u64,
    },
    /// A new segment is open, so the caller can summarize older ones. Also reported once after every start.
    Rolled {
        /// The new segment's number.
        generation: u64,
    },
}

/// A fatal error of the WAL.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum WalError {
    /// A write or a preallocation failed. Frames not yet reported durable may be lost, and a retry is unsafe: a failed
    /// sync may have dropped the dirty pages.
    #[error(
        "the write-ahead log failed and accepts no more writes: {cause}. Restart the node once the disk is healthy; \
         recovery restores all durable data"
    )]
    Poisoned {
        /// The first failure.
        cause: DiskError,
    },
}

fn disk_usage(segment: &SegmentInfo) -> u64 {
    if segment.sealed { sealed_disk_usage(segment.segment_bytes, segment.bytes_used) } else { segment.segment_bytes }
}

/// The location of an appended frame: (sequence, generation, offset).
pub type Appended = (u64, u64, u64);

/// The writer of one shard's log.
#[derive(Debug)]
pub struct Writer {
    config: WriterConfig,
    tag: u64,
    state: State,
    /// Whether a segment has been opened since the start.
    opened: bool,
    /// Whether the start may still continue the newest recovered segment.
    is_resumable: bool,
    /// Whether the open segment is filled to its end: see [`Self::make_room`].
    is_packing: bool,
    /// Live segments, oldest first; the last is the open one unless `state` says otherwise.
    segments: VecDeque<SegmentInfo>,
    /// The disk usage of `segments`. Cached, because each proposal needs it and restarts leave many small segments.
    bytes_live: u64,
    /// The spare (preallocated) segments, by generation.
    spares: BTreeMap<u64, Spare>,
    /// Whether [`Self::discard_surplus`] still waits for a preparation.
    is_discarding: bool,
    /// The last out-of-space error, while a preallocation remains to be retried.
    out_of_space: Option<DiskError>,
    /// Unused files found by recovery; consumed by `start`.
    free: Vec<u64>,
    useless: Vec<u64>,
    prepare_next: u64,
    ticket_next: u64,
    in_flight: VecDeque<InFlight>,
    /// The last frame appended, to which the next one is chained.
    last_sequence: u64,
    last_crc: u32,
    durable_through: u64,
    poison: Option<DiskError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// `start` has not been called yet.
    New,
    /// A new segment is needed. Waits for the frames in flight and for a preallocated file.
    Rolling,
    /// The header of this segment is being written.
    Opening { ticket: u64, generation: u64 },
    /// The torn tail of the newest segment is being erased, so that the segment can take more frames.
    Resuming { ticket: u64 },
    /// Frames may be appended.
    Open,
}

#[derive(Debug)]
struct Spare {
    recycled: bool,
    state: Preparation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Preparation {
    InProgress,
    Ready,
    /// The preallocation ran out of disk space.
    Failed,
}

#[derive(Debug)]
struct InFlight {
    ticket: u64,
    sequence: u64,
    durable: bool,
}

impl Writer {
    /// A writer that continues where `recovery` ended. The caller must sync the recovered tail before the first
    /// operation is executed (`disk::files::flush_tail`).
    ///
    /// # Panics
    /// If the configuration's segment size is not a multiple of 4096 of at least three pages.
    pub fn new(config: WriterConfig, recovery: &Recovery) -> Self {
        assert!(config.segment_bytes.is_multiple_of(PAGE_BYTES as u64), "segment_bytes must be a multiple of 4096");
        assert!(SEGMENT_BYTES_MIN <= config.segment_bytes, "segment_bytes must be at least {SEGMENT_BYTES_MIN}");
        let has_room = |newest: &SegmentInfo| {
            newest.segment_bytes == config.segment_bytes && newest.bytes_used < newest.segment_bytes
        };
        Self {
            tag: wal_tag(config.incarnation, config.shard),
            state: State::New,
            opened: false,
            is_resumable: recovery.is_resumable && recovery.segments.last().is_some_and(has_room),
            is_packing: false,
            segments: recovery.segments.iter().copied().collect(),
            bytes_live: recovery.segments.iter().map(disk_usage).sum(),
            spares: BTreeMap::new(),
            is_discarding: false,
            out_of_space: None,
            free: recovery.free.clone(),
            useless: recovery.useless.clone(),
            prepare_next: recovery.next_generation,
            ticket_next: 1,
            in_flight: VecDeque::with_capacity(FRAMES_IN_FLIGHT_MAX),
            last_sequence: recovery.next_sequence - 1,
            last_crc: recovery.last.map_or(0, |end| end.crc),
            durable_through: recovery.next_sequence - 1,
            poison: None,
            config,
        }
    }

    /// Requests the first segments. The WAL is open ([`WalEvent::Rolled`]) once the first one's header is durable.
    ///
    /// # Panics
    /// If called twice.
    pub fn start(&mut self, ops: &mut Vec<DiskOp>) {
        assert_eq!(self.state, State::New, "a writer starts once");
        self.state = State::Rolling;
        for generation in std::mem::take(&mut self.useless) {
            ops.push(DiskOp::Discard { generation });
        }
        // Ascending, so that no rename targets a file that is itself still to be renamed.
        for generation in std::mem::take(&mut self.free) {
            self.reuse(generation, self.surplus_max(), ops);
        }
        self.keep_spares(self.config.spare_segments, ops);
    }

    /// Continues the newest segment, so that a start on a full disk uses no space.
    fn resume(&mut self, ops: &mut Vec<DiskOp>) {
        let segment_bytes = self.config.segment_bytes;
        let frame_bytes = self.frame_bytes_max() as u64;
        let newest = self.segments.back_mut().expect("the segment was recovered");
        mark(Mark::Resumed);
        self.bytes_live += segment_bytes - disk_usage(newest);
        newest.sealed = false;
        let generation = newest.generation;
        let offset = newest.bytes_used;
        // A frame that was in flight at the crash could otherwise reappear behind a new one.
        let torn_bytes = (FRAMES_IN_FLIGHT_MAX as u64 * frame_bytes).min(segment_bytes - offset) as usize;
        let mut zeros = AlignedBuf::new(torn_bytes);
        zeros.resize(torn_bytes);
        let ticket = self.next_ticket();
        self.state = State::Resuming { ticket };
        ops.push(DiskOp::Write { ticket, generation, offset, data: WriteData::Page(zeros), alone: false });
    }

    /// Returns whether a frame of `bytes` fits into the open segment, and ends the segment if not. For a caller that
    /// asks this before every frame, the segments of a full disk stay open although the largest frame would not fit.
    pub fn make_room(&mut self, bytes: usize, ops: &mut Vec<DiskOp>) -> bool {
        self.is_packing = self.out_of_space.is_some();
        let fits = self.segments.back().is_some_and(|open| open.bytes_used + bytes as u64 <= open.segment_bytes);
        if !fits {
            self.seal_segment(ops);
        }
        fits
    }

    /// Announces, before the start, that the caller asks [`Self::make_room`] before every frame.
    pub fn allow_packing(&mut self) {
        self.is_packing = true;
    }

    /// Whether [`append`](Self::append) may be called now.
    pub fn may_start_frame(&self) -> bool {
        self.poison.is_none() && self.state == State::Open && self.in_flight.len() < FRAMES_IN_FLIGHT_MAX
    }

    /// Whether the WAL has room for deferrable writes. False near the end of the open segment while a preallocation is
    /// outstanding and fewer than two spares are ready: if the disk is full, the remaining space is needed for votes
    /// and for the next start. The caller has `queued` bytes of frames to append first.
    pub fn has_reserve(&self, queued: u64) -> bool {
        let ready = self.spares_ready();
        let reserve = (RESERVE_FRAMES * self.frame_bytes_max() as u64).min(self.config.segment_bytes / 2);
        let left = self.segments.back().map_or(0, |open| open.segment_bytes - open.bytes_used);
        2 <= ready || ready == self.spares.len() || reserve + queued <= left
    }

    /// A lower bound on the bytes that can be appended before another segment must be created.
    pub fn room_bytes(&self) -> u64 {
        let open = match (self.state, self.segments.back()) {
            (State::Open, Some(open)) => self.segment_capacity().saturating_sub(open.bytes_used - PAGE_BYTES as u64),
            (State::Opening { .. }, _) => self.segment_capacity(),
            _ => 0,
        };
        open + self.spares_ready() as u64 * self.segment_capacity()
    }

    /// The [`capacity`](crate::segment::capacity) of a segment.
    pub fn segment_capacity(&self) -> u64 {
        crate::segment::capacity(self.config.segment_bytes)
    }

    /// The size of a new segment's file, in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.config.segment_bytes
    }

    /// How many segments fit into the configuration's `bytes_max`.
    pub fn segments_max(&self) -> u64 {
        self.config.bytes_max / self.config.segment_bytes
    }

    /// Seals and submits `frame`; an empty frame only records the durable watermark. `alone` means that the caller
    /// waits only for this frame: if it is small and the only one in flight, the driver may write it synchronously.
    ///
    /// # Panics
    /// If the log is poisoned or not open, two frames are in flight, or the frame is larger than
    /// [`frame_bytes_max`](Self::frame_bytes_max): ask [`may_start_frame`](Self::may_start_frame) first.
    pub fn append(&mut self, frame: Rc<SharedFrame>, alone: bool, ops: &mut Vec<DiskOp>) -> Appended {
        assert!(self.poison.is_none(), "a poisoned log takes no frames");
        assert_eq!(self.state, State::Open, "the log is not open");
        assert!(self.in_flight.len() < FRAMES_IN_FLIGHT_MAX, "two frames are in flight");
        let sequence = self.last_sequence + 1;
        assert!(sequence <= self.durable_through + FRAMES_IN_FLIGHT_MAX as u64);
        let frame_bytes_max = self.frame_bytes_max();
        let segment_bytes = self.config.segment_bytes;
        let segment = self.segments.back_mut().expect("an open log has a segment");
        let generation = segment.generation;
        let offset = segment.bytes_used;
        self.last_crc = frame.seal(FrameMeta {
            generation,
            sequence,
            durable_through: self.durable_through,
            prev_crc: self.last_crc,
            tag: self.tag,
        });
        self.last_sequence = sequence;
        let bytes = frame.sealed_bytes().len();
        assert!(bytes <= frame_bytes_max, "a frame of {bytes} bytes; segments of this size take {frame_bytes_max}");
        segment.bytes_used += bytes as u64;
        assert!(segment.bytes_used <= segment_bytes);
        if segment_bytes - segment.bytes_used < frame_bytes_max as u64 && !self.is_packing {
            self.state = State::Rolling;
        }
        if !self.in_flight.is_empty() {
            mark(Mark::SecondFrame);
        }
        let ticket = self.next_ticket();
        let alone = alone && self.in_flight.is_empty() && bytes <= BLOCKING_WRITE_BYTES_MAX;
        self.in_flight.push_back(InFlight { ticket, sequence, durable: false });
        ops.push(DiskOp::Write { ticket, generation, offset, data: WriteData::Frame(frame), alone });
        (sequence, generation, offset)
    }

    /// Handles a `Written` or `Prepared` completion.
    ///
    /// # Errors
    /// If this or an earlier completion failed: the WAL is poisoned.
    ///
    /// # Panics
    /// On a completion that this writer did not request.
    pub fn on_done(
        &mut self,
        done: DiskDone,
        ops: &mut Vec<DiskOp>,
        events: &mut Vec<WalEvent>,
    ) -> Result<(), WalError> {
        let result = match &done {
            DiskDone::Written { result, .. } | DiskDone::Prepared { result, .. } => result.clone(),
            DiskDone::Read { .. } => {
                panic!("read completions go to the requester, not to the writer")
            }
        };
        if let Err(cause) = result
            && self.poison.is_none()
        {
            if let DiskDone::Prepared { generation, .. } = done
                && self.tolerate_full_disk(generation, &cause)
            {
                self.move_spare_up(ops);
                self.roll(ops);
                self.drop_surplus(ops);
                return Ok(());
            }
            mark(Mark::Poisoned);
            self.poison = Some(cause);
        }
        // After a failure even successful completions are ignored, so no later frame is reported durable.
        if let Some(cause) = &self.poison {
            return Err(WalError::Poisoned { cause: cause.clone() });
        }
        match done {
            DiskDone::Written { ticket, .. } => self.on_written(ticket, events),
            DiskDone::Prepared { generation, .. } => {
                let spare = self.spares.get_mut(&generation).expect("only a spare segment is preallocated");
                assert_eq!(spare.state, Preparation::InProgress, "a segment is prepared once");
                spare.state = Preparation::Ready;
                if self.spares.values().all(|spare| spare.state != Preparation::Failed) {
                    self.out_of_space = None;
                }
                self.move_spare_up(ops);
                self.drop_surplus(ops);
            }
            DiskDone::Read { .. } => unreachable!("refused above"),
        }
        self.roll(ops);
        Ok(())
    }

    /// Whether a failed preallocation is survivable: the disk is merely full, and another segment is available.
    fn tolerate_full_disk(&mut self, generation: u64, cause: &DiskError) -> bool {
        if !matches!(cause.kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return false;
        }
        let spare = self.spares.get_mut(&generation).expect("only a spare segment is preallocated");
        if spare.recycled && cause.operation == DiskError::RECYCLE {
            // Renaming needs no space, so this is a different failure. An unsuitable old file does not get here: it is
            // deleted, and a new one is created.
            return false;
        }
        mark(Mark::NoRoom);
        spare.state = Preparation::Failed;
        self.out_of_space = Some(cause.clone());
        let all_failed = self.spares.values().all(|spare| spare.state == Preparation::Failed);
        let start_needs_new_segment = !self.opened && !self.is_resumable && self.state == State::Rolling;
        let is_survivable = !(start_needs_new_segment && all_failed);
        if !is_survivable
            && let Some(newest) = self.segments.back()
            && newest.segment_bytes != self.config.segment_bytes
        {
            tracing::error!(mib = newest.segment_bytes >> 20, "on a full disk, start with the previous `segment_mib`");
        }
        is_survivable
    }

    /// If an earlier preallocation failed and a later one succeeded, gives the later file to the earlier segment.
    fn move_spare_up(&mut self, ops: &mut Vec<DiskOp>) {
        let first_failed = self.spares.iter().find(|(_, spare)| spare.state == Preparation::Failed);
        let last_ready = self.spares.iter().rfind(|(_, spare)| spare.state == Preparation::Ready);
        if let Some((&failed, _)) = first_failed
            && let Some((&ready, _)) = last_ready
            && failed < ready
        {
            self.spares.insert(ready, Spare { recycled: false, state: Preparation::Failed });
            self.spares.insert(failed, Spare { recycled: true, state: Preparation::InProgress });
            ops.push(DiskOp::Prepare { generation: failed, recycle: Some(ready) });
        }
    }

    /// The out-of-space error, while only the open segment and the ready spares remain. The caller should reject new
    /// proposals, [`release`](Self::release) segments and call [`retry_prepare`](Self::retry_prepare).
    pub fn out_of_space(&self) -> Option<&DiskError> {
        self.out_of_space.as_ref()
    }

    /// Retries the preallocations that ran out of space.
    pub fn retry_prepare(&mut self, ops: &mut Vec<DiskOp>) {
        for (generation, spare) in &mut self.spares {
            if spare.state == Preparation::Failed && self.poison.is_none() {
                mark(Mark::PreparedAgain);
                spare.state = Preparation::InProgress;
                ops.push(DiskOp::Prepare { generation: *generation, recycle: None });
            }
        }
    }

    /// Handles a segment that has no file. If it is a spare, that and all later spares are prepared again; those that
    /// still have their files keep them. Returns whether it is a spare.
    pub fn on_spare_missing(&mut self, generation: u64, ops: &mut Vec<DiskOp>) -> bool {
        let is_ready = |spare: &Spare| spare.state == Preparation::Ready;
        if self.poison.is_some() || !self.spares.get(&generation).is_some_and(is_ready) {
            return false;
        }
        for (generation, spare) in self.spares.range_mut(generation..).filter(|(_, spare)| is_ready(spare)) {
            *spare = Spare { recycled: true, state: Preparation::InProgress };
            ops.push(DiskOp::Prepare { generation: *generation, recycle: Some(*generation) });
        }
        true
    }

    /// Reclaims the oldest segment: its file is recycled or deleted. It must hold no live records, and any records that
    /// supersede its own must be durable.
    ///
    /// # Panics
    /// If it is not the oldest live segment, or no newer one is open yet.
    pub fn release(&mut self, generation: u64, ops: &mut Vec<DiskOp>) {
        self.release_with(generation, self.surplus_max(), ops);
    }

    /// Like [`release`](Self::release), for a WAL that shrinks permanently: keeps no extra files for reuse.
    pub fn shrink(&mut self, generation: u64, ops: &mut Vec<DiskOp>) {
        self.release_with(generation, 0, ops);
    }

    fn release_with(&mut self, generation: u64, surplus: usize, ops: &mut Vec<DiskOp>) {
        let oldest = self.segments.front().expect("there is a segment");
        assert_eq!(oldest.generation, generation, "segments are released oldest first");
        // An open successor has a durable header, so the WAL is never left without a segment.
        assert!(oldest.sealed && 1 < self.segments.len(), "segment {generation} has no successor yet");
        let segment = self.segments.pop_front().expect("it was there");
        self.bytes_live -= disk_usage(&segment);
        if self.poison.is_some() {
            return;
        }
        // A shortened file would have to grow again, so it is not recycled.
        if segment.segment_bytes == self.config.segment_bytes && disk_usage(&segment) == segment.segment_bytes {
            self.reuse(generation, surplus, ops);
        } else {
            ops.push(DiskOp::Discard { generation });
        }
    }

    /// Ends the open segment early, so that it can be released.
    pub fn seal_segment(&mut self, ops: &mut Vec<DiskOp>) {
        if self.state == State::Open && self.poison.is_none() {
            self.state = State::Rolling;
            self.roll(ops);
        }
    }

    /// Changes [`WriterConfig::spare_segments`].
    pub fn set_spare_segments(&mut self, segments: usize, ops: &mut Vec<DiskOp>) {
        self.config.spare_segments = segments;
        self.drop_surplus(ops);
        self.prepare_ahead(segments, ops);
    }

    /// Deletes the files that are only kept for reuse: at once, or when their preparations end.
    pub fn discard_surplus(&mut self, ops: &mut Vec<DiskOp>) {
        self.is_discarding = true;
        self.drop_surplus(ops);
    }

    /// Gives up the spare segments that are not needed: failed preallocations, for which the disk does not count as
    /// full, and files that are to be discarded.
    fn drop_surplus(&mut self, ops: &mut Vec<DiskOp>) {
        while self.has_surplus()
            && let Some(last) = self.spares.last_entry()
        {
            let generation = *last.key();
            match last.get().state {
                Preparation::Failed => {}
                Preparation::Ready if self.is_discarding => ops.push(DiskOp::Discard { generation }),
                Preparation::Ready | Preparation::InProgress => break,
            }
            last.remove();
            // The next preallocation takes this number again, so generations have no gaps.
            self.prepare_next = generation;
        }
        self.is_discarding &= self.has_surplus();
        if self.spares_ready() == self.spares.len() {
            self.out_of_space = None;
        }
    }

    fn has_surplus(&self) -> bool {
        self.spares.len() > self.files_wanted(self.config.spare_segments)
    }

    /// Preallocates until `segments` spares are ready or in progress, even beyond `spare_segments`.
    pub fn prepare_ahead(&mut self, segments: usize, ops: &mut Vec<DiskOp>) {
        if self.poison.is_none() && self.state != State::New {
            self.keep_spares(segments, ops);
        }
    }

    /// The largest frame that may be appended, in bytes, padded.
    pub fn frame_bytes_max(&self) -> usize {
        frame_bytes_max(self.config.segment_bytes) as usize
    }

    /// Live segments, oldest first.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = SegmentInfo> + ExactSizeIterator + '_ {
        self.segments.iter().copied()
    }

    /// The oldest live segment.
    pub fn oldest(&self) -> Option<SegmentInfo> {
        self.segments.front().copied()
    }

    /// The newest segment that was opened; 0 before the first.
    pub fn newest_generation(&self) -> u64 {
        self.segments.back().map_or(0, |segment| segment.generation)
    }

    /// The segment that is open for frames, if one is.
    pub fn open_generation(&self) -> Option<u64> {
        if self.state != State::Open {
            return None;
        }
        self.segments.back().map(|segment| segment.generation)
    }

    /// The disk usage of live segments: whole files, except for those that a restart sealed early.
    pub fn bytes_live(&self) -> u64 {
        self.bytes_live
    }

    /// The soft limit on the WAL's disk usage, in bytes.
    pub fn bytes_max(&self) -> u64 {
        self.config.bytes_max
    }

    /// Whether live segments exceed `bytes_max`. The caller should then trim, or reject proposals.
    pub fn bytes_over_limit(&self) -> bool {
        self.config.bytes_max < self.bytes_live()
    }

    /// How many spare (preallocated) segments are ready.
    pub fn spares_ready(&self) -> usize {
        self.spares.values().filter(|spare| spare.state == Preparation::Ready).count()
    }

    /// Every frame up to this sequence is durable.
    pub fn durable_through(&self) -> u64 {
        self.durable_through
    }

    /// The sequence of the next frame.
    pub fn next_sequence(&self) -> u64 {
        self.last_sequence + 1
    }

    /// Frames submitted but not reported durable.
    pub fn frames_in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Whether a write has failed. This is permanent.
    pub fn is_poisoned(&self) -> bool {
        self.poison.is_some()
    }

    fn on_written(&mut self, ticket: u64, events: &mut Vec<WalEvent>) {
        if let State::Opening { ticket: header, generation } = self.state
            && header == ticket
        {
            self.on_header_durable(generation, events);
            return;
        }
        if self.state == (State::Resuming { ticket }) {
            let has_room = |open: &SegmentInfo| open.bytes_used + self.frame_bytes_max() as u64 <= open.segment_bytes;
            let is_open = self.is_packing || self.segments.back().is_some_and(has_room);
            self.state = if is_open { State::Open } else { State::Rolling };
            self.opened = true;
            events.push(WalEvent::Rolled { generation: self.newest_generation() });
            return;
        }
        let frame = self.in_flight.iter_mut().find(|frame| frame.ticket == ticket).expect("a write in flight");
        assert!(!frame.durable, "a write completes once");
        frame.durable = true;
        if self.in_flight.front().is_some_and(|first| !first.durable) {
            mark(Mark::WrittenOutOfOrder);
        }
        let before = self.durable_through;
        // A frame that completes early waits here for its predecessor, so durability is reported in order.
        while let Some(first) = self.in_flight.front()
            && first.durable
        {
            assert_eq!(first.sequence, self.durable_through + 1, "durability is reported in order");
            self.durable_through = first.sequence;
            self.in_flight.pop_front();
        }
        if before < self.durable_through {
            events.push(WalEvent::Durable { through: self.durable_through });
        }
    }

    fn on_header_durable(&mut self, generation: u64, events: &mut Vec<WalEvent>) {
        if let Some(previous) = self.segments.back_mut() {
            self.bytes_live -= disk_usage(previous);
            previous.sealed = true;
            self.bytes_live += disk_usage(previous);
        }
        let segment = SegmentInfo {
            generation,
            first_sequence: self.last_sequence + 1,
            bytes_used: PAGE_BYTES as u64,
            segment_bytes: self.config.segment_bytes,
            sealed: false,
        };
        self.bytes_live += disk_usage(&segment);
        self.segments.push_back(segment);
        self.state = State::Open;
        self.opened = true;
        events.push(WalEvent::Rolled { generation });
    }

    /// Opens the next segment if one is needed, nothing is in flight, and its file is ready.
    fn roll(&mut self, ops: &mut Vec<DiskOp>) {
        if self.state != State::Rolling {
            return;
        }
        if !self.in_flight.is_empty() {
            mark(Mark::RollWaits);
            return;
        }
        assert_eq!(self.durable_through, self.last_sequence, "a header refers only to durable frames");
        // With no spares configured, the segment is requested only now.
        self.keep_spares(0, ops);
        if self.is_resumable && !self.opened && self.spares_ready() < self.config.spare_segments.max(1) {
            // The preallocations tell whether the disk can afford a new segment.
            if self.out_of_space.is_some() {
                self.resume(ops);
            }
            return;
        }
        let Some(first) = self.spares.first_entry() else { return };
        if first.get().state != Preparation::Ready {
            return;
        }
        let (generation, spare) = first.remove_entry();
        let previous = self.segments.back().map(|segment| End {
            generation: segment.generation,
            sequence: self.last_sequence,
            offset: segment.bytes_used,
            crc: self.last_crc,
        });
        assert_eq!(generation, previous.map_or(1, |end| end.generation + 1), "generations have no gaps");
        let header = SegmentHeader {
            generation,
            segment_bytes: self.config.segment_bytes,
            shard: self.config.shard,
            incarnation: self.config.incarnation,
            first_sequence: self.last_sequence + 1,
            recycled: spare.recycled,
            previous,
        };
        let ticket = self.next_ticket();
        self.state = State::Opening { ticket, generation };
        ops.push(DiskOp::Write { ticket, generation, offset: 0, data: WriteData::Page(header.encode()), alone: false });
        self.keep_spares(self.config.spare_segments, ops);
    }

    fn keep_spares(&mut self, spares: usize, ops: &mut Vec<DiskOp>) {
        let wanted = self.files_wanted(spares);
        while self.spares.len() < wanted {
            self.prepare(None, ops);
        }
    }

    /// How many files to preallocate for this many spares. The segment that a roll needs now is not a spare.
    fn files_wanted(&self, spares: usize) -> usize {
        if self.state == State::Rolling { spares + 1 } else { spares }
    }

    fn reuse(&mut self, generation: u64, surplus: usize, ops: &mut Vec<DiskOp>) {
        // Recycle or delete the file now: keeping it while a newer one is deleted would leave a gap for recovery.
        if let Some((wanted, spare)) = self.spares.iter_mut().find(|(_, spare)| spare.state == Preparation::Failed) {
            mark(Mark::ReusedForFailed);
            *spare = Spare { recycled: true, state: Preparation::InProgress };
            ops.push(DiskOp::Prepare { generation: *wanted, recycle: Some(generation) });
        } else if self.spares.len() < self.config.spare_segments + surplus {
            self.prepare(Some(generation), ops);
        } else {
            mark(Mark::Discarded);
            ops.push(DiskOp::Discard { generation });
        }
    }

    /// How many released files to keep beyond the spare segments.
    fn surplus_max(&self) -> usize {
        let bytes = RECYCLE_POOL_BYTES.min(self.config.bytes_max / RECYCLE_POOL_DIVISOR);
        (bytes / self.config.segment_bytes).max(2) as usize
    }

    fn prepare(&mut self, recycle: Option<u64>, ops: &mut Vec<DiskOp>) {
        let generation = self.prepare_next;
        self.prepare_next += 1;
        self.spares.insert(generation, Spare { recycled: recycle.is_some(), state: Preparation::InProgress });
        ops.push(DiskOp::Prepare { generation, recycle });
    }

    fn next_ticket(&mut self) -> u64 {
        self.ticket_next += 1;
        self.ticket_next - 1
    }
}

//! The shard's write-ahead log (WAL), which all its groups share: frames, the index, the value cache, retention and
//! compaction.
//!
//! The storage performs no I/O. It queues disk operations for the driver, and learns their results through
//! [`Shard::on_disk`](super::Shard::on_disk).
//!
//! Invariants:
//! - A group's records are appended, and become durable, in sequence order ([`records`]).
//! - A vote is sent only after the frame with its record, and every earlier frame, is durable ([`frames`]).
//! - A value leaves memory only after it is applied and can be read back ([`cache`]).
//! - A segment is reclaimed only when a restart needs nothing from it ([`retention`]).
//! - A slot whose record is damaged has no location until a good copy is durable ([`repair`]).

mod account;
mod advice;
mod archive;
mod background;
pub(crate) mod batches;
pub(crate) mod cache;
mod closing;
pub(crate) mod compaction;
pub(crate) mod cursor_sharing;
pub(crate) mod disk_reads;
pub(crate) mod formats;
pub(crate) mod frames;
pub(crate) mod pins;
mod position;
pub(crate) mod read_ahead;
pub(crate) mod records;
pub(crate) mod recovery;
pub(crate) mod repair;
mod request_pages;
pub(crate) mod retention;
mod scattered;
mod scrub;
pub(crate) mod sole_copies;
pub(crate) mod space;
pub(crate) mod spare_segments;
mod stalled;
pub(crate) mod steps;
pub(crate) mod summaries;
mod superblock;
pub(crate) mod trim_requests;
mod votes;
pub(crate) mod wal_end;

use std::collections::VecDeque;

use synod_wal::buf::BufPool;
use synod_wal::index::Index;
use synod_wal::ops::{DiskDone, DiskOp};
use synod_wal::writer::{WalError, WalEvent, Writer};

use super::context::Context;
use super::groups::Groups;
use crate::state::group_idx::GroupIdx;
use cache::{CachedFrame, MemoryLimits};
use closing::Closing;
use compaction::Compaction;
use cursor_sharing::CursorExchange;
use disk_reads::DiskReads;
use formats::FormatGuard;
use frames::WalFrames;
use repair::Repairs;
use request_pages::PageQueue;
use retention::RetentionState;
use scattered::ScatteredRecords;
use scrub::Scrub;
use space::SpaceUsage;
use spare_segments::SpareSegments;
use stalled::StalledValues;
use summaries::SummaryQueue;
use superblock::SuperblockUpdates;
use trim_requests::TrimRequest;
use wal_end::WalEnd;

pub(crate) struct Storage {
    writer: Writer,
    index: Index,
    frames: WalFrames,
    disk_ops: Vec<DiskOp>,
    /// The submitted WAL frames whose Paxos values may still be in memory, oldest first.
    cached: VecDeque<CachedFrame>,
    stalled: StalledValues,
    memory: MemoryLimits,
    retention: RetentionState,
    space: SpaceUsage,
    summaries: SummaryQueue,
    pages: PageQueue,
    closing: Closing,
    compaction: Compaction,
    scattered: ScatteredRecords,
    spares: SpareSegments,
    /// The WAL has opened a new segment since the last [`Self::take_rolled`].
    rolled: bool,
    wal_end: WalEnd,
    superblock: SuperblockUpdates,
    formats: FormatGuard,
    trim_requests: Vec<TrimRequest>,
    disk_reads: DiskReads,
    repairs: Repairs,
    scrub: Scrub,
    pub(crate) cursor_exchange: CursorExchange,
    /// The value cache may use its full size until this time.
    full_cache_until_ns: u64,
}

impl Storage {
    pub(crate) fn new(writer: Writer, index: Index, memory: MemoryLimits, retention: RetentionState) -> Self {
        Self {
            frames: WalFrames::new(BufPool::new(memory.pool_bytes()), writer.frame_bytes_max()),
            wal_end: WalEnd::ending_at(writer.durable_through()),
            writer,
            index,
            memory,
            retention,
            disk_ops: Vec::new(),
            disk_reads: DiskReads::default(),
            repairs: Repairs::default(),
            pages: PageQueue::default(),
            scrub: Scrub::default(),
            cursor_exchange: CursorExchange::default(),
            cached: VecDeque::new(),
            stalled: StalledValues::default(),
            full_cache_until_ns: 0,
            space: SpaceUsage::default(),
            summaries: SummaryQueue::default(),
            closing: Closing::default(),
            compaction: Compaction::default(),
            scattered: ScatteredRecords::default(),
            spares: SpareSegments::default(),
            rolled: false,
            superblock: SuperblockUpdates::default(),
            formats: FormatGuard::default(),
            trim_requests: Vec::new(),
        }
    }

    /// Estimated memory for the slots' WAL locations and first entry indexes, in bytes.
    pub(crate) fn index_bytes(&self) -> usize {
        self.index.memory_bytes() / 3 * 5
    }

    /// Removes every reference to a group's records. They stay in their segments until those are reclaimed.
    pub(crate) fn forget_records(&mut self, idx: GroupIdx, uid: u128) {
        self.compaction.remove_group(idx);
        self.repairs.remove_group(idx);
        self.pages.remove_group(idx);
        for frame in &mut self.cached {
            frame.retain(|value| value.idx != idx);
        }
        self.stalled.take(|value| value.idx == idx);
        self.frames.remove_group(idx);
        self.index.remove(uid);
    }

    pub(crate) fn writer(&self) -> &Writer {
        &self.writer
    }

    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    pub(crate) fn frames(&self) -> &WalFrames {
        &self.frames
    }

    pub(crate) fn memory(&self) -> &MemoryLimits {
        &self.memory
    }

    /// The disk operations that the driver must submit, in order.
    #[cfg(test)]
    pub(crate) fn disk_ops(&mut self) -> &mut Vec<DiskOp> {
        &mut self.disk_ops
    }

    /// Whether the WAL frame with this id, and every frame before it, is durable.
    pub(crate) fn is_durable(&self, frame: u64) -> bool {
        !self.frames.is_pending(frame)
    }

    /// Whether a peer has seen votes that this WAL has lost. Its replicas must not vote again.
    pub(crate) fn has_lost_votes(&self) -> bool {
        self.wal_end.lost_votes
    }

    /// The sequence number of the last WAL frame that recovery found.
    pub(crate) fn recovered_end(&self) -> u64 {
        self.wal_end.recovered_end
    }

    /// The last durable WAL frame that votes may depend on.
    pub(crate) fn essential_end(&self) -> u64 {
        self.wal_end.essential
    }

    /// The oldest live segment; 0 before the first.
    fn oldest_generation(&self) -> u64 {
        self.writer.oldest().map_or(0, |oldest| oldest.generation)
    }

    /// Whether a new segment was opened since the last call.
    pub(crate) fn take_rolled(&mut self) -> bool {
        std::mem::take(&mut self.rolled)
    }

    /// Handles the completion of a write, a sync or a segment operation.
    pub(crate) fn on_write_done(
        &mut self,
        done: DiskDone,
        cx: &Context,
        groups: &Groups,
    ) -> Result<Vec<WalEvent>, WalError> {
        let mut events = Vec::new();
        self.writer.on_done(done, &mut self.disk_ops, &mut events)?;
        self.report_disk_full(cx, groups);
        Ok(events)
    }

    /// Begins a new WAL segment with the group summaries that are due.
    pub(crate) fn on_rolled(&mut self, groups: &Groups) {
        self.size_reserve(groups);
        self.schedule_summaries(groups);
        self.rolled = true;
        self.superblock.schedule();
        self.repeat_downgrade_blocker(groups);
    }

    /// Whether storage work is in progress that needs timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        // The scrub never ends, so its one read does not count.
        let scrub_reads = if self.scrub.is_reading() { 1 } else { 0 };
        self.writer.open_generation().is_none()
            || self.writer.out_of_space().is_some()
            || self.disk_reads.in_flight.len() > scrub_reads
            || self.repairs.is_busy()
            || !self.trim_requests.is_empty()
            || self.wal_end.votes_from_ns.is_some()
            || self.compaction.is_active()
    }

    /// Drops the disk reads in flight, so that their callers see that no response will come.
    pub(crate) fn abandon(&mut self) {
        self.disk_reads.in_flight.clear();
        self.disk_reads.ahead.clear();
        self.repairs.waiting.clear();
    }
}

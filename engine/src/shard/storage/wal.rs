//! The WAL itself: appends records, makes them durable, locates and caches values, and reads them back. Its
//! [ledger] decides whether there is room for a record. It decides nothing about retention.

pub(crate) mod background;
pub(crate) mod batches;
pub(crate) mod cache;
pub(crate) mod disk_reads;
mod extent;
pub(crate) mod formats;
pub(crate) mod frames;
pub(crate) mod ledger;
pub(crate) mod position;
pub(crate) mod pressure;
mod progress;
pub(crate) mod read_ahead;
pub(crate) mod records;
mod scattered;
mod segments;
mod stalled;
mod superblock;
mod votes;
pub(crate) mod wal_end;

use std::collections::VecDeque;

use synod_wal::buf::BufPool;
use synod_wal::index::Index;
use synod_wal::ops::{DiskDone, DiskOp, RecordPlace};
use synod_wal::writer::{WalError, WalEvent, Writer};

use crate::state::group_idx::GroupIdx;
use cache::{CachedFrame, MemoryLimits};
use disk_reads::DiskReads;
use formats::FormatGuard;
use frames::WalFrames;
use ledger::Ledger;
use position::WalPosition;
use progress::Progress;
use scattered::ScatteredRecords;
use stalled::StalledValues;
use superblock::SuperblockUpdates;
use wal_end::WalEnd;

pub(crate) struct Wal {
    writer: Writer,
    index: Index,
    index_bytes_max: usize,
    ledger: Ledger,
    frames: WalFrames,
    disk_ops: Vec<DiskOp>,
    /// The submitted WAL frames whose Paxos values may still be in memory, oldest first.
    cached: VecDeque<CachedFrame>,
    stalled: StalledValues,
    memory: MemoryLimits,
    /// The value cache may use its full size until this time.
    full_cache_until_ns: u64,
    scattered: ScatteredRecords,
    wal_end: WalEnd,
    superblock: SuperblockUpdates,
    formats: FormatGuard,
    disk_reads: DiskReads,
    progress: Progress,
}

impl Wal {
    pub(crate) fn new(writer: Writer, index: Index, index_bytes_max: usize, memory: MemoryLimits) -> Self {
        Self {
            frames: WalFrames::new(BufPool::new(memory.pool_bytes()), writer.frame_bytes_max()),
            wal_end: WalEnd::ending_at(writer.durable_through()),
            writer,
            index,
            index_bytes_max,
            memory,
            ledger: Ledger::default(),
            disk_ops: Vec::new(),
            disk_reads: DiskReads::default(),
            cached: VecDeque::new(),
            stalled: StalledValues::default(),
            full_cache_until_ns: 0,
            scattered: ScatteredRecords::default(),
            superblock: SuperblockUpdates::default(),
            formats: FormatGuard::default(),
            progress: Progress::default(),
        }
    }

    /// Estimated memory for the slots' WAL locations and first entry indexes, in bytes.
    pub(crate) fn index_bytes(&self) -> usize {
        self.index.memory_bytes() / 3 * 5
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
    pub(crate) fn oldest_generation(&self) -> u64 {
        self.writer.oldest().map_or(0, |oldest| oldest.generation)
    }

    /// The position after the last submitted frame.
    pub(crate) fn end(&self) -> WalPosition {
        match self.writer.segments().next_back() {
            Some(newest) => WalPosition { generation: newest.generation, offset: newest.bytes_used },
            None => WalPosition::default(),
        }
    }

    pub(crate) fn index_mut(&mut self) -> &mut Index {
        &mut self.index
    }

    pub(crate) fn index_bytes_max(&self) -> usize {
        self.index_bytes_max
    }

    /// A record's bytes, if they are kept for compaction.
    pub(crate) fn record_in_memory(&self, location: &RecordPlace) -> Option<&[u8]> {
        self.scattered.get(location)
    }

    pub(crate) fn forget_group(&mut self, idx: GroupIdx, uid: u128) {
        for frame in &mut self.cached {
            frame.retain(|value| value.idx != idx);
        }
        self.stalled.take(|value| value.idx == idx);
        self.frames.remove_group(idx);
        self.index.remove(uid);
    }

    /// Handles the completion of a write, a sync or a segment operation.
    pub(crate) fn on_disk_done(&mut self, done: DiskDone) -> Result<Vec<WalEvent>, WalError> {
        let mut events = Vec::new();
        self.writer.on_done(done, &mut self.disk_ops, &mut events)?;
        Ok(events)
    }
}

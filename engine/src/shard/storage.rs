//! The shard's write-ahead log (WAL), which all its groups share, and its upkeep. [`Storage`] decides what to reclaim,
//! and passes events between its parts. Each part borrows only those that precede it in the struct.
//!
//! The storage performs no I/O. It queues disk operations for the driver, and learns their results through
//! [`Shard::on_disk`](super::Shard::on_disk).
//!
//! Invariants:
//! - A group's records are appended, and become durable, in sequence order ([`wal::records`]).
//! - A vote is sent only after the frame with its record, and every earlier frame, is durable ([`wal::frames`]).
//! - A value leaves memory only after it is applied and can be read back ([`wal::cache`]).
//! - A segment is reclaimed only when a restart needs nothing from it ([`retention`]).
//! - One rule decides whether a copy of an entry may go ([`copies`]).
//! - A slot whose record is damaged has no location until a good copy is durable ([`repair`]).

mod account;
mod advice;
pub(crate) mod archive;
mod closing;
pub(crate) mod compaction;
pub(crate) mod copies;
pub(crate) mod cursor_sharing;
pub(crate) mod pins;
pub(crate) mod recovery;
pub(crate) mod repair;
mod request_pages;
pub(crate) mod retention;
mod room;
mod scan;
mod scrub;
pub(crate) mod space;
pub(crate) mod steps;
pub(crate) mod summaries;
pub(crate) mod trim_requests;
pub(crate) mod wal;

use synod_core::Slot;
use synod_wal::ops::{DiskDone, DiskError};
use synod_wal::writer::{WalError, WalEvent};

use super::context::Context;
use super::groups::Groups;
use super::peers::Peers;
use crate::data_dir::superblock::Superblock;
use crate::shard::storage::wal::ledger::Purpose;
use crate::state::anchors::Anchor;
use crate::state::group_idx::GroupIdx;
use crate::state::requests::pages::PagePlace;
use closing::Closing;
use compaction::Compaction;
use cursor_sharing::CursorExchange;
use repair::Repairs;
use request_pages::PageQueue;
use scan::RetentionScan;
use scrub::Scrub;
use space::Space;
use summaries::SummaryQueue;
use trim_requests::TrimRequest;
use wal::Wal;
use wal::disk_reads::ReadPurpose;
use wal::frames::TrackedRecord;
use wal::records::{LandedRecord, SubmittedFrame};

pub(crate) struct Storage {
    pub(crate) wal: Wal,
    pub(crate) scan: RetentionScan,
    pub(crate) space: Space,
    pub(crate) summaries: SummaryQueue,
    pub(crate) pages: PageQueue,
    pub(crate) scrub: Scrub,
    pub(crate) repairs: Repairs,
    pub(crate) compaction: Compaction,
    pub(crate) cursor_exchange: CursorExchange,
    trim_requests: Vec<TrimRequest>,
    closing: Closing,
    /// The WAL has opened a new segment since the last [`Self::take_rolled`].
    rolled: bool,
}

impl Storage {
    pub(crate) fn new(wal: Wal, space: Space) -> Self {
        Self {
            wal,
            scan: RetentionScan::default(),
            space,
            summaries: SummaryQueue::default(),
            pages: PageQueue::default(),
            scrub: Scrub::default(),
            repairs: Repairs::default(),
            compaction: Compaction::default(),
            cursor_exchange: CursorExchange::default(),
            trim_requests: Vec::new(),
            closing: Closing::default(),
            rolled: false,
        }
    }

    /// Removes every reference to a group's records. They stay in their segments until those are reclaimed.
    pub(crate) fn forget_records(&mut self, idx: GroupIdx, uid: u128) {
        self.compaction.remove_group(idx);
        self.repairs.remove_group(idx);
        self.pages.remove_group(idx);
        self.wal.forget_group(idx, uid);
    }

    /// Whether votes may be sent. After startup they are withheld briefly, because a peer may know that this WAL lost
    /// votes. They also end when a full disk has no room for them, and when the WAL closes.
    pub(crate) fn may_vote(&mut self, cx: &Context, peers: &Peers) -> bool {
        self.wal.grant(Purpose::Control, || 0).is_some()
            && !self.is_closing()
            && self.wal.has_waited_for_peers(cx, peers)
    }

    /// [Submits](Wal::submit_oldest) the oldest open frame, and returns its size.
    pub(crate) fn submit_frame(&mut self, alone: bool, cx: &Context, groups: &mut Groups, peers: &mut Peers) -> usize {
        let SubmittedFrame { bytes, has_votes, landed } = self.wal.submit_oldest(alone, cx, groups, peers);
        if has_votes {
            self.summaries.on_votes();
        }
        for record in landed {
            self.on_landed(record, groups);
        }
        bytes
    }

    fn on_landed(&mut self, landed: LandedRecord, groups: &mut Groups) {
        let LandedRecord { idx, record, location, sequence, written } = landed;
        let generation = location.generation;
        match record {
            TrackedRecord::State { slot, next_index } => {
                let previous = groups[idx].retention.anchors.last().map_or(Slot::ZERO, |anchor| anchor.slot);
                self.space.count_summarized(&groups[idx], previous, slot, generation, &self.wal);
                groups[idx].retention.anchors.insert(Anchor { slot, next_index, written, location, sequence });
                self.scan.on_summary(sequence);
            }
            TrackedRecord::Start { slot, next_index, written } if slot >= groups[idx].retention.reclaimed_to => {
                groups[idx].retention.bases.insert(Anchor { slot, next_index, written, location, sequence });
            }
            TrackedRecord::Start { .. } => {}
            TrackedRecord::Replacement { slot } => self.repairs.on_submitted(idx, slot, location, sequence),
            TrackedRecord::Page { first_index } => {
                groups[idx].requests.saved.on_submitted(first_index, PagePlace { generation, sequence });
                self.scan.on_summary(sequence);
            }
            TrackedRecord::Base { .. } | TrackedRecord::Copy { .. } => self.compaction.on_landed(landed),
        }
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
        let events = self.wal.on_disk_done(done)?;
        self.report_disk_full(cx, groups);
        Ok(events)
    }

    /// Begins a new WAL segment with the group summaries that are due.
    pub(crate) fn on_rolled(&mut self, groups: &Groups) {
        self.space.size_reserve(groups, &mut self.wal);
        self.summaries.schedule_summaries(groups, &mut self.wal);
        self.rolled = true;
        self.wal.on_segment_opened(groups);
    }

    /// Starts the repair of the damaged records in the result of a read.
    pub(crate) fn check_read(
        &mut self,
        request: u64,
        result: &[Result<Vec<u8>, DiskError>],
        cx: &mut Context,
        groups: &mut Groups,
    ) {
        let damaged = self.wal.damaged_records(request, result);
        if !damaged.is_empty() {
            self.repairs.on_damage(&damaged, cx, groups, &mut self.wal);
        }
    }

    /// Cancels the reads for a group that is removed.
    pub(crate) fn cancel_reads(&mut self, idx: GroupIdx) -> Vec<ReadPurpose> {
        let mut cancelled = self.wal.take_reads(idx);
        cancelled.extend(self.repairs.waiting.extract_if(.., |purpose| purpose.group() == Some(idx)));
        cancelled
    }

    /// The superblock for the shard's present state.
    pub(crate) fn superblock(&self, groups: &Groups, peers: &Peers) -> Superblock {
        self.wal.superblock_for(self.repairs.is_damage_unsummarized(&self.wal, &self.summaries), groups, peers)
    }

    /// The update of the superblock that the driver must write now, if any.
    #[inline]
    pub(crate) fn take_superblock(&mut self, cx: &Context, groups: &Groups, peers: &Peers) -> Option<Box<Superblock>> {
        let has_unsummarized_damage = self.repairs.is_damage_unsummarized(&self.wal, &self.summaries);
        self.wal.next_superblock(has_unsummarized_damage, cx, groups, peers)
    }

    /// Whether storage work is in progress that needs timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        // The scrub never ends, so its one read does not count.
        let scrub_reads = if self.scrub.is_reading() { 1 } else { 0 };
        self.wal.writer().open_generation().is_none()
            || self.wal.is_disk_full()
            || self.wal.reads().len() > scrub_reads
            || self.repairs.is_busy()
            || !self.trim_requests.is_empty()
            || self.wal.waits_for_peers()
            || self.compaction.is_active()
    }

    /// Drops the disk reads in flight, so that their callers see that no response will come.
    pub(crate) fn abandon(&mut self) {
        self.wal.abandon_reads();
        self.repairs.waiting.clear();
    }
}

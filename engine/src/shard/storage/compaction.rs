//! Segment compaction: copies the oldest segment's live records to the tail of the WAL, so that it can be reclaimed.
//!
//! Groups share segments, which are reclaimed whole, oldest first. Without compaction, an idle group or reader would
//! either pin everything its neighbors write or lose its entries. Compaction copies a group's chosen values, preceded
//! by a *base*: the apply state before the first of them, which it gets by replaying the dead values after the
//! previous anchor. Recovery orders the copies before the rest of the log ([`crate::state::compacted`]).
//!
//! A [hole](crate::state::holes) is passed, since the group's summaries record it. Damage must first become one.
//!
//! Compaction copies only chosen values, and deletes nothing: [retention](super::retention) reclaims the segment once
//! the copies are durable. Votes for unchosen slots are re-appended by the replica instead (`Shard::rewrite_unchosen`).
//!
//! No summary covers a part of an unfinished large entry. On a full disk, where the entry may never end, compaction
//! re-appends such parts as learned values.
//!
//! Invariants:
//! - The index points to a copy only once it is durable, and the segment is reclaimed only after that, so a crash
//!   always leaves one complete copy.
//! - At most one batch of copies is in flight.
//! - Unless space is short, compaction uses at most a quarter of a healthy disk's time.

use std::collections::VecDeque;

use synod_core::{Ballot, Slot};
use synod_wal::index::SlotLocation;
use synod_wal::ops::{DiskError, RecordPlace};
use synod_wal::recover::SegmentInfo;

use super::Storage;
use super::account::Cut;
use super::account::cut;
use super::account::cut_anchor;
use super::account::state_overhead;
use super::scan::RetentionScan;
use super::space::RetentionWindow;
use super::wal::Wal;
use super::wal::disk_reads::ReadPurpose;
use super::wal::frames::TrackedRecord;
use super::wal::ledger::{Grant, Purpose};
use super::wal::pressure::Pressure;
use super::wal::records::{LandedRecord, split_record, split_value_record};
use crate::codec::persist::{base_of, base_record, kept_header, relearned_header};
use crate::codec::wire::{packed_ballot, record_slot, value_with};
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::anchors::{Anchor, LogPosition};
use crate::state::apply::ApplyState;
use crate::state::compacted::Copied;
use crate::state::group_idx::GroupIdx;
use crate::state::holes::UNINDEXED;
use crate::state::payload::PayloadLocation;

/// The byte limit of a compaction batch. A batch has at least one record.
const BATCH_BYTES_MAX: u64 = 128 << 10;
/// The record limit of a compaction batch.
const BATCH_RECORDS_MAX: usize = 1024;
/// The longest pause between batches. A batch can appear to take hours if the host was suspended or the disk stalled,
/// and the WAL would fill during a proportional pause.
const PAUSE_NS_MAX: u64 = 1_000_000_000;
/// The retry delay after a failed copy.
const RETRY_NS: u64 = 5_000_000_000;

/// The copy plan for one group with live records in the oldest WAL segment.
#[derive(Clone, Copy, Debug)]
struct CopyPlan {
    idx: GroupIdx,
    uid: u128,
    cut: Cut,
    /// The next slot to visit, from that of the cut's anchor on, and the last one.
    next: Slot,
    to: Slot,
}

/// A step of a group's compaction.
#[derive(Clone, Copy, Debug)]
enum CopyItem {
    /// Takes the apply state at a position. `is_read` is false if the WAL has no record of that state.
    Anchor { position: LogPosition, is_read: bool },
    /// Applies a dead value to that state.
    Dead(Slot),
    /// Forgets that state, because no replay can pass a hole.
    Absent,
    /// Writes that state, which has reached this position.
    Base(LogPosition),
    /// Copies a chosen value. `first_index` is that of the first entry that took effect with it, as in
    /// [`Group::index_at`].
    Value { slot: Slot, first_index: u64 },
    /// Re-appends a chosen part of an unfinished large entry.
    Part(Slot),
}

/// A step in a batch, with its group.
#[derive(Debug)]
struct BatchItem {
    idx: GroupIdx,
    uid: u128,
    item: CopyItem,
}

/// The slots of a group that have copies once a batch is durable.
#[derive(Debug)]
struct CompletedSlots {
    idx: GroupIdx,
    uid: u128,
    copied: Copied,
}

/// The compaction batch in flight.
#[derive(Debug, Default)]
struct CompactionBatch {
    items: Vec<BatchItem>,
    /// The records of the items; `None` for each that is being read.
    records: Vec<Option<Vec<u8>>>,
    completed: Vec<CompletedSlots>,
    since_ns: u64,
    /// The last WAL frame with a copy; `None` while the records are being read.
    frame: Option<u64>,
}

/// The state of compaction.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    generation: u64,
    queue: VecDeque<CopyPlan>,
    /// For the planned copies, or the last ones.
    grant: Option<Grant>,
    batch: Option<CompactionBatch>,
    /// The WAL locations of copies that may not be durable yet.
    pending_locations: Vec<LandedRecord>,
    resume_ns: u64,
    /// The segment whose copies did not fit on the disk at the last attempt.
    too_large: Option<u64>,
    /// The apply state for the next base; `None` if the WAL does not have it.
    state: Option<Box<ApplyState>>,
}

impl Compaction {
    pub(super) fn is_active(&self) -> bool {
        self.batch.is_some() || !self.queue.is_empty()
    }

    /// Whether compaction is idle and its pause ended after `before_ns`.
    pub(super) fn resumed_since(&self, before_ns: u64, now_ns: u64) -> bool {
        !self.is_active() && (before_ns + 1..=now_ns).contains(&self.resume_ns)
    }

    /// Allows a retry at once.
    pub(super) fn end_pause(&mut self) {
        self.resume_ns = 0;
    }

    /// Takes the location of a copy or a base.
    pub(super) fn on_landed(&mut self, landed: LandedRecord) {
        self.pending_locations.push(landed);
    }

    /// Drops the pending copies of a removed group.
    pub(super) fn remove_group(&mut self, idx: GroupIdx) {
        self.queue.retain(|plan| plan.idx != idx);
        self.pending_locations.retain(|copy| copy.idx != idx);
    }
}

impl Group {
    /// The index of the first entry that took effect with the Paxos value in a slot; 0 when none did, and
    /// [`UNINDEXED`] in a hole.
    pub(crate) fn index_at(&self, slot: Slot) -> u64 {
        if self.retention.holes.contains(slot) {
            return UNINDEXED;
        }
        let after = self.indexes.partition_point(|(first, _)| *first <= slot);
        let Some(position) = after.checked_sub(1) else { return 0 };
        let (first_slot, index) = self.indexes.at(position);
        // A large entry takes effect with its last part.
        let last_slot = first_slot.0 + self.indexes.slots(first_slot) - 1;
        if last_slot == slot.0 { index } else { 0 }
    }

    /// Whether this is still the group that a copy was planned for, and it is not migrating.
    fn may_copy(&self, uid: u128) -> bool {
        self.ids.uid == uid && !self.is_vacant() && !self.frozen
    }
}

impl Storage {
    /// Starts compacting the oldest WAL segment if that is worthwhile. `retaining` lists the groups that need it.
    pub(super) fn start_compaction(
        &mut self,
        oldest: SegmentInfo,
        retaining: &[GroupIdx],
        window: RetentionWindow,
        cx: &Context,
        groups: &Groups,
    ) {
        assert!(oldest.sealed, "only sealed segments are compacted");
        if self.compaction.is_active() || cx.now_ns < self.compaction.resume_ns || cx.stopping {
            return;
        }
        // On a full disk, the repair needs the reserve first.
        if self.wal.is_disk_full() && self.repairs.is_busy() {
            return;
        }
        // Compaction passes a hole. It would leave such a value behind, or copy it again without its index.
        if self.repairs.has_values_for_holes(groups) {
            return;
        }
        let storage = &*self;
        let generation = oldest.generation;
        let is_for_trim = self.is_trim_requested(oldest.generation, groups);
        // For one group: the last slot to copy, and a test for the positions at which its log may begin.
        let bounds = |idx: &GroupIdx| {
            let group = &groups[*idx];
            let to = self.wal.log_start_without_copies(group, generation).expect("no summary is missing");
            let may_begin =
                move |start: LogPosition| start.slot < to && storage.trim_blocker(group, start, window, cx).is_none();
            (group, to, may_begin)
        };
        let mut bytes = 0;
        let mut is_cheap = true;
        for (group, to, may_begin) in retaining.iter().map(bounds) {
            bytes += uncopied_bytes(group, cut_anchor(group, may_begin, &self.wal), to, generation, &self.wal);
            if 4 * bytes > oldest.bytes_used {
                is_cheap = false;
                break;
            }
        }
        // A trim request waits for any copy that advances the start of its group's log, however little that frees.
        let mut trimmed = retaining.iter().filter(|idx| self.has_trim_request(**idx)).map(bounds);
        let is_awaited = trimmed
            .any(|(group, _, may_begin)| cut_anchor(group, may_begin, &self.wal).slot > group.retention.reclaimed_to);
        let free = if is_for_trim { 0 } else { self.space.wal_headroom(&self.wal) };
        // Windows keep a WAL just above `retain_mib`, where taking the account all the time would be in vain.
        let is_large = self.wal.writer().bytes_live() > free.min(self.space.retain_bytes() / 4 * 5);
        let is_worthwhile = is_cheap
            || is_awaited
            || self.repairs.is_purging_damage(&self.wal)
            || is_large && self.account(cx, groups).needs_compaction(free);
        if !is_worthwhile {
            for request in &mut self.trim_requests {
                request.is_exhausted = true;
            }
            return;
        }
        let plan = |idx: &GroupIdx| {
            let (group, to, may_begin) = bounds(idx);
            let cut = cut(group, may_begin, &self.wal);
            CopyPlan { idx: *idx, uid: group.ids.uid, cut, next: cut.anchor.slot, to }
        };
        let plans: VecDeque<CopyPlan> = retaining.iter().map(plan).collect();
        let planned_bytes = |plan: &CopyPlan| {
            let group = &groups[plan.idx];
            let slots = self.wal.stored_slots(group, plan.cut.position.slot, plan.to);
            let slots = slots.filter(|slot| !self.wal.has_copy_after(group, *slot, generation));
            slots
                .filter_map(|slot| self.wal.index().get(plan.uid, slot.0))
                .map(|location| u64::from(location.bytes))
                .sum::<u64>()
        };
        let bytes = || plans.iter().map(planned_bytes).sum::<u64>() + state_overhead(groups, &self.wal);
        self.compaction.grant = self.wal.grant(Purpose::Compaction, bytes);
        if self.compaction.grant.is_none() {
            self.compaction.too_large = Some(generation);
            return;
        }
        self.compaction.too_large = None;
        mark(Mark::SegmentCleaned);
        self.compaction.generation = generation;
        self.compaction.queue = plans;
    }

    /// Starts re-appending the parts of unfinished large entries that keep the oldest segment of a full disk.
    pub(super) fn move_unfinished_entries(&mut self, oldest: SegmentInfo, cx: &Context, groups: &Groups) {
        let is_paused = self.compaction.is_active() || cx.now_ns < self.compaction.resume_ns || cx.stopping;
        let can_write =
            !self.wal.memory_full() && self.wal.writer().open_generation().is_some() && !self.repairs.is_busy();
        if !self.wal.is_disk_full() || is_paused || !can_write {
            return;
        }
        let mut parts = Vec::new();
        for (idx, group) in groups.indexed().filter(|(_, group)| group.may_copy(group.ids.uid)) {
            let uid = group.ids.uid;
            for slot in group.apply.entry_boundary().0 + 1..=group.apply.slot.0 {
                if let Some(location) = self.wal.index().get(uid, slot).filter(|at| at.generation <= oldest.generation)
                {
                    parts.push((BatchItem { idx, uid, item: CopyItem::Part(Slot(slot)) }, location.record()));
                }
            }
        }
        let bytes: u64 = parts.iter().map(|(_, location)| u64::from(location.bytes)).sum();
        let is_worthwhile = || 4 * bytes <= oldest.bytes_used || self.account(cx, groups).needs_compaction(0);
        if parts.is_empty() || !is_worthwhile() {
            return;
        }
        let Some(grant) = self.wal.grant(Purpose::Compaction, || bytes) else { return };
        self.compaction.grant = Some(grant);
        let mut taken = 0;
        let batch = parts.into_iter().take(BATCH_RECORDS_MAX).take_while(|(_, location)| {
            let has_room = taken < BATCH_BYTES_MAX;
            taken += u64::from(location.bytes);
            has_room
        });
        let (items, locations) = batch.unzip();
        self.compaction.read_compaction_batch(items, locations, Vec::new(), cx, groups, &mut self.wal);
    }
}

impl Compaction {
    /// Whether the reserve of a full disk is too small to compact the oldest segment.
    pub(super) fn compaction_lacks_room(&self, wal: &Wal) -> bool {
        self.too_large == Some(wal.oldest_generation()) && wal.is_disk_full()
    }

    /// Whether compaction should advance in every turn.
    #[inline]
    pub(crate) fn is_compaction_urgent(&self, wal: &Wal) -> bool {
        self.is_active() && wal.pressure() >= Pressure::High
    }

    /// Advances compaction. Called on every tick.
    pub(crate) fn step_compaction(
        &mut self,
        is_migrating: bool,
        cx: &Context,
        groups: &mut Groups,
        wal: &mut Wal,
        scan: &mut RetentionScan,
    ) {
        if !self.is_active() {
            return;
        }
        self.finish_compaction_batch(cx, groups, wal, scan);
        let is_paused = self.batch.is_some() || cx.now_ns < self.resume_ns || is_migrating;
        if !is_paused && !wal.memory_full() && wal.writer().open_generation().is_some() {
            self.start_compaction_batch(cx, groups, wal);
        }
    }

    /// Once the batch's copies are durable, points the WAL index at them.
    fn finish_compaction_batch(&mut self, cx: &Context, groups: &mut Groups, wal: &mut Wal, scan: &mut RetentionScan) {
        let Some(CompactionBatch { frame: Some(frame), since_ns, .. }) = self.batch else { return };
        // Retention trusts the index, the bases and `copied`. Changing them earlier would let it reclaim the originals
        // while a crash can still lose the copies.
        if !wal.is_durable(frame) {
            return;
        }
        let batch = self.batch.take().expect("a batch is in flight");
        for copy in std::mem::take(&mut self.pending_locations) {
            let LandedRecord { idx, record, location, sequence, .. } = copy;
            let group = &mut groups[idx];
            match record {
                TrackedRecord::Copy { slot, ballot } => {
                    let RecordPlace { generation, offset, bytes } = location;
                    let location = SlotLocation { generation, offset, bytes, ballot: ballot.pack() };
                    wal.index_mut().insert(group.ids.uid, slot.0, location);
                }
                TrackedRecord::Base { slot, next_index, written } => {
                    group.retention.bases.insert(Anchor { slot, next_index, written, location, sequence });
                }
                TrackedRecord::State { .. }
                | TrackedRecord::Start { .. }
                | TrackedRecord::Replacement { .. }
                | TrackedRecord::Page { .. } => {
                    unreachable!("these are no copies")
                }
            }
        }
        for CompletedSlots { idx, uid, copied } in batch.completed {
            let group = &mut groups[idx];
            if group.may_copy(uid) {
                group.retention.copied.extend(copied);
                group.retention.old_copy.set(None);
            }
        }
        let pause_ns =
            if wal.pressure() >= Pressure::High { 0 } else { (3 * (cx.now_ns - since_ns)).min(PAUSE_NS_MAX) };
        self.resume_ns = self.resume_ns.max(cx.now_ns + pause_ns);
        if self.queue.is_empty() {
            scan.schedule();
        }
    }

    fn start_compaction_batch(&mut self, cx: &Context, groups: &Groups, wal: &mut Wal) {
        assert!(self.batch.is_none(), "one compaction batch at a time");
        let generation = self.generation;
        let mut items = Vec::new();
        let mut locations = Vec::new();
        let mut completed = Vec::new();
        let mut bytes = 0;
        while let Some(mut plan) = self.queue.pop_front() {
            let CopyPlan { idx, uid, cut, to, .. } = plan;
            let group = &groups[idx];
            if !group.may_copy(uid) || group.retention.reclaimed_to > cut.anchor.slot {
                // The group was trimmed further or removed. The next retention scan reconsiders it.
                continue;
            }
            while plan.next <= to && bytes < BATCH_BYTES_MAX && items.len() < BATCH_RECORDS_MAX {
                let slot = plan.next;
                plan.next = slot.next();
                let mut push = |item, location: Option<RecordPlace>| {
                    bytes += location.map_or(0, |location| u64::from(location.bytes));
                    locations.extend(location);
                    items.push(BatchItem { idx, uid, item });
                };
                let anchor = group.anchor_at(slot);
                let location = wal.index().get(uid, slot.0).map(|location| location.record());
                if slot == cut.anchor.slot {
                    let item = CopyItem::Anchor { position: cut.anchor, is_read: anchor.is_some() };
                    push(item, anchor.map(|anchor| anchor.location));
                } else if location.is_none() && group.retention.holes.contains(slot) {
                    let stop = if slot < cut.position.slot { cut.position.slot } else { to.next() };
                    plan.next = wal.next_stored(group, slot).min(stop);
                    if slot <= cut.position.slot {
                        push(CopyItem::Absent, None);
                    }
                } else if location.is_none() {
                    // Nothing would record the loss, so the segment stays until the slot is repaired, or is a hole.
                    let reason = format!("slot {slot} is damaged, or missing from the WAL index");
                    return self.fail_compaction(idx, &reason, cx, groups);
                } else if slot == cut.position.slot && group.retention.holes.contains(slot) {
                    // This slot stands in for all entries of its hole, so the cut is not the state that a replay gives.
                    push(CopyItem::Absent, None);
                } else if slot <= cut.position.slot {
                    push(CopyItem::Dead(slot), location);
                } else if !wal.has_copy_after(group, slot, generation) {
                    push(CopyItem::Value { slot, first_index: group.index_at(slot) }, location);
                }
                if slot == cut.position.slot {
                    push(CopyItem::Base(cut.position), None);
                } else if let Some(anchor) = anchor
                    && anchor.location.generation <= generation
                    && (cut.position.slot..to).contains(&slot)
                {
                    // Intermediate states bound the replay for a later cut.
                    push(CopyItem::Anchor { position: anchor.position(), is_read: true }, Some(anchor.location));
                    push(CopyItem::Base(anchor.position()), None);
                }
            }
            // Partial progress counts, so that a retry after damage takes no further space.
            let copied = Copied { from: cut.position.slot, to: plan.next.prev() };
            if copied.from < copied.to {
                completed.push(CompletedSlots { idx, uid, copied });
            }
            if plan.next <= to {
                self.queue.push_front(plan);
                break;
            }
            if bytes >= BATCH_BYTES_MAX || items.len() >= BATCH_RECORDS_MAX {
                break;
            }
        }
        if items.is_empty() && completed.is_empty() {
            return;
        }
        self.read_compaction_batch(items, locations, completed, cx, groups, wal);
    }

    fn read_compaction_batch(
        &mut self,
        items: Vec<BatchItem>,
        mut locations: Vec<RecordPlace>,
        completed: Vec<CompletedSlots>,
        cx: &Context,
        groups: &Groups,
        wal: &mut Wal,
    ) {
        let mut records = Vec::with_capacity(locations.len());
        // Only the records that are not in memory are read from the disk.
        locations.retain(|location| {
            let in_memory = wal.record_in_memory(location).map(<[u8]>::to_vec);
            let needs_read = in_memory.is_none();
            records.push(in_memory);
            needs_read
        });
        self.batch = Some(CompactionBatch { items, records, completed, since_ns: cx.now_ns, frame: None });
        if locations.is_empty() {
            self.on_compaction_read(Vec::new(), cx, groups, wal);
        } else {
            wal.read_disk(locations, ReadPurpose::Compaction);
        }
    }

    fn fail_compaction(&mut self, idx: GroupIdx, reason: &str, cx: &Context, groups: &Groups) {
        let group = groups[idx].ids.id;
        tracing::error!(group, reason, "compaction failed: the WAL keeps growing until a retry succeeds");
        self.queue.clear();
        self.batch = None;
        self.resume_ns = cx.now_ns + RETRY_NS;
    }

    /// Appends the copies once their records have been read.
    pub(super) fn on_compaction_read(
        &mut self,
        result: Vec<Result<Vec<u8>, DiskError>>,
        cx: &Context,
        groups: &Groups,
        wal: &mut Wal,
    ) {
        let Some(CompactionBatch { items, records, .. }) = &mut self.batch else { return };
        let items = std::mem::take(items);
        let mut read = result.into_iter();
        // The results of the read fill the places of the records that were not in memory, in order.
        let mut records = std::mem::take(records).into_iter().filter_map(|kept| kept.map(Ok).or_else(|| read.next()));
        let mut frame = 0;
        for BatchItem { idx, uid, item } in items {
            let is_read =
                !matches!(item, CopyItem::Base(_) | CopyItem::Absent | CopyItem::Anchor { is_read: false, .. });
            let record = if is_read { records.next() } else { None };
            if !groups[idx].may_copy(uid) {
                // The plan cannot continue after a skipped step, even if the migration is called off.
                self.queue.retain(|plan| plan.idx != idx);
                if let Some(batch) = &mut self.batch {
                    batch.completed.retain(|completed| completed.idx != idx);
                }
                continue;
            }
            // A summary may cover the entry by now. Recovery would ignore a part that follows that summary.
            if matches!(item, CopyItem::Part(slot) if slot <= groups[idx].apply.entry_boundary()) {
                continue;
            }
            let copied = match record.transpose() {
                Ok(record) => self.run_copy_item(idx, uid, item, record.as_deref(), wal),
                Err(error) => Err(error.to_string()),
            };
            match copied {
                Ok(Some(id)) => frame = id,
                Ok(None) => {}
                Err(reason) => {
                    self.fail_compaction(idx, &reason, cx, groups);
                    // The index must learn of the copies so far: their originals may be damaged before a retry.
                    let since_ns = cx.now_ns;
                    self.batch = Some(CompactionBatch { since_ns, frame: Some(frame), ..CompactionBatch::default() });
                    return;
                }
            }
        }
        if let Some(batch) = &mut self.batch {
            assert!(batch.frame.is_none(), "a batch is read once");
            batch.frame = Some(frame);
        }
    }

    /// Performs one step. Returns the id of the WAL frame, if the step appends a record.
    fn run_copy_item(
        &mut self,
        idx: GroupIdx,
        uid: u128,
        item: CopyItem,
        record: Option<&[u8]>,
        wal: &mut Wal,
    ) -> Result<Option<u64>, String> {
        let value_record = |slot: Slot| match record.and_then(split_value_record) {
            Some((header, body)) if header.uid == uid && record_slot(&header) == slot => Ok((header, body)),
            _ => Err(format!("the record of slot {slot} does not match the WAL index")),
        };
        let (header, body, tracked) = match item {
            CopyItem::Anchor { position, is_read: false } => {
                // Without a record, only the state before the first slot is known.
                self.state = if position.slot == Slot::ZERO { Some(Box::default()) } else { None };
                return Ok(None);
            }
            CopyItem::Anchor { position, .. } => {
                let found = record.and_then(split_record).filter(|(header, _)| header.uid == uid);
                let found = found
                    .and_then(|(header, body)| base_of(&header, body))
                    .filter(|(state, _)| state.slot == position.slot);
                let (state, known) = found.ok_or("the state record at the start of the group's log is invalid")?;
                self.state = if known { Some(Box::new(state)) } else { None };
                return Ok(None);
            }
            CopyItem::Absent => {
                self.state = None;
                return Ok(None);
            }
            CopyItem::Dead(slot) => {
                let (header, body) = value_record(slot)?;
                let value = value_with(&header, body, PayloadLocation::Stub).map_err(|error| error.to_string())?;
                if let Some(state) = &mut self.state {
                    mark(Mark::BaseDerived);
                    state.apply(slot, &value);
                }
                return Ok(None);
            }
            CopyItem::Base(LogPosition { slot, next_index, written }) => {
                let (state, known) = match self.state.take() {
                    Some(state) => (*state, true),
                    None => (ApplyState::unknown(slot, next_index), false),
                };
                debug_assert!(state.slot == slot && (state.next_index == next_index || slot == Slot::ZERO));
                let (header, body) = base_record(uid, &state, known);
                (header, body, TrackedRecord::Base { slot, next_index, written })
            }
            CopyItem::Value { slot, first_index } => {
                let (header, body) = value_record(slot)?;
                let ballot = Ballot::unpack(packed_ballot(&header));
                (kept_header(&header, first_index), body.to_vec(), TrackedRecord::Copy { slot, ballot })
            }
            CopyItem::Part(slot) => {
                let (header, body) = value_record(slot)?;
                (relearned_header(&header), body.to_vec(), TrackedRecord::Copy { slot, ballot: Ballot::default() })
            }
        };
        let grant = self.grant.as_ref().expect("no copy is planned without a grant");
        Ok(Some(wal.append_tracked(grant, idx, tracked, &header, &body)))
    }
}

/// An upper bound on the space that a group's slots after `start` up to `to` take, without those copied before.
fn uncopied_bytes(group: &Group, start: LogPosition, to: Slot, generation: u64, wal: &Wal) -> u64 {
    let has_copies = wal.has_copy_after(group, start.slot.next(), generation);
    let from = if has_copies { group.retention.copied.to } else { start.slot };
    let written_at = |slot: Slot| {
        group.retention.anchors.last_that(|anchor| anchor.slot <= slot).map_or(start.written, |anchor| anchor.written)
    };
    wal.copy_bytes(group, from, to).max(written_at(to).saturating_sub(written_at(from)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::started_with;

    #[test]
    fn compaction_pauses_three_times_as_long_as_a_batch_took_up_to_a_limit() {
        let pause_after = |took_ns: u64| {
            let mut shard = started_with(1);
            let batch = CompactionBatch { since_ns: shard.cx.now_ns, frame: Some(0), ..CompactionBatch::default() };
            shard.storage.compaction.batch = Some(batch);
            shard.cx.now_ns += took_ns;
            shard.storage.compaction.step_compaction(
                false,
                &shard.cx,
                &mut shard.groups,
                &mut shard.storage.wal,
                &mut shard.storage.scan,
            );
            assert!(!shard.storage.compaction.is_active());
            shard.storage.compaction.resume_ns - shard.cx.now_ns
        };
        assert_eq!(pause_after(2_000_000), 6_000_000);
        assert_eq!(pause_after(3_600_000_000_000), PAUSE_NS_MAX);
    }
}

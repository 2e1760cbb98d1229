//! Segment compaction: copies the oldest segment's live records to the tail of the WAL, so that it can be reclaimed.
//!
//! Groups share segments, which are reclaimed whole, oldest first. Without compaction, an idle group or reader would
//! either pin everything its neighbors write or lose its entries. Compaction copies a group's chosen values, preceded
//! by a *base*: the apply state before the first of them. Recovery orders the copies before the rest of the log
//! ([`crate::state::compacted`]).
//!
//! Invariants:
//! - The index points to a copy only once it is durable, and the segment is reclaimed only after that, so a crash
//!   always leaves one complete copy.
//! - At most one batch of copies is in flight.
//! - Unless space is short, compaction runs only where little is live, and uses at most a quarter of a healthy disk's
//!   time.

use std::collections::VecDeque;

use synod_core::{Ballot, Slot};
use synod_wal::frame::RecordSpan;
use synod_wal::index::SlotLocation;
use synod_wal::ops::{DiskError, RecordPlace};
use synod_wal::recover::SegmentInfo;

use super::Storage;
use super::frames::TrackedRecord;
use super::records::{split_record, split_value_record};
use super::retention::RetentionWindow;
use crate::codec::persist::{base_of, base_record, kept_header};
use crate::marks::{Mark, mark};
use crate::planted::{Bug, is};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::request::ReadPurpose;
use crate::state::anchors::Anchor;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

/// The byte limit of a compaction batch. A batch has at least one record.
const BATCH_BYTES_MAX: u64 = 128 << 10;
/// The record limit of a compaction batch.
const BATCH_RECORDS_MAX: usize = 1024;
/// Bounds write amplification: the WAL must write this many bytes, including the copy, per byte copied. Otherwise
/// groups that retain all entries would be copied endlessly without freeing anything.
const COPY_COST: i64 = 3;
/// The longest pause between batches. A batch can appear to take hours if the host was suspended or the disk stalled,
/// and the WAL would fill during a proportional pause.
const PAUSE_NS_MAX: u64 = 1_000_000_000;
/// The retry delay after a failed copy.
const RETRY_NS: u64 = 5_000_000_000;
/// For this long after a restart, a full disk is no reason to compact. A crash wastes the copies of an unfinished
/// segment, so a crash loop would use up the space that a start needs.
const AFTER_RESTART_NS: u64 = 30_000_000_000;

/// The copy plan for one group with live records in the oldest WAL segment.
#[derive(Clone, Copy, Debug)]
struct CopyPlan {
    idx: GroupIdx,
    uid: u128,
    /// The slot after which the group's log will begin, with the next index and the bytes written at that slot.
    base: (Slot, u64, u64),
    /// The next slot to copy, and the last one.
    next: Slot,
    to: Slot,
    /// The base record (the apply state before the first copy) is already in a compaction batch.
    begun: bool,
    bytes: u64,
}

/// A record that compaction copies.
#[derive(Clone, Copy, Debug)]
enum CopyItem {
    /// The group's apply state at the new start of its log. `is_read` is false if the WAL has no record of that state.
    Base { idx: GroupIdx, uid: u128, base: (Slot, u64, u64), is_read: bool },
    /// A chosen value, and the index of the first entry that took effect with it, or 0.
    Value { idx: GroupIdx, uid: u128, slot: Slot, first_index: u64 },
}

/// The compaction batch in flight.
#[derive(Debug, Default)]
struct CompactionBatch {
    items: Vec<CopyItem>,
    /// The records of the items; `None` for each that is being read.
    records: Vec<Option<Vec<u8>>>,
    /// Groups whose copy this batch completes, each with its last copied slot.
    completed: Vec<(GroupIdx, u128, Slot)>,
    since_ns: u64,
    /// The last WAL frame with a copy; `None` while the records are being read.
    frame: Option<u64>,
}

/// The state of compaction.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    generation: u64,
    queue: VecDeque<CopyPlan>,
    batch: Option<CompactionBatch>,
    /// The WAL locations of copies that may not be durable yet.
    pending_locations: Vec<(GroupIdx, TrackedRecord, RecordPlace, u64)>,
    resume_ns: u64,
    /// Bytes written to the WAL, minus [`COPY_COST`] times the bytes copied: see [`Storage::is_worth_copying`].
    credit: i64,
}

impl Compaction {
    pub(super) fn is_active(&self) -> bool {
        self.batch.is_some() || !self.queue.is_empty()
    }

    /// Whether compaction is idle and its pause ended after `before_ns`.
    pub(super) fn resumed_since(&self, before_ns: u64, now_ns: u64) -> bool {
        !self.is_active() && (before_ns + 1..=now_ns).contains(&self.resume_ns)
    }

    /// Adds a filled segment to the compaction budget, capped at the WAL's `live` bytes.
    pub(super) fn on_segment_filled(&mut self, bytes: u64, live: u64) {
        self.credit = (self.credit + bytes as i64).min(live as i64);
    }

    /// Allows a retry at once.
    pub(super) fn end_pause(&mut self) {
        self.resume_ns = 0;
    }

    /// Drops the pending copies of a removed group.
    pub(super) fn remove_group(&mut self, idx: GroupIdx) {
        self.queue.retain(|plan| plan.idx != idx);
        self.pending_locations.retain(|(group, ..)| *group != idx);
    }
}

impl Group {
    /// The index of the first entry that took effect with the Paxos value in a slot; 0 when none did.
    pub(super) fn index_at(&self, slot: Slot) -> u64 {
        let after = self.indexes.partition_point(|(first, _)| *first <= slot);
        let found = after.checked_sub(1).map(|position| self.indexes[position]);
        found.filter(|(first, _)| first.0 + self.indexes.slots(*first) - 1 == slot.0).map_or(0, |(_, index)| index)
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
        let total = self.writer.bytes_live();
        let is_full = match self.writer.out_of_space() {
            Some(_) if self.wal_end.recovered_end == 0 || is(Bug::FullDisksCompactAtStart) => true,
            Some(_) => cx.now_ns >= cx.counters.started_ns + AFTER_RESTART_NS,
            None => total >= self.writer.bytes_max() / 8 * 7,
        };
        let needs_space = is_full || self.is_shrinking() || self.is_trim_requested(oldest.generation, groups);
        let (mut plans, mut bytes, mut live, mut is_cheap) = (VecDeque::new(), 0, 0, true);
        for idx in retaining {
            let Some(plan) = self.plan_copy(*idx, oldest.generation, window, cx, groups) else { return };
            (bytes, live) = (bytes + plan.bytes, live + groups[*idx].live_bytes(|_| false));
            plans.push_back(plan);
            // Live bytes are copied once per full turnover of the WAL.
            is_cheap = 4 * bytes <= oldest.bytes_used || 4 * live <= total && 0 <= self.compaction.credit;
            if !is_cheap && !needs_space && !self.is_purging_damage() && self.trim_requests.is_empty() {
                return;
            }
        }
        let fits = self.writer.out_of_space().is_none() || bytes + bytes / 8 <= self.writer.room_bytes();
        // A trim request waits for any copy that advances the start of its group's log, however little that frees.
        let is_awaited = plans
            .iter()
            .any(|plan| plan.base.0 > groups[plan.idx].retention.reclaimed_to && self.has_trim_request(plan.idx));
        if fits
            && (is_cheap
                || is_awaited
                || self.is_purging_damage()
                || needs_space && self.compaction_frees(window, cx, groups))
        {
            mark(Mark::SegmentCleaned);
            (self.compaction.generation, self.compaction.queue) = (oldest.generation, plans);
        }
    }

    /// Plans the copies that free a group from the oldest segment; `None` until a newer one has its summary durably.
    fn plan_copy(
        &self,
        idx: GroupIdx,
        generation: u64,
        window: RetentionWindow,
        cx: &Context,
        groups: &Groups,
    ) -> Option<CopyPlan> {
        let group = &groups[idx];
        let (uid, durable) = (group.ids.uid, self.writer.durable_through());
        let to = self.log_start_without_copies(group, generation)?;
        let may_begin = |anchor: &Anchor| {
            (group.retention.reclaimed_to..to).contains(&anchor.slot)
                && anchor.sequence <= durable
                && (anchor.slot == group.retention.reclaimed_to
                    || self.trim_blocker(group, anchor, window, cx).is_none())
        };
        let base = match group.last_anchors(may_begin).max_by_key(|anchor| anchor.slot) {
            Some(anchor) => (anchor.slot, anchor.next_index, anchor.written),
            // The group has no summary at the start of its log.
            None => (group.retention.reclaimed_to, group.first_index(), group.log_start().1),
        };
        assert!((group.retention.reclaimed_to..=to).contains(&base.0), "copies start within the retained log");
        let next = base.0.next();
        let has_copies = self.is_stored_after(group, next, generation);
        let from = if has_copies { group.retention.copied_to.max(base.0) } else { base.0 };
        let written_at = |slot: Slot| {
            group.retention.anchors.last_that(|anchor| anchor.slot <= slot).map_or(base.2, |anchor| anchor.written)
        };
        let bytes = group.copy_bytes((from, written_at(from)), (to, written_at(to)));
        Some(CopyPlan { idx, uid, base, next, to, begun: false, bytes })
    }

    /// Advances compaction. Called on every tick.
    pub(crate) fn step_compaction(&mut self, is_migrating: bool, cx: &Context, groups: &mut Groups) {
        if !self.compaction.is_active() {
            return;
        }
        self.finish_compaction_batch(cx, groups);
        let is_paused = self.compaction.batch.is_some() || cx.now_ns < self.compaction.resume_ns || is_migrating;
        if !is_paused && !self.memory_full() && self.writer.open_generation().is_some() {
            self.start_compaction_batch(cx, groups);
        }
    }

    /// Once the batch's copies are durable, points the WAL index at them.
    fn finish_compaction_batch(&mut self, cx: &Context, groups: &mut Groups) {
        let Some(CompactionBatch { frame: Some(frame), since_ns, .. }) = self.compaction.batch else { return };
        if !self.is_durable(frame) {
            return;
        }
        let batch = self.compaction.batch.take().expect("a batch is in flight");
        for (idx, tracked, location, sequence) in std::mem::take(&mut self.compaction.pending_locations) {
            let group = &mut groups[idx];
            match tracked {
                TrackedRecord::Copy { slot, ballot } => {
                    let RecordPlace { generation, offset, bytes } = location;
                    let location = SlotLocation { generation, offset, bytes, ballot: ballot.pack() };
                    self.index.insert(group.ids.uid, slot.0, location);
                }
                TrackedRecord::Base { slot, next_index, written } => {
                    group.retention.bases.insert(Anchor { slot, next_index, written, location, sequence });
                }
                TrackedRecord::State { .. } | TrackedRecord::Replacement { .. } => unreachable!("these are no copies"),
            }
        }
        for (idx, uid, to) in batch.completed {
            let group = &mut groups[idx];
            if group.may_copy(uid) {
                group.retention.copied_to = to.max(group.retention.copied_to);
                group.retention.old_copy.set(None);
            }
        }
        let is_full = self.writer.bytes_over_limit() || self.writer.out_of_space().is_some();
        let pause_ns = if is_full { 0 } else { (3 * (cx.now_ns - since_ns)).min(PAUSE_NS_MAX) };
        self.compaction.resume_ns = cx.now_ns + pause_ns;
        if self.compaction.queue.is_empty() {
            self.schedule_retention_scan();
        }
    }

    fn start_compaction_batch(&mut self, cx: &Context, groups: &Groups) {
        assert!(self.compaction.batch.is_none(), "one compaction batch at a time");
        let generation = self.compaction.generation;
        let (mut items, mut locations, mut completed, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        while let Some(mut plan) = self.compaction.queue.pop_front() {
            let CopyPlan { idx, uid, base, to, .. } = plan;
            let group = &groups[idx];
            if !group.may_copy(uid) || group.retention.reclaimed_to > base.0 {
                // The group was trimmed further or removed. The next retention scan reconsiders it.
                continue;
            }
            if !plan.begun {
                plan.begun = true;
                let anchor = group.anchor_at(base.0);
                bytes += anchor.map_or(0, |anchor| u64::from(anchor.location.bytes));
                locations.extend(anchor.map(|anchor| anchor.location));
                items.push(CopyItem::Base { idx, uid, base, is_read: anchor.is_some() });
            }
            while plan.next <= to && bytes < BATCH_BYTES_MAX && items.len() < BATCH_RECORDS_MAX {
                let slot = plan.next;
                plan.next = slot.next();
                let Some(location) = self.index.get(uid, slot.0) else {
                    let reason = format!("slot {slot} is damaged, or missing from the WAL index");
                    return self.fail_compaction(idx, &reason, cx, groups);
                };
                if slot > group.retention.copied_to || location.generation <= generation {
                    bytes += u64::from(location.bytes);
                    locations.push(location.record());
                    items.push(CopyItem::Value { idx, uid, slot, first_index: group.index_at(slot) });
                }
                // Copy intermediate states too, so that a prefix of the copies can be trimmed later.
                let anchor =
                    group.anchor_at(slot).filter(|anchor| slot < to && anchor.location.generation <= generation);
                if let Some(Anchor { location, next_index, written, .. }) = anchor.copied() {
                    bytes += u64::from(location.bytes);
                    locations.push(location);
                    items.push(CopyItem::Base { idx, uid, base: (slot, next_index, written), is_read: true });
                }
            }
            if plan.next <= to {
                self.compaction.queue.push_front(plan);
                break;
            }
            completed.push((idx, uid, to));
            if bytes >= BATCH_BYTES_MAX || items.len() >= BATCH_RECORDS_MAX {
                break;
            }
        }
        if items.is_empty() {
            return;
        }
        debug_assert_eq!(
            locations.len(),
            items.iter().filter(|item| !matches!(item, CopyItem::Base { is_read: false, .. })).count()
        );
        self.compaction.credit -= COPY_COST * bytes as i64;
        let mut records = Vec::with_capacity(locations.len());
        locations.retain(|location| {
            records.push(self.scattered.get(location).map(<[u8]>::to_vec));
            records.last().is_some_and(Option::is_none)
        });
        self.compaction.batch = Some(CompactionBatch { items, records, completed, since_ns: cx.now_ns, frame: None });
        if locations.is_empty() {
            self.on_compaction_read(Vec::new(), cx, groups);
        } else {
            self.read_disk(locations, ReadPurpose::Compaction);
        }
    }

    fn fail_compaction(&mut self, idx: GroupIdx, reason: &str, cx: &Context, groups: &Groups) {
        let group = groups[idx].ids.id;
        tracing::error!(group, reason, "compaction failed: the WAL keeps growing until a retry succeeds");
        self.compaction.queue.clear();
        self.compaction.batch = None;
        self.compaction.resume_ns = cx.now_ns + RETRY_NS;
    }

    /// Appends the copies once their records have been read.
    pub(super) fn on_compaction_read(
        &mut self,
        result: Vec<Result<Vec<u8>, DiskError>>,
        cx: &Context,
        groups: &Groups,
    ) {
        let Some(CompactionBatch { items, records, .. }) = &mut self.compaction.batch else { return };
        let (items, mut read) = (std::mem::take(items), result.into_iter());
        let mut records = std::mem::take(records).into_iter().filter_map(|kept| kept.map(Ok).or_else(|| read.next()));
        let mut frame = 0;
        for item in items {
            let (CopyItem::Base { idx, uid, .. } | CopyItem::Value { idx, uid, .. }) = item;
            let is_read = !matches!(item, CopyItem::Base { is_read: false, .. });
            let record = if is_read { records.next() } else { None };
            if !groups[idx].may_copy(uid) {
                continue;
            }
            let copied = match record.transpose() {
                Ok(record) => self.append_copy(item, record.as_deref()),
                Err(error) => Err(error.to_string()),
            };
            match copied {
                Ok(id) => frame = id,
                Err(reason) => return self.fail_compaction(idx, &reason, cx, groups),
            }
        }
        if let Some(batch) = &mut self.compaction.batch {
            assert!(batch.frame.is_none(), "a batch is read once");
            batch.frame = Some(frame);
        }
    }

    /// Appends the copy of one record, and returns the id of its WAL frame.
    fn append_copy(&mut self, item: CopyItem, record: Option<&[u8]>) -> Result<u64, String> {
        let (idx, header, body, tracked) = match item {
            CopyItem::Base { idx, uid, base: (slot, next_index, written), .. } => {
                let read = record.map(|record| {
                    let (header, body) = split_record(record).filter(|(header, _)| header.uid == uid)?;
                    base_of(&header, body).filter(|(state, _)| state.slot == slot)
                });
                let (state, known) = match read {
                    Some(found) => found.ok_or("the state record at the start of the group's log is invalid")?,
                    None => (ApplyState::unknown(slot, next_index), slot == Slot::ZERO),
                };
                let (header, body) = base_record(uid, &state, known);
                (idx, header, body, TrackedRecord::Base { slot, next_index, written })
            }
            CopyItem::Value { idx, uid, slot, first_index } => {
                let found = record.and_then(split_value_record);
                let (header, body) = found
                    .filter(|(header, _)| (header.uid, header.numbers[0]) == (uid, slot.0))
                    .ok_or_else(|| format!("the record of slot {slot} does not match the WAL index"))?;
                let ballot = Ballot::unpack(header.numbers[1]);
                (idx, kept_header(&header, first_index), body.to_vec(), TrackedRecord::Copy { slot, ballot })
            }
        };
        let (open, span) = self.frames.push(&header, &[&body]);
        open.tracked.push((idx, tracked, span));
        Ok(open.id)
    }

    /// Records the location of a tracked record, once its frame's location is known. The values that precede the
    /// record must be counted in [`GroupRecords`](super::records::GroupRecords) already.
    pub(super) fn record_location(
        &mut self,
        &(idx, tracked, span): &(GroupIdx, TrackedRecord, RecordSpan),
        (generation, offset): (u64, u64),
        sequence: u64,
        groups: &mut Groups,
    ) {
        let location = RecordPlace { generation, offset: offset + u64::from(span.start), bytes: span.end - span.start };
        match tracked {
            TrackedRecord::State { slot, next_index } => {
                let Group { records, retention, .. } = &mut groups[idx];
                retention.anchors.insert(Anchor { slot, next_index, written: records.written, location, sequence });
                self.retention.last_scan.last_summary_frame = sequence;
            }
            TrackedRecord::Replacement { slot } => self.repairs.on_submitted(idx, slot, location, sequence),
            TrackedRecord::Base { .. } | TrackedRecord::Copy { .. } => {
                self.compaction.pending_locations.push((idx, tracked, location, sequence));
            }
        }
    }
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
            shard.storage.step_compaction(false, &shard.cx, &mut shard.groups);
            assert!(!shard.storage.compaction.is_active());
            shard.storage.compaction.resume_ns - shard.cx.now_ns
        };
        assert_eq!(pause_after(2_000_000), 6_000_000);
        assert_eq!(pause_after(3_600_000_000_000), PAUSE_NS_MAX);
    }
}

//! Copies what still counts in the oldest segment to the log's end, so that the segment can go.
//!
//! Groups share segments, and these go whole, oldest first. Without copies an idle group would either hold on to everything its
//! neighbours write or lose its own entries, and so would a group whose reader is idle. What is copied are a group's chosen
//! values and, before them, the state left by the values that are no longer kept. A start puts the copies before the rest of
//! the log (`crate::state::kept`).
//!
//! Invariants: the index points to a copy only once it is durable, and the segment goes only then, so a crash at any time
//! leaves one whole copy. While there is room, copies are made only where little of what they free still counts, and a disk that
//! works is left to others for at least three quarters of the time.

use std::collections::VecDeque;

use synod_core::{Ballot, Slot};
use synod_wal::index::Place as IndexPlace;
use synod_wal::ops::{DiskError, RecordPlace};
use synod_wal::recover::SegmentInfo;

use super::frames::Tracked;
use super::group::{Group, GroupKind};
use super::reads::Purpose;
use super::trim::Window;
use super::{Shard, read_back, record_of};
use crate::codec::persist::{base_of, base_record, kept_header};
use crate::marks::{Mark, mark};
use crate::state::anchors::Anchor;
use crate::state::apply::ApplyState;

/// Bytes of records that are copied at a time, though always at least one record.
const LOT_BYTES: u64 = 128 << 10;
/// Records that are copied at a time.
const LOT_RECORDS: usize = 1024;
/// How many bytes the log must have written for each byte that is copied, the copy included. Otherwise groups that all keep
/// their entries would be copied round and round in a log in which nothing is freed.
const COST: i64 = 3;
/// The longest pause after a lot. One that seems to have taken hours was cut in two by a machine that slept or a disk that
/// hung, and the log would fill during a pause to match.
const PAUSE_NS_MAX: u64 = 1_000_000_000;
/// How long to wait before the next try after a copy failed.
const AGAIN_NS: u64 = 5_000_000_000;

/// A group that still needs part of the segment.
#[derive(Clone, Copy, Debug)]
struct Copying {
    at: u32,
    uid: u128,
    /// The slot after which its log is to begin, the next index at that point, and the bytes written up to there.
    base: (Slot, u64, u64),
    /// The next slot to copy, and the last one.
    next: Slot,
    to: Slot,
    /// Its base is already being copied.
    begun: bool,
    bytes: u64,
}

/// A record to copy.
#[derive(Clone, Copy, Debug)]
enum Item {
    /// The group's state at its new beginning. It is read from the log, unless nothing came before or the log no longer has it.
    Base { at: u32, uid: u128, base: (Slot, u64, u64), is_read: bool },
    /// A chosen value, and the index of the first entry that took effect with it, or 0.
    Value { at: u32, uid: u128, slot: Slot, first_index: u64 },
}

/// The records that are being copied.
#[derive(Debug)]
struct Lot {
    items: Vec<Item>,
    /// Groups whose copy is complete with this lot, and up to which slot.
    ended: Vec<(u32, u128, Slot)>,
    since_ns: u64,
    /// The last frame with a copy; `None` while the records are being read.
    frame: Option<u64>,
}

/// What is being copied.
#[derive(Debug, Default)]
pub(super) struct Cleaning {
    generation: u64,
    queue: VecDeque<Copying>,
    lot: Option<Lot>,
    /// The places of copies that may not be durable yet.
    placed: Vec<(u32, Tracked, RecordPlace, u64)>,
    again_ns: u64,
    /// What the log has written, minus [`COST`] times what was copied: see [`Shard::is_worth_copying`].
    credit: i64,
}

impl Cleaning {
    pub(super) fn is_any(&self) -> bool {
        self.lot.is_some() || !self.queue.is_empty()
    }

    /// Whether copying may begin now but could not yet at `before_ns`.
    pub(super) fn has_rested(&self, before_ns: u64, now_ns: u64) -> bool {
        !self.is_any() && (before_ns + 1..=now_ns).contains(&self.again_ns)
    }

    /// The log has filled a segment, and has `live` bytes.
    pub(super) fn segment_filled(&mut self, bytes: u64, live: u64) {
        self.credit = (self.credit + bytes as i64).min(live as i64);
    }

    /// A group no longer exists.
    pub(super) fn forget(&mut self, at: u32) {
        self.queue.retain(|of| of.at != at);
        self.placed.retain(|(of, ..)| *of != at);
    }
}

impl Group {
    /// The index of the first entry that took effect with the value in a slot; 0 when none did.
    fn index_at(&self, slot: Slot) -> u64 {
        let at = self.indexes.partition_point(|(first, _)| *first <= slot);
        let found = at.checked_sub(1).map(|at| self.indexes[at]);
        found.filter(|(first, _)| first.0 + self.indexes.slots(*first) - 1 == slot.0).map_or(0, |(_, index)| index)
    }
}

impl Shard {
    fn is_copied(&self, at: u32, uid: u128) -> bool {
        let group = &self.groups[at as usize];
        group.names.uid == uid && group.kind != GroupKind::Gone && !group.still
    }

    /// Begins to copy what must stay of the oldest segment, if that is worth it. `stay`: the groups that keep the segment.
    pub(super) fn begin_cleaning(&mut self, oldest: SegmentInfo, stay: &[u32], window: Window) {
        if self.cleaning.is_any() || self.now_ns < self.cleaning.again_ns || self.moves.is_any() || self.stopping {
            return;
        }
        let plan: VecDeque<Copying> =
            stay.iter().filter_map(|at| self.plan_copy(*at, oldest.generation, window)).collect();
        if plan.len() == stay.len() && self.is_worth_copying(oldest, &plan, window) {
            mark(Mark::SegmentCleaned);
            (self.cleaning.generation, self.cleaning.queue) = (oldest.generation, plan);
        }
    }

    fn plan_copy(&self, at: u32, generation: u64, window: Window) -> Option<Copying> {
        let group = &self.groups[at as usize];
        let (uid, durable) = (group.names.uid, self.writer.durable_through());
        let to = self.begin_uncopied(group, generation)?;
        let may_begin = |of: &Anchor| {
            (group.gone..to).contains(&of.slot)
                && of.sequence <= durable
                && (of.slot == group.gone || self.needs(at as usize, of, window).is_none())
        };
        let base = match group.last_states(may_begin).max_by_key(|of| of.slot) {
            Some(of) => (of.slot, of.next_index, of.written),
            // The group has no summary of its beginning.
            None => (group.gone, group.first_index(), group.beginning().1),
        };
        let next = base.0.next();
        let has_copies = self.index.get(uid, next.0).is_some_and(|place| place.generation > generation);
        let from = if has_copies { group.kept_to.max(base.0) } else { base.0 };
        let written_at = |slot: Slot| group.anchors.last_that(|of| of.slot <= slot).map_or(base.2, |of| of.written);
        let bytes = group.copy_bytes((from, written_at(from)), (to, written_at(to)));
        Some(Copying { at, uid, base, next, to, begun: false, bytes })
    }

    /// Whether freeing the oldest segment is worth these copies.
    fn is_worth_copying(&self, oldest: SegmentInfo, plan: &VecDeque<Copying>, window: Window) -> bool {
        let bytes: u64 = plan.iter().map(|of| of.bytes).sum();
        let total = self.writer.bytes_live();
        // All of this is copied once in the time that it takes to replace the whole log.
        let stays: u64 = plan.iter().map(|of| self.groups[of.at as usize].live_bytes(|_| false)).sum();
        let is_replaced = 4 * stays <= total && 0 <= self.cleaning.credit;
        let is_full =
            total >= self.writer.bytes_max() / 8 * 7 || self.writer.starved().is_some() || self.is_shrinking();
        let fits = self.writer.starved().is_none() || bytes + bytes / 8 <= self.writer.room_bytes();
        let is_little = 4 * bytes <= oldest.bytes_used || is_replaced;
        // An order waits for a copy that lets its group's log begin later, however little that frees.
        let is_awaited =
            plan.iter().any(|of| of.base.0 > self.groups[of.at as usize].gone && self.has_trim_order(of.at));
        fits && (is_little
            || is_awaited
            || (is_full || self.trim_is_ordered(oldest.generation)) && self.compaction_frees(window))
    }

    /// Continues copying. Called on ticks.
    pub(super) fn clean(&mut self) {
        if !self.cleaning.is_any() {
            return;
        }
        self.end_lot();
        let waits = self.cleaning.lot.is_some() || self.now_ns < self.cleaning.again_ns || self.moves.is_any();
        if !waits && !self.memory_full() && self.writer.open_generation().is_some() {
            self.begin_lot();
        }
    }

    /// The copies are durable: from now on the index points to them.
    fn end_lot(&mut self) {
        let Some(Lot { frame: Some(frame), since_ns, .. }) = self.cleaning.lot else { return };
        if self.frames.waits(frame).is_some() {
            return;
        }
        let lot = self.cleaning.lot.take().expect("it is there");
        for (at, noted, place, sequence) in std::mem::take(&mut self.cleaning.placed) {
            let group = &mut self.groups[at as usize];
            match noted {
                Tracked::Copy { slot, ballot } => {
                    let RecordPlace { generation, offset, bytes } = place;
                    let place = IndexPlace { generation, offset, bytes, ballot: ballot.pack() };
                    self.index.insert(group.names.uid, slot.0, place);
                }
                Tracked::Base { slot, next_index, written } | Tracked::State { slot, next_index, written } => {
                    group.bases.insert(Anchor { slot, next_index, written, place, sequence });
                }
            }
        }
        for (at, uid, to) in lot.ended {
            if self.is_copied(at, uid) {
                let group = &mut self.groups[at as usize];
                group.kept_to = to.max(group.kept_to);
                group.old_copy.set(None);
            }
        }
        let is_full = self.writer.bytes_over_limit() || self.writer.starved().is_some();
        let pause_ns = if is_full { 0 } else { (3 * (self.now_ns - since_ns)).min(PAUSE_NS_MAX) };
        self.cleaning.again_ns = self.now_ns + pause_ns;
        if self.cleaning.queue.is_empty() {
            self.look_soon();
        }
    }

    fn begin_lot(&mut self) {
        let generation = self.cleaning.generation;
        let (mut items, mut places, mut ended, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        while let Some(mut of) = self.cleaning.queue.pop_front() {
            let Copying { at, uid, base, to, .. } = of;
            if !self.is_copied(at, uid) || self.groups[at as usize].gone > base.0 {
                // Its log has moved on, or the group is gone: it is considered again at the next look.
                continue;
            }
            let group = &self.groups[at as usize];
            if !of.begun {
                of.begun = true;
                let anchor = group.anchor_at(base.0);
                bytes += anchor.map_or(0, |anchor| u64::from(anchor.place.bytes));
                places.extend(anchor.map(|anchor| anchor.place));
                items.push(Item::Base { at, uid, base, is_read: anchor.is_some() });
            }
            while of.next <= to && bytes < LOT_BYTES && items.len() < LOT_RECORDS {
                let slot = of.next;
                of.next = slot.next();
                let Some(place) = self.index.get(uid, slot.0) else {
                    return self.cleaning_failed(at, &format!("slot {slot} is not in the log's index"));
                };
                if slot > group.kept_to || place.generation <= generation {
                    bytes += u64::from(place.bytes);
                    places.push(place.record());
                    items.push(Item::Value { at, uid, slot, first_index: group.index_at(slot) });
                }
                // The states in between go along, so that part of what was copied can be trimmed.
                let passed = group.anchor_at(slot).filter(|of| slot < to && of.place.generation <= generation);
                if let Some(of) = passed {
                    bytes += u64::from(of.place.bytes);
                    places.push(of.place);
                    items.push(Item::Base { at, uid, base: (slot, of.next_index, of.written), is_read: true });
                }
            }
            if of.next <= to {
                self.cleaning.queue.push_front(of);
                break;
            }
            ended.push((at, uid, to));
            if bytes >= LOT_BYTES || items.len() >= LOT_RECORDS {
                break;
            }
        }
        if items.is_empty() {
            return;
        }
        self.cleaning.credit -= COST * bytes as i64;
        self.cleaning.lot = Some(Lot { items, ended, since_ns: self.now_ns, frame: None });
        if places.is_empty() {
            self.on_clean_read(Vec::new());
        } else {
            self.read_disk(places, Purpose::Clean);
        }
    }

    fn cleaning_failed(&mut self, at: u32, reason: &str) {
        let group = self.groups[at as usize].names.id;
        tracing::error!(group, reason, "what stays of the oldest segment cannot be copied: the log grows meanwhile");
        self.cleaning.queue.clear();
        self.cleaning.lot = None;
        self.cleaning.again_ns = self.now_ns + AGAIN_NS;
    }

    /// The records to copy were read.
    pub(super) fn on_clean_read(&mut self, result: Vec<Result<Vec<u8>, DiskError>>) {
        let Some(items) = self.cleaning.lot.as_mut().map(|lot| std::mem::take(&mut lot.items)) else { return };
        let mut records = result.into_iter();
        let mut frame = 0;
        for item in items {
            let (Item::Base { at, uid, .. } | Item::Value { at, uid, .. }) = item;
            let is_read = !matches!(item, Item::Base { is_read: false, .. });
            let record = if is_read { records.next() } else { None };
            if !self.is_copied(at, uid) {
                continue;
            }
            let copied = match record.transpose() {
                Ok(record) => self.copy(item, record.as_deref()),
                Err(error) => Err(error.to_string()),
            };
            match copied {
                Ok(id) => frame = id,
                Err(reason) => return self.cleaning_failed(at, &reason),
            }
        }
        if let Some(lot) = &mut self.cleaning.lot {
            lot.frame = Some(frame);
        }
    }

    /// Appends one record again, and returns the id of its frame.
    fn copy(&mut self, item: Item, record: Option<&[u8]>) -> Result<u64, String> {
        let (at, header, body, noted) = match item {
            Item::Base { at, uid, base: (slot, next_index, written), .. } => {
                let read = record.map(|record| {
                    let (header, body) = record_of(record).filter(|(header, _)| header.uid == uid)?;
                    base_of(&header, body).filter(|(state, _)| state.slot == slot)
                });
                let (state, known) = match read {
                    Some(found) => found.ok_or("what stands before the log's beginning is not what it should be")?,
                    None => (ApplyState::unknown(slot, next_index), slot == Slot::ZERO),
                };
                let (header, body) = base_record(uid, &state, known);
                (at, header, body, Tracked::Base { slot, next_index, written })
            }
            Item::Value { at, uid, slot, first_index } => {
                let found = record.and_then(read_back);
                let (header, body) = found
                    .filter(|(header, _)| (header.uid, header.numbers[0]) == (uid, slot.0))
                    .ok_or_else(|| format!("the record of slot {slot} is not what the index says"))?;
                let ballot = Ballot::unpack(header.numbers[1]);
                (at, kept_header(&header, first_index), body.to_vec(), Tracked::Copy { slot, ballot })
            }
        };
        let (filling, span) = self.frames.push(&header, &[&body]);
        filling.tracked.push((at, noted, span));
        Ok(filling.id)
    }

    /// A frame has been given its place in the log. Notes where those of its records are that must be found again.
    pub(super) fn note_places(
        &mut self,
        noted: &[(u32, Tracked, synod_wal::frame::RecordSpan)],
        (generation, offset): (u64, u64),
        sequence: u64,
    ) {
        for (at, noted, span) in noted {
            let place =
                RecordPlace { generation, offset: offset + u64::from(span.start), bytes: span.end - span.start };
            match *noted {
                Tracked::State { slot, next_index, written } => {
                    self.groups[*at as usize].anchors.insert(Anchor { slot, next_index, written, place, sequence });
                    self.retention.looked.anchored = sequence;
                }
                Tracked::Base { .. } | Tracked::Copy { .. } => {
                    self.cleaning.placed.push((*at, *noted, place, sequence))
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::started_with;

    #[test]
    fn copying_pauses_three_times_as_long_as_it_took_unless_the_machine_slept_meanwhile() {
        let pause_after = |took_ns: u64| {
            let mut shard = started_with(1);
            let lot = Lot { items: Vec::new(), ended: Vec::new(), since_ns: shard.now_ns, frame: Some(0) };
            shard.cleaning.lot = Some(lot);
            shard.now_ns += took_ns;
            shard.clean();
            assert!(!shard.cleaning.is_any());
            shard.cleaning.again_ns - shard.now_ns
        };
        assert_eq!(pause_after(2_000_000), 6_000_000);
        assert_eq!(pause_after(3_600_000_000_000), PAUSE_NS_MAX);
    }
}

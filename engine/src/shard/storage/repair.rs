//! Replaces damaged WAL records of chosen values with good copies, and then has the damaged segments compacted away.
//!
//! Only chosen values are repaired. All replicas have the same value for a chosen slot, so any replica's copy restores
//! the acknowledged entries. Damage that a running shard finds costs no vote: the acceptor's state is in memory, and
//! new summaries record it again after the damage.
//!
//! Invariants:
//! - A good copy is appended, never written over the damage, and enters the WAL index only once it is durable.
//! - Until then its slot has no location, so compaction and migration stop there, and the segment stays for as long as
//!   retention needs the slot.
//! - Repair changes no acceptor's state, and needs no leader.

pub(crate) mod damage;
mod fetch;
mod steps;

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use synod_core::{Slot, Value};
use synod_wal::index::SlotLocation;
use synod_wal::ops::RecordPlace;

use super::Storage;
use super::retention::policy_covers;
use super::space::Space;
use super::summaries::SummaryQueue;
use super::wal::Wal;
use super::wal::disk_reads::{FailedRead, ReadPurpose};
use super::wal::pressure::Pressure;
use crate::api::reads::ReadError;
use crate::marks::{Mark, mark};
use crate::protocol::texts::NO_GOOD_COPY;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::anchors::Anchor;
use crate::state::apply::ApplyState;
use crate::state::compacted::Copied;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::BatchHeader;
use crate::state::span::{Candidate, Span};
use damage::{DamagedValue, GroupDamage};
use fetch::Search;

/// The prospects of a slot that awaits repair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum RepairState {
    /// A good copy is expected soon.
    Pending,
    /// No good copy has arrived in time. An unreachable replica may have one.
    Overdue,
    /// All other voters are reachable, and none sends a copy. They are still asked.
    Failed,
}

impl Group {
    /// The first index at which the log can begin after a damaged slot. Compaction cannot replay a damaged record, so
    /// that takes an anchor, or the end of the log.
    fn first_start_after(&self, damaged: Slot) -> u64 {
        let anchor = self.retention.anchors.first_durable_from(damaged, u64::MAX);
        anchor.map_or(self.apply.next_index, |anchor| anchor.next_index)
    }
}

/// A record that repair has appended.
enum Replacement {
    Value(Value<BatchHeader>),
    /// A peer's state at the start of its log.
    Start(Box<ApplyState>),
}

/// The location of a record in a submitted WAL frame, and the sequence number of that frame.
#[derive(Clone, Copy)]
struct Submitted {
    location: RecordPlace,
    sequence: u64,
}

/// A replacement that is not in use yet.
struct AppendedReplacement {
    replacement: Replacement,
    /// `None` while the record's frame is open.
    submitted: Option<Submitted>,
}

#[derive(Default)]
struct GroupRepair {
    damage: GroupDamage,
    search: Search,
    appended: BTreeMap<Slot, AppendedReplacement>,
}

/// A shard's repairs in progress.
#[derive(Default)]
pub(crate) struct Repairs {
    groups: BTreeMap<GroupIdx, GroupRepair>,
    /// The newest segment with damage; 0 for none.
    damaged_through: u64,
    /// Damage was found after the last summaries were queued.
    needs_summaries: bool,
    /// Clients' reads of damaged parts of large entries.
    pub(super) waiting: Vec<ReadPurpose>,
}

impl Repairs {
    pub(super) fn is_busy(&self) -> bool {
        self.groups.values().any(|repair| !repair.search.is_slow() || !repair.appended.is_empty())
    }

    pub(super) fn remove_group(&mut self, idx: GroupIdx) {
        self.groups.remove(&idx);
    }

    pub(super) fn on_submitted(&mut self, idx: GroupIdx, slot: Slot, location: RecordPlace, sequence: u64) {
        if let Some(repair) = self.groups.get_mut(&idx)
            && let Some(appended) = repair.appended.get_mut(&slot)
        {
            appended.submitted = Some(Submitted { location, sequence });
        }
    }

    fn count(&self) -> u64 {
        self.groups.values().map(|repair| repair.damage.count()).sum()
    }
}

impl Repairs {
    /// Starts the repair of the records that a read found damaged.
    pub(super) fn on_damage(
        &mut self,
        failed: &[FailedRead<'_>],
        cx: &mut Context,
        groups: &mut Groups,
        wal: &mut Wal,
    ) {
        let mut left: HashSet<RecordPlace> = failed.iter().map(|read| read.location).collect();
        let generations: HashSet<u64> = left.iter().map(|location| location.generation).collect();
        for idx in groups.indexes() {
            let group = &mut groups[idx];
            let before = left.len();
            if group.is_vacant() {
                continue;
            }
            // The log must not begin at a damaged state. New summaries take its place.
            group.retention.anchors.retain(|anchor| !left.remove(&anchor.location));
            group.retention.bases.retain(|anchor| !left.remove(&anchor.location));
            let uid = group.ids.uid;
            let highest = generations.iter().filter_map(|generation| wal.index().highest_in(uid, *generation)).max();
            // Only applied slots are repaired: their values are chosen.
            let slots = group.retention.reclaimed_to.0 + 1..=highest.unwrap_or(0).min(group.apply.slot.0);
            for slot in slots.rev() {
                if left.is_empty() {
                    break;
                }
                let Some(location) = wal.index().get(uid, slot) else { continue };
                if !left.remove(&location.record()) {
                    continue;
                }
                // Without a location, readers wait for the repair, and compaction cannot pass the slot.
                wal.index_mut().vacate(uid, slot);
                let repair = self.groups.entry(idx).or_default();
                let value = DamagedValue { location: location.record(), ballot: location.ballot, remains: None };
                repair.damage.values.insert(Slot(slot), value);
                repair.search = Search::from(Slot(slot));
            }
            let records = (before - left.len()) as u64;
            let error = failed[0].error;
            if records > 0 {
                tracing::error!(group = group.ids.id, records, %error, "found damaged WAL records: repairing them");
                cx.counters.damage.wal.found += records;
                self.damaged_through = generations.iter().copied().fold(self.damaged_through, u64::max);
                self.needs_summaries = true;
            }
        }
    }

    /// Handles a segment whose file is missing. The driver repeats its report for as long as the superblock names it.
    pub(crate) fn on_segment_missing(&mut self, generation: u64, cx: &mut Context, wal: &mut Wal) {
        let segment = wal.writer().segments().find(|segment| segment.generation == generation);
        let Some(segment) = segment else { return };
        if wal.writer().open_generation() == Some(generation) {
            // The disk driver restores the file once it gets no more writes.
            wal.seal_segment();
        } else if segment.sealed && self.damaged_through < generation {
            // Compaction reads each live record, and so has it repaired.
            self.damaged_through = generation;
            self.needs_summaries = true;
        } else {
            return;
        }
        mark(Mark::SegmentMissing);
        cx.counters.damage.wal.found += 1;
        let file = synod_wal::segment_name(generation);
        tracing::error!(shard = cx.shard, file, "a WAL segment's file was deleted: repairing its records");
    }

    pub(crate) fn has_damaged_records(&self, idx: GroupIdx) -> bool {
        self.groups.get(&idx).is_some_and(|repair| repair.damage.count() > 0)
    }

    /// Whether the repair of a group's records has made no progress for about 10 s.
    pub(crate) fn is_repair_stalled(&self, idx: GroupIdx) -> bool {
        self.groups.get(&idx).is_some_and(|repair| repair.search.is_slow())
    }

    /// The state of the repair that a read of these slots from the WAL must wait for, if any.
    pub(crate) fn repair_of_slots(&self, idx: GroupIdx, slots: Range<u64>, group: &Group) -> Option<RepairState> {
        let GroupRepair { damage, search, .. } = self.groups.get(&idx)?;
        let is_awaited = |slot: Slot| {
            if slot <= group.retention.reclaimed_to {
                damage.has_lost_start()
            } else {
                slot <= group.replica.log().floor() && damage.lacks(slot)
            }
        };
        if slots.map(Slot).any(is_awaited) { Some(search.state()) } else { None }
    }

    /// Like [`Self::repair_of_slots`], for an applied entry.
    pub(crate) fn repair_of_entry(&self, idx: GroupIdx, index: u64, group: &Group) -> Option<RepairState> {
        let repair = self.groups.get(&idx)?;
        let Some(position) = group.indexes.partition_point(|(_, first)| *first <= index).checked_sub(1) else {
            let start = repair.damage.start?;
            let state = repair.search.state();
            let is_lost = start.is_evident && index >= group.released_index();
            return if is_lost || state == RepairState::Pending { Some(state) } else { None };
        };
        let (slot, _) = group.indexes.at(position);
        self.repair_of_slots(idx, slot.0..slot.0 + group.indexes.slots(slot), group)
    }

    /// The error for a reader of a damaged entry; `None` while the reader should wait.
    pub(crate) fn damage_error(&self, state: RepairState, group: &Group, index: u64) -> Option<ReadError> {
        let damage = format!("the WAL record of index {index} in group {} is damaged on this node", group.ids.id);
        let text = match state {
            RepairState::Pending => return None,
            RepairState::Overdue => {
                format!("{damage}, and no other replica has sent a copy yet: check that all nodes are up")
            }
            RepairState::Failed => {
                let intact = self.next_intact_index(group, index);
                let last_damaged = group.last_slot_before(intact - 1).next();
                let start = group.first_start_after(last_damaged).max(intact);
                format!(
                    "{damage}, and {NO_GOOD_COPY}. The next intact entry has index {intact}. Restore the segment file \
                     from a backup, or save the intact entries, and trim the log before index {start}"
                )
            }
        };
        Some(ReadError::Disk(text))
    }

    /// The first index after a damaged entry that can be read, or else the end of the log.
    fn next_intact_index(&self, group: &Group, damaged: u64) -> u64 {
        let later = group.indexes.partition_point(|(_, first)| *first <= damaged);
        let mut first_indexes = group.indexes.iter_from(later).map(|(_, first)| first);
        let intact = first_indexes.find(|index| self.repair_of_entry(group.idx, *index, group).is_none());
        intact.unwrap_or(group.apply.next_index)
    }

    /// A group with a record in the oldest segment for which no replica has a copy, and the index before which a trim
    /// removes that record. Compaction cannot pass the record.
    pub(super) fn lost_record<'a>(&self, groups: &'a Groups, wal: &Wal) -> Option<(&'a Group, u64)> {
        let oldest = wal.oldest_generation();
        for (idx, GroupRepair { damage, search, .. }) in &self.groups {
            let may_be_oldest =
                !damage.spans.is_empty() || damage.values.values().any(|value| value.location.generation == oldest);
            if search.state() == RepairState::Failed
                && may_be_oldest
                && let Some(slot) = damage.next_lacking(Slot::ZERO)
            {
                let group = &groups[*idx];
                return Some((group, group.first_start_after(slot)));
            }
        }
        None
    }

    /// Holds a client's read of a damaged part of a large entry.
    pub(crate) fn await_repair(&mut self, read: ReadPurpose) {
        self.waiting.push(read);
    }

    /// Whether the oldest segment should be compacted because it is damaged, or precedes one that is.
    pub(super) fn is_purging_damage(&self, wal: &Wal) -> bool {
        wal.writer().oldest().is_some_and(|oldest| oldest.generation <= self.damaged_through) && self.groups.is_empty()
    }

    /// Whether damage may still lie after the last durable summaries.
    pub(super) fn is_damage_unsummarized(&self, wal: &Wal, summaries: &SummaryQueue) -> bool {
        self.needs_summaries
            || self.damaged_through > 0 && !(summaries.is_empty() && summaries.are_interim_summaries_durable(wal))
    }

    /// Concludes the repairs if this reclaimed segment was the last damaged one.
    pub(super) fn on_segment_reclaimed(
        &mut self,
        generation: u64,
        groups: &Groups,
        wal: &Wal,
        space: &Space,
        summaries: &mut SummaryQueue,
    ) {
        if generation == self.damaged_through {
            tracing::info!(generation, "the last damaged WAL segment is reclaimed");
            // Compaction has moved old entries behind the last summaries.
            summaries.queue_interim_summaries(groups, wal, space);
        }
    }
}

impl Storage {
    /// Whether no segment may be reclaimed, because a group has lost the start of its log. The damaged segments hold
    /// the values that are left of it, and are the only evidence that it was not trimmed.
    pub(super) fn keeps_lost_start(&self, cx: &Context, groups: &Groups) -> bool {
        let mut lost = self.repairs.groups.iter().filter(|(_, repair)| repair.damage.has_lost_start());
        lost.any(|(idx, _)| self.wal.pressure() == Pressure::Low || self.misses_retained_entries(*idx, cx, groups))
    }

    /// Whether a group's retention policy covers entries before the start of its log.
    pub(super) fn misses_retained_entries(&self, idx: GroupIdx, cx: &Context, groups: &Groups) -> bool {
        let group = &groups[idx];
        let window = self.space.retention_window(groups, &self.wal);
        policy_covers(group, group.log_start(), window, cx)
    }

    /// Puts a group's durable replacements to use, and forgets the damage that the log no longer includes.
    fn use_replacements(&mut self, repair: &mut GroupRepair, group: &mut Group, cx: &mut Context) {
        let GroupRepair { damage, search, appended } = repair;
        let uid = group.ids.uid;
        let start = group.retention.reclaimed_to;
        damage.values.retain(|slot, _| *slot > start && self.wal.index().get(uid, slot.0).is_none());
        damage.spans.retain(|span| *span.slots().end() > start);
        damage.start.take_if(|lost| lost.end.slot != start);
        let mut usable = Vec::new();
        for (slot, AppendedReplacement { replacement, submitted }) in appended.iter() {
            let Some(submitted) = *submitted else { continue };
            // The end of a repair lets the damaged segment be reclaimed, so a crash must not lose the replacement.
            let is_durable = submitted.sequence <= self.wal.writer().durable_through();
            // A compaction that is in progress relies on the start of the log.
            let awaits_compaction = matches!(replacement, Replacement::Start(_)) && self.compaction.is_active();
            if is_durable && !awaits_compaction {
                usable.push((*slot, submitted));
            }
        }
        for &(slot, submitted) in &usable {
            match appended.remove(&slot).expect("the slot was listed").replacement {
                Replacement::Value(value) if damage.lacks(slot) => {
                    let RecordPlace { generation, offset, bytes } = submitted.location;
                    let location = SlotLocation { generation, offset, bytes, ballot: 0 };
                    self.wal.index_mut().restore(uid, slot.0, location);
                    damage.values.remove(&slot);
                    damage.candidates.insert(slot, Candidate { value, location, is_chosen: true });
                }
                Replacement::Value(_) => {}
                Replacement::Start(state) => self.extend_log(damage, *state, submitted, group),
            }
        }
        let Some((last, _)) = usable.last() else { return };
        *search = Search::from(*last);
        group.retention.old_copy.set(None);
        for span in &mut damage.spans {
            for slot in span.confirm(&mut damage.candidates) {
                self.wal.index_mut().restore(uid, slot.0, damage.candidates[&slot].location);
            }
            let slots = span.slots();
            let runs = span.advance(&damage.candidates);
            if span.is_inconsistent() {
                let id = group.ids.id;
                let slot = slots.end();
                cx.fail(format!("the replicas of group {id} differ at or before slot {slot}: replace this node"));
                return;
            }
            if !cx.is_witness() {
                group.indexes.replace(slots, runs);
            }
        }
        damage.spans.retain(|span| !span.is_done());
    }

    /// Makes a group's log begin at a peer's earlier state, whose record is durable.
    fn extend_log(&mut self, damage: &mut GroupDamage, state: ApplyState, record: Submitted, group: &mut Group) {
        let Some(lost) = damage.start.take() else { return };
        let slot = state.slot;
        let next_index = state.next_index;
        let span = Span::new(state, lost.end);
        let oldest = self.wal.oldest_generation();
        damage.candidates.retain(|_, candidate| candidate.location.generation >= oldest);
        let mut written = group.log_start().written;
        for (slot, candidate) in damage.candidates.range(span.slots()) {
            if candidate.is_chosen {
                self.wal.index_mut().restore(group.ids.uid, slot.0, candidate.location);
                written -= u64::from(candidate.location.bytes);
            }
        }
        let Submitted { location, sequence } = record;
        group.retention.bases.insert(Anchor { slot, next_index, written, location, sequence });
        group.retention.reclaimed_to = slot;
        group.retention.copied = Copied::default();
        damage.spans.insert(0, span);
    }
}

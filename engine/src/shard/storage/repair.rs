//! Fetches the chosen values that a replica lacks: good copies of damaged records, and the values in its
//! [holes](crate::state::holes). Then has the damaged segments compacted away.
//!
//! Only chosen values are repaired. All replicas have the same value for a chosen slot, so any replica's copy restores
//! the acknowledged entries. Damage that a running shard finds costs no vote: the acceptor's state is in memory, and
//! new summaries record it again after the damage.
//!
//! Invariants:
//! - A good copy is appended, never written over the damage, and enters the WAL index only once it is durable.
//! - Until then its slot has no location, so compaction and migration stop there. Damage without a good copy becomes a
//!   hole, which they pass.
//! - Repair changes no acceptor's state, and needs no leader.

pub(crate) mod damage;
mod fetch;
mod holes;
pub(crate) mod serve;
mod status;
mod steps;
mod unindexed;

use std::collections::{BTreeMap, HashSet};

use synod_core::{Slot, Value};
use synod_wal::index::SlotLocation;
use synod_wal::ops::RecordPlace;

use super::summaries::SummaryQueue;
use super::wal::Wal;
use super::wal::disk_reads::{FailedRead, ReadPurpose};
use crate::api::outcome::NodeId;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;
use crate::state::holes::IndexedValue;
use crate::state::payload::BatchHeader;
use crate::state::span::Candidate;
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

/// A value that repair has appended.
enum Replacement {
    Damaged(Value<BatchHeader>),
    InHole(IndexedValue),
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
    /// The node that has last sent a value for a hole.
    supplier: Option<NodeId>,
    /// How many ranges of needed entries the holes have, as of the last step.
    needed_holes: u64,
    /// The newest segment with damaged records that have become holes. Their remains may still be of use to an
    /// operator, so only a trim of the group or the need for space reclaims them.
    remains_through: u64,
    holds_up_migration: bool,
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
        self.groups.values().map(|repair| repair.damage.count() + repair.needed_holes).sum()
    }

    /// Starts to fill a group's holes, if it has any.
    pub(crate) fn watch(&mut self, group: &Group) {
        if !group.retention.holes.is_empty() {
            let repair = self.groups.entry(group.idx).or_default();
            repair.search = Search::default();
            repair.count_needed_holes(group);
        }
    }

    /// Lets the segments with a group's lost records go.
    pub(super) fn release_remains(&mut self, idx: GroupIdx) {
        if let Some(repair) = self.groups.get_mut(&idx) {
            repair.remains_through = 0;
        }
    }

    /// Whether there are good values for slots in holes that are not in use yet.
    pub(super) fn has_values_for_holes(&self, groups: &Groups) -> bool {
        self.groups.iter().any(|(idx, GroupRepair { appended, damage, .. })| {
            let is_in_hole = |slot: &Slot| groups[*idx].retention.holes.contains(*slot);
            appended.keys().any(is_in_hole)
                || damage.values.iter().any(|(slot, value)| is_in_hole(slot) && value.good_copy().is_some())
        })
    }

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
            let last = Slot(highest.unwrap_or(0)).min(group.apply.slot);
            let mut damaged = Vec::new();
            for slot in wal.stored_slots(group, group.retention.reclaimed_to, last) {
                if left.is_empty() {
                    break;
                }
                let location = wal.index().get(uid, slot.0).filter(|location| left.remove(&location.record()));
                damaged.extend(location.map(|location| (slot, location)));
            }
            for (slot, location) in damaged.into_iter().rev() {
                // Without a location, readers wait for the repair, and compaction cannot pass the slot.
                wal.index_mut().vacate(uid, slot.0);
                if !group.retention.holes.contains(slot) {
                    let repair = self.groups.entry(idx).or_default();
                    let value = DamagedValue { location: location.record(), ballot: location.ballot, remains: None };
                    repair.damage.values.insert(slot, value);
                    repair.search = Search::from(slot);
                }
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

    /// Holds a client's read of a damaged part of a large entry.
    pub(crate) fn await_repair(&mut self, read: ReadPurpose) {
        self.waiting.push(read);
    }

    /// Whether a damaged segment is still in the WAL.
    pub(crate) fn has_damaged_segment(&self, wal: &Wal) -> bool {
        wal.writer().oldest().is_some_and(|oldest| oldest.generation <= self.damaged_through)
    }

    /// Whether the oldest segment should be compacted because it is damaged, or precedes one that is.
    pub(super) fn is_purging_damage(&self, wal: &Wal) -> bool {
        let Some(oldest) = wal.writer().oldest().filter(|oldest| oldest.generation <= self.damaged_through) else {
            return false;
        };
        let keeps_remains =
            |repair: &GroupRepair| repair.needed_holes > 0 && oldest.generation <= repair.remains_through;
        self.groups.values().all(|repair| repair.damage.is_empty() && !keeps_remains(repair))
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
        summaries: &mut SummaryQueue,
    ) {
        if generation == self.damaged_through {
            tracing::info!(generation, "the last damaged WAL segment is reclaimed");
            // Compaction has moved old entries behind the last summaries.
            summaries.queue_interim_summaries(groups, wal);
        }
    }
}

impl GroupRepair {
    /// Puts the durable replacements to use, and forgets the damage that the log no longer includes.
    fn use_replacements(&mut self, group: &mut Group, cx: &mut Context, wal: &mut Wal) {
        let Self { damage, search, appended, .. } = self;
        let uid = group.ids.uid;
        let start = group.retention.reclaimed_to;
        damage.values.retain(|slot, _| *slot > start && wal.index().get(uid, slot.0).is_none());
        damage.spans.retain(|span| *span.slots().end() > start);
        // The end of a repair lets the damaged segment be reclaimed, so a crash must not lose the replacement.
        let durable = wal.writer().durable_through();
        let is_durable = |_: &Slot, appended: &mut AppendedReplacement| {
            appended.submitted.is_some_and(|submitted| submitted.sequence <= durable)
        };
        let mut last = None;
        let mut filled = Vec::new();
        let mut filled_bytes = 0;
        for (slot, AppendedReplacement { replacement, submitted }) in appended.extract_if(.., is_durable) {
            let RecordPlace { generation, offset, bytes } = submitted.expect("the record is durable").location;
            let location = SlotLocation { generation, offset, bytes, ballot: 0 };
            last = Some(slot);
            match replacement {
                Replacement::Damaged(value) if damage.lacks(slot) => {
                    damage.values.remove(&slot);
                    damage.candidates.insert(slot, Candidate { value, location, is_chosen: true, effect: None });
                }
                Replacement::InHole(effect) if group.retention.holes.contains(slot) => {
                    filled.push(effect);
                    filled_bytes += u64::from(bytes);
                }
                Replacement::Damaged(_) | Replacement::InHole(_) => continue,
            }
            wal.index_mut().restore(uid, slot.0, location);
        }
        let Some(last) = last else { return };
        *search = Search::from(last);
        group.retention.old_copy.set(None);
        group.fill_holes(&filled, filled_bytes);
        for span in &mut damage.spans {
            for slot in span.confirm(&mut damage.candidates) {
                wal.index_mut().restore(uid, slot.0, damage.candidates[&slot].location);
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
}

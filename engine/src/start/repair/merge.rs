//! Merges a group's [fragments](super::fragments) and checkpoints into one log.
//!
//! A *run* begins at an apply state, and takes each slot from any WAL that has an intact copy. It ends at a slot that
//! none has. For a state machine, the latest run that can rebuild it becomes the log. A group without checkpoints keeps
//! the other runs as its [prefix](super::prefix), and the slots between them stay damaged, so that readers get errors there.
//!
//! Invariant: a value is in a run's chosen prefix only if a commit index or a later chained checksum confirms it.

use std::ops::Range;

use synod_core::{Body, Slot};

use super::RepairError;
use super::copy::is_placeholder;
use super::fragments::{FoundValue, Fragment, Fragments, GroupFragments};
use super::plan::{MERGED, ReplicaState};
use super::prefix::{Joined, Stretch, join};
use super::survey::{FoundCheckpoint, FoundGroup, value_in};
use crate::api::groups::catalog_number;
use crate::api::outcome::{GroupId, NodeId};
use crate::codec::persist::base_of;
use crate::state::apply::{ApplyState, Effect};
use crate::state::holdings::{RetentionFloor, may_give_up};
use crate::state::requests::table::RequestTable;

/// A group's merged log.
pub(super) struct MergedLog {
    pub(super) group: FoundGroup,
    /// The node that has contributed the end of the log, unless the log is empty.
    pub(super) from: Option<NodeId>,
    /// A chosen slot without an intact copy, because of which intact slots before it are left out.
    pub(super) skipped: Option<Slot>,
    /// The indexes within the log whose entries are lost.
    pub(super) lost: Vec<Range<u64>>,
}

struct Run {
    base: ApplyState,
    /// The state after the confirmed slots.
    confirmed: ApplyState,
    last: Slot,
    from: Option<NodeId>,
    /// The slots with entries: first slot, slot count, first index.
    readable: Vec<(Slot, u64, u64)>,
    /// The indexes of the entries in damaged records.
    lost: Vec<Range<u64>>,
}

impl Run {
    fn has_entries(&self) -> bool {
        self.confirmed.next_index > self.base.next_index
    }

    /// The confirmed slots, without the first parts of a large entry.
    fn into_stretch(mut self) -> Stretch {
        let end = self.confirmed.at_entry_boundary();
        self.readable.retain(|(_, _, index)| *index < end.next_index);
        self.lost.retain(|lost| lost.start < end.next_index);
        Stretch {
            after: self.base.slot,
            last: end.slot,
            indexes: self.base.next_index..end.next_index,
            readable: self.readable,
            lost: self.lost,
            start: Some(self.base),
        }
    }
}

/// What becomes of a log at a slot without an intact copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AtDamage {
    /// It keeps the entries on both sides.
    Pass,
    /// It ends.
    End,
    /// It keeps the latest run that can rebuild a state machine.
    Choose,
}

/// What the survivors know of a group besides its records.
#[derive(Clone, Copy)]
pub(super) struct Circumstances {
    pub(super) at_damage: AtDamage,
    /// Some replica has a hole, so missing slots are no sign of a trim.
    pub(super) has_holes: bool,
    /// The highest index before which a survivor was told to trim.
    pub(super) trim_index: u64,
}

/// The runs that make up a log.
struct Selection {
    earlier: Vec<Run>,
    /// The run that the repaired node replays.
    best: Run,
    /// See [`MergedLog::skipped`].
    skipped: Option<Slot>,
    /// No slot up to this one is kept.
    from_slot: Slot,
}

struct Sources<'a> {
    all: &'a Fragments,
    group: &'a GroupFragments,
    checkpoints: &'a [FoundCheckpoint],
    /// Whether the log goes on after entries that have no intact copy.
    passes_damage: bool,
}

impl Sources<'_> {
    /// The node that a WAL belongs to.
    fn node_of(&self, log: usize) -> NodeId {
        let (node, ..) = self.all.logs[log];
        node
    }

    fn run_from(&self, base: ApplyState, mut from: Option<NodeId>) -> Result<Run, RepairError> {
        let mut read = self.all.reader();
        let mut state = base.clone();
        // The state before the first value that is still unconfirmed.
        let mut confirmed = None;
        let mut readable = Vec::new();
        let mut lost = Vec::new();
        // A large entry is lost with any of its parts.
        let mut last_damaged = Slot::ZERO;
        loop {
            let slot = state.slot.next();
            let FoundValue { fragment, is_chosen } = match (self.group.value(slot), self.group.remains(slot)) {
                (Some(intact), _) => intact,
                (None, Some(remains)) if self.passes_damage => {
                    last_damaged = slot;
                    FoundValue { fragment: remains, is_chosen: true }
                }
                (None, _) => break,
            };
            let (header, body) = read(fragment)?;
            let value = value_in(&header, &body, slot)?;
            // An earlier repair has filled a hole with such values, whose effects are unknown.
            if is_placeholder(&value) {
                break;
            }
            if !is_chosen {
                confirmed.get_or_insert_with(|| state.clone());
            }
            if let (Effect::Entries { first_index }, Body::Batch(batch)) = (state.apply(slot, &value), &value.body) {
                let slots = batch.header().slots();
                let first = Slot(slot.0 + 1 - slots);
                readable.push((first, slots, first_index));
                if last_damaged >= first {
                    lost.push(first_index..state.next_index);
                }
            }
            from = Some(self.node_of(fragment.log));
            let checkpoint =
                self.checkpoints.iter().find(|found| found.state.slot == slot).map(|found| found.state.chain);
            match self.group.states.get(&slot).map(|(chain, _)| *chain).or(checkpoint) {
                Some(chain) if chain == state.chain => confirmed = None,
                Some(_) => {
                    // Some value is wrong. If all were known to be chosen, the WALs disagree and cannot be merged.
                    state = confirmed.take().unwrap_or_else(|| base.clone());
                    break;
                }
                None => {}
            }
        }
        Ok(Run { base, last: state.slot, confirmed: confirmed.unwrap_or(state), from, readable, lost })
    }

    /// The run from the first apply state after a slot.
    fn run_after(&self, slot: Slot) -> Result<Option<Run>, RepairError> {
        let checkpoint =
            self.checkpoints.iter().filter(|found| found.state.slot > slot).min_by_key(|found| found.state.slot);
        match self.group.states.range(slot.next()..).next() {
            Some((slot, (_, fragment))) if checkpoint.is_none_or(|found| *slot <= found.state.slot) => {
                let (header, body) = self.all.reader()(fragment)?;
                base_of(&header, &body).map(|(state, _)| self.run_from(state, Some(self.node_of(fragment.log))))
            }
            _ => checkpoint.map(|found| self.run_from(found.state.clone(), Some(found.node))),
        }
        .transpose()
    }

    /// Whether a run has entries, and an empty state machine can reach its end.
    fn rebuilds_state(&self, run: &Run) -> bool {
        let has_checkpoint =
            self.checkpoints.iter().any(|found| (run.base.slot..=run.last).contains(&found.state.slot));
        run.confirmed.next_index > 1 && (run.base.next_index == 1 || has_checkpoint)
    }

    /// Finds all runs, and selects those of the log. Some WAL holds none of the slots up to `trimmed`.
    fn select(&self, id: GroupId, trimmed: Slot, circumstances: Circumstances) -> Result<Selection, RepairError> {
        let Circumstances { at_damage, has_holes, trim_index } = circumstances;
        let first = self.run_from(ApplyState::default(), None)?;
        let mut later = Vec::<Run>::new();
        while let Some(run) = self.run_after(later.last().unwrap_or(&first).last)? {
            later.push(run);
        }
        let floor = RetentionFloor(trim_index.max(later.last().map_or(0, |run| run.confirmed.control().first_index())));
        let mut selection = Selection { earlier: Vec::new(), best: first, skipped: None, from_slot: Slot::ZERO };
        for run in later {
            let Selection { earlier, best, skipped, from_slot } = &mut selection;
            // The end of a lagging replica's log is no damage.
            let is_lagging = best.last < trimmed && !has_holes && !self.ends_at_evident_damage(best);
            // A log that begins later may have lost its start, unless it was told to delete those entries.
            let is_released = best.last < trimmed
                && run.base.slot <= trimmed
                && may_give_up(1..run.base.next_index, floor, &[]).is_ok();
            let has_entries = best.has_entries() || !earlier.is_empty();
            // A catalog's apply state is all its state.
            let is_whole = catalog_number(id).is_some() || self.rebuilds_state(&run);
            // Without entries before the gap, a late start shows damage only if no WAL was trimmed past it.
            let is_at_damage = if has_entries { !is_lagging } else { best.last >= trimmed && !is_whole };
            if is_released {
                earlier.clear();
                *from_slot = best.last;
                *best = run;
            } else if at_damage == AtDamage::Pass && has_entries {
                earlier.push(std::mem::replace(best, run));
            } else if at_damage == AtDamage::End && is_at_damage {
                break;
            } else if is_whole || is_lagging || !self.rebuilds_state(best) {
                if best.last > best.base.slot {
                    *skipped = Some(best.last.next());
                }
                *best = run;
            }
        }
        Ok(selection)
    }

    /// Joins the slots after `from_slot` up to `base`: those of the `earlier` runs, and those with recorded indexes.
    fn prefix(&self, from_slot: Slot, earlier: Vec<Run>, base: &ApplyState) -> Result<Joined, RepairError> {
        let mut stretches = Vec::new();
        let mut end = from_slot;
        for stretch in earlier.into_iter().map(Run::into_stretch) {
            stretches.extend(self.indexed_batches(end, stretch.after)?);
            end = stretch.last;
            stretches.push(stretch);
        }
        stretches.extend(self.indexed_batches(end, base.slot)?);
        Ok(join(stretches, base, self.passes_damage, |slot| self.chosen_record(slot).is_some()))
    }

    /// The batches after slot `after` up to `to` that need no replay, because their indexes are recorded.
    fn indexed_batches(&self, after: Slot, to: Slot) -> Result<Vec<Stretch>, RepairError> {
        let mut read = self.all.reader();
        let mut stretches = Vec::new();
        for (&last, &first_index) in self.group.indexes.range(after.next()..).take_while(|(last, _)| **last <= to) {
            let Some(fragment) = self.chosen_record(last) else { continue };
            let (header, body) = read(fragment)?;
            let Body::Batch(batch) = value_in(&header, &body, last)?.body else { continue };
            let slot_count = batch.header().slots();
            let before = Slot(last.0.saturating_sub(slot_count));
            let slots = || (before.0 + 1..=last.0).map(Slot);
            if before < after || slots().any(|slot| self.chosen_record(slot).is_none()) {
                continue;
            }
            let indexes = first_index..first_index + u64::from(batch.header().entries);
            let is_intact = slots().all(|slot| self.group.value(slot).is_some());
            let lost = if is_intact { Vec::new() } else { vec![indexes.clone()] };
            let readable = vec![(before.next(), slot_count, first_index)];
            stretches.push(Stretch { after: before, last, indexes, readable, lost, start: None });
        }
        Ok(stretches)
    }

    /// The record of a slot's chosen value. It may be damaged if the log passes damage, but is no earlier repair's hole.
    fn chosen_record(&self, slot: Slot) -> Option<&Fragment> {
        if let Some(FoundValue { fragment, is_chosen }) = self.group.value(slot) {
            return is_chosen.then_some(fragment);
        }
        if !self.passes_damage {
            return None;
        }
        let remains = self.group.remains(slot)?;
        (!self.holds_placeholder(remains, slot)?).then_some(remains)
    }

    /// Whether a run ends at an earlier repair's hole, or rebuilds a state machine up to a damaged record. A replay
    /// drops the compaction copies before such a slot, so the log looks trimmed.
    fn ends_at_evident_damage(&self, run: &Run) -> bool {
        let slot = run.last.next();
        let Some(remains) = self.group.remains(slot) else { return false };
        self.rebuilds_state(run) || self.holds_placeholder(remains, slot) == Some(true)
    }

    /// `None` if the record is unreadable.
    fn holds_placeholder(&self, record: &Fragment, slot: Slot) -> Option<bool> {
        let (header, body) = self.all.reader()(record).ok()?;
        Some(is_placeholder(&value_in(&header, &body, slot).ok()?))
    }
}

/// Merges a group's log. `replicas` are its logs in the survivors' current WALs, each up to the first damage.
pub(super) fn merge(
    all: &Fragments,
    id: GroupId,
    uid: u128,
    replicas: &[&FoundGroup],
    checkpoints: &[FoundCheckpoint],
    circumstances: Circumstances,
) -> Result<MergedLog, RepairError> {
    let none = GroupFragments::default();
    let group = all.groups.get(&uid).unwrap_or(&none);
    let passes_damage = circumstances.at_damage == AtDamage::Pass;
    let sources = Sources { all, group, checkpoints, passes_damage };
    let trimmed = replicas.iter().map(|replica| replica.evidence.gone).fold(group.trimmed, Slot::max);
    let Selection { earlier, best, skipped, from_slot } = sources.select(id, trimmed, circumstances)?;
    let Run { base, confirmed: apply, last, from, lost, .. } = best;
    let joined = sources.prefix(from_slot, earlier, &base)?;
    let mut read = all.reader();
    let mut accepted = Vec::new();
    for slot in (apply.slot.0 + 1..=last.0).map(Slot) {
        let fragment = group.record(slot).expect("the run has passed this slot");
        let (header, body) = read(fragment)?;
        // At this ballot the plan prefers the value to every single replica's.
        accepted.push((group.promised, value_in(&header, &body, slot)?));
    }
    let evidence = ReplicaState {
        replica: MERGED,
        sound: false,
        promised: group.promised,
        configuration: apply.configuration.clone().unwrap_or_default(),
        gone: joined.gone,
        chosen: apply.slot,
        told: group.commit.max(apply.slot),
        accepted,
    };
    let mut requests = RequestTable::default();
    for replica in replicas {
        for page in replica.requests.pages(base.request_span()) {
            requests.insert_page(page);
        }
    }
    let group =
        FoundGroup { id, uid, stay: 0, evidence, base, prefix: joined.prefix, has_holes: false, apply, requests };
    Ok(MergedLog { group, from, skipped, lost: [joined.lost, lost].concat() })
}

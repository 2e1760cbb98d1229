//! Merges a group's [fragments](super::fragments) and checkpoints into one log.
//!
//! A *run* begins at an apply state, and takes each slot from any WAL that has an intact copy. It ends at a slot that
//! none has. For a state machine, the latest run that can rebuild it becomes the log. A group without checkpoints keeps
//! all runs, and the slots between them stay damaged, so that readers get errors there.
//!
//! Invariant: a value is in a run's chosen prefix only if a commit index or a later chained checksum confirms it.

use std::ops::{Range, RangeInclusive};

use synod_core::{Body, Slot};

use super::RepairError;
use super::copy::is_placeholder;
use super::fragments::{FoundValue, Fragments, GroupFragments};
use super::plan::{MERGED, ReplicaState};
use super::survey::{FoundCheckpoint, FoundGroup, value_in};
use crate::api::groups::catalog_number;
use crate::api::outcome::{GroupId, NodeId};
use crate::codec::persist::base_of;
use crate::state::apply::{ApplyState, Effect};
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

/// The runs before the last one, with the holes between them.
#[derive(Default)]
struct EarlierRuns {
    /// The slot after which the first run begins.
    start: Option<Slot>,
    readable: Vec<(Slot, u64, u64)>,
    holes: Vec<RangeInclusive<Slot>>,
    lost: Vec<Range<u64>>,
}

impl EarlierRuns {
    /// Adds the confirmed slots of a run, and the hole from there up to the state `next`.
    fn add(&mut self, run: Run, next: &ApplyState) {
        let end = run.confirmed.at_entry_boundary();
        self.start.get_or_insert(run.base.slot);
        self.readable.extend(run.readable.into_iter().filter(|(_, _, index)| *index < end.next_index));
        self.lost.extend(run.lost.into_iter().filter(|lost| lost.start < end.next_index));
        self.holes.push(end.slot.next()..=next.slot);
        if end.next_index < next.next_index {
            self.readable.push((end.slot.next(), 1, end.next_index));
            self.lost.push(end.next_index..next.next_index);
        }
    }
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
}

/// Merges a group's log. `replicas` are its logs in the survivors' current WALs, each up to the first damage.
pub(super) fn merge(
    all: &Fragments,
    id: GroupId,
    uid: u128,
    replicas: &[&FoundGroup],
    checkpoints: &[FoundCheckpoint],
    passes_damage: bool,
) -> Result<MergedLog, RepairError> {
    let none = GroupFragments::default();
    let group = all.groups.get(&uid).unwrap_or(&none);
    let sources = Sources { all, group, checkpoints, passes_damage };
    let mut best = sources.run_from(ApplyState::default(), None)?;
    let mut end = best.last;
    let mut skipped = None;
    // The end of a lagging replica's log is no damage.
    let trimmed = replicas.iter().map(|replica| replica.evidence.gone).fold(group.trimmed, Slot::max);
    let mut earlier = EarlierRuns::default();
    while let Some(run) = sources.run_after(end)? {
        end = run.last;
        let has_entries = best.confirmed.next_index > best.base.next_index || earlier.start.is_some();
        // A log that begins later may have lost its start instead of trimming it, so the earlier entries are kept.
        if passes_damage && has_entries {
            let next = run.base.clone();
            earlier.add(std::mem::replace(&mut best, run), &next);
            continue;
        }
        // A catalog's apply state is all its state.
        let is_whole = catalog_number(id).is_some() || sources.rebuilds_state(&run);
        if is_whole || best.last < trimmed || !sources.rebuilds_state(&best) {
            if best.last > best.base.slot {
                skipped = Some(best.last.next());
            }
            best = run;
        }
    }
    let Run { base, confirmed: apply, last, from, lost, .. } = best;
    let mut read = all.reader();
    let mut accepted = Vec::new();
    for slot in (apply.slot.0 + 1..=last.0).map(Slot) {
        let fragment = group.record(slot).expect("the run has passed this slot");
        let (header, body) = read(fragment)?;
        // At this ballot the plan prefers the value to every single replica's.
        accepted.push((group.promised, value_in(&header, &body, slot)?));
    }
    // A group that has migrated between shards has entries before its first apply state.
    let is_chosen = |slot| group.value(Slot(slot)).is_some_and(|value| value.is_chosen);
    let earliest = replicas
        .iter()
        .filter(|replica| replica.base.slot == base.slot && (replica.evidence.gone.0 + 1..=base.slot.0).all(is_chosen))
        .min_by_key(|replica| replica.evidence.gone);
    let (gone, readable) = match (earlier.start, earliest) {
        (Some(start), _) => (start, earlier.readable),
        (None, Some(replica)) => (replica.evidence.gone, replica.readable.clone()),
        (None, None) => (base.slot, Vec::new()),
    };
    let evidence = ReplicaState {
        replica: MERGED,
        sound: false,
        promised: group.promised,
        configuration: apply.configuration.clone().unwrap_or_default(),
        gone,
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
    let group = FoundGroup { id, uid, stay: 0, evidence, base, readable, apply, requests, holes: earlier.holes };
    Ok(MergedLog { group, from, skipped, lost: [earlier.lost, lost].concat() })
}

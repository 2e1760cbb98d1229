//! Merges a group's [fragments](super::fragments) and checkpoints into one log.
//!
//! A *run* begins at an apply state, and takes each slot from any WAL that has an intact copy. It ends at a slot that
//! none has. The latest run becomes the log, unless only an earlier one can rebuild a state machine.
//!
//! Invariant: a value is in a run's chosen prefix only if a commit index or a later chained checksum confirms it.

use synod_core::Slot;

use super::RepairError;
use super::fragments::{Fragments, GroupFragments};
use super::plan::{MERGED, ReplicaState};
use super::survey::{FoundCheckpoint, FoundGroup, value_in};
use crate::api::groups::catalog_number;
use crate::api::outcome::{GroupId, NodeId};
use crate::codec::persist::base_of;
use crate::state::apply::ApplyState;
use crate::state::requests::table::RequestTable;

/// A group's merged log.
pub(super) struct MergedLog {
    pub(super) group: FoundGroup,
    /// The node that has contributed the end of the log, unless the log is empty.
    pub(super) from: Option<NodeId>,
    /// A chosen slot without an intact copy, because of which intact slots before it are left out.
    pub(super) skipped: Option<Slot>,
}

struct Run {
    base: ApplyState,
    /// The state after the confirmed slots.
    confirmed: ApplyState,
    last: Slot,
    from: Option<NodeId>,
}

struct Sources<'a> {
    all: &'a Fragments,
    group: &'a GroupFragments,
    checkpoints: &'a [FoundCheckpoint],
}

impl Sources<'_> {
    fn run_from(&self, base: ApplyState, mut from: Option<NodeId>) -> Result<Run, RepairError> {
        let (mut read, mut state) = (self.all.reader(), base.clone());
        // The state before the first value that is still unconfirmed.
        let mut confirmed = None;
        while let Some((fragment, is_chosen)) = self.group.value(state.slot.next()) {
            let slot = state.slot.next();
            if !is_chosen {
                confirmed.get_or_insert_with(|| state.clone());
            }
            state.apply(slot, &value_in(read(fragment)?, slot)?);
            from = Some(self.all.logs[fragment.log].0);
            let checkpoint = self.checkpoints.iter().find(|of| of.state.slot == slot).map(|of| of.state.chain);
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
        Ok(Run { base, last: state.slot, confirmed: confirmed.unwrap_or(state), from })
    }

    /// The run from the first apply state after a slot.
    fn run_after(&self, slot: Slot) -> Result<Option<Run>, RepairError> {
        let checkpoint = self.checkpoints.iter().filter(|of| of.state.slot > slot).min_by_key(|of| of.state.slot);
        match self.group.states.range(slot.next()..).next() {
            Some((slot, (_, fragment))) if checkpoint.is_none_or(|of| *slot <= of.state.slot) => {
                let (header, body) = self.all.reader()(fragment)?;
                base_of(&header, &body).map(|(state, _)| self.run_from(state, Some(self.all.logs[fragment.log].0)))
            }
            _ => checkpoint.map(|of| self.run_from(of.state.clone(), Some(of.node))),
        }
        .transpose()
    }

    /// Whether a run has entries, and an empty state machine can reach its end.
    fn rebuilds_state(&self, run: &Run) -> bool {
        let has_checkpoint = self.checkpoints.iter().any(|of| (run.base.slot..=run.last).contains(&of.state.slot));
        run.confirmed.next_index > 1 && (run.base.next_index == 1 || has_checkpoint)
    }
}

/// Merges a group's log. `replicas` are its logs in the survivors' current WALs, each up to the first damage.
pub(super) fn merge(
    all: &Fragments,
    (id, uid): (GroupId, u128),
    replicas: &[&FoundGroup],
    checkpoints: &[FoundCheckpoint],
) -> Result<MergedLog, RepairError> {
    let none = GroupFragments::default();
    let group = all.groups.get(&uid).unwrap_or(&none);
    let sources = Sources { all, group, checkpoints };
    let mut best = sources.run_from(ApplyState::default(), None)?;
    let (mut end, mut skipped) = (best.last, None);
    // The end of a lagging replica's log is no damage.
    let trimmed = replicas.iter().map(|replica| replica.evidence.gone).fold(group.trimmed, Slot::max);
    while let Some(run) = sources.run_after(end)? {
        end = run.last;
        // A catalog's apply state is all its state.
        let is_whole = catalog_number(id).is_some() || sources.rebuilds_state(&run);
        if is_whole || best.last < trimmed || !sources.rebuilds_state(&best) {
            skipped = (best.last > best.base.slot).then_some(best.last.next()).or(skipped);
            best = run;
        }
    }
    let Run { base, confirmed: apply, last, from } = best;
    let (mut read, mut accepted) = (all.reader(), Vec::new());
    for slot in (apply.slot.0 + 1..=last.0).map(Slot) {
        let (fragment, _) = group.value(slot).expect("the run has passed this slot");
        // At this ballot the plan prefers the value to every single replica's.
        accepted.push((group.promised, value_in(read(fragment)?, slot)?));
    }
    // A group that has migrated between shards has entries before its first apply state.
    let is_chosen = |slot| group.value(Slot(slot)).is_some_and(|(_, is_chosen)| is_chosen);
    let earliest = replicas
        .iter()
        .filter(|of| of.base.slot == base.slot && (of.evidence.gone.0 + 1..=base.slot.0).all(is_chosen))
        .min_by_key(|of| of.evidence.gone);
    let (gone, readable) = earliest.map_or((base.slot, Vec::new()), |of| (of.evidence.gone, of.readable.clone()));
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
        replica.requests.pages(base.request_span()).for_each(|page| requests.insert_page(page));
    }
    Ok(MergedLog { group: FoundGroup { id, uid, stay: 0, evidence, base, readable, apply, requests }, from, skipped })
}

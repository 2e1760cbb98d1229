//! What a replica lacks, for its readers, for operators, and for the replicas that are about to go.

use std::ops::Range;

use synod_core::Slot;

use super::{GroupRepair, RepairState, Repairs};
use crate::api::holes::{Hole, HoleState, NeededCopy};
use crate::api::outcome::NodeId;
use crate::api::reads::ReadError;
use crate::protocol::texts::NO_GOOD_COPY;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::shard::storage::copies::{leaving_nodes, other_voters};
use crate::state::group_idx::GroupIdx;
use crate::state::holdings::Needed;
use crate::state::ranges::IndexRanges;

impl GroupRepair {
    /// The entries in the group's log that cannot be read.
    pub(super) fn lacking(&self, group: &Group) -> IndexRanges {
        group.entries_of(group.retention.holes.iter().chain(self.damage.slots()))
    }

    pub(super) fn count_needed_holes(&mut self, group: &Group) {
        let entries = group.entries_of(group.retention.holes.iter());
        self.needed_holes = entries.within(group.floor().0..u64::MAX).count() as u64;
    }

    /// Ends the wait for holes that every replica has reported to have too.
    pub(super) fn judge_holes(&mut self, group: &Group, cx: &Context, peers: &Peers) {
        // A replica that has yet to learn the voters cannot tell whether all of them have reported.
        let knows_voters = !group.replica.configuration().voters.is_empty();
        let is_lost = |indexes: Range<u64>| state_of(&indexes, group, cx, peers) == HoleState::Lost;
        self.search.set_hopeless(knows_voters && self.damage.is_empty() && self.lacking(group).iter().all(is_lost));
    }
}

impl Repairs {
    pub(crate) fn has_damaged_records(&self, idx: GroupIdx) -> bool {
        self.groups.get(&idx).is_some_and(|repair| !repair.damage.is_empty())
    }

    /// Whether a group must wait with its migration. Its damage then becomes holes, unless it is repaired soon.
    pub(crate) fn holds_up_migration(&mut self, idx: GroupIdx) -> bool {
        let Some(repair) = self.groups.get_mut(&idx) else { return false };
        repair.holds_up_migration = !repair.damage.is_empty();
        // A migration copies only the values that are in use.
        repair.holds_up_migration || !repair.appended.is_empty()
    }

    /// Whether a group is about to get needed entries for its holes.
    pub(crate) fn expects_entries(&self, idx: GroupIdx) -> bool {
        self.groups
            .get(&idx)
            .is_some_and(|repair| repair.needed_holes > 0 && repair.search.state() == RepairState::Pending)
    }

    fn lacking(&self, group: &Group) -> IndexRanges {
        self.groups.get(&group.idx).map(|repair| repair.lacking(group)).unwrap_or_default()
    }

    /// The entries above the floor that cannot be read.
    pub(crate) fn missing(&self, group: &Group) -> Vec<Range<u64>> {
        let Some(repair) = self.groups.get(&group.idx) else { return Vec::new() };
        repair.lacking(group).within(group.floor().0..u64::MAX).collect()
    }

    /// The [missing](Self::missing) entries, with their prospects.
    pub(crate) fn holes(&self, group: &Group, cx: &Context, peers: &Peers) -> Vec<Hole> {
        let hole = |indexes: Range<u64>| Hole { state: state_of(&indexes, group, cx, peers), indexes };
        self.missing(group).into_iter().map(hole).collect()
    }

    /// The first of some nodes whose copy of the group must stay, because this replica lacks entries of it.
    pub(crate) fn needed_copy(&self, group: &Group, nodes: &[NodeId], cx: &Context) -> Option<NeededCopy> {
        let held = group.entries_without(&self.lacking(group));
        nodes.iter().find_map(|&node| {
            let Needed(indexes) = group.may_release(node, &held, cx).err()?;
            let has_reported = group.retention.peers.of(node, cx.now_ns).is_some();
            Some(NeededCopy { node, first_index: indexes.start, last_index: indexes.end - 1, has_reported })
        })
    }

    /// The state of the repair that a read of these slots from the WAL must wait for, if any.
    pub(crate) fn repair_of_slots(&self, idx: GroupIdx, slots: Range<u64>, group: &Group) -> Option<RepairState> {
        let GroupRepair { damage, search, .. } = self.groups.get(&idx)?;
        let in_wal = group.retention.reclaimed_to.next()..=group.replica.log().floor();
        let is_awaited =
            |slot: Slot| in_wal.contains(&slot) && (damage.lacks(slot) || group.retention.holes.contains(slot));
        if slots.map(Slot).any(is_awaited) { Some(search.state()) } else { None }
    }

    /// Like [`Self::repair_of_slots`], for an applied entry.
    pub(crate) fn repair_of_entry(&self, idx: GroupIdx, index: u64, group: &Group) -> Option<RepairState> {
        self.groups.get(&idx)?;
        let position = group.indexes.partition_point(|(_, first)| *first <= index).checked_sub(1)?;
        let (slot, _) = group.indexes.at(position);
        self.repair_of_slots(idx, slot.0..slot.0 + group.indexes.slots(slot), group)
    }

    /// The error for a reader of an entry that the replica lacks; `None` while the reader should wait.
    pub(crate) fn damage_error(
        &self,
        state: RepairState,
        group: &Group,
        index: u64,
        cx: &Context,
        peers: &Peers,
    ) -> Option<ReadError> {
        let damage = format!("the WAL record of index {index} in group {} is damaged on this node", group.ids.id);
        // The search may have failed for other slots of a span, which are trimmed or lost everywhere.
        let is_elsewhere = || matches!(state_of(&(index..index + 1), group, cx, peers), HoleState::Filling(_));
        let text = match state {
            RepairState::Pending => return None,
            RepairState::Failed if !is_elsewhere() => {
                let intact = self.lacking(group).next_from(index).map_or(index + 1, |lost| lost.end);
                format!(
                    "{damage}, and {NO_GOOD_COPY}. The next intact entry has index {intact}. Read on from there, or \
                     restore the segment file from a backup"
                )
            }
            RepairState::Overdue | RepairState::Failed => {
                format!("{damage}, and no other replica has sent a copy yet: check that all nodes are up")
            }
        };
        Some(ReadError::Disk(text))
    }
}

/// The nodes that must have been asked before damage becomes a hole.
pub(super) fn possible_holders(group: &Group, cx: &Context, peers: &Peers) -> Vec<NodeId> {
    let mut nodes = [other_voters(group, cx), leaving_nodes(group, cx, peers)].concat();
    nodes.retain(|node| !group.retention.peers.is_written_off(*node, cx.now_ns));
    nodes
}

/// The prospects of entries that a replica lacks, according to the other replicas' reports.
fn state_of(indexes: &Range<u64>, group: &Group, cx: &Context, peers: &Peers) -> HoleState {
    let report = |node: NodeId| group.retention.peers.of(node, cx.now_ns);
    let has_some =
        |node: &NodeId| report(*node).is_some_and(|theirs| theirs.entries.within(indexes.clone()).next().is_some());
    let replicas = Vec::from_iter(peers.replica_peers(group).into_iter().map(|peer| peers[peer].node));
    if let Some(node) = replicas.iter().copied().find(has_some) {
        return HoleState::Filling(node);
    }
    // A learner has a copy too.
    let mut holders = possible_holders(group, cx, peers).into_iter().chain(replicas);
    let silent = holders.find(|node| report(*node).is_none() && !cx.config.is_witness(*node));
    silent.map_or(HoleState::Lost, HoleState::Awaits)
}

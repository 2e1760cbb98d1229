//! Creates and deletes this node's replicas of placed groups to match its catalogs.
//!
//! Invariant: the WAL records the catalog's applied slot before a new replica's first record, and durably before an old
//! replica is deleted. Recovery therefore finds all of a replica's votes or none.

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Record, Slot};

use super::Placed;
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, Rejection, TransferError};
use crate::api::reads::ReadError;
use crate::codec::persist::{record_header, stay_header};
use crate::codec::wire::placement::PlacementMessage;
use crate::shard::Shard;
use crate::shard::elections::early_tries;
use crate::shard::events::Event;
use crate::shard::group::{GroupKind, GroupNames};
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Stage};

impl Shard {
    /// Reconciles the changed groups. Called once a turn.
    pub(in crate::shard) fn follow_assignments(&mut self) {
        while let Some(id) = self.placing.changed.pop_first() {
            if !self.follow_assignment(id) {
                self.placing.later.insert(id);
            }
        }
    }

    /// Reconciles one group. Returns false if it must be retried.
    fn follow_assignment(&mut self, id: GroupId) -> bool {
        let Some((place, directory)) = self.directory_of(id) else {
            return true;
        };
        let Some(assignment) = directory.assignment(id).cloned() else { return true };
        if let Err(reason) = self.shard_map.check_with_directory(id) {
            self.fail(reason);
            return true;
        }
        let made = directory.find(id).map_or(Slot::ZERO, |(slot, _)| slot);
        // The group must first migrate back to its home shard.
        if self.moves.is_moving(id) || self.placement.away(id).is_some() {
            return false;
        }
        let stay = assignment.stay_of(self.node);
        if let Some(at) = self.groups.find(id) {
            let group = &self.groups[at];
            if group.kind != GroupKind::of(made) {
                return false;
            }
            if stay == Some(group.stay) || is_any(AnyBug::MovedReplicasComeBack) && group.placed.is_none() {
                self.assign(at, assignment);
                return true;
            }
            if !self.started || !self.may_evict(place, at) {
                return false;
            }
            self.evict(at);
        }
        let Some(stay) = stay else { return true };
        if self.started {
            self.begin_stay(place, (id, made), stay, assignment);
        }
        self.started
    }

    /// Records a catalog's applied slot as chosen, and returns the WAL frame. The commands precede it in the WAL.
    pub(in crate::shard) fn record_directory(&mut self, place: GroupIdx) -> u64 {
        let directory = &self.groups[place];
        self.frames.push(&record_header(directory.names.uid, directory.apply.slot, &Record::Chosen), &[]).0.id
    }

    fn begin_stay(&mut self, directory: GroupIdx, (id, made): (GroupId, Slot), stay: u64, assignment: Assignment) {
        self.record_directory(directory);
        if stay > 0 {
            let uid = self.made.maker.config.uid_of_group(id, made);
            self.frames.push(&stay_header(uid, stay), &[]);
            self.tell_all(&PlacementMessage::Stays(vec![(uid, stay)]));
        }
        let Some(at) = self.add_group(id, made, stay) else { return };
        self.push_summary(at);
        self.assign(at, assignment);
        self.begin_group(at);
    }

    /// Updates a replica with its group's assigned nodes.
    fn assign(&mut self, at: GroupIdx, assignment: Assignment) {
        let (group, config) = (&mut self.groups[at], &self.made.maker.config);
        let first = assignment.wanted.iter().map(|of| of.node).find(|node| !config.is_witness(*node));
        group.preferred = config.preferred_leader.filter(|node| assignment.wants(*node)).or(first).unwrap_or(0);
        if group.placed.is_none() {
            group.early_tries = early_tries(group.preferred == self.node && group.stay == 0);
        }
        if assignment.stage != Stage::Settled {
            self.placing.moving.insert(at);
        }
        let ends = assignment.wanted.is_empty();
        if group.placed.as_ref().is_none_or(|placed| placed.assignment != assignment) {
            let placed = Placed {
                assignment,
                due_ns: 0,
                goal: None,
                caught_up: Vec::new(),
                handed_over: false,
                awaited_by: None,
            };
            group.placed = Some(Box::new(placed));
        }
        if ends && !std::mem::replace(&mut group.ending, true) {
            self.reject_open(at, Rejection::GroupDropped);
        }
        let sources: Vec<usize> = self.sharers(at).into_iter().map(|peer| self.peers[peer].place).collect();
        sources.iter().for_each(|place| self.need(*place, true));
        self.groups[at].replica.learn_only_from(sources);
        if self.groups[at].replica.leads() {
            self.note_stray(at);
        }
    }

    fn may_evict(&mut self, directory: GroupIdx, at: GroupIdx) -> bool {
        let frame = self.placing.leaving.get(&at).copied().unwrap_or_else(|| self.record_directory(directory));
        self.placing.leaving.insert(at, frame);
        // A state machine that is returned after the eviction would delete the next incarnation's data.
        let group = &self.groups[at];
        !group.checkpoints.is_under_way() && !group.is_machine_lent() && self.frames.waits(frame).is_none()
    }

    fn evict(&mut self, at: GroupIdx) {
        let GroupNames { id, .. } = self.groups[at].names;
        self.end_own_removal(at);
        let readers: Vec<_> = self.readers(at).map(|(name, _)| (id, name.to_owned(), None)).collect();
        self.placing.readers.extend(readers);
        let group = &mut self.groups[at];
        // After a WAL reset, the node replays the catalog's past evictions. These must not delete current data.
        if let Some(machine) = group.machine.as_mut().filter(|_| group.apply.next_index > 1) {
            machine.dropped();
        }
        if let GroupKind::Made(slot) = group.kind {
            self.made.leave_node(group, slot);
        }
        let is_dropped = self.directory_of(id).is_some_and(|(_, directory)| directory.is_ending(id));
        tracing::info!(group = id, is_dropped, "a group has left this node");
        self.retire(at, TransferError::UnknownGroup(id), MembershipError::Unknown, &ReadError::UnknownGroup(id));
        self.tell_event(if is_dropped { Event::GroupDropped { group: id } } else { Event::GroupLeft { group: id } });
    }

    /// Clears the placement state of a deleted replica, and notifies the peers.
    pub(in crate::shard) fn forget_placement(&mut self, at: GroupIdx) {
        self.placing.leaving.remove(&at);
        let group = &self.groups[at];
        if group.stay > 0 {
            self.tell_all(&PlacementMessage::Stays(vec![(group.names.uid, 0)]));
        }
    }
}

//! What an archive holds after a manifest: a function of all records so far. A summary stores it.
//!
//! Invariant: a record that does not continue the state has no effect. So rival archivers need no lock.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use synod::GroupId;
use synod::backup::{GroupState, LastRequest, Opening};

use crate::format::{Absences, Change, Checkpoint, Manifest, Position, Record, Time};
use crate::timeline::Timeline;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) position: Position,
    pub(crate) cluster: String,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// The losses since the floor.
    pub(crate) losses: Vec<Loss>,
    #[serde(deserialize_with = "crate::format::appended")]
    pub(crate) timeline: Timeline,
    #[serde(deserialize_with = "crate::format::appended")]
    pub(crate) absences: Absences,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub(crate) group: GroupId,
    /// The last point without the loss.
    pub(crate) before: Position,
    /// The entries that are missing; `None` if the group was dropped.
    pub(crate) gap: Option<Range<u64>>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) uid: u128,
    /// The first index that the archive has: where it took the group up, or where the floor begins.
    origin: u64,
    /// The entries that were archived since the last gap. Some may be pruned.
    pub(crate) entries: Range<u64>,
    /// The highest first index of a leader's log with which the archive has caught up. Replicas trim on their own.
    first_index: u64,
    /// The newest state, with all requests. It may be ahead of the entries.
    /// Here `is_restoring` means that a restore explains a log that begins late.
    pub(crate) state: GroupState,
    /// The newest checkpoint. The entries continue from it.
    pub(crate) checkpoint: Option<Checkpoint>,
    /// When that checkpoint, or else the group's first state, was archived.
    pub(crate) base_time: Time,
}

impl State {
    pub(crate) fn group(&self, id: GroupId, uid: u128) -> Option<&Group> {
        self.groups.get(&id).filter(|group| group.uid == uid)
    }

    /// Takes the entries that a floor does not need out of every point.
    pub(crate) fn prune_to(&mut self, floor: &Self) {
        for (id, group) in &mut self.groups {
            group.origin = group.origin.max(floor.group(*id, group.uid).map_or(0, Group::kept_index));
        }
    }

    /// Compares the parts that depend neither on the floor nor on the writer's release.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        fn facts(of: &State) -> impl Iterator<Item = impl PartialEq> {
            of.groups.iter().map(|(id, group)| (id, group.uid, &group.entries, &group.state, group.checkpoint))
        }
        self.position == other.position && facts(self).eq(facts(other))
    }

    /// The last points of the dropped groups with an id, newest first.
    pub(crate) fn drops(&self, id: GroupId) -> impl Iterator<Item = Position> {
        self.losses.iter().rev().filter(move |loss| loss.group == id && loss.gap.is_none()).map(|loss| loss.before)
    }

    /// Applies a manifest, and removes its records that have no effect.
    pub(crate) fn advance(&mut self, manifest: &mut Manifest) {
        let position = manifest.position;
        manifest.records.retain(|record| self.apply(record, position));
        self.losses.retain(|loss| loss.before.sequence >= position.floor);
        self.timeline.advance(self.position, manifest, self.groups.values().all(Group::is_caught_up));
        self.position = position;
        if let Some(absences) = &manifest.absences {
            self.absences.clone_from(absences);
        }
        // The writer's survey is older than its records.
        self.absences.half_restored.retain(|id| self.groups.get(id).is_none_or(Group::is_unused));
    }

    /// Applies a record of the next manifest. Returns whether the record has had an effect.
    fn apply(&mut self, &Record { group: id, uid, ref change }: &Record, next: Position) -> bool {
        let group = match (self.groups.get_mut(&id), change) {
            (Some(group), _) if group.uid == uid => group,
            (None, Change::State { since: 0, state }) => {
                let first_index = state.bounds.first_index;
                let state = (**state).clone();
                let entries = first_index..first_index;
                self.groups.insert(
                    id,
                    Group {
                        uid,
                        origin: first_index,
                        entries,
                        first_index,
                        state,
                        checkpoint: None,
                        base_time: next.time,
                    },
                );
                return true;
            }
            _ => return false,
        };
        let Range { start, end } = group.entries.clone();
        let loss = |gap| Loss { group: id, before: self.position, gap };
        match change {
            Change::State { since, state } if group.is_updated_by(*since, state) => group.update(state),
            Change::Entries { indexes, piece } if indexes.contains(&end) && piece.object.sequence >= next.floor => {
                group.entries.end = indexes.end;
            }
            Change::Gap(gap) if gap.start == end => {
                group.entries = gap.end..gap.end;
                group.checkpoint = None;
                if gap.start == 1 && group.state.is_restoring {
                    // A restore has made the empty group begin there.
                    group.origin = gap.end;
                } else {
                    self.losses.push(loss(Some(gap.clone())));
                }
            }
            Change::Checkpoint { checkpoint, follows }
                if *follows == group.checkpoint
                    && (follows.map_or(start, |last| last.index + 1)..=end)
                        .contains(&checkpoint.index.saturating_add(1))
                    && checkpoint.layout.object.sequence >= next.floor =>
            {
                group.checkpoint = Some(*checkpoint);
                group.base_time = next.time;
            }
            Change::Dropped => {
                self.losses.push(loss(None));
                return self.groups.remove(&id).is_some();
            }
            _ => return false,
        }
        if group.is_caught_up() {
            group.first_index = group.first_index.max(group.state.bounds.first_index);
        }
        true
    }
}

impl Group {
    pub(crate) fn is_caught_up(&self) -> bool {
        self.entries.end >= self.state.bounds.next_index
    }

    pub(crate) fn origin(&self) -> u64 {
        self.origin
    }

    /// Whether the group has never had an entry.
    pub(crate) fn is_unused(&self) -> bool {
        self.state.bounds.next_index == 1
    }

    /// The first entry since the last gap that is not pruned.
    pub(crate) fn stored_index(&self) -> u64 {
        self.entries.start.max(self.origin)
    }

    /// The first entry that a restore needs; `None` if the group's state machine could not be restored.
    pub(crate) fn restore_index(&self) -> Option<u64> {
        let stored = self.stored_index();
        let needed = match self.checkpoint {
            Some(checkpoint) => checkpoint.index.saturating_add(1),
            None if self.state.has_machine => 1,
            None => self.first_index.max(stored),
        };
        (stored..=self.entries.end).contains(&needed).then_some(needed)
    }

    /// The group when an entry was its last, without a checkpoint. `before` is its last state without that entry, if any.
    pub(crate) fn ending_with(&self, index: u64, before: Option<&Self>, gaps: &[Range<u64>]) -> Option<Self> {
        let (first_index, start) = before.map_or((0, 0), |before| (before.first_index, before.entries.start));
        let start = gaps.iter().filter(|gap| gap.start <= index).map(|gap| gap.end).fold(start, u64::max);
        let mut group = Self { first_index, entries: start..index + 1, checkpoint: None, ..self.clone() };
        group.state.bounds.is_sealed = false;
        group.state.bounds.next_index = index + 1;
        (start <= index + 1).then_some(group)
    }

    /// The first entry that is kept if this state is the floor.
    pub(crate) fn kept_index(&self) -> u64 {
        self.restore_index().unwrap_or(self.stored_index())
    }

    pub(crate) fn opening(&self) -> (Opening, &[LastRequest]) {
        let GroupState { bounds, requests, .. } = &self.state;
        let next_index = self.entries.end;
        let opening = Opening {
            next_index,
            writer_epoch: bounds.writer_epoch,
            is_sealed: bounds.is_sealed && self.is_caught_up(),
        };
        (opening, &requests[..requests.partition_point(|request| request.index < next_index)])
    }

    fn is_updated_by(&self, since: u64, new: &GroupState) -> bool {
        let progress = |of: &GroupState| (of.bounds.next_index, of.bounds.writer_epoch, of.bounds.is_sealed);
        let facts = |of: &GroupState| (of.bounds, of.keep, of.has_machine, of.takes_checkpoints);
        since <= self.state.bounds.next_index
            && progress(new) >= progress(&self.state)
            && facts(new) != facts(&self.state)
    }

    fn update(&mut self, new: &GroupState) {
        let old = std::mem::replace(&mut self.state, new.clone());
        let renewed: HashSet<u64> = new.requests.iter().map(|request| request.client).collect();
        let is_kept = |old: &LastRequest| old.index >= new.first_request_index && !renewed.contains(&old.client);
        self.state.requests.splice(..0, old.requests.into_iter().filter(is_kept));
        self.state.formats = old.formats;
    }
}

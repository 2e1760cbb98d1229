//! What an archive holds after a manifest: a function of all records so far. A summary stores it.
//!
//! Invariant: a record that does not continue the state has no effect. So rival archivers need no lock.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use synod::GroupId;
use synod::backup::{GroupState, LastRequest, Opening};

use crate::format::{Change, Checkpoint, Manifest, Position, Record, Time};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) position: Position,
    pub(crate) cluster: String,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// The losses since the floor.
    pub(crate) losses: Vec<Loss>,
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
    /// The index at which the archive took the group up.
    origin: u64,
    /// The entries that were archived since the last gap. Some may be pruned.
    pub(crate) entries: Range<u64>,
    /// The log's first index when the archive last caught up.
    first_index: u64,
    /// The newest state, with all requests. It may be ahead of the entries.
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

    /// The first entry of a group in an archive that has this state as its floor.
    pub(crate) fn first_index(&self, id: GroupId, group: &Group) -> u64 {
        self.group(id, group.uid).map_or(group.origin, Group::kept_index)
    }

    /// Applies a manifest, and removes its records that have no effect.
    pub(crate) fn advance(&mut self, Manifest { position, records }: &mut Manifest) {
        records.retain(|record| self.apply(record, *position));
        self.losses.retain(|loss| loss.before.sequence >= position.floor);
        self.position = *position;
    }

    /// Applies a record of the next manifest. Returns whether the record has had an effect.
    pub(crate) fn apply(&mut self, &Record { group: id, uid, ref change }: &Record, next: Position) -> bool {
        let group = match (self.groups.get_mut(&id), change) {
            (Some(group), _) if group.uid == uid => group,
            (None, Change::State { since: 0, state }) => {
                let (first_index, state) = (state.bounds.first_index, (**state).clone());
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
        let (Range { start, end }, loss) =
            (group.entries.clone(), |gap| Loss { group: id, before: self.position, gap });
        match change {
            Change::State { since, state } if group.is_updated_by(*since, state) => group.update(state),
            Change::Entries { indexes, piece } if indexes.contains(&end) && piece.object.sequence >= next.floor => {
                group.entries.end = indexes.end;
            }
            Change::Gap(gap) if gap.start == end => {
                (group.entries, group.checkpoint) = (gap.end..gap.end, None);
                self.losses.push(loss(Some(gap.clone())));
            }
            Change::Checkpoint { checkpoint, follows }
                if *follows == group.checkpoint
                    && (group.restore_index().unwrap_or(start)..=end).contains(&checkpoint.index.saturating_add(1))
                    && checkpoint.layout.object.sequence >= next.floor =>
            {
                (group.checkpoint, group.base_time) = (Some(*checkpoint), next.time);
            }
            Change::Dropped => {
                self.losses.push(loss(None));
                return self.groups.remove(&id).is_some();
            }
            _ => return false,
        }
        if group.is_caught_up() {
            group.first_index = group.state.bounds.first_index;
        }
        true
    }
}

impl Group {
    pub(crate) fn is_caught_up(&self) -> bool {
        self.entries.end >= self.state.bounds.next_index
    }

    /// The first entry that a restore needs; `None` if the group's state machine could not be restored.
    pub(crate) fn restore_index(&self) -> Option<u64> {
        match self.checkpoint {
            Some(checkpoint) => Some(checkpoint.index + 1),
            None if self.state.has_machine => (self.entries.start == 1).then_some(1),
            None => Some(self.first_index.max(self.entries.start)),
        }
    }

    /// The first entry that is kept if this state is the floor.
    pub(crate) fn kept_index(&self) -> u64 {
        self.restore_index().unwrap_or(self.entries.start)
    }

    pub(crate) fn opening(&self) -> (Opening, &[LastRequest]) {
        let (GroupState { bounds, requests, .. }, next_index) = (&self.state, self.entries.end);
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

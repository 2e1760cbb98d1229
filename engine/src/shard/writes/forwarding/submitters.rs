//! A shard's submitters, and the schedule of their steps.
//!
//! Invariants:
//! - `bytes` is the sum over all submitters, except those in a step.
//! - A group with submissions is in `polled`.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::submitter::Submitter;
use crate::api::outcome::GroupId;

/// A tick polls this many groups, or one in [`POLL_TICKS`] if that is more.
const POLLS_MIN: usize = 32;
const POLL_TICKS: usize = 32;

/// The memory of one group's submitters.
pub(super) fn bytes_of(submitters: &[Submitter]) -> usize {
    if let [only] = submitters { only.bytes() } else { submitters.iter().map(Submitter::bytes).sum() }
}

#[derive(Default)]
struct Scheduled {
    submitters: Vec<Submitter>,
    is_due: bool,
    is_polled: bool,
}

#[derive(Default)]
pub(super) struct Submitters {
    by_group: FxHashMap<GroupId, Scheduled>,
    /// The groups to step in this turn.
    due: VecDeque<GroupId>,
    /// The groups to check in turn for timeouts and leader changes.
    polled: VecDeque<GroupId>,
    bytes: usize,
}

impl Submitters {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// The groups that have any state.
    #[cfg(feature = "simulation")]
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.by_group.keys().copied()
    }

    /// The groups with outstanding submissions.
    pub(super) fn busy_groups(&self) -> impl Iterator<Item = GroupId> {
        self.polled.iter().copied().filter(|group| bytes_of(&self.by_group[group].submitters) > 0)
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.by_group.contains_key(&group)
    }

    /// For changes that leave the submissions as they are, and need no step.
    pub(super) fn of_group(&mut self, group: GroupId) -> impl Iterator<Item = &mut Submitter> {
        self.by_group.get_mut(&group).into_iter().flat_map(|entry| entry.submitters.iter_mut())
    }

    /// Changes a group's submitters, and schedules their step: in this turn if they have submissions.
    pub(super) fn update(&mut self, group: GroupId, change: impl FnOnce(&mut Vec<Submitter>)) {
        let entry = self.by_group.entry(group).or_default();
        self.bytes -= bytes_of(&entry.submitters);
        change(&mut entry.submitters);
        let bytes = bytes_of(&entry.submitters);
        self.bytes += bytes;
        if bytes > 0 && !std::mem::replace(&mut entry.is_due, true) {
            self.due.push_back(group);
        }
        if !std::mem::replace(&mut entry.is_polled, true) {
            self.polled.push_back(group);
        }
    }

    /// Schedules the next groups for a step. A group without submissions gets a last one, which may free its state.
    pub(super) fn poll(&mut self) {
        debug_assert_eq!(self.bytes, self.by_group.values().map(|entry| bytes_of(&entry.submitters)).sum::<usize>());
        let count = self.polled.len().div_ceil(POLL_TICKS).max(POLLS_MIN).min(self.polled.len());
        for _ in 0..count {
            let group = self.polled.pop_front().expect("the count is within the queue");
            let entry = self.by_group.get_mut(&group).expect("a scheduled group has an entry");
            entry.is_polled = bytes_of(&entry.submitters) > 0;
            if entry.is_polled {
                self.polled.push_back(group);
            }
            if !std::mem::replace(&mut entry.is_due, true) {
                self.due.push_back(group);
            }
        }
    }

    /// The group that is due after this many others.
    pub(super) fn due(&self, position: usize) -> Option<GroupId> {
        self.due.get(position).copied()
    }

    #[inline(always)]
    pub(super) fn first(&self, group: GroupId) -> Option<&Submitter> {
        self.by_group.get(&group)?.submitters.first()
    }

    /// Takes out the submitters that are due next, until [`Self::end_step`].
    pub(super) fn begin_step(&mut self) -> Option<(GroupId, Vec<Submitter>)> {
        let group = self.due.pop_front()?;
        let entry = self.by_group.get_mut(&group).expect("a scheduled group has an entry");
        self.bytes -= bytes_of(&entry.submitters);
        Some((group, std::mem::take(&mut entry.submitters)))
    }

    pub(super) fn end_step(&mut self, group: GroupId, submitters: Vec<Submitter>) {
        let entry = self.by_group.get_mut(&group).expect("a scheduled group has an entry");
        self.bytes += bytes_of(&submitters);
        entry.submitters = submitters;
        entry.is_due = false;
        if !entry.is_polled && entry.submitters.is_empty() {
            self.by_group.remove(&group);
        }
    }

    /// Frees the state of groups that are gone. A scheduled group's state goes once its submissions have ended.
    pub(super) fn forget(&mut self, is_gone: impl Fn(GroupId) -> bool) {
        self.by_group.retain(|group, entry| {
            let is_gone = is_gone(*group);
            if is_gone {
                for submitter in &mut entry.submitters {
                    submitter.is_retired = true;
                }
            }
            entry.is_due || entry.is_polled || !is_gone
        });
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Submitter> {
        std::mem::take(self).by_group.into_values().flat_map(|entry| entry.submitters)
    }
}

#[cfg(test)]
mod tests {
    use super::super::submission::{Submission, SubmitReply};
    use super::*;
    use crate::api::batch::Entries;

    /// Steps the groups that are due, and returns them. With `finish`, their submitters end.
    fn step(all: &mut Submitters, finish: bool) -> Vec<GroupId> {
        let next = || {
            let (group, submitters) = all.begin_step()?;
            all.end_step(group, if finish { Vec::new() } else { submitters });
            Some(group)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_tick_polls_a_share_of_many_groups_and_finished_groups_leave_nothing() {
        let (mut all, groups) = (Submitters::default(), Vec::from_iter(0..4096));
        for group in groups.iter().chain(&groups) {
            let submission = Submission::new(Entries::one(b"x").unwrap(), 1, SubmitReply::One(Box::new(drop)));
            all.update(*group, |submitters| {
                submitters.resize_with(1, || Submitter::new(0, &submission));
                submitters[0].push(submission, 0, 1);
            });
        }
        assert_eq!(step(&mut all, false), groups);
        for share in groups.chunks(groups.len() / POLL_TICKS) {
            all.poll();
            assert_eq!(step(&mut all, true), share);
        }
        assert_eq!((all.bytes(), all.busy_groups().count()), (0, 0));
        for _ in 0..groups.len() / POLLS_MIN {
            all.poll();
            step(&mut all, true);
        }
        assert!(all.by_group.is_empty() && all.polled.is_empty());
    }
}

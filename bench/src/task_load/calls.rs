//! The entries that a shard's tasks are waiting for, and their account. Has no clock and makes no calls itself.

use std::collections::HashMap;

use synod::GroupId;

use crate::account::{Availability, Ending, Ledger, Scope};
use crate::messages::LoadPlan;
use crate::pace::Schedule;
use crate::stream::{Completion, Payloads, Stream};
use crate::trace::{CallTimes, EntryId, Sampled};
use crate::verify::{Acknowledged, Order, Stamp};

/// Identifies an entry that is due. In a closed loop, the entry's successor has the same id.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallId(usize);

/// An entry that a task is to send now.
pub(super) struct Call<'a> {
    pub(super) group: GroupId,
    pub(super) entry: &'a [u8],
    /// Unique among the entries in flight. In an open loop, the next entry takes the id of a task that has ended.
    pub(super) task: u64,
    /// Counts the task's calls, from 1.
    pub(super) number: u64,
}

/// How a [`Call`] has ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Outcome {
    pub(super) completion: Completion,
    /// The index of a committed entry, if it was reported.
    pub(super) index: Option<u64>,
}

impl From<Completion> for Outcome {
    fn from(completion: Completion) -> Self {
        Self { completion, index: None }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Task {
    calls: u64,
    pending: Option<Pending>,
}

/// An entry that is due, and has not ended.
#[derive(Debug, Clone, Copy)]
struct Pending {
    /// The position in [`Calls::groups`].
    idx: usize,
    due_ns: u64,
    /// `None` until the entry is in flight.
    stamp: Option<Stamp>,
    called_ns: u64,
    /// The group's highest acknowledged index when the call began.
    after_index: u64,
}

struct Group {
    stream: Stream,
    availability: Availability,
    /// The distance from the load's first group.
    offset: u64,
    /// Open loop: how many entries were taken from the schedule.
    scheduled: u64,
    /// The highest index that was acknowledged.
    acknowledged_index: u64,
}

pub(super) struct Calls {
    scope: Scope,
    schedule: Option<Schedule>,
    groups: Vec<Group>,
    /// By [`CallId`]. Not in tokio's tasks, because the account is closed while they still wait.
    tasks: Vec<Task>,
    free_ids: Vec<CallId>,
    payloads: Payloads,
    ledger: Ledger,
    call_times: Sampled<CallTimes>,
    is_closed: bool,
}

impl Calls {
    pub(super) fn new(plan: &LoadPlan, groups: &[GroupId], payloads: Payloads, scope: Scope, order: Order) -> Self {
        let group = |&id| Group {
            stream: Stream::new(id, plan.origin).with_order(order),
            availability: Availability::new(id),
            offset: id - plan.first_group,
            scheduled: 0,
            acknowledged_index: 0,
        };
        let groups = Vec::from_iter(groups.iter().map(group));
        let schedule = Schedule::new(plan.load, scope, plan.group_count());
        let mut ledger = Ledger::default();
        if let Some(schedule) = schedule {
            for group in &groups {
                schedule.of_group(group.offset).add_due(&mut ledger);
            }
        }
        Self {
            scope,
            schedule,
            groups,
            tasks: Vec::new(),
            free_ids: Vec::new(),
            payloads,
            ledger,
            call_times: Sampled::preallocated(),
            is_closed: false,
        }
    }

    pub(super) const fn schedule(&self) -> Option<Schedule> {
        self.schedule
    }

    /// Each group's index here, by its distance from the load's first group.
    pub(super) fn own_groups(&self) -> HashMap<u64, usize> {
        self.groups.iter().map(|group| group.offset).zip(0..).collect()
    }

    /// Makes the first entries of a closed loop due.
    pub(super) fn fill_windows(&mut self, window: u32, now_ns: u64) -> Vec<CallId> {
        let due_ns = now_ns.min(self.scope.start_ns);
        let mut ids = Vec::new();
        for idx in 0..self.groups.len() {
            self.ledger.add_due(&self.scope, due_ns, window.into());
            ids.extend((0..window).map(|_| self.add(idx, due_ns)));
        }
        ids
    }

    /// Takes a group's next entry from the schedule.
    pub(super) fn add_scheduled(&mut self, idx: usize, due_ns: u64) -> CallId {
        self.groups[idx].scheduled += 1;
        self.add(idx, due_ns)
    }

    fn add(&mut self, idx: usize, due_ns: u64) -> CallId {
        let id = self.free_ids.pop().unwrap_or_else(|| {
            self.tasks.push(Task::default());
            CallId(self.tasks.len() - 1)
        });
        self.tasks[id.0].pending = Some(Pending { idx, due_ns, stamp: None, called_ns: 0, after_index: 0 });
        id
    }

    /// Puts an entry in flight. `None` once the load is over.
    #[inline]
    pub(super) fn begin(&mut self, id: CallId, now_ns: u64) -> Option<Call<'_>> {
        if self.is_closed {
            return None;
        }
        let task = &mut self.tasks[id.0];
        let pending = task.pending.as_mut()?;
        let group = &mut self.groups[pending.idx];
        let stamp = group.stream.issue(1);
        pending.stamp = Some(stamp);
        pending.called_ns = now_ns;
        pending.after_index = group.acknowledged_index;
        task.calls += 1;
        let entry = self.payloads.entry(stamp);
        Some(Call { group: group.stream.group, entry, task: id.0 as u64, number: task.calls })
    }

    /// Ends an entry. In a closed loop, its successor is due at once.
    #[inline]
    pub(super) fn complete(&mut self, id: CallId, outcome: Outcome, now_ns: u64) {
        let Some(Pending { idx, due_ns, stamp: Some(stamp), called_ns, after_index }) = self.tasks[id.0].pending.take()
        else {
            unreachable!("only an entry in flight completes");
        };
        let group = &mut self.groups[idx];
        group.stream.complete(stamp, 1, outcome.completion);
        if let Some(index) = outcome.index {
            if index <= after_index {
                group.stream.note_order_violation();
            }
            group.acknowledged_index = group.acknowledged_index.max(index);
            if self.scope.measures(due_ns, now_ns) {
                let entry = EntryId { group: group.stream.group, index };
                self.call_times.add(entry, 1, |_| CallTimes::of_call(due_ns, called_ns, now_ns));
            }
        }
        let ending = outcome.completion.ending();
        group.availability.record(&self.scope, ending, due_ns, now_ns, &mut self.ledger);
        self.ledger.record(&self.scope, ending, due_ns, now_ns, 1);
        if self.schedule.is_some() {
            self.free_ids.push(id);
        } else if now_ns < self.scope.end_ns {
            self.ledger.add_due(&self.scope, now_ns, 1);
            self.tasks[id.0].pending = Some(Pending { idx, due_ns: now_ns, stamp: None, called_ns: 0, after_index: 0 });
        }
    }

    /// The records since the last call.
    pub(super) fn sample(&mut self) -> Ledger {
        std::mem::take(&mut self.ledger)
    }

    /// Lets no further entry begin, and returns the last records.
    pub(super) fn close(&mut self, now_ns: u64) -> Ledger {
        self.is_closed = true;
        let (scope, ledger) = (&self.scope, &mut self.ledger);
        for Pending { idx, due_ns, .. } in self.tasks.iter().filter_map(|task| task.pending) {
            self.groups[idx].availability.record(scope, Ending::Unfinished, due_ns, now_ns, ledger);
            ledger.record(scope, Ending::Unfinished, due_ns, now_ns, 1);
        }
        if let Some(schedule) = self.schedule {
            for group in &mut self.groups {
                let schedule = schedule.of_group(group.offset);
                if let Some(due_ns) = schedule.try_due_ns(group.scheduled) {
                    group.availability.record(scope, Ending::Unfinished, due_ns, now_ns, ledger);
                }
                schedule.record_rest(group.scheduled, now_ns, ledger);
            }
        }
        self.sample()
    }

    pub(super) const fn call_times(&self) -> &Sampled<CallTimes> {
        &self.call_times
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.groups.iter().map(|group| group.stream.in_flight()).sum()
    }

    /// The outcomes of all proposals. Those of the entries in flight are unknown.
    pub(super) fn outcomes(&self) -> Vec<(GroupId, Acknowledged)> {
        let mut all =
            Vec::from_iter(self.groups.iter().map(|Group { stream, .. }| (stream.group, stream.outcomes().clone())));
        for pending in self.tasks.iter().filter_map(|task| task.pending) {
            if let Some(Stamp { producer, sequence }) = pending.stamp {
                all[pending.idx].1.unknown(producer, sequence, 1);
            }
        }
        all
    }
}

#[cfg(test)]
mod tests;

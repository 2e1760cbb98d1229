//! Delivers committed batches to state machines: inline on the shard, or through a [queue](queue) and [jobs](job) on
//! apply threads.
//!
//! With apply threads a group has two watermarks: [`Group::machine_next`] is the next index to deliver, and
//! [`Group::applied_next`] the next to be applied. Outcomes, reads and checkpoints wait for the latter. When a queue is
//! full, the state machine catches up from the log later, as after a restart.
//!
//! Invariants:
//! - A state machine is either on its shard or in exactly one job.
//! - A group neither migrates nor restores a checkpoint while its state machine is in a job.
//! - The bytes in a shard's queues and jobs are bounded.

pub(crate) mod job;
pub(crate) mod queue;
pub(crate) mod stalls;

use std::collections::BTreeSet;

use synod_core::Slot;
use synod_core::planted::{AnyBug, Bug, is, is_any};

use self::job::{ApplyDone, ApplyJob, Delivery, Query, failure};
use self::queue::{ApplyQueue, OVERHEAD_BYTES};
use self::stalls::Stalls;
use super::Shard;
use super::group::{Group, Pending};
use crate::api::limits::{APPLY_QUEUE_BYTES_MAX, APPLY_QUEUES_BYTES_MAX};
use crate::marks::{Mark, mark};
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

/// A shard's apply queues and jobs.
#[derive(Default)]
pub(crate) struct Feeding {
    /// Byte limits for one queue, and for all queues and jobs together; `None` without apply threads.
    limits: Option<(usize, usize)>,
    bytes: usize,
    /// Groups that may have work for an apply thread. May contain duplicates.
    due: Vec<GroupIdx>,
    /// Groups whose next batch did not fit in the queues.
    starved: BTreeSet<GroupIdx>,
    jobs: Vec<ApplyJob>,
    loans: usize,
    /// The number of finished jobs.
    ended: u64,
    stalls: Stalls,
}

impl Feeding {
    pub(crate) fn on_shard(stalls: Stalls) -> Self {
        Self { stalls, ..Self::default() }
    }

    pub(crate) fn on_threads() -> Self {
        Self::on_threads_within(APPLY_QUEUE_BYTES_MAX, APPLY_QUEUES_BYTES_MAX)
    }

    pub(crate) fn on_threads_within(queue_bytes: usize, all_bytes: usize) -> Self {
        Self { limits: Some((queue_bytes, all_bytes)), ..Self::default() }
    }

    pub(crate) fn has_threads(&self) -> bool {
        self.limits.is_some()
    }

    /// Takes the jobs for the driver to run. Each returns through [`Shard::on_apply_done`].
    pub(crate) fn take_jobs(&mut self) -> impl Iterator<Item = ApplyJob> {
        self.jobs.drain(..)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.loans > 0 || !self.due.is_empty() || !self.starved.is_empty()
    }

    pub(super) fn stalls(&self) -> u64 {
        self.stalls.count()
    }

    /// Drops the jobs that the driver has not taken, including their queries.
    pub(super) fn abandon(&mut self) {
        self.jobs.clear();
    }
}

impl Group {
    /// Whether the group has a state machine: on the shard, in a job, or being restored.
    pub(crate) fn has_machine(&self) -> bool {
        self.machine.is_some() || self.checkpoints.away || self.is_machine_lent()
    }

    /// Whether the state machine is in an apply job.
    pub(crate) fn is_machine_lent(&self) -> bool {
        self.queue.as_deref().is_some_and(ApplyQueue::is_lent)
    }

    /// Whether the state machine is in an apply job or has queued work.
    pub(crate) fn is_machine_busy(&self) -> bool {
        self.queue.as_deref().is_some_and(ApplyQueue::is_busy)
    }

    /// The first index that the state machine has not applied.
    pub(crate) fn applied_next(&self) -> u64 {
        self.queue.as_deref().and_then(ApplyQueue::first_unapplied).unwrap_or(self.machine_next)
    }
}

impl Shard {
    /// Whether the queues have room for the group's next batch. If not, delivery is retried when a job finishes.
    pub(super) fn may_hand_over(&mut self, at: GroupIdx) -> bool {
        let Some((queue_bytes, all_bytes)) = self.feeding.limits else { return true };
        let group = &self.groups[at];
        let is_full = group.queue.as_ref().is_some_and(|queue| queue.bytes() > queue_bytes);
        let has_room = !is_full && self.feeding.bytes <= all_bytes || !group.has_machine();
        if !has_room {
            mark(Mark::ApplyQueueFull);
            self.feeding.starved.insert(at);
        }
        has_room
    }

    /// Delivers the batch in `slot`, whose entries start at `first_index`, if the state machine needs it next.
    pub(super) fn hand_over(&mut self, at: GroupIdx, slot: Slot, first_index: u64, body: &[u8]) {
        let needed_index = self.groups[at].machine_next;
        self.deliver(at, Delivery { slot, first_index, needed_index, large: None, bytes: body });
    }

    /// Delivers a reassembled large entry whose last part is in `slot`.
    pub(super) fn hand_over_large(&mut self, at: GroupIdx, slot: Slot, index: u64, entry: Vec<u8>) {
        let (needed_index, large) = (self.groups[at].machine_next, Some((entry.len() as u32).to_le_bytes()));
        self.deliver(at, Delivery { slot, first_index: index, needed_index, large, bytes: entry });
    }

    fn deliver<B: AsRef<[u8]> + Into<Vec<u8>>>(&mut self, at: GroupIdx, delivery: Delivery<B>) {
        let group = &mut self.groups[at];
        if group.machine.is_none() && !group.is_machine_lent() || self.fatal.is_some() {
            return;
        }
        debug_assert!(group.machine.is_none() || !group.is_machine_lent(), "a state machine has one owner");
        let entries = delivery.entries();
        let next = delivery.first_index + entries.len() as u64;
        // After a power failure, a state machine with its own storage may be ahead of the log: a slot chosen by the
        // other voters can be applied before it is durable here.
        if !(delivery.first_index..next).contains(&delivery.needed_index) && !is(Bug::MachinesAreFedAgain) {
            return;
        }
        group.machine_next = next;
        let is_request = group.apply.requests.as_ref().is_some_and(|requests| requests.is_at(delivery.slot));
        if is_request && delivery.needed_index == delivery.first_index {
            group.answers.keep(delivery.first_index, entries.len());
        }
        if let (false, Some(machine)) = (self.feeding.has_threads(), &mut group.machine) {
            let (id, batch) = (group.names.id, delivery.batch(entries, &**machine, &group.answers));
            let applied = batch.and_then(|batch| self.feeding.stalls.watch(id, || machine.apply(&batch)));
            self.fatal = applied.err().map(|error| failure(id, delivery.slot, &error));
        } else {
            let Delivery { slot, first_index, needed_index, large, bytes } = delivery;
            let owned = Delivery { slot, first_index, needed_index, large, bytes: bytes.into() };
            self.feeding.bytes += self.queue_of(at).push(owned);
        }
    }

    /// Returns the group's queue, and schedules a check for work at the end of the turn.
    fn queue_of(&mut self, at: GroupIdx) -> &mut ApplyQueue {
        self.feeding.due.push(at);
        self.groups[at].queue.get_or_insert_default()
    }

    /// Queues a query for an apply thread. The state machine must be on the shard, at the query's read index.
    pub(super) fn queue_query(&mut self, at: GroupIdx, query: Query) {
        debug_assert!(self.feeding.has_threads() && self.groups[at].machine.is_some());
        self.queue_of(at).push_query(query);
    }

    /// Schedules a checkpoint on an apply thread, for when the state machine has reached `state`.
    pub(super) fn queue_checkpoint(&mut self, at: GroupIdx, state: ApplyState) {
        self.queue_of(at).plan_checkpoint(state);
    }

    /// Cancels the scheduled checkpoint, because the state machine will skip past it or the group is being removed.
    pub(super) fn cancel_queued_checkpoint(&mut self, at: GroupIdx) {
        if self.groups[at].queue.as_mut().and_then(|queue| queue.take_checkpoint()).is_some() {
            self.end_checkpoint(at);
        }
    }

    /// Backpressure: charges a chosen local proposal to the group's backlog until the state machine has applied it.
    pub(super) fn note_unanswered(&mut self, at: GroupIdx, pending: &Pending) {
        let index = self.groups[at].apply.next_index - 1;
        if self.feeding.has_threads() && self.awaits_machine(at, index) {
            self.queue_of(at).note_unanswered(index, pending.bytes + OVERHEAD_BYTES * pending.runs.len());
        }
    }

    /// Whether an outcome must wait for the state machine to apply `index`.
    pub(super) fn awaits_machine(&self, at: GroupIdx, index: u64) -> bool {
        let group = &self.groups[at];
        if self.feeding.has_threads() && !is_any(AnyBug::AnswersOutrunApplyThreads) {
            group.applied_next() <= index && group.has_machine() && !group.checkpoints.lacks
        } else {
            group.feeding && group.machine_next <= index
        }
    }

    /// Whether an apply thread still has work to do for the group.
    pub(super) fn is_applying(&self, at: GroupIdx) -> bool {
        self.groups[at].is_machine_busy() || self.feeding.starved.contains(&at)
    }

    /// Turns the work queued in this turn into jobs.
    pub(super) fn lend_machines(&mut self) {
        while let Some(at) = self.feeding.due.pop() {
            let Group { names, queue, machine, answers, machine_next, .. } = &mut self.groups[at];
            let job = queue.as_mut().and_then(|queue| queue.lend((at, names.id), machine, answers, *machine_next));
            self.feeding.loans += usize::from(job.is_some());
            self.feeding.jobs.extend(job);
            debug_assert!(self.feeding.jobs.len() <= self.feeding.loans);
        }
    }

    /// Takes back a state machine from a finished job.
    pub(crate) fn on_applied_job(&mut self, ApplyDone { at, machine, result }: ApplyDone) {
        assert!(self.feeding.loans > 0, "a job finishes once");
        assert!(self.groups[at].machine.is_none(), "a state machine has one owner");
        self.feeding.loans -= 1;
        self.feeding.ended += 1;
        let number = self.feeding.ended;
        self.feeding.bytes -= self.queue_of(at).end_loan(number);
        self.groups[at].machine = Some(machine);
        match result {
            Err(reason) => return self.fail(reason),
            Ok(None) => {}
            Ok(Some((state, view))) => self.write_view(at, state, view),
        }
        self.note_machine_progress(at);
        self.restore_machines(at);
        self.feed_starved();
    }

    /// Shrinks the backlog after the state machine has applied entries or was restored.
    pub(super) fn note_machine_progress(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        let next_index = group.applied_next();
        group.queue.iter_mut().for_each(|queue| queue.note_answered(next_index));
    }

    /// Resumes delivery to groups that hit a queue limit: idle state machines first, the longest idle first.
    fn feed_starved(&mut self) {
        let mut starved = Vec::from_iter(std::mem::take(&mut self.feeding.starved));
        let order = |queue: &ApplyQueue| (queue.is_busy(), queue.last_job());
        starved.sort_by_key(|at| self.groups[*at].queue.as_deref().map(order));
        starved.into_iter().for_each(|at| self.feed_machine(at));
    }

    /// Drops the queue of a group that leaves the shard. Its state machine must not be in a job.
    pub(super) fn forget_queue(&mut self, at: GroupIdx) {
        self.cancel_queued_checkpoint(at);
        self.feeding.starved.remove(&at);
        if let Some(queue) = self.groups[at].queue.take() {
            assert!(!queue.is_lent(), "a group cannot leave during an apply job");
            assert!(queue.bytes() <= self.feeding.bytes);
            self.feeding.bytes -= queue.bytes();
            self.feed_starved();
        }
    }
}

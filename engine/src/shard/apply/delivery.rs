//! Delivers committed batches to state machines: inline on the shard, or through a [queue](super::queue) and
//! [jobs](super::job) on apply threads.
//!
//! With apply threads a group has two watermarks: [`GroupDelivery::machine_next`] is the next index to deliver, and
//! [`Group::applied_next`] the next to be applied. Outcomes, reads and checkpoints wait for the latter. When a queue is
//! full, the state machine catches up from the log later, as after a restart.
//!
//! Invariants:
//! - A state machine is either on its shard or in exactly one job.
//! - A group neither migrates nor restores a checkpoint while its state machine is in a job.
//! - The bytes in a shard's queues and jobs are bounded.

use std::collections::BTreeSet;
use std::sync::Arc;

use synod_core::{Body, Slot};

use super::Applier;
use super::job::{ApplyJob, Delivery, Query, apply_error};
use super::queue::{ApplyQueue, OVERHEAD_BYTES};
use super::stalls::SlowApplies;
use crate::api::answers::Answers;
use crate::api::limits::{APPLY_QUEUE_BYTES_MAX, APPLY_QUEUES_BYTES_MAX};
use crate::api::machine::StateMachine;
use crate::api::outcome::GroupId;
use crate::config::Config;
use crate::marks::{Mark, mark};
use crate::planted::{Bug, is};
use crate::shard::context::Context;
use crate::shard::group::{Group, InFlightBatch};
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::apply::ApplyState;
use crate::state::compression;
use crate::state::group_idx::GroupIdx;

/// A shard's apply queues and jobs.
#[derive(Default)]
pub(crate) struct ApplyScheduler {
    /// Byte limits for one queue, and for all queues and jobs together; `None` without apply threads.
    limits: Option<(usize, usize)>,
    /// The bytes in all apply queues and jobs.
    bytes: usize,
    /// Groups that may have work for an apply thread. May contain duplicates.
    due: Vec<GroupIdx>,
    /// Groups whose next batch did not fit in the queues.
    blocked: BTreeSet<GroupIdx>,
    /// Apply jobs that the driver has not taken yet.
    pub(super) jobs: Vec<ApplyJob>,
    jobs_in_flight: usize,
    /// The number of finished apply jobs.
    jobs_finished: u64,
    slow_applies: SlowApplies,
}

impl ApplyScheduler {
    pub(crate) fn on_shard(slow_applies: SlowApplies) -> Self {
        Self { slow_applies, ..Self::default() }
    }

    pub(crate) fn on_threads(config: &Config) -> Self {
        Self::on_threads_with_limits(APPLY_QUEUE_BYTES_MAX, config.buffer_share(APPLY_QUEUES_BYTES_MAX))
    }

    pub(crate) fn on_threads_with_limits(queue_bytes: usize, total_bytes: usize) -> Self {
        Self { limits: Some((queue_bytes, total_bytes)), ..Self::default() }
    }

    pub(crate) fn has_threads(&self) -> bool {
        self.limits.is_some()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.jobs_in_flight > 0 || !self.due.is_empty() || !self.blocked.is_empty()
    }

    /// The number of applies that blocked the shard's thread for too long.
    pub(crate) fn slow_applies(&self) -> u64 {
        self.slow_applies.count()
    }
}

/// A group's state machine, and how far entries have been delivered to it.
#[derive(Default)]
pub(crate) struct GroupDelivery {
    pub(super) machine: Option<Box<dyn StateMachine>>,
    /// The next index to deliver to the state machine.
    pub(super) machine_next: u64,
    /// The state machine's queue for apply threads, allocated on first use.
    queue: Option<Box<ApplyQueue>>,
    /// The state machine's responses for waiting proposers.
    pub(super) responses: Arc<Answers>,
    /// The first slot of the large entry being reassembled for the state machine.
    pub(super) reassembling_from: Option<Slot>,
    /// A WAL read or a large entry's reassembly for the state machine is in progress.
    pub(super) replaying: bool,
    /// Entries before this index came from the state machine's own storage or a checkpoint, so they have no responses.
    responses_from: u64,
}

impl GroupDelivery {
    /// `restored` is the index of the checkpoint from which the state machine was restored, or 0.
    pub(crate) fn new(machine: Option<Box<dyn StateMachine>>, next_index: u64, restored: u64) -> Self {
        let needed = machine.as_ref().map(|machine| machine.durable_index().max(restored) + 1);
        Self {
            machine,
            machine_next: needed.unwrap_or(next_index),
            responses_from: needed.unwrap_or(0),
            ..Self::default()
        }
    }

    /// Whether chosen entries are still on their way to the state machine.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.replaying || self.queue.as_deref().is_some_and(ApplyQueue::is_busy)
    }

    /// The state machine, unless it is on an apply thread or being restored.
    pub(crate) fn machine(&self) -> Option<&dyn StateMachine> {
        self.machine.as_deref()
    }

    /// The next index to deliver to the state machine.
    pub(crate) fn machine_next(&self) -> u64 {
        self.machine_next
    }

    /// The first index for which the state machine may have a response.
    pub(crate) fn responses_from(&self) -> u64 {
        self.responses_from
    }

    pub(crate) fn responses(&self) -> &Answers {
        &self.responses
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.replaying
    }

    pub(crate) fn queue(&self) -> Option<&ApplyQueue> {
        self.queue.as_deref()
    }

    pub(crate) fn machine_mut(&mut self) -> Option<&mut (dyn StateMachine + 'static)> {
        self.machine.as_deref_mut()
    }

    /// Takes the state machine out, to restore it on another thread or to migrate it.
    pub(crate) fn take_machine(&mut self) -> Option<Box<dyn StateMachine>> {
        self.machine.take()
    }

    /// Puts the state machine back. `restored`: the index of its new checkpoint, unless the restore failed.
    pub(crate) fn return_machine(&mut self, machine: Box<dyn StateMachine>, restored: Option<u64>) {
        assert!(self.machine.replace(machine).is_none(), "a group has one state machine");
        if let Some(index) = restored {
            (self.machine_next, self.responses_from) = (index + 1, index + 1);
        }
    }

    /// Skips entries, in a group that has no state machine.
    pub(crate) fn skip_to(&mut self, next_index: u64) {
        self.machine_next = next_index;
    }

    /// Cancels the checkpoint that waits in the apply queue. Returns whether there was one.
    pub(crate) fn cancel_checkpoint(&mut self) -> bool {
        self.queue.as_mut().and_then(|queue| queue.take_checkpoint()).is_some()
    }
}

impl Group {
    /// Whether the group has a state machine: on the shard, on an apply thread, or being restored.
    pub(crate) fn has_machine(&self) -> bool {
        self.delivery.machine.is_some() || self.checkpoints.restoring || self.is_machine_in_job()
    }

    /// Whether the state machine is in an apply job.
    pub(crate) fn is_machine_in_job(&self) -> bool {
        self.delivery.queue.as_deref().is_some_and(ApplyQueue::has_job)
    }

    /// A number that tells the group's apply job in flight from its other jobs.
    pub(crate) fn job_in_flight(&self) -> Option<u64> {
        self.delivery.queue.as_deref().filter(|queue| queue.has_job()).map(ApplyQueue::last_job)
    }

    /// Whether the state machine is in an apply job or has queued work.
    pub(crate) fn is_machine_busy(&self) -> bool {
        self.delivery.queue.as_deref().is_some_and(ApplyQueue::is_busy)
    }

    /// Whether another thread uses, or is about to use, the state machine or a snapshot of it. Until that ends, the
    /// group is not removed: the next state machine with the id would share its files.
    pub(crate) fn is_machine_in_use(&self) -> bool {
        let is_ignored = self.checkpoints.restoring && is(Bug::MachinesOutliveTheirGroups);
        self.is_machine_busy() || self.checkpoints.is_in_progress() && !is_ignored
    }

    /// The state machine's last index, if that is beyond even the unchosen entries in this replica's log.
    pub(crate) fn machine_beyond_log(&self) -> Option<u64> {
        let log = self.replica.log();
        let entries_in = |slot| match log.get(Slot(slot)).map(|entry| &entry.value.body) {
            Some(Body::Batch(batch)) => u64::from(batch.header().entries),
            _ => 0,
        };
        let unapplied: u64 = (self.apply.slot.0 + 1..=log.last().0).map(entries_in).sum();
        Some(self.durable_index())
            .filter(|index| *index >= self.apply.next_index + unapplied && !is(Bug::MachinesMayBeAhead))
    }

    /// The first index that the state machine has not applied.
    pub(crate) fn applied_next(&self) -> u64 {
        self.delivery.queue.as_deref().and_then(ApplyQueue::first_unapplied).unwrap_or(self.delivery.machine_next)
    }

    /// Shrinks the backlog of unapplied proposals after the state machine has applied entries or was restored.
    pub(crate) fn on_machine_progress(&mut self) {
        let next_index = self.applied_next();
        self.delivery.queue.iter_mut().for_each(|queue| queue.release_backlog(next_index));
    }

    /// The last index that the state machine has persisted.
    pub(crate) fn durable_index(&self) -> u64 {
        let at_job_start = || self.delivery.queue.as_deref().map_or(0, ApplyQueue::durable_index);
        self.delivery.machine.as_ref().map_or_else(at_job_start, |machine| machine.durable_index())
    }

    /// Paxos values up to this slot may be evicted from memory. Later ones are unapplied, or are parts of a large entry
    /// that is incomplete or being reassembled.
    pub(crate) fn evictable_to(&self) -> Slot {
        let boundary = self.apply.entry_boundary();
        self.delivery.reassembling_from.map_or(boundary, |first| boundary.min(first.prev()))
    }
}

/// The fatal error for a state machine with entries that its group has never committed.
pub(crate) fn ahead_of_history(group: GroupId, durable_index: u64, last_index: u64) -> String {
    format!(
        "the state machine of group {group} reports durable index {durable_index}, but the group's history ends at \
         index {last_index}, so new entries would be skipped. Its data is from another cluster, or from before a \
         repair: delete the data, or give all replicas the same data with durable index {last_index}"
    )
}

impl Applier {
    /// Notes that a group has newly chosen slots.
    #[inline]
    pub(crate) fn schedule(&mut self, idx: GroupIdx, group: &mut Group) {
        if !std::mem::replace(&mut group.has_chosen_slots, true) {
            self.chosen.push(idx);
        }
    }

    /// Whether the apply queues have room for the group's next batch. If not, delivery is retried when a job finishes.
    pub(super) fn has_apply_room(&mut self, idx: GroupIdx, groups: &Groups) -> bool {
        let Some((queue_bytes, total_bytes)) = self.scheduler.limits else { return true };
        let group = &groups[idx];
        let is_full = group.delivery.queue.as_ref().is_some_and(|queue| queue.bytes() > queue_bytes);
        let has_room = !is_full && self.scheduler.bytes <= total_bytes || !group.has_machine();
        if !has_room {
            mark(Mark::ApplyQueueFull);
            self.scheduler.blocked.insert(idx);
        }
        has_room
    }

    /// Delivers the batch in `slot`, whose entries start at `first_index`, if the state machine needs it next.
    pub(super) fn deliver_batch(
        &mut self,
        idx: GroupIdx,
        slot: Slot,
        first_index: u64,
        body: &[u8],
        cx: &mut Context,
        groups: &mut Groups,
    ) {
        let group = &groups[idx];
        if !group.has_machine() {
            return;
        }
        let needed_index = group.delivery.machine_next;
        match compression::plain(body) {
            Ok(bytes) => {
                self.deliver(idx, Delivery { slot, first_index, needed_index, large: None, bytes }, cx, groups)
            }
            Err(error) => cx.fail(format!("slot {slot} of group {} cannot be decompressed: {error}", group.ids.id)),
        }
    }

    /// Applies a batch inline or queues it for an apply thread, if the state machine needs the batch next.
    pub(super) fn deliver<B: AsRef<[u8]> + Into<Vec<u8>>>(
        &mut self,
        idx: GroupIdx,
        delivery: Delivery<B>,
        cx: &mut Context,
        groups: &mut Groups,
    ) {
        let group = &mut groups[idx];
        if group.delivery.machine.is_none() && !group.is_machine_in_job() || cx.has_failed() {
            return;
        }
        debug_assert!(group.delivery.machine.is_none() || !group.is_machine_in_job(), "a state machine has one owner");
        let entries = delivery.entries();
        let next = delivery.first_index + entries.len() as u64;
        // After a power failure, a state machine with its own storage may be ahead of the log: a slot chosen by the
        // other voters can be applied before it is durable here.
        if !(delivery.first_index..next).contains(&delivery.needed_index) && !is(Bug::MachinesAreFedAgain) {
            return;
        }
        group.delivery.machine_next = next;
        let is_request = group.apply.requests.as_ref().is_some_and(|requests| requests.is_at(delivery.slot));
        if is_request && delivery.needed_index == delivery.first_index {
            group.delivery.responses.keep(delivery.first_index, entries.len());
        }
        if let (false, Some(machine)) = (self.scheduler.has_threads(), &mut group.delivery.machine) {
            let (id, batch) = (group.ids.id, delivery.batch(entries, &**machine, &group.delivery.responses));
            if let Err(error) = self.scheduler.slow_applies.measure(id, || machine.apply(&batch)) {
                cx.fail(apply_error(id, delivery.slot, &error));
            }
        } else {
            let Delivery { slot, first_index, needed_index, large, bytes } = delivery;
            let owned = Delivery { slot, first_index, needed_index, large, bytes: bytes.into() };
            self.scheduler.bytes += self.schedule_queue(idx, groups).push(owned);
        }
    }

    /// Returns the group's apply queue, and schedules a check for work at the end of the turn.
    fn schedule_queue<'a>(&mut self, idx: GroupIdx, groups: &'a mut Groups) -> &'a mut ApplyQueue {
        self.scheduler.due.push(idx);
        groups[idx].delivery.queue.get_or_insert_default()
    }

    /// Queues a query for an apply thread. The state machine must be on the shard, at the query's read index.
    pub(crate) fn queue_query(&mut self, idx: GroupIdx, query: Query, groups: &mut Groups) {
        debug_assert!(self.scheduler.has_threads() && groups[idx].delivery.machine.is_some());
        self.schedule_queue(idx, groups).push_query(query);
    }

    /// Schedules a checkpoint on an apply thread, for when the state machine has reached `state`.
    pub(crate) fn queue_checkpoint(&mut self, idx: GroupIdx, state: ApplyState, groups: &mut Groups) {
        self.schedule_queue(idx, groups).plan_checkpoint(state);
    }

    /// Backpressure: charges a chosen local proposal to the group's backlog until the state machine has applied it.
    pub(crate) fn charge_backlog(&mut self, idx: GroupIdx, batch: &InFlightBatch, groups: &mut Groups) {
        let index = groups[idx].apply.next_index - 1;
        if self.scheduler.has_threads() && self.awaits_machine(&groups[idx], index) {
            self.schedule_queue(idx, groups).charge_backlog(index, batch.bytes + OVERHEAD_BYTES * batch.runs.len());
        }
    }

    /// Whether an outcome must wait for the state machine to apply `index`.
    pub(crate) fn awaits_machine(&self, group: &Group, index: u64) -> bool {
        if self.scheduler.has_threads() && !is(Bug::AnswersOutrunApplyThreads) {
            group.applied_next() <= index && group.has_machine() && !group.checkpoints.needs_fetch
        } else {
            group.delivery.replaying && group.delivery.machine_next <= index
        }
    }

    /// Whether an apply thread still has work to do for the group.
    pub(crate) fn is_applying(&self, idx: GroupIdx, groups: &Groups) -> bool {
        groups[idx].is_machine_busy() || self.scheduler.blocked.contains(&idx)
    }

    /// Turns the work queued in this event loop turn into jobs for the apply threads.
    pub(crate) fn start_apply_jobs(&mut self, groups: &mut Groups) {
        while let Some(idx) = self.scheduler.due.pop() {
            let group = &mut groups[idx];
            let GroupDelivery { queue, machine, responses, machine_next, .. } = &mut group.delivery;
            let ids = (idx, group.ids.id);
            let job = queue.as_mut().and_then(|queue| queue.start_job(ids, machine, responses, *machine_next));
            self.scheduler.jobs_in_flight += usize::from(job.is_some());
            self.scheduler.jobs.extend(job);
            debug_assert!(self.scheduler.jobs.len() <= self.scheduler.jobs_in_flight);
        }
    }

    /// Accounts for a finished apply job, and returns its state machine to the group.
    pub(super) fn finish_job(&mut self, idx: GroupIdx, machine: Box<dyn StateMachine>, groups: &mut Groups) {
        assert!(self.scheduler.jobs_in_flight > 0, "a job finishes once");
        self.scheduler.jobs_in_flight -= 1;
        self.scheduler.jobs_finished += 1;
        let number = self.scheduler.jobs_finished;
        self.scheduler.bytes -= self.schedule_queue(idx, groups).finish_job(number);
        groups[idx].delivery.return_machine(machine, None);
    }

    /// Resumes delivery to groups that hit an apply queue limit: idle state machines first, the longest idle first.
    pub(super) fn resume_blocked(
        &mut self,
        cx: &mut Context,
        groups: &mut Groups,
        peers: &Peers,
        storage: &mut Storage,
    ) {
        let mut blocked = Vec::from_iter(std::mem::take(&mut self.scheduler.blocked));
        let priority = |queue: &ApplyQueue| (queue.is_busy(), queue.last_job());
        blocked.sort_by_key(|idx| groups[*idx].delivery.queue.as_deref().map(priority));
        blocked.into_iter().for_each(|idx| self.replay_to_machine(idx, cx, groups, peers, storage));
    }

    /// Drops the apply queue of a group that leaves the shard. Its state machine must not be in a job.
    pub(crate) fn drop_apply_queue(
        &mut self,
        idx: GroupIdx,
        cx: &mut Context,
        groups: &mut Groups,
        peers: &Peers,
        storage: &mut Storage,
    ) {
        self.chosen.retain(|other| *other != idx);
        self.scheduler.blocked.remove(&idx);
        if let Some(queue) = groups[idx].delivery.queue.take() {
            assert!(!queue.has_job(), "a group cannot leave during an apply job");
            assert!(queue.bytes() <= self.scheduler.bytes);
            self.scheduler.bytes -= queue.bytes();
            self.resume_blocked(cx, groups, peers, storage);
        }
    }
}

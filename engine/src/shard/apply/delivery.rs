//! Delivers committed batches to state machines: inline on the shard, or through a queue and
//! jobs on apply threads.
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

use synod_core::Slot;

use super::Applier;
use super::stalls::SlowApplies;
use crate::api::limits::{APPLY_QUEUE_BYTES_MAX, APPLY_QUEUES_BYTES_MAX};
use crate::api::machine::StateMachine;
use crate::api::outcome::GroupId;
use crate::config::Config;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::group::apply_job::{ApplyJob, Delivery, Query, apply_error};
use crate::shard::group::apply_queue::{ApplyQueue, OVERHEAD_BYTES};
use crate::shard::group::delivery::GroupDelivery;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::apply::ApplyState;
use crate::state::compression;
use crate::state::group_idx::GroupIdx;
use crate::state::requests::block;

/// The byte limits for the batches that wait for apply threads.
#[derive(Clone, Copy)]
struct QueueLimits {
    /// For one group's queue.
    queue_bytes: usize,
    /// For all of the shard's queues and jobs together.
    total_bytes: usize,
}

/// A shard's apply queues and jobs.
#[derive(Default)]
pub(crate) struct ApplyScheduler {
    /// `None` without apply threads.
    limits: Option<QueueLimits>,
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
        Self { limits: Some(QueueLimits { queue_bytes, total_bytes }), ..Self::default() }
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

/// The fatal error for a state machine with entries that its group has never committed.
pub(crate) fn ahead_of_history(group: GroupId, durable_index: u64, last_index: u64) -> String {
    format!(
        "the state machine of group {group} reports durable index {durable_index}, but the group's history ends at \
         index {last_index}, so new entries would be skipped. Its data is from another cluster, or from before a \
         repair, and may be the only copy of the later entries. If a repair has ended the log at damage, repeat it \
         with --continue-after-damage, and without --end-at-damage. Otherwise move the data aside. To keep its content, \
         import it into an empty group with `Log::import_state` (docs/embedding.md)"
    )
}

impl Applier {
    /// Adds a group with newly chosen slots to the list of groups to apply, unless it is listed already.
    #[inline]
    pub(crate) fn schedule(&mut self, idx: GroupIdx, group: &mut Group) {
        if !group.has_chosen_slots {
            group.has_chosen_slots = true;
            self.chosen.push(idx);
        }
    }

    pub(crate) fn has_chosen(&self) -> bool {
        !self.chosen.is_empty()
    }

    /// Whether the apply queues have room for the group's next batch. If not, delivery is retried when a job finishes.
    pub(super) fn has_apply_room(&mut self, group: &Group) -> bool {
        let Some(QueueLimits { queue_bytes, total_bytes }) = self.scheduler.limits else { return true };
        let is_full = group.delivery.queue.as_ref().is_some_and(|queue| queue.bytes() > queue_bytes);
        let is_within_limits = !is_full && self.scheduler.bytes <= total_bytes;
        let has_room = is_within_limits || !group.role.has_machine();
        if !has_room {
            mark(Mark::ApplyQueueFull);
            self.scheduler.blocked.insert(group.idx);
        }
        has_room
    }

    /// Delivers the batch in `slot`, whose entries start at `first_index`, if the state machine needs it next.
    pub(super) fn deliver_batch(
        &mut self,
        group: &mut Group,
        slot: Slot,
        first_index: u64,
        body: &[u8],
        cx: &mut Context,
    ) {
        if !group.role.has_machine() {
            return;
        }
        let needed_index = group.delivery.machine_next;
        if let Some(requests) = block::requests_in(body)
            && first_index <= needed_index
        {
            let requests = requests.map(|request| (first_index + u64::from(request.offset), request.entries as usize));
            let may_be_retried = |(index, _): &(u64, usize)| *index >= needed_index && group.requests.has_index(*index);
            group.delivery.responses.keep(requests.filter(may_be_retried));
        }
        match compression::plain(body) {
            Ok(bytes) => self.deliver(group, Delivery { slot, first_index, needed_index, large: None, bytes }, cx),
            Err(error) => cx.fail(format!("slot {slot} of group {} cannot be decompressed: {error}", group.ids.id)),
        }
    }

    /// Applies a batch inline or queues it for an apply thread, if the state machine needs the batch next.
    pub(super) fn deliver<B: AsRef<[u8]> + Into<Vec<u8>>>(
        &mut self,
        group: &mut Group,
        delivery: Delivery<B>,
        cx: &mut Context,
    ) {
        let is_machine_absent = group.delivery.machine.is_none() && !group.is_machine_in_job();
        if is_machine_absent || cx.has_failed() {
            return;
        }
        debug_assert!(group.delivery.machine.is_none() || !group.is_machine_in_job(), "a state machine has one owner");
        let entries = delivery.entries();
        let next = delivery.first_index + entries.len() as u64;
        // Only the batch with the state machine's next index is delivered, so each entry is applied once and in order.
        // A later batch would leave a gap, and comes again in a replay. An earlier batch is applied already: after a
        // power failure, a state machine with its own storage may be ahead of the log, since a slot chosen by the other
        // voters can be applied before it is durable here.
        if !(delivery.first_index..next).contains(&delivery.needed_index) {
            return;
        }
        group.delivery.machine_next = next;
        let is_request = group.apply.lone_requests.as_ref().is_some_and(|requests| requests.is_at(delivery.slot));
        if is_request && delivery.needed_index == delivery.first_index {
            group.delivery.responses.keep([(delivery.first_index, entries.len())].into_iter());
        }
        if !self.scheduler.has_threads()
            && let Some(machine) = &mut group.delivery.machine
        {
            let id = group.ids.id;
            let batch = delivery.batch(entries, &**machine, &group.delivery.responses);
            if let Err(error) = self.scheduler.slow_applies.measure(id, || machine.apply(&batch)) {
                cx.fail(apply_error(id, delivery.slot, &error));
            }
        } else {
            let Delivery { slot, first_index, needed_index, large, bytes } = delivery;
            let owned = Delivery { slot, first_index, needed_index, large, bytes: bytes.into() };
            self.scheduler.bytes += self.schedule_queue(group).push(owned);
        }
    }

    /// Returns the group's apply queue, and schedules a check for work at the end of the turn.
    fn schedule_queue<'a>(&mut self, group: &'a mut Group) -> &'a mut ApplyQueue {
        self.scheduler.due.push(group.idx);
        group.delivery.queue.get_or_insert_default()
    }

    /// Queues a query for an apply thread. The state machine must be on the shard, at the query's read index.
    pub(crate) fn queue_query(&mut self, idx: GroupIdx, query: Query, groups: &mut Groups) {
        debug_assert!(self.scheduler.has_threads() && groups[idx].delivery.machine.is_some());
        self.schedule_queue(&mut groups[idx]).push_query(query);
    }

    /// Schedules a checkpoint on an apply thread, for when the state machine has reached `state`.
    pub(crate) fn queue_checkpoint(&mut self, idx: GroupIdx, state: ApplyState, groups: &mut Groups) {
        self.schedule_queue(&mut groups[idx]).plan_checkpoint(state);
    }

    /// Backpressure: charges a chosen local proposal to the group's backlog until the state machine has applied it.
    #[inline]
    pub(crate) fn charge_backlog(&mut self, group: &mut Group, bytes: usize, proposers: usize) {
        let index = group.apply.next_index - 1;
        if self.scheduler.has_threads() && self.awaits_machine(group, index) {
            self.schedule_queue(group).charge_backlog(index, bytes + OVERHEAD_BYTES * proposers);
        }
    }

    /// Whether an outcome must wait for the state machine to apply `index`.
    pub(crate) fn awaits_machine(&self, group: &Group, index: u64) -> bool {
        // A replay that awaits a repair continues with a good copy or a checkpoint.
        let awaits_repair = || group.retention.replay_awaits_repair;
        if self.scheduler.has_threads() {
            // A delivered entry may still be in a queue or a job, so only `applied_next` shows that it is applied.
            let is_unapplied = group.applied_next() <= index;
            is_unapplied && group.role.has_machine() && (!group.checkpoints.needs_fetch || awaits_repair())
        } else {
            // On the shard's thread an entry is applied as it is delivered.
            let is_unapplied = group.delivery.machine_next <= index;
            let is_catching_up = || group.delivery.replaying || group.checkpoints.is_restore_pending();
            is_unapplied && (is_catching_up() || (group.role.has_machine() && awaits_repair()))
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
            if let Some(queue) = queue
                && let Some(job) = queue.start_job(idx, group.ids.id, machine, responses, *machine_next)
            {
                self.scheduler.jobs_in_flight += 1;
                self.scheduler.jobs.push(job);
            }
            debug_assert!(self.scheduler.jobs.len() <= self.scheduler.jobs_in_flight);
        }
    }

    /// Accounts for a finished apply job, and returns its state machine to the group.
    pub(super) fn finish_job(&mut self, idx: GroupIdx, machine: Box<dyn StateMachine>, groups: &mut Groups) {
        assert!(self.scheduler.jobs_in_flight > 0, "a job finishes once");
        self.scheduler.jobs_in_flight -= 1;
        self.scheduler.jobs_finished += 1;
        let number = self.scheduler.jobs_finished;
        self.scheduler.bytes -= self.schedule_queue(&mut groups[idx]).finish_job(number);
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
        for idx in blocked {
            self.replay_to_machine(idx, cx, groups, peers, storage);
        }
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

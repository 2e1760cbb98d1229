//! One group's queue of work for apply threads.
//!
//! Invariants:
//! - Batches are queued in index order, and at most one job is in flight.
//! - `bytes` counts exactly the queued batches, and `backlog_bytes` exactly the backlog.

use std::collections::VecDeque;
use std::sync::Arc;

use super::apply_job::{ApplyJob, Delivery, Query};
use crate::api::answers::Answers;
use crate::api::limits::GROUP_QUEUE_BYTES_MAX;
use crate::api::machine::StateMachine;
use crate::api::outcome::GroupId;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

/// Approximate memory overhead of a queued batch or a waiting proposer.
pub(crate) const OVERHEAD_BYTES: usize = 96;

/// The apply job that currently owns the state machine.
struct JobInFlight {
    /// The first index in the job, if it has batches.
    needed_index: Option<u64>,
    durable_index: u64,
    bytes: usize,
}

/// A slot whose proposers wait for the state machine.
struct BacklogSlot {
    last_index: u64,
    bytes: usize,
}

#[derive(Default)]
pub(crate) struct ApplyQueue {
    batches: VecDeque<Delivery<Vec<u8>>>,
    bytes: usize,
    queries: Vec<Query>,
    /// A checkpoint is taken when the state machine reaches this apply state.
    checkpoint: Option<ApplyState>,
    job: Option<JobInFlight>,
    /// When this group's last job finished, as a position among the shard's finished jobs.
    last_job: u64,
    backlog: VecDeque<BacklogSlot>,
    backlog_bytes: usize,
}

impl ApplyQueue {
    pub(crate) fn has_job(&self) -> bool {
        self.job.is_some()
    }

    /// Whether a job is in flight, or batches or queries are queued.
    pub(crate) fn is_busy(&self) -> bool {
        self.has_job() || !self.batches.is_empty() || !self.queries.is_empty()
    }

    /// The first index that was delivered but is not applied yet.
    pub(crate) fn first_unapplied(&self) -> Option<u64> {
        let in_job = self.job.as_ref().and_then(|job| job.needed_index);
        in_job.or(self.batches.front().map(|batch| batch.needed_index))
    }

    /// The state machine's durable index when the job in flight started.
    pub(crate) fn durable_index(&self) -> u64 {
        self.job.as_ref().map_or(0, |job| job.durable_index)
    }

    /// Bytes of the batches that no apply job has taken.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a batch, and returns the bytes charged against the queue's limit.
    pub(crate) fn push(&mut self, batch: Delivery<Vec<u8>>) -> usize {
        let bytes = batch.bytes.len() + OVERHEAD_BYTES;
        self.bytes += bytes;
        self.batches.push_back(batch);
        bytes
    }

    pub(crate) fn push_query(&mut self, query: Query) {
        self.queries.push(query);
    }

    pub(crate) fn plan_checkpoint(&mut self, state: ApplyState) {
        self.checkpoint = Some(state);
    }

    pub(crate) fn take_checkpoint(&mut self) -> Option<ApplyState> {
        self.checkpoint.take()
    }

    /// Moves the state machine into a new job, if it is on the shard and has work. `delivered_next` is the index after
    /// the queued batches.
    pub(crate) fn start_job(
        &mut self,
        idx: GroupIdx,
        group: GroupId,
        machine: &mut Option<Box<dyn StateMachine>>,
        responses: &Arc<Answers>,
        delivered_next: u64,
    ) -> Option<ApplyJob> {
        let end = self.checkpoint.as_ref().map_or(u64::MAX, |state| state.next_index);
        let takes_checkpoint = end <= delivered_next;
        if !self.is_busy() && !takes_checkpoint {
            return None;
        }
        // The job owns the state machine, so no second job can start and overtake this one.
        let machine = machine.take()?;
        assert!(self.job.is_none(), "a group has one job at a time");
        // The job ends at a planned checkpoint, so that the snapshot matches the apply state of that checkpoint.
        let count = self.batches.partition_point(|batch| batch.first_index < end);
        let batches: Vec<_> = self.batches.drain(..count).collect();
        let bytes = batches.iter().map(|batch| batch.bytes.len() + OVERHEAD_BYTES).sum();
        self.bytes -= bytes;
        assert_eq!(self.batches.is_empty(), self.bytes == 0);
        // The shard cannot query the state machine during the job, and uses this earlier value meanwhile.
        let durable_index = machine.durable_index();
        let needed_index = batches.first().map(|batch| batch.needed_index);
        self.job = Some(JobInFlight { needed_index, durable_index, bytes });
        let responses = Arc::clone(responses);
        let queries = std::mem::take(&mut self.queries);
        let checkpoint = if takes_checkpoint { self.checkpoint.take() } else { None };
        Some(ApplyJob { idx, group, machine, responses, queries, batches, checkpoint })
    }

    pub(crate) fn last_job(&self) -> u64 {
        self.last_job
    }

    /// Records that the job finished as the shard's `number`th. Returns the bytes charged for the job.
    pub(crate) fn finish_job(&mut self, number: u64) -> usize {
        self.last_job = number;
        self.job.take().expect("a job finishes once").bytes
    }

    /// Charges `bytes` to the backlog of unapplied proposals until the state machine has applied `index`.
    pub(crate) fn charge_backlog(&mut self, index: u64, bytes: usize) {
        self.backlog.push_back(BacklogSlot { last_index: index, bytes });
        self.backlog_bytes += bytes;
    }

    /// Removes the proposals below `next_index`, which are now applied, from the backlog.
    pub(crate) fn release_backlog(&mut self, next_index: u64) {
        while let Some(oldest) = self.backlog.front()
            && oldest.last_index < next_index
        {
            self.backlog_bytes -= oldest.bytes;
            self.backlog.pop_front();
            debug_assert!(!self.backlog.is_empty() || self.backlog_bytes == 0);
        }
    }

    /// Whether the state machine lags so far that the leader must reject proposals.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.backlog_bytes > GROUP_QUEUE_BYTES_MAX
    }
}

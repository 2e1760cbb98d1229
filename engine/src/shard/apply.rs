//! Delivers chosen entries to the state machines, in order: from memory, or replayed from the WAL.
//!
//! The way of a chosen slot:
//!
//! 1. `Shard::on_chosen` schedules the group, and `Shard::apply_chosen` applies its chosen slots in order.
//! 2. The group's apply state decides the slot's effect. A duplicate or void batch has no entries to deliver.
//! 3. `Applier::deliver` passes a batch on only if it contains the state machine's next index. So no entry is applied
//!    twice or out of order, whether the batch is newly chosen or [replayed](replay).
//! 4. The proposer's outcome is deferred while [`Applier::awaits_machine`] holds for the slot's last index.
//!
//! Invariants:
//! - Slots are applied one at a time, in order, and only once chosen.
//! - A state machine receives entries in index order, without gaps, and a large entry only complete.
//! - A group has at most one replay in progress: a WAL read or a reassembly.

pub(crate) mod delivery;
pub(crate) mod reassembly;
pub(crate) mod replay;
pub(crate) mod stalls;
pub(crate) mod steps;

use super::group::apply_job::ApplyJob;
use crate::state::group_idx::GroupIdx;
use delivery::ApplyScheduler;
use reassembly::Reassembly;

/// A shard's state for applying chosen slots.
#[derive(Default)]
pub(crate) struct Applier {
    scheduler: ApplyScheduler,
    /// Groups with slots that are chosen but not yet applied.
    chosen: Vec<GroupIdx>,
    reassembly: Reassembly,
}

impl Applier {
    /// Chooses between applying on the shard's thread and on apply threads. Called before the shard starts.
    pub(crate) fn configure(&mut self, scheduler: ApplyScheduler) {
        self.scheduler = scheduler;
    }

    pub(crate) fn scheduler(&self) -> &ApplyScheduler {
        &self.scheduler
    }

    /// The jobs for the apply threads. Each returns through [`on_apply_done`](super::Shard::on_apply_done).
    pub(crate) fn jobs(&mut self) -> &mut Vec<ApplyJob> {
        &mut self.scheduler.jobs
    }

    pub(crate) fn reassembly(&self) -> &Reassembly {
        &self.reassembly
    }

    /// Whether apply work is in progress that needs timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        self.scheduler.is_busy() || self.reassembly.jobs() > 0
    }

    /// At shutdown: drops the reassemblies of large entries, and the apply jobs that the driver has not taken.
    pub(crate) fn abandon(&mut self) {
        self.reassembly.jobs.clear();
        self.reassembly.has_more_work = false;
        self.scheduler.jobs.clear();
    }
}

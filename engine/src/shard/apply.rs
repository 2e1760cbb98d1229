//! Delivers chosen entries to the state machines, in order: from memory, or replayed from the WAL.

pub(crate) mod delivery;
pub(crate) mod job;
pub(crate) mod queue;
pub(crate) mod reassembly;
pub(crate) mod replay;
pub(crate) mod stalls;
pub(crate) mod steps;

use crate::state::group_idx::GroupIdx;
use delivery::ApplyScheduler;
use job::ApplyJob;
use reassembly::Reassembly;

#[derive(Default)]
pub(crate) struct Applier {
    scheduler: ApplyScheduler,
    /// Groups with slots that are chosen but not yet applied.
    chosen: Vec<GroupIdx>,
    reassembly: Reassembly,
}

impl Applier {
    /// Chooses between applying on the shard's thread and on apply threads, before the start.
    pub(crate) fn configure(&mut self, scheduler: ApplyScheduler) {
        self.scheduler = scheduler;
    }

    pub(crate) fn scheduler(&self) -> &ApplyScheduler {
        &self.scheduler
    }

    /// The jobs that the driver must pass to the apply threads.
    pub(crate) fn take_jobs(&mut self) -> impl Iterator<Item = ApplyJob> {
        self.scheduler.take_jobs()
    }

    pub(crate) fn reassembly(&self) -> &Reassembly {
        &self.reassembly
    }

    /// Whether work is in progress that needs the shard's clock.
    pub(crate) fn is_busy(&self) -> bool {
        self.scheduler.is_busy() || self.reassembly.jobs() > 0
    }

    pub(crate) fn abandon(&mut self) {
        self.reassembly.abandon();
        self.scheduler.abandon();
    }
}

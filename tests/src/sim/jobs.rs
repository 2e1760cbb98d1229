//! Simulated apply threads: each state machine job completes in a delayed event, occasionally after a long stall.

use super::plan::around;
use super::world::{Event, World};

/// One in this many jobs blocks, while there are faults.
const BLOCKS_ONE_IN: usize = 60;

impl World {
    pub(super) fn start_jobs(&mut self, node: usize, shard: usize) {
        let life = self.nodes[node].life;
        let Some(process) = &mut self.nodes[node].process else { return };
        for job in process.shards[shard].take_jobs() {
            let (group, blocks) = (job.group(), self.faults_on && self.dice.below(BLOCKS_ONE_IN) == 0);
            let after = around(&mut self.dice, if blocks { self.plan.stall_ns } else { self.plan.apply_ns });
            assert!(process.jobs.insert(group, job).is_none(), "a group has one job at a time");
            // Caps the delay, so that a job that starts late in the safety phase does not stall the liveness phase.
            let calm_ns = self.plan.safety_ns.max(self.now_ns + 20 * self.plan.apply_ns);
            self.queue.put(calm_ns.min(self.now_ns + after), Event::Job { node, shard, life, group });
        }
    }

    pub(super) fn finish_job(&mut self, node: usize, shard: usize, group: u64) -> Result<(), String> {
        if let Some(job) = self.nodes[node].process.as_mut().and_then(|process| process.jobs.remove(&group)) {
            self.mark("job of an apply thread");
            self.with_shard(node, shard, |sim| sim.run_job(job));
        }
        // The state machine may have synced these entries, and the node may crash before its next turn.
        self.observer.delivered(node)
    }
}

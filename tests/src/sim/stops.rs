//! Graceful shutdown, in the same steps as a real node: transfer leadership, redirect clients, stop the shards, exit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use synod::simulation::SimShard;

use super::plan::{MS, S, around};
use super::world::{Event, World};

/// The timeouts for transferring leadership and for stopping the shards, on the node's clock.
const LEAVE_NS: u64 = 10 * S;
const STOP_NS: u64 = S;
/// How long a node keeps redirecting clients after it has transferred leadership.
const REDIRECT_NS: u64 = 50 * MS;

/// The phase of a shutdown. Times are on the node's clock.
pub(super) enum Stop {
    Leaving { shards_left: Arc<AtomicUsize>, groups: Arc<AtomicUsize>, since_ns: u64 },
    Redirecting { until_ns: u64 },
    Stopping { until_ns: u64 },
}

impl World {
    /// Starts a node's graceful shutdown. The node restarts later.
    pub(super) fn begin_stop(&mut self, node: usize) {
        let (state, since_ns) = (&self.nodes[node], self.local_ns(node));
        if state.paused || state.process.as_ref().is_none_or(|process| process.stop.is_some()) {
            return;
        }
        let (shards_left, groups) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
        for shard in 0..self.shards_of(node) {
            let (shards_left, groups) = (Arc::clone(&shards_left), Arc::clone(&groups));
            let on_left = move |transferred| {
                groups.fetch_add(transferred, Ordering::Relaxed);
                shards_left.fetch_add(1, Ordering::Relaxed);
            };
            self.with_shard(node, shard, |sim| sim.leave(on_left));
        }
        self.nodes[node].process.as_mut().expect("it runs").stop =
            Some(Stop::Leaving { shards_left, groups, since_ns });
    }

    /// Advances a node's shutdown, after a turn of one of its shards.
    pub(super) fn step_stop(&mut self, node: usize) -> Result<(), String> {
        let (now_ns, shards) = (self.local_ns(node), self.shards_of(node));
        let Some(process) = &mut self.nodes[node].process else { return Ok(()) };
        match &process.stop {
            Some(Stop::Leaving { shards_left, groups, .. }) if shards_left.load(Ordering::Relaxed) == shards => {
                let has_transferred = groups.load(Ordering::Relaxed) > 0;
                process.stop = Some(Stop::Redirecting { until_ns: now_ns + u64::from(has_transferred) * REDIRECT_NS });
                self.mark(if has_transferred { "stop after a handover" } else { "stop without a handover" });
                return self.step_stop(node);
            }
            // No deadline with clock faults or pauses: the other shards may have had no turn since the jump.
            Some(Stop::Leaving { since_ns, .. })
                if self.plan.clock_ns + self.plan.pause_ns == 0
                    && now_ns > since_ns + LEAVE_NS + 2 * self.plan.tick_ns =>
            {
                return Err(format!("node {} does not end its handover", node + 1));
            }
            Some(Stop::Redirecting { until_ns }) if now_ns >= *until_ns => {
                process.stop = Some(Stop::Stopping { until_ns: now_ns + STOP_NS });
                for shard in 0..shards {
                    self.with_shard(node, shard, SimShard::stop);
                }
            }
            Some(Stop::Stopping { until_ns })
                if now_ns >= *until_ns || process.shards.iter_mut().all(SimShard::may_end) =>
            {
                process.stop = None;
                return self.end_stop(node);
            }
            _ => {}
        }
        Ok(())
    }

    fn end_stop(&mut self, node: usize) -> Result<(), String> {
        tracing::trace!(node = node + 1, "a stop has ended");
        self.drills.led_at_stop += self.groups_led_by(node);
        for shard in 0..self.shards_of(node) {
            self.with_shard(node, shard, SimShard::resign_all);
            self.turn(node, shard)?;
        }
        let state = &mut self.nodes[node];
        if let Some(process) = &state.process {
            process.shards.iter().zip(&mut state.disks).for_each(|(shard, disk)| shard.close(disk));
            self.crash(node, false);
            let down = if self.faults_on { around(&mut self.dice, self.plan.down_ns) } else { S };
            if !self.drills.keeps_nodes_down {
                self.after(down, Event::Start { node });
            }
        }
        Ok(())
    }
}

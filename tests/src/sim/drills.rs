//! Drills: inject a single event into a healthy cluster under load, and check the engine's guarantees for that event.
//!
//! These guarantees do not hold under other faults, so a drill runs in its own phase, after the replicas have
//! converged.

use super::plan::{MS, S};
use super::world::{Event, World};

/// The fault-free time before a drill: long enough to replace half-open connections and clear slow-disk verdicts.
const CALM_NS: u64 = 6 * S;
/// The write latency of the slow disk. Constant, so that the WAL never counts as stuck.
const SLOW_NS: u64 = 200 * MS;
/// A leader with a slow disk must transfer leadership within this time, and then stay a follower for as long again.
const TRANSFER_NS: u64 = 8 * S;
/// The deadline for a graceful shutdown in a healthy cluster.
const STOP_NS: u64 = 4 * S;

/// The state of the running drill.
#[derive(Default)]
pub(super) struct Drills {
    /// The node whose writes are slow.
    slow_node: Option<usize>,
    /// The number of groups that nodes still led when they exited.
    pub(super) led_at_stop: usize,
    /// The whole cluster is stopping: no node restarts until all have exited.
    pub(super) keeps_nodes_down: bool,
}

impl Drills {
    /// The extra write latency on a node.
    pub(super) fn write_delay_ns(&self, node: usize) -> u64 {
        if self.slow_node == Some(node) { SLOW_NS } else { 0 }
    }
}

impl World {
    pub(super) fn groups_led_by(&self, node: usize) -> usize {
        (1..=self.plan.groups).filter(|group| self.leads(node, *group)).count()
    }

    /// Runs the plan's drill.
    pub(super) fn drill(&mut self) -> Result<(), String> {
        while self.nodes.iter().any(|node| node.process.as_ref().is_none_or(|process| process.stop.is_some())) {
            self.run_for(S)?;
        }
        // A lagging direction may still hold messages for seconds. `CALM_NS` covers the fraction of a second.
        let lag_ns = self.queue.last_delivery_ns().saturating_sub(self.now_ns) / S * S;
        self.run_for(lag_ns + CALM_NS)?;
        if self.plan.drill == 1 && self.plan.part_bytes > 0 {
            // A leadership transfer waits for a multi-part entry, and each part costs a write on the slow disk.
            (self.plan.large_percent, self.plan.entry_bytes_max) =
                (0, self.plan.entry_bytes_max.min(self.plan.part_bytes));
            self.load.forget_committed();
        }
        self.load_on = true;
        self.plan.transfer_permille = 0;
        self.run_for(500 * MS)?;
        let node = (0..self.plan.nodes).max_by_key(|node| self.groups_led_by(*node)).expect("there is a node");
        let before = self.load.unknown();
        match self.plan.drill {
            1 => self.drill_slow_disk(node)?,
            2 => self.drill_stop(node..node + 1)?,
            _ => self.drill_stop(0..self.plan.nodes)?,
        }
        // A group that needs the slow disk for each commit loses its quorum whenever that disk falls behind.
        let is_promised = self.plan.drill != 1 || self.has_successors();
        let unknown = self.load.unknown() - before;
        if is_promised && unknown > 0 {
            return Err(format!("{unknown} outcomes are unknown after the drill"));
        }
        if std::mem::take(&mut self.drills.keeps_nodes_down) {
            (0..self.plan.nodes).for_each(|node| self.after(S, Event::Start { node }));
            // Clients keep proposing through recovery and the first elections, which may leave outcomes unknown.
            self.run_for(3 * S)?;
        }
        self.load_on = false;
        Ok(())
    }

    /// Whether every group can continue after losing one full (non-witness) replica.
    fn has_successors(&self) -> bool {
        let Self { plan, observer, .. } = self;
        plan.nodes - plan.witnesses > 1 && (1..=plan.groups).all(|group| observer.quorum(group) < plan.nodes)
    }

    fn drill_slow_disk(&mut self, node: usize) -> Result<(), String> {
        // Sessions still retry large entries whose outcome the faults left unknown.
        for _ in 0..CALM_NS / (100 * MS) {
            if self.plan.part_bytes == 0 || !self.load.has_entry_over(2 * self.plan.part_bytes.max(8)) {
                break;
            }
            self.load.forget_committed();
            self.run_for(100 * MS)?;
        }
        self.mark("drill: slow leader");
        self.drills.slow_node = Some(node);
        self.run_for(TRANSFER_NS)?;
        for _ in 0..TRANSFER_NS / (100 * MS) {
            if self.has_successors() && self.groups_led_by(node) > 0 {
                return Err(format!("node {} leads with a slow disk", node + 1));
            }
            self.run_for(100 * MS)?;
        }
        self.drills.slow_node = None;
        Ok(())
    }

    fn drill_stop(&mut self, nodes: std::ops::Range<usize>) -> Result<(), String> {
        self.mark(if nodes.len() == 1 { "drill: one node stops" } else { "drill: all nodes stop" });
        (self.drills.led_at_stop, self.drills.keeps_nodes_down) = (0, nodes.len() == self.plan.nodes);
        let lives: Vec<u64> = self.nodes.iter().map(|node| node.life).collect();
        nodes.clone().for_each(|node| self.begin_stop(node));
        let end_ns = self.now_ns + STOP_NS;
        while let Some(node) = nodes.clone().find(|node| self.nodes[*node].life == lives[*node]) {
            if self.now_ns > end_ns {
                return Err(format!("node {} does not stop", node + 1));
            }
            self.run_for(10 * MS)?;
        }
        if nodes.len() == 1 && self.has_successors() && self.drills.led_at_stop > 0 {
            return Err(format!(
                "node {} has stopped as the leader of {} groups",
                nodes.start + 1,
                self.drills.led_at_stop
            ));
        }
        self.run_for(2 * S)
    }
}

//! Drills: a single event in a healthy cluster under load, judged by what the engine promises for it.
//!
//! Amid other faults these promises do not hold, so a drill has a phase of its own, after the replicas have converged.

use super::plan::{MS, S};
use super::world::{Event, World};

/// Long enough to replace half-open connections, and to clear disks that were slow.
const CALM_NS: u64 = 6 * S;
/// The same delay for each write on the slow disk, so that the log never counts as stuck.
const SLOW_NS: u64 = 200 * MS;
/// A leader with a slow disk has handed over by then, and stays a follower for as long again.
const HAND_OVER_NS: u64 = 8 * S;
/// A stop in a healthy cluster has ended by then.
const STOP_NS: u64 = 4 * S;

/// What the drill observes.
#[derive(Default)]
pub(super) struct Drills {
    /// The node whose writes are slow.
    slow_node: Option<usize>,
    /// Groups that nodes still led when they ended.
    pub(super) led_at_stop: usize,
    /// The whole cluster stops, and no node starts again before all have ended.
    pub(super) keeps_nodes_down: bool,
}

impl Drills {
    /// How much longer a write takes on a node.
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
        // A direction that lagged may still hold messages back for seconds. Less than one is part of the calm.
        let lag_ns = self.agenda.last_delivery_ns().saturating_sub(self.now_ns) / S * S;
        self.run_for(lag_ns + CALM_NS)?;
        if self.plan.drill == 1 && self.plan.part_bytes > 0 {
            // A transfer waits for an entry in parts, and each part takes a write on the slow disk.
            (self.plan.large_percent, self.plan.entry_bytes_max) =
                (0, self.plan.entry_bytes_max.min(self.plan.part_bytes));
            self.load.forget_settled();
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

    /// Whether all groups can go on without a node that keeps payloads.
    fn has_successors(&self) -> bool {
        let Self { plan, observer, .. } = self;
        plan.nodes - plan.witnesses > 1 && (1..=plan.groups).all(|group| observer.quorum(group) < plan.nodes)
    }

    fn drill_slow_disk(&mut self, node: usize) -> Result<(), String> {
        // Sessions repeat large entries whose outcome the faults left unknown.
        for _ in 0..CALM_NS / (100 * MS) {
            if self.plan.part_bytes == 0 || !self.load.has_entry_over(2 * self.plan.part_bytes.max(8)) {
                break;
            }
            self.load.forget_settled();
            self.run_for(100 * MS)?;
        }
        self.mark("drill: slow leader");
        self.drills.slow_node = Some(node);
        self.run_for(HAND_OVER_NS)?;
        for _ in 0..HAND_OVER_NS / (100 * MS) {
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

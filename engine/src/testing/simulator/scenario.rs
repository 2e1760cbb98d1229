//! The script of one simulation: first the load, under one fault after another, then a power cut on all nodes. After
//! each phase, all replicas must reach the end of the log.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use super::checker::Checker;
use super::outcome::Check;
use super::world::{Crash, MS, World};
use crate::api::batch::Entries;
use crate::api::limits::{ENTRY_BYTES_MAX, MIB};
use crate::api::outcome::{GroupId, NodeId};
use crate::config::Config;
use crate::simulation::disk::Dice;
use crate::simulation::member;
use crate::testing::lock;

const GROUP: GroupId = 1;
/// The maximum submissions in flight, and thus the maximum entries per batch.
const WINDOW: usize = 8;
const SUBMIT_TIMEOUT_NS: u64 = 2000 * MS;
const PAUSE_NS_MAX: u64 = 120 * MS;
/// Longer than a failover takes.
const FAULT_NS_MAX: u64 = 2000 * MS;
const CALM_NS_MAX: u64 = 600 * MS;
const CRASH_NS_MAX: u64 = 60 * MS;
const CATCH_UP_NS_MAX: u64 = 120_000 * MS;

pub(super) fn run(checker: &Arc<Mutex<Checker>>, nodes: u64, entries: VecDeque<Vec<u8>>, mut dice: Dice) {
    let largest = entries.iter().map(Vec::len).max().unwrap_or(0);
    assert!(
        largest <= ENTRY_BYTES_MAX,
        "the load generated an entry of {largest} bytes, and at most 1 MiB can be submitted"
    );
    let entry_bytes_max = {
        let mut checker = lock(checker);
        checker.entry_bytes_max = checker.entry_bytes_max.max(largest);
        checker.entry_bytes_max
    };
    // Small segments are trimmed soon, so that replicas need checkpoints. Half a segment must hold a batch.
    let segment_bytes = ((4 * WINDOW * entry_bytes_max).next_power_of_two() as u64).min(4 * MIB);
    let checkpoint_entries = [0, 10, 40][dice.below(3)];
    let config = |node| Config {
        // Neither the WAL nor the cache retains entries for a lagging replica.
        retain_mib: 0,
        cache_mib: 0,
        checkpoint_entries,
        batch_entries_max: WINDOW,
        ..Config::new(1, node, "", (1..=nodes).map(member).collect())
    };
    let world = World::new(Arc::clone(checker), (1..=nodes).map(config).collect(), segment_bytes, dice);
    Scenario { world, entries, in_flight: Arc::default() }.run();
}

struct Scenario {
    world: World,
    /// The entries that are still to be submitted.
    entries: VecDeque<Vec<u8>>,
    /// Each submission holds a clone, until it has an outcome or its node crashes.
    in_flight: Arc<()>,
}

impl Scenario {
    fn run(&mut self) {
        self.catch_up();
        while !self.entries.is_empty() && !self.has_failed() {
            self.load_for(CALM_NS_MAX);
            self.inject_fault();
            self.repair();
        }
        self.world.has_faults = false;
        // Crashes that are already scheduled.
        self.world.run_for(2 * CRASH_NS_MAX);
        self.catch_up();
        self.crash(self.world.node_ids(), Crash::PowerCut);
        self.catch_up();
    }

    fn has_failed(&self) -> bool {
        self.world.checker().has_failed()
    }

    fn submissions(&self) -> usize {
        Arc::strong_count(&self.in_flight) - 1
    }

    fn random_node(&mut self) -> NodeId {
        1 + self.world.below(*self.world.node_ids().end())
    }

    fn leader(&mut self) -> Option<NodeId> {
        self.world.node_ids().find(|node| self.world.shard(*node).is_some_and(|shard| shard.epoch(GROUP).is_some()))
    }

    /// Submits bursts of entries for a random time.
    fn load_for(&mut self, duration_ns_max: u64) {
        let end_ns = self.world.now_ns + self.world.below(duration_ns_max);
        while self.world.now_ns < end_ns {
            let node = self.random_node();
            for _ in 0..=self.world.below(4) {
                if self.world.is_up(node)
                    && self.submissions() < WINDOW
                    && let Some(entry) = self.entries.pop_front()
                {
                    let entries = Entries::one(&entry).expect("its size was checked");
                    let token = Arc::clone(&self.in_flight);
                    self.world.with_shard(node, |shard| {
                        shard.submit(GROUP, None, entries, SUBMIT_TIMEOUT_NS, move |_| drop(token))
                    });
                }
            }
            let pause_ns = self.world.below(PAUSE_NS_MAX);
            self.world.run_for(pause_ns);
        }
    }

    fn inject_fault(&mut self) {
        let node = match self.leader() {
            Some(leader) if self.world.below(3) == 0 => leader,
            _ => self.random_node(),
        };
        match self.world.below(8) {
            0 => return self.crash(self.world.node_ids(), Crash::PowerCut),
            1 => {
                // The second process sees writes that the first did not sync.
                self.crash([node], Crash::Kill);
                self.repair();
                self.crash([node], Crash::PowerCut);
            }
            2 => self.crash([node], Crash::Kill),
            3..6 => self.crash([node], Crash::PowerCut),
            _ => {
                self.world.isolate(Some(node));
                let mut checker = self.world.checker();
                checker.record(node, "is cut off");
                checker.report.partitions += 1;
                drop(checker);
                self.load_without(node);
                self.world.isolate(None);
                return self.world.checker().record(node, "is reconnected");
            }
        }
        self.load_without(node);
    }

    /// Continues the load while a node is away. Half of the time, this lasts until the node needs a checkpoint.
    fn load_without(&mut self, absent: NodeId) {
        self.load_for(FAULT_NS_MAX);
        let end_ns = self.world.now_ns + self.world.below(2) * FAULT_NS_MAX;
        // The node's log may be a batch ahead of its state machine.
        let next_index = self.world.checker().applied(absent) + 1 + WINDOW as u64;
        while self.world.now_ns < end_ns && !self.entries.is_empty() && !self.is_trimmed(absent, next_index) {
            self.load_for(PAUSE_NS_MAX);
        }
    }

    /// Whether all other nodes have trimmed `index`.
    fn is_trimmed(&mut self, absent: NodeId, index: u64) -> bool {
        let others = self.world.node_ids().filter(|node| *node != absent);
        others.filter_map(|node| self.world.shard(node)?.info(GROUP)).all(|info| info.first_index > index)
    }

    /// Returns when the nodes are down.
    fn crash(&mut self, nodes: impl IntoIterator<Item = NodeId>, crash: Crash) {
        for node in nodes {
            self.world.crash_within(CRASH_NS_MAX, node, crash);
        }
        let end_ns = self.world.now_ns + CRASH_NS_MAX;
        // The load makes the state machines write, so that the crash can interrupt a write.
        self.load_for(CRASH_NS_MAX);
        self.world.run_for(end_ns.saturating_sub(self.world.now_ns));
    }

    fn repair(&mut self) {
        for node in self.world.node_ids() {
            if !self.has_failed() {
                self.world.start(node);
            }
        }
    }

    /// Starts all nodes, and waits until there is a leader and all state machines have applied the whole log.
    fn catch_up(&mut self) {
        self.repair();
        let end_ns = self.world.now_ns + CATCH_UP_NS_MAX;
        while !self.has_failed() {
            let lagging = self.world.node_ids().find(|node| self.lags(*node));
            if lagging.is_none() && self.leader().is_some() && self.submissions() == 0 {
                return;
            }
            if self.world.now_ns >= end_ns {
                let mut checker = self.world.checker();
                let node = lagging.unwrap_or(1);
                let applied = checker.applied(node);
                let last = checker.last_index();
                checker.enter(node, applied);
                return checker
                    .fail(Check::Progress, format!("without faults, the replicas do not converge on index {last}"));
            }
            self.world.run_for(20 * MS);
        }
    }

    fn lags(&mut self, node: NodeId) -> bool {
        let committed = self.world.shard(node).and_then(|shard| shard.info(GROUP)).map(|info| info.next_index - 1);
        let checker = self.world.checker();
        committed != Some(checker.last_index()) || checker.applied(node) != checker.last_index()
    }
}

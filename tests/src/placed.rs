//! Placement tests: clusters of simulated [`Shards`] in which each group is on a subset of the nodes, and replicas
//! move.
//!
//! A message or a disk write takes one step, so a crash can fall between any two. The `checker` inspects all nodes
//! after each step. [`run`] generates a cluster, admin commands and faults from a seed; `schedules` has the scenarios
//! that need exact timing.

mod abandoned;
mod admin;
mod capacity;
mod checker;
pub mod copies;
mod random;
pub(crate) mod room;
mod schedules;
mod sharded;
mod sources;

use std::sync::Arc;

use synod::placement::{GroupLayout, Layout, PlacementCommand, PlacementError, PlacementOutcome, Replicas};
use synod::simulation::{DIRECTORIES, SimShard, directory_uid};
use synod::{Config, GroupId, NodeId};
use synod_core::ReplicaId;

use crate::disk::{CrashChoice, SimDisk};
use crate::shards::{MS, Setup, Shards, answer, member};
use crate::sim::machine::{Kind, Machine};
pub use capacity::{Cost, cost};
use checker::Checker;
pub use random::{Counts, run};
pub(crate) use schedules::SCHEDULES;

const STEP_MS: u64 = 5;
const SHARDS_MAX: usize = 3;
/// The timeout of every wait, in simulated time.
const TIMEOUT_MS: u64 = 60_000;

/// Three initial members and the nodes that joined them. Node n is in zone n modulo 3.
struct World {
    shards: Shards,
    checker: Checker,
    steps: u64,
    /// Nodes whose disks hang.
    hanging: Vec<usize>,
}

impl World {
    fn new(nodes: usize, seed: u64, has_machines: bool, configure: impl Fn(&mut Config)) -> Self {
        Self::with(Setup { seed, crowded: seed % 3 == 2, ..Setup::default() }, nodes, has_machines, configure)
    }

    fn with(setup: Setup, nodes: usize, has_machines: bool, configure: impl Fn(&mut Config)) -> Self {
        let mut shards = Shards::new(setup);
        for _ in 3..nodes {
            let at = shards.join();
            shards.nodes[at].config.members.retain(|of| of.node <= 3 || of.node == at as u64 + 1);
        }
        for node in &mut shards.nodes {
            node.config.preferred_leader = None;
            node.config.zone = Some(format!("zone {}", node.config.node % 3));
            configure(&mut node.config);
            node.replica = ReplicaId(node.replica).of_kind(node.config.witnesses.contains(&node.config.node)).0;
        }
        let first = &mut shards.nodes[0];
        (4..=nodes as u64).for_each(|node| {
            drop(first.known.introduce(&first.config, member(node), first.config.witnesses.contains(&node)))
        });
        Self::started(shards, has_machines)
    }

    /// Initial members that began with one shard, and now have `counts`. Indexes then name shards, not nodes:
    /// [`SHARDS_MAX`] for each node, whether or not they exist.
    fn sharded(counts: &[usize], seed: u64, has_machines: bool, configure: impl Fn(&mut Config)) -> Self {
        let shards = Shards::sharded(Setup { seed, ..Setup::default() }, 1, &vec![SHARDS_MAX; counts.len()])
            .configured(|config| {
                config.shards = counts[config.node as usize - 1];
                (config.preferred_leader, config.zone) = (None, Some(format!("zone {}", config.node % 3)));
                configure(config);
            });
        Self::started(shards, has_machines)
    }

    fn started(mut shards: Shards, has_machines: bool) -> Self {
        let checker = Checker::default();
        if has_machines {
            let delivered = Arc::clone(&checker.delivered);
            shards.machines = Some(Arc::new(move |group| {
                let (kind, held, delivered) = (Kind::InMemory, Arc::default(), Arc::clone(&delivered));
                Ok(Some(Box::new(Machine { kind, group, held, delivered, asked: 0 })))
            }));
        }
        let mut world = Self { shards, checker, steps: 0, hanging: Vec::new() };
        world.start_all();
        world.wait("a directory", |world| world.layout().is_some_and(|all| all.nodes.iter().all(|of| of.up)));
        world
    }

    fn node_at(&self, at: usize) -> NodeId {
        self.shards.nodes[at].config.node
    }

    fn start_all(&mut self) {
        for at in 0..self.shards.nodes.len() {
            if !self.shards.nodes[at].is_up() && self.shards.nodes[at].exists() {
                self.shards.start(at);
            }
        }
    }

    /// Cuts the power of the whole node that has this shard.
    fn cut_power(&mut self, at: usize, choice: &mut dyn CrashChoice) {
        for other in 0..self.shards.nodes.len() {
            if self.node_at(other) == self.node_at(at) && self.shards.nodes[other].is_up() {
                self.shards.cut_power(other, choice);
            }
        }
    }

    /// Cuts the power of the node that has this shard, and changes its shard count. Returns false if the node refuses.
    fn reshard(&mut self, at: usize, shards: usize, choice: &mut dyn CrashChoice) -> bool {
        self.cut_power(at, choice);
        let node = self.node_at(at);
        let is_done = self.shards.reshard(node, shards).is_ok();
        if is_done {
            self.checker.on_resharded(node, &self.shards);
        }
        is_done
    }

    /// Gives a stopped shard an empty WAL, with an id that none of its node's WALs has had.
    fn replace_wal(&mut self, at: usize) {
        let shard = (0..at).filter(|other| self.node_at(*other) == self.node_at(at)).count();
        let lost = &mut self.shards.nodes[at];
        (lost.disk, lost.replica) = (SimDisk::new(1 << 20), lost.replica + (1000 << (12 * shard)));
        lost.moves.renew((shard, lost.config.shards), lost.replica);
    }

    fn step(&mut self) {
        self.steps += 1;
        let shards = &mut self.shards;
        (0..STEP_MS).for_each(|_| shards.pass_ms());
        let running: Vec<usize> =
            (0..shards.nodes.len()).filter(|at| shards.nodes[*at].is_up() && !shards.nodes[*at].paused).collect();
        for &at in &running {
            shards.nodes[at].stalled = true;
            shards.tick(at);
            if !self.hanging.contains(&at) {
                shards.release_disk(at);
            }
            for from in shards.connected(at) {
                if !shards.held.contains(&(from, at)) && !shards.wire(from, at).is_empty() {
                    shards.feed(from, at);
                }
            }
        }
        for at in running {
            shards.step(at);
            assert_eq!(shards.nodes[at].ended, None, "node {} ends", at + 1);
        }
        if self.steps.is_multiple_of(10) {
            shards.dial();
        }
        self.checker.look(shards);
    }

    fn run(&mut self, ms: u64) {
        (0..ms / STEP_MS).for_each(|_| self.step());
    }

    fn wait(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..TIMEOUT_MS / STEP_MS {
            if is_done(self) {
                return;
            }
            self.step();
        }
        let groups = self.layout().unwrap_or_default().groups.into_iter().filter(|of| !self.is_settled(of)).take(2);
        let describe = |of: GroupLayout| {
            let replicas = self.running().filter_map(|(at, shard)| {
                let info = shard.info(of.group)?;
                Some((
                    (self.node_at(at), info.shard),
                    info.leader,
                    info.applied_slot,
                    info.configuration,
                    shard.voters(of.group),
                    shard.machine_state(of.group),
                ))
            });
            format!(
                "{of:?}; node and shard, leader, slot, version, voters, machine: {:?}",
                replicas.collect::<Vec<_>>()
            )
        };
        panic!("waited in vain for {what}: {:?}", groups.map(describe).collect::<Vec<_>>());
    }

    /// Drops the catalog's messages to a node, but not those of its other groups.
    fn lag(&mut self, at: usize) {
        self.shards.nodes[at].misses = Some(directory_uid(&self.shards.nodes[at].config, 0));
    }

    /// Ends `lag`. Breaks the node's connections, because TCP loses messages only when a connection breaks.
    fn end_lag(&mut self, at: usize) {
        if self.shards.nodes[at].misses.take().is_some() {
            self.shards.connected(at).into_iter().for_each(|other| self.shards.lose(at, other));
        }
    }

    fn running(&self) -> impl Iterator<Item = (usize, &SimShard)> {
        self.shards
            .nodes
            .iter()
            .enumerate()
            .filter(|(_, of)| !of.paused)
            .filter_map(|(at, of)| Some((at, of.shard.as_ref()?)))
    }

    fn leader(&self, group: GroupId) -> Option<usize> {
        let epochs = self.running().filter_map(|(at, shard)| Some((shard.info(group)?.epoch, at)));
        epochs.max().filter(|(epoch, _)| *epoch > 0).map(|(_, at)| at)
    }

    /// The layout according to the catalog's leader.
    fn layout(&self) -> Option<Layout> {
        self.shards.nodes[self.leader(DIRECTORIES)?].shard.as_ref().map(SimShard::layout)
    }

    fn holders(&self, group: GroupId) -> Vec<NodeId> {
        self.running().filter(|(_, shard)| shard.uid(group).is_some()).map(|(at, _)| self.node_at(at)).collect()
    }

    /// Whether a group has a leader, exactly its assigned nodes hold voting replicas, and all have applied the same
    /// log.
    fn is_settled(&self, of: &GroupLayout) -> bool {
        let infos: Vec<_> =
            self.running().filter_map(|(at, shard)| Some((self.node_at(at), shard.info(of.group)?))).collect();
        let leader = infos.iter().find(|(_, info)| info.epoch > 0).map(|(_, info)| (info.applied_slot, info.chain));
        let agree = infos.iter().all(|(_, info)| Some((info.applied_slot, info.chain)) == leader);
        let vote = infos.len() == of.nodes.len() && infos.iter().all(|(node, info)| info.votes && of.is_on(*node));
        !of.moving && agree && (vote || of.policy.is_none())
    }

    fn settle(&mut self) {
        self.wait("all groups on their nodes", |world| {
            world.steps.is_multiple_of(10)
                && world.layout().is_some_and(|all| all.groups.iter().all(|of| world.is_settled(of)))
        });
    }

    /// Sends admin commands to the catalog's leader, retrying until each has a final outcome.
    fn order_all(&mut self, orders: &[PlacementCommand]) -> Vec<PlacementOutcome> {
        let (mut outcomes, mut open) = (vec![None; orders.len()], Vec::new());
        let mut left: Vec<usize> = (0..orders.len()).rev().collect();
        while !left.is_empty() {
            self.wait("a leader of the directory", |world| world.leader(DIRECTORIES).is_some());
            let leader = self.leader(DIRECTORIES).expect("it was waited for");
            for at in left.drain(left.len().saturating_sub(32)..).rev() {
                let (told, tell) = answer();
                self.shards.shard(leader).order(&orders[at], 10_000 * MS, tell);
                open.push((at, told));
            }
            self.step();
            self.wait("answers", |_| open.iter().all(|(_, told)| told.lock().unwrap().is_some()));
            for (at, told) in open.drain(..).rev() {
                match told.lock().unwrap().take() {
                    Some(Err(PlacementError::Rejected(_))) => left.push(at),
                    outcome => outcomes[at] = outcome,
                }
            }
        }
        outcomes.into_iter().flatten().collect()
    }

    fn order(&mut self, order: PlacementCommand) -> PlacementOutcome {
        self.order_all(&[order]).remove(0)
    }

    fn place(&mut self, group: GroupId, nodes: &[NodeId]) {
        self.order(PlacementCommand::Place { group, replicas: Replicas::Nodes(nodes.to_vec()), force: true })
            .expect("it can be");
    }

    /// Proposes an entry and starts a read at every node that considers itself the leader.
    fn load(&mut self, group: GroupId, bytes: usize) {
        let leaders: Vec<usize> =
            self.running().filter(|(_, shard)| shard.epoch(group).is_some()).map(|(at, _)| at).collect();
        leaders.into_iter().for_each(|at| self.checker.ask(&mut self.shards, (at, group), bytes));
    }
}

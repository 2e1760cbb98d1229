//! Randomised runs in which records rot, also on all replicas at once, while an operator replaces, moves, drains, migrates
//! and trims. An audit fails a run as soon as Synod gives up a copy that it must keep.

mod audit;
mod callers;

use std::collections::{BTreeMap, BTreeSet};

use synod::config::Retention;
use synod::placement::{PlacementCommand, Replicas, plan};
use synod::simulation::DIRECTORIES;
use synod::{Config, GroupId, NodeId, ReadError};

use super::{Counts, SHARDS_MAX, STEP_MS, World};
use crate::disk::Dice;
use crate::disk::harm::{Harm, records};
use crate::shards::{MS, Setup, answer};
use audit::Audit;
pub(crate) use callers::SCHEDULES;

/// The planted bugs that seeds must catch, besides any schedules for them.
pub const BUGS: [&str; 3] = ["InstallsDiscardTheLog", "MovesIgnoreTheRule", "UntrimmedEntriesAreReclaimed"];

/// Its large entries are soon trimmed, so that compaction passes over the other groups' logs.
const BUSY: GroupId = 1;
const GROUPS: [GroupId; 3] = [BUSY, 2, 3];
const ROUNDS: usize = 14;
const IDLE_STEP_MS: u64 = 20;
/// A record inside a lost frame counts as held, and is readable only once its replica has given up on the frame.
const REPAIR_MS: u64 = 15_000;
const ORDER_NS: u64 = 3000 * MS;

struct Run {
    world: World,
    audit: Audit,
    dice: Dice,
    counts: Counts,
    /// The ways in which records rot.
    harms: &'static [Harm],
}

/// Runs a seed.
///
/// # Panics
/// If a copy goes too early, or if in the end a replica cannot read an entry that any had intact.
pub fn run(seed: u64) -> Counts {
    let mut dice = Dice::new(seed);
    let configure =
        |config: &mut Config| (config.keep, config.retain_mib, config.hold_entries) = (Retention::UntilTrimmed, 1, 0);
    let world = match seed % 4 {
        0 => World::sharded(&[2; 4], seed, false, configure),
        kind => {
            let setup = Setup { seed, part_bytes: if kind == 1 { 256 } else { 0 }, ..Setup::default() };
            World::with(setup, 4 + dice.below(3), false, configure)
        }
    };
    let harms = if seed.is_multiple_of(3) { &Harm::ALL[..] } else { &[Harm::BodyBit] };
    let mut run = Run::new(world, dice, harms);
    run.world.place(BUSY, &[1, 2, 3]);
    run.world.settle();
    run.load(100);
    for _ in 0..ROUNDS {
        for _ in 0..1 + run.dice.below(3) {
            run.act();
        }
        let steps = [5, 40, 100, 100][run.dice.below(4)];
        run.load(steps);
        // Long enough for a repair to fail.
        if run.dice.below(4) == 0 {
            run.idle(6000);
        }
    }
    run.check_end();
    run.counts.extend(run.audit.counts());
    run.counts
}

impl Run {
    /// Creates the groups besides [`BUSY`].
    fn new(mut world: World, mut dice: Dice, harms: &'static [Harm]) -> Self {
        for group in GROUPS {
            world.checker.watch(group);
            if group != BUSY {
                let replicas = Replicas::Nodes((1..=1 + dice.below(3) as u64).collect());
                world.order(PlacementCommand::Create { group, replicas, phase_2: 0 }).expect("all nodes are up");
            }
        }
        Self { world, audit: Audit::default(), dice, counts: Counts::new(), harms }
    }

    fn count(&mut self, what: &'static str) {
        tracing::info!(what, "action");
        *self.counts.entry(what).or_default() += 1;
    }

    fn step(&mut self) {
        self.world.step();
        self.audit.look(&self.world);
    }

    /// Lets time pass in long steps, as idle shards do.
    fn idle(&mut self, ms: u64) {
        for _ in 0..ms / IDLE_STEP_MS {
            (STEP_MS..IDLE_STEP_MS).for_each(|_| self.world.shards.pass_ms());
            self.step();
        }
    }

    fn wait(&mut self, what: &str, is_done: impl Fn(&World, &mut Audit) -> bool) {
        let audit = &mut self.audit;
        self.world.wait(what, |world| {
            audit.look(world);
            world.steps.is_multiple_of(40) && is_done(world, audit)
        });
    }

    fn load(&mut self, steps: usize) {
        for _ in 0..steps {
            let group = self.group();
            if let Some(leader) = self.world.leader(group) {
                let bytes = if group == BUSY && self.world.shards.setup().part_bytes == 0 {
                    12 << 10
                } else {
                    16 + self.dice.below(700)
                };
                self.audit.append(&mut self.world.shards, leader, group, bytes);
            }
            if self.dice.below(60) == 0 {
                self.trim(BUSY, &self.nodes());
            }
            self.step();
        }
    }

    fn group(&mut self) -> GroupId {
        GROUPS[self.dice.below(GROUPS.len())]
    }

    fn nodes(&self) -> Vec<NodeId> {
        Vec::from_iter(BTreeSet::from_iter(self.world.shards.nodes.iter().map(|shard| shard.config.node)))
    }

    fn node(&mut self) -> NodeId {
        let nodes = self.nodes();
        nodes[self.dice.below(nodes.len())]
    }

    fn act(&mut self) {
        let (group, node) = (self.group(), self.node());
        tracing::info!(group, node, step = self.world.steps, "acting");
        match self.dice.below(20) {
            0..3 => self.rot(group, &self.world.holders(group)),
            3..5 => {
                let mut nodes = self.world.holders(group);
                nodes.retain(|_| self.dice.below(3) > 0);
                self.rot(group, &nodes);
            }
            5..9 => {
                let copies = [1, 2, 3, 3, 3][self.dice.below(5)];
                let nodes = BTreeSet::from_iter((0..copies).map(|_| self.node()));
                let replicas = Replicas::Nodes(Vec::from_iter(nodes));
                self.order("moves", PlacementCommand::Place { group, replicas, force: true });
            }
            9 => self.drain(node),
            10..12 => self.replace(node),
            12..14 => {
                self.count("power cuts");
                self.world.cut_power(self.world.shards_of(node)[0], &mut self.dice);
            }
            14 if self.dice.below(2) == 0 => self.trim(group, &[node]),
            17 => self.move_off_last_good_copy(group),
            14..17 if self.world.shards_of(node).len() > 1 => self.change_shards(group, node),
            _ => self.world.start_all(),
        }
    }

    fn order(&mut self, what: &'static str, order: PlacementCommand) {
        if let Some(leader) = self.world.leader(DIRECTORIES) {
            self.count(what);
            tracing::info!(?order);
            self.world.shards.shard(leader).order(&order, ORDER_NS, drop);
        }
    }

    /// Drains a node, whether or not it runs, and lets the balancer move its groups.
    fn drain(&mut self, node: NodeId) {
        self.order("drains", PlacementCommand::Drain { directory: 0, node, drained: true });
        self.load(10);
        let moves = self.world.layout().map(|layout| plan(&layout, &BTreeMap::new(), None).moves);
        for planned in moves.into_iter().flatten() {
            self.order("moves of the balancer", PlacementCommand::Move(planned));
        }
        self.load(10);
        self.order("drains ended", PlacementCommand::Drain { directory: 0, node, drained: false });
    }

    /// Stops one of a group's nodes, damages an entry on the others, and moves the group to those.
    fn move_off_last_good_copy(&mut self, group: GroupId) {
        let mut nodes = self.world.holders(group);
        if nodes.len() < 3 {
            return;
        }
        let leaving = nodes.swap_remove(self.dice.below(nodes.len()));
        self.world.cut_power(self.world.shards_of(leaving)[0], &mut self.dice);
        self.rot(group, &nodes);
        self.idle(3000);
        let replicas = Replicas::Nodes(nodes);
        self.order("moves off the last good copy", PlacementCommand::Place { group, replicas, force: true });
        self.idle(1000);
    }

    fn change_shards(&mut self, group: GroupId, node: NodeId) {
        if self.dice.below(4) == 0 {
            self.audit.look_at_all(&self.world);
            let at = self.world.shards_of(node)[0];
            let is_done = self.world.reshard(at, 2 + self.dice.below(SHARDS_MAX - 1), &mut self.dice);
            self.world.start_all();
            self.count(if is_done { "nodes resharded" } else { "reshardings refused" });
        } else if let Some(leader) = self.world.leader(DIRECTORIES) {
            self.count("migrations");
            self.world.shards.shard(leader).place_group(group, self.dice.below(2), ORDER_NS, Box::new(drop));
        }
    }

    fn trim(&mut self, group: GroupId, nodes: &[NodeId]) {
        let end = self.audit.acknowledged(group);
        let before = if group == BUSY { end.saturating_sub(5) } else { self.dice.below(end as usize / 2 + 1) as u64 };
        for at in Vec::from_iter(nodes.iter().filter_map(|node| self.world.host(*node, group))) {
            let shard = self.world.shards.shard(at);
            if shard.info(group).is_some_and(|info| info.next_index >= before) {
                self.audit.on_trim(group, before);
                shard.trim(group, before, 100 * MS);
            }
        }
    }

    /// Damages the record of one entry on some nodes: while they are stopped, or else unnoticed.
    fn rot(&mut self, group: GroupId, nodes: &[NodeId]) {
        let Some(entry) = self.audit.old_entry(group, &mut self.dice) else { return };
        let harm = self.harms[self.dice.below(self.harms.len())];
        let restarts = harm != Harm::BodyBit || self.dice.below(4) > 0;
        self.rot_entry(group, entry, nodes, harm, restarts);
    }

    fn rot_entry(&mut self, group: GroupId, entry: u64, nodes: &[NodeId], harm: Harm, restarts: bool) {
        // The same bit everywhere, so that the copies cannot be spliced.
        let seed = self.dice.roll();
        self.count(if restarts { "rot found by a start" } else { "rot under running nodes" });
        tracing::info!(group, entry, ?nodes, ?harm);
        self.audit.look_at_all(&self.world);
        let hosts = Vec::from_iter(nodes.iter().filter_map(|node| Some((*node, self.world.host(*node, group)?))));
        // The vote for an entry that a replica does not know to be chosen would be lost with it.
        let has_applied = |at: usize| {
            self.world.shards.nodes[at]
                .shard
                .as_ref()
                .and_then(|shard| shard.info(group))
                .is_some_and(|info| info.next_index > entry + 5)
        };
        let hosts =
            Vec::from_iter(hosts.into_iter().filter(|(_, at)| has_applied(*at) && !self.world.hanging.contains(at)));
        if restarts {
            for (node, _) in &hosts {
                for at in self.world.shards_of(*node) {
                    self.world.shards.stop(at);
                }
            }
        }
        let mut undamaged = BTreeMap::new();
        for &(node, at) in &hosts {
            let before = self.world.shards.nodes[at].disk.clone();
            undamaged.insert(at, before.clone());
            for record in self.audit.records_of(&self.world, at, group, entry) {
                harm.apply(&mut self.world.shards.nodes[at].disk, &record, &mut Dice::new(seed));
            }
            // Damage to the last frame passes for a torn write, until a peer tells that it held votes.
            let end = records(&before, self.world.shards.expect(at)).last().map_or(0, |record| record.frame);
            let starts = |world: &mut World| {
                world.shards_of(node).into_iter().all(|at| world.shards.try_start(at).is_ok())
                    && world.shards.nodes[at].shard.as_ref().is_some_and(|shard| shard.durable_through() >= end)
            };
            if restarts && !starts(&mut self.world) {
                // The damage may hide a vote.
                self.world.shards.nodes[at].disk = before;
                self.world.shards.nodes[at].ended = None;
            } else if !restarts && self.world.shards.would_lose_vote(at) {
                // The shard has applied the entry, but its disk does not show yet that the entry is chosen.
                self.count("rot that would cost a vote");
                self.world.shards.nodes[at].disk = before;
            }
            if restarts {
                for at in self.world.shards_of(node) {
                    if self.world.shards.nodes[at].is_up() {
                        self.world.shards.kill(at);
                    }
                }
            }
            self.audit.on_rot(&self.world, at, restarts, harm != Harm::BodyBit);
        }
        for (node, _) in hosts.into_iter().filter(|_| restarts) {
            for at in self.world.shards_of(node) {
                // The killed start may have listed a new replica in `meta` only. The damage could hide all its records.
                if self.world.shards.try_start(at).is_err() {
                    self.world.shards.nodes[at].disk = undamaged.remove(&at).expect("an undamaged WAL starts");
                    self.world.shards.start(at);
                }
            }
        }
    }

    /// Starts all nodes, and waits until each replica has all entries that any has, as `synod status --wait` does.
    fn heal(&mut self) {
        self.world.start_all();
        self.wait("all groups on their nodes", |world, _| {
            world.layout().is_some_and(|all| all.groups.iter().all(|of| world.is_settled(of)))
        });
        self.wait("the holes to fill", |world, audit| audit.is_complete(world));
    }

    /// Replaces the disks of a node that no group's quorum depends on.
    fn replace(&mut self, node: NodeId) {
        self.heal();
        let Some(layout) = self.world.layout() else { return };
        if layout.groups.iter().any(|of| of.is_on(node) && of.nodes.len() < 3) {
            return;
        }
        self.count("disks replaced");
        let shards = self.world.shards_of(node);
        let at = shards[self.dice.below(shards.len())];
        self.world.cut_power(at, &mut self.dice);
        self.world.replace_wal(at);
        self.audit.on_replaced(&self.world, at);
        self.heal();
        self.wait("the catalog's voters", |world, _| {
            let votes = |node| {
                world.host(node, DIRECTORIES).and_then(|at| world.shards.nodes[at].shard.as_ref()?.info(DIRECTORIES))
            };
            world.shards.nodes[0].config.members.iter().all(|member| votes(member.node).is_some_and(|info| info.votes))
        });
    }

    /// Every group still commits, and after a restart every replica reads every entry that has an intact copy.
    fn check_end(&mut self) {
        for restarts in [true, false] {
            self.heal();
            for group in GROUPS {
                let before = self.audit.acknowledged(group);
                for _ in 0..200 {
                    if self.audit.acknowledged(group) == before {
                        self.load(10);
                    }
                }
                assert!(self.audit.acknowledged(group) > before, "group {group} takes no entries");
            }
            for node in self.nodes().into_iter().filter(|_| restarts) {
                self.audit.look_at_all(&self.world);
                self.world.cut_power(self.world.shards_of(node)[0], &mut self.dice);
                self.audit.on_restart(node);
            }
        }
        self.heal();
        for group in GROUPS {
            for node in self.world.holders(group) {
                let mut next = 1;
                for index in self.audit.readable(group) {
                    if index >= next {
                        next = self.read(node, group, index);
                    }
                }
            }
        }
    }

    /// Compares the entries from an index on that one read returns. Returns the next index.
    fn read(&mut self, node: NodeId, group: GroupId, index: u64) -> u64 {
        let deadline = self.world.steps + REPAIR_MS / STEP_MS;
        let read = loop {
            // A migration may have waited for the repair.
            self.world.wait("the replica", |world| world.host(node, group).is_some());
            let at = self.world.host(node, group).expect("it was waited for");
            let (told, tell) = answer();
            self.world.shards.shard(at).read(group, index, tell);
            self.world.wait("a read", |_| told.lock().unwrap().is_some());
            let read = told.lock().unwrap().take().expect("the read has ended");
            let is_passing = |error: &ReadError| *error == ReadError::Moving || error.to_string().contains("yet");
            if !read.as_ref().is_err_and(is_passing) || self.world.steps > deadline {
                break read;
            }
            self.idle(500);
        };
        let read =
            read.unwrap_or_else(|error| panic!("node {node} cannot read entry {index} of group {group}: {error}"));
        assert!(!read.entries.is_empty(), "node {node} lacks entry {index} of group {group}");
        for (index, entry) in (index..).zip(read.entries.iter()) {
            self.audit.check_entry(group, index, entry);
        }
        index + read.entries.len() as u64
    }
}

impl World {
    /// The indexes of a node's shards.
    fn shards_of(&self, node: NodeId) -> Vec<usize> {
        let shards = self.shards.nodes.iter().enumerate();
        shards.filter(|(_, shard)| shard.config.node == node && shard.exists()).map(|(at, _)| at).collect()
    }

    /// The running shard that has a node's replica of a group.
    fn host(&self, node: NodeId, group: GroupId) -> Option<usize> {
        self.running().find(|(at, shard)| self.node_at(*at) == node && shard.info(group).is_some()).map(|(at, _)| at)
    }
}

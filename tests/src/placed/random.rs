//! Randomised placement runs: 3 to 12 nodes under load, with admin commands and faults generated from a seed.
//! With an even seed, up to 6 nodes have several shards, groups also migrate between them, and in half of
//! those runs the shard counts change.

use std::collections::BTreeMap;

use synod::admin::{MembershipChange, catalog_group};
use synod::placement::{PlacementCommand, Replicas, plan};
use synod::simulation::DIRECTORIES;
use synod::{Config, GroupId, NodeId};

use super::{SHARDS_MAX, World};
use crate::disk::Dice;
use crate::shards::MS;

/// The number of groups. The first two are static.
const GROUPS: u64 = 6;
const STEPS: u64 = 3000;
const ORDER_NS: u64 = 3000 * MS;

/// Event counts, by name.
pub type Counts = BTreeMap<&'static str, u64>;

struct Run {
    world: World,
    dice: Dice,
    counts: Counts,
}

/// Runs a seed.
///
/// # Panics
/// If an invariant is violated, or the groups do not converge after the faults.
pub fn run(seed: u64) -> Counts {
    let mut dice = Dice::new(seed);
    let (nodes, has_machines, trims) = (3 + dice.below(10), dice.below(2) == 0, dice.below(3) == 0);
    let is_sharded = seed.is_multiple_of(2);
    let has_witness = !is_sharded && nodes > 6 && dice.below(4) == 0;
    let configure = |config: &mut Config| {
        (config.groups, config.checkpoint_entries) = (2, 40);
        config.retain_mib = if trims { 2 } else { 1024 };
        config.witnesses.extend(has_witness.then_some(nodes as u64));
    };
    let world = if is_sharded {
        let counts_differ = dice.below(4) == 0;
        let counts = Vec::from_iter((0..3 + nodes % 4).map(|_| if counts_differ { 1 + dice.below(3) } else { 3 }));
        World::sharded(&counts, seed, has_machines, configure)
    } else {
        World::new(nodes, seed, has_machines, configure)
    };
    let (faults_every, bytes) = (30 + dice.below(300), if trims { 16 << 10 } else { 8 });
    let mut run = Run { world, dice, counts: Counts::new() };
    (1..=GROUPS).for_each(|group| run.world.checker.watch(group));
    for _ in 0..STEPS {
        if run.dice.below(25) == 0 {
            run.order();
        }
        if is_sharded && run.dice.below(60) == 0 {
            run.migrate();
        }
        if seed.is_multiple_of(4) && run.dice.below(300) == 0 {
            run.reshard();
        }
        if run.dice.below(faults_every) == 0 {
            run.fault();
        }
        if run.dice.below(150) == 0 {
            run.heal();
        }
        if run.dice.below(3) == 0 {
            let group = run.group();
            run.world.load(group, bytes);
        }
        run.world.step();
    }
    run.heal();
    run.world.run(ORDER_NS / MS);
    run.world.settle();
    run.lose_a_node();
    run.check_end();
    run.counts
        .extend([("entries committed", run.world.checker.committed), ("voters moved away", run.world.checker.deleted)]);
    run.counts
}

impl Run {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn group(&mut self) -> GroupId {
        1 + self.dice.below(GROUPS as usize) as u64
    }

    fn node(&mut self) -> NodeId {
        let at = self.shard();
        self.world.node_at(at)
    }

    fn shard(&mut self) -> usize {
        let shards = &self.world.shards.nodes;
        let existing = Vec::from_iter((0..shards.len()).filter(|at| shards[*at].exists()));
        existing[self.dice.below(existing.len())]
    }

    fn reshard(&mut self) {
        let (at, shards) = (self.shard(), 1 + self.dice.below(SHARDS_MAX));
        let is_done = self.world.reshard(at, shards, &mut self.dice);
        self.count(if is_done { "nodes resharded" } else { "reshardings refused" });
    }

    fn migrate(&mut self) {
        let (Some(leader), group) = (self.world.leader(DIRECTORIES), self.group()) else { return };
        self.count("migrations ordered");
        self.world.shards.shard(leader).place_group(group, self.dice.below(3), ORDER_NS, Box::new(drop));
    }

    fn replicas(&mut self) -> Replicas {
        let copies = [1, 2, 3, 3, 3, 3, 5][self.dice.below(7)];
        match self.dice.below(4) {
            0 => Replicas::Copies(copies),
            1 => Replicas::Zones((0..copies).map(|_| format!("zone {}", self.dice.below(3))).collect()),
            _ => Replicas::Nodes((0..copies).map(|_| self.node()).collect()),
        }
    }

    fn order(&mut self) {
        let (Some(leader), Some(layout)) = (self.world.leader(DIRECTORIES), self.world.layout()) else { return };
        let (group, node, replicas) = (self.group(), self.node(), self.replicas());
        let orders = match self.dice.below(60) {
            _ if self.world.checker.dropped.contains(&group) => return,
            _ if layout.group(group).is_none() => vec![PlacementCommand::Create { group, replicas, phase_2: 0 }],
            0 => {
                self.world.checker.dropped.insert(group);
                return self.world.shards.shard(leader).change_groups(group, None, ORDER_NS, Box::new(drop));
            }
            1..6 => vec![PlacementCommand::Drain { directory: 0, node, drained: self.dice.below(3) == 0 }],
            6..12 => plan(&layout, &BTreeMap::new(), None).moves.into_iter().map(PlacementCommand::Move).collect(),
            12..20 => return self.change_voters(group, group),
            20..24 => return self.change_voters(DIRECTORIES, catalog_group(0)),
            force => vec![PlacementCommand::Place { group, replicas, force: force % 2 == 0 }],
        };
        for order in orders {
            self.count("orders");
            self.world.shards.shard(leader).order(&order, ORDER_NS, drop);
        }
    }

    fn change_voters(&mut self, group: GroupId, name: GroupId) {
        let (Some(leader), new) = (self.world.leader(group), self.node()) else { return };
        let shard = self.world.shards.shard(leader);
        let (Some(info), Some((voters, _))) = (shard.info(group), shard.voters(group)) else { return };
        let change = MembershipChange::Replace(voters[self.dice.below(voters.len())].0, new);
        shard.change_membership(name, info.configuration, change, ORDER_NS, Box::new(drop));
    }

    fn fault(&mut self) {
        let (at, other, group) = (self.shard(), self.shard(), self.group());
        let nodes = self.world.shards.nodes.len();
        let (what, victims) = match self.dice.below(9) {
            0 => ("power cuts", vec![at]),
            1 => ("zones lost", (at % 3..nodes).step_by(3).collect()),
            2 => ("directory leaders lost", Vec::from_iter(self.world.leader(DIRECTORIES))),
            3 => ("group leaders lost", Vec::from_iter(self.world.leader(group))),
            kind => return self.disturb(kind, at, other),
        };
        self.count(what);
        victims.into_iter().for_each(|at| self.world.cut_power(at, &mut self.dice));
    }

    fn disturb(&mut self, kind: usize, at: usize, other: usize) {
        self.count(["cut links", "nodes cut off", "pauses", "hanging disks", "lagging directories"][kind - 4]);
        let shards = &mut self.world.shards;
        match kind {
            4 => shards.held.push((at, other)),
            5 => shards.cut_off(at),
            6 => shards.nodes[at].paused = shards.nodes[at].is_up(),
            7 => self.world.hanging.push(at),
            _ => self.world.lag(at),
        }
    }

    fn heal(&mut self) {
        self.world.hanging.clear();
        self.world.shards.held.clear();
        for at in 0..self.world.shards.nodes.len() {
            self.world.shards.nodes[at].paused = false;
            self.world.end_lag(at);
            if !self.world.shards.nodes[at].is_up() && self.world.shards.nodes[at].exists() {
                self.world.shards.start(at);
            }
        }
    }

    /// Wipes a WAL of a node that no group depends on.
    fn lose_a_node(&mut self) {
        let (at, layout) = (self.shard(), self.world.layout().expect("it has settled"));
        let node = self.world.node_at(at);
        let has_witness = layout.nodes.iter().any(|of| of.witness);
        if has_witness || layout.groups.iter().any(|of| of.nodes.contains(&node) && of.nodes.len() < 3) {
            return;
        }
        self.count("disks lost");
        self.world.run(1000);
        self.world.cut_power(at, &mut self.dice);
        self.world.replace_wal(at);
        self.heal();
    }

    /// Checks that every group that was not dropped still commits, and converges on all its nodes.
    fn check_end(&mut self) {
        self.world.settle();
        let layout = self.world.layout().expect("it has settled");
        for group in 1..=GROUPS {
            let before = self.world.checker.acknowledged(group);
            if layout.group(group).is_none_or(|of| of.is_dropped()) {
                assert!(before == 0 || self.world.checker.dropped.contains(&group), "group {group} is lost");
                self.world.wait("the end of a group", |world| world.holders(group).is_empty());
                continue;
            }
            self.world.wait("a commit", |world| {
                world.load(group, 8);
                world.checker.acknowledged(group) > before
            });
        }
        self.world.settle();
    }
}

//! Migration: an operator moves groups between the shards of a node.

use synod::GroupId;
use synod::simulation::SimShard;

use super::groups::NUMBERS;
use super::plan::{S, US};
use super::reshard::SHARDS_MAX;
use super::world::{Event, World};

/// The timeout of an admin command.
const TIMEOUT_NS: u64 = 10 * S;

impl World {
    /// Migrates a random group to a random shard. All nodes get the command; the catalog's leader accepts it.
    pub(super) fn migrate_a_group(&mut self) {
        let made = if self.plan.groups_ns > 0 { NUMBERS } else { 0 };
        let group = 1 + self.dice.below(self.plan.groups as usize + made) as GroupId;
        let to = self.dice.below(if self.plan.reshard_ns > 0 { SHARDS_MAX } else { self.plan.shards });
        self.mark("group placed");
        for node in 0..self.plan.nodes {
            if !self.nodes[node].paused {
                let shard = self.nodes[node].moves.directory_shard(group);
                let place = |sim: &mut SimShard| sim.place_group(group, to, TIMEOUT_NS, Box::new(drop));
                self.with_shard(node, shard, place);
            }
        }
    }

    /// Schedules a shard's messages to the other shards of its node. They arrive in order, after a short delay.
    pub(super) fn send_passes(&mut self, node: usize, shard: usize) {
        let life = self.nodes[node].life;
        let Some(process) = &mut self.nodes[node].process else { return };
        let passes = process.shards[shard].take_passes();
        let count = passes.len();
        process.passes.extend(passes);
        for _ in 0..count {
            let after = self.dice.below(50 * US as usize) as u64;
            self.after(after, Event::Pass { node, life });
        }
    }

    /// Delivers the next message between a node's shards.
    pub(super) fn pass(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node].process else { return };
        if let Some((to, pass)) = process.passes.pop_front() {
            self.with_shard(node, to, |sim| sim.on_pass(pass));
        }
    }

    /// Checks that healthy nodes with equal shard counts have each group on the same shard.
    pub(super) fn shards_agree(&self) -> Result<(), String> {
        let nodes = || (0..self.plan.nodes).filter(|node| !self.nodes[*node].given_up);
        let places = |group: GroupId| nodes().map(move |node| self.shard_of(node, group)).collect::<Vec<_>>();
        let differ = |group, one, other| {
            self.shards_of(one) == self.shards_of(other) && self.shard_of(one, group) != self.shard_of(other, group)
        };
        let apart = (1..=self.plan.groups + NUMBERS as GroupId)
            .find(|group| nodes().any(|one| nodes().any(|other| differ(*group, one, other))));
        match apart {
            Some(group) => Err(format!("group {group} is on different shards: {:?}", places(group))),
            None => Ok(()),
        }
    }
}

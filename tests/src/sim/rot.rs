//! Rot in the WALs of several nodes at once, which they must repair from each other.
//!
//! The fault budget: each damaged value keeps a good copy on a node that stores entries, no damage costs a vote, and
//! no WAL is lost until all rot is gone.

use std::collections::BTreeSet;

use synod::simulation::{SimFiles, SimShard};
use synod_wal::{PAGE_BYTES, recover};

use super::world::World;
use crate::disk::Dice;
use crate::disk::SimDisk;
use crate::disk::harm::{Harm, Stored, records};

/// How many records of a WAL are tried for one that the budget allows.
const TRIES: usize = 3;

/// Identifies a value: uid, slot and origin.
fn value_of(record: &Stored) -> Option<((u128, u64), u64)> {
    Some((record.value()?, record.header.numbers[2]))
}

impl World {
    /// Damages a record on each node. Half of the time all nodes restart; otherwise readers or the scrub find it.
    pub(super) fn rot_everywhere(&mut self) {
        let group = 1 + self.dice.below(self.plan.groups as usize) as u64;
        let durable = |node: usize| {
            let shard = self.shard_of(node, group);
            let mut records = records(&self.nodes[node].disks[shard], self.expect(node, shard));
            records.retain(|record| record.frame + 2 <= self.nodes[node].acknowledged[shard]);
            (shard, records)
        };
        let logs: Vec<_> = (0..self.plan.nodes).map(durable).collect();
        let mut good: Vec<BTreeSet<_>> =
            logs.iter().map(|(_, all)| all.iter().filter_map(value_of).collect()).collect();
        let mut rotten = 0;
        for (node, (shard, records)) in logs.iter().enumerate().filter(|(_, (_, records))| !records.is_empty()) {
            for _ in 0..TRIES {
                let target = records[self.dice.below(records.len())];
                let page = target.place.offset / PAGE_BYTES as u64;
                let is_hit = |of: &&Stored| {
                    let [first, last] =
                        [0, of.place.bytes].map(|at| (of.place.offset + u64::from(at)) / PAGE_BYTES as u64);
                    of.frame == target.frame && (first..=last).contains(&page)
                };
                let hit: Vec<_> = records.iter().filter(is_hit).filter_map(value_of).collect();
                let others = || (0..self.plan.nodes).filter(|other| *other != node && !self.plan.is_witness(*other));
                if hit.iter().all(|value| others().any(|other| good[other].contains(value)))
                    && self.harm(node, *shard, &target)
                {
                    good[node].retain(|value| !hit.contains(value));
                    if records.iter().filter(is_hit).any(|record| record.is_summary()) {
                        let newest = &mut self.nodes[node].logs[*shard].rotten_summary_in;
                        *newest = Some(target.place.generation).max(*newest);
                    }
                    rotten += 1;
                    break;
                }
            }
        }
        if rotten > 1 {
            self.mark("rot on several nodes");
        }
        if self.dice.below(2) == 0 {
            (0..self.plan.nodes).for_each(|node| self.crash_for_a_while(node, false));
        }
    }

    /// Damages a record, unless that would cost the vote after a power cut.
    fn harm(&mut self, node: usize, shard: usize, target: &Stored) -> bool {
        let (harm, seed) = (Harm::ALL[self.dice.below(Harm::ALL.len())], self.dice.roll());
        let mut trial = self.nodes[node].disks[shard].clone();
        harm.apply(&mut trial, target, &mut Dice::new(seed));
        trial.crash(&mut false);
        // The superblock may show that the frame is redundant, but only until the running node's next vote.
        trial.lose_superblock();
        let keeps_vote = !self.has_arrivals(node, shard) && self.keeps_vote(node, shard, trial);
        if keeps_vote {
            let state = &mut self.nodes[node];
            harm.apply(&mut state.disks[shard], target, &mut Dice::new(seed));
            state.logs[shard].is_rotten = true;
        }
        keeps_vote
    }

    /// Whether a node has reclaimed the segments before a summary whose rot it had not noticed. The summary was
    /// redundant when it rotted, but now its damage may rightly cost the vote.
    pub(super) fn relies_on_rotten_summary(&self, node: usize, shard: usize) -> bool {
        let log = &self.nodes[node].logs[shard];
        log.is_rotten && log.rotten_summary_in == Some(self.nodes[node].disks[shard].extent().oldest)
    }

    /// Whether a group is migrating to a running shard. A trial start ignores the group's copy, so the trial cannot show
    /// whether damage will cost a vote once the migration has committed.
    pub(super) fn has_arrivals(&self, node: usize, shard: usize) -> bool {
        self.nodes[node].process.as_ref().is_some_and(|process| process.shards[shard].has_arrivals())
    }

    /// Whether a shard would vote if it started from this disk.
    pub(super) fn keeps_vote(&self, node: usize, shard: usize, mut disk: SimDisk) -> bool {
        let (mut place, config) = (self.place(node, shard, 0), &self.nodes[node].config);
        place.moves = place.moves.started(config);
        SimShard::recover(config, place, &mut disk, &SimFiles::default(), None).is_ok()
    }

    /// The nodes that still have a damaged segment in a WAL that votes.
    pub(super) fn rotten_nodes(&mut self) -> Vec<usize> {
        for node in 0..self.plan.nodes {
            for shard in 0..self.shards_of(node) {
                let (expect, state) = (self.expect(node, shard), &mut self.nodes[node]);
                if state.logs[shard].is_rotten {
                    // A reclaimed segment can come back after a power cut.
                    let mut disk = state.disks[shard].clone();
                    disk.crash(&mut false);
                    state.logs[shard].is_rotten = state.disks[shard].has_unlinked_segment()
                        || recover(&mut disk, expect, &mut |_, _, _, _| ()).is_err();
                }
            }
        }
        (0..self.plan.nodes).filter(|node| self.nodes[*node].logs.iter().any(|log| log.is_rotten)).collect()
    }
}

//! Node registration under faults: one node is missing from the others' configs, and is registered at run time.
//!
//! That node is an initial member and a voter, as if it had later been deleted from the configs, so all checks apply to
//! it. No node connects to it until it is registered. In some plans its own config lists only one other node, and it learns
//! of the rest from the address book.

use synod::config::Member;
use synod::simulation::Introductions;

use super::plan::MS;
use super::world::{Event, World};

/// The node that is registered at run time, in plans that have one. It is never a witness.
pub(super) const UNREGISTERED: usize = 0;

/// The id and address of the node with this index.
pub(super) fn member(at: usize) -> Member {
    Member { node: at as u64 + 1, address: ([127, 0, 0, 1], 1000 + at as u16).into() }
}

impl World {
    /// Whether two nodes accept each other's connections.
    pub(super) fn know_each_other(&self, nodes: [usize; 2]) -> bool {
        let [one, other] = nodes;
        self.knows(one, other) && self.knows(other, one)
    }

    fn knows(&self, at: usize, other: usize) -> bool {
        let (node, state) = (other as u64 + 1, &self.nodes[at]);
        state.known.members(&state.config).iter().any(|member| member.node == node)
    }

    /// Registers the missing node at a random running node.
    pub(super) fn introduce(&mut self) {
        let at = 1 + self.dice.below(self.plan.nodes - 1);
        if self.nodes[at].process.is_none() || self.nodes[at].paused {
            return self.after(50 * MS, Event::Introduce);
        }
        self.mark("node introduced");
        self.introduce_to(at);
    }

    /// Registers the missing node everywhere, so that the healthy quorum knows it.
    pub(super) fn introduce_to_all(&mut self) {
        if self.plan.introduce_ns > 0 {
            (1..self.plan.nodes).for_each(|at| self.introduce_to(at));
        }
        // The only node that it knows may stay down now.
        if self.plan.knows_only_seed
            && self.nodes[UNREGISTERED].known.members(&self.nodes[UNREGISTERED].config).len() < self.plan.nodes
        {
            for at in 1..self.plan.nodes {
                self.hear(UNREGISTERED, &self.nodes[at].known.clone());
            }
        }
    }

    fn introduce_to(&mut self, at: usize) {
        let state = &mut self.nodes[at];
        state.known.introduce(&state.config, member(UNREGISTERED), false).expect("it is no other's number or address");
        self.follow_introductions(at);
    }

    /// Merges the registrations that a node has received from its peers.
    pub(super) fn hear(&mut self, at: usize, heard: &Introductions) {
        let state = &mut self.nodes[at];
        if *heard == Introductions::default() {
            return;
        }
        let before = state.known.clone();
        state.known.merge_all(heard);
        if state.known != before {
            self.mark("introduction heard");
            self.follow_introductions(at);
        }
    }

    /// Passes a node's registrations, which are durable now, to its shards.
    fn follow_introductions(&mut self, at: usize) {
        let known = self.nodes[at].known.clone();
        for shard in 0..self.shards_of(at) {
            self.with_shard(at, shard, |sim| sim.introduce(&known));
        }
    }
}

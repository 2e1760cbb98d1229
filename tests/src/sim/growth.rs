//! Node registration under faults: one node is missing from the others' configs, and is registered at run time.
//!
//! That node is an initial member and a voter, as if it had later been deleted from the configs, so all checks apply to
//! it. No node connects to it until it is registered.

use synod::admin::NodeRegistration;
use synod::config::Member;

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
        state.config.members.iter().any(|member| member.node == node)
            || state.known.list().iter().any(|introduced| introduced.node == node)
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
    }

    fn introduce_to(&mut self, at: usize) {
        let state = &mut self.nodes[at];
        state.known.introduce(&state.config, member(UNREGISTERED), false).expect("it is no other's number or address");
        self.follow_introductions(at);
    }

    /// Merges the registrations that a node has received from its peers.
    pub(super) fn hear(&mut self, at: usize, heard: &[NodeRegistration]) {
        let state = &mut self.nodes[at];
        let before = state.known.clone();
        state.known.merge(heard);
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

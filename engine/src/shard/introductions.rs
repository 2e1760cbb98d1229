//! Nodes that are introduced while the shard runs: each becomes one more peer, after those that are there already.
//! Nodes that are forgotten lose their peers.
//!
//! Invariants: a peer keeps its place for as long as the process lives, so whatever refers to a peer by its place stays right;
//! as with any peer, the groups' configurations say whether the replicas of a new one vote.

mod fences;
mod forgetting;

use super::elections::early_tries;
use super::support::Granted;
use super::{Notice, Shard};
use crate::api::outcome::NodeId;
use crate::codec::wire::Malformed;
use crate::codec::wire::introductions::{self, INTRODUCTIONS};
use crate::config::Member;
use crate::config::introductions::Introduction;
use fences::Fences;

/// The nodes that this shard knows besides the members of the config.
#[derive(Debug)]
pub(crate) struct Introduced {
    /// The nodes of the config, including this one: introductions do not change them.
    configured: Vec<NodeId>,
    /// All introductions and tombstones that the node has durably recorded.
    list: Vec<Introduction>,
    fences: Fences,
}

impl Introduced {
    pub(super) fn nobody(node: NodeId, peers: &[NodeId]) -> Self {
        Self { configured: peers.iter().copied().chain([node]).collect(), list: Vec::new(), fences: Fences::default() }
    }
}

impl Shard {
    /// The node has durably recorded these introductions: they are all that it knows.
    pub(crate) fn introduce(&mut self, list: Vec<Introduction>) {
        let configured = |of: &&Introduction| self.introduced.configured.contains(&of.node);
        let others: Vec<Introduction> =
            list.iter().filter(|of| !configured(of) && !of.is_tombstone()).copied().collect();
        self.introduced.list = list;
        let peers = self.peers.len();
        others.into_iter().for_each(|of| self.take_in(of));
        let mut has_changed = self.peers.len() > peers;
        for node in self.forgotten().collect::<Vec<_>>() {
            has_changed |= self.forget(node);
        }
        if has_changed {
            self.regroup();
            self.look_at_placed();
        }
        (0..self.peers.len()).for_each(|peer| self.send_introductions(peer));
    }

    /// All introductions that the node knows, except those of forgotten nodes.
    pub(crate) fn introductions(&self) -> Vec<Introduction> {
        self.introduced.list.iter().filter(|of| !of.is_tombstone()).copied().collect()
    }

    /// From now on the node is a member, in the role in which it was introduced.
    fn take_in(&mut self, of: Introduction) {
        let Introduction { node, address, witness, .. } = of;
        let config = &mut self.made.maker.config;
        config.witnesses.retain(|other| *other != node);
        if witness {
            config.witnesses.push(node);
        }
        if let Some(member) = config.members.iter_mut().find(|member| member.node == node) {
            member.address = address;
            return;
        }
        config.members.push(Member { node, address });
        // Epochs of different processes must differ.
        let granted = Granted::starting_at(self.draw(0..u64::MAX));
        self.add_node(node, granted);
    }

    /// The members have changed: replicas without a vote may ask the new ones, and groups may prefer other leaders.
    fn regroup(&mut self) {
        self.made.maker.peers = self.nodes.len();
        for at in 0..self.groups.len() as u32 {
            if self.is_gone(at) {
                continue;
            }
            let group = &mut self.groups[at as usize];
            group.replica.peers_grew(self.nodes.len());
            let (id, config) = (group.names.id, &self.made.maker.config);
            if group.kind.is_visible() {
                group.preferred = config.preferred(id);
            }
            if self.started {
                self.arm_timer(at, false);
                if self.groups[at as usize].replica.leads() {
                    self.note_stray(at);
                }
            } else {
                self.groups[at as usize].early_tries = early_tries(config.prefers(id));
            }
        }
    }

    // ---- from node to node ----

    /// Tells a peer everything that the node knows. One shard does that for all.
    pub(super) fn send_introductions(&mut self, peer: usize) {
        if self.shard.0 == 0 && !self.introduced.list.is_empty() {
            self.push_frame(peer, INTRODUCTIONS, &introductions::encode(&self.introduced.list));
        }
    }

    /// A peer says which introductions it knows. The node records them durably before they count.
    pub(super) fn on_introductions(&mut self, body: &[u8]) -> Result<(), Malformed> {
        let heard = introductions::decode(body)?;
        let known = |of: &Introduction| self.introduced.list.contains(of);
        if !heard.iter().all(known) {
            self.notices.push(Notice::Heard(heard));
        }
        Ok(())
    }
}

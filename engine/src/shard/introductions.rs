//! Nodes registered at run time. A registered node gets a new peer; a forgotten node's peers are retired.
//!
//! Invariants:
//! - Peer indexes are stable for the life of the process.
//! - Registration grants no vote: only a group's configuration does.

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

/// The nodes registered at run time.
#[derive(Debug)]
pub(crate) struct Introduced {
    /// The nodes in the config, including this one. Registrations do not override them.
    configured: Vec<NodeId>,
    /// All registrations and tombstones that the node has persisted.
    list: Vec<Introduction>,
    fences: Fences,
}

impl Introduced {
    pub(super) fn nobody(node: NodeId, peers: &[NodeId]) -> Self {
        Self { configured: peers.iter().copied().chain([node]).collect(), list: Vec::new(), fences: Fences::default() }
    }
}

impl Shard {
    /// Applies the node's complete, persisted list of registrations.
    pub(crate) fn introduce(&mut self, list: Vec<Introduction>) {
        let configured = |entry: &&Introduction| self.introduced.configured.contains(&entry.node);
        let others: Vec<Introduction> =
            list.iter().filter(|entry| !configured(entry) && !entry.is_tombstone()).copied().collect();
        self.introduced.list = list;
        let peers = self.peers.len();
        others.into_iter().for_each(|entry| self.take_in(entry));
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

    /// All registrations, excluding forgotten nodes.
    pub(crate) fn introductions(&self) -> Vec<Introduction> {
        self.introduced.list.iter().filter(|entry| !entry.is_tombstone()).copied().collect()
    }

    /// Adds a registered node as a member, or updates its address and role.
    fn take_in(&mut self, entry: Introduction) {
        let Introduction { node, address, witness, .. } = entry;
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
        // Lease epochs must differ between processes.
        let granted = Granted::starting_at(self.draw(0..u64::MAX));
        self.add_node(node, granted);
    }

    /// Updates all groups after the set of nodes changed: learners may query new nodes, and preferred leaders may
    /// change.
    fn regroup(&mut self) {
        self.made.maker.peers = self.nodes.len();
        for at in self.groups.indexes() {
            if self.is_gone(at) {
                continue;
            }
            let group = &mut self.groups[at];
            group.replica.peers_grew(self.nodes.len());
            let (id, config) = (group.names.id, &self.made.maker.config);
            if group.kind.is_visible() {
                group.preferred = config.preferred(id);
            }
            if self.started {
                self.arm_timer(at, false);
                if self.groups[at].replica.leads() {
                    self.note_stray(at);
                }
            } else {
                self.groups[at].early_tries = early_tries(config.prefers(id));
            }
        }
    }

    // ---- gossip ----

    /// Sends a peer all registrations. Shard 0 does this for the whole node.
    pub(super) fn send_introductions(&mut self, peer: usize) {
        if self.shard.0 == 0 && !self.introduced.list.is_empty() {
            self.push_frame(peer, INTRODUCTIONS, &introductions::encode(&self.introduced.list));
        }
    }

    /// Handles a peer's registrations. They take effect only after the node has persisted them.
    pub(super) fn on_introductions(&mut self, body: &[u8]) -> Result<(), Malformed> {
        let received = introductions::decode(body)?;
        let known = |entry: &Introduction| self.introduced.list.contains(entry);
        if !received.iter().all(known) {
            self.notices.push(Notice::Heard(received));
        }
        Ok(())
    }
}

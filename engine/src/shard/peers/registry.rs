//! Nodes registered at run time. A registered node gets a new peer; a forgotten node's peers are retired.
//!
//! Invariants:
//! - Peer indexes are stable for the life of the process.
//! - Registration grants no vote: only a group's configuration does.

pub(crate) mod bans;
pub(crate) mod forgetting;

use super::Peers;
use super::grants::IssuedGrant;
use crate::api::outcome::NodeId;
use crate::codec::wire::Malformed;
use crate::codec::wire::addresses::{self, ADDRESSES, ADDRESSES_VERSION};
use crate::codec::wire::registrations::{self, REGISTRATIONS};
use crate::config::Member;
use crate::config::introductions::{Introductions, NodeRegistration};
use crate::shard::context::{Context, Notice};
use crate::state::peer_idx::PeerIdx;
use bans::Bans;

/// The nodes registered at run time.
#[derive(Debug)]
pub(crate) struct NodeRegistry {
    /// The nodes in the config, including this one. Registrations do not override them.
    pub(super) configured: Vec<NodeId>,
    /// All that this node has persisted, including tombstones for removed nodes.
    pub(super) known: Introductions,
    pub(super) bans: Bans,
}

impl NodeRegistry {
    pub(super) fn new(node: NodeId, peers: &[NodeId]) -> Self {
        Self {
            configured: peers.iter().copied().chain([node]).collect(),
            known: Introductions::default(),
            bans: Bans::default(),
        }
    }
}

impl Peers {
    /// All node registrations, excluding permanently removed nodes.
    pub(crate) fn registrations(&self) -> Vec<NodeRegistration> {
        self.registry.known.list.iter().filter(|entry| !entry.is_tombstone()).copied().collect()
    }

    /// Adds a registered node as a member, or updates its address and role.
    pub(super) fn register_node(&mut self, entry: NodeRegistration, cx: &mut Context) {
        let NodeRegistration { node, address, witness, .. } = entry;
        let config = &mut cx.config;
        config.witnesses.retain(|other| *other != node);
        if witness {
            config.witnesses.push(node);
        }
        if let Some(member) = config.members.iter_mut().find(|member| member.node == node) {
            member.address = address;
            return;
        }
        config.members.push(Member { node, address });
        // The ids of lease grants must differ between processes.
        let issued_grant = IssuedGrant::starting_at(cx.random_in(0..u64::MAX));
        self.add_node(node, issued_grant);
    }

    /// Sends a peer all node registrations, and the address book. Shard 0 does this for the whole node.
    pub(super) fn send_registrations(&mut self, peer: PeerIdx) {
        if self.shard != 0 {
            return;
        }
        if !self.registry.known.list.is_empty() {
            self.push_wire_frame(peer, REGISTRATIONS, &registrations::encode(&self.registry.known.list));
        }
        if !self.registry.known.addresses.entries().is_empty() && self[peer].version >= ADDRESSES_VERSION {
            self.push_wire_frame(peer, ADDRESSES, &addresses::encode(&self.registry.known.addresses));
        }
    }

    /// Handles a peer's address book. Like registrations, it takes effect once it is persisted.
    pub(crate) fn on_addresses(&self, body: &[u8], cx: &mut Context) -> Result<(), Malformed> {
        let addresses = addresses::decode(body)?;
        if addresses.entries().iter().any(|entry| self.registry.known.addresses.get(entry.node) != Some(entry)) {
            cx.notices.push(Notice::Registrations(Introductions { addresses, ..Introductions::default() }));
        }
        Ok(())
    }

    /// Handles a peer's node registrations. They take effect only after this node has persisted them.
    pub(crate) fn on_registrations(&self, body: &[u8], cx: &mut Context) -> Result<(), Malformed> {
        let received = registrations::decode(body)?;
        let known = |entry: &NodeRegistration| self.registry.known.list.contains(entry);
        if !received.iter().all(known) {
            cx.notices.push(Notice::Registrations(received.into()));
        }
        Ok(())
    }
}

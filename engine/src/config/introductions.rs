//! The registry of nodes that were added to a running cluster.
//!
//! *Registering* ("introducing") a node announces its address, so that the other nodes accept or dial it without a
//! restart. Registrations spread by gossip: a node that learns something new forwards its whole list.
//!
//! Invariants:
//! - All nodes resolve conflicting registrations in the same way: the higher version wins, then the greater address.
//! - The list only grows, and an entry is replaced only by one that wins. So the delivery order does not matter, as
//!   long as the list is not full.
//! - A node's entry in the config takes precedence over its registration. [`Introductions::members`] says when the
//!   node's own entry in the [address book](super::addresses) counts instead.
//! - A registration grants no vote: the groups' configurations determine the voters.
//! - A node is *forgotten* (permanently removed) by a tombstone: a registration with the highest version, which takes
//!   precedence even over the config.

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};

use crate::api::limits::INTRODUCED_MAX;
use crate::api::outcome::{NodeId, Rejection};
use crate::config::addresses::AddressBook;
use crate::config::hosts;
use crate::config::{Config, Member};

/// The version of a tombstone: the registration that marks a node as permanently removed.
const FORGOTTEN: u64 = u64::MAX;
/// The address in a removed node's tombstone if its host name was never resolved: discard-only (RFC 6666).
const DISCARD_ADDRESS: SocketAddr =
    SocketAddr::V6(SocketAddrV6::new(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1), 9, 0, 0));

/// A node's registration in a running cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeRegistration {
    /// The node id.
    pub node: NodeId,
    /// The node's address.
    pub address: SocketAddr,
    /// Whether the node is a witness, which votes but stores no entries.
    pub witness: bool,
    /// Starts at 1 and increases with each change; the highest version wins. 0 means that the node is in the responding
    /// node's config, and needs no registration there.
    pub version: u64,
}

/// Why registering a node failed. Only after [`RegisterError::Unknown`] may it have taken effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The responding node rejected the request: see [`Rejection`].
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// 0 is not a valid node id.
    #[error("no node has the number 0: node ids start at 1")]
    NoNumber,
    /// A node cannot be registered with itself.
    #[error("a node cannot be registered with itself: send the request to a node other than {0}")]
    Itself(NodeId),
    /// The address cannot be dialed.
    #[error("no node can be dialled at {}: give a host and a port", hosts::show(*.0))]
    NoAddress(SocketAddr),
    /// The registration conflicts with the responding node's config, which takes precedence.
    #[error(
        "node {node} is among the `members` of this node's configuration, at {}{}: correct that, and restart this node",
        hosts::show(*.address),
        if *.witness { " and as a witness" } else { "" }
    )]
    Configured {
        /// The node.
        node: NodeId,
        /// The node's configured address.
        address: SocketAddr,
        /// Whether the node is configured as a witness.
        witness: bool,
    },
    /// Another node has this address.
    #[error("{} is the address of node {node}", hosts::show(*.address))]
    AddressInUse {
        /// The address.
        address: SocketAddr,
        /// The node that has the address.
        node: NodeId,
    },
    /// The address is not loopback, and the config has neither TLS nor `allow_plaintext`.
    #[error("TLS is not enforced: nodes at {0} need `allow_plaintext = true` in this node's configuration")]
    Plaintext(SocketAddr),
    /// The maximum number of nodes is registered.
    #[error(
        "{INTRODUCED_MAX} nodes are registered, which is the limit: add further ones to the `members` of all nodes' \
         configs"
    )]
    TooMany,
    /// The registration could not be persisted, so nothing has changed.
    #[error(
        "the registration cannot be stored ({0}): nothing has changed. Free disk space if it is full, and try again"
    )]
    NotKept(String),
    /// No response arrived.
    #[error("the outcome of the registration is unknown: it is safe to retry")]
    Unknown,
}

/// The registration now in effect, which the responding node has persisted.
pub type RegisterOutcome = Result<NodeRegistration, RegisterError>;

impl NodeRegistration {
    /// Marks a node as permanently removed. Keeps its address and witness flag.
    pub(crate) fn tombstone(Member { node, address }: Member, witness: bool) -> Self {
        let is_valid = |at: &SocketAddr| at.port() > 0 && !at.ip().is_unspecified();
        let address = hosts::known(address).filter(is_valid).map_or(DISCARD_ADDRESS, canonical);
        Self { node, address, witness, version: FORGOTTEN }
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.version == FORGOTTEN
    }

    /// Of two registrations of one node, the greater rank wins.
    fn rank(&self) -> (u64, SocketAddr, bool) {
        (self.version, self.address, self.witness)
    }
}

/// All that a node knows of the others, beyond its config.
#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub, reason = "the simulator's nodes have them too"))]
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Introductions {
    /// One per registered node, sorted by id.
    pub(crate) list: Vec<NodeRegistration>,
    pub(crate) addresses: AddressBook,
}

impl From<Vec<NodeRegistration>> for Introductions {
    fn from(list: Vec<NodeRegistration>) -> Self {
        Self { list, ..Self::default() }
    }
}

#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub, reason = "the simulator's nodes have them too"))]
impl Introductions {
    /// The registrations, sorted by node id.
    pub fn list(&self) -> &[NodeRegistration] {
        &self.list
    }

    /// Registers `member` with the node that has this config. A no-op if that node already knows it as given.
    ///
    /// # Errors
    /// If the registration is invalid or conflicts with another node.
    pub fn introduce(&mut self, config: &Config, member: Member, witness: bool) -> RegisterOutcome {
        let node = member.node;
        let address = canonical(member.address);
        if node == 0 {
            return Err(RegisterError::NoNumber);
        }
        if node == config.node {
            return Err(RegisterError::Itself(node));
        }
        if self.is_forgotten(node) {
            return Err(RegisterError::NotKept(format!(
                "node {node} was forgotten, so a new node needs another number"
            )));
        }
        if address.port() == 0 || address.ip().is_unspecified() {
            return Err(RegisterError::NoAddress(address));
        }
        if let Some(configured) = config.members.iter().find(|of| of.node == node) {
            let at = canonical(configured.address);
            let is_witness = config.is_witness(node);
            return if agrees(at, is_witness, address, witness) {
                Ok(NodeRegistration { node, address, witness, version: 0 })
            } else {
                Err(RegisterError::Configured { node, address: at, witness: is_witness })
            };
        }
        if !config.allows(address) {
            return Err(RegisterError::Plaintext(address));
        }
        let is_there = |of: &Member| of.node != node && canonical(of.address) == address;
        let other = self.members(config).into_iter().find(is_there);
        if let Some(other) = other {
            return Err(RegisterError::AddressInUse { address, node: other.node });
        }
        let at = self.list.binary_search_by_key(&node, |of| of.node);
        let version = match at {
            Ok(at) if (self.list[at].address, self.list[at].witness) == (address, witness) => return Ok(self.list[at]),
            Ok(at) => (self.list[at].version + 1).min(FORGOTTEN - 1),
            Err(_) if self.list.len() >= INTRODUCED_MAX => return Err(RegisterError::TooMany),
            Err(_) => 1,
        };
        let introduction = NodeRegistration { node, address, witness, version };
        match at {
            Ok(at) => self.list[at] = introduction,
            Err(at) => self.list.insert(at, introduction),
        }
        Ok(introduction)
    }

    /// Merges another node's registrations, keeping the winner for each node. Ignores new nodes once the list is full.
    pub fn merge(&mut self, heard: &[NodeRegistration]) {
        for introduction in heard {
            match self.list.binary_search_by_key(&introduction.node, |of| of.node) {
                Ok(at) if self.list[at].rank() < introduction.rank() => self.list[at] = *introduction,
                Ok(_) => {}
                Err(at) if self.list.len() < INTRODUCED_MAX => self.list.insert(at, *introduction),
                Err(_) => tracing::warn!(
                    node = introduction.node,
                    "ignoring a node's registration, because {INTRODUCED_MAX} nodes are already registered here: add the \
                     permanent nodes to `members` in every config"
                ),
            }
        }
    }

    /// Merges all that another node knows.
    pub fn merge_all(&mut self, heard: &Self) {
        self.merge(&heard.list);
        let mut addresses = std::mem::take(&mut self.addresses);
        addresses.merge(&heard.addresses);
        addresses.retain(|node| !self.is_forgotten(node));
        self.addresses = addresses;
    }

    /// Updates this node's own entry in the address book. Call it at the start, and after each merge.
    pub fn advertise(&mut self, config: &Config) {
        if !self.is_forgotten(config.node) {
            self.addresses.advertise(config);
        }
    }

    fn registration(&self, node: NodeId) -> Option<&NodeRegistration> {
        self.list.binary_search_by_key(&node, |of| of.node).ok().map(|at| &self.list[at])
    }

    pub(crate) fn is_forgotten(&self, node: NodeId) -> bool {
        self.registration(node).is_some_and(NodeRegistration::is_tombstone)
    }

    /// The nodes that are registered or in the address book, and not forgotten. Each has the address that it gives itself.
    pub(crate) fn nodes(&self) -> Vec<NodeRegistration> {
        let mut nodes = self.list.clone();
        for entry in self.addresses.entries() {
            let Some(address) = entry.address() else { continue };
            match nodes.binary_search_by_key(&entry.node, |of| of.node) {
                // Its loopback address is useless from another host.
                Ok(at) if hosts::is_loopback(address) && !hosts::is_loopback(nodes[at].address) => {}
                Ok(at) => nodes[at].address = address,
                Err(at) => {
                    nodes.insert(at, NodeRegistration { node: entry.node, address, witness: entry.witness, version: 0 })
                }
            }
        }
        nodes.retain(|of| !of.is_tombstone());
        nodes
    }

    /// All members, including this node: the configured ones, then the others, without forgotten peers. A configured
    /// address counts until its node has left it.
    pub fn members(&self, config: &Config) -> Vec<Member> {
        let mut members = config.members.clone();
        members.retain(|of| of.node == config.node || !self.is_forgotten(of.node));
        for member in members.iter_mut().filter(|of| of.node != config.node) {
            let moved = self.addresses.get(member.node).filter(|entry| entry.has_left(member.address));
            let address = moved.and_then(|entry| entry.address()).filter(|address| config.allows(*address));
            member.address = address.unwrap_or(member.address);
        }
        for NodeRegistration { node, address, .. } in self.nodes() {
            let usable = [address].into_iter().chain(self.given_address(node, config)).find(|at| config.allows(*at));
            if let Some(address) = usable
                && config.members.iter().all(|member| member.node != node)
            {
                members.push(Member { node, address });
            }
        }
        members
    }

    /// A node's address as an operator gave it. It is newer than the address book if all nodes have moved at once.
    pub(crate) fn given_address(&self, node: NodeId, config: &Config) -> Option<SocketAddr> {
        let configured = config.members.iter().find(|member| member.node == node).map(|member| member.address);
        configured.or_else(|| Some(self.registration(node)?.address))
    }

    /// Whether a node's registration or its own entry says that it is a witness.
    pub(crate) fn is_witness(&self, node: NodeId) -> bool {
        match self.registration(node) {
            Some(registration) => registration.witness,
            None => self.addresses.get(node).is_some_and(|entry| entry.witness),
        }
    }

    /// Logs the registrations that this node ignores but other nodes may use.
    pub(crate) fn warn_of_conflicts(&self, config: &Config) {
        if self.is_forgotten(config.node) {
            tracing::warn!("the cluster has forgotten this node: stop it, and delete its data directory");
        }
        for introduction in self.list.iter().filter(|of| !of.is_tombstone()) {
            let NodeRegistration { node, address, witness, .. } = *introduction;
            let configured = config.members.iter().find(|member| member.node == node);
            match configured.map(|member| (canonical(member.address), config.is_witness(node))) {
                Some((at, is_witness)) if !agrees(at, is_witness, address, witness) => tracing::warn!(
                    node, %address, witness, configured = hosts::show(at), configured_witness = is_witness,
                    "ignoring a node's registration: it conflicts with this node's config"
                ),
                None if !config.allows(address) => tracing::warn!(
                    node, %address,
                    "ignoring a node's registration: its address needs `allow_plaintext = true`"
                ),
                _ => {}
            }
        }
    }
}

/// Whether a registration matches the config. A host name matches any address, because DNS may change.
fn agrees(configured: SocketAddr, configured_witness: bool, address: SocketAddr, witness: bool) -> bool {
    (configured == address || hosts::is_name(configured)) && configured_witness == witness
}

/// The canonical form of an address that can be written in several ways.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) if v6.ip().to_ipv4_mapped().is_none() => {
            SocketAddrV6::new(*v6.ip(), v6.port(), 0, v6.scope_id()).into()
        }
        other => SocketAddr::new(other.ip().to_canonical(), other.port()),
    }
}

#[cfg(test)]
mod tests;

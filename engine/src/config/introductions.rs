//! Nodes introduced to a running cluster, and what each node remembers of that.
//!
//! To *introduce* a node is to say where it listens, so that the others accept or dial it without a restart. What one node is
//! told spreads to all: a node that hears something new passes on everything it knows.
//!
//! Invariants:
//! - Of two introductions of the same node, every node picks the same one: the one with the higher version, or with equal
//!   versions the one with the greater address.
//! - A list only grows, and an introduction is only replaced by one that takes precedence. So the order in which nodes hear
//!   of introductions makes no difference, as long as the list has room for all of them.
//! - What the config says of a node takes precedence over any introduction of it.
//! - An introduction gives no vote: the groups' configurations say who votes.
//! - A node is *forgotten* by a tombstone: an introduction with the highest version, which nothing replaces, and which takes
//!   precedence even over the config. Older releases store it and pass it on like any other.

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};

use crate::api::limits::INTRODUCED_MAX;
use crate::api::outcome::{NodeId, Rejection};
use crate::config::hosts;
use crate::config::{Config, Member};

/// The version of a tombstone.
const FORGOTTEN: u64 = u64::MAX;
/// A tombstone's address if the node's is a name that was never looked up: no host is there (RFC 6666).
const NOWHERE: SocketAddr = SocketAddr::V6(SocketAddrV6::new(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1), 9, 0, 0));

/// How a node was introduced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Introduction {
    /// Its number.
    pub node: NodeId,
    /// Where it listens.
    pub address: SocketAddr,
    /// It is a witness: it votes and keeps no entries.
    pub witness: bool,
    /// Counts how often the node was introduced with a change, from 1; the highest version wins. 0 means that the node is a
    /// member by the config of the node that was asked, and needs no introduction there.
    pub version: u64,
}

/// Why a node was not introduced. Only [`IntroduceError::Unknown`] leaves open whether it was.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IntroduceError {
    /// The node that was asked does not accept it now: see [`Rejection`].
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// No node can have the number 0.
    #[error("no node has the number 0: they count from 1")]
    NoNumber,
    /// A node cannot be introduced to itself.
    #[error("a node cannot be introduced to itself: ask a node other than {0}")]
    Itself(NodeId),
    /// This address cannot be dialled.
    #[error("no node can be dialled at {}: give a host and a port", hosts::show(*.0))]
    NoAddress(SocketAddr),
    /// The config of the node that was asked says otherwise, and takes precedence.
    #[error(
        "node {node} is among the `members` of this node's configuration, at {}{}: correct that, and restart this node",
        hosts::show(*.address),
        if *.witness { " and as a witness" } else { "" }
    )]
    Configured {
        /// The node.
        node: NodeId,
        /// Where it listens by the config.
        address: SocketAddr,
        /// Whether it is a witness by the config.
        witness: bool,
    },
    /// Another node listens there.
    #[error("{} is the address of node {node}", hosts::show(*.address))]
    AddressInUse {
        /// The address.
        address: SocketAddr,
        /// Whose it is.
        node: NodeId,
    },
    /// Nothing is encrypted, and the config does not allow that beyond this machine.
    #[error("nothing is encrypted: nodes at {0} need `allow_plaintext = true` in this node's configuration")]
    Plaintext(SocketAddr),
    /// As many nodes have been introduced as can be.
    #[error(
        "{INTRODUCED_MAX} nodes were introduced, which is the limit: add further ones to the `members` of all nodes' \
         configs"
    )]
    TooMany,
    /// The introduction could not be stored, so nothing has changed.
    #[error("the introduction cannot be stored ({0}): nothing has changed")]
    NotKept(String),
    /// No answer came.
    #[error("the outcome of the introduction is unknown: introduce the node again, which does no harm")]
    Unknown,
}

/// The outcome: the introduction that now applies to the node, stored durably at the node that was asked.
pub type IntroduceOutcome = Result<Introduction, IntroduceError>;

impl Introduction {
    /// Says that a node is forgotten. It keeps the node's address and kind, so nothing changes for an older release.
    pub(crate) fn tombstone(Member { node, address }: Member, witness: bool) -> Self {
        let is_valid = |at: &SocketAddr| at.port() > 0 && !at.ip().is_unspecified();
        let address = hosts::known(address).filter(is_valid).map_or(NOWHERE, canonical);
        Self { node, address, witness, version: FORGOTTEN }
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.version == FORGOTTEN
    }

    /// Of two introductions of one node, the one with the greater rank wins.
    fn rank(&self) -> (u64, SocketAddr, bool) {
        (self.version, self.address, self.witness)
    }
}

/// All introductions that a node knows, one per introduced node, sorted by number.
#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub, reason = "the simulator's nodes have them too"))]
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Introductions {
    pub(crate) list: Vec<Introduction>,
}

#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub, reason = "the simulator's nodes have them too"))]
impl Introductions {
    /// All of them, sorted by the nodes' numbers.
    pub fn list(&self) -> &[Introduction] {
        &self.list
    }

    /// Introduces a node to the one with this config. If it is already known, or named by the config, nothing
    /// changes.
    ///
    /// # Errors
    /// Why the node cannot be introduced.
    pub fn introduce(&mut self, config: &Config, member: Member, witness: bool) -> IntroduceOutcome {
        let (node, address) = (member.node, canonical(member.address));
        if node == 0 {
            return Err(IntroduceError::NoNumber);
        }
        if node == config.node {
            return Err(IntroduceError::Itself(node));
        }
        if self.is_forgotten(node) {
            return Err(IntroduceError::NotKept(format!(
                "node {node} was forgotten, so a new node needs another number"
            )));
        }
        if address.port() == 0 || address.ip().is_unspecified() {
            return Err(IntroduceError::NoAddress(address));
        }
        if let Some(configured) = config.members.iter().find(|of| of.node == node) {
            let (at, is_witness) = (canonical(configured.address), config.is_witness(node));
            return if agrees((at, is_witness), (address, witness)) {
                Ok(Introduction { node, address, witness, version: 0 })
            } else {
                Err(IntroduceError::Configured { node, address: at, witness: is_witness })
            };
        }
        if !config.allows(address) {
            return Err(IntroduceError::Plaintext(address));
        }
        let is_there = |of: &Member| of.node != node && canonical(of.address) == address;
        let other = self.members(config).find(is_there);
        if let Some(other) = other {
            return Err(IntroduceError::AddressInUse { address, node: other.node });
        }
        let at = self.list.binary_search_by_key(&node, |of| of.node);
        let version = match at {
            Ok(at) if (self.list[at].address, self.list[at].witness) == (address, witness) => return Ok(self.list[at]),
            Ok(at) => (self.list[at].version + 1).min(FORGOTTEN - 1),
            Err(_) if self.list.len() >= INTRODUCED_MAX => return Err(IntroduceError::TooMany),
            Err(_) => 1,
        };
        let introduction = Introduction { node, address, witness, version };
        match at {
            Ok(at) => self.list[at] = introduction,
            Err(at) => self.list.insert(at, introduction),
        }
        Ok(introduction)
    }

    /// Takes over each introduction from another node that takes precedence over the one known here. New nodes are left out
    /// once the list is full.
    pub fn merge(&mut self, heard: &[Introduction]) {
        for introduction in heard {
            match self.list.binary_search_by_key(&introduction.node, |of| of.node) {
                Ok(at) if self.list[at].rank() < introduction.rank() => self.list[at] = *introduction,
                Ok(_) => {}
                Err(at) if self.list.len() < INTRODUCED_MAX => self.list.insert(at, *introduction),
                Err(_) => tracing::warn!(
                    node = introduction.node,
                    "another node knows of this one, and {INTRODUCED_MAX} others were introduced here: add those that stay \
                     to the `members` of all configurations"
                ),
            }
        }
    }

    /// Whether a node is forgotten.
    pub(crate) fn is_forgotten(&self, node: NodeId) -> bool {
        self.list.binary_search_by_key(&node, |of| of.node).is_ok_and(|at| self.list[at].is_tombstone())
    }

    /// The members of the node with this config, including itself: those that the config names, then the introduced ones.
    pub(crate) fn members(&self, config: &Config) -> impl Iterator<Item = Member> {
        let counts = |of: &&Introduction| config.members.iter().all(|member| member.node != of.node);
        let usable = |of: &&Introduction| config.allows(of.address);
        let member = |of: &Introduction| Member { node: of.node, address: of.address };
        let introduced = self.list.iter().filter(counts).filter(usable).map(member);
        config
            .members
            .iter()
            .copied()
            .chain(introduced)
            .filter(|of| of.node == config.node || !self.is_forgotten(of.node))
    }

    /// Logs the introductions that the node with this config ignores although others may act on them.
    pub(crate) fn warn_of_conflicts(&self, config: &Config) {
        if self.is_forgotten(config.node) {
            tracing::warn!("the cluster has forgotten this node: stop it, and delete its directory");
        }
        for introduction in self.list.iter().filter(|of| !of.is_tombstone()) {
            let Introduction { node, address, witness, .. } = *introduction;
            let configured = config.members.iter().find(|member| member.node == node);
            match configured.map(|member| (canonical(member.address), config.is_witness(node))) {
                Some((at, is_witness)) if !agrees((at, is_witness), (address, witness)) => tracing::warn!(
                    node, %address, witness, configured = hosts::show(at), configured_witness = is_witness,
                    "a node was introduced as something else than what the configuration says, which counts here"
                ),
                None if !config.allows(address) => tracing::warn!(
                    node, %address,
                    "a node was introduced at an address that needs `allow_plaintext = true`: it is not let in here"
                ),
                _ => {}
            }
        }
    }
}

/// Whether an introduction says what the config says. A name may lead to another address at any time.
fn agrees((at, is_witness): (SocketAddr, bool), (address, witness): (SocketAddr, bool)) -> bool {
    (at == address || hosts::is_name(at)) && is_witness == witness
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

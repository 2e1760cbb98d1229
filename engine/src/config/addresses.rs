//! The address book: what each node of the cluster says about itself.
//!
//! A node writes its own entry, from its config, and the entries spread by gossip. So a config needs to list only where to
//! ask first, and a node that moves needs no change elsewhere.
//!
//! Invariants:
//! - Only its node changes an entry. A node that hears another entry for its id, as a replacement does, overtakes it.
//! - A node hears entries only from peers that it has admitted, or from a newcomer that a member has admitted. So the book
//!   admits no node that nobody knows.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::api::limits::INTRODUCED_MAX;
use crate::api::outcome::NodeId;
use crate::config::{Config, hosts};

/// How many of its earlier addresses an entry lists.
const FORMER_MAX: usize = 4;
/// A host name, a colon and a port.
const ADDRESS_BYTES_MAX: usize = 260;

/// One node's entry. Addresses are texts, because a host name's [`SocketAddr`] means nothing to other processes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Advertisement {
    pub(crate) node: NodeId,
    version: u64,
    address: String,
    pub(crate) witness: bool,
    /// The node's earlier addresses, newest first.
    former: Vec<String>,
}

impl Advertisement {
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        hosts::parse(&self.address).ok()
    }

    /// Whether the node has moved away from this address. Any other one may be a proxy or a tunnel to the node.
    pub(crate) fn has_left(&self, address: SocketAddr) -> bool {
        self.former.contains(&hosts::show(address))
    }

    /// A node's earlier data directory may have used the same version, so the rest breaks a tie.
    fn rank(&self) -> (u64, &str, bool, &[String]) {
        (self.version, &self.address, self.witness, &self.former)
    }

    fn is_valid(&self) -> bool {
        let fits = self.former.iter().chain([&self.address]).all(|text| text.len() <= ADDRESS_BYTES_MAX);
        self.node > 0 && self.former.len() <= FORMER_MAX && fits
    }
}

/// The entries that a node knows, sorted by id.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct AddressBook(Vec<Advertisement>);

impl AddressBook {
    /// A book with one entry for another node, which loses to any that the node has spread itself.
    pub(crate) fn of_hearsay(node: NodeId, address: SocketAddr, witness: bool) -> Self {
        Self(vec![Advertisement { node, version: 0, address: hosts::show(address), witness, former: Vec::new() }])
    }

    pub(crate) fn entries(&self) -> &[Advertisement] {
        &self.0
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Advertisement> {
        self.0.binary_search_by_key(&node, |entry| entry.node).ok().map(|at| &self.0[at])
    }

    /// Checks a book that was read or received.
    pub(crate) fn is_valid(&self) -> bool {
        let is_sorted = self.0.is_sorted_by(|one, next| one.node < next.node);
        is_sorted && self.0.len() <= INTRODUCED_MAX && self.0.iter().all(Advertisement::is_valid)
    }

    /// Keeps the later entry of each node. Ignores new nodes once the book is full.
    pub(crate) fn merge(&mut self, heard: &Self) {
        for entry in &heard.0 {
            if self.get(entry.node).is_none_or(|known| known.rank() < entry.rank()) {
                self.put(entry.clone());
            }
        }
    }

    /// Makes the entry of the node with this config say what the config says.
    pub(crate) fn advertise(&mut self, config: &Config) {
        let own = config.address();
        if own.ip().is_unspecified() || own.port() == 0 {
            return;
        }
        let address = hosts::show(own);
        let witness = config.is_witness(config.node);
        // Version 0 loses to the entry of an earlier data directory, so this node hears that one and lists its address.
        let version = u64::from(self.0.iter().any(|other| other.node != config.node));
        let mut entry = Advertisement { node: config.node, version, address, witness, former: Vec::new() };
        if let Some(known) = self.get(config.node) {
            if known.address == entry.address && known.witness == witness && known.version >= version {
                return;
            }
            let earlier = [&known.address].into_iter().chain(&known.former);
            entry.former = earlier.filter(|text| **text != entry.address).take(FORMER_MAX).cloned().collect();
            entry.version = known.version.saturating_add(1);
        }
        self.put(entry);
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(NodeId) -> bool) {
        self.0.retain(|entry| stays(entry.node));
    }

    fn put(&mut self, entry: Advertisement) {
        match self.0.binary_search_by_key(&entry.node, |known| known.node) {
            Ok(at) => self.0[at] = entry,
            Err(at) if self.0.len() < INTRODUCED_MAX => self.0.insert(at, entry),
            Err(_) => {}
        }
    }
}

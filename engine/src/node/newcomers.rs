//! Lets a node that was down during a change of nodes meet the new ones, when no peer that it knows is left to tell it.
//!
//! Invariant: a node that is connected to a majority of those it knows takes no stranger's word, since one of them would
//! have heard of any change. A forgotten node is never taken back.

use synod_core::ReplicaId;
use synod_transport::hello::{Extension, Hello, Role};

use super::Shared;
use crate::config::addresses::AddressBook;
use crate::config::hosts;
use crate::config::introductions::Introductions;

impl Shared {
    /// An entry for the address book, if the dialer is an unknown node that this one must believe.
    pub(super) fn newcomer(&self, hello: &Hello, extension: &Extension<'_>) -> Option<Introductions> {
        let is_peer = hello.role == Role::Peer && !hello.is_inquiry() && hello.cluster == self.cluster;
        if !is_peer || self.address_of(hello.node).is_some() || self.introduced.now().is_forgotten(hello.node) {
            return None;
        }
        // Honest nodes settle on the founders only once a member has admitted them. That is no proof, since every reply names
        // the founders: it is the certificate that keeps others out.
        let own = self.founders.current(&self.peers);
        let was_admitted = own.is_settled() && extension.founders.is_settled() && !own.excludes(&extension.founders);
        let peers = self.peer_states();
        let connected = 1 + peers.iter().filter(|peer| peer.away.is_none()).count();
        if !was_admitted || 2 * connected > 1 + peers.len() {
            return None;
        }
        let address = hosts::parse(extension.address).ok()?;
        let addresses = AddressBook::of_hearsay(hello.node, address, ReplicaId(hello.replica).is_witness());
        Some(Introductions { addresses, ..Introductions::default() })
    }
}

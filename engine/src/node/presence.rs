//! Which peers are connected to this node now, and from where.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard};

use synod_transport::hello::{HelloStatus, KnownPeer, Refusal};
use synod_transport::net::socket::Socket;

use crate::api::outcome::NodeId;
use crate::config::{Member, hosts};

#[derive(Clone, Copy, Default)]
struct PeerPresence {
    is_connected: bool,
    /// The other end of the newest connection.
    ip: Option<IpAddr>,
}

#[derive(Default)]
pub(super) struct Presence {
    peers: Mutex<BTreeMap<NodeId, PeerPresence>>,
}

impl Presence {
    pub(super) fn set_connected(&self, node: NodeId, is_connected: bool) {
        self.peers().entry(node).or_default().is_connected = is_connected;
    }

    /// Records the address of an admitted peer.
    pub(super) fn on_handshake(&self, node: NodeId, socket: &Socket) {
        let ip = socket.tcp().and_then(|stream| stream.peer_addr().ok()).map(|address| address.ip().to_canonical());
        self.peers().entry(node).or_default().ip = ip;
    }

    /// Where a member with a host name is connected from, with its port. A name may be stale for long after a restart.
    pub(super) fn seen_at(&self, member: Member) -> Option<SocketAddr> {
        let peer = self.of(member.node);
        let ip = peer.ip?;
        if !peer.is_connected || !hosts::is_name(member.address) {
            return None;
        }
        Some(SocketAddr::new(ip, member.address.port()))
    }

    /// Rejects another data directory of a node while its known one is connected. A replacement would lock that one out
    /// permanently.
    pub(super) fn reject_twin(
        &self,
        node: NodeId,
        incarnation: u128,
        known: Option<&KnownPeer>,
    ) -> Result<(), Refusal> {
        let peer = self.of(node);
        if known.is_none_or(|known| known.incarnation == incarnation) || !peer.is_connected {
            return Ok(());
        }
        let place = peer.ip.map_or_else(String::new, |ip| format!(" at {ip}"));
        let text = format!("node {node} is running already{place}: stop it, or give this node another id or cluster");
        Err(Refusal { status: HelloStatus::Duplicate, text })
    }

    fn of(&self, node: NodeId) -> PeerPresence {
        self.peers().get(&node).copied().unwrap_or_default()
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerPresence>> {
        self.peers.lock().expect("no holder panics")
    }
}

//! The releases that the other nodes run. Every feature that all replicas must understand asks here.
//!
//! A quorum must be enough to use such a feature. So the superblock remembers the release of a node that is down, and
//! heartbeats carry the release that all nodes have reached, for a node that has never met one of them.

use super::Peers;
use super::peer::Peer;
use crate::api::outcome::NodeId;
use crate::codec::wire::condition::{Condition, Release};
use crate::state::peer_idx::PeerIdx;

impl Peers {
    /// Whether a peer runs `release` or a later one. `None` until its first heartbeat on the connection.
    pub(crate) fn runs(&self, peer: PeerIdx, release: Release) -> Option<bool> {
        let peer = &self[peer];
        let running = peer.fitness.running_release();
        // `Early` is also the default, so it counts only after a heartbeat.
        let is_known = running > Release::Early || (peer.is_up() && peer.fitness.has_heartbeat());
        if is_known { Some(running >= release) } else { None }
    }

    /// Like [`Self::runs`], but also true of a peer that is down and had reached `release`.
    pub(crate) fn has_reached(&self, peer: PeerIdx, release: Release) -> Option<bool> {
        match self.runs(peer, release) {
            None if self.last_release(self[peer].node) >= release => Some(true),
            reported => reported,
        }
    }

    /// Whether this shard and a peer can use the messages of a release.
    pub(crate) fn both_run(&self, peer: PeerIdx, release: Release) -> bool {
        self.own_release >= release && self.runs(peer, release) == Some(true)
    }

    pub(crate) fn own_release(&self) -> Release {
        self.own_release
    }

    /// Makes the shard announce and use no feature of later releases.
    #[cfg(feature = "simulation")]
    pub(crate) fn act_as(&mut self, release: Release) {
        self.own_release = release;
    }

    /// Whether all peers that this shard works with have reached a release. Any may get a replica later.
    fn all_have_reached(&self, release: Release) -> bool {
        let is_in_use = |peer: &Peer| peer.shard.is_some() && (peer.need.by_this_shard || peer.connection.is_some());
        let mut peers = self.indexes().filter(|peer| is_in_use(&self[*peer]));
        self.own_release >= release && peers.all(|peer| self.has_reached(peer, release) == Some(true))
    }

    pub(crate) fn support_compression(&self) -> bool {
        self.all_have_reached(Release::Writers)
    }

    pub(crate) fn support_shared_requests(&self) -> bool {
        self.all_have_reached(Release::SharedRequests)
    }

    /// Whether this shard or a connected peer runs a release before sharding keys. `None` until a peer has sent a
    /// heartbeat.
    pub(crate) fn lacks_sharding_keys(&self) -> Option<bool> {
        if self.own_release < Release::SHARDING_KEYS {
            return Some(true);
        }
        if self.iter().all(|peer| peer.shard.is_none()) {
            return Some(false);
        }
        let connected = self.indexes().filter(|peer| self[*peer].connection.is_some());
        // The maximum is true if any peer lacks the keys, and `None` if no peer's release is known.
        connected.filter_map(|peer| self.runs(peer, Release::SHARDING_KEYS)).map(|has_keys| !has_keys).max()
    }

    /// The connected peers whose release needs each placed group on the shard of its catalog.
    pub(crate) fn without_roster(&self) -> impl Iterator<Item = &Peer> {
        self.iter().filter(|peer| peer.connection.is_some() && peer.greeting.has_roster == Some(false))
    }

    /// The release that all nodes are known to have reached.
    pub(crate) fn cluster_release(&self) -> Release {
        let members = self.iter().filter(|peer| peer.shard.is_some());
        members.map(|peer| self.last_release(peer.node)).fold(Release::CURRENT, Release::min)
    }

    /// Learns from a peer's heartbeat. Hearsay never overrides a node's own report.
    pub(crate) fn record_release(&mut self, peer: PeerIdx, condition: Condition) {
        self.releases.insert(self[peer].node, condition.release());
        if condition.cluster_release > Release::Early {
            for other in self.all.iter().filter(|other| !other.liveness.has_connected) {
                self.releases.entry(other.node).or_insert(condition.cluster_release);
            }
        }
    }

    fn last_release(&self, node: NodeId) -> Release {
        self.releases.get(&node).copied().unwrap_or_default()
    }

    pub(crate) fn releases(&self) -> impl Iterator<Item = (NodeId, u8)> {
        self.releases.iter().map(|(node, release)| (*node, *release as u8))
    }

    /// The inverse of [`Self::releases`].
    pub(crate) fn restore_releases(&mut self, stored: &[(NodeId, u8)]) {
        self.releases.extend(stored.iter().map(|(node, number)| (*node, Release::of_number(*number))));
    }
}

//! Finds the shard of another node that hosts a group.
//!
//! A shard has one peer on a node with the same shard count. On any other node it has one peer per shard with which it
//! shares a sharding key. A group's *counterpart* on a node is the peer to which the group's key maps.
//!
//! Invariants:
//! - A group has at most one counterpart per node, and ignores all other peers. Replica ids alone would not ensure
//!   that: all WALs resharded from one WAL share them.
//! - A node's active peers all have the same shard count; retired peers have no shard and no connection.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::Peers;
use super::grants::IssuedGrant;
use super::peer::Peer;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::shard_map::ShardOf;
use crate::api::shard_table::ShardingKeys;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::state::peer_idx::PeerIdx;

/// A [`PeerIdx`] has 16 bits. This leaves headroom for nodes registered later.
pub(super) const PEERS_MAX: usize = 1 << 15;

/// The other nodes. A node's index is stable for the life of the process, because the Paxos core addresses learners by
/// it.
#[derive(Default)]
pub(crate) struct NodeTable {
    /// By node index: the node's active peers, and its retired peers, whose entries are reused.
    pub(super) peers: Vec<Vec<PeerIdx>>,
    pub(super) retired: Vec<Vec<PeerIdx>>,
    pub(super) by_id: FxHashMap<NodeId, usize>,
}

impl NodeTable {
    pub(crate) fn len(&self) -> usize {
        self.peers.len()
    }

    pub(crate) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.by_id.get(&node).copied()
    }

    /// The active peers of the node with this index.
    pub(crate) fn peers(&self, node_idx: usize) -> &[PeerIdx] {
        self.peers.get(node_idx).map_or(&[], Vec::as_slice)
    }
}

impl Peers {
    pub(crate) fn own_shard(&self) -> ShardOf {
        ShardOf { shard: self.shard, shards: self.shards }
    }

    /// Adds a node. Until it connects, it is assumed to have this node's shard count.
    pub(super) fn add_node(&mut self, node: NodeId, issued_grant: IssuedGrant) {
        let node_idx = self.nodes.len();
        assert_eq!(node_idx, self.nodes.retired.len());
        self.nodes.by_id.insert(node, node_idx);
        self.nodes.peers.push(vec![PeerIdx::new(self.all.len())]);
        self.nodes.retired.push(Vec::new());
        self.revision += 1;
        self.all.push(Peer::new(node, node_idx, self.own_shard(), issued_grant));
    }

    /// The peers on a node; none if it is unknown.
    pub(crate) fn peers_on(&self, node: NodeId) -> impl Iterator<Item = &Peer> {
        self.nodes.index_of(node).into_iter().flat_map(|node_idx| self.nodes.peers(node_idx)).map(|peer| &self[*peer])
    }

    /// Whether a peer hosts a group on its node.
    pub(crate) fn is_counterpart(&self, group: &Group, peer: &Peer) -> bool {
        self.hosts(group.ids.id, &self.keys, peer)
    }

    /// Like [`Self::peer_on`], for a group without a replica on this node.
    pub(crate) fn peer_for_absent(&self, id: GroupId, node: NodeId) -> Option<PeerIdx> {
        let peers = self.nodes.peers(self.nodes.index_of(node)?);
        peers.iter().copied().find(|peer| self.hosts(id, &self.keys, &self[*peer]))
    }

    fn hosts(&self, id: GroupId, keys: &ShardingKeys, peer: &Peer) -> bool {
        let Some(shard) = peer.shard else { return false };
        if shard.shards == self.shards {
            return true;
        }
        let key = keys.get(&id).copied().unwrap_or_else(|| self.shard_map.home(id));
        // A replica that has yet to migrate needs some way to each node, for a repair.
        let routing_key = if self.own_shard().has_key(key) { key } else { self.shard as u64 };
        shard.has_key(routing_key)
    }

    pub(crate) fn keys(&self) -> &Arc<ShardingKeys> {
        &self.keys
    }

    /// The groups that have other counterparts under the `next` keys.
    pub(crate) fn rerouted_by(&self, next: &ShardingKeys) -> Vec<GroupId> {
        let rekeyed = next.iter().filter(|(id, key)| self.keys.get(id) != Some(key)).map(|(id, _)| *id);
        let restored = self.keys.keys().filter(|id| !next.contains_key(id)).copied();
        let differs = |id, peer| self.hosts(id, &self.keys, peer) != self.hosts(id, next, peer);
        rekeyed.chain(restored).filter(|id| self.all.iter().any(|peer| differs(*id, peer))).collect()
    }

    pub(crate) fn set_keys(&mut self, keys: Arc<ShardingKeys>) {
        self.keys = keys;
        self.revision += 1;
    }

    /// The peer that hosts a group on the node with this index.
    pub(crate) fn counterpart(&self, group: &Group, node_idx: usize) -> Option<PeerIdx> {
        self.nodes.peers(node_idx).iter().copied().find(|peer| self.is_counterpart(group, &self[*peer]))
    }

    /// The peer that hosts a group on a node.
    pub(crate) fn peer_on(&self, group: &Group, node: NodeId) -> Option<PeerIdx> {
        self.counterpart(group, self.nodes.index_of(node)?)
    }

    /// The peers that host a group, one per node.
    pub(crate) fn counterparts(&self, group: &Group) -> impl Iterator<Item = &Peer> {
        self.all.iter().filter(move |peer| self.is_counterpart(group, peer))
    }

    /// Adds a peer for each of a node's shards that shares groups with this one, reusing retired peers' indexes.
    pub(super) fn add_counterparts(
        &mut self,
        node: NodeId,
        node_idx: usize,
        shards: usize,
        needed: bool,
        cx: &mut Context,
    ) {
        for shard in self.own_shard().counterparts(shards) {
            let issued_grant = IssuedGrant::starting_at(cx.random_in(0..u64::MAX));
            let mut peer = Peer::new(node, node_idx, shard, issued_grant);
            peer.need.by_this_shard = needed;
            let idx = self.nodes.retired[node_idx].pop().unwrap_or(PeerIdx::new(self.all.len()));
            assert!(
                self.all.get(idx.position()).is_none_or(|retired| retired.shard.is_none()),
                "only retired peers are reused"
            );
            match self.all.get_mut(idx.position()) {
                Some(retired) => *retired = peer,
                None => self.all.push(peer),
            }
            self.nodes.peers[node_idx].push(idx);
            self.revision += 1;
        }
    }
}

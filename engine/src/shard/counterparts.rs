//! Finds the shard of another node that hosts a group.
//!
//! A shard has one peer on a node with the same shard count. On any other node it has one peer per shard with which it
//! shares a group home. A group's *counterpart* on a node is the peer that owns the group's home.
//!
//! Invariants:
//! - A group has at most one counterpart per node, and ignores all other peers. Replica ids alone would not ensure
//!   that: all WALs resharded from one WAL share them.
//! - A node's active peers all have the same shard count; retired peers have no shard and no connection.

use rustc_hash::FxHashMap;
use synod_core::planted::{AnyBug, is_any};

use super::links::Peer;
use super::support::Granted;
use super::{Notice, Shard};
use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;
use crate::state::group_idx::GroupIdx;

/// Votes and reads store a peer index in 16 bits. This leaves headroom for nodes registered later.
const PEERS_MAX: usize = 1 << 15;

/// The other nodes. A node's index is stable for the life of the process, because the Paxos core addresses learners by
/// it.
#[derive(Default)]
pub(super) struct Nodes {
    /// By node index: the node's active peers, and its retired peers, whose entries are reused.
    peers: Vec<Vec<usize>>,
    spare: Vec<Vec<usize>>,
    places: FxHashMap<NodeId, usize>,
}

impl Nodes {
    pub(super) fn len(&self) -> usize {
        self.peers.len()
    }

    pub(super) fn place(&self, node: NodeId) -> Option<usize> {
        self.places.get(&node).copied()
    }

    /// The active peers of the node with this index.
    pub(super) fn peers(&self, place: usize) -> &[usize] {
        self.peers.get(place).map_or(&[], Vec::as_slice)
    }
}

impl Shard {
    pub(crate) fn own_shard(&self) -> ShardOf {
        ShardOf { shard: self.shard.0, shards: self.shard.1 }
    }

    /// Adds a node. Until it connects, it is assumed to have this node's shard count.
    pub(super) fn add_node(&mut self, node: NodeId, granted: Granted) {
        let place = self.nodes.len();
        assert_eq!(place, self.nodes.spare.len());
        self.nodes.places.insert(node, place);
        self.nodes.peers.push(vec![self.peers.len()]);
        self.nodes.spare.push(Vec::new());
        self.peers.push(Peer::new((node, place), self.own_shard(), granted));
    }

    /// The peers on a node; none if it is unknown.
    pub(crate) fn peers_on(&self, node: NodeId) -> impl Iterator<Item = &Peer> {
        self.nodes.place(node).into_iter().flat_map(|place| self.nodes.peers(place)).map(|peer| &self.peers[*peer])
    }

    /// Whether a peer hosts a group on its node. A migrated group has no counterpart on a node with a different shard
    /// count.
    pub(super) fn is_counterpart(&self, at: GroupIdx, peer: &Peer) -> bool {
        peer.shard.is_some_and(|ShardOf { shard, shards }| {
            let home = self.groups[at].names.home;
            shards == self.shard.1
                || home % shards as u64 == shard as u64 && self.shard_map.shard_of(home) == self.shard.0
                || is_any(AnyBug::AnyShardStandsForItsNode)
        })
    }

    /// A group's counterpart on the node with this index.
    pub(super) fn counterpart(&self, at: GroupIdx, place: usize) -> Option<usize> {
        self.nodes.peers(place).iter().copied().find(|peer| self.is_counterpart(at, &self.peers[*peer]))
    }

    /// A group's counterpart on a node.
    pub(super) fn peer_on(&self, at: GroupIdx, node: NodeId) -> Option<usize> {
        self.counterpart(at, self.nodes.place(node)?)
    }

    /// A group's counterparts on all nodes.
    pub(super) fn counterparts(&self, at: GroupIdx) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(move |peer| self.is_counterpart(at, peer))
    }

    /// Connected nodes with a different shard count, and that count. May contain duplicates.
    pub(super) fn other_sizes(&self) -> impl Iterator<Item = (NodeId, usize)> {
        let connected = self.peers.iter().filter(|peer| peer.connection.is_some());
        connected.filter_map(|peer| Some((peer.node, peer.shard?.shards))).filter(|(_, shards)| *shards != self.shard.1)
    }

    /// The peer index for a shard that has just connected.
    pub(super) fn peer_for(&mut self, node: NodeId, shard: ShardOf) -> Option<usize> {
        let place = self.nodes.place(node)?;
        if self.peers_on(node).any(|peer| peer.shard.is_some_and(|known| known.shards != shard.shards)) {
            if self.peers.len() + shard.shards > PEERS_MAX {
                tracing::error!(node, "too many connections: use shard counts that divide each other");
                return None;
            }
            self.resize_node(node, place, shard.shards);
        }
        debug_assert!(self.peers_on(node).all(|peer| peer.shard.is_some_and(|other| other.shards == shard.shards)));
        self.nodes.peers(place).iter().copied().find(|peer| self.peers[*peer].shard == Some(shard))
    }

    /// Replaces a node's peers when its shard count turns out to differ. Their state belongs to an earlier process.
    fn resize_node(&mut self, node: NodeId, place: usize, shards: usize) {
        let needed = self.peers_on(node).any(|peer| peer.needed);
        self.retire_peers(place);
        for shard in self.own_shard().counterparts(shards) {
            let granted = Granted::starting_at(self.draw(0..u64::MAX));
            let mut peer = Peer::new((node, place), shard, granted);
            peer.needed = needed;
            let at = self.nodes.spare[place].pop().unwrap_or(self.peers.len());
            assert!(self.peers.get(at).is_none_or(|spare| spare.shard.is_none()), "only retired peers are reused");
            match self.peers.get_mut(at) {
                Some(spare) => *spare = peer,
                None => self.peers.push(peer),
            }
            self.nodes.peers[place].push(at);
        }
    }

    /// Removes a node. Its index is not reused.
    pub(super) fn remove_node(&mut self, node: NodeId) {
        if let Some(place) = self.nodes.place(node) {
            self.retire_peers(place);
            self.nodes.places.remove(&node);
        }
    }

    fn retire_peers(&mut self, place: usize) {
        for at in self.nodes.peers[place].clone() {
            if let Some(connection) = self.peers[at].connection {
                self.disconnected(connection);
                self.notices.push(Notice::Close(connection));
            }
            if !self.peers[at].lost {
                self.lose_peer(at);
            }
            self.void_support(at);
            (self.peers[at].shard, self.peers[at].needed) = (None, false);
        }
        self.nodes.spare[place].append(&mut self.nodes.peers[place]);
    }
}

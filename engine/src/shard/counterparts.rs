//! Which shard of another node has a group.
//!
//! A shard has one peer on a node with as many shards as its own. On any other it has one for each shard that has a home in
//! common with it. A group's *counterpart* on a node is the peer that has the group's home.
//!
//! Invariant: a group has at most one counterpart on a node, and no other peer counts in it. Replica ids would not ensure
//! that: all logs that were copied from one have the same.

use rustc_hash::FxHashMap;
use synod_core::planted::{AnyBug, is_any};

use super::links::Peer;
use super::support::Granted;
use super::{Notice, Shard};
use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;

/// Votes and reads name their peer in 16 bits. Nodes that are introduced later need room too.
const PEERS_MAX: usize = 1 << 15;

/// The other nodes. Each keeps its place for as long as the process lives: the core addresses learners by it.
#[derive(Default)]
pub(super) struct Nodes {
    /// By place: its peers, and those left over from another number of shards.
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

    /// The peers on the node at this place.
    pub(super) fn peers(&self, place: usize) -> &[usize] {
        self.peers.get(place).map_or(&[], Vec::as_slice)
    }
}

impl Shard {
    pub(crate) fn own_shard(&self) -> ShardOf {
        ShardOf { shard: self.shard.0, shards: self.shard.1 }
    }

    /// Adds a node. Until it connects, it is taken to have as many shards as this one.
    pub(super) fn add_node(&mut self, node: NodeId, granted: Granted) {
        let place = self.nodes.len();
        self.nodes.places.insert(node, place);
        self.nodes.peers.push(vec![self.peers.len()]);
        self.nodes.spare.push(Vec::new());
        self.peers.push(Peer::new((node, place), self.own_shard(), granted));
    }

    /// The peers on a node; none if it is unknown.
    pub(crate) fn peers_on(&self, node: NodeId) -> impl Iterator<Item = &Peer> {
        self.nodes.place(node).into_iter().flat_map(|place| self.nodes.peers(place)).map(|peer| &self.peers[*peer])
    }

    /// Whether a peer is where its node has a group. A guest has no counterpart on a node with another number of shards.
    pub(super) fn is_counterpart(&self, at: u32, peer: &Peer) -> bool {
        peer.shard.is_some_and(|ShardOf { shard, shards }| {
            let home = self.groups[at as usize].names.home;
            shards == self.shard.1
                || home % shards as u64 == shard as u64 && self.shard_map.shard_of(home) == self.shard.0
                || is_any(AnyBug::AnyShardStandsForItsNode)
        })
    }

    /// A group's counterpart on the node at this place.
    pub(super) fn counterpart(&self, at: u32, place: usize) -> Option<usize> {
        self.nodes.peers(place).iter().copied().find(|peer| self.is_counterpart(at, &self.peers[*peer]))
    }

    /// A group's counterpart on a node.
    pub(super) fn peer_on(&self, at: u32, node: NodeId) -> Option<usize> {
        self.counterpart(at, self.nodes.place(node)?)
    }

    /// A group's counterparts on all nodes.
    pub(super) fn counterparts(&self, at: u32) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(move |peer| self.is_counterpart(at, peer))
    }

    /// The connected nodes that have another number of shards than this one, with that number; some more than once.
    pub(super) fn other_sizes(&self) -> impl Iterator<Item = (NodeId, usize)> {
        let connected = self.peers.iter().filter(|peer| peer.connection.is_some());
        connected.filter_map(|peer| Some((peer.node, peer.shard?.shards))).filter(|(_, shards)| *shards != self.shard.1)
    }

    /// The peer for a shard that has connected.
    pub(super) fn peer_for(&mut self, node: NodeId, shard: ShardOf) -> Option<usize> {
        let place = self.nodes.place(node)?;
        if self.peers_on(node).any(|peer| peer.shard.is_some_and(|of| of.shards != shard.shards)) {
            if self.peers.len() + shard.shards > PEERS_MAX {
                tracing::error!(node, "too many connections: give the nodes numbers of shards that divide each other");
                return None;
            }
            self.resize_node(node, place, shard.shards);
        }
        self.nodes.peers(place).iter().copied().find(|peer| self.peers[*peer].shard == Some(shard))
    }

    /// A node has another number of shards than was thought. Whatever is known of it is of an earlier process.
    fn resize_node(&mut self, node: NodeId, place: usize, shards: usize) {
        let needed = self.peers_on(node).any(|peer| peer.needed);
        self.retire_peers(place);
        for shard in self.own_shard().counterparts(shards) {
            let granted = Granted::starting_at(self.draw(0..u64::MAX));
            let mut peer = Peer::new((node, place), shard, granted);
            peer.needed = needed;
            let at = self.nodes.spare[place].pop().unwrap_or(self.peers.len());
            match self.peers.get_mut(at) {
                Some(spare) => *spare = peer,
                None => self.peers.push(peer),
            }
            self.nodes.peers[place].push(at);
        }
    }

    /// A node is no member any more. Its index stays taken, without peers.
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

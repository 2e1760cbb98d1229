//! A shard's peers: their connections and send queues, the failure detector, and lease grants.
//!
//! Invariants:
//! - Peer and node indexes are stable. A peer index is reused only for the same node, after it was resharded.
//! - Nothing is queued for a peer without a connection: the sender of a dropped message retries.
//! - A group talks to at most one peer per node, and counts its votes only if the peer runs the configured replica.

pub(crate) mod counterparts;
pub(crate) mod flow;
pub(crate) mod grants;
pub(crate) mod health;
pub(crate) mod identity;
mod links;
pub(crate) mod peer;
pub(crate) mod registry;
pub(crate) mod steps;
pub(crate) mod udp_heartbeats;

use std::ops::{Index, IndexMut};
use std::sync::Arc;

use synod_core::{MemberId, Message};
use synod_transport::frame::encode_frame;

use super::context::Context;
use super::context::events::Event;
use super::group::Group;
use super::groups::Groups;
use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardMap;
use crate::api::shard_table::ShardingKeys;
use crate::codec::wire;
use crate::codec::wire::placement::{PLACEMENT, PlacementMessage};
use crate::data_dir::seen::{PeerWatermarks, Watermark};
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;
use crate::state::varint;
use counterparts::NodeTable;
use grants::IssuedGrant;
use peer::{Peer, RecordChunk};
use registry::NodeRegistry;
use udp_heartbeats::UdpHeartbeats;

/// A peer is considered down after this long without a heartbeat. Like `PEER_SILENT_NS` and `PEER_BROKEN_NS`, this is
/// [scaled](super::context::timeouts) before use.
pub(crate) const PEER_LOST_NS: u64 = 600_000_000;
/// A connection that receives nothing for this long is presumed half-open, and is closed and redialed.
pub(crate) const PEER_SILENT_NS: u64 = 3_000_000_000;
/// A peer is considered down this long after its connection breaks.
const PEER_BROKEN_NS: u64 = 100_000_000;

/// A peer, and the connection to it over which a message was sent or will be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PeerConnection {
    pub(crate) peer: PeerIdx,
    pub(crate) connection: u64,
}

/// The peers of a shard.
pub(crate) struct Peers {
    all: Vec<Peer>,
    nodes: NodeTable,
    /// Grows whenever a peer is added or retired, or its identity changes.
    revision: u64,
    longest_round_trip_ns: u64,
    pub(crate) udp: UdpHeartbeats,
    registry: NodeRegistry,
    /// The highest WAL frame of each peer that a received vote depends on.
    seen: Arc<PeerWatermarks>,
    /// For the driver: nodes to start (`true`) or stop dialing.
    needed_changes: Vec<(NodeId, bool)>,
    shard_map: ShardMap,
    /// The keys by which this shard finds its groups' counterparts.
    keys: Arc<ShardingKeys>,
    shard: usize,
    shards: usize,
}

impl Peers {
    pub(crate) fn new(nodes: &[NodeId], seen: Arc<PeerWatermarks>, seed: u64, cx: &Context) -> Self {
        let mut peers = Self {
            all: Vec::new(),
            nodes: NodeTable::default(),
            revision: 1,
            longest_round_trip_ns: 0,
            udp: UdpHeartbeats::default(),
            registry: NodeRegistry::new(cx.node, nodes),
            seen,
            needed_changes: Vec::new(),
            shard_map: cx.shard_map,
            keys: Arc::default(),
            shard: cx.shard,
            shards: cx.shards,
        };
        for node in nodes {
            peers.add_node(*node, IssuedGrant::starting_at(seed));
        }
        peers
    }

    /// The number of peers, retired ones included.
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The indexes of all peers. The iterator does not borrow the table.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = PeerIdx> + Clone + use<> {
        (0..self.all.len()).map(PeerIdx::new)
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Peer> {
        self.all.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Peer> {
        self.all.iter_mut()
    }

    /// Notifies all replicas that a peer is unreachable.
    pub(crate) fn pause_peer(&self, peer: PeerIdx, groups: &mut Groups) {
        for idx in groups.indexes() {
            let member = self.member_id_of(&groups[idx], peer);
            groups[idx].replica.disconnected(member);
        }
    }

    /// Marks a peer as up, and reports its node as connected once none of the node's peers is down.
    pub(crate) fn mark_peer_up(&mut self, peer: PeerIdx, cx: &Context) {
        let peer = &mut self[peer];
        let node = peer.node;
        let was_down = peer.liveness.lost || !peer.liveness.has_connected;
        peer.liveness.lost = false;
        if was_down && self.peers_on(node).all(|peer| !peer.liveness.lost) {
            cx.emit_event(Event::PeerConnected { shard: self.shard, node });
        }
    }

    /// Queues a wire frame ahead of the queued replication traffic. Dropped if there is no connection.
    pub(crate) fn push_wire_frame(&mut self, peer: PeerIdx, kind: u8, body: &[u8]) {
        let peer = &mut self[peer];
        if peer.connection.is_some() {
            peer.push_control_frame(encode_frame(kind, 0, body));
        }
    }

    /// Queues a Paxos message for the peer that runs replica `to`, if any.
    pub(crate) fn send_message(&mut self, group: &Group, to: MemberId, message: &Message<Payload>) {
        let uid = group.ids.uid;
        let Some(peer) = self.peer_of(group, to) else { return };
        let is_learner = to.learner_peer().is_some();
        if is_learner && !self.peer_has_replica(group, peer) {
            return;
        }
        let peer = &mut self[peer];
        // A Commit that overtook its Accepts would make the follower request their values a second time.
        if matches!(message, Message::Commit { stalled: false, .. }) && peer.has_long_backlog() {
            let mut record = Vec::new();
            wire::append_message(&mut record, uid, message);
            if peer.push_bulk(RecordChunk::Owned(record)) {
                return;
            }
        }
        peer.push_control(|out| wire::append_message(out, uid, message));
    }

    pub(crate) fn watermarks(&self) -> Vec<Watermark> {
        self.seen.list()
    }

    pub(crate) fn restore_watermarks(&self, stored: &[Watermark]) {
        self.seen.restore(stored);
    }

    pub(crate) fn peer_by_connection(&self, connection: u64) -> Option<PeerIdx> {
        self.all.iter().position(|peer| peer.connection == Some(connection)).map(PeerIdx::new)
    }

    /// Records that a peer's votes depend on its WAL up to frame `log_end`: that WAL must never come back shorter.
    pub(crate) fn record_peer_log_end(&mut self, peer: PeerIdx, log_end: u64) {
        let peer = &mut self.all[peer.position()];
        if let Some(shard) = peer.shard
            && peer.process.advance_log_end(log_end)
        {
            self.seen.record(peer.node, shard, peer.process.log(), log_end);
        }
    }

    pub(crate) fn send_placement(&mut self, peer: PeerIdx, message: &PlacementMessage) {
        self.push_wire_frame(peer, PLACEMENT, &varint::encode(message));
    }

    pub(crate) fn broadcast_placement(&mut self, message: &PlacementMessage) {
        for peer in self.indexes() {
            self.send_placement(peer, message);
        }
    }

    /// Records whether this shard needs a connection to a node, and notifies that node and the driver of a change.
    pub(crate) fn set_needed(&mut self, node_idx: usize, needed: bool) {
        for peer in self.nodes.peers(node_idx).to_vec() {
            if self[peer].need.by_this_shard != needed {
                self[peer].need.by_this_shard = needed;
                self.needed_changes.push((self[peer].node, needed));
                self.send_placement(peer, &PlacementMessage::Needs(needed));
            }
        }
    }

    /// Whether a node is not known to be down. A node that this shard needs no connection to counts as up.
    pub(crate) fn is_up(&self, node: NodeId, cx: &Context) -> bool {
        node == cx.node || self.peers_on(node).any(|peer| peer.is_up() || !peer.need.by_this_shard)
    }

    pub(crate) fn send_records(&mut self, peer: PeerIdx, records: Vec<u8>) {
        // Safe to drop if the outbox is full: the replica retries.
        self[peer].push_bulk(RecordChunk::Owned(records));
    }

    /// The boot id of a peer's process; 0 if unknown.
    pub(crate) fn boot_of(&self, node: NodeId) -> u64 {
        self.peers_on(node).next().map_or(0, |peer| peer.process.boot())
    }

    pub(crate) fn nodes(&self) -> &NodeTable {
        &self.nodes
    }

    /// The nodes that the driver must start or stop dialing.
    pub(crate) fn needed_changes(&mut self) -> &mut Vec<(NodeId, bool)> {
        &mut self.needed_changes
    }
}

impl Index<PeerIdx> for Peers {
    type Output = Peer;

    fn index(&self, peer: PeerIdx) -> &Peer {
        &self.all[peer.position()]
    }
}

impl IndexMut<PeerIdx> for Peers {
    fn index_mut(&mut self, peer: PeerIdx) -> &mut Peer {
        &mut self.all[peer.position()]
    }
}

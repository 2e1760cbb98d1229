//! Heartbeats between shards: their interval, and the health reports that they carry.
//!
//! Heartbeats are per pair of shards, not per group. Each side sends one every [`HEARTBEAT_NS`] and acknowledges the
//! other's. A side whose heartbeat is nearly due piggybacks it on its acknowledgement, so an exchange takes three
//! writes. Heartbeats use [UDP](crate::shard::peers::udp_heartbeats) where available.

use super::Leadership;
use crate::codec::wire::Heartbeat;
use crate::shard::context::Context;
use crate::shard::peers::grants::LEASE_GRANT_NS;
use crate::shard::peers::{PEER_LOST_NS, Peers};
use crate::state::peer_idx::PeerIdx;

/// The heartbeat interval. A lease grant spans several intervals, so a late or retransmitted heartbeat costs neither a
/// lease nor a leader.
pub(crate) const HEARTBEAT_NS: u64 = 100_000_000;
/// The interval of the maintenance tick, which announces commit indexes and reclaims WAL space.
pub(crate) const MAINTENANCE_TICK_NS: u64 = 20_000_000;

const _: () = assert!(4 * HEARTBEAT_NS < LEASE_GRANT_NS && 5 * HEARTBEAT_NS < PEER_LOST_NS);

impl Leadership {
    /// Updates a peer's health. TCP and UDP heartbeats can be reordered, so the one sent last wins.
    pub(super) fn update_peer_health(
        &mut self,
        peer_idx: PeerIdx,
        heartbeat: &Heartbeat,
        cx: &Context,
        peers: &mut Peers,
    ) {
        let peer = &mut peers[peer_idx];
        if !peer.fitness.accept_heartbeat(heartbeat.sent_ns) {
            return;
        }
        peer.disk_full = heartbeat.full;
        if heartbeat.full {
            peer.fitness.on_disk_full(cx.now_ns);
        }
        self.on_condition(peer_idx, heartbeat.condition, cx, peers);
    }
}

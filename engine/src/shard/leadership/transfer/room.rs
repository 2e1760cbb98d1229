//! A leader whose WAL has no room for a group hands it over, if a quorum of the other voters has.
//!
//! Invariant: leadership moves to a node with a segment of room, and returns to none that has much less than its leader.
//! So it does not flap while the nodes fill up together.

use super::can_take_over;
use super::evacuation::{TRANSFER_TIMEOUT_NS, TRANSFERS_MAX};
use crate::codec::wire::placement::WalRoom;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::leadership::Leadership;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::shard::storage::Storage;
use crate::shard::storage::wal::Wal;
use crate::shard::storage::wal::ledger::Purpose;
use crate::state::peer_idx::PeerIdx;

/// A shorter lack of room is compaction at work. Also the interval between sweeps.
const FULL_NS: u64 = 500_000_000;

/// The room that a peer has reported for a group.
fn room_of(peer: &Peer, group: &Group, cx: &Context) -> Option<u64> {
    Some(peer.room.as_ref()?.wal.of(group, cx))
}

/// Whether a group may return to its preferred leader, given this shard's `own` room.
pub(super) fn has_room_to_return(peer: &Peer, group: &Group, own: WalRoom, cx: &Context, storage: &Storage) -> bool {
    let needed = storage.wal.writer().segment_capacity().min(own.of(group, cx) / 2);
    match room_of(peer, group, cx) {
        Some(room) => room >= needed,
        None => peer.greeting.lacks_holes(),
    }
}

/// Whether to leave the leadership of a group to a peer, because this node's disk is full and the peer's is not, or because
/// there is no room for the unchosen values that an election writes again.
pub(crate) fn yields_leadership(group: &Group, cx: &Context, peers: &Peers, wal: &Wal) -> bool {
    if !wal.is_disk_full() {
        return false;
    }
    let voters = &group.replica.configuration().voters;
    let votes = |peer: &Peer| voters.iter().any(|voter| voter.replica == peers.replica_on(group, peer));
    let may_lead = |peer: &Peer| {
        votes(peer) && !cx.config.is_witness(peer.node) && peer.connection.is_some() && !peer.liveness.lost
    };
    let has_room = |peer: PeerIdx| may_lead(&peers[peer]) && !peers[peer].disk_full;
    peers.replica_peers(group).into_iter().any(has_room)
        || !group.replica.leads() && wal.grant(Purpose::Adopted, || wal.unchosen_bytes(group)).is_none()
}

impl Leadership {
    pub(crate) fn hand_over_without_room(&mut self, cx: &Context, groups: &Groups, peers: &Peers, storage: &Storage) {
        if storage.space.full_for_ns(cx) < FULL_NS || cx.now_ns < self.transfers.room_due_ns || cx.stopping {
            return;
        }
        self.transfers.room_due_ns = groups.next_sweep_ns(FULL_NS, cx);
        let ample = storage.wal.writer().segment_capacity();
        for group in groups.user_groups().filter(|group| group.replica.leads() && !group.frozen) {
            if storage.space.overload_for(group, 0, cx, &storage.wal).is_none() {
                continue;
            }
            let voters = peers.staying_voters(group).map(|peer| &peers[peer]);
            let mut roomy = Vec::from_iter(voters.filter_map(|peer| Some((room_of(peer, group, cx)?, peer.node))));
            roomy.retain(|(room, _)| *room >= ample);
            if roomy.len() < group.replica.quorums().phase_2 || self.transfers.groups.len() >= TRANSFERS_MAX {
                continue;
            }
            roomy.retain(|(_, node)| !cx.config.is_witness(*node) && can_take_over(group, *node, cx, peers));
            if let Some((_, node)) = roomy.into_iter().max()
                && self.begin_transfer(group.idx, node, TRANSFER_TIMEOUT_NS, cx, groups, peers) == Ok(true)
            {
                tracing::info!(group = group.ids.id, to = node, "this node has no room for the group: handing it over");
            }
        }
    }
}

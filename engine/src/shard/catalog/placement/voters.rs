//! Replica moves: the leader of a group placed on specific nodes changes one voter at a time to match the catalog.
//!
//! Invariants:
//! - The group's own log records the assignment version that it follows, and a leader acts only on that version. So a
//!   leader with a stale catalog never promotes a replica that is about to be deleted.
//! - A move is reported as complete only when every target voter has persisted the log through the last configuration.

use synod_core::Slot;

use crate::codec::wire::placement::PlacementMessage;
use crate::shard::context::Context;
use crate::shard::group::{Group, ReplicaPlacement};
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::peer_idx::PeerIdx;

/// The retry interval for a replica move's messages and proposals.
pub(super) const RETRY_NS: u64 = 50_000_000;
pub(super) const TRANSFER_TIMEOUT_NS: u64 = 500_000_000;
/// A new voter may lag by this many slots, which can be chosen while its response is in flight.
const LAG_MAX: u64 = 256;

impl Group {
    pub(crate) fn placed(&mut self) -> &mut ReplicaPlacement {
        self.placed.as_mut().expect("only placed groups move")
    }
}

/// Asks a new voter to catch up and report its commit index, and sends it the cursors of the group's readers.
pub(super) fn await_peer(group: &mut Group, peer: PeerIdx, cx: &Context, peers: &mut Peers) {
    let uid = group.ids.uid;
    let chosen = group.replica.log().chosen();
    group.placed().goal.get_or_insert(chosen);
    group.placed().due_ns = cx.now_ns + RETRY_NS;
    let readers = group.own_cursors().map(|(name, index)| (name.to_owned(), index)).collect();
    peers.send_placement(peer, &PlacementMessage::Awaited { uid, readers });
}

/// Handles the response to [`await_peer`].
pub(super) fn on_reached(peer: PeerIdx, uid: u128, reached: Slot, groups: &mut Groups, peers: &Peers) {
    let Some(idx) = groups.find_uid(uid).filter(|idx| peers.is_current_incarnation(&groups[*idx], peer)) else {
        return;
    };
    let group = &mut groups[idx];
    let keeps_up = reached.0.saturating_add(LAG_MAX) >= group.replica.log().chosen().0;
    if let Some(placed) = &mut group.placed
        && placed.goal.is_some_and(|goal| goal <= reached && keeps_up)
        && !placed.caught_up.contains(&peer)
    {
        placed.caught_up.push(peer);
        placed.due_ns = 0;
    }
}

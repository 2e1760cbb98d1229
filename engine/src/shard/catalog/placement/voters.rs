//! Replica moves: the leader of a group placed on specific nodes changes one voter at a time to match the catalog.
//!
//! Invariants:
//! - The group's own log records the assignment version that it follows, and a leader acts only on that version. So a
//!   leader with a stale catalog never promotes a replica that is about to be deleted.
//! - A move is reported as complete only when every target voter has persisted the log through the last configuration,
//!   and has just said that it needs no leaving replica's copy.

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
/// For how long a voter's word holds that it needs no leaving copy. It may find damage at any time.
const RELEASE_NS: u64 = 500_000_000;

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

/// Whether a voter has just said that it needs no leaving replica's copy. Asks it again.
pub(super) fn has_released(group: &mut Group, peer: PeerIdx, cx: &Context, peers: &mut Peers) -> bool {
    await_peer(group, peer, cx, peers);
    group.placed().released_ns.get(&peer).is_some_and(|released_ns| cx.now_ns < released_ns + RELEASE_NS)
}

/// Handles the response to [`await_peer`].
pub(super) fn on_reached(peer: PeerIdx, uid: u128, reached: Slot, cx: &Context, groups: &mut Groups, peers: &Peers) {
    let Some(idx) = groups.find_uid(uid).filter(|idx| peers.is_current_incarnation(&groups[*idx], peer)) else {
        return;
    };
    let group = &mut groups[idx];
    // A replica that has the last configuration knows whether it votes.
    let is_voter =
        group.replica.configuration().voter_on(peers[peer].node).is_some() && reached >= group.replica.configured_at();
    if let Some(placed) = &mut group.placed
        && is_voter
    {
        placed.released_ns.insert(peer, cx.now_ns);
    }
    let keeps_up = reached.0.saturating_add(LAG_MAX) >= group.replica.log().chosen().0;
    if let Some(placed) = &mut group.placed
        && placed.goal.is_some_and(|goal| goal <= reached && keeps_up)
        && !placed.caught_up.contains(&peer)
    {
        placed.caught_up.push(peer);
        placed.due_ns = 0;
    }
}

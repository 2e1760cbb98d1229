//! Tells a group's replicas about its [sole copies](crate::state::sole_copies), and ends those that are not needed.

use super::cursor_sharing::{persist, shares_with};
use super::retention::retention_policy;
use crate::api::outcome::NodeId;
use crate::codec::wire::placement::PlacementMessage;
use crate::config::Retention;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::state::peer_idx::PeerIdx;
use crate::state::sole_copies::SoleCopies;

impl Group {
    /// The nodes that have a sole copy, each with the index before which it has the entries.
    pub(crate) fn sole_copies(&self) -> impl Iterator<Item = (NodeId, u64)> {
        // A trim or a truncation says that the entries are not needed, wherever they are.
        self.retention.pins.shared.sole_copies.needed().filter(|(_, before)| self.released_index() < *before)
    }
}

/// Records that this replica is about to let a peer's log begin at index `before`, after its damaged records.
pub(super) fn record(group: &mut Group, before: u64, cx: &mut Context, peers: &mut Peers) {
    if group.retention.pins.shared.sole_copies.add(cx.node, before) {
        tracing::warn!(group = group.ids.id, before, "only this node has the entries before this index");
        persist(group, cx);
    }
    broadcast(group, peers);
}

/// Ends the sole copies that are no longer needed, and repeats the state for peers that have missed it. A copy that is
/// lost with its node's WAL stays listed: only an operator can accept that loss.
pub(super) fn exchange(group: &mut Group, cx: &mut Context, peers: &mut Peers) {
    let has_window = retention_policy(group, cx) == Some(Retention::Window);
    for (node, before) in Vec::from_iter(group.retention.pins.shared.sole_copies.needed()) {
        let has_left_window = has_window && group.first_index() > before;
        if has_left_window || group.released_index() >= before {
            group.retention.pins.shared.sole_copies.give_up(node, before);
            persist(group, cx);
        }
    }
    broadcast(group, peers);
}

pub(crate) fn on_update(group: &mut Group, copies: &SoleCopies, cx: &mut Context) {
    if group.retention.pins.shared.sole_copies.merge(copies) {
        persist(group, cx);
    }
}

fn broadcast(group: &Group, peers: &mut Peers) {
    if !group.retention.pins.shared.sole_copies.is_empty() {
        for peer in peers.replica_peers(group) {
            send(group, peer, peers);
        }
    }
}

pub(super) fn send(group: &Group, peer: PeerIdx, peers: &mut Peers) {
    let copies = &group.retention.pins.shared.sole_copies;
    if !copies.is_empty() && shares_with(group, peer, peers) {
        peers.send_placement(peer, &PlacementMessage::SoleCopies { uid: group.ids.uid, copies: copies.clone() });
    }
}

//! Decides which peers a shard connects to: those that share one of its groups, and those needed for its catalogs.
//!
//! Either end dials if it needs the other. A connection closes only after both ends have reported it unneeded for a
//! while, so two nodes with different catalog states never alternate between closing and dialing.

use crate::shard::group::{Group, GroupKind};
use crate::shard::peers::Peers;
use crate::state::placements::Stage;

/// How often to recompute which peers need a connection.
pub(super) const CHECK_NS: u64 = 1_000_000_000;
/// How long an unneeded connection stays open.
pub(super) const LINGER_NS: u64 = 5_000_000_000;

/// Marks the nodes that a group needs connections to. Returns false if it needs all nodes.
pub(super) fn mark_needed(group: &Group, needed: &mut [bool], peers: &Peers) -> bool {
    let mut mark = |node| {
        if let Some(node_idx) = peers.nodes().index_of(node) {
            needed[node_idx] = true;
        }
    };
    let voters = &group.replica.configuration().voters;
    for voter in voters.iter() {
        mark(voter.node);
    }
    match (group.kind, &group.placed) {
        (GroupKind::Vacant, _) => true,
        (GroupKind::Catalog, _) if group.replica.votes() => {
            let placements = group.apply.catalog.placements();
            for peer in peers.iter() {
                let known = placements.and_then(|placements| placements.nodes.get(&peer.node));
                // A node drained of its replicas may be gone permanently. If not, it dials this node.
                if known.is_none_or(|known| !known.drained) {
                    mark(peer.node);
                }
            }
            true
        }
        (GroupKind::Catalog, _) => !voters.is_empty(),
        (_, None) => false,
        (_, Some(placed)) => {
            for holder in placed.assignment.holders() {
                mark(holder.node);
            }
            placed.assignment.stage != Stage::Everywhere
        }
    }
}

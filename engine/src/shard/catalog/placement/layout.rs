//! Answers queries about which nodes host which groups.

use super::profile;
use crate::api::outcome::{GroupId, NodeId, Rejection};
use crate::api::placement::{GroupLayout, NodeLayout};
use crate::codec::wire::placement::Profile;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::leadership::membership::membership;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::catalog::CatalogState;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Stage};

/// The limit on node ids in one response, which must fit into a wire frame.
pub(super) const NODE_IDS_MAX: usize = 1 << 16;
/// How long clients are redirected to the same node, when this node cannot tell which nodes are up.
const REDIRECT_ROTATION_NS: u64 = 70_000_000;

/// All nodes, sorted by id.
pub(crate) fn node_layouts(
    catalog_idx: GroupIdx,
    cx: &Context,
    groups: &Groups,
    peers: &Peers,
    storage: &Storage,
) -> Vec<NodeLayout> {
    let group = &groups[catalog_idx];
    let catalog = &group.apply.catalog;
    let is_voter = group.replica.votes();
    let describe = |node: NodeId, profile: Option<Profile>, is_connected: bool, full: bool| {
        let known = catalog.placements().and_then(|placements| placements.nodes.get(&node));
        let drained = known.is_some_and(|known| known.drained);
        // Only a catalog's voters are connected to all nodes.
        let is_reachable =
            if is_connected { profile.is_some() } else { !drained && !is_voter && peers.is_up(node, cx) };
        NodeLayout {
            node,
            up: is_reachable && !peers.is_banned(node, cx),
            capacity: profile.as_ref().map_or(0, |profile| profile.capacity),
            zone: profile.map_or_else(|| known?.zone.clone(), |profile| profile.zone),
            witness: cx.config.is_witness(node),
            full,
            drained,
        }
    };
    let own = describe(cx.node, Some(profile(cx)), true, storage.wal.is_disk_full());
    let others = peers
        .counterparts(group)
        .map(|peer| describe(peer.node, peer.greeting.profile.clone(), peer.is_up(), peer.disk_full));
    let mut nodes: Vec<NodeLayout> = others.chain([own]).collect();
    nodes.sort_unstable_by_key(|layout| layout.node);
    nodes
}

/// A group's nodes according to the catalog, or its voters if it is not placed on specific nodes.
pub(super) fn group_layout(
    catalog: &CatalogState,
    group: GroupId,
    cx: &Context,
    groups: &Groups,
    peers: &Peers,
) -> GroupLayout {
    let assignment = catalog.assignment(group);
    let voters = || match groups.find(group) {
        Some(idx) if !catalog.is_dropping(group) => membership(&groups[idx], cx, peers).voters,
        _ => Vec::new(),
    };
    let leaving = |placed: &Assignment| match placed.stage {
        Stage::Everywhere => cx.config.nodes().into_iter().filter(|node| !placed.wants(*node)).collect(),
        Stage::Settled | Stage::Moving => placed.leaving.iter().map(|holder| holder.node).collect(),
    };
    GroupLayout {
        group,
        version: catalog.version_of(group),
        policy: assignment.map(|placed| placed.policy),
        nodes: assignment.map_or_else(voters, |placed| placed.nodes()),
        leaving: assignment.map(leaving).unwrap_or_default(),
        moving: assignment.is_some_and(|placed| placed.stage != Stage::Settled),
    }
}

/// The redirect for a group placed only on other nodes: to a node with a replica, normally the preferred leader.
pub(crate) fn redirect(id: GroupId, cx: &Context, groups: &Groups, peers: &Peers) -> Option<Rejection> {
    let assignment = groups.assignment_of(id).filter(|assignment| !assignment.wanted.is_empty())?;
    let mut others: Vec<_> =
        assignment.holders().filter(|holder| holder.node != cx.node && peers.is_up(holder.node, cx)).collect();
    // The target of a replica move in progress may have no data yet.
    others.sort_by_key(|holder| assignment.stage != Stage::Settled && holder.incarnation == assignment.version);
    // Without a connection, this node cannot tell which nodes are down, so it rotates through them.
    let is_connected = |node| peers.peers_on(node).any(|peer| peer.is_up());
    let rotate = || others.get((cx.now_ns / REDIRECT_ROTATION_NS) as usize % others.len().max(1));
    let holder = others.iter().find(|holder| is_connected(holder.node)).or_else(rotate);
    Some(Rejection::NotLeader { leader: holder.map(|holder| holder.node) })
}

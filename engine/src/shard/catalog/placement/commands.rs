//! Placement commands: the catalog's leader validates each request, chooses nodes, and proposes the result.
//!
//! Invariant: at most one placement command per group is in flight.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use synod_core::Slot;

use super::profile;
use crate::api::groups::{CATALOG_IDS_START, GroupError};
use crate::api::limits::DIRECTORY_BYTES_MAX;
use crate::api::outcome::{GroupId, NodeId, Outcome, ProposeError, Rejection};
use crate::api::placement::choice::Counts;
use crate::api::placement::{NodeLayout, PlacementCommand, PlacementError, PlacementOutcome};
use crate::shard::catalog::Catalog;
use crate::shard::clients::replies::Callback;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::catalog::CatalogState;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::Command;

/// Space that a full catalog reserves for replica moves. In-flight commands fit into the rest of a frame.
const MOVES_BYTES_MAX: usize = 176 << 10;
/// The timeout of a placement command from a group's leader. Until then it blocks other commands for the group.
pub(super) const INTERNAL_TIMEOUT_NS: u64 = 5_000_000_000;
/// A peer that does not respond to the first placement message within this time runs a release without placement.
pub(super) const GREETING_NS: u64 = 1_000_000_000;

/// A placement command in flight.
pub(crate) struct PendingPlacement {
    pub(super) catalog: GroupIdx,
    pub(super) command: Command,
    pub(super) outcome: Arc<OnceLock<Outcome>>,
    pub(super) deadline_ns: u64,
    pub(super) reply: Callback<PlacementOutcome>,
}

impl PendingPlacement {
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self.command {
            Command::Create { id, .. } | Command::Set { id, .. } | Command::Settle { id, .. } => Some(id),
            _ => None,
        }
    }
}

/// A catalog's size and its replica count per node. Cached, so that a large catalog is not recounted for each command.
#[derive(Default)]
pub(crate) struct CatalogUsage {
    /// The catalog slot at which the cache expires.
    until: u64,
    bytes: usize,
    pub(super) counts: Counts,
}

/// The placement commands in flight, and the cached usage of each catalog.
#[derive(Default)]
pub(crate) struct PlacementCommands {
    pub(super) pending: Vec<PendingPlacement>,
    /// By the catalog's group index.
    pub(super) usage: BTreeMap<GroupIdx, CatalogUsage>,
}

impl PlacementCommands {
    /// The nodes that in-flight commands will drain of replicas in a catalog.
    fn draining(&self, idx: GroupIdx) -> impl Iterator<Item = NodeId> {
        self.pending.iter().filter_map(move |pending| match pending.command {
            Command::Drain { node, drained: true } if pending.catalog == idx => Some(node),
            _ => None,
        })
    }
}

impl Catalog {
    /// Marks a node as full if its WAL segments have no room for another group's summary record.
    pub(super) fn mark_crowded(
        &self,
        idx: GroupIdx,
        nodes: &mut [NodeLayout],
        cx: &Context,
        groups: &Groups,
        peers: &Peers,
    ) {
        let counts = &self.placing.commands.usage[&idx].counts;
        let others = peers
            .counterparts(&groups[idx])
            .filter_map(|peer| Some((peer.node, peer.greeting.profile.as_ref()?.groups_max)));
        for (node, groups_max) in others.chain([(cx.node, profile(cx).groups_max)]) {
            if let Ok(position) = nodes.binary_search_by_key(&node, |layout| layout.node) {
                let is_crowded = counts.replicas(node) as u64 >= groups_max;
                nodes[position].full |= is_crowded;
            }
        }
    }

    /// Recounts a catalog's usage, including the creations in flight, if the cache has expired.
    pub(super) fn refresh_usage(&mut self, idx: GroupIdx, groups: &Groups) {
        let state = &groups[idx].apply;
        let commands = &mut self.placing.commands;
        let usage = commands.usage.entry(idx).or_default();
        if state.slot.0 < usage.until {
            return;
        }
        let bytes = 8 * state.catalog.encode_words().count();
        *usage = CatalogUsage { until: state.slot.0 + (bytes >> 12) as u64, bytes, counts: Counts::default() };
        for assignment in state.catalog.placements().iter().flat_map(|placements| placements.groups.values()) {
            usage.counts.add(assignment.wanted.iter().map(|holder| holder.node));
        }
        for pending in commands.pending.iter().filter(|pending| pending.catalog == idx) {
            if let Command::Create { id, nodes, .. } = &pending.command
                && state.catalog.find(*id).is_none()
            {
                usage.counts.add(nodes.iter().copied());
            }
        }
    }

    /// Rejects draining a node if others than the `expected` are drained: its groups might have nowhere to move.
    pub(super) fn check_drain(
        &self,
        idx: GroupIdx,
        nodes: &[NodeLayout],
        node: NodeId,
        expected: &[NodeId],
    ) -> Result<Command, String> {
        let applied = nodes.iter().filter(|layout| layout.drained).map(|layout| layout.node);
        let in_flight = self.placing.commands.draining(idx);
        let drained: Vec<NodeId> = applied.chain(in_flight).collect();
        match drained.iter().find(|other| !expected.contains(other)) {
            // A retry finds the node already drained; the first attempt passed the check for other drained nodes.
            Some(other) if !drained.contains(&node) => {
                Err(format!("node {other} was drained in the meantime: plan again"))
            }
            _ => Ok(Command::Drain { node, drained: true }),
        }
    }

    /// Checks that a group can be created (`is_new`) or assigned to nodes now.
    pub(super) fn check_group(
        &self,
        catalog: &CatalogState,
        usage: &CatalogUsage,
        id: GroupId,
        is_new: bool,
        cx: &Context,
    ) -> Result<(), String> {
        let is_static = id <= cx.shard_map.groups;
        let is_dynamic = catalog.find(id).is_some();
        let is_unknown = !is_new && !is_static && !is_dynamic;
        let error = if id == 0 || id >= CATALOG_IDS_START {
            Some(GroupError::BadNumber(id))
        } else if is_new && is_static {
            Some(GroupError::Configured(id))
        } else if is_new && is_dynamic {
            Some(GroupError::Exists(id))
        } else if self.placing.has_command_for(id) {
            Some(GroupError::Busy)
        } else if is_unknown || catalog.is_dropping(id) {
            Some(GroupError::UnknownGroup(id))
        } else {
            None
        };
        if let Some(error) = error {
            return Err(error.to_string());
        }
        let reserve_bytes = if catalog.assignment(id).is_some() { MOVES_BYTES_MAX } else { 0 };
        if usage.bytes >= DIRECTORY_BYTES_MAX + reserve_bytes {
            return Err(format!("directory {} is full: drop some of its groups", cx.shard_map.catalog(id)));
        }
        Ok(())
    }

    /// Responds to the placement commands that have completed or timed out.
    pub(crate) fn complete_placement_commands(&mut self, cx: &Context, groups: &Groups) {
        let is_done = |pending: &mut PendingPlacement| {
            // The creator of a group may use this node's replica next.
            let is_opening = matches!(pending.command, Command::Create { id, .. } if self.openings.contains(id));
            let is_complete = pending.outcome.get().is_some() && !is_opening;
            is_complete || pending.deadline_ns <= cx.now_ns || cx.stopping
        };
        for pending in self.placing.commands.pending.extract_if(.., is_done) {
            let catalog = &groups[pending.catalog].apply.catalog;
            let outcome = match (pending.outcome.get(), pending.group()) {
                // The group may have been moved or dropped since.
                (Some(Ok(done)), Some(id)) if self.dynamic.receipts.covers(id, Slot(done.slot)) => Ok(done.slot),
                (Some(Ok(done)), Some(id)) if catalog.version_of(id) != done.slot => {
                    Err(PlacementError::Refused(version_conflict(id)))
                }
                (Some(Ok(done)), _) => Ok(done.slot),
                (Some(Err(ProposeError::Rejected(rejection))), _) => Err((*rejection).into()),
                (Some(Err(ProposeError::Superseded)), _) => Err(Rejection::NotLeader { leader: None }.into()),
                _ => Err(PlacementError::Unknown),
            };
            (pending.reply)(outcome);
        }
    }
}

/// Fails if a node needs all groups. Before a catalog's first placement, every node must have said whether it does.
pub(super) fn check_profiles(
    idx: GroupIdx,
    catalog: &CatalogState,
    request: &PlacementCommand,
    cx: &Context,
    groups: &Groups,
    peers: &Peers,
) -> Result<(), String> {
    let needs_all = |node| format!("node {node} needs all groups (`groups_everywhere`): none can be placed");
    if profile(cx).groups_everywhere {
        return Err(needs_all(cx.node));
    }
    let drains_dead_node = match request {
        PlacementCommand::Drain { node, drained: true, .. } | PlacementCommand::DrainBeside { node, .. } => {
            !peers.is_up(*node, cx)
        }
        _ => false,
    };
    for peer in peers.counterparts(&groups[idx]) {
        let node = peer.node;
        match &peer.greeting.profile {
            Some(profile) if profile.groups_everywhere => return Err(needs_all(node)),
            None if catalog.placements().is_none() && (peer.is_up() || !drains_dead_node) => {
                return Err(format!(
                    "node {node} cannot be reached, and may need all groups: start it, or if it is gone for \
                     good, say so with `synod balance --drain {node}`"
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn version_conflict(id: GroupId) -> String {
    format!("another order has changed group {id} in the meantime: look again")
}

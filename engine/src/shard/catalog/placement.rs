//! Placed groups, which have replicas on only some of the nodes. See `docs/internals/placement.md`.
//!
//! A catalog's leader handles admin [`commands`]. Each node creates and deletes its [`replicas`] to match its
//! copy of the catalog. A group's leader changes the [`voters`] to match, and reports completion. Nodes that share no
//! group need no [`connections`]. A group on another shard than its catalog needs the [`publisher`] and the
//! [`roster_writer`]. Reports of [`room`] decide which moves fit. This file holds the shared state and the greeting.

pub(crate) mod commands;
pub(crate) mod connections;
pub(crate) mod layout;
pub(crate) mod publisher;
pub(crate) mod replicas;
mod room;
pub(crate) mod roster_writer;
pub(crate) mod steps;
pub(crate) mod voters;

use std::collections::{BTreeMap, BTreeSet};

use synod_wal::record::RecordHeader;

use super::Catalog;
use crate::api::outcome::{GroupId, NodeId};
use crate::codec::wire::placement::{PlacementMessage, Profile, append_greeting, knows_holes, lacks_initial_members};
use crate::shard::context::Context;
use crate::shard::group::GroupKind;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::Command;
use commands::PlacementCommands;
use publisher::Publisher;
use room::RoomReports;
use roster_writer::RosterWriter;

/// The limits on announced replica incarnations per wire frame, and per peer.
const INCARNATIONS_PER_FRAME: usize = 4096;
const INCARNATIONS_MAX: usize = 1 << 20;

/// A shard's pending placement work.
#[derive(Default)]
pub(crate) struct PlacementState {
    commands: PlacementCommands,
    room: RoomReports,
    pub(super) publisher: Publisher,
    pub(super) roster_writer: RosterWriter,
    /// Groups to reconcile with their catalog: in this turn, and at the next tick.
    changed: BTreeSet<GroupId>,
    deferred: BTreeSet<GroupId>,
    /// Replicas to delete, each once this WAL frame has made its removal durable.
    evicting: BTreeMap<GroupIdx, u64>,
    /// Groups with a replica move in progress.
    moving: BTreeSet<GroupIdx>,
    /// The shard knows of groups placed on specific nodes, so peers must support placement.
    in_use: bool,
    /// When to recompute which peers need a connection.
    connections_due_ns: u64,
    /// For the driver: reader cursors to set, or to delete (`None`).
    pub(super) cursor_updates: Vec<(GroupId, u128, String, Option<u64>)>,
}

impl PlacementState {
    /// Schedules the reconciliation of a group's replica in this turn.
    pub(super) fn schedule(&mut self, id: GroupId) {
        self.changed.insert(id);
    }

    pub(super) fn has_turn_work(&self) -> bool {
        !self.changed.is_empty() || !self.commands.pending.is_empty() || self.roster_writer.has_requests()
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.commands.pending.is_empty() || !self.deferred.is_empty() || !self.moving.is_empty()
    }

    /// Whether a placement command for this group is in flight.
    pub(super) fn has_command_for(&self, id: GroupId) -> bool {
        self.commands.pending.iter().any(|pending| pending.group() == Some(id))
    }

    /// Whether a placement command that gives this node a replica is in flight.
    pub(super) fn has_command_naming(&self, node: NodeId) -> bool {
        self.commands.pending.iter().any(|pending| match &pending.command {
            Command::Create { nodes, .. } | Command::Set { nodes, .. } => nodes.contains(&node),
            _ => false,
        })
    }
}

/// Every segment begins with a summary of each group. This limit keeps the summaries from filling the segment.
const GROUPS_PER_SEGMENT_MIB: u64 = 1024;

impl Catalog {
    /// Sends the initial placement messages on a new connection.
    pub(crate) fn greet(&self, peer: PeerIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        peers[peer].greeting.profile = None;
        peers[peer].room = None;
        peers[peer].greeting.sent_room = None;
        peers[peer].greeting.profile_requested_ns = cx.now_ns;
        peers.identity_mut(peer).incarnations.clear();
        peers[peer].greeting.lacks_initial_members = false;
        peers[peer].greeting.knows_holes = false;
        let lacks_initial_members = self.lacks_initial_members(cx, groups);
        peers[peer].push_control(|out| append_greeting(out, lacks_initial_members));
        let moved = groups.iter().filter(|group| group.incarnation > 0);
        let incarnations: Vec<_> = moved.map(|group| (group.ids.uid, group.incarnation)).collect();
        for chunk in incarnations.chunks(INCARNATIONS_PER_FRAME) {
            peers.send_placement(peer, &PlacementMessage::Stays(chunk.to_vec()));
        }
        peers[peer].need.by_peer = true;
        peers[peer].need.last_ns = cx.now_ns;
        if !peers[peer].need.by_this_shard {
            peers.send_placement(peer, &PlacementMessage::Needs(false));
        }
    }

    /// Schedules all groups placed on specific nodes for reconciliation: at startup, and when peers are added.
    pub(crate) fn schedule_all_placed(&mut self, groups: &Groups) {
        self.placing.changed.extend(groups.listings.ids());
        for idx in groups.indexes() {
            if groups[idx].kind == GroupKind::Catalog {
                self.schedule_placed(idx, groups);
            }
        }
    }

    /// Schedules reconciliation of all of a catalog's groups that are placed on specific nodes.
    pub(crate) fn schedule_placed(&mut self, catalog_idx: GroupIdx, groups: &Groups) {
        let Some(placements) = groups[catalog_idx].apply.catalog.placements() else { return };
        self.placing.changed.extend(placements.groups.keys());
        self.schedule_last_placed(catalog_idx, groups);
    }

    /// Schedules reconciliation of a catalog's last changed group.
    pub(crate) fn schedule_last_placed(&mut self, catalog_idx: GroupIdx, groups: &Groups) {
        let Some(placements) = groups[catalog_idx].apply.catalog.placements() else { return };
        self.placing.changed.insert(placements.last);
        self.placing.in_use = true;
    }
}

/// This node's placement profile, as sent to peers.
fn profile(cx: &Context) -> Profile {
    let config = &cx.config;
    let catalogs = cx.shard_map.first_shards.div_ceil(cx.shards as u64);
    let groups_max = config.segment_mib * GROUPS_PER_SEGMENT_MIB / catalogs;
    Profile {
        zone: config.zone.clone(),
        capacity: config.capacity,
        groups_max,
        groups_everywhere: config.groups_everywhere,
    }
}

/// Responds to a peer's first placement message with this node's placement profile.
pub(crate) fn on_greeting(peer: PeerIdx, greeting: &RecordHeader, cx: &Context, peers: &mut Peers) {
    peers[peer].greeting.lacks_initial_members = lacks_initial_members(greeting);
    peers[peer].greeting.knows_holes = knows_holes(greeting);
    peers.send_placement(peer, &PlacementMessage::Profile(profile(cx)));
}

//! Placed groups, which have replicas on only some of the nodes. See `docs/internals/placement.md`.
//!
//! A catalog's leader handles admin commands ([`orders`]). Each node creates and deletes its [`replicas`] to match its
//! copy of the catalog. A group's leader changes the [`voters`] to match, and reports completion. Nodes that share no
//! group need no [`connections`]. This file holds the shared state and the message handling.

mod connections;
mod layout;
mod orders;
mod replicas;
mod voters;

use std::collections::{BTreeMap, BTreeSet};

use synod_core::Slot;

use super::Shard;
use super::group::GroupKind;
use crate::api::outcome::{GroupId, NodeId};
use crate::codec::wire::Malformed;
use crate::codec::wire::placement::{PLACEMENT, PlacementMessage, Profile, append_greeting};
use crate::state::compact;
use crate::state::directory::GroupDirectory;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Stage};

/// The limits on replica incarnations per wire frame, and per peer.
const STAYS_AT_ONCE: usize = 4096;
const STAYS_MAX: usize = 1 << 20;

/// A replica's view of its group's placement.
pub(crate) struct Placed {
    pub(super) assignment: Assignment,
    /// When to take the next step of a replica move.
    due_ns: u64,
    /// The commit index when this leader began to wait for new voters.
    goal: Option<Slot>,
    /// The peers that have reached `goal`.
    caught_up: Vec<usize>,
    /// This leader is being removed, and has already attempted a leadership transfer.
    handed_over: bool,
    /// The leader that is waiting for this replica to catch up.
    awaited_by: Option<usize>,
}

impl Placed {
    /// Whether a new replica may skip entries that the peers in `without` lack. During a move, the leader must be one
    /// of them: it may be about to delete the only copy.
    pub(super) fn may_skip(&self, without: &BTreeSet<usize>) -> bool {
        self.assignment.stage == Stage::Settled || self.awaited_by.is_some_and(|leader| without.contains(&leader))
    }
}

/// A shard's pending placement work.
#[derive(Default)]
pub(crate) struct Placing {
    orders: orders::Orders,
    /// Groups to reconcile with their catalog: in this turn, and at the next tick.
    changed: BTreeSet<GroupId>,
    later: BTreeSet<GroupId>,
    /// Replicas to delete, each once this WAL frame has made its removal durable.
    leaving: BTreeMap<GroupIdx, u64>,
    /// Groups with a replica move in progress.
    moving: BTreeSet<GroupIdx>,
    /// A local catalog has placements, so peers must support placement.
    in_use: bool,
    /// When to recompute which peers are needed.
    connections_due_ns: u64,
    /// For the driver: nodes to start (`true`) or stop dialing.
    pub(crate) needed: Vec<(NodeId, bool)>,
    /// For the driver: reader cursors to set, or to delete (`None`).
    pub(crate) readers: Vec<(GroupId, String, Option<u64>)>,
}

impl Placing {
    pub(super) fn is_any(&self) -> bool {
        self.orders.is_any() || !self.later.is_empty() || !self.moving.is_empty()
    }

    /// Whether a command for this group is in flight.
    pub(super) fn has_order_for(&self, id: GroupId) -> bool {
        self.orders.is_for(id)
    }

    /// Whether a command that gives this node a replica is in flight.
    pub(super) fn has_order_naming(&self, node: NodeId) -> bool {
        self.orders.names(node)
    }
}

/// Every segment begins with a summary of each group. This limit keeps the summaries from filling the segment.
const GROUPS_PER_SEGMENT_MIB: u64 = 1024;

impl Shard {
    /// The index and state of a group's catalog, if the catalog is on this shard.
    pub(super) fn directory_of(&self, id: GroupId) -> Option<(GroupIdx, &GroupDirectory)> {
        let place = self.groups.catalog(self.shard_map.directory(id))?;
        Some((place, &self.groups[place].apply.directory))
    }

    /// Whether a peer is known to have a replica of a group. Other peers get no messages for the group.
    pub(super) fn shares(&self, at: GroupIdx, peer: usize) -> bool {
        let (group, node) = (&self.groups[at], self.peers[peer].node);
        self.is_counterpart(at, &self.peers[peer])
            && group.placed.as_ref().is_none_or(|placed| {
                placed.assignment.stay_of(node).is_some() || group.replica.configuration().voter_on(node).is_some()
            })
    }

    /// The peers that have a replica of a group.
    pub(super) fn sharers(&self, at: GroupIdx) -> Vec<usize> {
        (0..self.peers.len()).filter(|peer| self.shares(at, *peer)).collect()
    }

    /// Called on ticks.
    pub(super) fn step_placement(&mut self) {
        self.placing.changed.append(&mut self.placing.later);
        self.step_voters();
        self.step_connections();
    }

    fn profile(&self) -> Profile {
        let config = &self.made.maker.config;
        let directories = self.shard_map.first_shards.div_ceil(self.shard.1 as u64);
        let groups_max = config.segment_mib * GROUPS_PER_SEGMENT_MIB / directories;
        Profile {
            zone: config.zone.clone(),
            capacity: config.capacity,
            groups_max,
            groups_everywhere: config.groups_everywhere,
        }
    }

    fn tell(&mut self, peer: usize, message: &PlacementMessage) {
        self.push_frame(peer, PLACEMENT, &compact::encode(message));
    }

    fn tell_all(&mut self, message: &PlacementMessage) {
        (0..self.peers.len()).for_each(|peer| self.tell(peer, message));
    }

    /// Sends a message to all voters of a group's catalog, since a learner of the catalog may not know its leader.
    pub(super) fn tell_directory(&mut self, id: GroupId, message: PlacementMessage) {
        let Some((place, _)) = self.directory_of(id) else { return };
        let knows_voters = !self.groups[place].replica.members().is_empty();
        for peer in self.sharers(place) {
            if !knows_voters || self.address(place, peer).learner_peer().is_none() {
                self.tell(peer, &message);
            }
        }
        self.hear_as_directory(message);
    }

    /// Sends the initial placement messages on a new connection.
    pub(super) fn greet(&mut self, peer: usize) {
        let now_us = self.now_us();
        (self.peers[peer].profile, self.peers[peer].greeted_ns) = (None, self.now_ns);
        self.peers[peer].stays.clear();
        self.peers[peer].push_control(append_greeting, now_us);
        let stays = self.groups.iter().filter(|group| group.stay > 0).map(|group| (group.names.uid, group.stay));
        let stays: Vec<_> = stays.collect();
        // Even an empty list locks out an earlier release, which would ignore the catalog's placement commands.
        for stays in stays.chunks(STAYS_AT_ONCE).chain(self.placing.in_use.then_some(&[][..])) {
            self.tell(peer, &PlacementMessage::Stays(stays.to_vec()));
        }
        (self.peers[peer].needs, self.peers[peer].needed_ns) = (true, self.now_ns);
        if !self.peers[peer].needed {
            self.tell(peer, &PlacementMessage::Needs(false));
        }
    }

    pub(super) fn on_greeting(&mut self, peer: usize) {
        self.tell(peer, &PlacementMessage::Profile(self.profile()));
    }

    pub(super) fn on_placement(&mut self, peer: usize, body: &[u8]) -> Result<(), Malformed> {
        match PlacementMessage::decode(body)? {
            PlacementMessage::Profile(profile) => self.peers[peer].profile = Some(profile),
            PlacementMessage::Stays(_) if self.peers[peer].stays.len() > STAYS_MAX => {
                return Err(Malformed("more stays than there can be"));
            }
            PlacementMessage::Stays(stays) => {
                for (uid, stay) in stays {
                    self.rename(peer, uid, |peer| {
                        if stay == 0 {
                            peer.stays.remove(&uid)
                        } else {
                            peer.stays.insert(uid, stay)
                        };
                    });
                }
            }
            PlacementMessage::Needs(needs) => self.peers[peer].needs = needs,
            PlacementMessage::Awaited { uid, readers } => self.on_awaited(peer, uid, readers),
            PlacementMessage::Reached { uid, chosen } => self.on_reached(peer, uid, Slot(chosen)),
            message @ (PlacementMessage::Settled { .. } | PlacementMessage::Wish(_)) => self.hear_as_directory(message),
        }
        Ok(())
    }

    /// Schedules all placed groups for reconciliation: at startup, and when peers are added.
    pub(super) fn look_at_placed(&mut self) {
        for at in self.groups.indexes() {
            if self.groups[at].kind == GroupKind::Directory {
                self.note_placements(at, true);
            }
        }
    }

    /// Schedules a catalog's most recently changed group, or `all` its placed groups, for reconciliation.
    pub(super) fn note_placements(&mut self, directory: GroupIdx, all: bool) {
        let Some(placements) = self.groups[directory].apply.directory.placements() else { return };
        self.placing.changed.insert(placements.last);
        if all {
            self.placing.changed.extend(placements.groups.keys());
        }
        if !std::mem::replace(&mut self.placing.in_use, true) {
            self.tell_all(&PlacementMessage::Stays(Vec::new()));
        }
    }
}

//! Replica moves: a placed group's leader changes one voter at a time until the voters match the catalog.
//!
//! Invariants:
//! - The group's own log records the assignment version that it follows, and a leader acts only on that version. So a
//!   leader with a stale catalog never promotes a replica that is about to be deleted.
//! - A move is reported as complete only when every target voter has persisted the log through the last configuration.

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Configuration, Slot, Voter};

use super::Placed;
use crate::codec::wire::placement::PlacementMessage;
use crate::shard::Shard;
use crate::shard::pins::PINS_MAX;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Command, Holder, Stage};

/// The retry interval for messages and proposals.
const AGAIN_NS: u64 = 50_000_000;
const HAND_OVER_NS: u64 = 500_000_000;
/// A new voter may lag by this many slots, which can be chosen while its response is in flight.
const LAG_MAX: u64 = 256;

impl Shard {
    pub(super) fn step_voters(&mut self) {
        let mut moving = std::mem::take(&mut self.placing.moving);
        moving.retain(|at| {
            let placed = self.groups[*at].placed.as_ref().filter(|of| of.assignment.stage != Stage::Settled);
            let Some(placed) = placed else { return false };
            if placed.due_ns <= self.now_ns && !self.stopping {
                self.step_move(*at);
            }
            true
        });
        self.placing.moving = moving;
    }

    fn placed(&mut self, at: GroupIdx) -> &mut Placed {
        self.groups[at].placed.as_mut().expect("only placed groups move")
    }

    fn step_move(&mut self, at: GroupIdx) {
        let version = self.placed(at).assignment.version;
        let ends = self.placed(at).assignment.wanted.is_empty();
        let group = &self.groups[at];
        let (configuration, followed) = (group.replica.configuration(), group.apply.directory.followed());
        if ends && configuration.is_end() {
            return self.report(at);
        }
        // The assignment versions that earlier leaders proposed must be applied first.
        if group.replica.epoch().is_none() || group.chosen || group.transfer.is_some() {
            return;
        }
        if ends {
            self.reconfigure(at, configuration.end());
        } else if followed < version {
            self.propose_command(at, &Command::Follow { version }, drop).ok();
            self.placed(at).due_ns = self.now_ns + AGAIN_NS;
        } else if followed == version || is_any(AnyBug::OldPlacementsAreFollowed) {
            self.approach(at);
        }
    }

    /// Takes one step towards the target voters.
    fn approach(&mut self, at: GroupIdx) {
        let assignment = self.placed(at).assignment.clone();
        let mut ready = vec![self.node];
        for (node, peer) in
            assignment.wanted.iter().filter_map(|of| Some((of.node, self.peer_on(at, of.node)?))).collect::<Vec<_>>()
        {
            if self.placed(at).caught_up.contains(&peer) && self.is_current(at, peer) {
                ready.push(node);
            } else {
                self.await_peer(at, peer);
            }
        }
        let replica = &self.groups[at].replica;
        let now = replica.configuration().clone();
        let coming: Vec<&Holder> = assignment.wanted.iter().filter(|of| now.voter_on(of.node).is_none()).collect();
        let mut going: Vec<&Voter> = now.voters.iter().filter(|of| !assignment.wants(of.node)).collect();
        if coming.is_empty() && going.is_empty() {
            let is_durable = replica.low() > replica.configured_at();
            if is_durable && assignment.wanted.iter().all(|of| ready.contains(&of.node))
                || is_any(AnyBug::MovesSettleEarly)
            {
                self.report(at);
            }
            return;
        }
        // Remove unreachable voters first, and the leader last.
        going.sort_by_key(|of| (of.node == self.node, self.is_up(of.node)));
        let mut steps = Vec::new();
        for peer in coming.iter().filter(|of| ready.contains(&of.node)).filter_map(|of| self.peer_on(at, of.node)) {
            let (node, replica) = (self.peers[peer].node, self.replica_of(at, peer));
            steps.extend(going.iter().filter_map(|old| now.exchange(old.node, node, replica)));
            steps.extend(now.add(node, replica));
        }
        // Never drop below both the old and the new replica count. But a witness may have to leave to make room for
        // another.
        let may_go =
            |old: &&&Voter| coming.is_empty() || old.is_witness() && now.voters.len() > assignment.wanted.len();
        steps.extend(going.iter().filter(may_go).filter_map(|old| now.remove(old.node)));
        let Some(next) = steps.into_iter().find(|next| self.works(at, next)) else { return };
        // A leadership transfer is faster than the election after a leader removes itself.
        if next.voter_on(self.node).is_none()
            && !std::mem::replace(&mut self.placed(at).handed_over, true)
            && assignment.wanted.iter().any(|heir| self.begin_transfer(at, heir.node, HAND_OVER_NS).is_ok())
        {
            return;
        }
        self.reconfigure(at, next);
    }

    pub(super) fn reconfigure(&mut self, at: GroupIdx, next: Configuration) {
        self.act(at, &[], |r, out| {
            r.reconfigure(next, out);
        });
    }

    fn report(&mut self, at: GroupIdx) {
        self.placed(at).due_ns = self.now_ns + 4 * AGAIN_NS;
        let (id, version) = (self.groups[at].names.id, self.placed(at).assignment.version);
        self.tell_directory(id, PlacementMessage::Settled { id, version });
    }

    /// Whether a peer's replica may be promoted: it is the incarnation in the catalog, and the catalog is not stale.
    pub(in crate::shard) fn is_current(&self, at: GroupIdx, peer: usize) -> bool {
        let (group, peer) = (&self.groups[at], &self.peers[peer]);
        let followed = if is_any(AnyBug::OldPlacementsAreFollowed) { 0 } else { group.apply.directory.followed() };
        group.placed.as_ref().map_or(followed == 0, |placed| {
            let Placed { assignment, .. } = &**placed;
            followed <= assignment.version && assignment.stay_of(peer.node) == Some(peer.stay_in(group.names.uid))
        })
    }

    fn await_peer(&mut self, at: GroupIdx, peer: usize) {
        let group = &self.groups[at];
        let (uid, chosen) = (group.names.uid, group.replica.log().chosen());
        self.placed(at).goal.get_or_insert(chosen);
        self.placed(at).due_ns = self.now_ns + AGAIN_NS;
        let readers = self.readers(at).map(|(name, index)| (name.to_owned(), index)).collect();
        self.tell(peer, &PlacementMessage::Awaited { uid, readers });
    }

    pub(super) fn on_awaited(&mut self, peer: usize, uid: u128, mut readers: Vec<(String, u64)>) {
        let Some(at) = self.groups.find_uid(uid) else { return };
        let group = &self.groups[at];
        let (id, chosen) = (group.names.id, group.replica.log().chosen());
        readers.truncate(if self.is_witness() { 0 } else { PINS_MAX });
        let pins = &group.checkpoints.pins;
        let keeps_all = readers.iter().all(|(name, _)| pins.get(name).is_some_and(|pin| pin.is_noted));
        readers.retain(|(name, index)| pins.get(name).is_none_or(|pin| !pin.is_noted || pin.index < *index));
        // Unless it is known to be catching up, the replica may be polling a peer that has nothing new.
        if group.asking.known <= chosen && group.checkpoints.fetch.is_none() && group.lacking.since_ns == 0 {
            let leader = self.address(at, peer);
            self.act(at, &[], |r, out| r.learn_now(leader, out));
        }
        self.groups[at].placed.iter_mut().for_each(|placed| placed.awaited_by = Some(peer));
        if keeps_all {
            self.tell(peer, &PlacementMessage::Reached { uid, chosen: chosen.0 });
        }
        self.placing.readers.extend(readers.into_iter().map(|(name, index)| (id, name, Some(index))));
    }

    pub(super) fn on_reached(&mut self, peer: usize, uid: u128, reached: Slot) {
        let Some(at) = self.groups.find_uid(uid).filter(|at| self.is_current(*at, peer)) else { return };
        let group = &mut self.groups[at];
        let keeps_up = reached.0.saturating_add(LAG_MAX) >= group.replica.log().chosen().0;
        if let Some(placed) = &mut group.placed
            && placed.goal.is_some_and(|goal| goal <= reached && keeps_up)
            && !placed.caught_up.contains(&peer)
        {
            placed.caught_up.push(peer);
            placed.due_ns = 0;
        }
    }
}

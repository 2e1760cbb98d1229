//! How learners (non-voting replicas) discover newly chosen slots.
//!
//! A learner follows no leader, so it polls its peers round-robin; a peer with nothing new does not respond. Polling
//! for ten thousand quiescent groups would dominate an idle cluster's load. So a learner polls rarely after a full
//! round without a response, and the leader notifies it twice a second while the group is active and when it quiesces.
//!
//! Invariant: notifications are only an optimization. A learner that misses one catches up at its next poll.

use synod_core::replica::VOTERS_MAX;
use synod_core::{MemberId, Message, Slot};

use super::CatchUp;
use crate::codec::wire::STATELESS_REQUEST_BYTES;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;

/// A redirected learner asks another replica after this long without progress.
const STALLED_NS: u64 = 1_000_000_000;

/// Whether a learner's redirected catch-up requests have any effect.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Redirects {
    /// The first slot of the last request.
    from: Slot,
    /// When to ask another replica for that slot.
    due_ns: u64,
    /// Selects that replica, round-robin.
    turn: usize,
}

/// The connected peers that may have a group's entries and checkpoints.
pub(super) fn sources(group: &Group, peers: &Peers) -> Vec<PeerIdx> {
    let mut sources = peers.replica_peers(group);
    sources.retain(|peer| peers[*peer].connection.is_some() && !peers.replica_of(group, *peer).is_witness());
    sources
}

/// A replica's request for chosen values. A learner says if it is not ready for a vote, whatever its log has.
pub(super) fn learn_request(group: &Group, from: Slot, bytes: usize) -> Message<Payload> {
    // Only the slots' effects show whether the group has begun from a checkpoint.
    let cannot_tell = group.delivery.machine_next == 1 && group.apply.slot < group.replica.log().chosen();
    let may_lack_state = group.awaits_restore() || cannot_tell && group.role.has_checkpoints();
    let is_stateless = may_lack_state && !group.replica.votes() && !group.is_loading();
    Message::LearnRequest { from, bytes: if is_stateless { STATELESS_REQUEST_BYTES } else { bytes as u32 } }
}

/// Whether a learner with this request has yet to restore a checkpoint. With a vote, it could not lead until then, and a
/// failed restore would cost the group that vote.
pub(crate) fn learner_lacks_state(group: &Group, from: Slot, bytes: u32) -> bool {
    // Before its first response, a learner does not know that the group has begun from a checkpoint.
    let has_yet_to_notice = from <= group.retention.reclaimed_to.max(Slot(1));
    let needs_checkpoint = group.role.has_checkpoints() && group.first_index() > 1;
    needs_checkpoint && (bytes == STATELESS_REQUEST_BYTES || has_yet_to_notice)
}

/// Sends the leader's progress to all learners.
pub(crate) fn notify_learners(group: &Group, peers: &mut Peers) {
    if !group.replica.leads() {
        return;
    }
    for peer in peers.indexes() {
        let to = peers.member_id_of(group, peer);
        if to.learner_peer().is_some() && peers[peer].connection.is_some() && peers.peer_has_replica(group, peer) {
            let message = group.replica.behind_message();
            peers.send_message(group, to, &message);
        }
    }
}

impl CatchUp {
    /// Notes that a message was dropped for lack of disk space, if that interrupts a learner's catch-up.
    pub(crate) fn on_dropped_for_room(&mut self, group: &Group, sender: MemberId, message: &Message<Payload>) {
        if matches!(message, Message::Learned { .. }) && !group.replica.votes() {
            self.awaiting_room.insert(group.idx, sender);
        }
    }

    /// Sends a learner's request to another replica too, if `source` has not helped: its checkpoints may fail or hang.
    pub(super) fn ask_elsewhere_if_stalled(
        &mut self,
        group: &Group,
        source: MemberId,
        cx: &Context,
        peers: &mut Peers,
    ) {
        let from = group.replica.log().chosen().next();
        let has_source = self.checkpoint_source(group, cx, peers).is_some();
        let redirects = &mut self.learning[group.idx].redirects;
        let is_too_early = redirects.from == from && cx.now_ns < redirects.due_ns;
        if group.replica.votes() || is_too_early || has_source {
            return;
        }
        redirects.due_ns = cx.now_ns + cx.timeouts.scaled(STALLED_NS);
        let is_stalled = redirects.from == from;
        redirects.from = from;
        if is_stalled {
            redirects.turn += 1;
            let others = sources(group, peers).into_iter().map(|peer| peers.member_id_of(group, peer));
            let others = Vec::from_iter(others.filter(|other| *other != source));
            if let Some(turn) = self.learning[group.idx].redirects.turn.checked_rem(others.len()) {
                peers.send_message(group, others[turn], &learn_request(group, from, 0));
            }
        }
    }

    /// Whether a learner should poll rarely: it knows the leader, no peer had newer slots, and nobody waits for it.
    pub(crate) fn polls_rarely(&self, group: &Group, cx: &Context, peers: &Peers) -> bool {
        let configuration = group.replica.configuration();
        // A learner on a voter's node has lost its WAL, and regains the vote once it has caught up.
        let is_awaited = configuration.voter_on(cx.node).is_some();
        let is_configured = !configuration.voters.is_empty() && !configuration.is_end();
        !group.replica.votes()
            && is_configured
            && group.replica.leader().is_some()
            && !is_awaited
            && usize::from(self.learning[group.idx].timeouts) >= peers.nodes().len().min(VOTERS_MAX)
    }
}

//! How learners (non-voting replicas) discover newly chosen slots.
//!
//! A learner follows no leader, so it polls its peers round-robin; a peer with nothing new does not respond. Polling
//! for ten thousand quiescent groups would dominate an idle cluster's load. So a learner polls rarely after a full
//! round without a response, and the leader notifies it twice a second while the group is active and when it quiesces.
//!
//! Invariant: notifications are only an optimization. A learner that misses one catches up at its next poll.

use synod_core::replica::VOTERS_MAX;

use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;

/// Whether a learner should poll rarely: no peer had newer slots, and nobody is waiting for it.
pub(crate) fn polls_rarely(group: &Group, cx: &Context, peers: &Peers) -> bool {
    let configuration = group.replica.configuration();
    // A learner on a voter's node has lost its WAL, and regains the vote once it has caught up.
    let is_awaited = configuration.voter_on(cx.node).is_some();
    let is_configured = !configuration.voters.is_empty() && !configuration.is_end();
    !group.replica.votes()
        && is_configured
        && !is_awaited
        && usize::from(group.catch_up.timeouts) >= peers.nodes().len().min(VOTERS_MAX)
}

/// Sends the leader's progress to all learners.
pub(crate) fn notify_learners(group: &Group, peers: &mut Peers) {
    if !group.replica.leads() {
        return;
    }
    for peer in 0..peers.len() {
        let to = peers.member_id_of(group, peer);
        if to.learner_peer().is_some() && peers[peer].connection.is_some() && peers.peer_has_replica(group, peer) {
            let message = group.replica.behind_message();
            peers.send_message(group, to, &message);
        }
    }
}

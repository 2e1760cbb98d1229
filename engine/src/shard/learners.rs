//! How learners (non-voting replicas) discover newly chosen slots.
//!
//! A learner follows no leader, so it polls its peers round-robin; a peer with nothing new does not respond. Polling
//! for ten thousand quiescent groups would dominate an idle cluster's load. So a learner polls rarely after a full
//! round without a response, and the leader notifies it twice a second while the group is active and when it quiesces.
//!
//! Invariant: notifications are only an optimization. A learner that misses one catches up at its next poll.

use synod_core::MemberId;
use synod_core::replica::VOTERS_MAX;

use super::Shard;
use super::group::GroupKind;
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Whether a learner should poll rarely: no peer had more, and nobody is waiting for it.
    pub(super) fn asks_rarely(&self, at: GroupIdx) -> bool {
        let group = &self.groups[at];
        let configuration = group.replica.configuration();
        // A learner on a voter's node has lost its WAL, and regains the vote once it has caught up.
        let is_awaited = configuration.voter_on(self.node).is_some();
        let is_settled = !configuration.voters.is_empty() && !configuration.is_end();
        !group.replica.votes()
            && is_settled
            && !is_awaited
            && usize::from(group.asking.in_vain) >= self.nodes.len().min(VOTERS_MAX)
    }

    /// Sends the leader's progress to all learners.
    pub(super) fn tell_learners(&mut self, at: GroupIdx) {
        if !self.groups[at].replica.leads() {
            return;
        }
        for peer in 0..self.peers.len() {
            let to = self.address(at, peer);
            if to.learner_peer().is_some() && self.peers[peer].connection.is_some() && self.shares(at, peer) {
                let message = self.groups[at].replica.behind_message();
                self.send_message(at, to, &message);
            }
        }
    }

    /// Handles a peer's progress report. A learner that polls rarely polls that peer now, which also reports its own
    /// progress. A learner that polls often does not: a response may be in flight, and each response triggers another
    /// request.
    pub(super) fn ask_who_tells(&mut self, at: GroupIdx, from: MemberId) {
        // Replica moves wait for a catalog's learners, and catalog entries are so small that duplicates cost nothing.
        let group = &self.groups[at];
        if self.asks_rarely(at)
            || group.kind == GroupKind::Directory && group.asking.known <= group.replica.log().chosen()
        {
            self.groups[at].asking.in_vain = 0;
            self.act(at, &[], |r, out| r.learn_now(from, out));
        }
    }
}

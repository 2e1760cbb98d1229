//! How replicas without a vote learn that more is chosen.
//!
//! They follow no leader, so they ask their peers in turn. If nothing is chosen there is no answer, and the questions of ten
//! thousand silent groups would cost more than everything else that an idle cluster does. So the leader tells them when its
//! group falls silent, and twice a second until then; and a replica that has asked all peers in vain asks rarely from then on.
//!
//! Invariant: nothing relies on what a leader tells. A replica that misses it asks anyway, only later.

use synod_core::MemberId;
use synod_core::replica::VOTERS_MAX;

use super::Shard;
use super::group::GroupKind;

impl Shard {
    /// Whether no peer had more for a replica, and nobody is waiting for it.
    pub(super) fn asks_rarely(&self, at: u32) -> bool {
        let group = &self.groups[at as usize];
        let configuration = group.replica.configuration();
        // If this node is named, it has lost its log: its replica gets the vote back once it has caught up.
        let is_awaited = configuration.voter_on(self.node).is_some();
        let is_settled = !configuration.voters.is_empty() && !configuration.is_end();
        !group.replica.votes()
            && is_settled
            && !is_awaited
            && usize::from(group.asking.in_vain) >= self.nodes.len().min(VOTERS_MAX)
    }

    /// The leader tells all replicas without a vote how far it has got.
    pub(super) fn tell_learners(&mut self, at: u32) {
        if !self.groups[at as usize].replica.leads() {
            return;
        }
        for peer in 0..self.peers.len() {
            let to = self.address(at, peer);
            if to.learner_peer().is_some() && self.peers[peer].connection.is_some() && self.shares(at, peer) {
                let message = self.groups[at as usize].replica.behind_message();
                self.send_message(at, to, &message);
            }
        }
    }

    /// A peer has said how far it has got. A replica that asks rarely asks that peer now, which also tells a leader how far
    /// this replica has got. One that asks often does not: an answer may be on its way, and each answer is followed by another
    /// request.
    pub(super) fn ask_who_tells(&mut self, at: u32, from: MemberId) {
        // Moves wait for a directory's learners, and its values are so small that a second answer costs nothing.
        let group = &self.groups[at as usize];
        if self.asks_rarely(at)
            || group.kind == GroupKind::Directory && group.asking.known <= group.replica.log().chosen()
        {
            self.groups[at as usize].asking.in_vain = 0;
            self.act(at, &[], |r, out| r.learn_now(from, out));
        }
    }
}

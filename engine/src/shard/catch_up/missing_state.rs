//! Explains a replica that [lacks its state](Group::lacks_state) to callers and operators. Such a replica does not
//! campaign, so a group in which no voter has the state stays without a leader.

use crate::api::outcome::{Overload, Rejection};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;

impl Group {
    /// Whether this replica lacks its state, and knows no leader although enough voters are reachable.
    pub(crate) fn is_stranded(&self, cx: &Context, peers: &Peers) -> bool {
        self.lacks_state()
            && self.replica.votes()
            && self.leader_node().is_none()
            && peers.has_quorums(self, self.replica.configuration(), cx)
    }

    /// Why this replica, which does not lead, rejects a proposal.
    pub(crate) fn follower_rejection(&self, cx: &Context, peers: &Peers) -> Rejection {
        if self.is_stranded(cx, peers) {
            Overload::Machine.rejection()
        } else {
            Rejection::NotLeader { leader: self.leader_node() }
        }
    }
}

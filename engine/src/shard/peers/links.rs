//! Missing links: nodes that are up, but cannot reach each other.
//!
//! Heartbeats name the nodes that their sender cannot reach. Safety never depends on these reports.

use super::Peers;
use crate::codec::wire::condition::NodeFilter;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::state::peer_idx::PeerIdx;

impl Peers {
    /// The nodes that this shard needs and cannot reach.
    pub(crate) fn unreachable(&self, cx: &Context) -> NodeFilter {
        self.iter().filter(|peer| peer.need.by_this_shard && !peer.responds(cx)).map(|peer| peer.node).collect()
    }

    /// Whether a peer reaches fewer of a group's voters than this shard does.
    pub(crate) fn reaches_fewer_voters(&self, group: &Group, peer: PeerIdx, cx: &Context) -> bool {
        let peer = &self[peer];
        let missed = |unreachable: NodeFilter| {
            let voters = group.replica.configuration().voters.iter().map(|voter| voter.node);
            voters.filter(|node| ![cx.node, peer.node].contains(node) && unreachable.may_contain(*node)).count()
        };
        let missed_by_peer = missed(peer.fitness.unreachable());
        missed_by_peer > 0 && missed_by_peer > missed(self.unreachable(cx))
    }

    /// Sends a follower's commit index to a candidate that cannot reach the leader. The candidate then knows its lag,
    /// and catches up from this node.
    pub(crate) fn relay_commit_index(&mut self, group: &Group, candidate: PeerIdx, cx: &Context) {
        let is_cut_off = |leader| leader != cx.node && self[candidate].fitness.unreachable().may_contain(leader);
        if group.leader_node().is_some_and(is_cut_off) && !group.replica.is_witness() {
            self.send_message(group, self.member_id_of(group, candidate), &group.replica.behind_message());
        }
    }
}

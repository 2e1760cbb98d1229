//! Sends commit notifications (*hints*) at once to followers with waiting readers.
//!
//! Normally a follower learns the commit index from the next Accept, or after two idle maintenance ticks. A follower
//! with a waiting reader subscribes to its leader's hints for a limited time. Forwarding an entry or a read also
//! subscribes.
//!
//! Invariant: hints only reduce latency. A follower that misses one learns the commit index later.

use std::collections::BTreeMap;

use super::Reads;
use crate::codec::wire;
use crate::codec::wire::forwarding::ForwardMessage;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::writes::forwarding::send_forwarding;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// The duration of a subscription to commit notifications. A follower renews it after half this time.
const SUBSCRIPTION_NS: u64 = 1_000_000_000;

/// Expiry times of subscriptions to commit notifications, by group and peer.
type Expiries = BTreeMap<(GroupIdx, PeerIdx), u64>;

#[derive(Default)]
pub(crate) struct HintSubscriptions {
    /// The followers subscribed to commit notifications from this shard's leaders.
    followers: Expiries,
    /// This shard's subscriptions to leaders' commit notifications, until their renewal is due.
    leaders: Expiries,
    /// When expired subscriptions are next removed.
    sweep_ns: u64,
}

impl HintSubscriptions {
    pub(crate) fn expire(&mut self, now_ns: u64) {
        if now_ns >= self.sweep_ns {
            self.sweep_ns = now_ns + SUBSCRIPTION_NS;
            self.followers.retain(|_, until_ns| *until_ns > now_ns);
            self.leaders.retain(|_, until_ns| *until_ns > now_ns);
        }
    }
}

impl Reads {
    /// Subscribes to the leader's commit notifications if a local reader waits for a value that may already be chosen.
    #[inline(always)]
    pub(crate) fn subscribe_to_hints(&mut self, idx: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        if self.tailing.waiters + self.read_index.waiting == 0 {
            return;
        }
        let group = &groups[idx];
        let log = group.replica.log();
        let is_awaited = log.last() > log.chosen() && group.replica.votes() && self.wait_in(idx);
        if !is_awaited || group.replica.leads() {
            return;
        }
        let Some(ballot) = group.replica.leader() else { return };
        let Some(leader) = peers.peer_of(group, ballot.member()) else { return };
        if self.hints.leaders.get(&(idx, leader)).is_none_or(|until_ns| *until_ns <= cx.now_ns) {
            self.hints.leaders.insert((idx, leader), cx.now_ns + SUBSCRIPTION_NS / 2);
            send_forwarding(leader, group.ids.id, &ForwardMessage::Interest, peers);
        }
    }

    /// Subscribes a peer to a group's commit notifications.
    pub(crate) fn add_hint_subscriber(&mut self, idx: GroupIdx, peer: PeerIdx, cx: &Context) {
        self.hints.followers.insert((idx, peer), cx.now_ns + SUBSCRIPTION_NS);
    }

    /// Sends commit notifications to a group's subscribers after its commit index has advanced.
    pub(crate) fn hint_subscribers(&self, idx: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        if self.hints.followers.is_empty() {
            return;
        }
        for (&(_, peer), &until_ns) in self.hints.followers.range((idx, PeerIdx::MIN)..=(idx, PeerIdx::MAX)) {
            if until_ns > cx.now_ns {
                send_hint_now(&groups[idx], peer, peers);
            }
        }
    }
}

/// Sends a voter the commit index, if this replica leads.
pub(crate) fn send_hint_now(group: &Group, peer: PeerIdx, peers: &mut Peers) {
    let votes = peers.member_id_of(group, peer).learner_peer().is_none();
    if let Some(hint) = group.replica.hint_in_flight()
        && votes
        && !group.frozen
    {
        mark(Mark::HintAwaited);
        let uid = group.ids.uid;
        peers[peer].push_control(|out| wire::append_hint(out, uid, hint));
    }
}

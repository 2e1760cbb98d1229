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

/// The duration of a subscription. A follower renews it after half this time.
const INTEREST_NS: u64 = 1_000_000_000;

/// Expiry times, by group and peer.
type Periods = BTreeMap<(GroupIdx, usize), u64>;

#[derive(Default)]
pub(crate) struct Interest {
    /// The followers subscribed to this shard's leaders.
    followers: Periods,
    /// This shard's subscriptions to leaders, until their renewal is due.
    leaders: Periods,
    sweep_ns: u64,
}

impl Interest {
    pub(crate) fn expire(&mut self, now_ns: u64) {
        if now_ns >= self.sweep_ns {
            self.sweep_ns = now_ns + INTEREST_NS;
            [&mut self.followers, &mut self.leaders]
                .into_iter()
                .for_each(|periods| periods.retain(|_, until| *until > now_ns));
        }
    }
}

impl Reads {
    /// Subscribes to the leader's hints if a local reader waits for a value that may already be chosen.
    pub(crate) fn show_interest(&mut self, at: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        if self.tailing.waiters + self.points.waiting() == 0 {
            return;
        }
        let group = &groups[at];
        let log = group.replica.log();
        let is_awaited =
            log.last() > log.chosen() && !(group.reads.waiters.is_empty() && group.reads.points.is_empty());
        let Some(leader) = group.election.follows().filter(|_| is_awaited) else { return };
        if self.interest.leaders.get(&(at, leader)).is_none_or(|until_ns| *until_ns <= cx.now_ns) {
            self.interest.leaders.insert((at, leader), cx.now_ns + INTEREST_NS / 2);
            send_forwarding(leader, group.names.id, &ForwardMessage::Interest, cx, peers);
        }
    }

    /// Subscribes a peer to a group's hints.
    pub(crate) fn note_interest(&mut self, at: GroupIdx, peer: usize, cx: &Context) {
        self.interest.followers.insert((at, peer), cx.now_ns + INTEREST_NS);
    }

    /// Sends hints to a group's subscribers after its commit index has advanced.
    pub(crate) fn hint_interested(&self, at: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        let mut from = 0;
        while let Some((&(_, peer), &until_ns)) = self.interest.followers.range((at, from)..=(at, usize::MAX)).next() {
            if until_ns > cx.now_ns {
                hint_now(&groups[at], peer, cx, peers);
            }
            from = peer + 1;
        }
    }
}

/// Sends a voter the commit index, if this replica leads.
pub(crate) fn hint_now(group: &Group, peer: usize, cx: &Context, peers: &mut Peers) {
    let votes = peers.address(group, peer).learner_peer().is_none();
    if let Some(hint) = group.replica.hint_in_flight().filter(|_| votes && !group.still) {
        mark(Mark::HintAwaited);
        let (uid, now_us) = (group.names.uid, cx.now_us());
        peers[peer].push_control(|out| wire::append_hint(out, uid, hint), now_us);
    }
}

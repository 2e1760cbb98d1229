//! Sends commit notifications (*hints*) at once to followers with waiting readers.
//!
//! Normally a follower learns the commit index from the next Accept, or after two idle maintenance ticks. A follower
//! with a waiting reader subscribes to its leader's hints for a limited time. Forwarding an entry or a read also
//! subscribes.
//!
//! Invariant: hints only reduce latency. A follower that misses one learns the commit index later.

use std::collections::BTreeMap;

use super::Shard;
use crate::codec::wire;
use crate::codec::wire::forwarding::ForwardMessage;
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;

/// The duration of a subscription. A follower renews it after half this time.
const INTEREST_NS: u64 = 1_000_000_000;

/// Expiry times, by group and peer.
type Periods = BTreeMap<(GroupIdx, usize), u64>;

#[derive(Default)]
pub(super) struct Interest {
    /// The followers subscribed to this shard's leaders.
    followers: Periods,
    /// This shard's subscriptions to leaders, until their renewal is due.
    leaders: Periods,
    sweep_ns: u64,
}

impl Interest {
    pub(super) fn expire(&mut self, now_ns: u64) {
        if now_ns >= self.sweep_ns {
            self.sweep_ns = now_ns + INTEREST_NS;
            [&mut self.followers, &mut self.leaders]
                .into_iter()
                .for_each(|periods| periods.retain(|_, until| *until > now_ns));
        }
    }
}

impl Shard {
    /// Subscribes to the leader's hints if a local reader waits for a value that may already be chosen.
    pub(super) fn show_interest(&mut self, at: GroupIdx) {
        if self.reads.waiters + self.points.waiting() == 0 {
            return;
        }
        let group = &self.groups[at];
        let log = group.replica.log();
        let is_awaited = log.last() > log.chosen() && !(group.waiters.is_empty() && group.points.is_empty());
        let Some(leader) = group.follows.filter(|_| is_awaited) else { return };
        if self.interest.leaders.get(&(at, leader)).is_none_or(|until_ns| *until_ns <= self.now_ns) {
            self.interest.leaders.insert((at, leader), self.now_ns + INTEREST_NS / 2);
            self.send_forwarding(leader, group.names.id, &ForwardMessage::Interest);
        }
    }

    /// Subscribes a peer to a group's hints.
    pub(super) fn note_interest(&mut self, at: GroupIdx, peer: usize) {
        self.interest.followers.insert((at, peer), self.now_ns + INTEREST_NS);
    }

    /// Sends hints to a group's subscribers after its commit index has advanced.
    pub(super) fn hint_interested(&mut self, at: GroupIdx) {
        let mut from = 0;
        while let Some((&(_, peer), &until_ns)) = self.interest.followers.range((at, from)..=(at, usize::MAX)).next() {
            if until_ns > self.now_ns {
                self.hint_now(at, peer);
            }
            from = peer + 1;
        }
    }

    /// Sends a voter the commit index, if this replica leads.
    pub(super) fn hint_now(&mut self, at: GroupIdx, peer: usize) {
        let group = &self.groups[at];
        let votes = self.address(at, peer).learner_peer().is_none();
        if let Some(hint) = group.replica.hint_in_flight().filter(|_| votes && !group.still) {
            mark(Mark::HintAwaited);
            let (uid, now_us) = (group.names.uid, self.now_us());
            self.peers[peer].push_control(|out| wire::append_hint(out, uid, hint), now_us);
        }
    }
}

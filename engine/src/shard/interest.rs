//! Followers at which somebody waits hear of each commit at once.
//!
//! Otherwise a follower hears with the next Accept, or when the group has been quiet for two beats. One with a waiting reader
//! tells its leader, whose hints then go out for a while. A forwarded entry or read says the same.
//!
//! Invariant: nothing relies on a hint. A follower that misses one hears later.

use std::collections::BTreeMap;

use super::Shard;
use crate::codec::wire;
use crate::codec::wire::forwarding::ForwardMessage;
use crate::marks::{Mark, mark};

/// How long a leader sends hints after it was asked. A follower asks again after half of that.
const INTEREST_NS: u64 = 1_000_000_000;

/// Until when, by group and peer.
type Periods = BTreeMap<(u32, usize), u64>;

#[derive(Default)]
pub(super) struct Interest {
    /// The followers that get hints from here.
    followers: Periods,
    /// The leaders that need not be asked again.
    leaders: Periods,
    sweep_ns: u64,
}

impl Interest {
    pub(super) fn expire(&mut self, now_ns: u64) {
        if now_ns >= self.sweep_ns {
            self.sweep_ns = now_ns + INTEREST_NS;
            [&mut self.followers, &mut self.leaders].into_iter().for_each(|of| of.retain(|_, until| *until > now_ns));
        }
    }
}

impl Shard {
    /// Asks a group's leader for hints, if a reader waits here for a value that may be chosen by now.
    pub(super) fn show_interest(&mut self, at: u32) {
        if self.reads.waiters + self.points.waiting() == 0 {
            return;
        }
        let group = &self.groups[at as usize];
        let log = group.replica.log();
        let is_awaited = log.last() > log.chosen() && !(group.waiters.is_empty() && group.points.is_empty());
        let Some(leader) = group.follows.filter(|_| is_awaited) else { return };
        if self.interest.leaders.get(&(at, leader)).is_none_or(|until_ns| *until_ns <= self.now_ns) {
            self.interest.leaders.insert((at, leader), self.now_ns + INTEREST_NS / 2);
            self.send_forwarding(leader, group.names.id, &ForwardMessage::Interest);
        }
    }

    /// Somebody waits at this peer for the group's next commits.
    pub(super) fn note_interest(&mut self, at: u32, peer: usize) {
        self.interest.followers.insert((at, peer), self.now_ns + INTEREST_NS);
    }

    /// More of a group is chosen.
    pub(super) fn hint_interested(&mut self, at: u32) {
        let mut from = 0;
        while let Some((&(_, peer), &until_ns)) = self.interest.followers.range((at, from)..(at + 1, 0)).next() {
            if until_ns > self.now_ns {
                self.hint_now(at, peer);
            }
            from = peer + 1;
        }
    }

    /// Tells a voter what is chosen, if this replica leads.
    pub(super) fn hint_now(&mut self, at: u32, peer: usize) {
        let group = &self.groups[at as usize];
        let votes = self.address(at, peer).learner_peer().is_none();
        if let Some(hint) = group.replica.hint_in_flight().filter(|_| votes && !group.still) {
            mark(Mark::HintAwaited);
            let (uid, now_us) = (group.names.uid, self.now_us());
            self.peers[peer].push_control(|out| wire::append_hint(out, uid, hint), now_us);
        }
    }
}

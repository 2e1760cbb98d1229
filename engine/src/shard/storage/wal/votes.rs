//! The WAL's queue of votes: the only code that may [release](HeldVote::release) one. `clippy.toml` enforces that.
//!
//! Invariant: a vote waits for the frame with its group's last record. Frames become durable in order, so all of the
//! group's earlier records are durable then too.

use rustc_hash::FxHashSet;
use synod_core::{HeldVote, RecordSeq, Vote, VoteKind};

use super::Wal;
use super::frames::{FrameWaiters, SPARE_WAITERS_MAX};
use crate::codec::wire::{self, Ack};
use crate::marks::{Mark, mark};
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;

/// Superseded votes are dropped only once the votes outnumber the frame's groups by this many.
const VOTES_MIN: usize = 256;

#[derive(Debug)]
struct WaitingVote {
    to: PeerIdx,
    group: GroupIdx,
    vote: HeldVote<Payload>,
}

/// The votes that wait for one WAL frame.
#[derive(Debug, Default)]
pub(super) struct VoteQueue {
    waiting: Vec<WaitingVote>,
}

impl VoteQueue {
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn remove_group(&mut self, idx: GroupIdx) {
        self.waiting.retain(|waiting| waiting.group != idx);
    }

    /// Queues a vote for a frame with records of this many `groups`. While the disk is stalled, candidates and leaders
    /// keep retrying, so superseded votes are dropped before the list reallocates.
    #[inline(always)]
    fn push(&mut self, vote: WaitingVote, groups: usize) {
        if self.waiting.len() == self.waiting.capacity() && self.waiting.len() >= VOTES_MIN + groups {
            self.drop_superseded();
        }
        self.waiting.push(vote);
    }

    /// Keeps, per group and peer, the last promise with its reports, the last acknowledgement and the last Prepare.
    #[cold]
    fn drop_superseded(&mut self) {
        let before = self.waiting.len();
        let mut seen = FxHashSet::default();
        let mut kept: Vec<_> = std::mem::take(&mut self.waiting).into_iter().rev().collect();
        kept.retain(|waiting| match waiting.vote.kind() {
            // Reports follow their promise, so in reverse order the newest reports precede any promise.
            VoteKind::Report => !seen.contains(&(waiting.to, waiting.group, VoteKind::Promise)),
            kind => seen.insert((waiting.to, waiting.group, kind)),
        });
        kept.reverse();
        if kept.len() < before {
            mark(Mark::VotesReplaced);
        }
        // Double the capacity to amortize this scan.
        kept.reserve(kept.len());
        self.waiting = kept;
    }
}

impl Wal {
    /// Sends a vote once its record is durable.
    #[inline(always)]
    pub(crate) fn send_vote_when_durable(
        &mut self,
        group: &Group,
        to: PeerIdx,
        vote: HeldVote<Payload>,
        peers: &mut Peers,
    ) {
        let mut durable = group.records.durable;
        if vote.record() > durable {
            if let Some(waiters) = self.frames.waiters(group.records.last_frame) {
                waiters.votes.push(WaitingVote { to, group: group.idx, vote }, waiters.last_records.len());
                return;
            }
            // The group's last frame has just become durable, and the shard is still telling its groups.
            durable = group.records.appended;
        }
        self.send_vote(group, to, release(vote, durable), 0, peers);
    }

    /// Sends the votes that waited for a durable frame, whose sync took `wal_us`. Its groups already know of the frame.
    pub(crate) fn release_votes(&mut self, mut waiters: FrameWaiters, wal_us: u32, groups: &Groups, peers: &mut Peers) {
        for WaitingVote { to, group, vote } in waiters.votes.waiting.drain(..) {
            let group = &groups[group];
            self.send_vote(group, to, release(vote, group.records.durable), wal_us, peers);
        }
        waiters.last_records.clear();
        if self.frames.spare.waiters.len() < SPARE_WAITERS_MAX {
            self.frames.spare.waiters.push(waiters);
        }
    }

    #[inline(always)]
    fn send_vote(&self, group: &Group, to: PeerIdx, vote: Vote<Payload>, wal_us: u32, peers: &mut Peers) {
        let uid = group.ids.uid;
        let log_end = self.essential_end();
        let peer = &mut peers[to];
        match vote {
            Vote::Accepted { ballot, up_to, stable } => {
                peer.push_ack(&Ack { uid, ballot, up_to, stable, wal_us }, log_end);
            }
            vote => peer.push_control(|out| wire::append_vote(out, uid, &vote, log_end)),
        }
    }
}

#[inline(always)]
#[expect(clippy::disallowed_methods, reason = "this is the WAL's queue")]
fn release(vote: HeldVote<Payload>, durable: RecordSeq) -> Vote<Payload> {
    vote.release(durable)
}

#[cfg(test)]
mod tests {
    use synod_core::{Ballot, Body, MemberId, Slot, Value};

    use super::*;

    #[test]
    fn votes_waiting_on_a_stalled_disk_are_bounded() {
        let ballot = |round| Ballot::new(round, MemberId(2));
        let report = |round| Vote::Report {
            ballot: ballot(round),
            attempt: 1,
            slot: Slot(1),
            accepted: ballot(1),
            value: Value { origin: ballot(1), body: Body::Noop },
        };
        let accepted = |slot| Vote::Accepted { ballot: ballot(1), up_to: Slot(slot), stable: Slot(0) };
        let promise = |round| Vote::Promise { ballot: ballot(round), attempt: 1, chosen: Slot(0), reports: 1 };
        let votes =
            |round| [accepted(round), promise(round), report(round)].map(|vote| HeldVote::new(RecordSeq(1), vote));
        let mut queue = VoteQueue::default();
        for vote in (2..5000).flat_map(votes) {
            queue.push(WaitingVote { to: PeerIdx::new(0), group: GroupIdx::new(7), vote }, 0);
        }
        assert!(queue.len() <= 2 * VOTES_MIN, "{} votes wait", queue.len());
        queue.drop_superseded();
        let left: Vec<String> = queue.waiting.iter().map(|waiting| format!("{:?}", waiting.vote)).collect();
        assert_eq!(left, votes(4999).map(|vote| format!("{vote:?}")));
    }
}

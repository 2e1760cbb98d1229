//! Per-group timers, and the limit on concurrent elections.
//!
//! A shard's groups often lose their leaders all at once: at startup, or when a node fails. Concurrent elections share
//! messages and WAL syncs. But thousands at once would time out, restart, and flood the connections with stale
//! messages. So at most [`ELECTIONS_MAX`] run at a time, and the rest are queued. On a host that is too slow even for
//! that, [timeouts grow](Shard::grace_ns) with the response time.
//!
//! Invariants:
//! - An election counts towards the limit until its group has a leader that accepts proposals, or its timer fires. A
//!   stuck election therefore yields to queued groups after one timeout.
//! - A group has at most one entry in the timer set, no later than its deadline.

use std::collections::{BTreeSet, VecDeque};

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Ballot, Timer, Vote};

use super::Shard;
use super::group::Group;
use super::links::Peer;
use super::pulse::HEARTBEAT_NS;
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// Enough concurrent elections to share WAL frames and syncs, but few enough to finish within their timeouts.
const ELECTIONS_MAX: usize = 1024;
/// With this many concurrent elections, the elections themselves may be slowing responses down.
const CROWD: usize = 64;
const GRACE_NS_MAX: u64 = 2_000_000_000;
/// The election timeout: the duration of one attempt, and the wait for a new leader after losing one.
pub(super) const ELECTION_NS: std::ops::Range<u64> = 50_000_000..250_000_000;
/// The timeout of a node that defers to others, as in a new group whose preferred leader is another node.
const ELECTION_FIRST_NS: std::ops::Range<u64> = 700_000_000..1_200_000_000;
/// The timeout of a group's preferred leader.
const ELECTION_PREFERRED_NS: std::ops::Range<u64> = 5_000_000..25_000_000;
/// The limit on a preferred leader's early attempts, in case it cannot win.
const PREFERRED_TRIES: u32 = 40;
const PROGRESS_NS: u64 = 400_000_000;
const LEARN_NS: u64 = 500_000_000;
/// A learner's polling interval after no peer has responded.
const LEARN_RARELY_NS: u64 = 10_000_000_000;
/// The timeout of a learn request to an unreachable peer, if another peer is reachable.
const LEARN_ELSEWHERE_NS: u64 = 5_000_000;

/// A leader steps down after this long without a response from a phase-2 quorum.
pub(super) const QUORUM_LOST_NS: u64 = 1_000_000_000;
/// How often leaders recheck their quorums while the same peers stay unresponsive.
pub(super) const SILENT_AGAIN_NS: u64 = 200_000_000;
/// The state of a group's election on this node.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum Election {
    /// No election is queued or running.
    #[default]
    None,
    /// The timer has fired, and the group is queued.
    Due,
    /// The election counts towards the limit.
    Running,
    /// Another node is campaigning in a leadership transfer. A second candidate would depose it as soon as it wins.
    Ordered,
}

/// The timers and elections of a shard's groups.
#[derive(Debug)]
pub(crate) struct Elections {
    timers: BTreeSet<(u64, GroupIdx)>,
    /// A FIFO queue with each [`Election::Due`] group once, plus stale entries.
    due: VecDeque<GroupIdx>,
    running: usize,
    pub(crate) max: usize,
    /// How long the last WAL frame took to become durable.
    pub(super) write_ns: u64,
    /// The unresponsive peers at the last quorum check, and when to repeat the check.
    pub(super) silent_peers: (Vec<usize>, u64),
}

impl Default for Elections {
    fn default() -> Self {
        let (timers, due) = (BTreeSet::new(), VecDeque::new());
        Self { timers, due, running: 0, max: ELECTIONS_MAX, write_ns: 0, silent_peers: Default::default() }
    }
}

impl Elections {
    /// The number of armed timers.
    #[cfg(feature = "simulation")]
    pub(crate) fn timers(&self) -> usize {
        self.timers.len()
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn running(&self) -> usize {
        self.running
    }

    /// When the next timer fires.
    pub(super) fn next_ns(&self) -> Option<u64> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn is_any_due(&self) -> bool {
        !self.due.is_empty()
    }
}

/// How many elections a node starts with the short timeout, depending on whether it is the preferred leader.
pub(crate) fn early_tries(prefers: bool) -> u32 {
    if prefers { PREFERRED_TRIES } else { 0 }
}

impl Group {
    /// Whether this replica's election is unfinished: no other leader is known, and it does not accept proposals yet.
    fn is_electing(&self) -> bool {
        self.replica.timer() == Timer::Election || self.replica.leads() && self.replica.epoch().is_none()
    }
}

impl Shard {
    pub(super) fn arm_timer(&mut self, at: GroupIdx, rearm: bool) {
        let group = &self.groups[at];
        let (wanted, armed, election) = (group.replica.timer(), group.timer.0, group.election);
        if wanted == armed && !rearm {
            return;
        }
        let deadline = match wanted {
            Timer::Off => None,
            Timer::Election => {
                let new = self.groups[at].replica.promised() == Ballot::ZERO;
                // A node that should not lead, or is transferring leadership, campaigns only if nobody else wins.
                let defers = self.shuns_leadership() || self.groups[at].transfer.is_some();
                let range = match election {
                    Election::Running => ELECTION_NS,
                    Election::Ordered => ELECTION_FIRST_NS,
                    Election::None | Election::Due if defers => ELECTION_FIRST_NS,
                    Election::None | Election::Due if self.groups[at].early_tries > 0 => ELECTION_PREFERRED_NS,
                    Election::None | Election::Due if new => ELECTION_FIRST_NS,
                    Election::None | Election::Due => ELECTION_NS,
                };
                let range = self.timeouts.scaled(range.start)..self.timeouts.scaled(range.end);
                // No replica campaigns before it may promise.
                let from = self.now_ns.max(self.promises_from(at));
                // An election that restarts before the disks have synced would never finish.
                let sync_ns = if is_any(AnyBug::ElectionsOutrunDisks) { 0 } else { self.election_sync_ns(at) };
                Some(from + self.draw(range.start + sync_ns..range.end + 2 * sync_ns))
            }
            Timer::Progress => Some(self.now_ns + self.timeouts.scaled(PROGRESS_NS)),
            Timer::Learn if !self.learn_waits(at) && self.asks_in_vain(at) => Some(self.now_ns + LEARN_ELSEWHERE_NS),
            Timer::Learn if self.asks_rarely(at) => Some(self.now_ns + LEARN_RARELY_NS),
            Timer::Learn => Some(self.now_ns + self.timeouts.scaled(LEARN_NS)),
        };
        self.groups[at].timer = (wanted, deadline);
        self.queue_timer(at);
    }

    /// Schedules a wake-up by the group's deadline. An earlier wake-up is kept, because a leader sets and clears its
    /// timer for every slot.
    fn queue_timer(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        let Some(deadline) = group.timer.1 else { return };
        if group.timer_queued.is_none_or(|queued| deadline < queued) {
            if let Some(queued) = group.timer_queued.replace(deadline) {
                self.elections.timers.remove(&(queued, at));
            }
            self.elections.timers.insert((deadline, at));
        }
    }

    /// Whether the group's learn request targets an unreachable peer while another is reachable. Under load, a replica
    /// that waited out each such peer would never catch up.
    fn asks_in_vain(&self, at: GroupIdx) -> bool {
        let Some(asked) = self.groups[at].replica.asks() else { return false };
        let votes = self.groups[at].replica.votes();
        let in_vain = self.peer_of(at, asked).is_none_or(|peer| {
            // A witness has no values for a learner.
            !self.peers[peer].is_up() || !votes && self.replica_of(at, peer).is_witness()
        });
        in_vain && (0..self.peers.len()).any(|peer| self.peers[peer].is_up() && self.shares(at, peer))
    }

    /// The extra delay of all timers during an election storm. A restarted election discards in-flight responses and
    /// sends new requests, so many restarts could keep responses late indefinitely.
    fn grace_ns(&self) -> u64 {
        if self.elections.running < CROWD || is_any(AnyBug::CrowdsAreImpatient) {
            return 0;
        }
        let delay = |peer: &Peer| {
            let overdue = self.now_ns.saturating_sub(peer.answered_ns + HEARTBEAT_NS);
            overdue.max(peer.round_trip_ns.unwrap_or(0))
        };
        let delay = self.peers.iter().filter(|peer| peer.is_up()).map(delay).max().unwrap_or(0);
        // Phase 1 needs one WAL write at the candidate and one at the voter.
        (4 * (delay + 2 * self.elections.write_ns)).min(GRACE_NS_MAX)
    }

    /// Fires expired timers and starts elections.
    pub(super) fn fire_timers(&mut self) {
        let grace_ns = self.grace_ns();
        while let Some((deadline, at)) = self.elections.timers.first().copied()
            && deadline + grace_ns <= self.now_ns
        {
            self.elections.timers.pop_first();
            let group = &mut self.groups[at];
            group.timer_queued = None;
            if group.timer.1.take_if(|due| *due == deadline).is_none() {
                self.queue_timer(at);
                continue;
            }
            self.end_election(at);
            let election = self.groups[at].timer.0 == Timer::Election;
            // The preferred leader is queued even while votes are blocked, so that it goes first.
            let early = election && self.groups[at].early_tries > 0;
            if self.wal_stuck() || self.yields(at) || !self.may_vote() && !early || self.learn_waits(at) {
                mark(Mark::TimerPutOff);
                self.arm_timer(at, true);
            } else if election {
                let group = &mut self.groups[at];
                if group.election != Election::Due {
                    group.election = Election::Due;
                    self.elections.due.push_back(at);
                }
            } else {
                let in_vain = &mut self.groups[at].asking.in_vain;
                *in_vain = in_vain.saturating_add(1);
                self.act(at, &[], |r, out| r.timeout(out));
                if self.groups[at].timer.1.is_none() {
                    self.arm_timer(at, true);
                }
            }
        }
        self.begin_elections();
    }

    /// Starts queued elections, up to the limit.
    fn begin_elections(&mut self) {
        if !self.elections.is_any_due() || !self.may_vote() || self.wal_stuck() {
            return;
        }
        while let Some(at) = self.elections.due.front().copied() {
            let group = &mut self.groups[at];
            if group.timer != (Timer::Election, None) {
                // Stale entry: the replica has since heard from a leader or a candidate.
                self.elections.due.pop_front();
                group.election = Election::None;
                continue;
            }
            if self.elections.running >= self.elections.max {
                mark(Mark::ElectionWaits);
                return;
            }
            self.elections.due.pop_front();
            group.election = Election::None;
            if self.must_not_campaign(at) || self.yields(at) || self.is_leaving() {
                mark(Mark::ElectionPutOff);
                self.arm_timer(at, true);
                continue;
            }
            self.groups[at].election = Election::Running;
            self.elections.running += 1;
            let tries = &mut self.groups[at].early_tries;
            *tries = tries.saturating_sub(1);
            let group = &mut self.groups[at];
            group.replica.campaign_above(group.apply.epoch());
            self.act(at, &[], |r, out| r.timeout(out));
            if self.groups[at].timer == (Timer::Election, None) {
                self.arm_timer(at, true);
            }
        }
    }

    /// Ends the group's election if it has a leader now. Called after each replica event.
    pub(super) fn note_election(&mut self, at: GroupIdx) {
        let group = &self.groups[at];
        if matches!(group.election, Election::Running | Election::Ordered) && !group.is_electing() {
            self.end_election(at);
        }
    }

    /// Defers this replica's own campaign if `vote` is a Prepare from the target of a leadership transfer.
    pub(super) fn note_successor(&mut self, at: GroupIdx, vote: &Vote<Payload>) {
        let group = &self.groups[at];
        if let Vote::Prepare { ballot, order, .. } = vote
            && *order != Ballot::ZERO
            && *ballot > group.replica.promised()
        {
            self.end_election(at);
            self.groups[at].election = Election::Ordered;
        }
    }

    /// Stops counting the group's election towards the limit.
    fn end_election(&mut self, at: GroupIdx) {
        let election = &mut self.groups[at].election;
        self.elections.running -= usize::from(*election == Election::Running);
        if *election != Election::Due {
            *election = Election::None;
        }
    }

    /// Cancels the election and timer of a removed or frozen group.
    pub(super) fn forget_election(&mut self, at: GroupIdx) {
        self.end_election(at);
        self.groups[at].timer.1 = None;
        if let Some(deadline) = self.groups[at].timer_queued.take() {
            self.elections.timers.remove(&(deadline, at));
        }
    }

    /// CheckQuorum: steps down in groups whose phase-2 quorum is unresponsive, or if the WAL is stalled.
    pub(super) fn leave_lost_groups(&mut self) {
        let all_gone = self.wal_stuck();
        let silent =
            |peer: &Peer| peer.needed && self.now_ns >= peer.answered_ns + self.timeouts.scaled(QUORUM_LOST_NS);
        let silent: Vec<usize> = (0..self.peers.len()).filter(|at| silent(&self.peers[*at])).collect();
        // Do not rescan all groups on every maintenance tick while the same peers stay down.
        let noticed = silent == self.elections.silent_peers.0 && self.now_ns < self.elections.silent_peers.1;
        if !all_gone && self.writer.starved().is_none() && (silent.is_empty() || noticed) {
            return;
        }
        self.elections.silent_peers = (silent, self.next_sweep_ns(SILENT_AGAIN_NS));
        for at in self.groups.indexes() {
            let replica = &self.groups[at].replica;
            let quorums = replica.quorums();
            if replica.leads()
                && (all_gone || self.yields(at) || self.reachable(at, replica.configuration()) < quorums.phase_2)
            {
                self.act(at, &[], |r, out| r.quorum_lost(out));
            }
        }
    }
}

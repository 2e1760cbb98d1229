//! The groups' timers, and how many elections are under way at a time.
//!
//! A shard's groups often lose their leaders all at once: at a start, or when a node is gone. Each election takes a few
//! messages and durable records, which groups share if their elections are close together. But if thousands began at the same
//! moment, they would take longer than their timeouts, start over before they could end, and fill the connections with messages
//! that nobody waits for any more. So the next group waits until one of [`ELECTIONS_MAX`] has ended.
//! On a machine that is too slow even for those, [timeouts grow](Shard::grace_ns) with the time that answers take.
//!
//! Invariants: an election counts until its group has a leader that takes proposals, or its timer fires. So one that cannot end
//! keeps its place for one timeout at most, and then the groups that have been waiting go first.

use std::collections::{BTreeSet, VecDeque};

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Ballot, Timer, Vote};

use super::Shard;
use super::group::Group;
use super::links::Peer;
use super::pulse::HEARTBEAT_NS;
use crate::marks::{Mark, mark};
use crate::state::payload::Payload;

/// Elections under way at a time: enough to share frames and syncs, but few enough to end within their timeouts.
const ELECTIONS_MAX: usize = 1024;
/// From so many elections on, they may be what makes the answers slow.
const CROWD: usize = 64;
const GRACE_NS_MAX: u64 = 2_000_000_000;
/// How long one try to be elected lasts, and how long to wait for a new leader after the last one was lost.
pub(super) const ELECTION_NS: std::ops::Range<u64> = 50_000_000..250_000_000;
/// The wait of a node that lets others go first, as in a new group that it does not prefer to lead.
const ELECTION_FIRST_NS: std::ops::Range<u64> = 700_000_000..1_200_000_000;
/// The wait of a node that prefers to lead the group.
const ELECTION_PREFERRED_NS: std::ops::Range<u64> = 5_000_000..25_000_000;
/// How many times a preferred leader tries early: a node that cannot win must not do so for ever.
const PREFERRED_TRIES: u32 = 40;
const PROGRESS_NS: u64 = 400_000_000;
const LEARN_NS: u64 = 500_000_000;
/// How often a replica without a vote asks again after it has asked all its peers in vain.
const LEARN_RARELY_NS: u64 = 10_000_000_000;
/// A peer that is asked for chosen values but cannot be reached is passed over after this long, if another can be.
const LEARN_ELSEWHERE_NS: u64 = 5_000_000;

/// A leader whose phase-2 quorum was silent this long steps down.
pub(super) const QUORUM_LOST_NS: u64 = 1_000_000_000;
/// While the same peers stay silent, how often to check again which leaders that affects.
pub(super) const SILENT_AGAIN_NS: u64 = 200_000_000;
/// The state of a group's election on this node.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum Election {
    /// None is needed, as far as its timer says.
    #[default]
    None,
    /// Its timer has fired: it waits for its turn.
    Due,
    /// It is one of those that count towards the limit.
    Running,
    /// Another node campaigns on its leader's order. A second candidate would depose that node as soon as it leads.
    Ordered,
}

/// The timers and elections of a shard's groups.
#[derive(Debug)]
pub(crate) struct Elections {
    timers: BTreeSet<(u64, u32)>,
    /// Each group that is [`Election::Due`], once, first come first served, and some that no longer are.
    due: VecDeque<u32>,
    running: usize,
    pub(crate) max: usize,
    /// How long the last frame took to become durable.
    pub(super) write_ns: u64,
    /// The silent peers that the leaders here have already taken into account, and until when they need not do so
    /// again.
    pub(super) silent_peers: (Vec<usize>, u64),
}

impl Default for Elections {
    fn default() -> Self {
        let (timers, due) = (BTreeSet::new(), VecDeque::new());
        Self { timers, due, running: 0, max: ELECTIONS_MAX, write_ns: 0, silent_peers: Default::default() }
    }
}

impl Elections {
    /// Timers that are armed.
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

/// How many times a group's election is begun early, by a node that would like to lead it or not.
pub(crate) fn early_tries(prefers: bool) -> u32 {
    if prefers { PREFERRED_TRIES } else { 0 }
}

impl Group {
    /// Whether an election that began here is still open: nobody else leads, and this replica is not yet ready to.
    fn is_electing(&self) -> bool {
        self.replica.timer() == Timer::Election || self.replica.leads() && self.replica.epoch().is_none()
    }
}

impl Shard {
    pub(super) fn arm_timer(&mut self, at: u32, rearm: bool) {
        let group = &self.groups[at as usize];
        let (wanted, armed, election) = (group.replica.timer(), group.timer.0, group.election);
        if wanted == armed && !rearm {
            return;
        }
        let deadline = match wanted {
            Timer::Off => None,
            Timer::Election => {
                let new = self.groups[at as usize].replica.promised() == Ballot::ZERO;
                // A node that should not lead, or has just ordered another to, campaigns only if nobody else wins.
                let defers = self.shuns_leadership() || self.groups[at as usize].transfer.is_some();
                let range = match election {
                    Election::Running => ELECTION_NS,
                    Election::Ordered => ELECTION_FIRST_NS,
                    Election::None | Election::Due if defers => ELECTION_FIRST_NS,
                    Election::None | Election::Due if self.groups[at as usize].early_tries > 0 => ELECTION_PREFERRED_NS,
                    Election::None | Election::Due if new => ELECTION_FIRST_NS,
                    Election::None | Election::Due => ELECTION_NS,
                };
                let range = self.timeouts.scaled(range.start)..self.timeouts.scaled(range.end);
                // No replica campaigns before it may promise.
                let from = self.now_ns.max(self.promises_from(at));
                // A try that starts over before the disks have answered would never end.
                let sync_ns = if is_any(AnyBug::ElectionsOutrunDisks) { 0 } else { self.election_sync_ns(at) };
                Some(from + self.draw(range.start + sync_ns..range.end + 2 * sync_ns))
            }
            Timer::Progress => Some(self.now_ns + self.timeouts.scaled(PROGRESS_NS)),
            Timer::Learn if !self.learn_waits(at) && self.asks_in_vain(at) => Some(self.now_ns + LEARN_ELSEWHERE_NS),
            Timer::Learn if self.asks_rarely(at) => Some(self.now_ns + LEARN_RARELY_NS),
            Timer::Learn => Some(self.now_ns + self.timeouts.scaled(LEARN_NS)),
        };
        self.groups[at as usize].timer = (wanted, deadline);
        self.queue_timer(at);
    }

    /// Has a group looked at by its deadline. An earlier look stays: a leader sets and clears its timer for every slot.
    fn queue_timer(&mut self, at: u32) {
        let group = &mut self.groups[at as usize];
        let Some(deadline) = group.timer.1 else { return };
        if group.timer_queued.is_none_or(|queued| deadline < queued) {
            if let Some(queued) = group.timer_queued.replace(deadline) {
                self.elections.timers.remove(&(queued, at));
            }
            self.elections.timers.insert((deadline, at));
        }
    }

    /// Whether a group asks a peer for chosen values that cannot be reached, while another can. Under load it would never catch
    /// up if it waited for each such peer.
    fn asks_in_vain(&self, at: u32) -> bool {
        let Some(asked) = self.groups[at as usize].replica.asks() else { return false };
        let votes = self.groups[at as usize].replica.votes();
        let in_vain = self.peer_of(at, asked).is_none_or(|peer| {
            // A witness has nothing for a replica without a vote.
            !self.peers[peer].is_up() || !votes && self.replica_of(at, peer).is_witness()
        });
        in_vain && (0..self.peers.len()).any(|peer| self.peers[peer].is_up() && self.shares(at, peer))
    }

    /// How much later than planned timers fire. A try that starts over discards the answers that are on their way, and asks
    /// for more: so a crowd of them would keep the answers late for ever.
    fn grace_ns(&self) -> u64 {
        if self.elections.running < CROWD || is_any(AnyBug::CrowdsAreImpatient) {
            return 0;
        }
        let delay = |peer: &Peer| {
            let overdue = self.now_ns.saturating_sub(peer.answered_ns + HEARTBEAT_NS);
            overdue.max(peer.round_trip_ns.unwrap_or(0))
        };
        let delay = self.peers.iter().filter(|peer| peer.is_up()).map(delay).max().unwrap_or(0);
        // Phase 1 takes a write at each end.
        (4 * (delay + 2 * self.elections.write_ns)).min(GRACE_NS_MAX)
    }

    /// Fires the timers that are due, and begins elections.
    pub(super) fn fire_timers(&mut self) {
        let grace_ns = self.grace_ns();
        while let Some((deadline, at)) = self.elections.timers.first().copied()
            && deadline + grace_ns <= self.now_ns
        {
            self.elections.timers.pop_first();
            let group = &mut self.groups[at as usize];
            group.timer_queued = None;
            if group.timer.1.take_if(|due| *due == deadline).is_none() {
                self.queue_timer(at);
                continue;
            }
            self.end_election(at);
            let election = self.groups[at as usize].timer.0 == Timer::Election;
            // A node that prefers the group begins as soon as votes may leave: it has right of way.
            let early = election && self.groups[at as usize].early_tries > 0;
            if self.wal_stuck() || self.yields(at) || !self.may_vote() && !early || self.learn_waits(at) {
                mark(Mark::TimerPutOff);
                self.arm_timer(at, true);
            } else if election {
                let group = &mut self.groups[at as usize];
                if group.election != Election::Due {
                    group.election = Election::Due;
                    self.elections.due.push_back(at);
                }
            } else {
                let in_vain = &mut self.groups[at as usize].asking.in_vain;
                *in_vain = in_vain.saturating_add(1);
                self.act(at, &[], |r, out| r.timeout(out));
                if self.groups[at as usize].timer.1.is_none() {
                    self.arm_timer(at, true);
                }
            }
        }
        self.begin_elections();
    }

    /// Begins the elections that are due, as long as there is room for them.
    fn begin_elections(&mut self) {
        if !self.elections.is_any_due() || !self.may_vote() || self.wal_stuck() {
            return;
        }
        while let Some(at) = self.elections.due.front().copied() {
            let group = &mut self.groups[at as usize];
            if group.timer != (Timer::Election, None) {
                // It has heard from a leader, or from a candidate, and waits again.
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
            self.groups[at as usize].election = Election::Running;
            self.elections.running += 1;
            // A preference wears off.
            let tries = &mut self.groups[at as usize].early_tries;
            *tries = tries.saturating_sub(1);
            let group = &mut self.groups[at as usize];
            group.replica.campaign_above(group.apply.epoch());
            self.act(at, &[], |r, out| r.timeout(out));
            if self.groups[at as usize].timer == (Timer::Election, None) {
                self.arm_timer(at, true);
            }
        }
    }

    /// An event of the group was handled: perhaps it has a leader now.
    pub(super) fn note_election(&mut self, at: u32) {
        let group = &self.groups[at as usize];
        if matches!(group.election, Election::Running | Election::Ordered) && !group.is_electing() {
            self.end_election(at);
        }
    }

    /// A vote has arrived, perhaps from the successor in a transfer.
    pub(super) fn note_successor(&mut self, at: u32, vote: &Vote<Payload>) {
        let group = &self.groups[at as usize];
        if let Vote::Prepare { ballot, order, .. } = vote
            && *order != Ballot::ZERO
            && *ballot > group.replica.promised()
        {
            self.end_election(at);
            self.groups[at as usize].election = Election::Ordered;
        }
    }

    /// The group's election no longer counts towards the limit.
    fn end_election(&mut self, at: u32) {
        let election = &mut self.groups[at as usize].election;
        self.elections.running -= usize::from(*election == Election::Running);
        if *election != Election::Due {
            *election = Election::None;
        }
    }

    /// A group is gone from this shard, or stands still.
    pub(super) fn forget_election(&mut self, at: u32) {
        self.end_election(at);
        self.groups[at as usize].timer.1 = None;
        if let Some(deadline) = self.groups[at as usize].timer_queued.take() {
            self.elections.timers.remove(&(deadline, at));
        }
    }

    /// Steps down where a phase-2 quorum is silent, or where the log does not advance.
    pub(super) fn leave_lost_groups(&mut self) {
        let all_gone = self.wal_stuck();
        let silent =
            |peer: &Peer| peer.needed && self.now_ns >= peer.answered_ns + self.timeouts.scaled(QUORUM_LOST_NS);
        let silent: Vec<usize> = (0..self.peers.len()).filter(|at| silent(&self.peers[*at])).collect();
        // A peer that stays away need not be handled again at every beat.
        let noticed = silent == self.elections.silent_peers.0 && self.now_ns < self.elections.silent_peers.1;
        if !all_gone && self.writer.starved().is_none() && (silent.is_empty() || noticed) {
            return;
        }
        self.elections.silent_peers = (silent, self.next_sweep_ns(SILENT_AGAIN_NS));
        for at in 0..self.groups.len() as u32 {
            let replica = &self.groups[at as usize].replica;
            let quorums = replica.quorums();
            if replica.leads()
                && (all_gone || self.yields(at) || self.reachable(at, replica.configuration()) < quorums.phase_2)
            {
                self.act(at, &[], |r, out| r.quorum_lost(out));
            }
        }
    }
}

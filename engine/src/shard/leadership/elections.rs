//! Per-group timers, and the limit on concurrent elections.
//!
//! A shard's groups often lose their leaders all at once: at startup, or when a node fails. Concurrent elections share
//! messages and WAL syncs. But thousands at once would time out, restart, and flood the connections with stale
//! messages. So at most [`ELECTIONS_MAX`] run at a time, and the rest are queued. On a host that is too slow even for
//! that, [timeouts grow](Leadership::grace_ns) with the response time.
//!
//! Timers decide only when a replica campaigns. Ballots keep the log safe whenever that happens, and
//! [`leases`](super::leases) keep local reads safe. An election ends because its timeout is random, which separates
//! rival candidates, and grows with the round trips and disk syncs that the election needs.
//!
//! Invariants:
//! - An election counts towards the limit until its group has a leader that accepts proposals, or its timer fires. A
//!   stuck election therefore yields to queued groups after one timeout.
//! - A group has at most one entry in the timer set, no later than its deadline.

use std::collections::{BTreeSet, VecDeque};

use synod_core::{Ballot, Timer, Vote};

use super::heartbeats::HEARTBEAT_NS;
use super::{Leadership, Wakeup};
use crate::api::limits::WINDOW_BYTES;
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupKind};
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;

/// Enough concurrent elections to share WAL frames and syncs, but few enough to finish within their timeouts.
const ELECTIONS_MAX: usize = 1024;
/// With this many concurrent elections, the elections themselves may be slowing responses down.
const STORM_ELECTIONS: usize = 64;
/// The most that a burst of concurrent elections delays timers.
const GRACE_NS_MAX: u64 = 2_000_000_000;
/// The election timeout: the duration of one attempt, and the wait for a new leader after losing one.
pub(super) const ELECTION_NS: std::ops::Range<u64> = 50_000_000..250_000_000;
/// The election timeout of a node that defers to others, as in a new group whose preferred leader is another node.
const ELECTION_DEFERRED_NS: std::ops::Range<u64> = 700_000_000..1_200_000_000;
/// The election timeout of a group's preferred leader.
const ELECTION_PREFERRED_NS: std::ops::Range<u64> = 5_000_000..25_000_000;
/// Its first one in a group that was just created: the other voters learn of the group at the same time.
const ELECTION_CREATED_NS: std::ops::Range<u64> = 1_000_000..2_000_000;
/// The limit on a preferred leader's election attempts with the short timeout, in case it cannot win.
const PREFERRED_TRIES: u32 = 40;
/// How long a leader waits for its quorum.
const PROGRESS_NS: u64 = 400_000_000;
/// The timeout of a catch-up request.
const LEARN_NS: u64 = 500_000_000;
/// A learner's polling interval after no peer has responded.
const LEARN_RARELY_NS: u64 = 10_000_000_000;
/// The timeout of a catch-up request to an unreachable peer, if another peer is reachable.
const LEARN_UNREACHABLE_NS: u64 = 5_000_000;
/// How often leaders recheck their quorums while the same peers stay unresponsive.
pub(crate) const QUORUM_RECHECK_NS: u64 = 200_000_000;

/// The state of a group's election on this node.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum ElectionState {
    /// No election is queued or running.
    #[default]
    None,
    /// The election timer has fired, and the group waits in the election queue.
    Due,
    /// The election counts towards the limit on concurrent elections.
    Running,
    /// Another node is campaigning in a leadership transfer. A second candidate would depose it as soon as it wins.
    Transferring,
}

/// The timers and elections of a shard's groups.
#[derive(Debug)]
pub(crate) struct Elections {
    pub(super) timers: BTreeSet<Wakeup>,
    /// A FIFO queue of the [`ElectionState::Due`] groups, plus stale entries.
    pub(super) due: VecDeque<GroupIdx>,
    /// The number of running elections, which `max` limits.
    pub(super) running: usize,
    pub(crate) max: usize,
    /// How long the last WAL frame took to become durable.
    pub(super) sync_ns: u64,
    pub(super) quorum_check: QuorumCheck,
}

/// The last check that this shard's leaders still reach their quorums.
#[derive(Debug, Default)]
pub(super) struct QuorumCheck {
    /// The peers that were unresponsive.
    pub(super) silent_peers: Vec<PeerIdx>,
    /// When to repeat the check if the same peers stay unresponsive.
    pub(super) repeat_ns: u64,
}

impl Default for Elections {
    fn default() -> Self {
        Self {
            timers: BTreeSet::new(),
            due: VecDeque::new(),
            running: 0,
            max: ELECTIONS_MAX,
            sync_ns: 0,
            quorum_check: QuorumCheck::default(),
        }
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
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.timers.first().map(|wakeup| wakeup.due_ns)
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }
}

/// A group's timer, and its part in elections.
#[derive(Default)]
pub(crate) struct GroupElection {
    pub(super) state: ElectionState,
    pub(super) timer: ArmedTimer,
    /// The time of the group's entry in the shard's timer queue: at or before its deadline.
    pub(super) timer_queued: Option<u64>,
    /// The leader last reported to the event listener.
    pub(super) reported_leader: Option<Ballot>,
    /// How many more elections start early because this node is the preferred leader.
    pub(super) early_tries: u32,
}

/// The timer that a group armed last.
#[derive(Default)]
pub(super) struct ArmedTimer {
    pub(super) kind: Timer,
    /// `None` if the timer is off, has fired or was cancelled.
    pub(super) deadline_ns: Option<u64>,
}

impl ArmedTimer {
    /// Whether this is an election timer that no longer runs, and that nothing has restarted or replaced.
    pub(super) fn is_expired_election(&self) -> bool {
        self.kind == Timer::Election && self.deadline_ns.is_none()
    }
}

/// The results of a group's elections. Apart from [`GroupElection`], which every event reads.
#[derive(Default)]
pub(crate) struct LeaderHistory {
    /// The number of elections won.
    won: u64,
    /// The peer that this replica follows as leader.
    follows: Option<PeerIdx>,
    /// The ballot at which this replica last led, unless it leads again.
    pub(super) resigned: Option<Ballot>,
}

impl Group {
    /// Whether this replica's election is unfinished: no other leader is known, and it does not accept proposals yet.
    fn is_electing(&self) -> bool {
        self.replica.timer() == Timer::Election || (self.replica.leads() && self.replica.epoch().is_none())
    }
}

#[cold]
fn learn_timeout_ns(group: &Group, armed: Timer, cx: &Context, peers: &Peers, catch_up: &CatchUp) -> u64 {
    if !catch_up.is_learn_queued(group.idx, armed) && is_learn_peer_unreachable(group, peers) {
        LEARN_UNREACHABLE_NS
    } else if catch_up.polls_rarely(group, cx, peers) {
        LEARN_RARELY_NS
    } else {
        cx.timeouts.scaled(LEARN_NS)
    }
}

impl Leadership {
    /// Lets the group's next elections start with the short timeout of a preferred leader, or ends that.
    pub(crate) fn campaign_early(&mut self, idx: GroupIdx, is_early: bool) {
        self.timers[idx].early_tries = if is_early { PREFERRED_TRIES } else { 0 };
    }

    pub(crate) fn followed_peer(&self, idx: GroupIdx) -> Option<PeerIdx> {
        self.histories[idx].follows
    }

    pub(crate) fn elections_won(&self, idx: GroupIdx) -> u64 {
        self.histories[idx].won
    }

    /// Follows another leader. This ends the effect of a manual leadership transfer to this node.
    pub(crate) fn follow(&mut self, idx: GroupIdx, leader: Option<PeerIdx>) {
        self.histories[idx].follows = leader;
        self.preferences[idx].transferred_here = None;
    }

    pub(crate) fn forget_leader(&mut self, idx: GroupIdx) {
        self.histories[idx].follows = None;
    }

    pub(crate) fn on_elected(&mut self, idx: GroupIdx, cx: &Context) {
        self.histories[idx] = LeaderHistory { won: self.elections_won(idx) + 1, follows: None, resigned: None };
        self.track_unpreferred(idx, cx);
        self.mark_active(idx);
    }

    /// Arms the timer that the replica needs. A timer of that kind keeps its deadline unless `rearm` is set.
    #[inline]
    pub(super) fn arm_timer(
        &mut self,
        group: &Group,
        rearm: bool,
        cx: &mut Context,
        peers: &Peers,
        catch_up: &CatchUp,
    ) {
        let idx = group.idx;
        let armed = self.timer(idx);
        let wanted = group.replica.timer();
        if rearm || wanted != armed {
            let deadline_ns = match wanted {
                Timer::Off => None,
                Timer::Progress => Some(cx.now_ns + cx.timeouts.scaled(PROGRESS_NS)),
                Timer::Election => Some(self.election_deadline(group, cx, peers)),
                Timer::Learn => Some(cx.now_ns + learn_timeout_ns(group, armed, cx, peers, catch_up)),
            };
            self.timers[idx].timer = ArmedTimer { kind: wanted, deadline_ns };
            self.queue_timer(idx);
        }
    }

    #[inline(never)]
    #[cold]
    fn election_deadline(&self, group: &Group, cx: &mut Context, peers: &Peers) -> u64 {
        let armed = self.timer(group.idx);
        let election = self.timers[group.idx].state;
        let is_new = group.replica.promised() == Ballot::ZERO;
        // A node that should not lead, or is transferring leadership, campaigns only if nobody else wins.
        let defers = self.avoids_leadership() || self.transfer(group.idx).is_some();
        let early_tries = self.timers[group.idx].early_tries;
        let is_just_created = is_new && early_tries == PREFERRED_TRIES && matches!(group.kind, GroupKind::Dynamic(_));
        let range = match election {
            ElectionState::Running => ELECTION_NS,
            ElectionState::Transferring => ELECTION_DEFERRED_NS,
            ElectionState::None | ElectionState::Due if defers => ELECTION_DEFERRED_NS,
            ElectionState::None | ElectionState::Due if is_just_created => ELECTION_CREATED_NS,
            ElectionState::None | ElectionState::Due if early_tries > 0 => ELECTION_PREFERRED_NS,
            ElectionState::None | ElectionState::Due if is_new => ELECTION_DEFERRED_NS,
            ElectionState::None | ElectionState::Due => ELECTION_NS,
        };
        let round_trip_ns = peers.quorum_round_trip_ns(group, group.replica.quorums().both());
        let timeouts = cx.timeouts.over(round_trip_ns);
        let range = timeouts.scaled(range.start)..timeouts.scaled(range.end);
        // A first timer only starts an election. A later one would restart the election, and its reports.
        let reports_ns = if armed == Timer::Election { reports_ns(group, round_trip_ns) } else { 0 };
        // No replica campaigns before it may promise.
        let from_ns = cx.now_ns.max(self.promises_from(group));
        // An election that restarts before the disks have synced would never finish.
        let sync_ns = self.election_sync_ns(group, peers);
        // The random part keeps rival candidates from pre-empting each other again and again.
        from_ns + reports_ns + cx.random_in(range.start + sync_ns..range.end + 2 * sync_ns)
    }

    /// Schedules a wake-up by the group's deadline. An earlier wake-up is kept, because a timer may restart
    /// for every slot.
    #[inline]
    pub(super) fn queue_timer(&mut self, idx: GroupIdx) {
        let Some(deadline) = self.timers[idx].timer.deadline_ns else { return };
        if self.timers[idx].timer_queued.is_none_or(|queued| deadline < queued) {
            if let Some(queued) = self.timers[idx].timer_queued.replace(deadline) {
                let was_queued = self.elections.timers.remove(&Wakeup { due_ns: queued, idx });
                debug_assert!(was_queued, "`timer_queued` names the group's entry");
            }
            self.elections.timers.insert(Wakeup { due_ns: deadline, idx });
        }
    }

    /// The extra delay of all timers during an election storm. A restarted election discards in-flight responses and
    /// sends new requests, so many restarts could keep responses late indefinitely.
    pub(super) fn grace_ns(&self, cx: &Context, peers: &Peers) -> u64 {
        if self.elections.running < STORM_ELECTIONS {
            return 0;
        }
        let response_delay_ns = |peer: &Peer| {
            let overdue = cx.now_ns.saturating_sub(peer.liveness.acked_ns + HEARTBEAT_NS);
            overdue.max(peer.liveness.round_trip_ns.unwrap_or(0))
        };
        let delay_ns = peers.iter().filter(|peer| peer.is_up()).map(response_delay_ns).max().unwrap_or(0);
        // Phase 1 needs one WAL write at the candidate and one at the voter.
        (4 * (delay_ns + 2 * self.elections.sync_ns)).min(GRACE_NS_MAX)
    }

    /// Ends the group's election if it has a leader now. Called after each replica event.
    pub(crate) fn end_election_if_decided(&mut self, group: &Group) {
        if matches!(self.timers[group.idx].state, ElectionState::Running | ElectionState::Transferring)
            && !group.is_electing()
        {
            self.end_election(group.idx);
        }
    }

    /// Defers this replica's own campaign if `vote` is a Prepare from the target of a leadership transfer.
    pub(crate) fn defer_to_transfer_target(&mut self, group: &Group, vote: &Vote<Payload>) {
        if let Vote::Prepare { ballot, order: transferred_from, .. } = vote
            && *transferred_from != Ballot::ZERO
            && *ballot > group.replica.promised()
        {
            self.end_election(group.idx);
            self.timers[group.idx].state = ElectionState::Transferring;
        }
    }

    /// Stops counting the group's election towards the limit on concurrent elections.
    pub(super) fn end_election(&mut self, idx: GroupIdx) {
        let election = &mut self.timers[idx].state;
        match *election {
            ElectionState::Running => {
                self.elections.running -= 1;
                *election = ElectionState::None;
            }
            ElectionState::Transferring => *election = ElectionState::None,
            // A due group still has its entry in the election queue. Its state keeps it from getting a second one.
            ElectionState::Due | ElectionState::None => {}
        }
    }

    /// Cancels the election and timer of a removed or migrating group.
    pub(crate) fn cancel_election(&mut self, idx: GroupIdx) {
        self.end_election(idx);
        self.timers[idx].timer.deadline_ns = None;
        if let Some(deadline) = self.timers[idx].timer_queued.take() {
            self.elections.timers.remove(&Wakeup { due_ns: deadline, idx });
        }
    }

    #[cfg(test)]
    pub(crate) fn silent_peers(&self) -> &[PeerIdx] {
        &self.elections.quorum_check.silent_peers
    }
}

/// The time that a promise needs to report as many unchosen values as this replica has. The connection between two
/// followers was idle, so TCP starts slowly.
fn reports_ns(group: &Group, round_trip_ns: u64) -> u64 {
    const TCP_INITIAL_WINDOW_BYTES: u64 = 14_600;
    /// 50 MB/s. The election timeout itself covers a fixed window.
    const NS_PER_BYTE: u64 = 20;
    let bytes = group.replica.unchosen_bytes();
    round_trip_ns * u64::from((1 + bytes / TCP_INITIAL_WINDOW_BYTES).ilog2())
        + bytes.saturating_sub(WINDOW_BYTES) * NS_PER_BYTE
}

/// Whether the group's learn request targets an unreachable peer while another is reachable. Under load, a replica
/// that waited out each such peer would never catch up.
fn is_learn_peer_unreachable(group: &Group, peers: &Peers) -> bool {
    let Some(source) = group.replica.learning_source() else { return false };
    let votes = group.replica.votes();
    let is_unreachable = peers.peer_of(group, source).is_none_or(|peer| {
        // A witness stores no entries to send to a learner.
        !peers[peer].is_up() || (!votes && peers.replica_of(group, peer).is_witness())
    });
    is_unreachable && peers.indexes().any(|peer| peers[peer].is_up() && peers.peer_has_replica(group, peer))
}

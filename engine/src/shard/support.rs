//! Leader leases: how long a voter refuses to elect anyone else, and when the leader may therefore read locally.
//!
//! *Support* is a lease grant between two shards: each heartbeat received grants its sender [`SUPPORT_NS`]. A grant has
//! an epoch, which changes when the grant expires on the voter's clock or either end restarts. Within an epoch, a voter
//! makes a per-group *lease promise* if the leader requests one for exactly the voter's promised ballot. While the
//! lease promise and the grant both hold, the voter neither campaigns nor responds to other candidates.
//!
//! A leader holds a group's *lease* while it has lease promises from a phase-2 quorum, counting itself. It times each
//! grant from when it sent the last acknowledged heartbeat, which is before the voter starts timing, and subtracts the
//! maximum clock drift.
//!
//! Invariants:
//! - Grants and lease promises expire at the leader before they expire at the voter, whatever times the clocks show.
//! - A lease promise ends with its ballot, with its grant epoch, or after [`LEASE_PROMISE_NS`], whichever is first.
//! - A restarted voter promises no ballot until any lease promise from before the restart has expired.
//! - A leader that gives up its lease has none for the rest of its ballot. A former leader has none.

use synod_core::planted::{Bug, is};
use synod_core::{Ballot, Message, Timer, Vote};

use super::Shard;
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// The duration of a lease grant. Shorter than the timeout after which a leader counts as failed.
pub(crate) const SUPPORT_NS: u64 = 500_000_000;
/// The duration of a lease promise; a leader that uses its lease renews it earlier. An unused lease therefore does not
/// delay failover, even if the voters never hear that the leader stepped down.
pub(crate) const BINDING_NS: u64 = 2_000_000_000;

const _: () = assert!(SUPPORT_NS < super::peers::PEER_LOST_NS && SUPPORT_NS < BINDING_NS);

/// The maximum difference in rate between two clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Drift {
    percent: u64,
}

impl Drift {
    pub(crate) fn of_percent(percent: u64) -> Self {
        assert!(percent < 100, "the configuration is validated");
        Self { percent: if is(Bug::DriftIsIgnored) { 0 } else { percent } }
    }

    /// A local duration after which `ns` has certainly not elapsed on any other clock.
    fn shortened(self, ns: u64) -> u64 {
        ns / 100 * (100 - self.percent)
    }

    /// A local duration after which `ns` has certainly elapsed on every other clock.
    pub(super) fn stretched(self, ns: u64) -> u64 {
        ns / 100 * (100 + self.percent)
    }
}

/// The lease grant that this shard has issued to a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Granted {
    epoch: u64,
    until_ns: u64,
}

impl Granted {
    /// Epochs must differ across restarts, so they start at a random number.
    pub(crate) fn starting_at(random: u64) -> Self {
        Self { epoch: random >> 1, until_ns: 0 }
    }

    /// Extends the grant on a heartbeat. Returns its epoch, which is never 0.
    fn renew(&mut self, now_ns: u64) -> u64 {
        if now_ns >= self.until_ns {
            self.void();
        }
        self.until_ns = now_ns + SUPPORT_NS;
        self.epoch
    }

    /// Starts a new epoch, which ends all lease promises made under this grant.
    fn void(&mut self) {
        self.epoch += 1;
        self.until_ns = 0;
    }

    fn holds(&self, epoch: u64, now_ns: u64) -> bool {
        self.epoch == epoch && now_ns < self.until_ns
    }
}

/// The lease grant in a peer's latest heartbeat response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Support {
    epoch: u64,
    /// When the heartbeat was sent.
    sent_ns: u64,
}

impl Support {
    fn answered(&mut self, epoch: u64, sent_ns: u64, now_ns: u64) {
        if sent_ns > now_ns {
            return; // Not a heartbeat that this process sent.
        }
        // Ignore reordered responses: heartbeats travel over both UDP and TCP.
        let sent_ns = if is(Bug::LeasesCountFromReceipt) { now_ns } else { sent_ns };
        if sent_ns > self.sent_ns {
            *self = Self { epoch, sent_ns };
        }
    }
}

/// A voter's promise to elect nobody but `peer` in one group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Binding {
    peer: usize,
    ballot: Ballot,
    epoch: u64,
    until_ns: u64,
}

/// What a peer has confirmed to the leader of a ballot.
#[derive(Clone, Copy, Debug, Default)]
struct Confirmed {
    /// The last ReadIndex round in which the peer confirmed the ballot.
    round: u64,
    /// The grant epoch of the peer's lease promise; 0 if it has made none.
    epoch: u64,
    /// When that lease promise was requested.
    asked_ns: u64,
}

/// A leader's lease state for one ballot.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tenure {
    ballot: Ballot,
    lease_given_up: bool,
    /// When lease promises were last requested.
    pub(super) bind_asked_ns: u64,
    peers: Vec<Confirmed>,
}

impl Shard {
    /// The lease state for the current ballot; `None` unless this replica leads and accepts proposals.
    pub(super) fn tenure(&mut self, at: GroupIdx) -> Option<&mut Tenure> {
        let peers = self.peers.len();
        let group = &mut self.groups[at];
        let ballot = group.replica.epoch()?;
        if group.tenure.ballot != ballot {
            group.tenure = Tenure { ballot, peers: vec![Confirmed::default(); peers], ..Tenure::default() };
        }
        // Nodes may have been registered since.
        group.tenure.peers.resize(peers, Confirmed::default());
        Some(&mut group.tenure)
    }

    /// How many other voters complete a phase-2 quorum, which intersects every phase-1 quorum.
    fn others_needed(&self, at: GroupIdx) -> usize {
        self.groups[at].replica.quorums().phase_2 - 1
    }

    /// The `needed`-th highest value of `value_of` among the group's other voters.
    fn among_voters(&self, at: GroupIdx, needed: usize, of: impl Fn(usize, &Confirmed) -> u64) -> u64 {
        let peers = &self.groups[at].tenure.peers;
        let voters = peers.iter().enumerate().filter(|(peer, _)| self.address(at, *peer).learner_peer().is_none());
        let mut numbers: Vec<u64> = voters.map(|(peer, confirmed)| of(peer, confirmed)).collect();
        numbers.sort_unstable_by(|a, b| b.cmp(a));
        numbers.get(needed - 1).copied().unwrap_or(0)
    }

    /// When this leader's lease expires; 0 if it has none. The lease of a leader that is a phase-2 quorum by itself
    /// never expires, since nobody can be elected without its vote.
    pub(super) fn lease_end(&self, at: GroupIdx) -> u64 {
        let group = &self.groups[at];
        let Some(ballot) = group.replica.epoch() else { return 0 };
        let needed = self.others_needed(at);
        let tenure = Some(&group.tenure).filter(|tenure| tenure.ballot == ballot);
        if tenure.is_some_and(|tenure| tenure.lease_given_up) || needed > 0 && tenure.is_none() {
            return 0;
        }
        if needed == 0 {
            return u64::MAX;
        }
        self.among_voters(at, needed, |peer, confirmed| {
            let support = &self.peers[peer].support;
            // A lease promise counts only within the epoch of the peer's latest grant.
            if confirmed.epoch == 0 || confirmed.epoch != support.epoch {
                return 0;
            }
            let supported = support.sent_ns + self.drift.shortened(SUPPORT_NS);
            supported.min(confirmed.asked_ns + self.drift.shortened(BINDING_NS))
        })
    }

    /// Discards all received grants. Called when the host and its clock may have been suspended, so that the grants may
    /// have expired unnoticed.
    pub(crate) fn doubt_leases(&mut self) {
        for peer in &mut self.peers {
            peer.support = Support { epoch: 0, sent_ns: self.now_ns };
        }
    }

    pub(super) fn holds_lease(&self, at: GroupIdx) -> bool {
        self.now_ns < self.lease_end(at)
    }

    /// The last ReadIndex round in which a phase-2 quorum confirmed this leader's ballot.
    pub(super) fn confirmed_round(&self, at: GroupIdx) -> u64 {
        let group = &self.groups[at];
        let needed = self.others_needed(at);
        if needed == 0 {
            u64::MAX
        } else if group.replica.epoch().is_some_and(|ballot| ballot == group.tenure.ballot) {
            self.among_voters(at, needed, |_, confirmed| confirmed.round)
        } else {
            0
        }
    }

    /// Disables lease reads for the rest of this ballot.
    pub(super) fn give_up_lease(&mut self, at: GroupIdx) {
        if is(Bug::LeaseIsKeptInTransfer) {
            return;
        }
        if let Some(tenure) = self.tenure(at) {
            tenure.lease_given_up = true;
        }
    }

    /// Whether this leader may acquire or renew its lease.
    pub(super) fn may_lease(&mut self, at: GroupIdx) -> bool {
        self.tenure(at).is_some_and(|tenure| !tenure.lease_given_up)
    }

    // ---- the voter ----

    /// Renews a peer's grant on its heartbeat. Returns the grant epoch.
    pub(super) fn grant_support(&mut self, peer: usize) -> u64 {
        let now_ns = self.now_ns;
        self.peers[peer].granted.renew(now_ns)
    }

    /// Handles a heartbeat response.
    pub(super) fn note_support(&mut self, peer: usize, epoch: u64, sent_ns: u64) {
        let now_ns = self.now_ns;
        self.peers[peer].answered_ns = now_ns;
        self.peers[peer].round_trip_ns = now_ns.checked_sub(sent_ns);
        self.peers[peer].support.answered(epoch, sent_ns, now_ns);
    }

    /// Revokes the grants to and from a restarted peer, which no longer leads any group.
    pub(super) fn void_support(&mut self, peer: usize) {
        self.peers[peer].granted.void();
        self.peers[peer].support = Support::default();
    }

    /// Confirms a peer's leadership, and makes a lease promise if `bind`. Returns whether it made one, or `None` if
    /// this voter cannot confirm that `ballot` is the peer's and its own promised ballot.
    pub(super) fn confirm(&mut self, at: GroupIdx, peer: usize, ballot: Ballot, bind: bool) -> Option<bool> {
        let group = &self.groups[at];
        let own = ballot.member == self.address(at, peer) && group.replica.promised() == ballot;
        if !own || !group.replica.votes() || self.own_log.suspect {
            return None;
        }
        // A restarted voter waits out its lease promises only if its WAL is not empty.
        let granted = self.peers[peer].granted;
        let binds = bind && granted.holds(granted.epoch, self.now_ns) && self.writer.durable_through() > 0;
        if binds {
            let until_ns = self.now_ns + BINDING_NS;
            self.groups[at].binding = Some(Binding { peer, ballot, epoch: granted.epoch, until_ns });
        }
        Some(binds)
    }

    /// The epoch of this shard's grant to a peer; 0 if there is no valid grant.
    pub(super) fn support_epoch(&self, peer: usize) -> u64 {
        let granted = &self.peers[peer].granted;
        if granted.holds(granted.epoch, self.now_ns) { granted.epoch } else { 0 }
    }

    /// Records a voter's confirmation of `ballot` in a ReadIndex round. `bound` is the epoch of its lease promise, if
    /// any.
    pub(super) fn confirmed(
        &mut self,
        at: GroupIdx,
        peer: usize,
        ballot: Ballot,
        (round, sent_ns): (u64, u64),
        bound: Option<u64>,
    ) {
        let now_ns = self.now_ns;
        let Some(tenure) = self.tenure(at) else { return };
        if tenure.ballot != ballot || sent_ns > now_ns {
            return;
        }
        let confirmed = &mut tenure.peers[peer];
        confirmed.round = confirmed.round.max(round);
        if let Some(epoch) = bound {
            mark(Mark::VoterBound);
            (confirmed.epoch, confirmed.asked_ns) = (epoch, sent_ns);
        }
    }

    /// The peer and ballot of this voter's lease promise, while it holds.
    fn bound_to(&self, at: GroupIdx) -> Option<(usize, Ballot)> {
        let group = &self.groups[at];
        let binding = group.binding.as_ref()?;
        let lasts = binding.ballot == group.replica.promised()
            && self.now_ns < binding.until_ns
            && self.peers[binding.peer].granted.holds(binding.epoch, self.now_ns);
        lasts.then_some((binding.peer, binding.ballot))
    }

    /// Whether this replica must not campaign now: it has a lease promise, may have had one before a restart, or lacks
    /// the state to lead.
    pub(super) fn must_not_campaign(&self, at: GroupIdx) -> bool {
        let election = self.groups[at].timer.0 == Timer::Election;
        election && (!self.may_promise(at) || self.bound_to(at).is_some() || self.lacks_state(at))
    }

    /// Whether neither the log nor a checkpoint has the group's first entries. As leader, this replica could not bring
    /// a lagging follower up to date and might never commit, whereas another replica could.
    fn lacks_state(&self, at: GroupIdx) -> bool {
        self.groups[at].checkpoints.lacks
    }

    /// When this voter may start to promise ballots. After a restart it waits out any forgotten lease promise; after a
    /// migration it waits out the one made on the old shard.
    pub(super) fn promises_from(&self, at: GroupIdx) -> u64 {
        let restarted = if is(Bug::RestartForgetsSupport) { 0 } else { self.promises_from_ns };
        restarted.max(self.groups[at].promises_from_ns)
    }

    fn may_promise(&self, at: GroupIdx) -> bool {
        self.now_ns >= self.promises_from(at)
    }

    /// Until when this voter may be bound by a lease promise; 0 if it is not.
    pub(super) fn bound_until(&self, at: GroupIdx) -> u64 {
        let binding = self.groups[at].binding.as_ref().filter(|_| self.bound_to(at).is_some());
        binding.map_or(0, |binding| binding.until_ns).max(self.promises_from(at))
    }

    pub(super) fn wait_before_promising(&mut self) {
        // An empty WAL has cast no votes.
        if self.own_log.recovered_end > 0 && !self.peers.is_empty() {
            self.promises_from_ns = self.now_ns + self.drift.stretched(SUPPORT_NS);
        }
    }

    /// Releases a lease promise if `message` ends it. Returns whether to withhold the message from the replica.
    pub(super) fn withholds_message(&mut self, at: GroupIdx, peer: usize, message: &Message<Payload>) -> bool {
        match message {
            // A peer that resigns, or campaigns above its ballot, no longer leads.
            Message::Resign { ballot } | Message::PreVote { ballot, .. }
                if self.bound_to(at).is_some_and(|(to, bound)| to == peer && bound <= *ballot) =>
            {
                mark(Mark::BindingReleased);
                self.groups[at].binding = None;
                false
            }
            // Also refuse a leadership transfer while this voter may have a lease promise to another leader.
            Message::Campaign { .. } => !self.may_promise(at) || self.lacks_state(at),
            // A stalled WAL cannot persist a promise, so candidates that won this pre-vote would fail again and again.
            Message::PreVote { .. } if !self.may_promise(at) || self.bound_to(at).is_some() || self.wal_stuck() => {
                mark(Mark::PreVoteWithheld);
                true
            }
            _ => false,
        }
    }

    /// Whether to withhold a Prepare from the replica because of a lease promise or this leader's own lease. Only a
    /// leadership transfer from the promised leader's ballot overrides a lease promise.
    pub(super) fn withholds_vote(&self, at: GroupIdx, peer: usize, vote: &Vote<Payload>) -> bool {
        let Vote::Prepare { order, .. } = vote else { return false };
        let bound = self.bound_to(at).is_some_and(|(to, ballot)| to != peer && ballot != *order);
        let withholds = !self.may_promise(at) || bound || self.holds_own_lease(at);
        if withholds {
            mark(Mark::PrepareWithheld);
        }
        withholds
    }

    /// Whether this leader's own vote is part of a lease.
    fn holds_own_lease(&self, at: GroupIdx) -> bool {
        !self.peers.is_empty() && self.holds_lease(at)
    }
}

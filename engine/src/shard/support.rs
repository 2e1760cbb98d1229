//! Support, bindings and leases: how long a voter elects nobody else, and what its leader may conclude from that.
//!
//! A node's shard *supports* a peer's for [`SUPPORT_NS`] from each heartbeat that it receives. Support has an epoch: a lapse on
//! the voter's clock, or a restart of either end, begins a new one. A voter *binds* a group to its leader when the leader asks
//! for it by name (group, ballot) within the current epoch, while the voter's promise is exactly that ballot. While it is bound
//! and supports the leader's node, it neither stands for election in the group nor answers other candidates.
//!
//! A leader holds a *lease* of a group as long as a phase-2 quorum of the voters, itself included, elects nobody else. It
//! counts each voter's part from when it sent the heartbeat that the voter last answered. That is before the voter's own count
//! begins, and the leader also shortens the time by as much as two clocks may drift apart.
//!
//! Invariants: whatever a lease relies on ends at the leader before it ends at the voter, whatever their clocks show; a binding
//! holds for one ballot, one epoch of support and [`BINDING_NS`], whichever ends first; a voter that has restarted promises
//! nobody until everything it may have been bound to has lapsed; a leader that gives up its lease has none for the rest of its
//! ballot, and a former leader has none either.

use synod_core::planted::{Bug, is};
use synod_core::{Ballot, Message, Timer, Vote};

use super::Shard;
use crate::marks::{Mark, mark};
use crate::state::payload::Payload;

/// How long a heartbeat grants support. Shorter than the silence after which a leader counts as gone.
pub(crate) const SUPPORT_NS: u64 = 500_000_000;
/// How long a group stays bound; a leader that still wants its lease asks again before that. So a group whose lease nobody uses
/// finds another leader as quickly as if there were none, even if it is not told that its leader stepped down.
pub(crate) const BINDING_NS: u64 = 2_000_000_000;

const _: () = assert!(SUPPORT_NS < super::peers::PEER_LOST_NS && SUPPORT_NS < BINDING_NS);

/// By how much two clocks may drift apart.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Drift {
    percent: u64,
}

impl Drift {
    pub(crate) fn of_percent(percent: u64) -> Self {
        assert!(percent < 100, "the configuration is validated");
        Self { percent: if is(Bug::DriftIsIgnored) { 0 } else { percent } }
    }

    /// How long to count here so that `ns` is certainly not over yet on another clock.
    fn shortened(self, ns: u64) -> u64 {
        ns / 100 * (100 - self.percent)
    }

    /// How long to count here so that `ns` is certainly over on any other clock.
    pub(super) fn stretched(self, ns: u64) -> u64 {
        ns / 100 * (100 + self.percent)
    }
}

/// What a voter's shard grants a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Granted {
    epoch: u64,
    until_ns: u64,
}

impl Granted {
    /// Epochs of different processes must differ, so they begin at a random number.
    pub(crate) fn starting_at(random: u64) -> Self {
        Self { epoch: random >> 1, until_ns: 0 }
    }

    /// A heartbeat has arrived. Returns the epoch, never 0, that its support belongs to.
    fn renew(&mut self, now_ns: u64) -> u64 {
        if now_ns >= self.until_ns {
            self.void();
        }
        self.until_ns = now_ns + SUPPORT_NS;
        self.epoch
    }

    /// Ends whatever was bound to this support.
    fn void(&mut self) {
        self.epoch += 1;
        self.until_ns = 0;
    }

    fn holds(&self, epoch: u64, now_ns: u64) -> bool {
        self.epoch == epoch && now_ns < self.until_ns
    }
}

/// The support that a peer's last answer to a heartbeat grants this shard.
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
        // An answer that was overtaken by a later one, by datagram or over the connection, says nothing new.
        let sent_ns = if is(Bug::LeasesCountFromReceipt) { now_ns } else { sent_ns };
        if sent_ns > self.sent_ns {
            *self = Self { epoch, sent_ns };
        }
    }
}

/// The leader to whom a voter has bound a group.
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
    /// The last round of questions in which the peer named the ballot.
    round: u64,
    /// The epoch of support in which the peer has bound the group; 0 if it has not.
    epoch: u64,
    /// When it was asked to bind the group.
    asked_ns: u64,
}

/// A group's leader, at one ballot.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tenure {
    ballot: Ballot,
    lease_given_up: bool,
    /// When voters were last asked to bind the group.
    pub(super) bind_asked_ns: u64,
    peers: Vec<Confirmed>,
}

impl Shard {
    /// What the leader of a group keeps for its ballot; `None` unless this replica leads and takes proposals.
    pub(super) fn tenure(&mut self, at: u32) -> Option<&mut Tenure> {
        let peers = self.peers.len();
        let group = &mut self.groups[at as usize];
        let ballot = group.replica.epoch()?;
        if group.tenure.ballot != ballot {
            group.tenure = Tenure { ballot, peers: vec![Confirmed::default(); peers], ..Tenure::default() };
        }
        // Nodes may have been introduced in the meantime.
        group.tenure.peers.resize(peers, Confirmed::default());
        Some(&mut group.tenure)
    }

    /// How many other voters make a phase-2 quorum together with this one: any phase-1 quorum overlaps with it.
    fn others_needed(&self, at: u32) -> usize {
        self.groups[at as usize].replica.quorums().phase_2 - 1
    }

    /// The `needed`-th highest of the numbers that `of` returns for the group's other voters.
    fn among_voters(&self, at: u32, needed: usize, of: impl Fn(usize, &Confirmed) -> u64) -> u64 {
        let peers = &self.groups[at as usize].tenure.peers;
        let voters = peers.iter().enumerate().filter(|(peer, _)| self.address(at, *peer).learner_peer().is_none());
        let mut numbers: Vec<u64> = voters.map(|(peer, confirmed)| of(peer, confirmed)).collect();
        numbers.sort_unstable_by(|a, b| b.cmp(a));
        numbers.get(needed - 1).copied().unwrap_or(0)
    }

    /// When this leader's lease of a group ends; 0 if it has none. If the leader is a phase-2 quorum by itself, its lease never
    /// ends: nobody can be elected without it.
    pub(super) fn lease_end(&self, at: u32) -> u64 {
        let group = &self.groups[at as usize];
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
            // It counts only if bound in exactly the epoch that the last answer names.
            if confirmed.epoch == 0 || confirmed.epoch != support.epoch {
                return 0;
            }
            let supported = support.sent_ns + self.drift.shortened(SUPPORT_NS);
            supported.min(confirmed.asked_ns + self.drift.shortened(BINDING_NS))
        })
    }

    /// This machine may have been suspended, and its clock with it. What peers granted before that may have ended for them, so
    /// no read relies on it any more.
    pub(crate) fn doubt_leases(&mut self) {
        for peer in &mut self.peers {
            peer.support = Support { epoch: 0, sent_ns: self.now_ns };
        }
    }

    pub(super) fn holds_lease(&self, at: u32) -> bool {
        self.now_ns < self.lease_end(at)
    }

    /// The last round of questions in which a phase-2 quorum named this leader's ballot.
    pub(super) fn confirmed_round(&self, at: u32) -> u64 {
        let group = &self.groups[at as usize];
        let needed = self.others_needed(at);
        if needed == 0 {
            u64::MAX
        } else if group.replica.epoch().is_some_and(|ballot| ballot == group.tenure.ballot) {
            self.among_voters(at, needed, |_, confirmed| confirmed.round)
        } else {
            0
        }
    }

    /// From now on this leader serves no reads by lease at this ballot, whatever becomes of it.
    pub(super) fn give_up_lease(&mut self, at: u32) {
        if is(Bug::LeaseIsKeptInTransfer) {
            return;
        }
        if let Some(tenure) = self.tenure(at) {
            tenure.lease_given_up = true;
        }
    }

    /// Whether the group's leader may ask for its lease again.
    pub(super) fn may_lease(&mut self, at: u32) -> bool {
        self.tenure(at).is_some_and(|tenure| !tenure.lease_given_up)
    }

    // ---- the voter ----

    /// A peer's heartbeat grants it support. Returns the epoch.
    pub(super) fn grant_support(&mut self, peer: usize) -> u64 {
        let now_ns = self.now_ns;
        self.peers[peer].granted.renew(now_ns)
    }

    /// A peer has answered a heartbeat.
    pub(super) fn note_support(&mut self, peer: usize, epoch: u64, sent_ns: u64) {
        let now_ns = self.now_ns;
        self.peers[peer].answered_ns = now_ns;
        self.peers[peer].round_trip_ns = now_ns.checked_sub(sent_ns);
        self.peers[peer].support.answered(epoch, sent_ns, now_ns);
    }

    /// A peer has restarted: it no longer leads what it led, and its earlier support is void.
    pub(super) fn void_support(&mut self, peer: usize) {
        self.peers[peer].granted.void();
        self.peers[peer].support = Support::default();
    }

    /// `Some` if this voter's promise is the peer's ballot: whether it has bound the group to the peer, if asked to.
    pub(super) fn confirm(&mut self, at: u32, peer: usize, ballot: Ballot, bind: bool) -> Option<bool> {
        let group = &self.groups[at as usize];
        let own = ballot.member == self.address(at, peer) && group.replica.promised() == ballot;
        if !own || !group.replica.votes() || self.own_log.suspect {
            return None;
        }
        // Only a log that is not empty makes a restarted voter wait before it promises.
        let granted = self.peers[peer].granted;
        let binds = bind && granted.holds(granted.epoch, self.now_ns) && self.writer.durable_through() > 0;
        if binds {
            let until_ns = self.now_ns + BINDING_NS;
            self.groups[at as usize].binding = Some(Binding { peer, ballot, epoch: granted.epoch, until_ns });
        }
        Some(binds)
    }

    /// The epoch of the support that a peer has from this shard; 0 if it has none.
    pub(super) fn support_epoch(&self, peer: usize) -> u64 {
        let granted = &self.peers[peer].granted;
        if granted.holds(granted.epoch, self.now_ns) { granted.epoch } else { 0 }
    }

    /// A voter names this leader's ballot in its answer to a round, and may have bound the group.
    pub(super) fn confirmed(
        &mut self,
        at: u32,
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

    /// The peer to whom this voter has bound a group, and the ballot, while the binding lasts.
    fn bound_to(&self, at: u32) -> Option<(usize, Ballot)> {
        let group = &self.groups[at as usize];
        let binding = group.binding.as_ref()?;
        let lasts = binding.ballot == group.replica.promised()
            && self.now_ns < binding.until_ns
            && self.peers[binding.peer].granted.holds(binding.epoch, self.now_ns);
        lasts.then_some((binding.peer, binding.ballot))
    }

    /// Whether this replica must not stand for election now: it is bound to a leader, or may have been before it restarted, or
    /// it could not lead.
    pub(super) fn must_not_campaign(&self, at: u32) -> bool {
        let election = self.groups[at as usize].timer.0 == Timer::Election;
        election && (!self.may_promise(at) || self.bound_to(at).is_some() || self.lacks_state(at))
    }

    /// Whether neither the log nor a checkpoint has the group's first entries. A replica that lacks some of them too could not
    /// catch up from here, so as a leader this replica would choose nothing more, while another might.
    fn lacks_state(&self, at: u32) -> bool {
        self.groups[at as usize].checkpoints.lacks
    }

    /// When a group's promises may start to leave. A voter that has just restarted does not know to whom it was bound; one that
    /// came from another shard does.
    pub(super) fn promises_from(&self, at: u32) -> u64 {
        let restarted = if is(Bug::RestartForgetsSupport) { 0 } else { self.promises_from_ns };
        restarted.max(self.groups[at as usize].promises_from_ns)
    }

    fn may_promise(&self, at: u32) -> bool {
        self.now_ns >= self.promises_from(at)
    }

    /// Until when this voter may be bound to a group's leader; 0 if it is bound to none.
    pub(super) fn bound_until(&self, at: u32) -> u64 {
        let binding = self.groups[at as usize].binding.as_ref().filter(|_| self.bound_to(at).is_some());
        binding.map_or(0, |binding| binding.until_ns).max(self.promises_from(at))
    }

    pub(super) fn wait_before_promising(&mut self) {
        // A log that was never written has cast no votes.
        if self.own_log.recovered_end > 0 && !self.peers.is_empty() {
            self.promises_from_ns = self.now_ns + self.drift.stretched(SUPPORT_NS);
        }
    }

    /// Notes what a message says about a binding. Returns whether the message must be kept from the replica.
    pub(super) fn withholds_message(&mut self, at: u32, peer: usize, message: &Message<Payload>) -> bool {
        match message {
            // A peer that resigns, or asks for votes above its ballot, no longer leads.
            Message::Resign { ballot } | Message::PreVote { ballot, .. }
                if self.bound_to(at).is_some_and(|(to, bound)| to == peer && bound <= *ballot) =>
            {
                mark(Mark::BindingReleased);
                self.groups[at as usize].binding = None;
                false
            }
            // An order to campaign is refused too if this voter may have been bound to another leader since.
            Message::Campaign { .. } => !self.may_promise(at) || self.lacks_state(at),
            // A log that does not advance makes no promise durable: a candidate elected with this voter's support could choose
            // nothing, again and again.
            Message::PreVote { .. } if !self.may_promise(at) || self.bound_to(at).is_some() || self.wal_stuck() => {
                mark(Mark::PreVoteWithheld);
                true
            }
            _ => false,
        }
    }

    /// Whether a vote must be kept from the replica: another node's Prepare, while this replica is bound or leads by a lease.
    /// Only an order from the leader and ballot that it is bound to overrides a binding.
    pub(super) fn withholds_vote(&self, at: u32, peer: usize, vote: &Vote<Payload>) -> bool {
        let Vote::Prepare { order, .. } = vote else { return false };
        let bound = self.bound_to(at).is_some_and(|(to, ballot)| to != peer && ballot != *order);
        let withholds = !self.may_promise(at) || bound || self.holds_own_lease(at);
        if withholds {
            mark(Mark::PrepareWithheld);
        }
        withholds
    }

    /// Whether this leader's own vote is part of a lease.
    fn holds_own_lease(&self, at: u32) -> bool {
        !self.peers.is_empty() && self.holds_lease(at)
    }
}

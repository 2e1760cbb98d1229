//! Leader leases: how long a voter refuses to elect anyone else, and when the leader may therefore read locally.
//!
//! *Support* is a lease grant between two shards: each heartbeat gives its sender [`LEASE_GRANT_NS`]. A grant has
//! an id, which changes when the grant expires on the voter's clock or either end restarts. Under one id, a voter
//! makes a per-group *lease promise* if the leader requests one for exactly the voter's promised ballot. While the
//! lease promise and the grant both hold, the voter neither campaigns nor responds to other candidates.
//!
//! A leader holds a group's *lease* while it has lease promises from a phase-2 quorum, counting itself. It times each
//! grant from when it sent the last acknowledged heartbeat, which is before the voter starts timing, and subtracts the
//! maximum clock drift.
//!
//! So no other node is elected while a lease holds: a candidate needs a phase-1 quorum, every phase-1 quorum includes a
//! member of the lease's phase-2 quorum, and that member [withholds](Leadership::withholds_vote) the candidate's
//! Prepare. The exception is a leadership transfer, before which the leader gives up its lease.
//!
//! Invariants:
//! - Grants and lease promises expire at the leader before they expire at the voter, whatever times the clocks show.
//! - A lease promise ends with its ballot, when the grant id changes, or after [`LEASE_PROMISE_NS`], whichever is first.
//! - A restarted voter promises no ballot until any lease promise from before the restart has expired.
//! - A leader that gives up its lease has none for the rest of its ballot. A former leader has none.

use synod_core::{Ballot, Message, Timer, Vote};

use super::Leadership;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::grants::LEASE_GRANT_NS;
use crate::shard::peers::{PEER_LOST_NS, Peers};
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;

/// The duration of a lease promise; a leader that uses its lease renews it earlier. An unused lease therefore does not
/// delay failover, even if the voters never hear that the leader stepped down.
const LEASE_PROMISE_NS: u64 = 2_000_000_000;

const _: () = assert!(LEASE_GRANT_NS < PEER_LOST_NS && LEASE_GRANT_NS < LEASE_PROMISE_NS);

/// The maximum difference in rate between two clocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClockDrift {
    percent: u64,
}

impl ClockDrift {
    pub(super) fn from_percent(percent: u64) -> Self {
        assert!(percent < 100, "the configuration is validated");
        Self { percent }
    }

    /// A local duration after which `ns` has certainly not elapsed on any other clock.
    fn shortened(self, ns: u64) -> u64 {
        ns / 100 * (100 - self.percent)
    }

    /// A local duration after which `ns` has certainly elapsed on every other clock.
    fn stretched(self, ns: u64) -> u64 {
        ns / 100 * (100 + self.percent)
    }
}

/// A voter's promise to elect nobody but `peer` in one group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeasePromise {
    peer: PeerIdx,
    ballot: Ballot,
    grant_id: u64,
    until_ns: u64,
}

/// A peer's request that this voter confirm the peer's leadership of one group.
pub(crate) struct ConfirmationRequest {
    pub(crate) peer: PeerIdx,
    pub(crate) ballot: Ballot,
    pub(crate) wants_promise: bool,
}

/// A voter's confirmation of `ballot` in a ReadIndex round.
pub(crate) struct Confirmation {
    pub(crate) peer: PeerIdx,
    pub(crate) ballot: Ballot,
    pub(crate) round: u64,
    /// When this leader sent the round.
    pub(crate) sent_ns: u64,
    /// The grant id of the voter's lease promise, if it made one.
    pub(crate) promised_under: Option<u64>,
}

/// What a peer has confirmed to the leader of a ballot.
#[derive(Clone, Copy, Debug, Default)]
struct PeerConfirmation {
    /// The last ReadIndex round in which the peer confirmed the ballot.
    round: u64,
    /// The id of the lease grant under which the peer made its lease promise; 0 if it has made none.
    grant_id: u64,
    /// When the peer's lease promise was requested.
    requested_ns: u64,
}

/// A leader's lease state for one ballot.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseState {
    ballot: Ballot,
    given_up: bool,
    /// When lease promises were last requested.
    promise_requested_ns: u64,
    peers: Vec<PeerConfirmation>,
}

impl LeaseState {
    /// Whether to request lease promises now: in a ReadIndex round that is `due` anyway, or to renew them in time.
    pub(crate) fn request_promises(&mut self, due: bool, now_ns: u64) -> bool {
        let due = due || self.promise_requested_ns + LEASE_PROMISE_NS / 2 <= now_ns;
        if due {
            self.promise_requested_ns = now_ns;
        }
        due
    }
}

/// A group's lease, as leader and as voter.
#[derive(Default)]
pub(crate) struct GroupLease {
    /// No promise is sent before this time: a lease granted on the group's previous shard may still be valid.
    promises_from_ns: u64,
    /// This voter's lease promise to a leader.
    promise: Option<LeasePromise>,
    /// The lease state, if this replica leads.
    state: LeaseState,
}

impl Group {
    /// How many other voters complete a phase-2 quorum, which intersects every phase-1 quorum.
    fn others_needed(&self) -> usize {
        self.replica.quorums().phase_2 - 1
    }
}

impl Leadership {
    /// When this leader's lease expires; 0 if it has none. The lease of a leader that is a phase-2 quorum by itself
    /// never expires, since nobody can be elected without its vote.
    fn lease_end(&self, group: &Group, peers: &Peers) -> u64 {
        let Some(ballot) = group.replica.epoch() else { return 0 };
        let needed = group.others_needed();
        let state = &self.leases[group.idx].state;
        let is_current = state.ballot == ballot;
        if is_current && state.given_up {
            return 0;
        }
        if needed == 0 {
            return u64::MAX;
        }
        if !is_current {
            // Lease promises for an earlier ballot do not count.
            return 0;
        }
        // The lease lasts until fewer than `needed` other voters are certainly bound.
        self.quorum_value(group, needed, peers, |peer, confirmed| {
            let grant = &peers[peer].received_grant;
            // A lease promise counts only under the id of the peer's latest grant.
            if confirmed.grant_id == 0 || confirmed.grant_id != grant.id {
                return 0;
            }
            // Both durations count from when this leader sent its request, which is before the voter started to
            // count. They are shortened in case the voter's clock runs faster.
            let grant_end_ns = grant.sent_ns + self.drift.shortened(LEASE_GRANT_NS);
            let promise_end_ns = confirmed.requested_ns + self.drift.shortened(LEASE_PROMISE_NS);
            grant_end_ns.min(promise_end_ns)
        })
    }

    /// Whether this replica leads, and no other replica can have been elected.
    pub(crate) fn holds_lease(&self, group: &Group, cx: &Context, peers: &Peers) -> bool {
        cx.now_ns < self.lease_end(group, peers)
    }

    /// Whether this replica must not campaign now: it has a lease promise, may have had one before a restart, or lacks
    /// the state to lead.
    pub(super) fn must_not_campaign(&self, group: &Group, cx: &Context, peers: &Peers) -> bool {
        if self.timer(group.idx) != Timer::Election {
            return false;
        }
        // A candidate votes for itself, which would break a lease promise like a vote for any other node.
        !self.may_promise(group, cx) || self.active_promise(group, cx, peers).is_some() || group.lacks_state()
    }

    /// When this voter may start to promise ballots. After a restart it waits out any forgotten lease promise; after a
    /// migration it waits out the one made on the old shard.
    pub(super) fn promises_from(&self, group: &Group) -> u64 {
        self.promises_from_ns.max(self.leases[group.idx].promises_from_ns)
    }

    pub(crate) fn withhold_promises_until(&mut self, idx: GroupIdx, until_ns: u64) {
        self.leases[idx].promises_from_ns = until_ns;
    }

    fn may_promise(&self, group: &Group, cx: &Context) -> bool {
        cx.now_ns >= self.promises_from(group)
    }

    /// Until when this voter may be bound by a lease promise; 0 if it is not.
    pub(crate) fn lease_promised_until(&self, group: &Group, cx: &Context, peers: &Peers) -> u64 {
        let until_ns = self.active_promise(group, cx, peers).map_or(0, |promise| promise.until_ns);
        until_ns.max(self.promises_from(group))
    }

    /// At startup: waits out the lease promises that the restart has erased.
    pub(crate) fn wait_before_promising(&mut self, cx: &Context, peers: &Peers, storage: &Storage) {
        // An empty WAL has cast no votes.
        if storage.wal.recovered_end() > 0 && !peers.is_empty() {
            // A leader counts a lease promise only while the grant lasts, and the last grant began before the restart.
            // The wait is stretched in case this clock runs faster than the leader's.
            self.promises_from_ns = cx.now_ns + self.drift.stretched(LEASE_GRANT_NS);
        }
    }

    /// Releases a lease promise if `message` ends it. Returns whether to withhold the message from the replica.
    pub(crate) fn withholds_message(
        &mut self,
        group: &Group,
        peer: PeerIdx,
        message: &Message<Payload>,
        cx: &Context,
        peers: &Peers,
        storage: &Storage,
    ) -> bool {
        match message {
            // A peer that resigns, or campaigns above its ballot, no longer leads.
            Message::Resign { ballot } | Message::PreVote { ballot, .. }
                if self
                    .active_promise(group, cx, peers)
                    .is_some_and(|promise| promise.peer == peer && promise.ballot <= *ballot) =>
            {
                mark(Mark::BindingReleased);
                self.leases[group.idx].promise = None;
                false
            }
            // Also refuse a leadership transfer while this voter may have a lease promise to another leader.
            Message::Campaign { .. } => !self.may_promise(group, cx) || group.lacks_state(),
            // A stalled WAL cannot persist a promise, so candidates that won this pre-vote would fail again and again.
            Message::PreVote { .. }
                if !self.may_promise(group, cx)
                    || self.active_promise(group, cx, peers).is_some()
                    || storage.wal.is_stuck(cx) =>
            {
                mark(Mark::PreVoteWithheld);
                true
            }
            _ => false,
        }
    }

    /// Whether to withhold a Prepare from the replica because of a lease promise or this leader's own lease. Only a
    /// leadership transfer from the promised leader's ballot overrides a lease promise.
    pub(crate) fn withholds_vote(
        &self,
        group: &Group,
        peer: PeerIdx,
        vote: &Vote<Payload>,
        cx: &Context,
        peers: &Peers,
    ) -> bool {
        let Vote::Prepare { order: transferred_from, .. } = vote else { return false };
        // The promised leader may campaign again. The target of its transfer names the promised ballot, whose lease the
        // leader gave up before it told the target to campaign.
        let breaks_promise = self
            .active_promise(group, cx, peers)
            .is_some_and(|promise| promise.peer != peer && promise.ballot != *transferred_from);
        // A leader's own vote is part of its lease.
        let withholds =
            !self.may_promise(group, cx) || breaks_promise || (!peers.is_empty() && self.holds_lease(group, cx, peers));
        if withholds {
            mark(Mark::PrepareWithheld);
        }
        withholds
    }

    /// The lease state for the current ballot; `None` unless this replica leads and accepts proposals.
    pub(crate) fn lease_state(&mut self, group: &Group, peers: &Peers) -> Option<&mut LeaseState> {
        let ballot = group.replica.epoch()?;
        let state = &mut self.leases[group.idx].state;
        if state.ballot != ballot {
            // Confirmations and lease promises are for one ballot, so a new ballot starts with none.
            *state = LeaseState { ballot, ..LeaseState::default() };
        }
        // Nodes can be registered during a ballot.
        state.peers.resize(peers.len(), PeerConfirmation::default());
        Some(state)
    }

    /// The `needed`-th highest `value` among the group's other voters.
    fn quorum_value(
        &self,
        group: &Group,
        needed: usize,
        peers: &Peers,
        value: impl Fn(PeerIdx, &PeerConfirmation) -> u64,
    ) -> u64 {
        debug_assert!(needed > 0, "a leader that is a quorum by itself needs no confirmation");
        let confirmations = &self.leases[group.idx].state.peers;
        let voters = peers
            .indexes()
            .zip(confirmations)
            .filter(|(peer, _)| peers.member_id_of(group, *peer).learner_peer().is_none());
        let mut values: Vec<u64> = voters.map(|(peer, confirmed)| value(peer, confirmed)).collect();
        values.sort_unstable_by(|left, right| right.cmp(left));
        values.get(needed - 1).copied().unwrap_or(0)
    }

    /// The last ReadIndex round in which a phase-2 quorum confirmed this leader's ballot.
    pub(crate) fn confirmed_round(&self, group: &Group, peers: &Peers) -> u64 {
        let needed = group.others_needed();
        if needed == 0 {
            u64::MAX
        } else if group.replica.epoch().is_some_and(|ballot| ballot == self.leases[group.idx].state.ballot) {
            self.quorum_value(group, needed, peers, |_, confirmed| confirmed.round)
        } else {
            0
        }
    }

    /// Disables lease reads for the rest of this ballot.
    pub(super) fn give_up_lease(&mut self, group: &Group, peers: &Peers) {
        if let Some(state) = self.lease_state(group, peers) {
            state.given_up = true;
        }
    }

    /// Whether this leader may acquire or renew its lease.
    pub(crate) fn may_lease(&mut self, group: &Group, peers: &Peers) -> bool {
        self.lease_state(group, peers).is_some_and(|state| !state.given_up)
    }

    /// Confirms a peer's leadership, and makes a lease promise if the peer wants one. Returns whether it made one,
    /// or `None` if this voter cannot confirm that the ballot is the peer's and its own promised ballot.
    pub(crate) fn confirm_leader(
        &mut self,
        group: &Group,
        request: ConfirmationRequest,
        cx: &Context,
        peers: &Peers,
        storage: &Storage,
    ) -> Option<bool> {
        let ConfirmationRequest { peer, ballot, wants_promise } = request;
        // A voter that has promised a higher ballot may have elected another leader, and a voter that has lost votes
        // may have forgotten such a promise.
        let is_current = ballot.member() == peers.member_id_of(group, peer) && group.replica.promised() == ballot;
        if !is_current || !group.replica.votes() || storage.wal.has_lost_votes() {
            return None;
        }
        let granted = peers[peer].issued_grant;
        // A restarted voter waits out its lease promises only if its WAL is not empty, so an empty WAL makes none.
        let promises =
            wants_promise && granted.holds(granted.id, cx.now_ns) && storage.wal.writer().durable_through() > 0;
        if promises {
            let until_ns = cx.now_ns + LEASE_PROMISE_NS;
            self.leases[group.idx].promise = Some(LeasePromise { peer, ballot, grant_id: granted.id, until_ns });
        }
        Some(promises)
    }

    /// Records a voter's confirmation, and its lease promise if it made one.
    pub(crate) fn on_leader_confirmed(
        &mut self,
        group: &Group,
        confirmation: Confirmation,
        cx: &Context,
        peers: &Peers,
    ) {
        let Confirmation { peer, ballot, round, sent_ns, promised_under } = confirmation;
        let Some(state) = self.lease_state(group, peers) else { return };
        // A late response for another ballot proves nothing, and a send time in the future is not from this process.
        if state.ballot != ballot || sent_ns > cx.now_ns {
            return;
        }
        let confirmed = &mut state.peers[peer.position()];
        confirmed.round = confirmed.round.max(round);
        if let Some(grant_id) = promised_under {
            mark(Mark::VoterBound);
            confirmed.grant_id = grant_id;
            confirmed.requested_ns = sent_ns;
        }
    }

    /// This voter's lease promise, while its ballot, its duration and its lease grant all last.
    fn active_promise(&self, group: &Group, cx: &Context, peers: &Peers) -> Option<&LeasePromise> {
        let promise = self.leases[group.idx].promise.as_ref()?;
        let lasts = promise.ballot == group.replica.promised()
            && cx.now_ns < promise.until_ns
            && peers[promise.peer].issued_grant.holds(promise.grant_id, cx.now_ns);
        lasts.then_some(promise)
    }
}

//! Leadership transfer: on request, back to a recovered preferred leader, or because this shard [should not
//! lead](evacuation).
//!
//! Once the target keeps up, the leader pauses proposals, which queue in the group's open batches. When the target has
//! acknowledged every slot and all are chosen, the leader gives up its lease and tells the target to campaign at once
//! (Raft's TimeoutNow). If no new leader emerges in time, the old one resumes proposing, without a lease.
//!
//! A manual transfer overrides the preferred leader until another node takes over or the preferred node restarts. An
//! operator can thus drain a node before stopping it, and the node regains its groups afterwards.
//!
//! Invariants:
//! - A group has at most one transfer, and is then in [`Transfers::groups`].
//! - The leader gives up its lease, for the rest of its ballot, before it tells the target to campaign.

use crate::api::outcome::TransferError;
use crate::state::group_idx::GroupIdx;
use synod_core::planted::{AnyBug, is_any};
use synod_core::{Ballot, Message, Slot};

use super::Shard;
use super::group::OpenBatch;
use crate::api::outcome::{GroupId, NodeId};
use crate::client::protocol::{RejectionV1, ReplyV1};
use crate::codec::wire::condition::{Condition, DiskSpeed};
use crate::marks::{Mark, mark};
use crate::shard::request::ReplyTo;
use crate::state::payload::Payload;

mod evacuation;
mod fitness;
mod leaving;
mod slow_disk;

use evacuation::Evacuation;
pub(crate) use fitness::Fitness;
pub(crate) use leaving::LEAVE_TIME_MAX;
use leaving::Leaving;
use slow_disk::DiskWatch;

/// The target keeps up if it acknowledges all outstanding slots within this time. Proposals pause for about as long.
const KEEPS_UP_NS: u64 = 500_000_000;
/// The longest that a transfer pauses proposals.
const HOLD_NS: u64 = 5_000_000_000;
/// The time that the target gets to win its election, in an automatic transfer.
const TAKE_OVER_NS: u64 = 300_000_000;
/// How often the request to campaign is repeated.
const ORDER_AGAIN_NS: u64 = 100_000_000;
/// How often to check for groups to return to their preferred leaders.
const HOME_NS: u64 = 250_000_000;
/// A preferred leader regains its groups after being healthy for this long.
const WELL_NS: u64 = 5_000_000_000;
/// After a failed transfer, no groups are returned to the target for this long.
const UNWELL_NS: u64 = 30_000_000_000;
/// The timeout of a transfer to the preferred leader.
const HOME_TRY_NS: u64 = 500_000_000;
/// The initial limit on concurrent transfers to preferred leaders, so that an unhealthy target disrupts few groups.
const HOME_GROUPS_MIN: usize = 4;
/// The limit doubles after each fully successful round, up to this value.
const HOME_GROUPS_MAX: usize = 256;
/// No group is returned to a preferred leader that lags by more slots than this.
const HOME_LAG_MAX: u64 = 64;

/// A leadership transfer in progress.
pub(crate) struct Transfer {
    peer: usize,
    ballot: Ballot,
    until_ns: u64,
    /// The last proposed slot at the start of the current check that the target keeps up, and that start time.
    round: (Slot, u64),
    holds: bool,
    ordered_ns: Option<u64>,
    /// `None` for an automatic transfer.
    reply: Option<ReplyTo<Result<(), TransferError>>>,
}

impl Transfer {
    /// Whether proposals are paused.
    pub(super) fn holds(&self) -> bool {
        self.holds
    }
}

/// A shard's leadership transfers, and the state that triggers automatic ones.
pub(crate) struct Transfers {
    groups: Vec<GroupIdx>,
    home_due_ns: u64,
    /// Groups led here whose preferred leader is another node, plus stale entries.
    strays: Vec<GroupIdx>,
    /// The current limit on concurrent transfers to preferred leaders.
    home_groups: usize,
    /// Whether the last round reached that limit.
    home_full: bool,
    disk: DiskWatch,
    evacuation: Evacuation,
    leaving: Option<Leaving>,
    /// When the latest shutdown announcement of a peer expires.
    peers_leave_until_ns: u64,
}

impl Default for Transfers {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            home_due_ns: 0,
            strays: Vec::new(),
            home_groups: HOME_GROUPS_MIN,
            home_full: false,
            disk: DiskWatch::default(),
            evacuation: Evacuation::default(),
            leaving: None,
            peers_leave_until_ns: 0,
        }
    }
}

impl Transfers {
    /// Whether any transfer is in progress.
    pub(super) fn is_any(&self) -> bool {
        !self.groups.is_empty()
    }
}

impl Shard {
    /// Transfers a group's leadership at a caller's request.
    pub(crate) fn transfer(
        &mut self,
        id: GroupId,
        to: NodeId,
        timeout_ns: u64,
        reply: ReplyTo<Result<(), TransferError>>,
    ) {
        let refused = match self.groups.find(id) {
            None => Err(TransferError::UnknownGroup(id)),
            Some(_) if self.stopping => Err(TransferError::Stopping),
            Some(at) => match self.begin_transfer(at, to, timeout_ns) {
                Ok(true) => {
                    let transfer = self.groups[at].transfer.as_mut().expect("it has just begun");
                    transfer.reply = Some(reply);
                    return;
                }
                Ok(false) => Ok(()),
                Err(error) => Err(error),
            },
        };
        self.answer(reply, refused);
    }

    /// Starts a transfer. Returns false if the target is this node.
    pub(super) fn begin_transfer(&mut self, at: GroupIdx, to: NodeId, timeout_ns: u64) -> Result<bool, TransferError> {
        let group = &self.groups[at];
        let Some(ballot) = group.replica.epoch() else {
            return Err(TransferError::NotLeader { leader: self.leader_of(at) });
        };
        if group.transfer.is_some() {
            return Err(TransferError::Busy);
        }
        if to == self.node {
            self.keep(at);
            return Ok(false);
        }
        if self.made.maker.config.is_witness(to) {
            return Err(TransferError::Witness(to));
        }
        let ready = |index: &usize| {
            let peer = &self.peers[*index];
            peer.connection.is_some() && !peer.fitness.is_leaving() && self.address(at, *index).learner_peer().is_none()
        };
        let peer = self.peer_on(at, to).filter(ready);
        let peer = peer.ok_or(TransferError::NotReady(to))?;
        let transfer = Transfer {
            peer,
            ballot,
            until_ns: self.now_ns.saturating_add(timeout_ns),
            round: (group.replica.log().last(), self.now_ns),
            holds: false,
            ordered_ns: None,
            reply: None,
        };
        self.groups[at].transfer = Some(transfer);
        self.transfers.groups.push(at);
        Ok(true)
    }

    /// Steps down so that another node is elected. Returns false if this node does not lead the group.
    pub(crate) fn resign(&mut self, id: GroupId) -> bool {
        let Some(at) = self.groups.find(id) else { return false };
        let leads = self.groups[at].replica.epoch().is_some();
        if leads {
            // Let the other voters campaign first.
            self.groups[at].early_tries = 0;
            self.groups[at].sent_here = None;
            self.act(at, &[], |r, out| r.quorum_lost(out));
        }
        leads
    }

    /// Advances transfers, evacuation and graceful shutdown. Called once a turn.
    pub(super) fn step_transfers(&mut self) {
        self.watch_disk();
        let is_evacuated = self.evacuate();
        for at in std::mem::take(&mut self.transfers.groups) {
            match self.step_transfer(at) {
                None => self.transfers.groups.push(at),
                Some(end) => self.end_transfer(at, end),
            }
        }
        self.release_peers();
        self.reject_late_proposals();
        self.step_leaving(is_evacuated);
    }

    /// This shard's health report, for a heartbeat to `peer`.
    pub(super) fn condition_for(&self, peer: usize) -> Condition {
        let (disk, releases) = (&self.transfers.disk, self.peers[peer].fitness.is_released());
        let (leaving, refusals) = (self.is_leaving(), self.refusal_flags());
        Condition { sync_us: disk.typical_us(), disk: disk.speed(), leaving, releases, refusals, forwarding: true }
    }

    fn step_transfer(&mut self, at: GroupIdx) -> Option<Result<(), TransferError>> {
        let now_ns = self.now_ns;
        let group = &self.groups[at];
        let Transfer { peer, ballot, until_ns, ordered_ns, .. } = group.transfer.as_ref().expect("it is in the list");
        let (peer, ordered_ns) = (*peer, *ordered_ns);
        let expired = *until_ns <= now_ns;
        if group.replica.epoch() != Some(*ballot) {
            let leader = self.leader_of(at);
            return match leader {
                Some(node) if node == self.peers[peer].node => Some(Ok(())),
                None if !expired => None,
                leader => Some(Err(TransferError::NotLeader { leader })),
            };
        }
        if expired {
            mark(Mark::TransferFailed);
            return Some(Err(TransferError::TimedOut));
        }
        if ordered_ns.is_none() && self.peers[peer].fitness.is_leaving() {
            return Some(Err(TransferError::NotReady(self.peers[peer].node)));
        }
        let member = self.address(at, peer);
        let due = ordered_ns.is_none_or(|since| since + ORDER_AGAIN_NS <= now_ns);
        // Finish a partly proposed large entry first.
        let cuts = group.open.front().is_some_and(OpenBatch::has_begun);
        let lag = group.replica.lags(member);
        let holds = self.holds_proposals(at, lag);
        if holds && cuts && self.shuns_leadership() {
            // Extend the timeout: the parts take long on a slow disk, and later proposals would wait for them anyway.
            let transfer = self.groups[at].transfer.as_mut().expect("it is under way");
            if transfer.reply.is_none() {
                transfer.until_ns = transfer.until_ns.max(now_ns + evacuation::TRY_NS);
            }
        }
        if holds && due && !cuts && lag == Some(0) {
            // From here on, the target may become leader at any time.
            self.give_up_lease(at);
            // Earlier releases do not know that a node is shutting down, and would transfer the group straight back.
            let awaits_restart = self.is_leaving() && self.groups[at].preferred == self.node;
            let taken_over_ns = now_ns + self.timeouts.scaled(TAKE_OVER_NS) + self.election_sync_ns(at);
            let transfer = self.groups[at].transfer.as_mut().expect("it is under way");
            if transfer.ordered_ns.replace(now_ns).is_none() && transfer.reply.is_none() {
                // The request to campaign cannot be withdrawn: proposals that resumed now would get unknown outcomes.
                transfer.until_ns = transfer.until_ns.max(taken_over_ns);
            }
            let stays = transfer.reply.is_some() || awaits_restart;
            self.act(at, &[], |r, out| r.order(member, stays, out));
        }
        None
    }

    /// Whether proposals are paused. They pause only once the target keeps up, so that a lagging or unreachable target
    /// cannot stall the group.
    fn holds_proposals(&mut self, at: GroupIdx, lag: Option<u64>) -> bool {
        let now_ns = self.now_ns;
        let group = &mut self.groups[at];
        let (Some(transfer), Some(lag)) = (&mut group.transfer, lag) else { return false };
        let (last, (proposed, since_ns)) = (group.replica.log().last(), transfer.round);
        if !transfer.holds && last.0 - lag >= proposed.0 {
            if now_ns < since_ns + KEEPS_UP_NS {
                transfer.holds = true;
                transfer.until_ns = transfer.until_ns.min(now_ns + HOLD_NS);
            } else {
                transfer.round = (last, now_ns);
            }
        }
        transfer.holds
    }

    fn end_transfer(&mut self, at: GroupIdx, end: Result<(), TransferError>) {
        let Some(Transfer { peer, reply, .. }) = self.groups[at].transfer.take() else { return };
        if end.is_ok() {
            mark(Mark::Transferred);
            self.transfers.leaving.iter_mut().for_each(|leaving| leaving.count_transfer(self.now_ns));
        } else {
            if reply.is_none() && !self.is_leaving() {
                self.transfers.evacuation.back_off(self.now_ns);
            }
            (self.transfers.home_groups, self.transfers.home_full) = (HOME_GROUPS_MIN, false);
            self.peers[peer].well_ns = self.now_ns + UNWELL_NS - WELL_NS;
        }
        tracing::debug!(group = self.groups[at].names.id, to = self.peers[peer].node, ?end, "handed over");
        if let Some(reply) = reply {
            self.answer(reply, end);
        }
    }

    /// Fails the transfer of a removed or frozen group.
    pub(super) fn forget_transfer(&mut self, at: GroupIdx, error: TransferError) {
        self.transfers.groups.retain(|of| *of != at);
        self.end_transfer(at, Err(error));
    }

    /// Overrides the preferred leader if `message` is a manual transfer to this node.
    pub(super) fn note_order(&mut self, at: GroupIdx, message: &Message<Payload>) {
        if let Message::Campaign { ballot, stays: true } = message
            && *ballot == self.groups[at].replica.promised()
        {
            self.keep(at);
        }
    }

    /// Keeps the leadership on this node rather than returning it to the preferred leader.
    fn keep(&mut self, at: GroupIdx) {
        self.groups[at].sent_here = Some(self.boot_of(self.groups[at].preferred));
    }

    /// The boot id of a peer's process; 0 if unknown.
    fn boot_of(&self, node: NodeId) -> u64 {
        self.peers_on(node).next().map_or(0, |peer| peer.boot)
    }

    /// Tracks a group that this node leads, if its preferred leader is another node.
    pub(super) fn note_stray(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        if group.preferred != 0 && group.preferred != self.node && !group.stray {
            group.stray = true;
            self.transfers.strays.push(at);
        }
    }

    /// Returns groups to their preferred leaders: a few at first, more while the transfers succeed.
    pub(super) fn give_groups_home(&mut self) {
        if self.now_ns < self.transfers.home_due_ns
            || self.stopping
            || self.is_leaving()
            || self.transfers.strays.is_empty()
        {
            return;
        }
        self.transfers.home_due_ns = self.now_ns + HOME_NS;
        if !(0..self.peers.len()).any(|peer| self.is_peer_well(peer)) {
            return;
        }
        if self.transfers.home_full && self.transfers.groups.is_empty() {
            // The last round was full and had no failure.
            self.transfers.home_groups = (2 * self.transfers.home_groups).min(HOME_GROUPS_MAX);
        }
        let (mut begun, most) = (self.transfers.groups.len(), self.transfers.home_groups);
        let mut strays = std::mem::take(&mut self.transfers.strays);
        strays.retain(|at| {
            if begun >= most {
                return true;
            }
            let group = &mut self.groups[*at];
            if !group.replica.leads() || group.preferred == self.node {
                group.stray = false;
                return false;
            }
            let (home, sent_here) = (group.preferred, group.sent_here);
            let stays = sent_here == Some(self.boot_of(home));
            if !stays && self.is_well(*at, home) && self.begin_transfer(*at, home, HOME_TRY_NS) == Ok(true) {
                mark(Mark::GroupGoesHome);
                begun += 1;
            }
            true
        });
        self.transfers.home_full = begun >= most;
        strays.append(&mut self.transfers.strays);
        self.transfers.strays = strays;
    }

    /// Whether a node is healthy and caught up enough to take over the group at once.
    fn is_well(&self, at: GroupIdx, node: NodeId) -> bool {
        let Some(peer) = self.peer_on(at, node) else { return false };
        let member = self.address(at, peer);
        let lag = self.groups[at].replica.lags(member);
        lag.is_some_and(|lag| lag <= HOME_LAG_MAX) && self.is_peer_well(peer)
    }

    fn is_peer_well(&self, peer: usize) -> bool {
        let peer = &self.peers[peer];
        let has_good_disk = peer.fitness.disk() == DiskSpeed::Normal
            && self.now_ns > peer.fitness.distrusted_until_ns().saturating_add(WELL_NS);
        peer.connection.is_some()
            && !peer.lost
            && !peer.fitness.is_leaving()
            && (has_good_disk || is_any(AnyBug::GroupsReturnToSlowDisks))
            && !peer.disk_full
            && self.now_ns > peer.well_ns.saturating_add(WELL_NS)
            && self.now_ns < peer.answered_ns + self.timeouts.scaled(super::peers::PEER_LOST_NS)
    }

    /// Fails all transfers because the node is stopping.
    pub(super) fn fail_transfers(&mut self) {
        for at in std::mem::take(&mut self.transfers.groups) {
            self.end_transfer(at, Err(TransferError::Stopping));
        }
    }
}

impl From<Result<(), TransferError>> for ReplyV1 {
    fn from(end: Result<(), TransferError>) -> Self {
        match end {
            Ok(()) => Self::Done,
            Err(TransferError::NotLeader { leader }) => {
                Self::Rejected { rejection: RejectionV1::NotLeader, leader: leader.unwrap_or(0) }
            }
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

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

pub(crate) mod evacuation;
pub(crate) mod shutdown;
pub(crate) mod slow_disk;

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Ballot, Message, Slot};

use super::Leadership;
use super::elections::early_tries;
use crate::api::outcome::{NodeId, TransferError};
use crate::client::protocol::{RejectionV1, ReplyV1};
use crate::codec::wire::condition::{Condition, DiskSpeed};
use crate::config::Config;
use crate::marks::{Mark, mark};
use crate::shard::clients::Clients;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::{PEER_LOST_NS, Peers};
use crate::shard::request::ReplyTo;
use crate::shard::storage::Storage;
use crate::shard::writes::Writes;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use evacuation::Evacuation;
use shutdown::Leaving;
use slow_disk::DiskWatch;

/// The target keeps up if it acknowledges all outstanding slots within this time. Proposals pause for about as long.
const KEEPS_UP_NS: u64 = 500_000_000;
/// The longest that a transfer pauses proposals.
const HOLD_NS: u64 = 5_000_000_000;
/// The time that the target gets to win its election, in an automatic transfer.
pub(super) const TAKE_OVER_NS: u64 = 300_000_000;
/// How often the request to campaign is repeated.
pub(super) const ORDER_AGAIN_NS: u64 = 100_000_000;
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
    pub(super) peer: usize,
    pub(super) ballot: Ballot,
    pub(super) until_ns: u64,
    /// The last proposed slot at the start of the current check that the target keeps up, and that start time.
    round: (Slot, u64),
    holds: bool,
    pub(super) ordered_ns: Option<u64>,
    /// `None` for an automatic transfer.
    pub(super) reply: Option<ReplyTo<Result<(), TransferError>>>,
}

impl Transfer {
    /// Whether proposals are paused.
    pub(crate) fn holds(&self) -> bool {
        self.holds
    }
}

/// A shard's leadership transfers, and the state that triggers automatic ones.
pub(crate) struct Transfers {
    pub(super) groups: Vec<GroupIdx>,
    home_due_ns: u64,
    /// Groups led here whose preferred leader is another node, plus stale entries.
    strays: Vec<GroupIdx>,
    /// The current limit on concurrent transfers to preferred leaders.
    home_groups: usize,
    /// Whether the last round reached that limit.
    home_full: bool,
    disk: DiskWatch,
    pub(super) evacuation: Evacuation,
    pub(super) leaving: Option<Leaving>,
    /// When the latest shutdown announcement of a peer expires.
    pub(super) peers_leave_until_ns: u64,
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
    pub(crate) fn is_any(&self) -> bool {
        !self.groups.is_empty()
    }
}

/// Which node should lead a group.
#[derive(Default)]
pub(crate) struct Preference {
    /// The preferred leader's node; 0 for none.
    pub(super) preferred: u64,
    /// Set if a user transferred leadership here: the last known boot id of the preferred leader at that time.
    pub(super) sent_here: Option<u64>,
    /// In the shard's list of groups led here although another node is preferred.
    stray: bool,
}

impl Preference {
    pub(crate) fn preferred(&self) -> u64 {
        self.preferred
    }

    pub(crate) fn set_preferred(&mut self, node: u64) {
        self.preferred = node;
    }
}

impl Leadership {
    /// Starts a transfer. Returns false if the target is this node.
    pub(crate) fn begin_transfer(
        &mut self,
        at: GroupIdx,
        to: NodeId,
        timeout_ns: u64,
        cx: &Context,
        groups: &mut Groups,
        peers: &Peers,
    ) -> Result<bool, TransferError> {
        let group = &groups[at];
        let Some(ballot) = group.replica.epoch() else {
            return Err(TransferError::NotLeader { leader: groups[at].leader_of() });
        };
        if group.transfer.is_some() {
            return Err(TransferError::Busy);
        }
        if to == cx.node {
            keep(&mut groups[at], peers);
            return Ok(false);
        }
        if cx.config.is_witness(to) {
            return Err(TransferError::Witness(to));
        }
        let ready = |index: &usize| {
            let peer = &peers[*index];
            peer.connection.is_some()
                && !peer.fitness.is_leaving()
                && peers.address(&groups[at], *index).learner_peer().is_none()
        };
        let peer = peers.peer_on(&groups[at], to).filter(ready);
        let peer = peer.ok_or(TransferError::NotReady(to))?;
        let transfer = Transfer {
            peer,
            ballot,
            until_ns: cx.now_ns.saturating_add(timeout_ns),
            round: (group.replica.log().last(), cx.now_ns),
            holds: false,
            ordered_ns: None,
            reply: None,
        };
        groups[at].transfer = Some(transfer);
        self.transfers.groups.push(at);
        Ok(true)
    }

    /// This shard's health report, for a heartbeat to `peer`.
    pub(super) fn condition_for(
        &self,
        peer: usize,
        cx: &Context,
        groups: &Groups,
        peers: &Peers,
        storage: &Storage,
        writes: &Writes,
    ) -> Condition {
        let (disk, releases) = (&self.transfers.disk, peers[peer].fitness.is_released());
        let (leaving, refusals) = (self.is_leaving(), self.refusal_flags(cx, groups, storage, writes));
        Condition { sync_us: disk.typical_us(), disk: disk.speed(), leaving, releases, refusals, forwarding: true }
    }

    pub(super) fn end_transfer(
        &mut self,
        group: &mut Group,
        end: Result<(), TransferError>,
        cx: &mut Context,
        clients: &mut Clients,
        peers: &mut Peers,
    ) {
        let Some(Transfer { peer, reply, .. }) = group.transfer.take() else { return };
        if end.is_ok() {
            mark(Mark::Transferred);
            self.transfers.leaving.iter_mut().for_each(|leaving| leaving.count_transfer(cx.now_ns));
        } else {
            if reply.is_none() && !self.is_leaving() {
                self.transfers.evacuation.back_off(cx.now_ns);
            }
            (self.transfers.home_groups, self.transfers.home_full) = (HOME_GROUPS_MIN, false);
            peers[peer].well_ns = cx.now_ns + UNWELL_NS - WELL_NS;
        }
        tracing::debug!(group = group.names.id, to = peers[peer].node, ?end, "handed over");
        if let Some(reply) = reply {
            clients.answer(reply, end, cx);
        }
    }

    /// Fails the transfer of a removed or frozen group.
    pub(crate) fn forget_transfer(
        &mut self,
        at: GroupIdx,
        error: TransferError,
        cx: &mut Context,
        groups: &mut Groups,
        clients: &mut Clients,
        peers: &mut Peers,
    ) {
        self.transfers.groups.retain(|of| *of != at);
        self.end_transfer(&mut groups[at], Err(error), cx, clients, peers);
    }

    /// Tracks a group that this node leads, if its preferred leader is another node.
    pub(crate) fn note_stray(&mut self, at: GroupIdx, cx: &Context, groups: &mut Groups) {
        let group = &mut groups[at];
        if group.preference.preferred != 0 && group.preference.preferred != cx.node && !group.preference.stray {
            group.preference.stray = true;
            self.transfers.strays.push(at);
        }
    }

    /// Returns groups to their preferred leaders: a few at first, more while the transfers succeed.
    pub(crate) fn give_groups_home(&mut self, cx: &Context, groups: &mut Groups, peers: &Peers) {
        if cx.now_ns < self.transfers.home_due_ns
            || cx.stopping
            || self.is_leaving()
            || self.transfers.strays.is_empty()
        {
            return;
        }
        self.transfers.home_due_ns = cx.now_ns + HOME_NS;
        if !(0..peers.len()).any(|peer| is_peer_well(peer, cx, peers)) {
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
            let group = &mut groups[*at];
            if !group.replica.leads() || group.preference.preferred == cx.node {
                group.preference.stray = false;
                return false;
            }
            let (home, sent_here) = (group.preference.preferred, group.preference.sent_here);
            let stays = sent_here == Some(peers.boot_of(home));
            if !stays
                && is_well(&groups[*at], home, cx, peers)
                && self.begin_transfer(*at, home, HOME_TRY_NS, cx, groups, peers) == Ok(true)
            {
                mark(Mark::GroupGoesHome);
                begun += 1;
            }
            true
        });
        self.transfers.home_full = begun >= most;
        strays.append(&mut self.transfers.strays);
        self.transfers.strays = strays;
    }

    /// Fails all transfers because the node is stopping.
    pub(crate) fn fail_transfers(
        &mut self,
        cx: &mut Context,
        groups: &mut Groups,
        clients: &mut Clients,
        peers: &mut Peers,
    ) {
        for at in std::mem::take(&mut self.transfers.groups) {
            self.end_transfer(&mut groups[at], Err(TransferError::Stopping), cx, clients, peers);
        }
    }
}

/// Whether proposals are paused. They pause only once the target keeps up, so that a lagging or unreachable target
/// cannot stall the group.
pub(super) fn holds_proposals(group: &mut Group, lag: Option<u64>, cx: &Context) -> bool {
    let now_ns = cx.now_ns;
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

/// Overrides the preferred leader if `message` is a manual transfer to this node.
pub(crate) fn note_order(group: &mut Group, message: &Message<Payload>, peers: &Peers) {
    if let Message::Campaign { ballot, stays: true } = message
        && *ballot == group.replica.promised()
    {
        keep(group, peers);
    }
}

/// Keeps the leadership on this node rather than returning it to the preferred leader.
fn keep(group: &mut Group, peers: &Peers) {
    group.preference.sent_here = Some(peers.boot_of(group.preference.preferred));
}

/// Whether a node is healthy and caught up enough to take over the group at once.
fn is_well(group: &Group, node: NodeId, cx: &Context, peers: &Peers) -> bool {
    let Some(peer) = peers.peer_on(group, node) else { return false };
    let member = peers.address(group, peer);
    let lag = group.replica.lags(member);
    lag.is_some_and(|lag| lag <= HOME_LAG_MAX) && is_peer_well(peer, cx, peers)
}

fn is_peer_well(peer: usize, cx: &Context, peers: &Peers) -> bool {
    let peer = &peers[peer];
    let has_good_disk = peer.fitness.disk() == DiskSpeed::Normal
        && cx.now_ns > peer.fitness.distrusted_until_ns().saturating_add(WELL_NS);
    peer.connection.is_some()
        && !peer.lost
        && !peer.fitness.is_leaving()
        && (has_good_disk || is_any(AnyBug::GroupsReturnToSlowDisks))
        && !peer.disk_full
        && cx.now_ns > peer.well_ns.saturating_add(WELL_NS)
        && cx.now_ns < peer.answered_ns + cx.timeouts.scaled(PEER_LOST_NS)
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

impl Group {
    /// Sets the preferred leader from the config.
    pub(crate) fn prefer(&mut self, config: &Config) {
        let id = self.names.id;
        self.preference.preferred = config.preferred(id);
        self.election.set_early_tries(early_tries(config.prefers(id)));
    }
}

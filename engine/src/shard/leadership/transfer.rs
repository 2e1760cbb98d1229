//! Leadership transfer: on request, back to a recovered preferred leader, because this shard [should not
//! lead](evacuation) or [has no room](room), or because the group's [state machine has stalled](stalled_machines).
//!
//! Once the target keeps up, the leader pauses proposals, which queue in the group's open batches. When the target has
//! acknowledged every slot and all are chosen, the leader gives up its lease and tells the target to campaign at once
//! (Raft's TimeoutNow). If no new leader emerges in time, the old one resumes proposing, without a lease.
//!
//! A manual transfer overrides the preferred leader until another node takes over or the preferred node restarts. An
//! operator can thus drain a node before stopping it, and the node regains its groups afterwards.
//!
//! Invariant: the leader gives up its lease, for the rest of its ballot, before it tells the target to campaign.

pub(crate) mod evacuation;
pub(super) mod room;
pub(crate) mod shutdown;
pub(crate) mod slow_disk;
pub(crate) mod stalled_machines;

use std::collections::BTreeMap;

use synod_core::{Ballot, Message, Slot};

use super::Leadership;
use crate::api::outcome::{NodeId, TransferError};
use crate::codec::wire::condition::{Condition, DiskSpeed};
use crate::codec::wire::placement::WalRoom;
use crate::config::Config;
use crate::marks::{Mark, mark};
use crate::shard::clients::Clients;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupKind};
use crate::shard::groups::Groups;
use crate::shard::peers::{PEER_LOST_NS, Peers};
use crate::shard::storage::Storage;
use crate::shard::writes::Writes;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;
use evacuation::Evacuation;
use room::has_room_to_return;
use shutdown::Leaving;
use slow_disk::SlowDiskDetector;
use stalled_machines::ApplyDelays;

/// A transfer's target keeps up if it acknowledges all outstanding slots within this time. Proposals pause as long.
const KEEPS_UP_NS: u64 = 500_000_000;
/// The longest that a leadership transfer pauses proposals.
const PAUSE_NS_MAX: u64 = 5_000_000_000;
/// The time that the target node gets to win its election, in an automatic leadership transfer.
pub(super) const TAKE_OVER_NS: u64 = 300_000_000;
/// How often the request to campaign is repeated.
pub(super) const CAMPAIGN_RETRY_NS: u64 = 100_000_000;
/// How often to check for groups to return to their preferred leaders.
const FAILBACK_INTERVAL_NS: u64 = 250_000_000;
/// A preferred leader regains its groups after being healthy for this long.
const HEALTHY_NS: u64 = 5_000_000_000;
/// After a failed transfer, no groups are returned to the preferred leader for this long.
const FAILBACK_BACKOFF_NS: u64 = 30_000_000_000;
/// The timeout of a transfer to the preferred leader.
const FAILBACK_TIMEOUT_NS: u64 = 500_000_000;
/// The initial limit on concurrent transfers to preferred leaders, so that an unhealthy target disrupts few groups.
const FAILBACK_GROUPS_MIN: usize = 4;
/// The limit on concurrent transfers to preferred leaders doubles after each fully successful round, up to this value.
const FAILBACK_GROUPS_MAX: usize = 256;
/// No group is returned to a preferred leader that lags by more slots than this.
const FAILBACK_LAG_MAX: u64 = 64;

/// A leadership transfer in progress.
pub(crate) struct LeaderTransfer {
    pub(super) peer: PeerIdx,
    pub(super) ballot: Ballot,
    pub(super) deadline_ns: u64,
    pub(super) stage: TransferStage,
    /// Where to report the result; `None` for an automatic transfer.
    pub(super) reply: Option<ReplyTo<Result<(), TransferError>>>,
}

/// The progress of a [`LeaderTransfer`]. A transfer never returns to an earlier stage.
#[derive(Clone, Copy)]
pub(super) enum TransferStage {
    /// Proposals continue. The target keeps up if it acknowledges `slot` within [`KEEPS_UP_NS`] of `since_ns`.
    Probing { slot: Slot, since_ns: u64 },
    /// Proposals are paused, so that the target can acknowledge every slot.
    Paused,
    /// The leader has given up its lease, and last told the target to campaign at `sent_ns`. Proposals stay paused.
    CampaignRequested { sent_ns: u64 },
}

impl LeaderTransfer {
    /// Whether proposals are paused.
    pub(crate) fn pauses_proposals(&self) -> bool {
        !matches!(self.stage, TransferStage::Probing { .. })
    }

    /// Pauses proposals only once the target keeps up, so that a lagging or unreachable target cannot stall the group.
    /// `lag` is the target's, in slots.
    pub(super) fn pause_if_target_keeps_up(&mut self, group: &Group, lag: u64, now_ns: u64) {
        let last = group.replica.log().last();
        let TransferStage::Probing { slot, since_ns } = self.stage else { return };
        let acknowledged = last.0 - lag;
        if acknowledged < slot.0 {
            return;
        }
        if now_ns < since_ns + KEEPS_UP_NS {
            self.stage = TransferStage::Paused;
            self.deadline_ns = self.deadline_ns.min(now_ns + PAUSE_NS_MAX);
        } else {
            self.stage = TransferStage::Probing { slot: last, since_ns: now_ns };
        }
    }
}

/// A shard's leadership transfers, and the state that triggers automatic ones.
#[derive(Default)]
pub(crate) struct LeaderTransfers {
    pub(super) groups: BTreeMap<GroupIdx, LeaderTransfer>,
    failback_due_ns: u64,
    room_due_ns: u64,
    /// Groups led here whose preferred leader is another node, plus stale entries.
    unpreferred: Vec<GroupIdx>,
    /// The current limit on concurrent transfers to preferred leaders.
    failback_limit: usize,
    /// Whether the last round of transfers reached `failback_limit`.
    failback_full: bool,
    disk: SlowDiskDetector,
    apply_delays: ApplyDelays,
    evacuation: Evacuation,
    leaving: Option<Leaving>,
    /// When the latest shutdown announcement of a peer expires.
    pub(super) peers_leave_until_ns: u64,
}

impl LeaderTransfers {
    /// Whether any leadership transfer is in progress.
    pub(crate) fn is_busy(&self) -> bool {
        !self.groups.is_empty()
    }
}

/// Which node should lead a group.
#[derive(Default)]
pub(crate) struct Preference {
    /// The preferred leader's node; 0 for none.
    pub(super) preferred: u64,
    /// Set if a user transferred leadership here: the preferred leader's boot id as known at the transfer.
    pub(super) transferred_here: Option<u64>,
    /// In the shard's list of groups led here although another node is preferred.
    leads_unpreferred: bool,
}

impl Leadership {
    /// Sets a new replica's preferred leader from the node's config.
    pub(crate) fn add_group(&mut self, group: &Group, config: &Config) {
        let is_catalog = group.kind == GroupKind::Catalog;
        self.prefer(group.idx, if is_catalog { 0 } else { config.preferred(group.ids.id) });
        self.campaign_early(group.idx, config.prefers(if is_catalog { group.ids.home } else { group.ids.id }));
    }

    pub(crate) fn prefer(&mut self, idx: GroupIdx, node: NodeId) {
        self.preferences[idx].preferred = node;
    }

    pub(crate) fn preferred(&self, idx: GroupIdx) -> NodeId {
        self.preferences[idx].preferred
    }

    /// Overrides the preferred leader if `message` is a manual transfer to this node.
    pub(crate) fn pin_if_manual_transfer(&mut self, group: &Group, message: &Message<Payload>, peers: &Peers) {
        if let Message::Campaign { ballot, stays: true } = message
            && *ballot == group.replica.promised()
        {
            self.pin_leadership(group, peers);
        }
    }

    /// Keeps the leadership on this node rather than returning it to the preferred leader.
    fn pin_leadership(&mut self, group: &Group, peers: &Peers) {
        self.preferences[group.idx].transferred_here = Some(peers.boot_of(self.preferences[group.idx].preferred));
    }

    /// Starts a leadership transfer. Returns false if the target is this node.
    pub(crate) fn begin_transfer(
        &mut self,
        idx: GroupIdx,
        to: NodeId,
        timeout_ns: u64,
        cx: &Context,
        groups: &Groups,
        peers: &Peers,
    ) -> Result<bool, TransferError> {
        let group = &groups[idx];
        let Some(ballot) = group.replica.epoch() else {
            return Err(TransferError::NotLeader { leader: group.leader_node() });
        };
        if self.transfer(idx).is_some() {
            return Err(TransferError::Busy);
        }
        if to == cx.node {
            self.pin_leadership(group, peers);
            return Ok(false);
        }
        if cx.config.is_witness(to) {
            return Err(TransferError::Witness(to));
        }
        let is_ready = |peer_idx: &PeerIdx| {
            let peer = &peers[*peer_idx];
            peer.connection.is_some()
                && !peer.fitness.is_leaving()
                && peers.member_id_of(group, *peer_idx).learner_peer().is_none()
        };
        let peer = peers.peer_on(group, to).filter(is_ready).ok_or(TransferError::NotReady(to))?;
        let transfer = LeaderTransfer {
            peer,
            ballot,
            deadline_ns: cx.now_ns.saturating_add(timeout_ns),
            stage: TransferStage::Probing { slot: group.replica.log().last(), since_ns: cx.now_ns },
            reply: None,
        };
        self.transfers.groups.insert(idx, transfer);
        Ok(true)
    }

    /// This shard's health report, for a heartbeat to `peer`.
    pub(super) fn condition_for(
        &self,
        peer: PeerIdx,
        cx: &Context,
        groups: &Groups,
        peers: &Peers,
        storage: &Storage,
        writes: &Writes,
    ) -> Condition {
        let disk = &self.transfers.disk;
        let consents_to_shutdown = peers[peer].fitness.has_our_consent();
        let leaving = self.is_leaving();
        let refusals = self.refusal_flags(cx, groups, storage, writes);
        Condition {
            sync_us: disk.reported_us(),
            disk: disk.speed(),
            leaving,
            consents_to_shutdown,
            refusals,
            unreachable: peers.unreachable(cx),
            wal_full: storage.wal.is_at_limit(),
        }
    }

    /// Reports the result of the group's transfer, if it has one.
    pub(crate) fn end_transfer(
        &mut self,
        group: &Group,
        result: Result<(), TransferError>,
        cx: &mut Context,
        clients: &mut Clients,
        peers: &mut Peers,
    ) {
        let Some(LeaderTransfer { peer, reply, .. }) = self.transfers.groups.remove(&group.idx) else { return };
        if result.is_ok() {
            mark(Mark::Transferred);
            if let Some(leaving) = &mut self.transfers.leaving {
                leaving.count_transfer(cx.now_ns);
            }
        } else {
            if reply.is_none() && !self.is_leaving() {
                self.transfers.evacuation.back_off(cx.now_ns);
            }
            self.transfers.failback_limit = FAILBACK_GROUPS_MIN;
            self.transfers.failback_full = false;
            // The target counts as healthy `HEALTHY_NS` after this time, which is when the backoff ends.
            peers[peer].fitness.set_healthy_since(cx.now_ns + FAILBACK_BACKOFF_NS - HEALTHY_NS);
        }
        tracing::debug!(group = group.ids.id, to = peers[peer].node, ?result, "leadership transfer ended");
        if let Some(reply) = reply {
            clients.send_response(reply, result, cx);
        }
    }

    /// Tracks a group that this node leads, if its preferred leader is another node.
    pub(crate) fn track_unpreferred(&mut self, idx: GroupIdx, cx: &Context) {
        let preference = &mut self.preferences[idx];
        if preference.preferred != 0 && preference.preferred != cx.node && !preference.leads_unpreferred {
            preference.leads_unpreferred = true;
            self.transfers.unpreferred.push(idx);
        }
    }

    /// Returns groups to their preferred leaders: a few at first, more while the transfers succeed.
    pub(crate) fn return_to_preferred_leaders(
        &mut self,
        own_room: WalRoom,
        cx: &Context,
        groups: &Groups,
        peers: &Peers,
        storage: &Storage,
    ) {
        if cx.now_ns < self.transfers.failback_due_ns
            || cx.stopping
            || self.is_leaving()
            || self.transfers.unpreferred.is_empty()
        {
            return;
        }
        self.transfers.failback_due_ns = cx.now_ns + FAILBACK_INTERVAL_NS;
        if !peers.indexes().any(|peer| is_peer_healthy(peer, cx, peers)) {
            return;
        }
        self.transfers.failback_limit = self.transfers.failback_limit.max(FAILBACK_GROUPS_MIN);
        if self.transfers.failback_full && self.transfers.groups.is_empty() {
            // The last round of transfers reached the limit and had no failure.
            self.transfers.failback_limit = (2 * self.transfers.failback_limit).min(FAILBACK_GROUPS_MAX);
        }
        let mut in_progress = self.transfers.groups.len();
        let limit = self.transfers.failback_limit;
        let mut unpreferred = std::mem::take(&mut self.transfers.unpreferred);
        unpreferred.retain(|idx| {
            if in_progress >= limit {
                return true;
            }
            let group = &groups[*idx];
            if !group.replica.leads() || self.preferences[*idx].preferred == cx.node {
                self.preferences[*idx].leads_unpreferred = false;
                return false;
            }
            let preferred = self.preferences[*idx].preferred;
            let transferred_here = self.preferences[*idx].transferred_here;
            let is_pinned = transferred_here == Some(peers.boot_of(preferred));
            if !is_pinned
                && can_take_over(group, preferred, cx, peers)
                && peers
                    .peer_on(group, preferred)
                    .is_some_and(|peer| has_room_to_return(&peers[peer], group, own_room, cx, storage))
                && !self.transfers.apply_delays.is_slower(group, preferred, cx)
                && self.begin_transfer(*idx, preferred, FAILBACK_TIMEOUT_NS, cx, groups, peers) == Ok(true)
            {
                mark(Mark::GroupGoesHome);
                in_progress += 1;
            }
            true
        });
        self.transfers.failback_full = in_progress >= limit;
        unpreferred.append(&mut self.transfers.unpreferred);
        self.transfers.unpreferred = unpreferred;
    }

    /// Fails all leadership transfers because the node is stopping.
    pub(crate) fn fail_transfers(
        &mut self,
        cx: &mut Context,
        groups: &Groups,
        clients: &mut Clients,
        peers: &mut Peers,
    ) {
        while let Some(&idx) = self.transfers.groups.keys().next() {
            self.end_transfer(&groups[idx], Err(TransferError::Stopping), cx, clients, peers);
        }
    }
}

/// Whether a node is healthy, connected and caught up enough to take over the group at once.
fn can_take_over(group: &Group, node: NodeId, cx: &Context, peers: &Peers) -> bool {
    let Some(peer) = peers.peer_on(group, node) else { return false };
    let member = peers.member_id_of(group, peer);
    let lag = group.replica.lag_of(member);
    lag.is_some_and(|lag| lag <= FAILBACK_LAG_MAX)
        && is_peer_healthy(peer, cx, peers)
        && !peers.reaches_fewer_voters(group, peer, cx)
}

/// Whether a peer has been fit to lead for [`HEALTHY_NS`].
fn is_peer_healthy(peer: PeerIdx, cx: &Context, peers: &Peers) -> bool {
    let peer = &peers[peer];
    let has_good_disk = peer.fitness.disk() == DiskSpeed::Normal
        && cx.now_ns > peer.fitness.distrusted_until_ns().saturating_add(HEALTHY_NS);
    peer.is_up()
        && !peer.fitness.is_leaving()
        && has_good_disk
        && !peer.disk_full
        && cx.now_ns > peer.fitness.healthy_since_ns().saturating_add(HEALTHY_NS)
        && cx.now_ns < peer.liveness.acked_ns + peer.timeouts(cx).scaled(PEER_LOST_NS)
}

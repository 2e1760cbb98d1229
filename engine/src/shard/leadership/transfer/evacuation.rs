//! Evacuation: transfers away the leadership of all of a shard's groups, before a shutdown or while its disk is slow.
//!
//! A sweep queues the groups that have a successor, and a bounded number are transferred at a time. The next sweep
//! retries failed transfers, ranking the failed target lower.

use super::FAILBACK_LAG_MAX;
use crate::codec::wire::condition::DiskSpeed;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::leadership::Leadership;
use crate::shard::leadership::heartbeats::HEARTBEAT_NS;
use crate::shard::peers::Peers;
use crate::shard::peers::grants::LEASE_GRANT_NS;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// Enough concurrent transfers to share syncs, but few enough to finish before other voters time out.
pub(super) const TRANSFERS_MAX: usize = 256;
/// The timeout of one leadership transfer.
pub(crate) const TRANSFER_TIMEOUT_NS: u64 = 1_000_000_000;
/// The interval between scans for leaderships to transfer: during shutdown, and with a slow disk.
const SWEEP_LEAVING_NS: u64 = 2_000_000;
const SWEEP_SLOW_NS: u64 = 500_000_000;
/// The backoff after a failed transfer from a slow disk, since each attempt pauses proposals.
const RETRY_SLOW_NS: u64 = 5_000_000_000;

/// The queue of groups whose leadership is to be transferred.
#[derive(Debug, Default)]
pub(crate) struct Evacuation {
    queue: Vec<GroupIdx>,
    sweep_ns: u64,
}

impl Evacuation {
    pub(super) fn waiting(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn back_off(&mut self, now_ns: u64) {
        self.queue.clear();
        self.sweep_ns = now_ns + RETRY_SLOW_NS;
    }
}

/// How unsuitable a peer is as a group's next leader. The lowest rank wins, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SuccessorRank {
    is_disk_full: bool,
    /// The peer has not acknowledged the last few heartbeats.
    is_quiet: bool,
    reaches_fewer_voters: bool,
    has_slower_machine: bool,
    /// 0 if the peer has been healthy for a while; otherwise since when it counts as healthy.
    penalty_ns: u64,
    lags: bool,
    has_slow_disk: bool,
    is_not_preferred: bool,
    /// Spreads the groups over peers that are equally good.
    hash: u64,
}

impl Leadership {
    /// Whether this shard wants other nodes to lead its groups.
    pub(crate) fn avoids_leadership(&self) -> bool {
        self.is_leaving() || self.transfers.disk.speed() == DiskSpeed::Slow
    }

    /// Transfers leaderships away. Returns true if a scan has just found nothing to transfer, now or soon.
    pub(crate) fn evacuate(&mut self, cx: &Context, groups: &Groups, peers: &Peers) -> bool {
        if !self.avoids_leadership() || cx.stopping {
            return true;
        }
        let mut is_done = false;
        if self.transfers.evacuation.queue.is_empty() && cx.now_ns >= self.transfers.evacuation.sweep_ns {
            let leads = |idx: &GroupIdx| groups[*idx].replica.leads() && !groups[*idx].is_vacant();
            let has_successor = |idx: &GroupIdx| self.successor(*idx, groups, cx, peers).is_some();
            let queue: Vec<GroupIdx> = groups.indexes().filter(leads).filter(has_successor).collect();
            is_done = queue.is_empty() && !self.transfers.is_busy();
            let sweep_ns =
                if self.is_leaving() { cx.now_ns + SWEEP_LEAVING_NS } else { groups.next_sweep_ns(SWEEP_SLOW_NS, cx) };
            self.transfers.evacuation = Evacuation { queue, sweep_ns };
        }
        while self.transfers.groups.len() < TRANSFERS_MAX
            && let Some(idx) = self.transfers.evacuation.queue.pop()
        {
            self.transfer_to_successor(idx, cx, groups, peers);
        }
        is_done
    }

    /// Starts a group's transfer, if it has a successor and not too many transfers are in progress.
    pub(super) fn transfer_to_successor(&mut self, idx: GroupIdx, cx: &Context, groups: &Groups, peers: &Peers) {
        if self.transfers.groups.len() < TRANSFERS_MAX
            && !groups[idx].is_vacant()
            && !groups[idx].frozen
            && let Some(peer) = self.successor(idx, groups, cx, peers)
        {
            let timeout_ns = TRANSFER_TIMEOUT_NS + self.election_sync_ns(&groups[idx], peers);
            // The next scan retries a group that is already in a transfer or does not accept proposals yet.
            let _ = self.begin_transfer(idx, peers[peer].node, timeout_ns, cx, groups, peers);
        }
    }

    /// The best transfer target for a group, if any peer would be a better leader than this shard.
    fn successor(&self, idx: GroupIdx, groups: &Groups, cx: &Context, peers: &Peers) -> Option<PeerIdx> {
        let group = &groups[idx];
        let delays = &self.transfers.apply_delays;
        let now_ns = cx.now_ns;
        let configuration = group.replica.configuration();
        if !peers.has_quorums(group, configuration, cx) {
            return None;
        }
        // If no quorum remains after this node stops, the successor's proposals would only get unknown outcomes.
        if self.is_leaving() && peers.staying_voters(group).count() < group.replica.quorums().phase_2 {
            return None;
        }
        let lags = |peer: PeerIdx| {
            group.replica.lag_of(peers.member_id_of(group, peer)).is_some_and(|lag| lag > FAILBACK_LAG_MAX)
        };
        let is_eligible = |peer_idx: &PeerIdx| {
            let peer = &peers[*peer_idx];
            let has_faster_disk =
                self.transfers.disk.is_outpaced_by(peer.fitness.sync_us()) && peer.fitness.disk() == DiskSpeed::Normal;
            // A slow disk is better than a stalled state machine.
            let is_faster = match delays.stalled_ns(idx, group, cx) {
                Some(stalled_ns) => delays.outpaces(group, peer, stalled_ns),
                None => has_faster_disk && !delays.is_slower(group, peer.node, cx),
            };
            let is_better_leader = self.is_leaving() || (is_faster && !peer.disk_full);
            !peers.replica_of(group, *peer_idx).is_witness() && is_better_leader
        };
        let rank = |peer_idx: &PeerIdx| {
            let peer = &peers[*peer_idx];
            // A node that has just started refuses to campaign. After a failed transfer, `healthy_since_ns` is
            // in the future.
            let healthy_since_ns = peer.fitness.healthy_since_ns();
            let penalty_ns = if now_ns < healthy_since_ns + 2 * LEASE_GRANT_NS { healthy_since_ns } else { 0 };
            let hash = (group.ids.id ^ peer.node.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let hash = (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            SuccessorRank {
                is_disk_full: peer.disk_full,
                is_quiet: now_ns > peer.liveness.acked_ns + 3 * HEARTBEAT_NS,
                reaches_fewer_voters: peers.reaches_fewer_voters(group, *peer_idx, cx),
                has_slower_machine: delays.is_slower(group, peer.node, cx),
                penalty_ns,
                lags: lags(*peer_idx),
                has_slow_disk: peer.fitness.disk() == DiskSpeed::Slow,
                is_not_preferred: peer.node != self.preferences[idx].preferred,
                hash,
            }
        };
        peers.staying_voters(group).filter(is_eligible).min_by_key(rank)
    }
}

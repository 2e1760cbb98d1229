//! Heartbeats between shards, and the deadline of the shard's next tick.
//!
//! Heartbeats are per pair of shards, not per group. Each side sends one every [`HEARTBEAT_NS`] and acknowledges the
//! other's. A side whose heartbeat is nearly due piggybacks it on its acknowledgement, so an exchange takes three
//! writes. Heartbeats use [UDP](super::lane) where available.

use super::Shard;
use super::lane::Way;
use crate::codec::wire::{self, Heartbeat, TAKES_DATAGRAMS};
use crate::marks::{Mark, mark};

/// The heartbeat interval. A lease grant spans several intervals, so a late or retransmitted heartbeat costs neither a
/// lease nor a leader.
pub(super) const HEARTBEAT_NS: u64 = 100_000_000;
/// The interval of the maintenance tick, which announces commit indexes and reclaims WAL space.
pub(super) const BEAT_NS: u64 = 20_000_000;
/// The minimum interval between two sweeps over all groups, per group.
const SWEEP_NS: u64 = 250_000;

const _: () = assert!(4 * HEARTBEAT_NS < super::support::SUPPORT_NS && 5 * HEARTBEAT_NS < super::peers::PEER_LOST_NS);

impl Shard {
    /// The time of the next sweep over all groups: after `every_ns`, or later if many groups would keep an idle shard
    /// busy.
    pub(super) fn next_sweep_ns(&self, every_ns: u64) -> u64 {
        self.now_ns + every_ns.max(SWEEP_NS * self.groups.len() as u64)
    }

    /// Sends the heartbeats that are due.
    pub(super) fn send_heartbeats(&mut self) {
        for peer in 0..self.peers.len() {
            if self.now_ns >= self.peers[peer].heartbeat_due_ns {
                self.send_heartbeat(peer);
            }
        }
    }

    pub(super) fn send_heartbeat(&mut self, peer: usize) {
        self.peers[peer].heartbeat_due_ns = self.now_ns + HEARTBEAT_NS;
        if self.wal_stuck() {
            mark(Mark::LogStuck);
            return;
        }
        let mut heartbeat = self.heartbeat_of(peer, self.now_ns);
        heartbeat.support = self.lanes.announcement();
        self.push_question(peer, &heartbeat.encode());
    }

    pub(super) fn on_heartbeat(&mut self, peer: usize, body: &[u8], way: Way) -> Result<(), wire::Malformed> {
        let heartbeat = Heartbeat::decode(body)?;
        self.peers[peer].beat_ns = self.now_ns;
        self.peer_lives(peer);
        self.note_health(peer, &heartbeat);
        if way == Way::Connection && heartbeat.support == TAKES_DATAGRAMS {
            self.offer_lane(peer);
        }
        if !self.wal_stuck() {
            let mut ack = self.heartbeat_of(peer, heartbeat.sent_ns);
            ack.support = self.grant_support(peer);
            self.push_answer(peer, &ack.encode(), way);
        }
        // Piggyback a heartbeat that is due soon on the acknowledgement.
        if self.started && self.now_ns + HEARTBEAT_NS / 2 >= self.peers[peer].heartbeat_due_ns {
            self.send_heartbeat(peer);
        }
        Ok(())
    }

    /// Updates a peer's health. TCP and UDP heartbeats can be reordered, so the one sent last wins.
    fn note_health(&mut self, index: usize, heartbeat: &Heartbeat) {
        let peer = &mut self.peers[index];
        if heartbeat.sent_ns < peer.beat_sent_ns {
            return;
        }
        peer.beat_sent_ns = heartbeat.sent_ns;
        peer.disk_full = heartbeat.full;
        if heartbeat.full {
            peer.well_ns = peer.well_ns.max(self.now_ns);
        }
        self.on_condition(index, heartbeat.condition);
    }

    fn heartbeat_of(&self, peer: usize, sent_ns: u64) -> Heartbeat {
        let full = self.writer.starved().is_some();
        Heartbeat { sent_ns, condition: Some(self.condition_for(peer)), full, support: 0 }
    }

    /// The deadline of the next tick; 0 while any work is in progress, which needs every tick. Timers not considered
    /// here wait for the idle shard's periodic tick.
    pub(crate) fn next_tick_ns(&self) -> u64 {
        if self.is_busy() {
            return 0;
        }
        let peers = self.peers.iter().flat_map(|peer| {
            let lost = (!peer.lost).then_some(peer.beat_ns + self.timeouts.scaled(super::peers::PEER_LOST_NS));
            lost.into_iter().chain(peer.connection.map(|_| peer.heartbeat_due_ns))
        });
        let lingering = self.lingering.front().map(|(due_ns, _)| self.beat_due_ns.max(*due_ns));
        peers.chain(self.elections.next_ns()).chain(lingering).chain(self.quiet_mark_ns()).min().unwrap_or(u64::MAX)
    }

    pub(super) fn is_busy(&self) -> bool {
        let groups = !self.proposals.dirty.is_empty() || !self.beating.is_empty() || self.elections.is_any_due();
        let waits = self.proposals.slots > 0
            || self.points.waiting() > 0
            || self.large.waiting() + self.large.gathers() + self.large.holding() > 0
            || [&self.changing, &self.reads.waiting].iter().any(|list| !list.is_empty());
        let log = self.writer.open_generation().is_none()
            || self.writer.starved().is_some()
            || !self.frames.filling.is_empty()
            || !self.frames.flying.is_empty()
            || !self.reads.under_way.is_empty();
        let orders = self.transfers.is_any() || !self.trim_orders.is_empty() || self.made.is_any_order();
        let votes = self.own_log.votes_from_ns.is_some();
        self.stopping
            || self.is_leaving()
            || groups
            || waits
            || log
            || orders
            || votes
            || self.producers.are_any()
            || self.feeding.is_busy()
            || self.deferred.is_any()
            || self.sleepers.is_any()
            || self.forwarding.is_busy()
            || self.moves.is_any()
            || self.placing.is_any()
            || self.cleaning.is_any()
            || self.catch_up_limit.is_any()
    }
}

//! The failure detector: tracks peers connecting, timing out and disconnecting, and notifies their groups.

use synod_core::Replica;
use synod_transport::frame::encode_frame;

use super::events::Event;
use super::links::PeerHello;
use super::{Notice, Shard};
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;

/// The failure detector's timeouts, before [scaling](super::timeouts).
///
/// A peer is considered down after this long without a heartbeat.
pub(super) const PEER_LOST_NS: u64 = 600_000_000;
/// A connection that receives nothing for this long is presumed half-open, and is closed and redialed.
pub(super) const PEER_SILENT_NS: u64 = 3_000_000_000;
/// A peer is considered down this long after its connection breaks.
const PEER_BROKEN_NS: u64 = 100_000_000;

impl Shard {
    /// Handles a completed handshake with a peer.
    pub(crate) fn peer_connected(&mut self, node: u64, connection: u64, peer: PeerHello) {
        let PeerHello { shard, boot, log, names, seen, lost } = peer;
        let Some(at) = self.peer_for(node, shard) else { return self.notices.push(Notice::Close(connection)) };
        // Compare the WAL id too: a replacement data directory restarts the boot count, which may then coincide.
        let is_known = self.peers[at].boot != 0;
        if is_known && (self.peers[at].boot, self.peers[at].log) != (boot, log) {
            mark(Mark::PeerRestarted);
            // A restarted peer has lost its leaderships.
            self.peer_lost(at);
            self.void_support(at);
        }
        self.peer_lives(at);
        self.check_own_log(node, seen, !self.peers[at].met);
        self.check_past_log(node, lost);
        let peer = &mut self.peers[at];
        peer.connection.into_iter().for_each(|replaced| self.forwarding.forget_connection(replaced));
        peer.disconnect();
        peer.connection = Some(connection);
        peer.boot = boot;
        if peer.log != log {
            // A different WAL has its own sequence numbers.
            (peer.log, peer.log_end) = (log, 0);
        }
        peer.names = names;
        peer.met = true;
        peer.heard_ns = self.now_ns;
        peer.beat_ns = self.now_ns;
        peer.answered_ns = self.now_ns;
        peer.well_ns = self.now_ns;
        peer.fitness.update(None, self.now_ns);
        // Send a heartbeat at once: this shard's leaders need the peer's lease grant.
        peer.heartbeat_due_ns = self.now_ns;
        self.greet(at);
        self.send_names(at);
        self.send_introductions(at);
        self.groups.indexes().for_each(|group| self.connect(group, at));
    }

    /// Notifies a group's replica that a peer is reachable.
    pub(super) fn connect(&mut self, at: GroupIdx, peer: usize) {
        if self.is_counterpart(at, &self.peers[peer]) {
            let member = self.address(at, peer);
            self.act(at, &[], |r, out| r.connected(member, out));
        }
    }

    /// Notifies a new or unfrozen group of all connected peers.
    pub(super) fn connect_group(&mut self, at: GroupIdx) {
        for peer in 0..self.peers.len() {
            if self.peers[peer].connection.is_some() {
                self.connect(at, peer);
            }
        }
    }

    /// Handles a closed peer or client connection.
    pub(crate) fn disconnected(&mut self, connection: u64) {
        if self.clients.remove(connection) {
            return;
        }
        let Some(at) = self.peers.iter().position(|p| p.connection == Some(connection)) else { return };
        self.peers[at].disconnect();
        self.forwarding.forget_connection(connection);
        let (beat_ns, [broken_ns, lost_ns]) =
            (&mut self.peers[at].beat_ns, [PEER_BROKEN_NS, PEER_LOST_NS].map(|ns| self.timeouts.scaled(ns)));
        *beat_ns = (*beat_ns).min((self.now_ns + broken_ns).saturating_sub(lost_ns));
        self.pause_peer(at);
    }

    /// Notifies all replicas that a peer is unreachable.
    pub(super) fn pause_peer(&mut self, peer: usize) {
        for at in self.groups.indexes() {
            let member = self.address(at, peer);
            self.groups[at].replica.disconnected(member);
        }
    }

    /// Marks a peer as up.
    pub(super) fn peer_lives(&mut self, at: usize) {
        let peer = &mut self.peers[at];
        let node = peer.node;
        let was_down = std::mem::take(&mut peer.lost) || !peer.met;
        if was_down && self.peers_on(node).all(|peer| !peer.lost) {
            self.tell_event(Event::PeerConnected { shard: self.shard.0, node });
        }
    }

    /// Marks a peer as down.
    pub(super) fn lose_peer(&mut self, at: usize) {
        assert!(!self.peers[at].lost, "a peer is marked down once per outage");
        mark(Mark::PeerLost);
        let node_was_up = self.peers_on(self.peers[at].node).all(|peer| !peer.lost);
        self.peers[at].lost = true;
        self.peers[at].well_ns = self.now_ns;
        if node_was_up && self.peers[at].met && self.peers[at].needed {
            self.tell_event(Event::PeerLost { shard: self.shard.0, node: self.peers[at].node });
        }
        self.peer_lost(at);
    }

    fn peer_lost(&mut self, peer: usize) {
        for at in self.groups.indexes() {
            if self.groups[at].follows == Some(peer) {
                self.groups[at].follows = None;
                self.act(at, &[], Replica::leader_lost);
            }
        }
    }

    pub(super) fn push_frame(&mut self, peer: usize, kind: u8, body: &[u8]) {
        let now_us = self.now_us();
        let peer = &mut self.peers[peer];
        if peer.connection.is_some() {
            peer.stuck |= peer.outbox.push_control(encode_frame(kind, 0, body), now_us).is_err();
        }
    }

    /// Applies the heartbeat and connection timeouts.
    pub(super) fn find_silent_peers(&mut self) {
        for at in 0..self.peers.len() {
            if !self.peers[at].lost && self.now_ns > self.peers[at].beat_ns + self.timeouts.scaled(PEER_LOST_NS) {
                self.lose_peer(at);
            }
            if let Some(connection) = self.peers[at].connection
                && self.now_ns > self.peers[at].heard_ns + self.timeouts.scaled(PEER_SILENT_NS)
            {
                mark(Mark::PeerSilent);
                self.peers[at].fault = Some("receive timeout: the peer is connected but is not sending");
                self.peers[at].heard_ns = self.now_ns;
                self.notices.push(Notice::Close(connection));
                // UDP heartbeats may still arrive, but a peer without a working connection must not remain leader.
                if !self.peers[at].lost {
                    self.lose_peer(at);
                }
            }
        }
    }
}

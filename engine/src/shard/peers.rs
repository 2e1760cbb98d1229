//! Peers that come, fall silent and go, and what their groups are told of it.

use synod_core::Replica;
use synod_transport::frame::encode_frame;

use super::events::Event;
use super::links::PeerHello;
use super::{Notice, Shard};
use crate::marks::{Mark, mark};

/// Durations of the failure detector, in nanoseconds, before they are [scaled](super::timeouts).
///
/// A peer that was silent this long counts as gone.
pub(super) const PEER_LOST_NS: u64 = 600_000_000;
/// A connection on which nothing arrived for this long, not even a heartbeat, is half open: it is closed and dialled again.
pub(super) const PEER_SILENT_NS: u64 = 3_000_000_000;
/// A peer counts as gone this long after its connection broke.
const PEER_BROKEN_NS: u64 = 100_000_000;

impl Shard {
    /// A connection to a peer's shard is up.
    pub(crate) fn peer_connected(&mut self, node: u64, connection: u64, peer: PeerHello) {
        let PeerHello { shard, boot, log, names, seen, lost } = peer;
        let Some(at) = self.peer_for(node, shard) else { return self.notices.push(Notice::Close(connection)) };
        // A directory that replaces a lost one counts its starts anew, so it may be at the same one.
        let is_known = self.peers[at].boot != 0;
        if is_known && (self.peers[at].boot, self.peers[at].log) != (boot, log) {
            mark(Mark::PeerRestarted);
            // It no longer leads what it led before.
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
            // A different log, with its own sequence numbers.
            (peer.log, peer.log_end) = (log, 0);
        }
        peer.names = names;
        peer.met = true;
        peer.heard_ns = self.now_ns;
        peer.beat_ns = self.now_ns;
        peer.answered_ns = self.now_ns;
        peer.well_ns = self.now_ns;
        peer.fitness.update(None, self.now_ns);
        // Leaders here are waiting for its support.
        peer.heartbeat_due_ns = self.now_ns;
        self.greet(at);
        self.send_names(at);
        self.send_introductions(at);
        (0..self.groups.len() as u32).for_each(|group| self.connect(group, at));
    }

    /// Tells a group that what it sends to this peer arrives.
    pub(super) fn connect(&mut self, at: u32, peer: usize) {
        if self.is_counterpart(at, &self.peers[peer]) {
            let member = self.address(at, peer);
            self.act(at, &[], |r, out| r.connected(member, out));
        }
    }

    /// Tells a group that is new here, or has not listened for a while, which peers are connected.
    pub(super) fn connect_group(&mut self, at: u32) {
        for peer in 0..self.peers.len() {
            if self.peers[peer].connection.is_some() {
                self.connect(at, peer);
            }
        }
    }

    /// A connection to a peer or a client is gone.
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

    /// Nothing sent to this peer now will arrive.
    pub(super) fn pause_peer(&mut self, peer: usize) {
        for at in 0..self.groups.len() as u32 {
            let member = self.address(at, peer);
            self.groups[at as usize].replica.disconnected(member);
        }
    }

    /// A peer is there, or is heard from again.
    pub(super) fn peer_lives(&mut self, at: usize) {
        let peer = &mut self.peers[at];
        let node = peer.node;
        let is_news = std::mem::take(&mut peer.lost) || !peer.met;
        if is_news && self.peers_on(node).all(|peer| !peer.lost) {
            self.tell_event(Event::PeerConnected { shard: self.shard.0, node });
        }
    }

    /// A peer is silent: it counts as gone.
    pub(super) fn lose_peer(&mut self, at: usize) {
        mark(Mark::PeerLost);
        let was_whole = self.peers_on(self.peers[at].node).all(|peer| !peer.lost);
        self.peers[at].lost = true;
        self.peers[at].well_ns = self.now_ns;
        if was_whole && self.peers[at].met && self.peers[at].needed {
            self.tell_event(Event::PeerLost { shard: self.shard.0, node: self.peers[at].node });
        }
        self.peer_lost(at);
    }

    fn peer_lost(&mut self, peer: usize) {
        for at in 0..self.groups.len() as u32 {
            if self.groups[at as usize].follows == Some(peer) {
                self.groups[at as usize].follows = None;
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

    /// Finds peers that have been silent for too long.
    pub(super) fn find_silent_peers(&mut self) {
        for at in 0..self.peers.len() {
            if !self.peers[at].lost && self.now_ns > self.peers[at].beat_ns + self.timeouts.scaled(PEER_LOST_NS) {
                self.lose_peer(at);
            }
            if let Some(connection) = self.peers[at].connection
                && self.now_ns > self.peers[at].heard_ns + self.timeouts.scaled(PEER_SILENT_NS)
            {
                mark(Mark::PeerSilent);
                self.peers[at].fault = Some("it is silent, though connected");
                self.peers[at].heard_ns = self.now_ns;
                self.notices.push(Notice::Close(connection));
                // Its heartbeats may have arrived by datagram, but those alone do not entitle it to lead for ever.
                if !self.peers[at].lost {
                    self.lose_peer(at);
                }
            }
        }
    }
}

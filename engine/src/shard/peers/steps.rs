//! Steps that drive a replica or span many parts: a peer connects, disconnects, falls silent, or is registered or
//! forgotten.

use synod_core::Replica;
use synod_transport::datagram::Datagram;

use super::counterparts::PEERS_MAX;
use super::peer::{Peer, PeerHello};
use super::udp_heartbeats::Way;
use super::{PEER_BROKEN_NS, PEER_LOST_NS, PEER_SILENT_NS};
use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;
use crate::client::log_requests::AdminReply;
use crate::codec::wire::{HEARTBEAT, HEARTBEAT_ACK, Heartbeat};
use crate::config::introductions::Introduction;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::context::events::Event;
use crate::shard::leadership::elections::early_tries;
use crate::shard::request::Notice;
use crate::shard::requests::admin::retry;
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// The peer index for a shard that has just connected.
    fn peer_for(&mut self, node: NodeId, shard: ShardOf) -> Option<usize> {
        let place = self.peers.nodes.place(node)?;
        if self.peers.peers_on(node).any(|peer| peer.shard.is_some_and(|known| known.shards != shard.shards)) {
            if self.peers.len() + shard.shards > PEERS_MAX {
                tracing::error!(node, "too many connections: use shard counts that divide each other");
                return None;
            }
            self.resize_node(node, place, shard.shards);
        }
        debug_assert!(
            self.peers.peers_on(node).all(|peer| peer.shard.is_some_and(|other| other.shards == shard.shards))
        );
        self.peers.nodes.peers(place).iter().copied().find(|peer| self.peers[*peer].shard == Some(shard))
    }

    /// Replaces a node's peers when its shard count turns out to differ. Their state belongs to an earlier process.
    fn resize_node(&mut self, node: NodeId, place: usize, shards: usize) {
        let needed = self.peers.peers_on(node).any(|peer| peer.needed);
        self.retire_peers(place);
        self.peers.add_counterparts((node, place), shards, needed, &mut self.cx);
    }

    /// Removes a node. Its index is not reused.
    fn remove_node(&mut self, node: NodeId) {
        if let Some(place) = self.peers.nodes.place(node) {
            self.retire_peers(place);
            self.peers.nodes.places.remove(&node);
        }
    }

    fn retire_peers(&mut self, place: usize) {
        for at in self.peers.nodes.peers[place].clone() {
            if let Some(connection) = self.peers[at].connection {
                self.disconnected(connection);
                self.cx.notices.push(Notice::Close(connection));
            }
            if !self.peers[at].lost {
                self.lose_peer(at);
            }
            self.peers.void_support(at);
            (self.peers[at].shard, self.peers[at].needed) = (None, false);
        }
        self.peers.nodes.spare[place].append(&mut self.peers.nodes.peers[place]);
    }

    /// Applies the node's complete, persisted list of registrations.
    pub(crate) fn introduce(&mut self, list: Vec<Introduction>) {
        let configured = |entry: &&Introduction| self.peers.introduced.configured.contains(&entry.node);
        let others: Vec<Introduction> =
            list.iter().filter(|entry| !configured(entry) && !entry.is_tombstone()).copied().collect();
        self.peers.introduced.list = list;
        let peers = self.peers.len();
        others.into_iter().for_each(|entry| self.peers.take_in(entry, &mut self.cx));
        let mut has_changed = self.peers.len() > peers;
        for node in self.peers.forgotten().collect::<Vec<_>>() {
            has_changed |= self.forget(node);
        }
        if has_changed {
            self.regroup();
            self.catalog.look_at_placed(&self.cx, &self.groups, &mut self.peers);
        }
        (0..self.peers.len()).for_each(|peer| self.peers.send_introductions(peer, &self.cx));
    }

    /// Updates all groups after the set of nodes changed: learners may query new nodes, and preferred leaders may
    /// change.
    fn regroup(&mut self) {
        self.catalog.set_nodes(self.peers.nodes.len());
        for at in self.groups.indexes() {
            if self.groups[at].is_gone() {
                continue;
            }
            let group = &mut self.groups[at];
            group.replica.peers_grew(self.peers.nodes.len());
            let (id, config) = (group.names.id, &self.cx.config);
            if group.kind.is_visible() {
                group.preference.set_preferred(config.preferred(id));
            }
            if self.cx.started {
                self.leadership.arm_timer(at, false, &mut self.cx, &mut self.groups, &self.peers);
                if self.groups[at].replica.leads() {
                    self.leadership.note_stray(at, &self.cx, &mut self.groups);
                }
            } else {
                self.groups[at].election.set_early_tries(early_tries(config.prefers(id)));
            }
        }
    }

    /// Fences a node. Responds with a retry until all of this shard's earlier proposals for the node have an outcome.
    pub(crate) fn fence(&mut self, node: NodeId, token: u64, until_ns: u64) -> AdminReply {
        self.peers.introduced.fences.set(node, token, until_ns, self.cx.now_ns);
        if self.cx.now_ns < until_ns
            && (self.leadership.has_proposed_vote_for(node, &self.groups) || self.catalog.has_command_naming(node))
        {
            return retry(format!("node {node} is currently being given a vote or a replica"));
        }
        AdminReply::Done
    }

    /// Removes a node from the members. Returns whether it was one.
    pub(crate) fn forget(&mut self, node: NodeId) -> bool {
        if node == self.cx.node || self.peers.peers_on(node).next().is_none() {
            return false;
        }
        self.remove_node(node);
        let config = &mut self.cx.config;
        // Each group needs a preferred leader, even on a witness whose config names only forgotten nodes.
        if config.members.iter().any(|other| other.node != node && !config.is_witness(other.node)) {
            config.members.retain(|other| other.node != node);
        }
        true
    }

    /// Handles a datagram from an untrusted source. Returns whether it was accepted.
    pub(crate) fn on_datagram(&mut self, bytes: &[u8]) -> bool {
        let taken = Datagram::decode(bytes).ok().and_then(|datagram| self.take_datagram(&datagram));
        if taken.is_none() {
            mark(Mark::DatagramRefused);
            self.peers.lanes.counts.refused += 1;
        }
        taken == Some(true)
    }

    /// Returns `None` if the token is unknown or the datagram is malformed, and `Some(false)` if it is stale.
    fn take_datagram(&mut self, datagram: &Datagram<'_>) -> Option<bool> {
        let has_token = |peer: &Peer| peer.lane.as_ref().is_some_and(|udp| udp.lane.token() == datagram.token);
        let peer = self.peers.iter().position(has_token)?;
        debug_assert!(self.peers[peer].connection.is_some(), "a UDP channel ends with its connection");
        let udp = self.peers[peer].lane.as_mut().expect("the peer was found by its token");
        if !udp.lane.take(datagram.sequence) {
            mark(Mark::DatagramStale);
            self.peers.lanes.counts.stale += 1;
            return Some(false);
        }
        match datagram.kind {
            HEARTBEAT => self.on_heartbeat(peer, datagram.body, Way::Datagram).ok()?,
            HEARTBEAT_ACK => {
                let ack = Heartbeat::decode(datagram.body).ok()?;
                udp.lane.answered();
                self.peers.note_support(peer, ack.support, ack.sent_ns, &self.cx);
            }
            _ => return None,
        }
        self.peers.lanes.counts.taken += 1;
        Some(true)
    }

    /// Handles a completed handshake with a peer.
    pub(crate) fn peer_connected(&mut self, node: u64, connection: u64, peer: PeerHello) {
        let PeerHello { shard, boot, log, names, seen, lost } = peer;
        let Some(at) = self.peer_for(node, shard) else { return self.cx.notices.push(Notice::Close(connection)) };
        // Compare the WAL id too: a replacement data directory restarts the boot count, which may then coincide.
        let is_known = self.peers[at].boot != 0;
        if is_known && (self.peers[at].boot, self.peers[at].log) != (boot, log) {
            mark(Mark::PeerRestarted);
            // A restarted peer has lost its leaderships.
            self.peer_lost(at);
            self.peers.void_support(at);
        }
        self.peers.peer_lives(at, &self.cx);
        self.storage.check_own_log(node, seen, !self.peers[at].met, &mut self.cx);
        self.storage.check_past_log(node, lost, &mut self.cx);
        let peer = &mut self.peers[at];
        peer.connection.into_iter().for_each(|replaced| self.writes.forwarding().forget_connection(replaced));
        peer.disconnect();
        peer.connection = Some(connection);
        peer.boot = boot;
        if peer.log != log {
            // A different WAL has its own sequence numbers.
            (peer.log, peer.log_end) = (log, 0);
        }
        peer.names = names;
        peer.met = true;
        peer.heard_ns = self.cx.now_ns;
        peer.beat_ns = self.cx.now_ns;
        peer.answered_ns = self.cx.now_ns;
        peer.well_ns = self.cx.now_ns;
        peer.fitness.update(None, self.cx.now_ns);
        // Send a heartbeat at once: this shard's leaders need the peer's lease grant.
        peer.heartbeat_due_ns = self.cx.now_ns;
        self.catalog.greet(at, &self.cx, &self.groups, &mut self.peers);
        self.catalog.send_names(at, &self.cx, &mut self.peers);
        self.peers.send_introductions(at, &self.cx);
        self.groups.indexes().for_each(|group| self.connect(group, at));
    }

    /// Notifies a group's replica that a peer is reachable.
    pub(crate) fn connect(&mut self, at: GroupIdx, peer: usize) {
        if self.peers.is_counterpart(&self.groups[at], &self.peers[peer]) {
            let member = self.peers.address(&self.groups[at], peer);
            self.act(at, &[], |r, out| r.connected(member, out));
        }
    }

    /// Notifies a new or unfrozen group of all connected peers.
    pub(crate) fn connect_group(&mut self, at: GroupIdx) {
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
        let Some(at) = self.peers.peer_with(connection) else { return };
        self.peers[at].disconnect();
        self.writes.forwarding().forget_connection(connection);
        let (beat_ns, [broken_ns, lost_ns]) =
            (&mut self.peers[at].beat_ns, [PEER_BROKEN_NS, PEER_LOST_NS].map(|ns| self.cx.timeouts.scaled(ns)));
        *beat_ns = (*beat_ns).min((self.cx.now_ns + broken_ns).saturating_sub(lost_ns));
        self.peers.pause_peer(at, &mut self.groups);
    }

    /// Marks a peer as down.
    fn lose_peer(&mut self, at: usize) {
        assert!(!self.peers[at].lost, "a peer is marked down once per outage");
        mark(Mark::PeerLost);
        let node_was_up = self.peers.peers_on(self.peers[at].node).all(|peer| !peer.lost);
        self.peers[at].lost = true;
        self.peers[at].well_ns = self.cx.now_ns;
        if node_was_up && self.peers[at].met && self.peers[at].needed {
            self.cx.tell_event(Event::PeerLost { shard: self.cx.shard, node: self.peers[at].node });
        }
        self.peer_lost(at);
    }

    fn peer_lost(&mut self, peer: usize) {
        for at in self.groups.indexes() {
            if self.groups[at].election.follows() == Some(peer) {
                self.groups[at].election.forget_leader();
                self.act(at, &[], Replica::leader_lost);
            }
        }
    }

    /// Applies the heartbeat and connection timeouts.
    pub(crate) fn find_silent_peers(&mut self) {
        for at in 0..self.peers.len() {
            if !self.peers[at].lost && self.cx.now_ns > self.peers[at].beat_ns + self.cx.timeouts.scaled(PEER_LOST_NS) {
                self.lose_peer(at);
            }
            if let Some(connection) = self.peers[at].connection
                && self.cx.now_ns > self.peers[at].heard_ns + self.cx.timeouts.scaled(PEER_SILENT_NS)
            {
                mark(Mark::PeerSilent);
                self.peers[at].fault = Some("receive timeout: the peer is connected but is not sending");
                self.peers[at].heard_ns = self.cx.now_ns;
                self.cx.notices.push(Notice::Close(connection));
                // UDP heartbeats may still arrive, but a peer without a working connection must not remain leader.
                if !self.peers[at].lost {
                    self.lose_peer(at);
                }
            }
        }
    }
}

//! Steps that drive a replica or span many parts: a peer connects, disconnects, falls silent, or is registered or
//! forgotten.

use synod_core::Replica;
use synod_transport::datagram::Datagram;

use super::counterparts::PEERS_MAX;
use super::peer::{Peer, PeerHello};
use super::udp_heartbeats::HeartbeatPath;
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
use crate::shard::request::retry;
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// The peer index for a shard that has just connected.
    fn peer_for(&mut self, node: NodeId, shard: ShardOf) -> Option<usize> {
        let place = self.peers.nodes.index_of(node)?;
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
        if let Some(place) = self.peers.nodes.index_of(node) {
            self.retire_peers(place);
            self.peers.nodes.by_id.remove(&node);
        }
    }

    fn retire_peers(&mut self, place: usize) {
        for idx in self.peers.nodes.peers[place].clone() {
            if let Some(connection) = self.peers[idx].connection {
                self.disconnected(connection);
                self.cx.notices.push(Notice::Close(connection));
            }
            if !self.peers[idx].lost {
                self.mark_peer_down(idx);
            }
            self.peers.revoke_support(idx);
            (self.peers[idx].shard, self.peers[idx].needed) = (None, false);
        }
        self.peers.nodes.retired[place].append(&mut self.peers.nodes.peers[place]);
    }

    /// Applies the node's complete, persisted list of registrations.
    pub(crate) fn set_registrations(&mut self, list: Vec<Introduction>) {
        let configured = |entry: &&Introduction| self.peers.registry.configured.contains(&entry.node);
        let others: Vec<Introduction> =
            list.iter().filter(|entry| !configured(entry) && !entry.is_tombstone()).copied().collect();
        self.peers.registry.list = list;
        let peers = self.peers.len();
        others.into_iter().for_each(|entry| self.peers.register_node(entry, &mut self.cx));
        let mut has_changed = self.peers.len() > peers;
        for node in self.peers.forgotten_nodes().collect::<Vec<_>>() {
            has_changed |= self.forget_node(node);
        }
        if has_changed {
            self.on_nodes_changed();
            self.catalog.schedule_all_placed(&self.cx, &self.groups, &mut self.peers);
        }
        (0..self.peers.len()).for_each(|peer| self.peers.send_registrations(peer, &self.cx));
    }

    /// Updates all groups after the set of nodes changed: learners may query new nodes, and preferred leaders may
    /// change.
    fn on_nodes_changed(&mut self) {
        self.catalog.set_nodes(self.peers.nodes.len());
        for idx in self.groups.indexes() {
            if self.groups[idx].is_vacant() {
                continue;
            }
            let group = &mut self.groups[idx];
            group.replica.set_peer_count(self.peers.nodes.len());
            let (id, config) = (group.ids.id, &self.cx.config);
            if group.kind.is_user_group() {
                group.preference.set_preferred(config.preferred(id));
            }
            if self.cx.started {
                self.leadership.arm_timer(idx, false, &mut self.cx, &mut self.groups, &self.peers);
                if self.groups[idx].replica.leads() {
                    self.leadership.track_unpreferred(idx, &self.cx, &mut self.groups);
                }
            } else {
                self.groups[idx].election.set_early_tries(early_tries(config.prefers(id)));
            }
        }
    }

    /// Fences a node. Responds with a retry until all of this shard's earlier proposals for the node have an outcome.
    pub(crate) fn fence(&mut self, node: NodeId, token: u64, until_ns: u64) -> AdminReply {
        self.peers.registry.fences.set(node, token, until_ns, self.cx.now_ns);
        if self.cx.now_ns < until_ns
            && (self.leadership.has_proposed_vote_for(node, &self.groups) || self.catalog.has_command_naming(node))
        {
            return retry(format!("node {node} is currently being given a vote or a replica"));
        }
        AdminReply::Done
    }

    /// Removes a node from the members. Returns whether it was one.
    pub(crate) fn forget_node(&mut self, node: NodeId) -> bool {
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
        let taken = Datagram::decode(bytes).ok().and_then(|datagram| self.accept_datagram(&datagram));
        if taken.is_none() {
            mark(Mark::DatagramRefused);
            self.peers.udp.counts.refused += 1;
        }
        taken == Some(true)
    }

    /// Returns `None` if the token is unknown or the datagram is malformed, and `Some(false)` if it is stale.
    fn accept_datagram(&mut self, datagram: &Datagram<'_>) -> Option<bool> {
        let has_token = |peer: &Peer| peer.udp.as_ref().is_some_and(|udp| udp.lane.token() == datagram.token);
        let peer = self.peers.iter().position(has_token)?;
        debug_assert!(self.peers[peer].connection.is_some(), "a UDP channel ends with its connection");
        let udp = self.peers[peer].udp.as_mut().expect("the peer was found by its token");
        if !udp.lane.take(datagram.sequence) {
            mark(Mark::DatagramStale);
            self.peers.udp.counts.stale += 1;
            return Some(false);
        }
        match datagram.kind {
            HEARTBEAT => self.on_heartbeat(peer, datagram.body, HeartbeatPath::Datagram).ok()?,
            HEARTBEAT_ACK => {
                let ack = Heartbeat::decode(datagram.body).ok()?;
                udp.lane.on_response();
                self.peers.on_heartbeat_response(peer, ack.support, ack.sent_ns, &self.cx);
            }
            _ => return None,
        }
        self.peers.udp.counts.taken += 1;
        Some(true)
    }

    /// Handles a completed handshake with a peer.
    pub(crate) fn peer_connected(&mut self, node: u64, connection: u64, peer: PeerHello) {
        let PeerHello { shard, boot, log, replica_ids: names, seen, lost } = peer;
        let Some(idx) = self.peer_for(node, shard) else { return self.cx.notices.push(Notice::Close(connection)) };
        // Compare the WAL id too: a replacement data directory restarts the boot count, which may then coincide.
        let is_known = self.peers[idx].boot != 0;
        if is_known && (self.peers[idx].boot, self.peers[idx].log) != (boot, log) {
            mark(Mark::PeerRestarted);
            // A restarted peer has lost its leaderships.
            self.on_leader_peer_lost(idx);
            self.peers.revoke_support(idx);
        }
        self.peers.mark_peer_up(idx, &self.cx);
        self.storage.check_own_log(node, seen, !self.peers[idx].has_connected, &mut self.cx);
        self.storage.check_resharded_log(node, lost, &mut self.cx);
        let peer = &mut self.peers[idx];
        peer.connection.into_iter().for_each(|replaced| self.writes.forwarding().forget_connection(replaced));
        peer.disconnect();
        peer.connection = Some(connection);
        peer.boot = boot;
        if peer.log != log {
            // A different WAL has its own sequence numbers.
            (peer.log, peer.log_end) = (log, 0);
        }
        peer.replica_ids = names;
        peer.has_connected = true;
        peer.received_ns = self.cx.now_ns;
        peer.heartbeat_ns = self.cx.now_ns;
        peer.acked_ns = self.cx.now_ns;
        peer.healthy_since_ns = self.cx.now_ns;
        peer.fitness.update(None, self.cx.now_ns);
        // Send a heartbeat at once: this shard's leaders need the peer's lease grant.
        peer.heartbeat_due_ns = self.cx.now_ns;
        self.catalog.greet(idx, &self.cx, &self.groups, &mut self.peers);
        self.catalog.send_replica_ids(idx, &self.cx, &mut self.peers);
        self.peers.send_registrations(idx, &self.cx);
        self.groups.indexes().for_each(|group| self.notify_connected(group, idx));
    }

    /// Notifies a group's replica that a peer is reachable.
    pub(crate) fn notify_connected(&mut self, idx: GroupIdx, peer: usize) {
        if self.peers.is_counterpart(&self.groups[idx], &self.peers[peer]) {
            let member = self.peers.member_id_of(&self.groups[idx], peer);
            self.step_replica(idx, &[], |r, out| r.connected(member, out));
        }
    }

    /// Notifies a new or unfrozen group of all connected peers.
    pub(crate) fn connect_group(&mut self, idx: GroupIdx) {
        for peer in 0..self.peers.len() {
            if self.peers[peer].connection.is_some() {
                self.notify_connected(idx, peer);
            }
        }
    }

    /// Handles a closed peer or client connection.
    pub(crate) fn disconnected(&mut self, connection: u64) {
        if self.clients.remove(connection) {
            return;
        }
        let Some(idx) = self.peers.peer_by_connection(connection) else { return };
        self.peers[idx].disconnect();
        self.writes.forwarding().forget_connection(connection);
        let (beat_ns, [broken_ns, lost_ns]) =
            (&mut self.peers[idx].heartbeat_ns, [PEER_BROKEN_NS, PEER_LOST_NS].map(|ns| self.cx.timeouts.scaled(ns)));
        *beat_ns = (*beat_ns).min((self.cx.now_ns + broken_ns).saturating_sub(lost_ns));
        self.peers.pause_peer(idx, &mut self.groups);
    }

    /// Marks a peer as down.
    fn mark_peer_down(&mut self, idx: usize) {
        assert!(!self.peers[idx].lost, "a peer is marked down once per outage");
        mark(Mark::PeerLost);
        let node_was_up = self.peers.peers_on(self.peers[idx].node).all(|peer| !peer.lost);
        self.peers[idx].lost = true;
        self.peers[idx].healthy_since_ns = self.cx.now_ns;
        if node_was_up && self.peers[idx].has_connected && self.peers[idx].needed {
            self.cx.emit_event(Event::PeerLost { shard: self.cx.shard, node: self.peers[idx].node });
        }
        self.on_leader_peer_lost(idx);
    }

    fn on_leader_peer_lost(&mut self, peer: usize) {
        for idx in self.groups.indexes() {
            if self.groups[idx].election.follows() == Some(peer) {
                self.groups[idx].election.forget_leader();
                self.step_replica(idx, &[], Replica::leader_lost);
            }
        }
    }

    /// Applies the heartbeat and connection timeouts.
    pub(crate) fn check_peer_timeouts(&mut self) {
        for idx in 0..self.peers.len() {
            if !self.peers[idx].lost
                && self.cx.now_ns > self.peers[idx].heartbeat_ns + self.cx.timeouts.scaled(PEER_LOST_NS)
            {
                self.mark_peer_down(idx);
            }
            if let Some(connection) = self.peers[idx].connection
                && self.cx.now_ns > self.peers[idx].received_ns + self.cx.timeouts.scaled(PEER_SILENT_NS)
            {
                mark(Mark::PeerSilent);
                self.peers[idx].close_reason = Some("receive timeout: the peer is connected but is not sending");
                self.peers[idx].received_ns = self.cx.now_ns;
                self.cx.notices.push(Notice::Close(connection));
                // UDP heartbeats may still arrive, but a peer without a working connection must not remain leader.
                if !self.peers[idx].lost {
                    self.mark_peer_down(idx);
                }
            }
        }
    }
}

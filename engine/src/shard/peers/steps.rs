//! The steps that notify the groups when a peer connects, disconnects or times out, or when a node is registered,
//! resharded or forgotten. Also receives UDP heartbeats.

use synod_core::Replica;
use synod_transport::datagram::Datagram;

use super::counterparts::PEERS_MAX;
use super::peer::{Peer, PeerHello};
use super::udp_heartbeats::HeartbeatPath;
use super::{PEER_BROKEN_NS, PEER_LOST_NS, PEER_SILENT_NS};
use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;
use crate::codec::wire::{HEARTBEAT, HEARTBEAT_ACK, Heartbeat};
use crate::config::introductions::Introductions;
use crate::marks::{Mark, mark};
use crate::protocol::log_requests::{AdminReply, retry};
use crate::shard::Shard;
use crate::shard::context::Notice;
use crate::shard::context::due::Part;
use crate::shard::context::events::Event;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// What became of a received datagram.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DatagramVerdict {
    Accepted,
    /// The UDP channel has rejected the sequence number.
    Stale,
    /// The token is unknown, or the datagram is malformed.
    Refused,
}

impl Shard {
    /// The peer index for a shard that has just connected.
    fn peer_for(&mut self, node: NodeId, shard: ShardOf) -> Option<PeerIdx> {
        let node_idx = self.peers.nodes.index_of(node)?;
        let is_resharded =
            self.peers.peers_on(node).any(|peer| peer.shard.is_some_and(|known| known.shards != shard.shards));
        if is_resharded {
            if self.peers.len() + shard.shards > PEERS_MAX {
                tracing::error!(node, "too many connections: use shard counts that divide each other");
                return None;
            }
            // The node was resharded, so its peers' state belongs to an earlier process.
            let needed = self.peers.peers_on(node).any(|peer| peer.need.by_this_shard);
            self.retire_peers(node_idx);
            self.peers.add_counterparts(node, node_idx, shard.shards, needed, &mut self.cx);
        }
        debug_assert!(
            self.peers.peers_on(node).all(|peer| peer.shard.is_some_and(|other| other.shards == shard.shards))
        );
        self.peers.nodes.peers(node_idx).iter().copied().find(|peer| self.peers[*peer].shard == Some(shard))
    }

    /// Disconnects a node's peers and marks them as down. Their indexes stay reserved for that node.
    fn retire_peers(&mut self, node_idx: usize) {
        for peer in self.peers.nodes.peers[node_idx].clone() {
            if let Some(connection) = self.peers[peer].connection {
                self.disconnected(connection);
                self.cx.notices.push(Notice::Close(connection));
            }
            if !self.peers[peer].liveness.lost {
                self.mark_peer_down(peer);
            }
            self.peers.revoke_lease_grants(peer);
            self.peers[peer].shard = None;
            self.peers[peer].need.by_this_shard = false;
            self.peers.revision += 1;
        }
        self.peers.nodes.retired[node_idx].append(&mut self.peers.nodes.peers[node_idx]);
    }

    /// Applies all that the node has persisted about the other nodes.
    pub(crate) fn set_registrations(&mut self, known: Introductions) {
        let mut others = known.nodes();
        others.retain(|entry| !self.peers.registry.configured.contains(&entry.node));
        self.peers.registry.known = known;
        let peers_before = self.peers.len();
        for entry in others {
            self.peers.register_node(entry, &mut self.cx);
        }
        let mut has_changed = self.peers.len() > peers_before;
        for node in self.peers.forgotten_nodes().collect::<Vec<_>>() {
            if self.forget_node(node) {
                has_changed = true;
            }
        }
        if has_changed {
            self.on_nodes_changed();
            self.catalog.schedule_all_placed(&self.groups);
            self.cx.due.mark(Part::Catalog);
        }
        for peer in self.peers.indexes() {
            self.peers.send_registrations(peer);
        }
    }

    /// Updates all groups after the set of nodes changed: learners may query new nodes, and preferred leaders may
    /// change.
    fn on_nodes_changed(&mut self) {
        self.catalog.set_node_count(self.peers.nodes.len());
        for idx in self.groups.indexes() {
            if self.groups[idx].is_vacant() {
                continue;
            }
            let group = &mut self.groups[idx];
            group.replica.set_peer_count(self.peers.nodes.len());
            let id = group.ids.id;
            let config = &self.cx.config;
            // A placed group prefers one of its own nodes.
            if group.kind.is_user_group() && group.placed.is_none() {
                self.leadership.prefer(idx, config.preferred(id));
            }
            if self.cx.started {
                self.arm_timer(idx);
                if self.groups[idx].replica.leads() {
                    self.leadership.track_unpreferred(idx, &self.cx);
                }
            } else {
                self.leadership.campaign_early(idx, config.prefers(id));
            }
        }
    }

    /// Bars a node from new votes and replicas. Responds with a retry until earlier proposals for it have an outcome.
    pub(crate) fn ban(&mut self, node: NodeId, token: u64, until_ns: u64) -> AdminReply {
        self.peers.registry.bans.set(node, token, until_ns, self.cx.now_ns);
        if self.cx.now_ns < until_ns
            && (self.leadership.has_proposed_vote_for(node) || self.catalog.has_command_naming(node))
        {
            return retry(format!("node {node} is currently being given a vote or a replica"));
        }
        AdminReply::Done
    }

    /// Removes a node from the members. Returns whether it was one. Its node index is not reused.
    fn forget_node(&mut self, node: NodeId) -> bool {
        let Some(node_idx) = self.peers.nodes.index_of(node) else { return false };
        if node == self.cx.node || self.peers.nodes.peers(node_idx).is_empty() {
            return false;
        }
        self.retire_peers(node_idx);
        self.peers.nodes.by_id.remove(&node);
        let config = &mut self.cx.config;
        // Each group needs a preferred leader, even on a witness whose config names only removed nodes.
        if config.members.iter().any(|other| other.node != node && !config.is_witness(other.node)) {
            config.members.retain(|other| other.node != node);
        }
        true
    }

    /// Handles a datagram from an untrusted source. Returns whether it was accepted.
    pub(crate) fn on_datagram(&mut self, bytes: &[u8]) -> bool {
        let verdict = match Datagram::decode(bytes) {
            Ok(datagram) => self.receive_datagram(&datagram),
            Err(_) => DatagramVerdict::Refused,
        };
        match verdict {
            DatagramVerdict::Accepted => self.peers.udp.counts.taken += 1,
            DatagramVerdict::Stale => {
                mark(Mark::DatagramStale);
                self.peers.udp.counts.stale += 1;
            }
            DatagramVerdict::Refused => {
                mark(Mark::DatagramRefused);
                self.peers.udp.counts.refused += 1;
            }
        }
        verdict == DatagramVerdict::Accepted
    }

    fn receive_datagram(&mut self, datagram: &Datagram<'_>) -> DatagramVerdict {
        let has_token = |peer: &Peer| peer.udp.as_ref().is_some_and(|udp| udp.lane.token() == datagram.token);
        let Some(peer) = self.peers.indexes().find(|peer| has_token(&self.peers[*peer])) else {
            return DatagramVerdict::Refused;
        };
        debug_assert!(self.peers[peer].connection.is_some(), "a UDP channel ends with its connection");
        let udp = self.peers[peer].udp.as_mut().expect("the peer was found by its token");
        if !udp.lane.take(datagram.sequence) {
            return DatagramVerdict::Stale;
        }
        match datagram.kind {
            HEARTBEAT => match self.on_heartbeat(peer, datagram.body, HeartbeatPath::Datagram) {
                Ok(()) => DatagramVerdict::Accepted,
                Err(_) => DatagramVerdict::Refused,
            },
            HEARTBEAT_ACK => {
                let Ok(ack) = Heartbeat::decode(datagram.body) else { return DatagramVerdict::Refused };
                udp.lane.on_response();
                self.peers.on_heartbeat_response(peer, ack.support, ack.sent_ns, &self.cx);
                DatagramVerdict::Accepted
            }
            _ => DatagramVerdict::Refused,
        }
    }

    /// Handles a completed handshake with a peer.
    pub(crate) fn peer_connected(&mut self, node: u64, connection: u64, hello: PeerHello) {
        let PeerHello { shard, version, boot, log, replica_ids, seen, lost } = hello;
        let Some(peer) = self.peer_for(node, shard) else {
            self.cx.notices.push(Notice::Close(connection));
            return;
        };
        if self.peers[peer].process.has_restarted(boot, log) {
            mark(Mark::PeerRestarted);
            // A restarted peer has lost its leaderships.
            self.on_leader_peer_lost(peer);
            self.peers.revoke_lease_grants(peer);
        }
        self.peers.mark_peer_up(peer, &self.cx);
        self.storage.wal.check_own_log(node, seen, !self.peers[peer].liveness.has_connected, &mut self.cx);
        self.storage.wal.check_resharded_log(node, lost, &mut self.cx);
        self.peers.identity_mut(peer).replica_ids = replica_ids;
        let state = &mut self.peers[peer];
        if let Some(replaced) = state.connection {
            self.writes.forwarding.forget_connection(replaced);
        }
        state.disconnect();
        state.connection = Some(connection);
        state.version = version;
        state.process.on_handshake(boot, log);
        state.liveness.has_connected = true;
        let now_ns = self.cx.now_ns;
        state.liveness.received_ns = now_ns;
        state.liveness.heartbeat_ns = now_ns;
        state.liveness.acked_ns = now_ns;
        state.fitness.on_connected(now_ns);
        // Send a heartbeat at once: this shard's leaders need the peer's lease grant.
        state.liveness.heartbeat_due_ns = now_ns;
        self.catalog.greet(peer, &self.cx, &self.groups, &mut self.peers);
        self.catalog.send_replica_ids(peer, &mut self.peers);
        self.peers.send_registrations(peer);
        for idx in self.groups.indexes() {
            self.notify_connected(idx, peer);
        }
    }

    /// Notifies a group's replica that a peer is reachable.
    pub(crate) fn notify_connected(&mut self, idx: GroupIdx, peer: PeerIdx) {
        if self.peers.is_counterpart(&self.groups[idx], &self.peers[peer]) {
            let member = self.peers.member_id_of(&self.groups[idx], peer);
            self.step_replica(idx, |replica, out| replica.connected(member, out));
            self.leadership.send_resignation(&self.groups[idx], peer, &mut self.peers);
        }
    }

    /// Notifies a new group, or one that resumes after a migration attempt, of all connected peers.
    pub(crate) fn connect_group(&mut self, idx: GroupIdx) {
        for peer in self.peers.indexes() {
            if self.peers[peer].connection.is_some() {
                self.notify_connected(idx, peer);
            }
        }
    }

    /// Handles a closed peer or client connection.
    pub(crate) fn disconnected(&mut self, connection: u64) {
        if self.clients.remove(connection, &mut self.cx) {
            return;
        }
        let Some(peer) = self.peers.peer_by_connection(connection) else { return };
        self.peers[peer].disconnect();
        self.writes.forwarding.forget_connection(connection);
        // Backdate the last heartbeat, so that the peer times out within `PEER_BROKEN_NS` unless it reconnects.
        let timeouts = self.peers[peer].timeouts(&self.cx);
        let broken_ns = timeouts.scaled(PEER_BROKEN_NS);
        let lost_ns = timeouts.scaled(PEER_LOST_NS);
        let heartbeat_ns = &mut self.peers[peer].liveness.heartbeat_ns;
        *heartbeat_ns = (*heartbeat_ns).min((self.cx.now_ns + broken_ns).saturating_sub(lost_ns));
        self.peers.pause_peer(peer, &mut self.groups);
    }

    /// Marks a peer as down.
    fn mark_peer_down(&mut self, peer: PeerIdx) {
        assert!(!self.peers[peer].liveness.lost, "a peer is marked down once per outage");
        mark(Mark::PeerLost);
        let node_was_up = self.peers.peers_on(self.peers[peer].node).all(|peer| !peer.liveness.lost);
        self.peers[peer].liveness.lost = true;
        self.peers[peer].fitness.set_healthy_since(self.cx.now_ns);
        if node_was_up && self.peers[peer].liveness.has_connected && self.peers[peer].need.by_this_shard {
            self.cx.emit_event(Event::PeerLost { shard: self.cx.shard, node: self.peers[peer].node });
        }
        self.on_leader_peer_lost(peer);
    }

    /// Notifies the groups that follow a leader on this peer that the leader is gone.
    fn on_leader_peer_lost(&mut self, peer: PeerIdx) {
        for idx in self.groups.indexes() {
            if self.leadership.followed_peer(idx) == Some(peer) {
                self.leadership.forget_leader(idx);
                self.step_replica(idx, Replica::leader_lost);
            }
        }
    }

    /// Applies the heartbeat and connection timeouts.
    pub(crate) fn check_peer_timeouts(&mut self) {
        for peer in self.peers.indexes() {
            let lost_ns = self.peers[peer].timeouts(&self.cx).scaled(PEER_LOST_NS);
            if !self.peers[peer].liveness.lost && self.cx.now_ns > self.peers[peer].liveness.heartbeat_ns + lost_ns {
                self.mark_peer_down(peer);
            }
            // In proportion to the round trip, one late heartbeat would keep a dead connection for 25 s.
            let silent_ns = self.cx.timeouts.over(0).scaled(PEER_SILENT_NS).max(2 * lost_ns);
            if let Some(connection) = self.peers[peer].connection
                && self.cx.now_ns > self.peers[peer].liveness.received_ns + silent_ns
            {
                mark(Mark::PeerSilent);
                self.peers[peer].close_reason = Some("receive timeout: the peer is connected but is not sending");
                self.peers[peer].liveness.received_ns = self.cx.now_ns;
                self.cx.notices.push(Notice::Close(connection));
                // UDP heartbeats may still arrive, but a peer without a working connection must not remain leader.
                if !self.peers[peer].liveness.lost {
                    self.mark_peer_down(peer);
                }
            }
        }
    }
}

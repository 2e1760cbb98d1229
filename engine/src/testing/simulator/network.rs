//! Connections between simulated shards: ordered streams with random delays. A partition drops their bytes.

use std::collections::BTreeMap;

use synod_transport::frame::Decoder;

use super::world::{Event, MS, World};
use crate::api::outcome::NodeId;
use crate::simulation::SimPeer;

const DELAY_NS_MAX: u64 = 3 * MS;

#[derive(Default)]
pub(super) struct Network {
    /// Both directions of each connection, by sender and receiver.
    streams: BTreeMap<(NodeId, NodeId), Stream>,
    connections: u64,
    /// The partitioned node. Bytes to and from it are dropped silently.
    isolated: Option<NodeId>,
}

struct Stream {
    connection: u64,
    /// The arrival time of the last bytes sent, which keeps the stream ordered.
    arrival_ns: u64,
    decoder: Decoder,
}

impl Network {
    fn separates(&self, one: NodeId, other: NodeId) -> bool {
        self.isolated.is_some_and(|node| node == one || node == other)
    }

    /// A node's connected peers, each with its connection id.
    fn peers(&self, node: NodeId) -> Vec<(NodeId, u64)> {
        self.streams.range((node, 0)..(node + 1, 0)).map(|((_, peer), stream)| (*peer, stream.connection)).collect()
    }
}

impl World {
    /// Connects a running node to the peers that it can reach.
    pub(super) fn dial(&mut self, node: NodeId) {
        for peer in self.node_ids().filter(|peer| *peer != node) {
            let network = &self.network;
            if !self.is_up(peer) || network.separates(node, peer) || network.streams.contains_key(&(node, peer)) {
                continue;
            }
            self.network.connections += 1;
            let connection = self.network.connections;
            for (from, to) in [(node, peer), (peer, node)] {
                self.network.streams.insert((from, to), Stream { connection, arrival_ns: 0, decoder: Decoder::new() });
                let seen = self.shard(from).expect("it is up").seen(to, to.into());
                let hello = SimPeer { boot: self.boot(from), replica: from.into(), seen };
                self.with_shard(to, |shard| shard.peer_connected(from, connection, hello));
            }
        }
    }

    /// Sends a node's output, and closes the connections that its shard has dropped.
    pub(super) fn transmit(&mut self, from: NodeId) {
        let closed = self.shard(from).expect("it has just had a turn").take_closed();
        self.disconnect(from, |connection| closed.contains(&connection));
        for (to, connection) in self.network.peers(from) {
            let bytes = self.shard(from).expect("it has just had a turn").take_output(connection, usize::MAX);
            if !bytes.is_empty() {
                let earliest_ns = self.now_ns + self.below(DELAY_NS_MAX);
                let stream = self.network.streams.get_mut(&(from, to)).expect("it was listed");
                stream.arrival_ns = stream.arrival_ns.max(earliest_ns);
                let arrival_ns = stream.arrival_ns;
                self.schedule_at(arrival_ns, to, Event::Receive { from, connection, bytes });
            }
        }
    }

    pub(super) fn receive(&mut self, from: NodeId, to: NodeId, connection: u64, bytes: &[u8]) {
        let is_open = self.network.streams.get(&(from, to)).is_some_and(|stream| stream.connection == connection);
        if !is_open || self.network.separates(from, to) {
            return;
        }
        let mut stream = self.network.streams.remove(&(from, to)).expect("it is open");
        self.with_shard(to, |shard| shard.receive_bytes(connection, &mut stream.decoder, bytes));
        self.network.streams.insert((from, to), stream);
    }

    pub(super) fn disconnect(&mut self, node: NodeId, is_closed: impl Fn(u64) -> bool) {
        for (peer, connection) in self.network.peers(node).into_iter().filter(|(_, connection)| is_closed(*connection))
        {
            for (from, to) in [(node, peer), (peer, node)] {
                self.network.streams.remove(&(from, to));
                self.with_shard(from, |shard| shard.disconnected(connection));
            }
        }
    }

    /// Ends the current partition, and isolates `node` if given.
    pub(super) fn isolate(&mut self, node: Option<NodeId>) {
        if let Some(earlier) = std::mem::replace(&mut self.network.isolated, node) {
            // Its streams have lost bytes.
            self.disconnect(earlier, |_| true);
        }
    }
}

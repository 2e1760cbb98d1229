//! The connections between shards: ordered streams with a delay. A cut link loses bytes, and nobody is notified.

use std::collections::{BTreeMap, BTreeSet};

use synod::simulation::SimPeer;
use synod_transport::frame::Decoder;

use super::cluster::{At, Cluster, Event};

#[derive(Default)]
pub(super) struct Network {
    /// Both directions of each connection, by the sending shard and the receiving node.
    streams: BTreeMap<(At, usize), Stream>,
    connections: u64,
    /// The directions between nodes that are cut.
    cut: BTreeSet<(usize, usize)>,
}

struct Stream {
    connection: u64,
    /// When the last bytes arrive.
    arrival_ns: u64,
    decoder: Decoder,
}

impl Network {
    /// The nodes that a shard is connected to, each with the connection.
    fn peers(&self, at: At) -> Vec<(usize, u64)> {
        self.streams.range((at, 0)..(at, usize::MAX)).map(|((_, to), stream)| (*to, stream.connection)).collect()
    }
}

impl Cluster {
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    pub(super) fn cut_one_way(&mut self, from: usize, to: usize) {
        tracing::info!(ms = self.now_ms(), "the link from node {} to node {} is cut", from + 1, to + 1);
        self.network.cut.insert((from, to));
    }

    /// Repairs all links. Their connections have lost bytes, so they close.
    pub(super) fn repair_links(&mut self) {
        for (node, other) in std::mem::take(&mut self.network.cut) {
            (0..self.shards()).for_each(|shard| self.close((node, shard), |to, _| to == other));
        }
    }

    /// Connects a shard to the nodes that it needs and can reach.
    pub(super) fn dial(&mut self, (node, shard): At) {
        for to in (0..self.nodes()).filter(|to| *to != node) {
            let Network { streams, cut, .. } = &self.network;
            let needs = self.shard((node, shard)).is_some_and(|shard| shard.needs(to as u64 + 1));
            if !needs
                || !self.runs((to, shard))
                || cut.contains(&(node, to))
                || cut.contains(&(to, node))
                || streams.contains_key(&((node, shard), to))
            {
                continue;
            }
            self.network.connections += 1;
            let connection = self.network.connections;
            for (from, to) in [(node, to), (to, node)] {
                let stream = Stream { connection, arrival_ns: 0, decoder: Decoder::new() };
                self.network.streams.insert(((from, shard), to), stream);
                let seen = self.shard((from, shard)).expect("it runs").seen(to as u64 + 1, self.replica((to, shard)));
                let hello = SimPeer { boot: self.boot(from), replica: self.replica((from, shard)), seen };
                self.with_shard((to, shard), |shard| shard.peer_connected(from as u64 + 1, connection, hello));
            }
        }
    }

    /// Closes a shard's connections, selected by node and connection.
    pub(super) fn close(&mut self, (node, shard): At, is_closed: impl Fn(usize, u64) -> bool) {
        for (other, connection) in self.network.peers((node, shard)) {
            if is_closed(other, connection) {
                for (from, to) in [(node, other), (other, node)] {
                    self.network.streams.remove(&((from, shard), to));
                    self.with_shard((from, shard), |shard| shard.disconnected(connection));
                }
            }
        }
    }

    pub(super) fn transmit(&mut self, at: At) {
        for (to, connection) in self.network.peers(at) {
            let bytes = self.running(at).take_output(connection, usize::MAX);
            if !bytes.is_empty() {
                let earliest_ns = self.now_ns + self.round_trip_ns / 2 - self.below(self.round_trip_ns / 8);
                let stream = self.network.streams.get_mut(&(at, to)).expect("it was listed");
                let arrival_ns = stream.arrival_ns.max(earliest_ns);
                stream.arrival_ns = arrival_ns;
                self.schedule(arrival_ns, (to, at.1), Event::Receive { from: at.0, connection, bytes });
            }
        }
    }

    pub(super) fn receive(&mut self, at: At, from: usize, connection: u64, bytes: &[u8]) {
        let key = ((from, at.1), at.0);
        let is_open = self.network.streams.get(&key).is_some_and(|stream| stream.connection == connection);
        if !is_open || self.network.cut.contains(&(from, at.0)) {
            return;
        }
        let mut stream = self.network.streams.remove(&key).expect("it is open");
        self.with_shard(at, |shard| shard.receive_bytes(connection, &mut stream.decoder, bytes));
        self.network.streams.insert(key, stream);
    }
}

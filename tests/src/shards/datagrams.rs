//! UDP heartbeats between the nodes. The test delivers, drops, duplicates or delays each datagram.

use synod::simulation::SimDatagram;

use super::Shards;

/// A datagram in flight: sender, receiver and bytes.
pub type InFlightDatagram = (usize, usize, Vec<u8>);

impl Shards {
    /// Enables UDP heartbeats on the first `nodes` nodes. Call before starting them.
    pub fn with_lanes(mut self, nodes: usize) -> Self {
        self.lanes = nodes;
        self
    }

    /// Gives a node that has just started its socket, always at the same port.
    pub(super) fn open_lanes(&mut self, at: usize) {
        let (lanes, seed) = (self.lanes, self.setup.seed + at as u64 + 1000 * self.nodes[at].boot);
        if at < lanes {
            self.shard(at).open_lanes(at as u16 + 1, seed);
        }
    }

    /// Puts the datagrams that a node has sent in flight.
    pub(super) fn send_datagrams(&mut self, at: usize) {
        for SimDatagram { connection, bytes, .. } in self.shard(at).take_datagrams() {
            let to = (0..self.setup.nodes).find(|other| *other != at && Self::conn(at, *other) == connection);
            let to = to.expect("the connection is to one of the nodes");
            if !self.drowned.contains(&(at, to)) {
                self.datagrams.push((at, to, bytes));
            }
        }
    }

    /// Delivers the first datagram that may arrive; false when there is none.
    pub(super) fn deliver_datagram(&mut self) -> bool {
        let may = |(from, to, _): &InFlightDatagram| !self.late.contains(&(*from, *to)) && !self.nodes[*to].paused;
        let Some(at) = self.datagrams.iter().position(may) else { return false };
        let (_, to, bytes) = self.datagrams.remove(at);
        self.receive_datagram(to, &bytes);
        self.turn(to);
        true
    }

    /// Passes a datagram to a running node, without running a turn. Returns whether the node accepted it.
    pub fn receive_datagram(&mut self, at: usize, bytes: &[u8]) -> bool {
        self.nodes[at].shard.is_some() && self.shard(at).receive_datagram(bytes)
    }
}

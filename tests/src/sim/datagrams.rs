//! Simulated UDP heartbeats: each datagram may be lost, duplicated, delayed or reordered.

use super::plan::around;
use super::world::{Event, World};
use crate::disk::Dice;

/// The number of UDP ports. Small, so that a restarted process receives datagrams addressed to its predecessor.
const PORTS: usize = 2;

/// A datagram in flight.
#[derive(Clone, Debug)]
pub(super) struct Datagram {
    port: u16,
    bytes: Vec<u8>,
}

impl World {
    /// Opens the UDP ports of a node that has just started, if the plan gives it UDP heartbeats.
    pub(super) fn open_lanes(&mut self, node: usize) {
        let Some(process) = self.nodes[node].process.as_mut().filter(|_| node < self.plan.lane_nodes) else { return };
        for (sim, port) in process.shards.iter_mut().zip(&mut process.ports) {
            *port = 1 + self.dice.below(PORTS) as u16;
            sim.open_lanes(*port, self.dice.roll());
        }
    }

    pub(super) fn send_datagrams(&mut self, node: usize, shard: usize) {
        let Some(process) = &mut self.nodes[node].process else { return };
        for sent in process.shards[shard].take_datagrams() {
            // The connection identifies the destination; without it the datagram is dropped.
            let Some(conn) = self.network.conns.get(&sent.connection) else { continue };
            let link = &self.network.links[conn.link];
            let end = usize::from(link.nodes[0] == node);
            let (to, shard) = (link.nodes[end], link.shards[end]);
            if !self.network.passes_datagrams(node, to) || percent(&mut self.dice, self.plan.datagram_loss_percent) {
                self.mark("datagram lost");
                continue;
            }
            let mean = self.plan.delay_ns + self.plan.datagram_delay_ns + self.network.lag_ns(node, to);
            let copies = 1 + usize::from(percent(&mut self.dice, self.plan.datagram_twice_percent));
            for _ in 0..copies {
                let after = around(&mut self.dice, mean);
                let datagram = Datagram { port: sent.port, bytes: sent.bytes.clone() };
                self.after(after, Event::Datagram { from: node, to, shard, datagram });
            }
        }
    }

    /// Delivers a datagram, unless the direction is blocked or no process listens on its port.
    pub(super) fn take_datagram(&mut self, (from, to): (usize, usize), shard: usize, datagram: &Datagram) {
        let port = self.nodes[to].process.as_ref().and_then(|process| process.ports.get(shard).copied());
        if !self.network.passes_datagrams(from, to) || port != Some(datagram.port) {
            return self.mark("datagram lost");
        }
        let taken = self.with_shard(to, shard, |sim| sim.receive_datagram(&datagram.bytes));
        self.mark(if taken == Some(true) { "datagram taken" } else { "datagram dropped" });
    }
}

fn percent(dice: &mut Dice, of_100: u64) -> bool {
    of_100 > 0 && (dice.below(100) as u64) < of_100
}

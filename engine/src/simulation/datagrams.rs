//! UDP heartbeats for a simulated shard.

use super::SimShard;

/// A datagram that a shard sends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SimDatagram {
    /// The connection whose peer is the destination.
    pub connection: u64,
    /// The destination port.
    pub port: u16,
    /// The payload.
    pub bytes: Vec<u8>,
}

impl SimShard {
    /// Enables UDP heartbeats on `port`. Call it before the shard has connections. `seed` determines the tokens.
    pub fn open_lanes(&mut self, port: u16, seed: u64) {
        let mut drawn = u128::from(seed);
        let draw_token = move || {
            drawn = drawn.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645).wrapping_add(1);
            drawn.max(1)
        };
        self.shard.open_udp(port, Box::new(draw_token));
    }

    /// Delivers a datagram to the shard. Returns whether it was accepted.
    pub fn receive_datagram(&mut self, bytes: &[u8]) -> bool {
        self.shard.on_datagram(bytes)
    }

    /// The number of peers that UDP heartbeats currently reach.
    pub fn lanes(&self) -> usize {
        self.shard.probe().peers.datagrams().peers
    }
}

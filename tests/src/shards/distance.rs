//! Links with a round trip and a limited bandwidth. Bytes that a link cannot take yet stay in the sender's outbox.

use std::collections::{BTreeMap, VecDeque};

use super::MS;

/// A sender and a receiver.
type Direction = (usize, usize);

/// The properties of all links, and the bytes in flight on them.
pub struct Distance {
    /// May change while bytes are in flight, which keep their order.
    pub round_trip_ms: u64,
    /// The bandwidth of each direction of each link.
    pub bytes_per_ms: usize,
    /// The bytes sent in the current millisecond.
    sent: BTreeMap<Direction, usize>,
    /// Bytes with their arrival time.
    in_flight: BTreeMap<Direction, VecDeque<(u64, Vec<u8>)>>,
}

impl Distance {
    /// Idle links.
    pub fn new(round_trip_ms: u64, bytes_per_ms: usize) -> Self {
        Self { round_trip_ms, bytes_per_ms, sent: BTreeMap::new(), in_flight: BTreeMap::new() }
    }

    /// How many more bytes a direction takes in this millisecond.
    pub(super) fn room(&self, direction: Direction) -> usize {
        self.bytes_per_ms.saturating_sub(self.sent.get(&direction).copied().unwrap_or(0))
    }

    pub(super) fn send(&mut self, direction: Direction, bytes: Vec<u8>, now_ns: u64) {
        if !bytes.is_empty() {
            *self.sent.entry(direction).or_default() += bytes.len();
            self.in_flight.entry(direction).or_default().push_back((now_ns + self.round_trip_ms * MS / 2, bytes));
        }
    }

    /// Drops the bytes of an earlier connection.
    pub(super) fn reset(&mut self, direction: Direction) {
        self.in_flight.remove(&direction);
    }

    /// Begins the next millisecond.
    pub(super) fn advance(&mut self, now_ns: u64, mut arrive: impl FnMut(Direction, &[u8])) {
        self.sent.clear();
        for (direction, queue) in &mut self.in_flight {
            let arrived = queue.iter().take_while(|(arrival_ns, _)| *arrival_ns <= now_ns).count();
            queue.drain(..arrived).for_each(|(_, bytes)| arrive(*direction, &bytes));
        }
    }
}

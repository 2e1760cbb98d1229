//! The budget for the receive buffers of clients' long wire frames. Short frames fit into a connection's own buffer.
//!
//! Invariants:
//! - Buffers are granted in the order of their requests.
//! - A buffer holds a whole frame, and a connection that waits holds none, so waiting cannot deadlock.

use std::collections::{BTreeMap, VecDeque};

use super::STALLED_CHECKS;

/// A frame that trickles in for this many checks counts as stalled too.
const FRAME_CHECKS_MAX: u32 = 60;

#[derive(Debug)]
pub(super) struct ReceiveBudget {
    free_bytes: usize,
    /// By connection.
    granted: BTreeMap<u64, Grant>,
    /// Oldest first.
    waiting: VecDeque<BufferRequest>,
}

#[derive(Clone, Copy, Debug)]
struct BufferRequest {
    connection: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Grant {
    bytes: usize,
    checks: u32,
    silent_checks: u32,
}

impl ReceiveBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self { free_bytes: bytes, granted: BTreeMap::new(), waiting: VecDeque::new() }
    }

    /// Replaces a connection's buffer or request with a request for `bytes`. Calls `grant` for each connection whose
    /// turn has come.
    pub(super) fn request(&mut self, connection: u64, bytes: Option<usize>, mut grant: impl FnMut(u64)) {
        match self.granted.remove(&connection) {
            Some(held) => self.free_bytes += held.bytes,
            None => self.waiting.retain(|request| request.connection != connection),
        }
        if let Some(bytes) = bytes {
            self.waiting.push_back(BufferRequest { connection, bytes });
        }
        while let Some(&BufferRequest { connection: next, bytes }) = self.waiting.front()
            && bytes <= self.free_bytes
        {
            self.waiting.pop_front();
            self.free_bytes -= bytes;
            self.granted.insert(next, Grant { bytes, checks: 0, silent_checks: 0 });
            grant(next);
        }
    }

    pub(super) fn is_waiting(&self, connection: u64) -> bool {
        self.waiting.iter().any(|request| request.connection == connection)
    }

    pub(super) fn on_progress(&mut self, connection: u64) {
        if let Some(grant) = self.granted.get_mut(&connection) {
            grant.silent_checks = 0;
        }
    }

    /// A periodic check. Returns the stalled connections, if others wait for their buffers.
    pub(super) fn check(&mut self) -> Vec<u64> {
        let mut stalled = Vec::new();
        for (connection, grant) in &mut self.granted {
            grant.checks += 1;
            grant.silent_checks += 1;
            let is_stalled = grant.silent_checks > STALLED_CHECKS || grant.checks > FRAME_CHECKS_MAX;
            if is_stalled && !self.waiting.is_empty() {
                stalled.push(*connection);
            }
        }
        stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(budget: &mut ReceiveBudget, connection: u64, bytes: Option<usize>) -> Vec<u64> {
        let mut granted = Vec::new();
        budget.request(connection, bytes, |next| granted.push(next));
        granted
    }

    #[test]
    fn buffers_are_granted_in_order_and_within_the_budget() {
        let budget = &mut ReceiveBudget::new(10);
        assert_eq!(request(budget, 1, Some(6)), [1]);
        for (connection, bytes) in [(2, 6), (3, 9), (4, 1)] {
            assert!(request(budget, connection, Some(bytes)).is_empty());
        }
        assert_eq!(request(budget, 1, Some(6)), [2], "the next frame queues behind the others");
        assert_eq!(request(budget, 3, None), [4], "a closed connection leaves the queue");
        assert_eq!(request(budget, 2, None), [1]);
    }

    #[test]
    fn a_stalled_sender_loses_its_buffer_only_to_a_waiting_one() {
        let budget = &mut ReceiveBudget::new(2);
        let check = |budget: &mut ReceiveBudget| {
            budget.on_progress(2);
            budget.check()
        };
        request(budget, 1, Some(1));
        request(budget, 2, Some(1));
        assert!((1..FRAME_CHECKS_MAX).all(|_| check(budget).is_empty()));
        request(budget, 3, Some(1));
        assert_eq!(check(budget), [1]);
        assert_eq!(check(budget), [1, 2]);
    }
}

//! Deduplicates entries that a server retries outside the engine. Servers of release 3b0b169 use this for all writes.
//!
//! Each such entry carries a request id and the server's lowest unacknowledged id. The group caches replies from that
//! watermark on. A retry gets the cached reply; a request below the watermark is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use smallvec::SmallVec;

/// The maximum number of servers with cached replies. A restarted server counts as a new one.
const SERVERS_MAX: usize = 100;
/// Longer replies are not cached: a retry only learns that the entry was executed.
const REPLY_BYTES_MAX: usize = 4 << 10;

/// Identifies an entry across retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Receipt {
    /// Chosen at random when the server starts.
    pub(crate) server: u64,
    pub(crate) number: u64,
    /// The server has received the replies to all requests below this number.
    pub(crate) settled: u64,
}

impl Receipt {
    pub(crate) const BYTES: usize = 24;

    pub(crate) fn encode(self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        for (part, number) in out.as_chunks_mut().0.iter_mut().zip([self.server, self.number, self.settled]) {
            *part = number.to_le_bytes();
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let (parts, _) = bytes.as_chunks();
        let [server, number, settled] = [0, 1, 2].map(|at: usize| u64::from_le_bytes(parts[at]));
        Self { server, number, settled }
    }
}

/// The cached replies for one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replies {
    pub(crate) settled: u64,
    /// The log index of the server's last entry, for LRU eviction.
    pub(crate) used: u64,
    pub(crate) replies: BTreeMap<u64, SmallVec<[u8; 16]>>,
}

/// A group's cached replies, by server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receipts(pub(crate) BTreeMap<u64, Replies>);

pub(crate) enum Seen {
    New,
    /// Already executed, with this reply.
    Before(Vec<u8>),
    /// Below the watermark: the server no longer waits for the reply.
    Late,
}

impl Receipts {
    pub(crate) fn look(&mut self, receipt: Receipt, index: u64) -> Seen {
        if !self.0.contains_key(&receipt.server) && self.0.len() >= SERVERS_MAX {
            let oldest = self.0.iter().min_by_key(|(_, of)| of.used).map(|(server, _)| *server);
            oldest.into_iter().for_each(|server| drop(self.0.remove(&server)));
        }
        let of = self.0.entry(receipt.server).or_default();
        of.used = index;
        if receipt.settled > of.settled {
            of.settled = receipt.settled;
            while of.replies.first_key_value().is_some_and(|(number, _)| *number < receipt.settled) {
                of.replies.pop_first();
            }
        }
        match of.replies.get(&receipt.number) {
            Some(reply) => Seen::Before(reply.to_vec()),
            None if receipt.number < of.settled => Seen::Late,
            None => Seen::New,
        }
    }

    pub(crate) fn keep(&mut self, receipt: Receipt, reply: &[u8]) {
        if let Some(of) = self.0.get_mut(&receipt.server) {
            let reply =
                if reply.len() > REPLY_BYTES_MAX { b"-ERR it was done, but its reply is lost\r\n" } else { reply };
            of.replies.insert(receipt.number, SmallVec::from_slice(reply));
        }
    }
}

/// Allocates a server's request ids, and tracks its watermark.
#[derive(Debug)]
pub(crate) struct Numbers {
    server: u64,
    /// The next number, and the unacknowledged numbers.
    state: Mutex<(u64, BTreeSet<u64>)>,
}

/// Acknowledges a request id on drop. Until then, the entry may be retried.
pub(crate) struct Number<'a>(&'a Numbers, u64);

impl Drop for Number<'_> {
    fn drop(&mut self) {
        self.0.settle([self.1]);
    }
}

impl Numbers {
    pub(crate) fn new(server: u64) -> Self {
        Self { server, state: Mutex::new((1, BTreeSet::new())) }
    }

    fn state(&self) -> MutexGuard<'_, (u64, BTreeSet<u64>)> {
        self.state.lock().expect("nobody panics with it")
    }

    /// Adds a new request id to `entry`.
    pub(crate) fn give(&self, entry: &mut Vec<u8>) -> Number<'_> {
        let receipt = self.next();
        super::Machine::number(entry, receipt);
        Number(self, receipt.number)
    }

    /// Allocates a request id, which holds back the watermark until [`acknowledge`](Self::acknowledge).
    pub(crate) fn next(&self) -> Receipt {
        let (next, waiting) = &mut *self.state();
        let number = *next;
        *next += 1;
        waiting.insert(number);
        let settled = *waiting.first().expect("it is there");
        Receipt { server: self.server, number, settled }
    }

    pub(crate) fn settle(&self, numbers: impl IntoIterator<Item = u64>) {
        let mut state = self.state();
        for number in numbers {
            state.1.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Machine;
    use crate::resp::reply::Protocol;

    /// Covers retries until a reply arrives, and duplicates that arrive much later.
    #[test]
    fn an_entry_takes_effect_once_however_often_it_comes() {
        let mut machine = Machine::new(usize::MAX);
        let (servers, mut late, mut random) = ([Numbers::new(1), Numbers::new(2)], Vec::new(), 1_u64);
        let mut chance = |one_in: u64| {
            random = random.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
            (random >> 33).is_multiple_of(one_in)
        };
        let mut index = 0;
        let mut execute = |entry: &[u8]| {
            index += 1;
            machine.execute(index, entry).unwrap()
        };
        for count in 1..=5000 {
            let numbers = &servers[usize::from(chance(2))];
            let mut entry = Machine::entry(&[b"incr", b"n"], Protocol::Two);
            let receipt = numbers.next();
            Machine::number(&mut entry, receipt);
            // Either the reply or the entry may be lost.
            while chance(3) {
                if chance(2) {
                    execute(&entry);
                }
            }
            assert_eq!(execute(&entry), format!(":{count}\r\n").into_bytes());
            if chance(2) {
                late.push(entry);
            }
            numbers.settle([receipt.number]);
            if chance(5) && !late.is_empty() {
                let entry = late.swap_remove(count % late.len());
                let told = execute(&entry);
                assert!(told.starts_with(b"-ERR nobody waits") || told.starts_with(b":"), "{told:?}");
            }
        }
        let kept: usize = machine.receipts().0.values().map(|of| of.replies.len()).sum();
        assert!(kept <= 2, "{kept} replies are kept");
    }
}

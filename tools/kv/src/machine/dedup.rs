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
pub(crate) struct RequestId {
    /// Chosen at random when the server starts.
    pub(crate) server: u64,
    pub(crate) number: u64,
    /// The server has received the replies to all requests below this number.
    pub(crate) watermark: u64,
}

impl RequestId {
    pub(crate) const BYTES: usize = 24;

    pub(crate) fn encode(self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        for (part, number) in out.as_chunks_mut().0.iter_mut().zip([self.server, self.number, self.watermark]) {
            *part = number.to_le_bytes();
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let (parts, _) = bytes.as_chunks();
        let [server, number, watermark] = [0, 1, 2].map(|at: usize| u64::from_le_bytes(parts[at]));
        Self { server, number, watermark }
    }
}

/// The cached replies for one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CachedReplies {
    pub(crate) watermark: u64,
    /// The log index of the server's last entry, for LRU eviction.
    pub(crate) last_index: u64,
    pub(crate) replies: BTreeMap<u64, SmallVec<[u8; 16]>>,
}

/// A group's cached replies, by server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DedupTable(pub(crate) BTreeMap<u64, CachedReplies>);

pub(crate) enum Lookup {
    New,
    /// Already executed, with this reply.
    Duplicate(Vec<u8>),
    /// Below the watermark: the server no longer waits for the reply.
    Stale,
}

impl DedupTable {
    pub(crate) fn look_up(&mut self, request_id: RequestId, index: u64) -> Lookup {
        if !self.0.contains_key(&request_id.server) && self.0.len() >= SERVERS_MAX {
            let oldest = self.0.iter().min_by_key(|(_, cached)| cached.last_index).map(|(server, _)| *server);
            oldest.into_iter().for_each(|server| drop(self.0.remove(&server)));
        }
        let cached = self.0.entry(request_id.server).or_default();
        cached.last_index = index;
        if request_id.watermark > cached.watermark {
            cached.watermark = request_id.watermark;
            while cached.replies.first_key_value().is_some_and(|(number, _)| *number < request_id.watermark) {
                cached.replies.pop_first();
            }
        }
        match cached.replies.get(&request_id.number) {
            Some(reply) => Lookup::Duplicate(reply.to_vec()),
            None if request_id.number < cached.watermark => Lookup::Stale,
            None => Lookup::New,
        }
    }

    pub(crate) fn insert(&mut self, request_id: RequestId, reply: &[u8]) {
        if let Some(cached) = self.0.get_mut(&request_id.server) {
            let reply =
                if reply.len() > REPLY_BYTES_MAX { b"-ERR it was done, but its reply is lost\r\n" } else { reply };
            cached.replies.insert(request_id.number, SmallVec::from_slice(reply));
        }
    }
}

/// Allocates a server's request ids, and tracks its watermark.
#[derive(Debug)]
pub(crate) struct RequestIds {
    server: u64,
    /// The next number, and the unacknowledged numbers.
    state: Mutex<(u64, BTreeSet<u64>)>,
}

/// Acknowledges a request id on drop. Until then, the entry may be retried.
pub(crate) struct RequestIdGuard<'a>(&'a RequestIds, u64);

impl Drop for RequestIdGuard<'_> {
    fn drop(&mut self) {
        self.0.acknowledge([self.1]);
    }
}

impl RequestIds {
    pub(crate) fn new(server: u64) -> Self {
        Self { server, state: Mutex::new((1, BTreeSet::new())) }
    }

    fn state(&self) -> MutexGuard<'_, (u64, BTreeSet<u64>)> {
        self.state.lock().expect("no holder panics")
    }

    /// Adds a new request id to `entry`.
    pub(crate) fn assign(&self, entry: &mut Vec<u8>) -> RequestIdGuard<'_> {
        let request_id = self.next();
        super::Machine::add_request_id(entry, request_id);
        RequestIdGuard(self, request_id.number)
    }

    /// Allocates a request id, which holds back the watermark until [`acknowledge`](Self::acknowledge).
    pub(crate) fn next(&self) -> RequestId {
        let (next, waiting) = &mut *self.state();
        let number = *next;
        *next += 1;
        waiting.insert(number);
        let watermark = *waiting.first().expect("a number was just inserted");
        RequestId { server: self.server, number, watermark }
    }

    pub(crate) fn acknowledge(&self, request_ids: impl IntoIterator<Item = u64>) {
        let mut state = self.state();
        for number in request_ids {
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
        let (servers, mut late, mut random) = ([RequestIds::new(1), RequestIds::new(2)], Vec::new(), 1_u64);
        let mut roll = |one_in: u64| {
            random = random.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
            (random >> 33).is_multiple_of(one_in)
        };
        let mut index = 0;
        let mut execute = |entry: &[u8]| {
            index += 1;
            machine.execute(index, entry).unwrap()
        };
        for count in 1..=5000 {
            let request_ids = &servers[usize::from(roll(2))];
            let mut entry = Machine::entry(&[b"incr", b"n"], Protocol::Two);
            let request_id = request_ids.next();
            Machine::add_request_id(&mut entry, request_id);
            // Either the reply or the entry may be lost.
            while roll(3) {
                if roll(2) {
                    execute(&entry);
                }
            }
            assert_eq!(execute(&entry), format!(":{count}\r\n").into_bytes());
            if roll(2) {
                late.push(entry);
            }
            request_ids.acknowledge([request_id.number]);
            if roll(5) && !late.is_empty() {
                let entry = late.swap_remove(count % late.len());
                let reply = execute(&entry);
                assert!(reply.starts_with(b"-ERR nobody waits") || reply.starts_with(b":"), "{reply:?}");
            }
        }
        let kept: usize = machine.dedup().0.values().map(|cached| cached.replies.len()).sum();
        assert!(kept <= 2, "{kept} replies are kept");
    }
}

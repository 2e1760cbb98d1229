//! Deduplicates entries that a server retries outside the engine. In logs of release 3b0b169, that is every write.
//!
//! Each such entry carries a request id and the server's lowest unacknowledged id. The group caches replies from that
//! watermark on. A retry gets the cached reply; a request below the watermark is ignored.
//!
//! Invariant: only the presence of a cached reply decides whether an entry takes effect, never its bytes. So replicas
//! that have cached [`LOST`] instead of a reply still reach the same keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use synod::GroupId;

/// The maximum number of servers with cached replies. A restarted server counts as a new one.
const SERVERS_MAX: usize = 100;
/// Replies up to this size stay until they are acknowledged.
const SHORT_BYTES_MAX: usize = 4 << 10;
/// The limit on a group's longer replies. A server that has stopped never acknowledges its last ones.
const LONG_TOTAL_BYTES_MAX: usize = 256 << 20;
/// Replaces an evicted reply. Its command was executed: the response to a locked key is never cached.
const LOST: &[u8] = b"-ERR it was done, but its reply is lost\r\n";

/// Identifies an entry across retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestId {
    /// Chosen at random when the server starts.
    pub(crate) server: u64,
    pub(crate) number: u64,
    /// The server has received the replies to all its requests to this group below this number.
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
    /// Shared, so that a checkpoint does not copy them on the shard's thread.
    replies: BTreeMap<u64, Arc<[u8]>>,
    long_bytes: usize,
}

fn long_bytes(reply: &[u8]) -> usize {
    if reply.len() > SHORT_BYTES_MAX { reply.len() } else { 0 }
}

impl CachedReplies {
    pub(super) fn new(watermark: u64, last_index: u64) -> Self {
        Self { watermark, last_index, ..Self::default() }
    }

    pub(super) fn replies(&self) -> &BTreeMap<u64, Arc<[u8]>> {
        &self.replies
    }

    pub(super) fn insert(&mut self, number: u64, reply: Arc<[u8]>) {
        self.long_bytes += long_bytes(&reply);
        self.long_bytes -= self.replies.insert(number, reply).map_or(0, |replaced| long_bytes(&replaced));
    }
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
            if let Some(server) = oldest {
                self.0.remove(&server);
            }
        }
        let cached = self.0.entry(request_id.server).or_default();
        cached.last_index = index;
        if request_id.watermark > cached.watermark {
            cached.watermark = request_id.watermark;
            while let Some(first) = cached.replies.first_entry()
                && *first.key() < request_id.watermark
            {
                cached.long_bytes -= long_bytes(&first.remove());
            }
        }
        match cached.replies.get(&request_id.number) {
            Some(reply) => Lookup::Duplicate(reply.to_vec()),
            None if request_id.number < cached.watermark => Lookup::Stale,
            None => Lookup::New,
        }
    }

    /// Caches a reply. Beyond the limit, evicts long replies of the servers that have been silent for longest.
    pub(crate) fn insert(&mut self, request_id: RequestId, reply: Arc<[u8]>) {
        let Some(cached) = self.0.get_mut(&request_id.server) else { return };
        let is_long = long_bytes(&reply) > 0;
        cached.insert(request_id.number, reply);
        while is_long
            && self.0.values().map(|cached| cached.long_bytes).sum::<usize>() > LONG_TOTAL_BYTES_MAX
            && let Some(oldest) =
                self.0.values_mut().filter(|cached| cached.long_bytes > 0).min_by_key(|cached| cached.last_index)
            && let Some((&number, _)) = oldest.replies.iter().find(|(_, reply)| long_bytes(reply) > 0)
        {
            oldest.insert(number, LOST.into());
        }
    }
}

/// Allocates a server's request ids, and tracks its watermark for each group: a request to a group without a quorum
/// must not keep replies cached in the others.
#[derive(Debug)]
pub(crate) struct RequestIds {
    server: u64,
    /// The next number, and the unacknowledged numbers.
    state: Mutex<(u64, BTreeSet<(GroupId, u64)>)>,
}

/// Acknowledges a request id on drop. Until then, the entry may be retried.
pub(crate) struct RequestIdGuard<'a>(&'a RequestIds, GroupId, u64);

impl Drop for RequestIdGuard<'_> {
    fn drop(&mut self) {
        self.0.acknowledge(self.1, self.2);
    }
}

impl RequestIds {
    pub(crate) fn new(server: u64) -> Self {
        Self { server, state: Mutex::new((1, BTreeSet::new())) }
    }

    fn state(&self) -> MutexGuard<'_, (u64, BTreeSet<(GroupId, u64)>)> {
        self.state.lock().expect("no holder panics")
    }

    /// Adds a new request id to `entry`.
    pub(crate) fn assign(&self, group: GroupId, entry: &mut Vec<u8>) -> RequestIdGuard<'_> {
        let request_id = self.next(group);
        super::Machine::add_request_id(entry, request_id);
        RequestIdGuard(self, group, request_id.number)
    }

    /// Allocates a request id, which holds back the watermark until [`acknowledge`](Self::acknowledge).
    pub(crate) fn next(&self, group: GroupId) -> RequestId {
        let (next, waiting) = &mut *self.state();
        let number = *next;
        *next += 1;
        waiting.insert((group, number));
        let (_, watermark) = *waiting.range((group, 0)..).next().expect("a number was just inserted");
        RequestId { server: self.server, number, watermark }
    }

    pub(crate) fn acknowledge(&self, group: GroupId, number: u64) {
        self.state().1.remove(&(group, number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Machine;
    use crate::resp::reply::Protocol;

    #[test]
    fn long_replies_of_stopped_servers_make_room_and_acknowledged_ones_are_freed() {
        let (mut table, reply) = (DedupTable::default(), Arc::<[u8]>::from(vec![0; 1 << 20]));
        let id = |server, number, watermark| RequestId { server, number, watermark };
        let all = (1..=200).map(|number| id(9, number, 1)).chain((1..=200).map(|number| id(2, number, 1)));
        for (id, index) in all.zip(1..) {
            table.look_up(id, index);
            table.insert(id, Arc::clone(&reply));
        }
        assert_eq!([9, 2].map(|server| table.0[&server].long_bytes >> 20), [56, 200]);
        assert!(matches!(table.look_up(id(9, 1, 1), 401), Lookup::Duplicate(reply) if reply == LOST));
        table.look_up(id(2, 201, 201), 402);
        assert_eq!((table.0[&2].long_bytes, Arc::strong_count(&reply)), (0, 57));
    }

    #[test]
    fn a_request_holds_back_only_the_watermark_of_its_group() {
        let request_ids = RequestIds::new(1);
        assert_eq!([2, 1, 3, 2].map(|group| request_ids.next(group).watermark), [1, 2, 3, 1]);
    }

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
            let request_id = request_ids.next(1);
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
            request_ids.acknowledge(1, request_id.number);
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

//! Distributed locks with leases and FIFO wait queues.
//!
//! Lease expiry does not use the log's time. The leader times each lease on its monotonic clock, from when it first
//! sees the lease, and then proposes an entry that ends it. A new leader restarts all timers. So clock skew and clock
//! changes never end a lease early.

use std::collections::{BTreeMap, VecDeque};

/// The maximum number of waiters per lock.
const WAITING_MAX: usize = 10_000;

/// The lease of a lock's holder or waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) owner: Vec<u8>,
    pub(crate) lease_ms: u64,
    /// The index of the entry that last renewed the lease.
    pub(crate) renewed: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lock {
    /// The fencing token: the index of the entry that granted the lock to its holder.
    pub(crate) token: u64,
    /// The holder, followed by the waiters in arrival order.
    pub(crate) claims: VecDeque<Claim>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Locks(pub(crate) BTreeMap<Vec<u8>, Lock>);

impl Locks {
    /// Acquires the lock, joins its queue, or renews the owner's lease. Returns the queue position, 0 for the holder.
    /// `None` if another owner has the lock, and `waits` is false or the queue is full.
    pub(crate) fn take(&mut self, name: &[u8], owner: &[u8], lease_ms: u64, waits: bool, index: u64) -> Option<usize> {
        let claim = Claim { owner: owner.into(), lease_ms, renewed: index };
        let lock = self.0.entry(name.into()).or_default();
        if let Some(at) = lock.claims.iter().position(|claim| claim.owner == owner) {
            lock.claims[at] = claim;
            return Some(at);
        }
        let before = lock.claims.len();
        if before == 0 {
            lock.token = index;
        } else if !waits || before > WAITING_MAX {
            return None;
        }
        lock.claims.push_back(claim);
        Some(before)
    }

    /// Removes an owner's claim; if the owner held the lock, the next waiter gets it. With `renewed`, does nothing if
    /// the lease has been renewed since that entry.
    pub(crate) fn leave(&mut self, name: &[u8], owner: &[u8], renewed: Option<u64>, index: u64) -> bool {
        let Some(lock) = self.0.get_mut(name) else { return false };
        let is_meant = |claim: &Claim| claim.owner == owner && renewed.is_none_or(|renewed| renewed == claim.renewed);
        let Some(at) = lock.claims.iter().position(is_meant) else { return false };
        lock.claims.remove(at);
        match lock.claims.front_mut() {
            Some(next) if at == 0 => {
                lock.token = index;
                next.renewed = index;
            }
            Some(_) => {}
            None => drop(self.0.remove(name)),
        }
        true
    }

    /// The owner's queue position, 0 for the holder.
    pub(crate) fn position(&self, name: &[u8], owner: &[u8]) -> Option<usize> {
        self.0.get(name)?.claims.iter().position(|claim| claim.owner == owner)
    }

    pub(crate) fn leases(&self) -> Vec<(Vec<u8>, Claim)> {
        self.0.iter().flat_map(|(name, lock)| lock.claims.iter().map(|claim| (name.clone(), claim.clone()))).collect()
    }
}

/// The leader's timers for a group's lock leases.
#[derive(Default)]
pub(crate) struct LeaseTimers {
    /// By lock and owner: the index of the last renewal, and when the leader first saw that renewal.
    seen: BTreeMap<(Vec<u8>, Vec<u8>), (u64, u64)>,
}

impl LeaseTimers {
    /// Updates the timers from the current leases, and returns the expired leases.
    pub(crate) fn expired(&mut self, leases: Vec<(Vec<u8>, Claim)>, now_ms: u64) -> Vec<(Vec<u8>, Claim)> {
        let mut seen = BTreeMap::new();
        let is_over = |(name, claim): &(Vec<u8>, Claim)| {
            let key = (name.clone(), claim.owner.clone());
            let before = self.seen.get(&key).filter(|(renewed, _)| *renewed == claim.renewed);
            let since_ms = before.map_or(now_ms, |(_, since_ms)| *since_ms);
            seen.insert(key, (claim.renewed, since_ms));
            now_ms - since_ms >= claim.lease_ms
        };
        let over = leases.into_iter().filter(is_over).collect();
        self.seen = seen;
        over
    }
}

/// How long a holder may rely on a lease, counted from its request. The remaining tenth allows for clock drift.
pub(crate) fn usable_ms(lease_ms: u64) -> u64 {
    lease_ms - lease_ms / 10
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client's view of its lease.
    #[derive(Clone, Debug, Default)]
    struct Client {
        token: u64,
        until_ms: u64,
        /// A request in flight: when it was sent, and when it arrives.
        request: Option<(u64, u64)>,
        /// A response in flight: the token, when the request was sent, and when the response arrives.
        response: Option<(u64, u64, u64)>,
    }

    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    enum Flaw {
        None,
        /// The client times its lease from the response.
        CountsFromAnswer,
        /// The leader ends leases that have been renewed.
        RenewalIsMissed,
        /// A new leader assumes that all leases have almost expired.
        LeaseIsCutShort,
    }

    /// Simulates clients that acquire, renew, stall and release, and leader changes. At most one client may believe
    /// that it holds the lock at any time, and tokens must never decrease.
    fn run(seed: u64, flaw: Flaw) -> Result<u64, String> {
        const LEASE_MS: u64 = 1000;
        let mut random = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
        let mut below = |end: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % end
        };
        let (mut locks, mut timers, mut clients) =
            (Locks::default(), LeaseTimers::default(), vec![Client::default(); 4]);
        let (mut index, mut newest, mut taken, mut ending) = (0, 0, 0, Vec::new());
        for now_ms in (0..60_000_u64).step_by(10) {
            if below(300) == 0 {
                timers = LeaseTimers::default();
                if flaw == Flaw::LeaseIsCutShort {
                    timers.expired(locks.leases(), now_ms.saturating_sub(900));
                }
            }
            if below(10) == 0 {
                let over = timers.expired(locks.leases(), now_ms);
                ending.extend(over.into_iter().map(|(name, claim)| (now_ms + below(500), name, claim)));
            }
            for (_, name, claim) in ending.extract_if(.., |(arrives_ms, ..)| *arrives_ms <= now_ms) {
                index += 1;
                let renewed = (flaw != Flaw::RenewalIsMissed).then_some(claim.renewed);
                locks.leave(&name, &claim.owner, renewed, index);
            }
            for (number, client) in clients.iter_mut().enumerate() {
                let owner = [number as u8];
                // Some delays exceed the lease.
                let delay = if below(10) == 0 { below(3000) } else { below(50) };
                match (client.request, client.response) {
                    (Some((sent_ms, arrives_ms)), _) if arrives_ms <= now_ms => {
                        index += 1;
                        client.request = None;
                        if locks.take(b"lock", &owner, LEASE_MS, true, index) == Some(0) {
                            let token = locks.0[&b"lock"[..]].token;
                            if token < newest {
                                return Err(format!("token {token} after {newest}"));
                            }
                            newest = token;
                            client.response = Some((token, sent_ms, now_ms + delay));
                        }
                    }
                    (_, Some((token, sent_ms, arrives_ms))) if arrives_ms <= now_ms => {
                        taken += u64::from(token != client.token);
                        let from_ms = if flaw == Flaw::CountsFromAnswer { now_ms } else { sent_ms };
                        (client.token, client.until_ms) = (token, from_ms + usable_ms(LEASE_MS));
                        client.response = None;
                    }
                    (None, None) if below(40) == 0 => client.request = Some((now_ms, now_ms + delay)),
                    (None, None) if below(200) == 0 => {
                        client.until_ms = 0;
                        index += 1;
                        locks.leave(b"lock", &owner, None, index);
                    }
                    _ => {}
                }
            }
            let holders = clients.iter().filter(|client| client.until_ms > now_ms).count();
            if holders > 1 {
                return Err(format!("{holders} hold it at {now_ms} ms"));
            }
        }
        Ok(taken)
    }

    #[test]
    fn at_most_one_believes_that_it_holds_a_lock() {
        let taken: u64 =
            (1..200).map(|seed| run(seed, Flaw::None).unwrap_or_else(|error| panic!("{seed}: {error}"))).sum();
        assert!(taken > 2000, "it was taken {taken} times");
        for flaw in [Flaw::CountsFromAnswer, Flaw::RenewalIsMissed, Flaw::LeaseIsCutShort] {
            assert!((1..2000).any(|seed| run(seed, flaw).is_err()), "{flaw:?}");
        }
    }

    #[test]
    fn who_comes_first_is_served_first() {
        let mut locks = Locks::default();
        let take = |locks: &mut Locks, owner: &str, index| locks.take(b"l", owner.as_bytes(), 10, true, index);
        assert_eq!(
            [take(&mut locks, "a", 1), take(&mut locks, "b", 2), take(&mut locks, "c", 3)],
            [Some(0), Some(1), Some(2)]
        );
        assert_eq!(take(&mut locks, "b", 4), Some(1), "it keeps its place");
        assert_eq!(locks.take(b"l", b"d", 10, false, 5), None);
        assert!(!locks.leave(b"l", b"b", Some(2), 6), "its lease has begun again");
        assert!(locks.leave(b"l", b"a", None, 7));
        assert_eq!((locks.position(b"l", b"b"), locks.0[&b"l"[..]].token), (Some(0), 7));
        assert!(locks.leave(b"l", b"b", None, 8) && locks.leave(b"l", b"c", None, 9));
        assert_eq!(locks, Locks::default());
    }
}

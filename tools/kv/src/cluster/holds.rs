//! Holds: advisory locks that delay writes, so that a contended script can commit or all groups quiesce for a backup.
//!
//! A hold exists only in the servers' memory, and expires. Safety does not depend on it: a script's writes stay
//! conditional, and a backup verifies its cut. Holders and writers wait only for earlier holds, so neither starves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use synod::GroupId;
use tokio::sync::Notify;

use super::requests::{self, Request};
use super::runtime::{RuntimeHandle, until};
use super::{Cluster, TIMEOUT};
use crate::resp::strings::Strings;

const HOLD_MAX: Duration = Duration::from_secs(60);

/// A random id, and the group of the held keys.
pub(super) type Holder = (u64, GroupId);

#[derive(Default)]
pub(super) struct Holds {
    /// Lets writes skip the mutex while there are no holds.
    is_any: AtomicBool,
    state: Mutex<State>,
    released: Notify,
}

#[derive(Default)]
struct State {
    next_ticket: u64,
    held: BTreeMap<u64, ActiveHold>,
}

struct ActiveHold {
    holder: Holder,
    /// `None` means all keys.
    keys: Option<BTreeSet<Vec<u8>>>,
    until: Instant,
}

impl State {
    /// When the last hold that precedes `ticket` and covers one of `keys` expires.
    fn held_until(&self, keys: &[&[u8]], ticket: u64) -> Option<Instant> {
        let has_one =
            |held: &&ActiveHold| held.keys.as_ref().is_none_or(|held| keys.iter().any(|key| held.contains(*key)));
        let ends = self.held.range(..ticket).map(|(_, held)| held).filter(has_one).map(|held| held.until);
        ends.max().filter(|until| *until > Instant::now())
    }
}

impl Holds {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    pub(super) fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Relaxed)
    }

    pub(super) fn has_any_of(&self, keys: &[&[u8]]) -> bool {
        self.state().held_until(keys, u64::MAX).is_some()
    }

    /// Waits until these keys may be written.
    pub(super) async fn wait(&self, runtime: &RuntimeHandle, keys: &[&[u8]]) {
        let ticket = self.state().next_ticket;
        self.wait_before(runtime, keys, ticket).await;
    }

    async fn wait_before(&self, runtime: &RuntimeHandle, keys: &[&[u8]], ticket: u64) {
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            let released = self.released.notified();
            let Some(held_until) = self.state().held_until(keys, ticket) else { return };
            until(runtime.sleep(held_until.min(end).saturating_duration_since(Instant::now())), released).await;
        }
    }

    /// Holds keys for `time`, or renews the holder's hold. Returns the hold's ticket.
    pub(super) fn hold(&self, holder: Holder, keys: Option<Strings>, time: Duration) -> u64 {
        let state = &mut *self.state();
        let ticket =
            state.held.iter().find(|(_, held)| held.holder == holder).map_or(state.next_ticket, |(ticket, _)| *ticket);
        state.next_ticket += 1;
        let keys = keys.map(BTreeSet::from_iter);
        let until = Instant::now() + time.min(HOLD_MAX);
        state.held.insert(ticket, ActiveHold { holder, keys, until });
        self.is_any.store(true, Ordering::Relaxed);
        ticket
    }

    /// Waits for earlier holds on the same keys, then restarts this hold's timer.
    pub(super) async fn wait_for_earlier(&self, runtime: &RuntimeHandle, ticket: u64, time: Duration) {
        let extend = |time: Duration| {
            let mut state = self.state();
            let held = state.held.get_mut(&ticket)?;
            held.until = Instant::now() + time.min(HOLD_MAX);
            held.keys.clone()
        };
        let keys = extend(TIMEOUT).unwrap_or_default();
        self.wait_before(runtime, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>(), ticket).await;
        extend(time);
    }

    fn retain(&self, keep: impl Fn(&ActiveHold) -> bool) {
        let mut state = self.state();
        state.held.retain(|_, held| keep(held));
        self.is_any.store(!state.held.is_empty(), Ordering::Relaxed);
        self.released.notify_waiters();
    }

    pub(super) fn release(&self, holder: Holder) {
        self.retain(|held| held.holder != holder);
    }

    pub(super) fn sweep(&self) {
        self.retain(|held| held.until > Instant::now());
    }
}

/// A hold on all nodes. Dropping it releases the keys.
pub(super) struct Hold {
    cluster: Arc<Cluster>,
    holder: Holder,
}

impl Hold {
    pub(super) fn new(cluster: &Arc<Cluster>, group: GroupId) -> Self {
        Self { cluster: Arc::clone(cluster), holder: (super::random(), group) }
    }

    /// Queues for the keys at the group's leader, which orders the holders, and then [begins](Self::begin) the hold.
    pub(super) async fn queue(&self, keys: &Strings, time: Duration) {
        let cluster = &self.cluster;
        let holder @ (_, group) = self.holder;
        if let Some(leader) = cluster.topology.leader(group) {
            let request = Request::Hold { holder, keys: Some(keys.clone()), time, queues: true };
            until(
                cluster.topology.better_replica(leader, group),
                requests::call::<()>(cluster, leader, &request, TIMEOUT),
            )
            .await;
        }
        self.begin(Some(keys.clone()), time);
    }

    /// Tells all servers to hold `keys` (all keys if `None`) for `time` from now.
    pub(super) fn begin(&self, keys: Option<Strings>, time: Duration) {
        requests::broadcast(
            &self.cluster,
            &Request::Hold { holder: self.holder, keys: keys.clone(), time, queues: false },
        );
        self.cluster.holds.hold(self.holder, keys, time);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        requests::broadcast(&self.cluster, &Request::Release { holder: self.holder });
        self.cluster.holds.release(self.holder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_delays_its_own_keys_until_it_is_released_or_lapses() {
        let (holds, keys) = (Holds::default(), Some(vec![b"a".to_vec(), b"b".to_vec()]));
        let ticket = holds.hold((1, 1), keys.clone(), HOLD_MAX);
        assert!(holds.is_any() && holds.has_any_of(&[b"c", b"b"]) && !holds.has_any_of(&[b"c"]));
        assert!(holds.state().held_until(&[b"a"], ticket).is_none(), "an earlier writer does not wait for it");
        holds.hold((2, 0), None, HOLD_MAX);
        assert!(holds.has_any_of(&[]));
        holds.release((2, 0));
        assert_eq!(holds.hold((1, 1), keys, Duration::ZERO), ticket);
        assert!(!holds.has_any_of(&[b"a"]));
        holds.sweep();
        assert!(!holds.is_any());
    }
}

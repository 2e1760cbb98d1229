//! Keys whose writes a leader delays, so that a script that keeps losing to them gets its turn.
//!
//! A hold is only in the leader's memory, and lapses by itself. No safety depends on it: a script's writes stay conditional.
//! Holders and writers wait only for the holds that were there before them, so neither starves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The command by which a node has keys held on another: a group, milliseconds, and the keys. Alone, it releases all.
pub(crate) const NAME: &str = "synod.hold";
/// The longest wait for holds, and the longest hold.
const WAIT_MAX: Duration = Duration::from_secs(5);
const HOLD_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Holds {
    /// Spares writes the mutex.
    is_any: AtomicBool,
    state: Mutex<State>,
    released: Condvar,
}

#[derive(Default)]
struct State {
    next: u64,
    /// By ticket: the keys, and when the hold lapses.
    held: BTreeMap<u64, (BTreeSet<Vec<u8>>, Instant)>,
}

impl State {
    /// Until when holds before this ticket have one of the keys.
    fn held_until(&self, keys: &[&[u8]], ticket: u64) -> Option<Instant> {
        let earlier = self.held.range(..ticket).map(|(_, hold)| hold);
        let ends = earlier.filter(|(held, _)| keys.iter().any(|key| held.contains(*key))).map(|(_, until)| *until);
        ends.max().filter(|until| *until > Instant::now())
    }
}

/// Dropping it releases the keys.
pub(crate) struct Hold {
    holds: Arc<Holds>,
    ticket: u64,
}

impl Holds {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nobody panics with it")
    }

    pub(crate) fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Relaxed)
    }

    pub(crate) fn has_any_of(&self, keys: &[&[u8]]) -> bool {
        self.state().held_until(keys, u64::MAX).is_some()
    }

    /// Waits until these keys may be written.
    pub(crate) fn wait(&self, keys: &[&[u8]]) {
        let ticket = self.state().next;
        self.wait_before(keys, ticket);
    }

    fn wait_before(&self, keys: &[&[u8]], ticket: u64) {
        let (mut state, end) = (self.state(), Instant::now() + WAIT_MAX);
        while let Some(until) = state.held_until(keys, ticket).filter(|_| Instant::now() < end) {
            // A hold that is granted meanwhile lapses sooner than it says while it waits.
            let time = until.min(end).saturating_duration_since(Instant::now()).min(Duration::from_millis(100));
            state = self.released.wait_timeout(state, time).expect("nobody panics with it").0;
        }
    }

    /// Waits for earlier holders, and then holds the keys for this long.
    pub(crate) fn hold(self: &Arc<Self>, keys: &[&[u8]], time: Duration) -> Hold {
        let mut state = self.state();
        let ticket = state.next;
        state.next += 1;
        state.held.insert(ticket, (keys.iter().map(|key| key.to_vec()).collect(), Instant::now() + WAIT_MAX));
        self.is_any.store(true, Ordering::Relaxed);
        drop(state);
        self.wait_before(keys, ticket);
        let hold = Hold { holds: Arc::clone(self), ticket };
        hold.renew(time);
        hold
    }
}

impl Hold {
    pub(crate) fn renew(&self, time: Duration) {
        let mut state = self.holds.state();
        state.held.get_mut(&self.ticket).expect("only its drop removes it").1 = Instant::now() + time.min(HOLD_MAX);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = self.holds.state();
        state.held.remove(&self.ticket);
        self.holds.is_any.store(!state.held.is_empty(), Ordering::Relaxed);
        self.holds.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_delays_its_own_keys_until_it_is_dropped_or_lapses() {
        let holds = Arc::new(Holds::default());
        let hold = holds.hold(&[b"a", b"b"], HOLD_MAX);
        assert!(holds.is_any() && holds.has_any_of(&[b"c", b"b"]) && !holds.has_any_of(&[b"c"]));
        assert!(holds.state().held_until(&[b"a"], hold.ticket).is_none(), "an earlier writer does not wait for it");
        hold.renew(Duration::ZERO);
        assert!(!holds.has_any_of(&[b"a"]));
        drop(hold);
        assert!(!holds.is_any());
    }
}

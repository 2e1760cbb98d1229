//! FIFO queues of the clients that are blocked on a list or sorted set.
//!
//! A waiter gets a *grant* when its key has enough elements for it and all earlier waiters. It then pops with an
//! ordinary entry, and deregisters. So the log alone decides who gets an element; the queue only decides who tries.
//! Waiters periodically re-register at the leader with their original ticket, so the order survives a leader change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::panic::AssertUnwindSafe;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot::Sender;

use super::Machine;
use crate::resp::strings::Strings;
use crate::store::Store;
use crate::store::value::Type;

/// The interval at which a waiter re-registers.
pub(crate) const RENEW_MS: u64 = 1_000;
/// A registration expires after this time, so a waiter on a failed node does not block the queue.
const LEASE_MS: u64 = 2 * RENEW_MS;

/// A waiter's sort key in all queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ticket {
    /// When the command arrived.
    pub(crate) since_us: u64,
    pub(crate) random: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Waiter {
    pub(crate) ticket: Ticket,
    /// In priority order.
    pub(crate) keys: Strings,
    pub(crate) kind: Type,
    /// First registration. A key of the wrong type then triggers a grant too, so that the client gets `WRONGTYPE`.
    pub(crate) is_new: bool,
}

#[derive(Debug)]
struct Registration {
    waiter: Waiter,
    expires_ms: u64,
    granted: Option<Vec<u8>>,
    /// Receives the granted key.
    notify: Option<AssertUnwindSafe<Sender<Vec<u8>>>>,
}

impl Registration {
    fn grant(&mut self, key: &[u8]) {
        self.granted = Some(key.to_vec());
        if let Some(notify) = self.notify.take() {
            drop(notify.0.send(key.to_vec()));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Waiters {
    registered: BTreeMap<Ticket, Registration>,
    queues: HashMap<Vec<u8>, BTreeSet<Ticket>>,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.registered.is_empty()
    }

    /// Issues up to one grant per element of `key`, in ticket order.
    pub(super) fn grant(&mut self, store: &Store, key: &[u8]) {
        let Some(queue) = self.queues.get(key) else { return };
        let Some(item) = store.item(key) else { return };
        let mut elements = item.len();
        for ticket in queue {
            let registration = self.registered.get_mut(ticket).expect("queues have only registered tickets");
            if registration.granted.is_none() && registration.waiter.kind == item.kind {
                registration.grant(key);
            }
            if registration.granted.as_deref() == Some(key) && elements > 0 {
                elements -= 1;
            }
            if elements == 0 {
                return;
            }
        }
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Registration> {
        let registration = self.registered.remove(&ticket)?;
        for key in &registration.waiter.keys {
            if self.queues.get_mut(key).is_some_and(|queue| queue.remove(&ticket) && queue.is_empty()) {
                self.queues.remove(key);
            }
        }
        Some(registration)
    }

    fn leave(&mut self, store: &Store, ticket: Ticket) {
        let granted = self.remove(ticket).and_then(|registration| registration.granted);
        if let Some(key) = granted {
            self.grant(store, &key);
        }
    }

    pub(super) fn sweep(&mut self, store: &Store, now_ms: u64) {
        let expired = self.registered.iter().filter(|(_, registration)| registration.expires_ms <= now_ms);
        let expired: Vec<Ticket> = expired.map(|(ticket, _)| *ticket).collect();
        for ticket in expired {
            self.leave(store, ticket);
        }
    }
}

impl Machine {
    /// Registers a waiter, or renews its registration. `now_ms` is monotonic time.
    pub(crate) fn wait(&self, waiter: Waiter, now_ms: u64, notify: Sender<Vec<u8>>) {
        let waiters = &mut *self.waiters.borrow_mut();
        let Waiter { ticket, keys, kind, is_new } = waiter.clone();
        let previous = waiters.remove(ticket).and_then(|registration| registration.granted);
        for key in &keys {
            waiters.queues.entry(key.clone()).or_default().insert(ticket);
        }
        let notify = Some(AssertUnwindSafe(notify));
        waiters
            .registered
            .insert(ticket, Registration { waiter, expires_ms: now_ms + LEASE_MS, granted: None, notify });
        for key in keys.iter().chain(&previous) {
            let registration = waiters.registered.get_mut(&ticket).expect("the ticket was just registered");
            if is_new && registration.granted.is_none() && self.store.item(key).is_some_and(|item| item.kind != kind) {
                registration.grant(key);
            }
            waiters.grant(&self.store, key);
        }
    }

    /// Deregisters a waiter. An unused grant passes to the next waiter.
    pub(crate) fn stop_waiting(&self, ticket: Ticket) {
        self.waiters.borrow_mut().leave(&self.store, ticket);
    }
}

#[cfg(test)]
mod tests {
    use synod::batch::Batch;
    use synod::{CommittedBatch, StateMachine};
    use tokio::sync::oneshot::{Receiver, channel};

    use super::*;
    use crate::resp::reply::Protocol;

    fn apply(machine: &mut Machine, line: &str) {
        let entry = Machine::entry(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), Protocol::Two);
        let body = [&1_u32.to_le_bytes()[..], &(entry.len() as u32).to_le_bytes(), &entry].concat();
        machine.apply(&CommittedBatch::new(1, 1, Batch::decode(&body).unwrap())).unwrap();
    }

    fn ticket(since_us: u64) -> Ticket {
        Ticket { since_us, random: 0 }
    }

    fn wait(machine: &Machine, since_us: u64, keys: &str, now_ms: u64) -> Receiver<Vec<u8>> {
        let (notify, granted) = channel();
        let keys = keys.split(' ').map(Vec::from).collect();
        machine.wait(Waiter { ticket: ticket(since_us), keys, kind: Type::List, is_new: now_ms == 0 }, now_ms, notify);
        granted
    }

    fn grants(waiting: &mut [Receiver<Vec<u8>>]) -> String {
        waiting.iter_mut().map(|granted| granted.try_recv().map_or('-', |key| key[0].into())).collect()
    }

    #[test]
    fn turns_go_by_arrival_and_pass_on_when_they_are_not_used() {
        let mut machine = Machine::new(usize::MAX);
        let mut waiting =
            [(4, "a"), (1, "b a"), (3, "a"), (2, "a")].map(|(since, keys)| wait(&machine, since, keys, 0));
        apply(&mut machine, "rpush b 1");
        apply(&mut machine, "rpush a 1");
        assert_eq!(grants(&mut waiting), "-b-a");
        assert_eq!(grants(&mut [wait(&machine, 5, "a", 0)]), "-", "a newcomer does not overtake");
        machine.stop_waiting(ticket(2));
        assert_eq!(grants(&mut waiting), "--a-");
        waiting[0] = wait(&machine, 4, "a", RENEW_MS);
        assert_eq!(grants(&mut waiting), "----");
        machine.sweep(LEASE_MS);
        assert_eq!(grants(&mut waiting), "a---");
        machine.stop_waiting(ticket(4));
        assert!(machine.waiters.borrow().is_empty() && machine.waiters.borrow().queues.is_empty());
    }

    #[test]
    fn a_key_of_another_type_ends_only_a_new_command() {
        let mut machine = Machine::new(usize::MAX);
        let blocked = wait(&machine, 1, "a", 0);
        apply(&mut machine, "zadd a 1 m");
        assert_eq!(grants(&mut [blocked, wait(&machine, 2, "a", 1), wait(&machine, 3, "a", 0)]), "--a");
    }
}

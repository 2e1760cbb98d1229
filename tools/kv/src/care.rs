//! Looks after the groups that this node leads: ends leases, lets time pass, and ends transactions whose clients may be gone.
//!
//! Invariant: this thread waits neither for another node nor for an entry, so a group that is stuck holds up no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use synod::{Consistency, GroupId, time_text};

use crate::across::do_chores;
use crate::clock::AHEAD_MS_MAX;
use crate::ledger::TransactionId;
use crate::locks::{Turn, Watch};
use crate::machine::Machine;
use crate::others::Others;
use crate::reply::Protocol;
use crate::server::Shared;
use crate::transaction::Chores;

/// How often to look for keys whose time is over.
const LOOK: Duration = Duration::from_millis(100);
/// Every so many rounds, the time of all groups is read, whoever leads them.
const ROUNDS: u64 = 10;
/// How long a transaction may have keys locked, as seen from here, before others look after it.
const TRANSACTION: Duration = Duration::from_secs(2);
/// How many transactions are ended at a time, each on a thread that may wait for a frozen node.
const CHORES_MAX: usize = 256;

/// A group at one moment.
struct View {
    now_ms: u64,
    deadline_ms: Option<u64>,
    chores: Vec<Chores>,
    leases: Vec<(Vec<u8>, Turn)>,
}

pub(crate) struct Care {
    shared: Arc<Shared>,
    watches: BTreeMap<GroupId, Watch>,
    /// Since when each open transaction is seen.
    seen: BTreeMap<(GroupId, TransactionId), Instant>,
    ending: BTreeMap<(GroupId, TransactionId), JoinHandle<()>>,
}

impl Care {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, watches: BTreeMap::new(), seen: BTreeMap::new(), ending: BTreeMap::new() }
    }

    /// Returns when the server stops.
    pub(crate) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        for round in (0..).take_while(|_| !shared.is_stopping()) {
            if round % ROUNDS == 0 {
                let times = shared.observe_times(1..=shared.groups());
                let foremost = times.into_iter().max_by_key(|(_, now_ms)| *now_ms);
                foremost.into_iter().for_each(|(group, now_ms)| shared.keeper.set_foremost(group, now_ms));
            }
            self.look_at_all(round % ROUNDS == 0);
            thread::sleep(LOOK);
        }
    }

    fn look_at_all(&mut self, checks_time: bool) {
        let handle = &self.shared.handle;
        let leads = |group: &GroupId| handle.leader(*group) == Some(handle.node());
        self.watches.retain(|group, _| leads(group));
        self.ending.retain(|_, thread| !thread.is_finished());
        let ask = |group| {
            let look = move |machine: &Machine| View {
                now_ms: machine.times().0,
                deadline_ms: machine.next_deadline_ms(),
                chores: Chores::of(group, &machine.ledger),
                leases: machine.leases(),
            };
            (group, handle.query(group, Consistency::Stale, LOOK, look))
        };
        let asked: Vec<_> = (1..=self.shared.groups()).filter(leads).map(ask).collect();
        let (seen, end) = (std::mem::take(&mut self.seen), Instant::now() + 5 * LOOK);
        for (group, view) in asked {
            let Ok(Ok(view)) = view.wait_timeout(end.saturating_duration_since(Instant::now())) else { continue };
            if self.shared.clock.is_ready() {
                self.end_leases(group, view.leases);
                if view.deadline_ms.is_some_and(|deadline_ms| deadline_ms <= self.shared.clock.now_ms()) {
                    self.propose(group, &[b"dbsize"]);
                }
            }
            if checks_time {
                self.set_back(group, view.now_ms);
            }
            for chores in view.chores {
                let key = (group, chores.id());
                let since = seen.get(&key).copied().unwrap_or_else(Instant::now);
                self.seen.insert(key, since);
                if since.elapsed() > TRANSACTION && !self.ending.contains_key(&key) && self.ending.len() < CHORES_MAX {
                    let shared = Arc::clone(&self.shared);
                    let end = move || do_chores(&shared, &mut Others::default(), chores);
                    // Without a thread, the next round tries again.
                    let thread = thread::Builder::new().name("synod-kv-chores".into()).spawn(end);
                    self.ending.extend(thread.ok().map(|thread| (key, thread)));
                }
            }
        }
    }

    /// If the entry is lost, a later round proposes it again.
    fn propose(&self, group: GroupId, words: &[&[u8]]) {
        let entry = Machine::at(Machine::entry(words, Protocol::Two), self.shared.clock.now_ms());
        drop(self.shared.handle.execute(group, &entry));
    }

    fn end_leases(&mut self, group: GroupId, leases: Vec<(Vec<u8>, Turn)>) {
        let now_ms = self.shared.since.elapsed().as_millis() as u64;
        for (name, turn) in self.watches.entry(group).or_default().look(leases, now_ms) {
            self.propose(group, &[b"lock.end", &name, &turn.owner, turn.renewed.to_string().as_bytes()]);
        }
    }

    /// Sets a group's time back if a wrong clock has left it ahead.
    fn set_back(&self, group: GroupId, group_ms: u64) {
        let Shared { handle, clock, keeper, .. } = &*self.shared;
        let ahead_ms = group_ms.saturating_sub(clock.now_ms());
        if ahead_ms <= AHEAD_MS_MAX || !keeper.is_agreed() {
            return;
        }
        let Some(members) = handle.membership(group) else { return };
        // A replica of 3b0b169 would skip the entry.
        let mut replicas =
            members.voters.iter().chain(&members.learners).filter(|node| !members.witnesses.contains(node));
        if replicas.all(|node| *node == handle.node() || keeper.is_current(*node)) {
            let ahead = time_text(Duration::from_secs((ahead_ms + 500) / 1000));
            tracing::warn!(group, ahead, "a wrong clock has left the group's time ahead: it is set back");
            drop(handle.execute(group, &Machine::set_back(clock.now_ms())));
        }
    }
}

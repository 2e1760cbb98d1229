//! Looks after this node's replicas. Where it leads, it ends leases, lets time pass, and ends transactions whose clients may be
//! gone.
//!
//! Invariant: this thread waits neither for another node nor for an entry, so a group that is stuck holds up no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use synod::{Consistency, Entries, ExecutedBatch, GroupId, Pending, ProposeError, time_text};

use super::clock::{AHEAD_MS_MAX, monotonic_ms};
use super::coordinator::do_chores;
use super::peers::GROUPS_AT_ONCE;
use super::transaction::Chores;
use super::{Cluster, RETRY_PAUSE};
use crate::machine::ledger::TransactionId;
use crate::machine::{Machine, Usage};
use crate::resp::reply::Protocol;
use crate::store::EXPIRED_MAX;
use crate::store::locks::{Turn, Watch};

const PERIOD: Duration = Duration::from_millis(100);
/// How long a transaction may have keys locked, as seen from here, before others look after it.
const TRANSACTION: Duration = Duration::from_secs(2);
/// How many transactions are ended at a time.
const CHORES_MAX: usize = 256;
/// The most entries at a time that remove expired keys: a few milliseconds of a shard's time.
const EXPIRY_ENTRIES_MAX: usize = 32;

/// A replica at one moment.
struct View {
    times: (u64, u64),
    usage: Usage,
    /// The rest is there only if this node leads.
    due: usize,
    chores: Vec<Chores>,
    leases: Vec<(Vec<u8>, Turn)>,
}

/// A transaction that a leader has seen open.
struct Open {
    since: Instant,
    /// A task that ends it has a clone.
    task: Arc<()>,
}

struct Upkeep<'a> {
    cluster: &'a Arc<Cluster>,
    watches: BTreeMap<GroupId, Watch>,
    open: BTreeMap<(GroupId, TransactionId), Open>,
    /// The entries for expired keys that are in flight.
    expiring: BTreeMap<GroupId, Pending<Result<ExecutedBatch, ProposeError>>>,
}

/// Returns when the server stops.
pub(super) fn run(cluster: &Arc<Cluster>) {
    let mut upkeep = Upkeep { cluster, watches: BTreeMap::new(), open: BTreeMap::new(), expiring: BTreeMap::new() };
    while !cluster.is_stopping() {
        let has_backlog = upkeep.round();
        cluster.holds.sweep();
        cluster.dumps.sweep();
        thread::park_timeout(if has_backlog { RETRY_PAUSE } else { PERIOD });
    }
}

impl Upkeep<'_> {
    fn views(&self) -> Vec<(GroupId, View)> {
        let Cluster { handle, topology, clock, .. } = &**self.cluster;
        let ask = |group: &GroupId| {
            let (group, leads, now_ms) = (*group, topology.leads(*group), clock.now_ms());
            let look = move |machine: &Machine| {
                machine.sweep(monotonic_ms());
                let (due, chores, leases) = match leads {
                    true => (machine.due(now_ms), Chores::of(group, &machine.ledger), machine.leases()),
                    false => Default::default(),
                };
                View { times: machine.times(), usage: machine.usage(), due, chores, leases }
            };
            (group, handle.query(group, Consistency::Stale, PERIOD, look))
        };
        let groups: Vec<GroupId> = (1..=self.cluster.groups()).filter(|group| topology.has_copy(*group)).collect();
        let mut views = Vec::new();
        for groups in groups.chunks(GROUPS_AT_ONCE) {
            let (asked, end): (Vec<_>, _) = (groups.iter().map(ask).collect(), Instant::now() + 5 * PERIOD);
            let left = || end.saturating_duration_since(Instant::now());
            views.extend(
                asked.into_iter().filter_map(|(group, view)| Some((group, view.wait_timeout(left()).ok()?.ok()?))),
            );
        }
        views
    }

    /// Returns whether more keys are expired than one round removes.
    fn round(&mut self) -> bool {
        let Cluster { topology, clock, keeper, .. } = &**self.cluster;
        let views = self.views();
        topology.set_usage(&views.iter().map(|(group, view)| (*group, view.usage)).collect::<Vec<_>>());
        views.iter().for_each(|(_, view)| clock.observe(view.times.1));
        let foremost = views.iter().max_by_key(|(_, view)| view.times.0);
        foremost.into_iter().for_each(|(group, view)| keeper.set_foremost(*group, view.times.0));
        self.watches.retain(|group, _| topology.leads(*group));
        let (mut before, mut has_backlog) = (std::mem::take(&mut self.open), false);
        let mut tasks = before.values().filter(|open| Arc::strong_count(&open.task) > 1).count();
        for (group, view) in views.into_iter().filter(|(group, _)| topology.leads(*group) && clock.is_ready()) {
            // A backup waits for the groups to rest.
            if !self.cluster.holds.has_any_of(&[]) {
                self.end_leases(group, view.leases);
                has_backlog |= self.expire(group, view.due);
            }
            self.set_back(group, view.times.0);
            for chores in view.chores {
                let key = (group, chores.id());
                let open = before.remove(&key).unwrap_or_else(|| Open { since: Instant::now(), task: Arc::default() });
                if open.since.elapsed() > TRANSACTION && Arc::strong_count(&open.task) == 1 && tasks < CHORES_MAX {
                    let (cluster, task) = (Arc::clone(self.cluster), Arc::clone(&open.task));
                    self.cluster.waits.spawn(async move {
                        do_chores(&cluster, chores).await;
                        drop(task);
                    });
                    tasks += 1;
                }
                self.open.entry(key).or_insert(open);
            }
        }
        has_backlog
    }

    fn entry(&self, words: &[&[u8]]) -> Vec<u8> {
        Machine::at(Machine::entry(words, Protocol::Two), self.cluster.clock.now_ms())
    }

    /// Each entry removes some expired keys, whatever its command is. Returns whether more of them are due.
    fn expire(&mut self, group: GroupId, due: usize) -> bool {
        if let Some(Err(in_flight)) = self.expiring.remove(&group).map(|sent| sent.wait_timeout(Duration::ZERO)) {
            self.expiring.insert(group, in_flight);
        } else if due > 0 {
            let (entry, mut entries) = (self.entry(&[b"dbsize"]), Entries::new());
            (0..due.div_ceil(EXPIRED_MAX).min(EXPIRY_ENTRIES_MAX))
                .for_each(|_| entries.push(&entry).expect("they are few"));
            self.expiring.insert(group, self.cluster.handle.execute_batch(group, entries));
        }
        due > EXPIRY_ENTRIES_MAX * EXPIRED_MAX
    }

    /// If an entry is lost, a later round proposes it again.
    fn end_leases(&mut self, group: GroupId, leases: Vec<(Vec<u8>, Turn)>) {
        for (name, turn) in self.watches.entry(group).or_default().look(leases, monotonic_ms()) {
            let entry = self.entry(&[b"lock.end", &name, &turn.owner, turn.renewed.to_string().as_bytes()]);
            drop(self.cluster.handle.execute(group, &entry));
        }
    }

    /// Sets a group's time back if a wrong clock has left it ahead.
    fn set_back(&self, group: GroupId, group_ms: u64) {
        let Cluster { handle, clock, keeper, .. } = &**self.cluster;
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

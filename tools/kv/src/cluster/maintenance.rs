//! Periodic maintenance of this node's replicas. The leader expires lock leases and keys, and recovers transactions
//! whose coordinator may have failed.
//!
//! Invariant: this thread never waits for another node or for a commit, so a stalled group blocks no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use synod::clock::time_text;
use synod::error::ProposeError;
use synod::{Consistency, Entries, ExecutedBatch, GroupId, Pending};

use super::clock::{AHEAD_MS_MAX, monotonic_ms};
use super::coordinator::run_cleanup;
use super::peers::GROUPS_AT_ONCE;
use super::transaction::Cleanup;
use super::{Cluster, RETRY_PAUSE};
use crate::machine::two_phase::TransactionId;
use crate::machine::{Machine, Usage};
use crate::resp::reply::Protocol;
use crate::store::EXPIRED_MAX;
use crate::store::locks::{Claim, LeaseTimers};

const PERIOD: Duration = Duration::from_millis(100);
/// How long the leader sees a transaction unfinished before it starts recovery.
const TRANSACTION: Duration = Duration::from_secs(2);
/// The maximum number of concurrent transaction recoveries.
const RECOVERIES_MAX: usize = 256;
/// The maximum number of key expiry entries per batch: a few milliseconds of a shard's time.
const EXPIRY_ENTRIES_MAX: usize = 32;

/// A sample of a replica's state.
struct View {
    /// The group's time for key expiry.
    expiry_ms: u64,
    /// The group's time for transaction deadlines.
    latest_ms: u64,
    usage: Usage,
    /// This and the following fields are filled only on the leader.
    due: usize,
    cleanups: Vec<Cleanup>,
    leases: Vec<(Vec<u8>, Claim)>,
}

/// An unfinished transaction that the leader has seen.
struct Unfinished {
    since: Instant,
    /// A running recovery task holds a clone.
    task: Arc<()>,
}

struct Maintenance<'a> {
    cluster: &'a Arc<Cluster>,
    lease_timers: BTreeMap<GroupId, LeaseTimers>,
    open: BTreeMap<(GroupId, TransactionId), Unfinished>,
    /// The key expiry entries in flight.
    expiring: BTreeMap<GroupId, Pending<Result<ExecutedBatch, ProposeError>>>,
}

pub(super) fn run(cluster: &Arc<Cluster>) {
    let mut maintenance =
        Maintenance { cluster, lease_timers: BTreeMap::new(), open: BTreeMap::new(), expiring: BTreeMap::new() };
    while !cluster.is_stopping() {
        let has_backlog = maintenance.round();
        cluster.holds.sweep();
        cluster.dumps.sweep();
        thread::park_timeout(if has_backlog { RETRY_PAUSE } else { PERIOD });
    }
}

impl Maintenance<'_> {
    fn views(&self) -> Vec<(GroupId, View)> {
        let Cluster { handle, topology, clock, .. } = &**self.cluster;
        let query = |&group: &GroupId| {
            let leads = topology.leads(group);
            let now_ms = clock.now_ms();
            let sample = move |machine: &Machine| {
                machine.sweep(monotonic_ms());
                let (due, cleanups, leases) = match leads {
                    true => (machine.due(now_ms), Cleanup::of(group, &machine.txns), machine.leases()),
                    false => Default::default(),
                };
                let (expiry_ms, latest_ms) = machine.times();
                View { expiry_ms, latest_ms, usage: machine.usage(), due, cleanups, leases }
            };
            (group, handle.query(group, Consistency::Stale, PERIOD, sample))
        };
        let groups: Vec<GroupId> = (1..=self.cluster.groups()).filter(|group| topology.has_copy(*group)).collect();
        let mut views = Vec::new();
        for groups in groups.chunks(GROUPS_AT_ONCE) {
            let queries: Vec<_> = groups.iter().map(query).collect();
            let deadline = Instant::now() + 5 * PERIOD;
            for (group, pending) in queries {
                if let Ok(Ok(view)) = pending.wait_timeout(deadline.saturating_duration_since(Instant::now())) {
                    views.push((group, view));
                }
            }
        }
        views
    }

    /// Runs one maintenance pass. Returns whether a backlog of expired keys remains.
    fn round(&mut self) -> bool {
        let Cluster { topology, clock, keeper, .. } = &**self.cluster;
        let views = self.views();
        topology.set_usage(&views.iter().map(|(group, view)| (*group, view.usage)).collect::<Vec<_>>());
        for (_, view) in &views {
            clock.observe(view.latest_ms);
        }
        let latest = views.iter().max_by_key(|(_, view)| view.expiry_ms);
        if let Some((group, view)) = latest {
            keeper.set_latest(*group, view.expiry_ms);
        }
        self.lease_timers.retain(|group, _| topology.leads(*group));
        let mut before = std::mem::take(&mut self.open);
        let mut has_backlog = false;
        let mut tasks = before.values().filter(|open| Arc::strong_count(&open.task) > 1).count();
        for (group, view) in views.into_iter().filter(|(group, _)| topology.leads(*group) && clock.is_ready()) {
            // Propose nothing while a backup waits for the groups to quiesce.
            if !self.cluster.holds.has_any_of(&[]) {
                self.end_leases(group, view.leases);
                has_backlog |= self.expire(group, view.due);
            }
            self.set_back(group, view.expiry_ms);
            for cleanup in view.cleanups {
                let key = (group, cleanup.id());
                let open =
                    before.remove(&key).unwrap_or_else(|| Unfinished { since: Instant::now(), task: Arc::default() });
                if open.since.elapsed() > TRANSACTION && Arc::strong_count(&open.task) == 1 && tasks < RECOVERIES_MAX {
                    let cluster = Arc::clone(self.cluster);
                    let task = Arc::clone(&open.task);
                    self.cluster.runtime.spawn(async move {
                        run_cleanup(&cluster, cleanup).await;
                        drop(task);
                    });
                    tasks += 1;
                }
                self.open.entry(key).or_insert(open);
            }
        }
        has_backlog
    }

    fn entry(&self, argv: &[&[u8]]) -> Vec<u8> {
        Machine::at(Machine::entry(argv, Protocol::Two), self.cluster.clock.now_ms())
    }

    /// Proposes no-op entries, since every entry removes some expired keys. Returns whether a backlog remains.
    fn expire(&mut self, group: GroupId, due: usize) -> bool {
        if let Some(Err(in_flight)) = self.expiring.remove(&group).map(|sent| sent.wait_timeout(Duration::ZERO)) {
            self.expiring.insert(group, in_flight);
        } else if due > 0 {
            let entry = self.entry(&[b"dbsize"]);
            let mut entries = Entries::new();
            for _ in 0..due.div_ceil(EXPIRED_MAX).min(EXPIRY_ENTRIES_MAX) {
                entries.push(&entry).expect("the batch is small");
            }
            self.expiring.insert(group, self.cluster.handle.execute_batch(group, entries));
        }
        due > EXPIRY_ENTRIES_MAX * EXPIRED_MAX
    }

    /// Proposes `LOCK.END` for expired leases. If an entry is lost, a later pass proposes it again.
    fn end_leases(&mut self, group: GroupId, leases: Vec<(Vec<u8>, Claim)>) {
        for (name, claim) in self.lease_timers.entry(group).or_default().expired(leases, monotonic_ms()) {
            let entry = self.entry(&[b"lock.end", &name, &claim.owner, claim.renewed.to_string().as_bytes()]);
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
        let ahead = time_text(Duration::from_secs((ahead_ms + 500) / 1000));
        tracing::warn!(group, ahead, "setting the group's time back: a wrong clock left it ahead");
        drop(handle.execute(group, &Machine::set_back(clock.now_ms())));
    }
}

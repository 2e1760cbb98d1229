//! Sets the cluster [`Clock`](super::Clock) from readings of the peers' clocks, and reports clock skew.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use synod::clock::time_text;
use synod::monitoring::Report;
use synod::{GroupId, NodeId};

use super::vote::{TOLERANCE_US, Vote};
use super::{AHEAD_MS_MAX, monotonic_us, own_offset_us};
use crate::cluster::Cluster;

/// Older readings are discarded.
const READING_AGE_MAX: Duration = Duration::from_secs(2);
/// How long the server waits for a majority of clocks while group 1 has a leader. It then warns and proceeds without.
const GRACE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
pub(crate) struct Reading {
    /// The peer's system time minus this node's monotonic time.
    pub(crate) offset_us: i64,
    pub(crate) taken: Instant,
}

#[derive(Default)]
pub(crate) struct Keeper(Mutex<State>);

#[derive(Default)]
struct State {
    readings: BTreeMap<NodeId, Reading>,
    vote: Vote,
    is_agreed: bool,
    /// Since when there has been a leader, but no majority of agreeing clocks.
    unconfirmed_since: Option<Instant>,
    /// The group with the highest time.
    latest_group: GroupId,
    /// The time of `latest_group`.
    latest_ms: u64,
    /// The kinds of problem that were last logged.
    logged: [bool; 3],
}

impl Keeper {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }

    pub(crate) fn is_agreed(&self) -> bool {
        self.state().is_agreed
    }

    pub(crate) fn set_latest(&self, group: GroupId, now_ms: u64) {
        let mut state = self.state();
        state.latest_group = group;
        state.latest_ms = now_ms;
    }

    /// `None` if the node did not respond. Its reading is dropped: it may restart with another clock.
    pub(crate) fn set_reading(&self, node: NodeId, reading: Option<Reading>) {
        match reading {
            Some(reading) => self.state().readings.insert(node, reading),
            None => self.state().readings.remove(&node),
        };
    }

    pub(crate) fn review(&self, cluster: &Cluster) {
        // Without the list of nodes, this node alone would count as a majority.
        if !cluster.topology.is_known() {
            return;
        }
        let has_leader = cluster.topology.leader(1).is_some();
        let state = &mut *self.state();
        let clock = &cluster.clock;
        state.readings.retain(|_, reading| reading.taken.elapsed() < READING_AGE_MAX);
        let offsets: Vec<i64> = state.readings.values().map(|reading| reading.offset_us).collect();
        let own = own_offset_us();
        let nodes = 1 + cluster.topology.servers().len();
        let floor = i64::try_from(state.latest_ms).unwrap_or(i64::MAX).saturating_mul(1000) - monotonic_us();
        let verdict = state.vote.take(own, &offsets, nodes, floor);
        clock.offset_us.store(verdict.offset_us, Ordering::Relaxed);
        state.is_agreed = verdict.is_agreed;
        let is_unconfirmed = !verdict.is_agreed && has_leader;
        state.unconfirmed_since = is_unconfirmed.then(|| state.unconfirmed_since.unwrap_or_else(Instant::now));
        let lacks_majority = state.unconfirmed_since.is_some_and(|since| since.elapsed() > GRACE);
        clock.is_ready.fetch_or(verdict.is_agreed || lacks_majority, Ordering::Release);

        let error_us = own - verdict.offset_us;
        let ahead_ms = state.latest_ms.saturating_sub(clock.now_ms());
        let problems = [
            (verdict.is_agreed && error_us.abs() > TOLERANCE_US).then(|| {
                format!(
                    "its clock is {} that of most nodes, so the store ignores it: fix the clock",
                    distance(error_us)
                )
            }),
            lacks_majority.then(|| no_majority(cluster, state, own)),
            (clock.is_ready() && ahead_ms > AHEAD_MS_MAX).then(|| group_ahead(state, ahead_ms)),
        ];
        let kinds = problems.each_ref().map(Option::is_some);
        let logged = std::mem::replace(&mut state.logged, kinds);
        for (problem, was_logged) in problems.iter().zip(logged) {
            if !was_logged && let Some(problem) = problem {
                tracing::warn!(node = cluster.handle.node(), "{problem}");
            }
        }
        if kinds != logged && !kinds.contains(&true) {
            tracing::info!("the store's clocks agree again");
        }
        let offset = error_us as f64 / 1e6;
        let is_ok = f64::from(!kinds.contains(&true));
        let report = Report::default()
            .gauge("synod_kv_clock_offset_seconds", "This node's system time minus the store's time.", offset)
            .gauge("synod_kv_clock_ok", "Whether this node's clock, most clocks and the groups' times agree.", is_ok);
        cluster.handle.report("synod-kv clock", problems.into_iter().flatten().fold(report, Report::problem));
    }
}

fn distance(error_us: i64) -> String {
    let time = time_text(Duration::from_secs((error_us.unsigned_abs() + 500_000) / 1_000_000));
    format!("{time} {}", if error_us > 0 { "ahead of" } else { "behind" })
}

fn no_majority(cluster: &Cluster, state: &State, own: i64) -> String {
    let of_peer = |node| match state.readings.get(&node).map(|reading| reading.offset_us - own) {
        None => Some(format!("node {node} does not respond")),
        Some(error_us) if error_us.abs() <= TOLERANCE_US => None,
        Some(error_us) => Some(format!("the clock of node {node} is {} this one", distance(error_us))),
    };
    let peers: Vec<String> = cluster.topology.servers().into_iter().filter_map(of_peer).collect();
    format!("no majority of the clocks agrees, so keys may expire at the wrong time: {}", peers.join(", "))
}

fn group_ahead(state: &State, ahead_ms: u64) -> String {
    format!(
        "a wrong clock has left the time of group {} {} ahead, so its keys do not expire; its leader sets the time back once \
         most clocks agree",
        state.latest_group,
        time_text(Duration::from_secs((ahead_ms + 500) / 1000)),
    )
}

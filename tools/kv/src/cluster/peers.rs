//! Heartbeats and polling that keep the [topology](super::topology) and the peers' clock readings current.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use synod::NodeId;

use super::Cluster;
use super::clock::keeper::Reading;
use super::clock::monotonic_us;
use super::requests::{self, Request};
use super::topology::{LocalReplica, Status};
use crate::machine::entry::FORMAT_VERSION;
use crate::machine::system_us;

/// The interval for polling the local replicas' leaders. The placement is polled every `LAYOUT_TICKS` ticks.
const TICK: Duration = Duration::from_millis(100);
const LAYOUT_TICKS: u64 = 3;
/// How many replicas are queried at a time: a shard's mailbox is bounded.
pub(super) const GROUPS_AT_ONCE: usize = 256;
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(400);
/// The heartbeat period for an unresponsive peer, during startup or until the cluster clock is ready.
const FIRST_PERIOD: Duration = Duration::from_millis(50);
/// A slower response gives too imprecise a clock reading.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// The response to [`Request::Heartbeat`].
#[derive(Serialize, Deserialize)]
pub(super) struct Heartbeat {
    /// The responder's system time.
    pub(super) clock_us: u64,
    /// The newest entry format that the responder can apply. Release 0.1.3 checks it before it sets a time back.
    pub(super) format: u32,
    pub(super) status: Status,
}

impl Heartbeat {
    pub(super) fn own(cluster: &Cluster) -> Self {
        Self { clock_us: system_us(), format: FORMAT_VERSION, status: cluster.topology.own_status() }
    }
}

/// Updates the topology of groups `1..=groups` from this node's shards.
pub(super) fn refresh(cluster: &Cluster, groups: u64, with_layout: bool) {
    if with_layout && let Ok(layout) = cluster.handle.layout() {
        cluster.topology.set_layout(&layout, groups);
    }
    let mut replicas = Vec::new();
    for first in (1..=groups).step_by(GROUPS_AT_ONCE) {
        let queries: Vec<_> =
            (first..=groups).take(GROUPS_AT_ONCE).map(|group| (group, cluster.handle.info_async(group))).collect();
        replicas.extend(queries.into_iter().map(|(group, info)| (group, info.wait().map(LocalReplica::from))));
    }
    cluster.topology.set_replicas(&replicas);
}

pub(super) fn run(cluster: Arc<Cluster>) {
    let mut started = BTreeSet::new();
    for tick in 0.. {
        if cluster.is_stopping() {
            break;
        }
        // Until the store is open, only group 1, which stores the layout, is tracked.
        refresh(&cluster, cluster.groups().max(1), tick % LAYOUT_TICKS == 0);
        for node in cluster.topology.peers().into_iter().filter(|node| started.insert(*node)) {
            cluster.runtime.spawn(send_heartbeats(Arc::clone(&cluster), node));
        }
        cluster.keeper.review(&cluster);
        thread::park_timeout(TICK);
    }
}

/// Sends heartbeats to a node forever. Once a node is removed for good, the engine rejects calls to it at once.
async fn send_heartbeats(cluster: Arc<Cluster>, node: NodeId) {
    let begin = Instant::now();
    loop {
        let taken = Instant::now();
        let before_us = monotonic_us();
        let response = requests::call::<Heartbeat>(&cluster, node, &Request::Heartbeat, HEARTBEAT_TIMEOUT).await;
        let heartbeat = response.ok().and_then(Result::ok);
        let reading = heartbeat.as_ref().map(|heartbeat| Reading {
            offset_us: heartbeat.clock_us.min(u64::MAX / 4) as i64 - before_us.midpoint(monotonic_us()),
            taken,
        });
        let is_starting = heartbeat.is_none() && (!cluster.clock.is_ready() || begin.elapsed() < 10 * HEARTBEAT_PERIOD);
        cluster.topology.set_status(node, heartbeat.map(|heartbeat| heartbeat.status));
        cluster.keeper.set_reading(node, reading);
        cluster.keeper.review(&cluster);
        tokio::time::sleep(if is_starting { FIRST_PERIOD } else { HEARTBEAT_PERIOD }).await;
    }
}

//! The cluster layer: routes clients' commands to their groups, and coordinates this node with the others.
//!
//! | | |
//! |---|---|
//! | `open`, `topology`, `peers` | the number of groups, their locations, and the heartbeats that report them |
//! | `write`, `read`, `batcher` | writes and reads, for local and remote groups |
//! | `requests` | RPCs between nodes, outside the log |
//! | `coordinator`, `transaction` | cross-group transactions |
//! | `runner`, `script_queues`, `holds` | script execution, from snapshot to commit |
//! | `blocking`, `channels`, `backup` | blocking pops, pub/sub, consistent backups |
//! | `clock`, `maintenance` | the wall-clock time that a majority agrees on; a leader's periodic tasks |
//! | `runtime` | timers and threads |
//!
//! These futures may run on a shard's thread, so they never block, and use Tokio only through [`RuntimeHandle`].

pub(crate) mod backup;
mod batcher;
pub(crate) mod blocking;
pub(crate) mod channels;
pub(crate) mod clock;
pub(crate) mod coordinator;
mod holds;
mod maintenance;
mod open;
mod peers;
pub(crate) mod read;
mod requests;
pub(crate) mod runner;
pub(crate) mod runtime;
mod script_queues;
pub(crate) mod topology;
pub(crate) mod transaction;
pub(crate) mod write;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use synod::{GroupId, Handle, NodeId};

use crate::machine::dedup::RequestIds;
use crate::resp::Error;
use crate::script::running::Running;
use crate::store::slots::{SLOTS, slot_of, slots_of};
use backup::Dumps;
use batcher::Batcher;
use channels::Channels;
use clock::Clock;
use clock::keeper::Keeper;
use holds::Holds;
use runtime::RuntimeHandle;
use script_queues::ScriptQueues;
use topology::Topology;

/// How long a command waits for a leader, or for a locked key.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a command on a locked key.
pub(crate) const LOCKED_PAUSE: Duration = Duration::from_millis(1);
/// The delay before any other retry.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub(crate) const LOCKED_TOO_LONG: Error = Error::new("TRYAGAIN a transaction has locked the key");

pub(crate) fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

pub(crate) struct Cluster {
    pub(crate) handle: Handle,
    pub(crate) runtime: RuntimeHandle,
    pub(crate) topology: Topology,
    pub(crate) clock: Clock,
    pub(crate) channels: Channels,
    pub(crate) running: Running,
    /// The number of groups, set when the store opens.
    groups: OnceLock<u64>,
    is_stopping: AtomicBool,
    keeper: Keeper,
    batcher: Batcher,
    request_ids: RequestIds,
    holds: Holds,
    script_queues: ScriptQueues,
    dumps: Dumps,
}

/// The background threads of a [`Cluster`]. Dropping this stops and joins them.
pub(crate) struct Threads {
    cluster: Arc<Cluster>,
    handles: Vec<JoinHandle<()>>,
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.cluster.stop();
        for thread in &self.handles {
            thread.thread().unpark();
        }
        for thread in self.handles.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Threads {
    /// Spawns a thread. `run` must park between iterations, and return once the cluster [stops](Cluster::is_stopping).
    pub(crate) fn spawn(&mut self, name: &str, run: impl FnOnce(Arc<Cluster>) + Send + 'static) -> io::Result<()> {
        let cluster = Arc::clone(&self.cluster);
        self.handles.push(thread::Builder::new().name(name.into()).spawn(move || run(cluster))?);
        Ok(())
    }
}

impl Cluster {
    /// `address` is this node's client address. `groups` applies only to a new store.
    pub(crate) fn start(
        handle: Handle,
        runtime: RuntimeHandle,
        address: String,
        nodes: &BTreeMap<NodeId, SocketAddr>,
        groups: u64,
    ) -> io::Result<(Arc<Self>, Threads)> {
        let cluster = Arc::new(Self {
            topology: Topology::new(handle.node(), address, nodes),
            handle,
            runtime,
            clock: Clock::new(),
            channels: Channels::default(),
            running: Running::default(),
            groups: OnceLock::new(),
            is_stopping: false.into(),
            keeper: Keeper::default(),
            batcher: Batcher::new(),
            request_ids: RequestIds::new(random()),
            holds: Holds::default(),
            script_queues: ScriptQueues::default(),
            dumps: Dumps::default(),
        });
        requests::serve(&cluster);
        let mut threads = Threads { cluster: Arc::clone(&cluster), handles: Vec::new() };
        threads.spawn("synod-kv-peers", peers::run)?;
        threads.spawn("synod-kv-upkeep", move |cluster| {
            open::run(&cluster, groups);
            maintenance::run(&cluster);
        })?;
        Ok((cluster, threads))
    }

    /// Begins the shutdown: no new command may start.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Whether the mapping from keys to groups is known.
    pub(crate) fn is_open(&self) -> bool {
        self.groups.get().is_some()
    }

    async fn wait_until(&self, holds: impl Fn() -> bool, since: Instant, error: &'static str) -> Result<(), Error> {
        while !holds() {
            if since.elapsed() > TIMEOUT {
                return Err(Error::new(error));
            }
            self.runtime.sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    pub(crate) async fn wait_open(&self, since: Instant) -> Result<(), Error> {
        let error = "CLUSTERDOWN the store has not begun yet: see `synod status` and the node's log";
        self.wait_until(|| self.is_open(), since, error).await
    }

    /// Waits until the cluster clock can timestamp entries.
    async fn wait_clock(&self, since: Instant) -> Result<(), Error> {
        let error = "CLUSTERDOWN this node has not heard from most nodes yet: see `synod status`";
        self.wait_until(|| self.clock.is_ready(), since, error).await
    }

    /// The number of groups; 0 until the store is open.
    pub(crate) fn groups(&self) -> u64 {
        self.groups.get().copied().unwrap_or(0)
    }

    /// The group that owns a hash slot.
    pub(crate) fn group_of(&self, slot: u16) -> GroupId {
        debug_assert!(self.is_open());
        1 + u64::from(slot) * self.groups() / u64::from(SLOTS)
    }

    pub(crate) fn group_of_key(&self, key: &[u8]) -> GroupId {
        self.group_of(slot_of(key))
    }

    pub(crate) fn slots_of(&self, group: GroupId) -> Range<u16> {
        slots_of(group, self.groups())
    }

    /// Partitions keys by group, preserving their order.
    fn by_group<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> BTreeMap<GroupId, Vec<Vec<u8>>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for key in keys {
            groups.entry(self.group_of_key(key)).or_default().push(key.to_vec());
        }
        groups
    }

    /// The group's leader according to the local replica, or else according to the heartbeats.
    async fn leader(&self, group: GroupId) -> Option<NodeId> {
        match self.handle.info_async(group).await {
            Some(info) if info.leader != 0 => Some(info.leader),
            Some(info) if info.votes => None,
            _ => self.topology.leader(group),
        }
    }

    /// Fails with `MOVED` if another node is [known](Topology::is_newer_leader) to lead the slot's group. Otherwise this
    /// node serves the command, as any node can: clients follow `MOVED` without a pause, and only a few times.
    pub(crate) async fn redirect(&self, slot: u16) -> Result<(), Error> {
        let group = self.group_of(slot);
        if self.topology.leads(group) {
            return Ok(());
        }
        let leader = self.leader(group).await.filter(|node| self.topology.is_newer_leader(*node, group));
        let address = leader.and_then(|node| self.topology.address(node));
        address.map_or(Ok(()), |address| Err(Error::coded("MOVED", format_args!("{slot} {address}"))))
    }
}

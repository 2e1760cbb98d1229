//! A node's part in the store: all that lies between a client's command and the groups.
//!
//! | | |
//! |---|---|
//! | `open`, `topology`, `peers` | how many groups there are, where they are, and the heartbeats that say so |
//! | `write`, `read`, `batcher` | entries and queries, wherever the group is |
//! | `requests` | what nodes ask each other outside the log |
//! | `legacy` | all that nodes of 3b0b169 need during an upgrade |
//! | `coordinator`, `transaction` | transactions across groups |
//! | `runner`, `lanes`, `holds` | scripts, from snapshot to commit |
//! | `blocking`, `channels`, `backup` | pops that wait, publish and subscribe, consistent dumps |
//! | `clock`, `upkeep` | the time of day that most nodes agree on, and a leader's work as time passes |
//! | `waits` | timers and threads |
//!
//! The futures here run on any thread, also on a shard's. So they never block, and use no runtime but through [`Waits`].

pub(crate) mod backup;
mod batcher;
pub(crate) mod blocking;
pub(crate) mod channels;
pub(crate) mod clock;
pub(crate) mod coordinator;
mod holds;
mod lanes;
pub(crate) mod legacy;
mod open;
mod peers;
pub(crate) mod read;
mod requests;
pub(crate) mod runner;
pub(crate) mod topology;
pub(crate) mod transaction;
mod upkeep;
pub(crate) mod waits;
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

use crate::machine::receipts::Numbers;
use crate::resp::Error;
use crate::script::running::Running;
use crate::store::slots::{SLOTS, slot_of, slots_of};
use backup::Dumps;
use batcher::Batcher;
use channels::Channels;
use clock::Clock;
use clock::keeper::Keeper;
use holds::Holds;
use lanes::Lanes;
use legacy::Legacy;
use topology::Topology;
use waits::Waits;

/// How long a command waits for a leader, or for a locked key.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a locked key is tried again.
pub(crate) const LOCKED_PAUSE: Duration = Duration::from_millis(1);
/// The pause before anything else is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub(crate) const LOCKED_TOO_LONG: Error = Error::new("TRYAGAIN a transaction has locked the key");

/// A random number.
pub(crate) fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

pub(crate) struct Cluster {
    pub(crate) handle: Handle,
    pub(crate) waits: Waits,
    pub(crate) topology: Topology,
    pub(crate) clock: Clock,
    pub(crate) channels: Channels,
    pub(crate) running: Running,
    /// How many groups the store has, once it is open.
    groups: OnceLock<u64>,
    is_stopping: AtomicBool,
    keeper: Keeper,
    batcher: Batcher,
    numbers: Numbers,
    holds: Holds,
    lanes: Lanes,
    dumps: Dumps,
    legacy: Legacy,
}

/// The threads of a [`Cluster`]. Dropping this ends them.
pub(crate) struct Threads(Arc<Cluster>, Vec<JoinHandle<()>>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.stop();
        self.1.iter().for_each(|thread| thread.thread().unpark());
        self.1.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl Threads {
    /// Runs a loop that parks between its rounds and ends when the cluster [stops](Cluster::is_stopping).
    pub(crate) fn spawn(&mut self, name: &str, run: impl FnOnce(Arc<Cluster>) + Send + 'static) -> io::Result<()> {
        let cluster = Arc::clone(&self.0);
        self.1.push(thread::Builder::new().name(name.into()).spawn(move || run(cluster))?);
        Ok(())
    }
}

impl Cluster {
    /// `address` is where clients reach this node. A new store gets `groups`.
    pub(crate) fn start(
        handle: Handle,
        waits: Waits,
        address: String,
        nodes: &BTreeMap<NodeId, SocketAddr>,
        groups: u64,
    ) -> io::Result<(Arc<Self>, Threads)> {
        let cluster = Arc::new(Self {
            topology: Topology::new(handle.node(), address, nodes),
            handle,
            waits,
            clock: Clock::new(),
            channels: Channels::default(),
            running: Running::default(),
            groups: OnceLock::new(),
            is_stopping: false.into(),
            keeper: Keeper::default(),
            batcher: Batcher::new(),
            numbers: Numbers::new(random()),
            holds: Holds::default(),
            lanes: Lanes::default(),
            dumps: Dumps::default(),
            legacy: Legacy::new(nodes),
        });
        requests::serve(&cluster);
        let mut threads = Threads(Arc::clone(&cluster), Vec::new());
        threads.spawn("synod-kv-peers", peers::run)?;
        threads.spawn("synod-kv-upkeep", move |cluster| {
            open::run(&cluster, groups);
            upkeep::run(&cluster);
        })?;
        Ok((cluster, threads))
    }

    /// No further command may begin.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Whether it is known which group has which keys.
    pub(crate) fn is_open(&self) -> bool {
        self.groups.get().is_some()
    }

    async fn wait_until(&self, holds: impl Fn() -> bool, since: Instant, error: &'static str) -> Result<(), Error> {
        while !holds() {
            if since.elapsed() > TIMEOUT {
                return Err(Error::new(error));
            }
            self.waits.sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    pub(crate) async fn wait_open(&self, since: Instant) -> Result<(), Error> {
        let error = "CLUSTERDOWN the store has not begun yet: see `synod status` and the node's log";
        self.wait_until(|| self.is_open(), since, error).await
    }

    /// Waits until entries can get their time.
    async fn wait_clock(&self, since: Instant) -> Result<(), Error> {
        let error = "CLUSTERDOWN this node has not heard from most nodes yet: see `synod status`";
        self.wait_until(|| self.clock.is_ready(), since, error).await
    }

    /// How many groups the store has: none until it is open.
    pub(crate) fn groups(&self) -> u64 {
        self.groups.get().copied().unwrap_or(0)
    }

    /// The group that has a slot.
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

    /// Keys by their groups, each group's in the given order.
    fn by_group<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> BTreeMap<GroupId, Vec<Vec<u8>>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        keys.into_iter().for_each(|key| groups.entry(self.group_of_key(key)).or_default().push(key.to_vec()));
        groups
    }

    /// The node that leads a group, as this node's replica knows it now, or else as the heartbeats say.
    async fn leader(&self, group: GroupId) -> Option<NodeId> {
        match self.handle.info_async(group).await {
            Some(info) if info.votes || info.leader != 0 => Some(info.leader).filter(|leader| *leader != 0),
            _ => self.topology.leader(group),
        }
    }

    /// Sends a client of Redis Cluster to the leader of a slot's group, if that is another node. While there is no leader, a
    /// node with a replica keeps the client.
    pub(crate) async fn redirect(&self, slot: u16) -> Result<(), Error> {
        let group = self.group_of(slot);
        if self.topology.leads(group) {
            return Ok(());
        }
        let replica = || self.topology.replicas(group).first().copied();
        let elsewhere = self.leader(group).await.or_else(replica).filter(|node| *node != self.handle.node());
        let address = elsewhere.and_then(|node| self.topology.address(node));
        address.map_or(Ok(()), |address| Err(Error::coded("MOVED", format_args!("{slot} {address}"))))
    }
}

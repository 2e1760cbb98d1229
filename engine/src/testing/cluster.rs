//! Real nodes in one process, connected by pipes, with their logs in memory.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use synod_core::replica::VOTERS_MAX;

use crate::api::error::Error;
use crate::api::groups::catalog_group;
use crate::api::outcome::{GroupId, NodeId};
use crate::client::admin::change_nodes::NodeChange;
use crate::config::{Config, ConfigError};
use crate::data_dir::bootstrap::Origin;
use crate::node::handle::Handle;
use crate::node::{Node, Options, StartError, new_cluster_id};
use crate::simulation::member;
use crate::simulation::memory_logs::MemoryLogs;
use crate::simulation::pipes::Network;

/// The most `members` in a config.
const NODES_MAX: u64 = VOTERS_MAX as u64;
/// How long a new cluster may take to elect its first leaders, or a new node to catch up, on a busy host.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PAUSE: Duration = Duration::from_millis(2);

type Setup = dyn Fn(&mut Config) -> Options + Send + Sync;

/// A cluster of real nodes in this process, numbered from 1. They run on real threads and clocks.
///
/// It binds no port, and keeps the logs in memory. Metadata and checkpoints are files in a temporary directory, which
/// is removed with the cluster. That directory is in `/dev/shm` if possible, otherwise in [`std::env::temp_dir`].
///
/// # Panics
/// A fatal error on a node does not exit the process. Unless the node has an [`Options::on_fatal`], the cluster panics
/// with the reason at its next method call, or when it is dropped. Methods also panic on an unknown node id.
pub struct TestCluster {
    id: u128,
    setup: Box<Setup>,
    network: Arc<Network>,
    hosts: Vec<Host>,
    /// The first failure of a node that has no `on_fatal` of its own.
    failure: Arc<OnceLock<String>>,
    /// Dropped after the nodes.
    directory: TemporaryDirectory,
}

/// The state of a node that outlives its process.
#[derive(Default)]
struct Host {
    logs: Arc<MemoryLogs>,
    /// The highest of the nodes that its config lists.
    last_member: NodeId,
    /// How its next start creates its data directory, if it has none.
    origin: Option<Origin>,
    is_cut_off: bool,
    process: Option<Process>,
}

impl Host {
    fn new(last_member: NodeId, origin: Origin) -> Self {
        Self { last_member, origin: Some(origin), ..Self::default() }
    }
}

struct Process {
    node: Node,
    /// The shards of a killed node report a failure, which is expected.
    is_killed: Arc<AtomicBool>,
}

impl Process {
    fn kill(self) {
        self.is_killed.store(true, Ordering::SeqCst);
        self.node.kill();
    }
}

impl TestCluster {
    /// Starts a cluster, and waits until every node knows a leader of each group.
    ///
    /// `setup` is called each time a node starts. It may change the node's config, and returns the node's options.
    /// [`Config::node`] identifies the node.
    ///
    /// # Errors
    /// If `nodes` is not between 1 and 15, the options have a transport, or a node fails to start.
    pub fn start(
        nodes: u64,
        setup: impl Fn(&mut Config) -> Options + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        if !(1..=NODES_MAX).contains(&nodes) {
            return Err(invalid(format!("a test cluster has between 1 and {NODES_MAX} nodes, not {nodes}")));
        }
        let id = new_cluster_id();
        let mut cluster = Self {
            id,
            setup: Box::new(setup),
            network: Arc::default(),
            hosts: (0..nodes).map(|_| Host::new(nodes, Origin::Founder)).collect(),
            failure: Arc::default(),
            directory: TemporaryDirectory::create(id)?,
        };
        let configs = (1..=nodes).map(|node| cluster.start_node(node)).collect::<Result<Vec<_>, _>>()?;
        // Groups start only once all initial members have connected, so killing a node before that would block them.
        configs.iter().try_for_each(|config| cluster.wait_for_groups(config))?;
        Ok(cluster)
    }

    /// The handle of a running node. Get a new handle after the node restarts.
    ///
    /// # Panics
    /// If the node is not running.
    #[track_caller]
    pub fn handle(&self, node: NodeId) -> Handle {
        let Some(process) = &self.hosts[self.position(node)].process else { panic!("node {node} is not running") };
        process.node.handle()
    }

    /// Waits until a running, connected node leads `group` and accepts proposals. Returns that node, or `None` on
    /// timeout.
    #[track_caller]
    pub fn wait_leader(&self, group: GroupId, timeout: Duration) -> Option<NodeId> {
        let begin = Instant::now();
        loop {
            self.report_failure();
            let reachable = self.hosts.iter().filter(|host| !host.is_cut_off).filter_map(|host| host.process.as_ref());
            let infos = reachable.filter_map(|process| process.node.handle().info(group));
            // A leader that was just reconnected may not know yet that it is deposed.
            let newest = infos.filter(|info| info.epoch > 0).max_by_key(|info| info.epoch);
            if newest.is_some() || begin.elapsed() >= timeout {
                return newest.map(|info| info.leader);
            }
            std::thread::sleep(POLL_PAUSE);
        }
    }

    /// Stops a node abruptly, if it is running, without transferring leadership or waiting for proposals. Its log and
    /// checkpoints are kept. Unlike in a killed process, its state machines finish their calls and are dropped.
    #[track_caller]
    pub fn kill(&mut self, node: NodeId) {
        if let Some(process) = self.host(node).process.take() {
            process.kill();
        }
    }

    /// Stops a node gracefully, if it is running: see [`Node::shutdown`].
    #[track_caller]
    pub fn shutdown(&mut self, node: NodeId) {
        if let Some(process) = self.host(node).process.take() {
            process.node.shutdown();
        }
    }

    /// Restarts a node from its log and checkpoints. A running node is killed first.
    ///
    /// # Errors
    /// If the node fails to start.
    #[track_caller]
    pub fn restart(&mut self, node: NodeId) -> Result<(), StartError> {
        self.kill(node);
        self.start_node(node).map(drop)
    }

    /// Starts a node with the next id, and waits until it [votes](NodeChange::Add). Returns the id.
    ///
    /// # Errors
    /// If the node fails to start, or has not caught up within a minute.
    pub fn add_node(&mut self) -> Result<NodeId, Error> {
        let new = self.start_new_node()?;
        self.change_nodes(NodeChange::Add(member(new))).map(|()| new)
    }

    /// Like [`TestCluster::add_node`], but the new node takes over from `old`, which is then stopped for good.
    ///
    /// # Errors
    /// As for [`TestCluster::add_node`].
    #[track_caller]
    pub fn replace_node(&mut self, old: NodeId) -> Result<NodeId, Error> {
        self.position(old);
        let new = self.start_new_node()?;
        self.change_nodes(NodeChange::Replace(old, member(new)))?;
        self.shutdown(old);
        Ok(new)
    }

    /// [Removes](NodeChange::Remove) a node from the cluster, and stops it for good.
    ///
    /// # Errors
    /// If the others cannot do without it.
    #[track_caller]
    pub fn remove_node(&mut self, node: NodeId) -> Result<(), Error> {
        self.position(node);
        self.change_nodes(NodeChange::Remove(node))?;
        self.shutdown(node);
        Ok(())
    }

    /// Loses a node's disk: kills the node, deletes its log and checkpoints, and calls `wipe`, in which you delete your
    /// state machines' own data. Then starts the node as a replacement, and waits until it votes again.
    ///
    /// # Errors
    /// As for [`TestCluster::add_node`].
    #[track_caller]
    pub fn wipe(&mut self, node: NodeId, wipe: impl FnOnce()) -> Result<(), Error> {
        self.kill(node);
        let dir = self.data_dir(node);
        fs::remove_dir_all(&dir).map_err(|error| invalid(format!("cannot delete {}: {error}", dir.display())))?;
        wipe();
        let last_member = (self.hosts.len() as u64).min(node + NODES_MAX - 1);
        let host = self.host(node);
        *host = Host { is_cut_off: host.is_cut_off, ..Host::new(last_member, Origin::Replacement) };
        self.start_node(node)?;
        self.change_nodes(NodeChange::Replace(node, member(node)))
    }

    fn start_new_node(&mut self) -> Result<NodeId, StartError> {
        let node = self.hosts.len() as u64 + 1;
        self.hosts.push(Host::new(node, Origin::Joiner));
        self.start_node(node).map(|_| node)
    }

    fn change_nodes(&self, change: NodeChange) -> Result<(), Error> {
        // The oldest node knows most of the others.
        let mut reachable = self.hosts.iter().filter(|host| !host.is_cut_off).filter_map(|host| host.process.as_ref());
        let process = reachable.next().ok_or_else(|| invalid("no node is running and connected".into()))?;
        let outcome = process.node.handle().change_nodes(change, BEGIN_TIMEOUT, |_| ()).wait();
        self.report_failure();
        outcome
    }

    fn data_dir(&self, node: NodeId) -> PathBuf {
        self.directory.0.join(format!("node-{node}"))
    }

    /// Partitions a node: closes its connections and refuses new ones until [`TestCluster::reconnect`], even across
    /// restarts.
    #[track_caller]
    pub fn cut_off(&mut self, node: NodeId) {
        self.host(node).is_cut_off = true;
        self.network.cut(node);
    }

    /// Ends a node's partition.
    #[track_caller]
    pub fn reconnect(&mut self, node: NodeId) {
        self.host(node).is_cut_off = false;
        self.network.heal(node);
    }

    fn start_node(&mut self, node: NodeId) -> Result<Config, StartError> {
        let last = self.host(node).last_member;
        let members = (last.saturating_sub(NODES_MAX) + 1..=last).map(member).collect();
        let mut config = Config::new(self.id, node, self.data_dir(node), members);
        // Keep segments small: they are in memory, and tests run in parallel.
        config.segment_mib = 4;
        config.allow_tmpfs = true;
        config.retain_mib = 64;
        config.pin = Some(false);
        let mut options = (self.setup)(&mut config);
        if options.transport.is_some() {
            return Err(invalid("a test cluster has its own transport: do not set `Options::transport`".into()));
        }
        options.transport = Some(self.network.transport(node));

        let is_killed = Arc::new(AtomicBool::new(false));
        let is_expected = Arc::clone(&is_killed);
        let failure = Arc::clone(&self.failure);
        let own = options.on_fatal.take();
        options.on_fatal = Some(Arc::new(move |reason| match &own {
            _ if is_expected.load(Ordering::SeqCst) => {}
            Some(on_fatal) => on_fatal(reason),
            None => drop(failure.set(format!("node {node} has failed: {reason}"))),
        }));

        let host = &mut self.hosts[node as usize - 1];
        options.log_store.get_or_insert_with(|| Arc::clone(&host.logs) as _);
        match host.origin.take() {
            Some(Origin::Founder) => Node::init(&config)?,
            Some(Origin::Joiner) => Node::init_joining(&config)?,
            Some(Origin::Replacement) => Node::init_replacement(&config)?,
            None => {}
        }
        host.process = Some(Process { node: Node::start(config.clone(), options)?, is_killed });
        Ok(config)
    }

    fn wait_for_groups(&self, config: &Config) -> Result<(), StartError> {
        let handle = self.handle(config.node);
        let begin = Instant::now();
        for group in (1..=config.groups).chain((0..config.shards as u64).map(catalog_group)) {
            while handle.wait_leader(group, POLL_PAUSE).is_none() {
                self.report_failure();
                if begin.elapsed() >= BEGIN_TIMEOUT {
                    let reason = format!(
                        "node {} finds no leader of group {group}: `groups`, `shards`, `phase_2` and `witnesses` must be the \
                         same on all nodes",
                        config.node
                    );
                    return Err(StartError::Shard { shard: handle.shard_of(group), reason });
                }
            }
        }
        Ok(())
    }

    #[track_caller]
    fn host(&mut self, node: NodeId) -> &mut Host {
        let position = self.position(node);
        &mut self.hosts[position]
    }

    #[track_caller]
    fn position(&self, node: NodeId) -> usize {
        self.report_failure();
        let nodes = self.hosts.len() as u64;
        assert!((1..=nodes).contains(&node), "there is no node {node}: the cluster has nodes 1 to {nodes}");
        node as usize - 1
    }

    #[track_caller]
    fn report_failure(&self) {
        if let Some(failure) = self.failure.get() {
            panic!("{failure}");
        }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for process in self.hosts.iter_mut().filter_map(|host| host.process.take()) {
            process.kill();
        }
        match self.failure.get() {
            // The test's own panic may be only a consequence of this failure.
            Some(failure) if std::thread::panicking() => eprintln!("{failure}"),
            _ => self.report_failure(),
        }
    }
}

fn invalid(text: String) -> StartError {
    ConfigError::Invalid(text).into()
}

/// A directory that is removed when this is dropped.
struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    fn create(cluster: u128) -> Result<Self, StartError> {
        let create_in = |parent: PathBuf| {
            let path = parent.join(format!("synod-test-{cluster:032x}"));
            match fs::DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => Ok(Self(path)),
                Err(error) => Err(invalid(format!("cannot create {}: {error}; set TMPDIR", path.display()))),
            }
        };
        create_in("/dev/shm".into()).or_else(|_| create_in(std::env::temp_dir()))
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        // A failed cleanup must not fail the test.
        let _ = fs::remove_dir_all(&self.0);
    }
}

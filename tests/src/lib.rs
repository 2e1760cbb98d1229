//! Cross-crate tests and their harnesses.
//!
//! - [`sim`]: deterministic simulation of whole clusters (network, disks, clocks) from a seed; [`disk`] is its disk.
//! - [`database`]: the same for a partitioned database, whose groups come and go; [`pairs`] measures the coverage.
//! - [`chaos`]: real processes under real faults: kills, pauses, partitions, disk errors.
//! - [`check`]: checkers for client histories, applied entries and Paxos votes.
//! - [`bugs`]: deliberate bugs, which the simulators must catch.
//! - [`fuzz`]: fuzz targets for every decoder.
//! - [`model`]: model checking of the production Paxos core.
//! - [`schedules`]: scripted scenarios that need exact timing, on the [`shards`] driver.
//! - [`placed`]: placement tests: larger simulated clusters whose replicas move between nodes.
//! - [`orders`]: admin commands to real nodes; [`panics`]: fails a test in which a node panics.
//! - [`relay`]: a TCP proxy that can stall; [`small_disk`]: a file system that fills up.
//! - [`Cluster`]: an in-process cluster on real disks and sockets. Waits have a generous timeout; no test asserts a
//!   duration.

pub mod bugs;
pub mod chaos;
pub mod check;
#[cfg(test)]
mod classics;
pub mod database;
pub mod disk;
pub mod fuzz;
pub mod leases;
pub mod lone;
#[cfg(test)]
mod made;
pub mod model;
mod moved;
pub mod orders;
pub mod pairs;
pub mod panics;
pub mod placed;
pub mod relay;
pub mod schedules;
pub mod shards;
pub mod sim;
pub mod small_disk;
pub mod sums;

/// Compiles the examples in these pages as doc tests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../docs/client.md")]
    mod client {}
    #[doc = include_str!("../../docs/embedding.md")]
    mod embedding {}
    #[doc = include_str!("../../docs/testing.md")]
    mod testing {}
    #[doc = include_str!("../../docs/writers.md")]
    mod writers {}
    #[doc = include_str!("../../README.md")]
    mod readme {}
}

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use synod::config::{Member, new_cluster_id};
use synod::error::ProposeError;
use synod::{Config, Entries, Event, Handle, Node, Options};
use synod_transport::hello::{Hello, Role};

/// The timeout of every wait in a test.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Segment size of the tests' logs, in MiB. Small, because segments are zeroed before use and many nodes start.
pub const SEGMENT_MIB: u64 = 8;

/// Polls until `holds` returns true.
///
/// # Panics
/// With the message `what`, on timeout.
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < end, "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Sends an HTTP GET. Returns the status code and the raw response, or `None` if the request fails.
pub fn http_get(address: SocketAddr, path: &str, accept: &str) -> Option<(u16, String)> {
    use std::io::{Read, Write};
    let (mut stream, mut answer) = (std::net::TcpStream::connect(address).ok()?, String::new());
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\nAccept: {accept}\r\n\r\n").as_bytes()).ok()?;
    stream.read_to_string(&mut answer).ok()?;
    Some((answer.split(' ').nth(1)?.parse().ok()?, answer))
}

/// A valid hello for shard 0 of node 1. A test overrides the field under test.
pub fn hello(role: Role, cluster: u128, node: u64) -> Hello {
    Hello { node, incarnation: 1, boot: 1, shard_count: 1, first_shards: 1, groups: 1, ..Hello::bare(role, cluster, 1) }
}

/// An in-process cluster. Dropping it deletes the data directories.
pub struct Cluster {
    /// The node configs, indexed by node id - 1.
    pub configs: Vec<Config>,
    /// The nodes, indexed by node id - 1; `None` while stopped.
    pub nodes: Vec<Option<Node>>,
    /// Session ids by group and client number.
    sessions: Mutex<HashMap<(u64, u64), u64>>,
    dir: tempfile::TempDir,
}

/// The first port that `free_addresses` hands out.
const FIRST_PORT: u16 = 10_000;
/// The kernel's ephemeral port range starts at or above this port.
const LAST_PORT: u16 = 32_000;

/// Loopback addresses that stay free even while their node is down: the IP address derives from the process id, and
/// outgoing connections use neither that address nor these ports.
///
/// Every test of real nodes begins here, so this also [forbids](panics::forbid) panics in them.
///
/// # Panics
/// When this process has used all of its ports.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    static NEXT: AtomicU16 = AtomicU16::new(FIRST_PORT);
    panics::forbid();
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, high.wrapping_add(1) & 0x7f, middle, low);
    let address = || {
        let port = NEXT.fetch_add(1, Ordering::Relaxed);
        assert!(port < LAST_PORT, "this process has used all of its ports");
        SocketAddr::from((host, port))
    };
    // Something may be listening on all interfaces.
    std::iter::repeat_with(address).filter(can_bind).take(count).collect()
}

/// Does not listen: a child that another thread is spawning holds a copy of the socket until its `exec`, and a listener
/// would keep the address for that long.
fn can_bind(address: &SocketAddr) -> bool {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
    let socket = socket.expect("the process has a free descriptor");
    sockopt::set_socket_reuseaddr(&socket, true).expect("a TCP socket has this option");
    bind(&socket, address).is_ok()
}

/// The events that a node's event listener has received.
#[derive(Clone, Debug, Default)]
pub struct EventLog(Arc<Mutex<Vec<Event>>>);

impl EventLog {
    /// All events so far, in order.
    ///
    /// # Panics
    /// When the listener has panicked.
    pub fn all(&self) -> Vec<Event> {
        self.0.lock().expect("no holder panics").clone()
    }

    /// Waits until `times` events match `is_it`.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait(&self, times: usize, is_it: impl Fn(&Event) -> bool) {
        let end = Instant::now() + PATIENCE;
        while self.all().iter().filter(|event| is_it(event)).count() < times {
            assert!(Instant::now() < end, "it was never heard: {:?}", self.all());
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Cluster {
    /// Starts a new cluster; `change` may alter each node's configuration first.
    pub fn start(count: usize, change: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self::prepare(count, change);
        (1..=count as u64).for_each(|node| cluster.start_node(node));
        cluster
    }

    /// Like [`start`](Self::start), with all nodes stopped.
    pub fn prepare(count: usize, change: impl Fn(&mut Config)) -> Self {
        // `RUST_LOG=debug cargo test` shows what the nodes did.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let cluster = new_cluster_id();
        let addresses = free_addresses(count);
        let member = |(at, address): (usize, &SocketAddr)| Member { node: at as u64 + 1, address: *address };
        let members: Vec<Member> = addresses.iter().enumerate().map(member).collect();
        let config = |node: u64| {
            let mut config = Config::new(cluster, node, dir.path().join(format!("node-{node}")), members.clone());
            (config.spare_segments, config.segment_mib) = (1, SEGMENT_MIB);
            config.io = mixed_driver(node);
            change(&mut config);
            config.allow_tmpfs = config.dir_on_tmpfs().is_some();
            Node::init(&config).expect("a new directory is initialised");
            config
        };
        let configs: Vec<Config> = (1..=count as u64).map(config).collect();
        let nodes = configs.iter().map(|_| None).collect();
        Self { configs, nodes, sessions: Mutex::default(), dir }
    }

    /// The parent of the nodes' data directories.
    pub fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// Starts a stopped node.
    pub fn start_node(&mut self, node: u64) {
        self.start_with(node, Options::default());
    }

    /// Starts a stopped node with state machines.
    pub fn start_summing(&mut self, node: u64, sums: &sums::Sums) {
        self.start_with(node, Options { machines: Some(sums.machines(node)), ..Options::default() });
    }

    /// Starts a stopped node, with or without state machines, and records its events.
    pub fn start_with_events(&mut self, node: u64, sums: Option<&sums::Sums>) -> EventLog {
        let heard = EventLog::default();
        let told = Arc::clone(&heard.0);
        let tell = move |event: &Event| told.lock().expect("no holder panics").push(event.clone());
        let machines = sums.map(|sums| sums.machines(node));
        self.start_with(node, Options { machines, events: Some(Arc::new(tell)), ..Options::default() });
        heard
    }

    /// Starts a stopped node with these options.
    pub fn start_with(&mut self, node: u64, options: Options) {
        let started = Node::start(self.configs[node as usize - 1].clone(), options);
        self.nodes[node as usize - 1] = Some(started.unwrap_or_else(|error| panic!("node {node}: {error}")));
    }

    /// Stops a node cleanly.
    pub fn stop_node(&mut self, node: u64) {
        self.nodes[node as usize - 1].take().expect("it runs").shutdown();
    }

    /// All running nodes.
    pub fn handles(&self) -> Vec<Handle> {
        self.nodes.iter().flatten().map(Node::handle).collect()
    }

    /// A running node.
    pub fn node(&self, node: u64) -> Handle {
        self.nodes[node as usize - 1].as_ref().expect("it runs").handle()
    }

    /// Waits until the group has a leader that accepts proposals, and returns that node.
    pub fn leader(&self, group: u64) -> Handle {
        let end = Instant::now() + PATIENCE;
        while Instant::now() < end {
            for node in self.nodes.iter().flatten() {
                if node.handle().info(group).is_some_and(|info| info.epoch > 0) {
                    return node.handle();
                }
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        let replicas: Vec<_> = self.handles().iter().map(|of| (of.node(), of.info(group))).collect();
        panic!("group {group} has no leader after {PATIENCE:?}: {replicas:?}");
    }

    /// The session id of `client` in the group. Opens the session on first use.
    pub fn session(&self, group: u64, client: u64) -> u64 {
        let mut sessions = self.sessions.lock().expect("no holder panics");
        let open = || {
            let end = Instant::now() + PATIENCE;
            loop {
                match self.leader(group).open_session(group).wait() {
                    Ok(session) => return session.id(),
                    Err(error) => assert!(Instant::now() < end, "group {group} opens no session: {error}"),
                }
            }
        };
        *sessions.entry((group, client)).or_insert_with(open)
    }

    /// Commits entries exactly once in the session of `client`, retrying across leader changes. `sequence` numbers the
    /// first entry.
    pub fn commit(&self, group: u64, client: u64, sequence: u64, entries: &Entries) {
        let session = self.session(group, client);
        let end = Instant::now() + PATIENCE;
        loop {
            let outcome = self.leader(group).propose_in_session(group, session, sequence, entries.clone()).wait();
            match outcome {
                Ok(_) | Err(ProposeError::Duplicate) => return,
                // The leader has changed. The session deduplicates the retry.
                Err(ProposeError::Rejected(_) | ProposeError::Unknown | ProposeError::Superseded)
                    if Instant::now() < end => {}
                Err(error) => panic!("group {group}, sequence {sequence}: {error}"),
            }
        }
    }

    /// All entries of a group up to an index, as one node returns them.
    pub fn log(&self, node: u64, group: u64, up_to: u64) -> Vec<Vec<u8>> {
        let mut tail = self.node(node).subscribe(group, 1);
        let mut log = Vec::new();
        let end = Instant::now() + PATIENCE;
        while tail.next_index() <= up_to {
            assert!(
                Instant::now() < end,
                "group {group} stays at index {} on node {node}: {:#?}",
                tail.next_index(),
                self.nodes.iter().flatten().map(|n| n.handle().info(group)).collect::<Vec<_>>()
            );
            let entries = tail.next(Duration::from_millis(200)).expect("the log is readable");
            log.extend(entries.entries.iter().map(<[u8]>::to_vec));
        }
        log
    }
}

/// Even-numbered nodes get the portable I/O driver, so that every cluster test mixes both drivers.
pub fn mixed_driver(node: u64) -> synod::config::IoDriver {
    if node.is_multiple_of(2) { synod::config::IoDriver::Portable } else { synod::config::IoDriver::Auto }
}

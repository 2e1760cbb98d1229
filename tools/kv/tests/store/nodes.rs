//! Real nodes with their servers, and a plain client.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use synod::config::Member;
use synod::placement::{PlacementCommand, Replicas};
use synod::{Config, Handle, Node, Options, StateMachine};
use synod_kv::{Machine, MemoryLimit, Server, Settings};
use synod_sim::free_addresses;

pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
pub(crate) const CLIENTS_MAX: usize = 20;

pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Nodes with their servers, in this process.
pub(crate) struct Cluster {
    configs: Vec<Config>,
    pub(crate) clients: BTreeMap<u64, SocketAddr>,
    running: BTreeMap<u64, (Server, Node)>,
    forwards: bool,
    /// Each server's thread count. On any host, some nodes use a server thread and others serve on their shards.
    pub(crate) threads: BTreeMap<u64, usize>,
    pub(crate) options: synod_kv::Options,
    pub(crate) clients_max: usize,
    pub(crate) memory_bytes: usize,
    pub(crate) dir: tempfile::TempDir,
}

impl Cluster {
    pub(crate) fn start(nodes: u64, groups: u64) -> Self {
        Self::start_with(nodes, groups, false)
    }

    pub(crate) fn start_with(nodes: u64, groups: u64, forwards: bool) -> Self {
        let mut cluster = Self::stopped(nodes, groups, forwards);
        (1..=nodes).for_each(|node| cluster.run(node));
        cluster
    }

    /// One node with two shards and two groups, whose server has `threads` threads.
    pub(crate) fn alone(threads: usize) -> Self {
        let mut cluster = Self::stopped_with(1, 2, false, 2);
        cluster.threads.insert(1, threads);
        cluster.run(1);
        cluster
    }

    /// Initializes nodes without starting them.
    pub(crate) fn stopped(nodes: u64, groups: u64, forwards: bool) -> Self {
        Self::stopped_with(nodes, groups, forwards, 1)
    }

    fn stopped_with(nodes: u64, groups: u64, forwards: bool, shards: usize) -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let addresses = free_addresses(2 * nodes as usize);
        let (own, clients) = addresses.split_at(nodes as usize);
        let members: Vec<Member> = (1..).zip(own).map(|(node, address)| Member { node, address: *address }).collect();
        let config = |node: u64| {
            let mut config = Config::new(0x5eed, node, dir.path().join(format!("node-{node}")), members.clone());
            config.io = synod_sim::mixed_driver(node);
            (config.groups, config.segment_mib, config.retain_mib, config.wal_mib_max) = (groups, 4, 8, 64);
            (config.shards, config.pin) = (shards, Some(false));
            config
        };
        let configs: Vec<Config> = (1..=nodes).map(config).collect();
        configs.iter().for_each(|config| Node::init(config).unwrap());
        let clients = (1..).zip(clients.iter().copied()).collect();
        let threads = (1..=nodes).map(|node| (node, usize::from(node % 2 == 0))).collect();
        Self {
            configs,
            clients,
            running: BTreeMap::new(),
            forwards,
            threads,
            options: Default::default(),
            clients_max: CLIENTS_MAX,
            memory_bytes: 1 << 30,
            dir,
        }
    }

    pub(crate) fn run(&mut self, node: u64) {
        let running = self.start_node(node);
        self.running.insert(node, (self.serve(&running, self.configs[0].groups, self.clients[&node]), running));
    }

    /// Connects once the node's server responds for all groups.
    pub(crate) fn client(&self, node: u64) -> Client {
        let mut client = Client::connect(self.clients[&node]).unwrap();
        client.0.get_ref().set_read_timeout(Some(PATIENCE)).unwrap();
        wait_until("the store", || client.ask("cluster info").contains("cluster_state:ok"));
        client
    }

    /// Waits until a field of a node's `INFO` has this value.
    pub(crate) fn wait_info(&self, node: u64, field: &str) {
        let mut client = Client::connect(self.clients[&node]).unwrap();
        wait_until(field, || client.ask("info").contains(&format!("\n{field}\r")));
    }

    /// Moves a group to these nodes, of which the first leads.
    pub(crate) fn place(&self, group: u64, nodes: &[u64]) {
        let order = PlacementCommand::Place { group, replicas: Replicas::Nodes(nodes.into()), force: false };
        let handles = || self.running.values().map(|(_, node)| node.handle());
        wait_until("the order", || {
            handles().any(|handle| handle.place_replicas(order.clone(), PATIENCE).wait().is_ok())
        });
        let has_moved = |handle: Handle| {
            handle.info(group).is_some() == nodes.contains(&handle.node())
                && handle.locate(group).unwrap().is_some_and(|of| !of.moving)
        };
        wait_until("the move", || handles().all(has_moved));
    }

    pub(crate) fn server(&self, node: u64) -> &Server {
        &self.running[&node].0
    }

    pub(crate) fn node(&self, node: u64) -> &Node {
        &self.running[&node].1
    }

    /// Starts a node without its server.
    pub(crate) fn start_node(&self, node: u64) -> Node {
        let limit = MemoryLimit::new(self.memory_bytes);
        let machines = Arc::new(move |_| Ok(Some(Box::new(Machine::with_limit(&limit)) as Box<dyn StateMachine>)));
        let options = Options { machines: Some(machines), ..Options::default() };
        Node::start(self.configs[node as usize - 1].clone(), options).unwrap()
    }

    pub(crate) fn serve(&self, node: &Node, groups: u64, listen: SocketAddr) -> Server {
        let settings = Settings {
            listen,
            nodes: self.clients.clone(),
            groups,
            forwards: self.forwards,
            clients_max: self.clients_max,
            threads: Some(self.threads[&node.handle().node()]),
        };
        Server::start_with(node.handle(), settings, self.options.clone()).unwrap()
    }

    /// Transfers the leadership of group 1 to a node, if possible now.
    pub(crate) fn lead(&self, to: u64) {
        let handle = self.running[&1].1.handle();
        if let Some((_, leader)) = handle.leader(1).and_then(|leader| self.running.get(&leader)) {
            let _ = leader.handle().transfer_leadership(1, to, Duration::from_secs(5)).wait();
        }
    }

    pub(crate) fn stop(&mut self, node: u64) {
        let (server, node) = self.running.remove(&node).unwrap();
        drop(server);
        node.shutdown();
    }

    /// Sends a command as a cluster-aware client, and retries until there is a reply.
    pub(crate) fn ask(&self, line: &str) -> String {
        let start = Instant::now();
        let mut address = self.clients[self.running.keys().next().unwrap()];
        loop {
            let reply =
                Client::connect(address).map_or_else(|error| format!("-{error}"), |mut client| client.ask(line));
            if let Some(moved) = reply.strip_prefix("-MOVED ") {
                address = moved.split(' ').nth(1).unwrap().parse().unwrap();
            } else if !reply.starts_with("-CLUSTERDOWN")
                && !reply.starts_with("-TRYAGAIN")
                && !reply.contains("refused")
            {
                return reply;
            }
            assert!(start.elapsed() < PATIENCE, "{line}: {reply}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// A client that is not cluster-aware.
pub(crate) struct Client(pub(crate) BufReader<TcpStream>);

impl Client {
    pub(crate) fn connect(address: SocketAddr) -> std::io::Result<Self> {
        TcpStream::connect(address).map(|stream| Self(BufReader::new(stream)))
    }

    /// Ignores write errors: a server that rejects this client may have closed the connection.
    pub(crate) fn send(&mut self, text: &str) {
        let _ = self.0.get_mut().write_all(text.as_bytes());
    }

    /// Reads a reply, flattened to one line.
    pub(crate) fn told(&mut self) -> String {
        let mut line = String::new();
        let _ = self.0.read_line(&mut line);
        let line = line.trim_end();
        let count = line.get(1..).and_then(|count| count.parse::<usize>().ok());
        match (line.as_bytes().first(), count) {
            (Some(b'$'), Some(len)) => {
                let mut bytes = vec![0; len + 2];
                self.0.read_exact(&mut bytes).unwrap();
                String::from_utf8_lossy(&bytes[..len]).into_owned()
            }
            (Some(b'*' | b'>'), Some(len)) => (0..len).map(|_| self.told()).collect::<Vec<_>>().join(" "),
            _ => line.to_owned(),
        }
    }

    pub(crate) fn ask(&mut self, line: &str) -> String {
        self.send(&format!("{line}\r\n"));
        self.told()
    }
}

/// Encodes a command as a RESP array, which allows long arguments.
pub(crate) fn framed(words: &[&str]) -> String {
    let framed = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    [format!("*{}\r\n", words.len())].into_iter().chain(framed).collect()
}

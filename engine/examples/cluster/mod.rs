//! A three-node cluster in one process, shared by the examples. In production, each node runs on its own host.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use synod::config::{Member, new_cluster_id};
use synod::{Config, GroupId, Handle, Node, NodeId, Options};

/// The only group in the default config.
pub(crate) const GROUP: GroupId = 1;
/// The timeout for every operation in the examples.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between retries.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(5);

pub(crate) struct Cluster {
    dir: PathBuf,
    configs: BTreeMap<NodeId, Config>,
    options: Box<dyn Fn(NodeId) -> Options>,
    nodes: BTreeMap<NodeId, Node>,
}

impl Cluster {
    /// Creates a cluster and starts nodes 1, 2 and 3. `options` returns each node's options.
    pub(crate) fn start(name: &str, options: impl Fn(NodeId) -> Options + 'static) -> Result<Self, Box<dyn Error>> {
        let dir = std::env::temp_dir().join(format!("synod-example-{name}-{}", std::process::id()));
        let (configs, nodes) = (BTreeMap::new(), BTreeMap::new());
        let mut cluster = Self { dir, configs, options: Box::new(options), nodes };
        let id = new_cluster_id();
        let members = members(id)?;
        for node in 1..=3 {
            let dir = cluster.dir.join(format!("node-{node}"));
            let mut config = Config::new(id, node, dir, members.clone());
            // WAL segments are zero-filled before use. The examples write little, so keep the segments small.
            (config.segment_mib, config.spare_segments) = (4, 0);
            config.allow_tmpfs = true; // only because this example's data is thrown away
            Node::init(&config)?;
            cluster.configs.insert(node, config);
            cluster.start_node(node)?;
        }
        Ok(cluster)
    }

    pub(crate) fn start_node(&mut self, node: NodeId) -> Result<(), Box<dyn Error>> {
        let started = Node::start(self.configs[&node].clone(), (self.options)(node))?;
        self.nodes.insert(node, started);
        Ok(())
    }

    pub(crate) fn stop_node(&mut self, node: NodeId) {
        if let Some(node) = self.nodes.remove(&node) {
            node.shutdown();
        }
    }

    /// Stops all nodes and removes their data directories.
    pub(crate) fn shutdown(mut self) -> Result<(), Box<dyn Error>> {
        (1..=3).for_each(|node| self.stop_node(node));
        Ok(std::fs::remove_dir_all(self.dir)?)
    }

    /// The running nodes.
    pub(crate) fn handles(&self) -> impl Iterator<Item = Handle> {
        self.nodes.values().map(Node::handle)
    }

    /// Waits until the group has a leader that accepts proposals, and returns its handle.
    pub(crate) fn leader(&self) -> Result<Handle, Box<dyn Error>> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            let leads = |node: &Handle| node.info(GROUP).is_some_and(|info| info.epoch > 0);
            if let Some(leader) = self.handles().find(leads) {
                return Ok(leader);
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err("no leader was elected".into())
    }

    /// Retries `attempt` on the current leader until it succeeds, since leadership may change at any time. A failed
    /// attempt may still have taken effect, so `attempt` must be idempotent.
    pub(crate) fn with_leader<T>(
        &self,
        mut attempt: impl FnMut(&Handle) -> Result<T, Box<dyn Error>>,
    ) -> Result<T, Box<dyn Error>> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.leader().and_then(|leader| attempt(&leader)) {
                Err(_) if Instant::now() < deadline => std::thread::sleep(RETRY_DELAY),
                outcome => return outcome,
            }
        }
    }
}

/// Picks ports on a loopback address derived from the cluster id, so that nothing else takes a stopped node's port.
fn members(cluster: u128) -> Result<Vec<Member>, Box<dyn Error>> {
    let [.., a, b, c] = cluster.to_be_bytes();
    let listen = |_| TcpListener::bind((Ipv4Addr::new(127, a, b, c), 0));
    // Keep all listeners open until the last is bound, so that the ports differ.
    let listeners = (1..=3).map(listen).collect::<Result<Vec<_>, _>>()?;
    let member = |(listener, node): (&TcpListener, NodeId)| Ok(Member { node, address: listener.local_addr()? });
    listeners.iter().zip(1..).map(member).collect()
}

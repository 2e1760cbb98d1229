//! The nodes of a run: their configs and processes.

use std::fs;
use std::path::{Path, PathBuf};

use synod::config::{Member, new_cluster_id};
use synod::{Config, Node};

use super::netns::Namespaces;
use super::process::{NodeProcess, tail};
use super::proxy::Proxies;
use super::{GROUPS, NODES, RunError};
use crate::free_addresses;
use crate::small_disk::SmallDisk;

/// The configs and system resources that the nodes run on.
pub(super) struct Environment {
    /// Indexed by node id - 1. Peer addresses may point to proxies.
    pub(super) configs: Vec<Config>,
    /// Where clients reach the nodes.
    pub(super) members: Vec<Member>,
    /// The namespaces that the nodes are in.
    pub(super) namespaces: Option<Namespaces>,
    /// The proxies between the nodes.
    pub(super) proxies: Option<Proxies>,
    /// The small file system of one node.
    pub(super) disk: Option<SmallDisk>,
}

impl Environment {
    /// Nodes on loopback.
    pub(super) fn plain(configs: Vec<Config>) -> Self {
        let members = configs[0].members.clone();
        Self { configs, members, namespaces: None, proxies: None, disk: None }
    }
}

/// Durable nodes on loopback that retain the whole log. Segments are small, so that the WAL rolls over often.
pub(super) fn default_configs(dir: &Path) -> Vec<Config> {
    let id = new_cluster_id();
    let member = |(node, address)| Member { node, address };
    let members: Vec<Member> = (1..).zip(free_addresses(NODES as usize)).map(member).collect();
    let config = |node| {
        let mut config = Config::new(id, node, dir.join(format!("node-{node}")), members.clone());
        config.groups = GROUPS;
        // No CPU pinning: on a two-core host all three nodes would pin their shards to the same CPUs.
        (config.shards, config.pin) = (2, Some(false));
        (config.segment_mib, config.spare_segments, config.cache_mib) = (8, 1, 16);
        (config.keep, config.retain_mib, config.wal_mib_max) = (synod::config::Retention::Window, 4096, 8192);
        config
    };
    (1..=NODES).map(config).collect()
}

/// The node processes.
pub(super) struct Nodes {
    program: PathBuf,
    dir: PathBuf,
    wrappers: Vec<Vec<String>>,
    /// Indexed by node id - 1; `None` while down.
    running: Vec<Option<NodeProcess>>,
    /// Whether each node is allowed to exit on its own.
    may_end: Vec<bool>,
    /// The peak resident memory of any node.
    pub(super) resident_bytes: u64,
}

impl Nodes {
    /// Initialises the data directories and config files, without starting a node.
    pub(super) fn init(program: &Path, dir: &Path, environment: &Environment) -> Result<Self, RunError> {
        let mut wrappers = Vec::new();
        for config in &environment.configs {
            Node::init(config).map_err(|error| RunError::Violation(format!("a new node cannot be made: {error}")))?;
            let file = config_file(dir, config.node);
            let text = toml::to_string(config).expect("a configuration is plain data");
            fs::write(&file, text).map_err(|error| RunError::Io { what: file.display().to_string(), error })?;
            wrappers
                .push(environment.namespaces.as_ref().map(|all| all.command_prefix(config.node)).unwrap_or_default());
        }
        let running = environment.configs.iter().map(|_| None).collect();
        let may_end = vec![false; NODES as usize];
        Ok(Self { program: program.to_owned(), dir: dir.to_owned(), wrappers, running, may_end, resident_bytes: 0 })
    }

    /// Spawns a node, without waiting until it is ready.
    pub(super) fn start(&mut self, node: u64) -> Result<(), RunError> {
        let at = at(node);
        assert!(self.running[at].is_none(), "node {node} runs already");
        self.may_end[at] = false;
        let config = config_file(&self.dir, node);
        let started = NodeProcess::start(&self.program, &self.wrappers[at], &config, &self.log(node));
        self.running[at] = Some(started.map_err(|error| RunError::Io { what: format!("cannot start {node}"), error })?);
        Ok(())
    }

    /// SIGKILL. True if it was running.
    pub(super) fn kill(&mut self, node: u64) -> bool {
        self.sample_memory();
        self.running[at(node)].take().is_some_and(|mut process| process.kill())
    }

    /// SIGSTOP and SIGCONT. True if it is running.
    pub(super) fn pause(&self, node: u64, paused: bool) -> bool {
        self.running[at(node)].as_ref().is_some_and(|process| process.pause(paused))
    }

    /// The nodes that run.
    pub(super) fn running(&self) -> Vec<u64> {
        (1..=NODES).filter(|node| self.running[at(*node)].is_some()).collect()
    }

    /// Whether it runs and serves.
    pub(super) fn is_ready(&self, node: u64) -> bool {
        self.running[at(node)].as_ref().is_some_and(NodeProcess::is_ready)
    }

    /// Fails if a node has exited unexpectedly.
    pub(super) fn check(&mut self) -> Result<(), RunError> {
        for node in 1..=NODES {
            if !self.may_end[at(node)]
                && let Some(status) = self.take_ended(node)
            {
                return Err(RunError::Died { node, status: status.to_string(), tail: tail(&self.log(node)) });
            }
        }
        Ok(())
    }

    /// Sets whether a node is allowed to exit on its own: see [`take_ended`](Self::take_ended).
    pub(super) fn may_end(&mut self, node: u64, may_end: bool) {
        self.may_end[at(node)] = may_end;
    }

    pub(super) fn pid(&self, node: u64) -> Option<u32> {
        self.running[at(node)].as_ref().map(NodeProcess::id)
    }

    /// The exit status of a node that has exited on its own. The node then counts as down.
    pub(super) fn take_ended(&mut self, node: u64) -> Option<std::process::ExitStatus> {
        let ended = self.running[at(node)].as_mut().and_then(NodeProcess::ended)?;
        self.running[at(node)] = None;
        Some(ended)
    }

    /// Samples the nodes' peak memory.
    pub(super) fn sample_memory(&mut self) {
        let most = self.running.iter().flatten().filter_map(NodeProcess::resident_bytes).max();
        self.resident_bytes = self.resident_bytes.max(most.unwrap_or(0));
    }

    /// Fails if a node's log output shows a panic on any thread.
    pub(super) fn panics(&self) -> Result<(), RunError> {
        for node in 1..=NODES {
            let log = self.log(node);
            let text = fs::read(&log).map_err(|error| RunError::Io { what: log.display().to_string(), error })?;
            let text = String::from_utf8_lossy(&text);
            if let Some(line) = text.lines().find(|line| line.contains("panicked at") || line.contains("a bug: ")) {
                return Err(RunError::Violation(format!("node {node} panicked: {line}")));
            }
        }
        Ok(())
    }

    /// The file with a node's log output.
    pub(super) fn log(&self, node: u64) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    /// The end of all nodes' logs.
    pub(super) fn tails(&self) -> String {
        (1..=NODES).map(|node| format!("  the end of node {node}'s log:\n{}", tail(&self.log(node)))).collect()
    }
}

fn at(node: u64) -> usize {
    node as usize - 1
}

fn config_file(dir: &Path, node: u64) -> PathBuf {
    dir.join(format!("node-{node}.toml"))
}

//! The files of a local cluster.
//!
//! `DIR/node-N.toml` and the data directories `DIR/node-N` are created before `DIR/cluster.toml`, which marks the
//! cluster as complete. The process that runs the cluster locks `DIR/lock`.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use synod::config::{Cluster, ClusterConfig, Member, MetricsConfig, TlsConfig, new_cluster_id};
use synod::tls::{Access, Principal};
use synod::{Config, Node, NodeId};
use synod_wal::disk::private;

use crate::error::{ToolError, at};
use crate::terminal::complain;

const LOCK: &str = "lock";
const CERTS: &str = "certs";
const CLUSTER: &str = "cluster.toml";

/// The cluster settings from the command line; `None` means the existing cluster's value, or the default.
pub(super) struct ClusterFlags {
    pub(super) nodes: Option<u64>,
    pub(super) groups: Option<u64>,
    pub(super) shards: Option<usize>,
    pub(super) tls: bool,
}

/// A local cluster's directory, locked until dropped.
pub(super) struct Layout {
    pub(super) dir: PathBuf,
    pub(super) cluster: Cluster,
    /// Whether this process created the cluster.
    pub(super) new: bool,
    _lock: File,
}

impl Layout {
    /// Locks the directory, and creates a cluster in it if there is none.
    pub(super) fn open(dir: &Path, wanted: &ClusterFlags) -> Result<Self, ToolError> {
        private::directory().recursive(true).create(dir).map_err(at(dir))?;
        let dir = dir.canonicalize().map_err(at(dir))?;
        let lock_path = dir.join(LOCK);
        let lock =
            private::options().create(true).truncate(false).write(true).open(&lock_path).map_err(at(&lock_path))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
            ToolError::Failed(format!("{} is in use: another `synod local` runs this cluster", dir.display()))
        })?;
        let file = dir.join(CLUSTER);
        let new = !file.exists();
        let cluster = if new {
            create(&dir, wanted)?
        } else {
            Cluster::read(&file).map_err(|error| ToolError::in_file(&file, error))?
        };
        if !new {
            check_flags(&file, &cluster, wanted)?;
        }
        Ok(Self { dir, cluster, new, _lock: lock })
    }

    pub(super) fn cluster_file(&self) -> PathBuf {
        self.dir.join(CLUSTER)
    }

    pub(super) fn config_file(&self, node: NodeId) -> PathBuf {
        config_file(&self.dir, node)
    }

    pub(super) fn log_file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    pub(super) fn pid_file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.pid"))
    }
}

fn config_file(dir: &Path, node: NodeId) -> PathBuf {
    dir.join(format!("node-{node}.toml"))
}

fn create(dir: &Path, wanted: &ClusterFlags) -> Result<Cluster, ToolError> {
    for found in fs::read_dir(dir).map_err(at(dir))? {
        if found.map_err(at(dir))?.file_name() != LOCK {
            return Err(ToolError::Failed(format!(
                "{} is not empty and has no {CLUSTER}: name a new directory, or empty this one if its first start was \
                 interrupted",
                dir.display()
            )));
        }
    }
    let (nodes, groups) = (wanted.nodes.unwrap_or(super::NODES), wanted.groups.unwrap_or(super::GROUPS));
    let (id, mut members) = (new_cluster_id(), random_members(2 * nodes)?);
    let for_metrics = members.split_off(nodes as usize);
    let tls = |principal| wanted.tls.then(|| TlsConfig::dev(CERTS.as_ref(), principal));
    // The README's trial is in /tmp, which many systems keep in memory.
    let is_in_memory = Config::new(id, 1, dir, Vec::new()).dir_on_tmpfs().is_some();
    if is_in_memory {
        complain(format_args!("{} is in memory, so this is a throwaway cluster: a reboot deletes it", dir.display()));
    }
    let config = |node: NodeId| {
        // The data directory is relative to the config file, so that the whole cluster directory can be moved.
        let mut config = Config::new(id, node, format!("node-{node}"), members.clone());
        (config.groups, config.shards) = (groups, wanted.shards.unwrap_or(super::SHARDS));
        config.allow_tmpfs = is_in_memory;
        config.tls = tls(Principal::Node(node));
        config.metrics = Some(MetricsConfig::new(for_metrics[node as usize - 1].address));
        config
    };
    let cluster = config(members[0].node).cluster();
    // Validate every node's config before anything is written.
    for member in &members {
        config(member.node).validate().map_err(|error| ToolError::Usage(error.to_string()))?;
    }
    if wanted.tls {
        crate::certs::issue(&dir.join(CERTS), &cluster, false)?;
    }
    for Member { node, .. } in &members {
        let path = config_file(dir, *node);
        let text = toml::to_string(&config(*node)).expect("a configuration is always TOML");
        fs::write(&path, format!("# Node {node}'s config: pass it to `synod serve --config`.\n{text}"))
            .map_err(at(&path))?;
        Node::init(&Config::read(&path)?)?;
    }
    let (file, temporary) = (dir.join(CLUSTER), dir.join("cluster.new"));
    let text = toml::to_string(&ClusterConfig::new(cluster.clone(), tls(Principal::Client(Access::Admin))))
        .expect("a cluster is always TOML");
    fs::write(&temporary, format!("# The cluster file for clients: pass it to `synod status --cluster`.\n{text}"))
        .and_then(|()| fs::rename(&temporary, &file))
        .map_err(at(&file))?;
    Ok(cluster)
}

fn check_flags(file: &Path, cluster: &Cluster, wanted: &ClusterFlags) -> Result<(), ToolError> {
    let check = |flag: &str, wanted: Option<u64>, found: u64| match wanted {
        Some(wanted) if wanted != found => Err(ToolError::Failed(format!(
            "{} has {found} {flag}, not {wanted}: leave out --{flag}, or name another directory for a new cluster",
            file.display()
        ))),
        _ => Ok(()),
    };
    if wanted.tls && ClusterConfig::read(file)?.tls.is_none() {
        let text = "has no [tls]: leave out --tls, or name another directory for a new cluster";
        return Err(ToolError::Failed(format!("{} {text}", file.display())));
    }
    check("nodes", wanted.nodes, cluster.members.len() as u64)?;
    check("groups", wanted.groups, cluster.groups)?;
    check("shards", wanted.shards.map(|shards| shards as u64), cluster.shards as u64)
}

/// Members numbered from 1, on random free loopback ports.
fn random_members(nodes: u64) -> Result<Vec<Member>, ToolError> {
    // Below the ephemeral range, so that no outgoing connection takes a node's port during a restart.
    const PORTS: std::ops::Range<u16> = 10_000..32_000;
    const TRIES: usize = 1000;
    // Keep the ports bound until all are chosen, to avoid duplicates.
    let mut listeners: Vec<(SocketAddr, TcpListener)> = Vec::new();
    for _ in 0..TRIES {
        if listeners.len() as u64 == nodes {
            break;
        }
        let port = PORTS.start + (new_cluster_id() % PORTS.len() as u128) as u16;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        listeners.extend(TcpListener::bind(address).map(|listener| (address, listener)));
    }
    if (listeners.len() as u64) < nodes {
        return Err(ToolError::Failed(format!(
            "no {nodes} free ports on {}: stop the processes that use them",
            Ipv4Addr::LOCALHOST
        )));
    }
    Ok((1..).zip(listeners).map(|(node, (address, _))| Member { node, address }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: ClusterFlags = ClusterFlags { nodes: None, groups: None, shards: None, tls: false };

    #[test]
    fn a_cluster_is_made_once_and_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("demo");
        let wanted = ClusterFlags { nodes: Some(5), groups: Some(4), shards: Some(2), tls: true };
        let first = Layout::open(&path, &wanted).unwrap();
        assert!(first.new);
        assert_eq!((first.cluster.members.len(), first.cluster.groups, first.cluster.shards), (5, 4, 2));
        assert!(Layout::open(&path, &ANY).is_err_and(|error| error.to_string().contains("in use")));
        let config = Config::read(&first.config_file(3)).unwrap();
        assert_eq!((config.node, config.cluster()), (3, first.cluster.clone()));
        assert_eq!(config.dir, first.dir.join("node-3"));
        let cluster = first.cluster.clone();
        drop(first);
        for same in [ANY, wanted] {
            let again = Layout::open(&path, &same).unwrap();
            assert!(!again.new);
            assert_eq!(again.cluster, cluster);
        }
        let other = ClusterFlags { groups: Some(3), ..ANY };
        assert!(Layout::open(&path, &other).is_err_and(|error| error.to_string().contains("--groups")));
    }

    #[test]
    fn what_is_not_ours_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("letter"), "dear").unwrap();
        let error = Layout::open(dir.path(), &ANY).map(|_| ()).unwrap_err();
        assert!(error.to_string().contains("not empty"), "{error}");
        assert!(!dir.path().join("node-1").exists());
    }

    #[test]
    fn invalid_flags_make_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let wanted = ClusterFlags { nodes: None, groups: Some(1), shards: Some(1025), tls: false };
        let error = Layout::open(dir.path(), &wanted).map(|_| ()).unwrap_err();
        assert_eq!(error.exit_status(), 2, "{error}");
        assert!(!dir.path().join("node-1.toml").exists());
    }
}

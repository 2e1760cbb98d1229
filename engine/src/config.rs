//! A node's config: a TOML file or a struct, checked as a whole before anything starts.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::api::keep::Keep;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::shard_map::ShardMap;

mod as_text;
mod cluster_file;
mod defaults;
mod environment;
pub mod hosts;
pub(crate) mod introductions;
mod io;
mod metrics;
#[cfg(test)]
mod tests;
mod tls;
pub(crate) mod typed_file;
mod uids;
mod validation;

pub use cluster_file::{Cluster, ClusterConfig, Member};
pub use io::{DiskBackend, IoDriver, LoneWrite, Sync};
pub use metrics::MetricsConfig;
pub use tls::TlsConfig;
pub use validation::ConfigError;

/// A leader must not count as lost while its support, and so its leases, may last.
pub(crate) const LEADER_TIMEOUT_MS_MIN: u64 = 600;
/// The most shards that a node can have.
pub(crate) const SHARDS_MAX: usize = 1024;

/// Everything that a node needs to know to start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster's 128-bit id, as 32 hexadecimal digits: the same on all nodes, drawn once.
    pub cluster: String,
    /// This node.
    pub node: NodeId,
    /// This node's directory.
    pub dir: PathBuf,
    /// How many groups the cluster begins with. They are numbered from 1, and the initial members vote in each. The same on
    /// all nodes, and fixed with the directory: the node refuses to start with another number. More groups can be created
    /// while the cluster runs, with [`Handle::create_group`](crate::Handle::create_group).
    #[serde(default = "defaults::groups")]
    pub groups: u64,
    /// How many shards (cores) this node uses. If the number differs from the directory's, the node
    /// first copies its logs when it starts. Other nodes may have another number, once the first ones have all met.
    #[serde(default = "defaults::shards")]
    pub shards: usize,
    /// How many shards the cluster began with, if `shards` differs. A directory stores it; it must only be set for
    /// a new directory in an existing cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_shards: Option<usize>,
    /// How many voters choose a value in the initial `groups`, at least 1; 0 means a majority. If q of n voters choose a
    /// value, n + 1 - q must elect a leader. The same on all nodes, and fixed with the directory: change the quorums of an
    /// existing group with [`MembershipChange::Quorum`](crate::MembershipChange::Quorum).
    #[serde(default)]
    pub phase_2: u16,
    /// The members that are *witnesses*: they vote, keep votes but no entries, never lead, and serve no reads. The same on
    /// all nodes, and fixed with the directory: to become a witness, or stop being one, a node must join as a new node or get
    /// a directory made to replace its own. Each group must have fewer witnesses among its voters than it takes to choose a
    /// value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub witnesses: Vec<NodeId>,
    /// When a vote counts as durable.
    #[serde(default)]
    pub sync: Sync,
    /// The driver for sockets and logs.
    #[serde(default, skip_serializing_if = "IoDriver::is_auto")]
    pub io: IoDriver,
    /// How the log reaches the disk.
    #[serde(default)]
    pub disk: DiskBackend,
    /// How a page of the log is written when nothing else waits for the shard's thread.
    #[serde(default)]
    pub lone_write: LoneWrite,
    /// For how many microseconds a shard with nothing to do keeps looking for work before it sleeps. Only for shards that
    /// have a core to themselves.
    #[serde(default)]
    pub spin_us: u64,
    /// The node that should lead all groups; without it, leaders are spread evenly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_leader: Option<NodeId>,
    /// How long the log keeps the entries of groups with no setting of their own: `"window"` or `"until_trimmed"`. See
    /// [`Keep`]. It may differ between nodes, and change with a restart.
    #[serde(default)]
    pub keep: Keep,
    /// Log kept per shard for readers and lagging replicas, in MiB: each group keeps its own newest entries, up to an equal
    /// share of it. State machines take checkpoints early enough for the log to stay near this size.
    #[serde(default = "defaults::retain_mib")]
    pub retain_mib: u64,
    /// Size of the log per shard, in MiB, at which new proposals are refused as overloaded.
    #[serde(default = "defaults::wal_mib_max")]
    pub wal_mib_max: u64,
    /// Size of a log segment in MiB, at least 4.
    #[serde(default = "defaults::segment_mib")]
    pub segment_mib: u64,
    /// Segments per shard that are zeroed in advance at the start. Two are always kept ready, even with 0 or 1 here.
    #[serde(default = "defaults::spare_segments")]
    pub spare_segments: usize,
    /// Memory per shard, in MiB, for recent batches.
    #[serde(default = "defaults::cache_mib")]
    pub cache_mib: usize,
    /// Memory per shard, in MiB, for the log's index, which takes 40 bytes per slot. Beyond this, log that no one needs is
    /// trimmed even before `retain_mib` is reached; at twice this, new proposals are refused as overloaded.
    #[serde(default = "defaults::index_mib")]
    pub index_mib: usize,
    /// Entries in one slot, from 1 to 65536: proposals that arrive while a group's log is busy share a slot, up to this
    /// number. They never wait for more to arrive. A batch that is proposed as a whole is never split.
    #[serde(default = "defaults::batch_entries_max")]
    pub batch_entries_max: usize,
    /// How long a proposal may wait for its slot, in milliseconds, before it is refused as overloaded.
    #[serde(default = "defaults::queue_ms_max")]
    pub queue_ms_max: u64,
    /// Milliseconds without a heartbeat after which a node counts as lost, and its groups elect other leaders. The timeouts of
    /// elections grow with it. Nodes may differ in it.
    #[serde(default = "defaults::leader_timeout_ms", skip_serializing_if = "defaults::is_leader_timeout_ms")]
    pub leader_timeout_ms: u64,
    /// Client sessions kept per group, at most 1024. When one more is opened, the least recently used one ends.
    #[serde(default = "defaults::sessions_max")]
    pub sessions_max: usize,
    /// A session that is unused for this many seconds is ended by the leader, at the latest after twice that time.
    #[serde(default = "defaults::session_idle_seconds")]
    pub session_idle_seconds: u64,
    /// A group remembers a client's last [request id](crate::RequestId) for this many seconds, and at most twice as long.
    #[serde(default = "defaults::request_id_seconds", skip_serializing_if = "defaults::is_request_id_seconds")]
    pub request_id_seconds: u64,
    /// By how many percent the clock rates of two nodes may differ. Only reads under a leader's lease depend on it.
    #[serde(default = "defaults::clock_drift_percent")]
    pub clock_drift_percent: u64,
    /// Take a state machine's checkpoint once this many entries were applied since the last one; 0 means never for this
    /// reason.
    #[serde(default = "defaults::checkpoint_entries")]
    pub checkpoint_entries: u64,
    /// Take a checkpoint once this many MiB of entries were applied since the last one; 0 means never for this reason.
    #[serde(default = "defaults::checkpoint_mib")]
    pub checkpoint_mib: u64,
    /// Take a checkpoint once the last one is this many seconds old and something was applied since; 0 means never for this
    /// reason.
    #[serde(default = "defaults::checkpoint_seconds")]
    pub checkpoint_seconds: u64,
    /// Entries kept in each group's log before its newest checkpoint, while the log is smaller than half of `wal_mib_max`.
    #[serde(default)]
    pub hold_entries: u64,
    /// How fast a shard fetches checkpoints from other nodes, in MiB per second.
    #[serde(default = "defaults::catch_up_mib_per_second")]
    pub catch_up_mib_per_second: u64,
    /// How fast a shard fetches committed entries that it lacks from other nodes' logs, in MiB per second; small entries come
    /// more slowly; 0 means as fast as possible. The limit applies only while entries are being committed that this could
    /// slow down, and only to groups that can commit without this node's vote. It is never less than one and a quarter times
    /// the rate at which they commit: otherwise a node would never catch up.
    #[serde(default = "defaults::learn_mib_per_second")]
    pub learn_mib_per_second: u64,
    /// What this node may fail together with, such as a rack. The copies of a [placed](crate::placement) group go to different
    /// zones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The size of this machine, compared with the others: nodes get placed groups in proportion to it. 100 by default.
    #[serde(default = "defaults::capacity")]
    pub capacity: u16,
    /// How often to look for moves that balance the placed groups, in seconds; 0 means never. It counts on the node that leads
    /// a directory.
    #[serde(default)]
    pub balance_seconds: u64,
    /// Refuse to place groups on nodes, for a program that needs every group on every node.
    #[serde(default)]
    pub groups_everywhere: bool,
    /// Ask a quorum for each `Linearizable` read on this node, as [`Consistency::Quorum`](crate::Consistency) does. For
    /// machines that may be paused while their clock stands still, such as virtual machines that are migrated or restored.
    #[serde(default)]
    pub quorum_reads: bool,
    /// Pin each shard to its own core. By default this is done if there are enough cores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<bool>,
    /// Where this node listens, if that differs from its address in `members`, which the others dial: in a container or
    /// behind NAT, often `"0.0.0.0:7000"`.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "as_text::optional")]
    pub listen: Option<SocketAddr>,
    /// Allow addresses other than loopback although there is no TLS.
    #[serde(default)]
    pub allow_plaintext: bool,
    /// Send heartbeats and their answers by UDP, next to the TCP connections, between nodes that both enable it, so that they
    /// do not wait behind data queued on TCP. Each shard receives datagrams on a port chosen by the system, at this node's
    /// address. Where datagrams do not get through, everything goes by TCP. Cannot be combined with a custom transport.
    #[serde(default)]
    pub udp_lane: bool,
    /// All nodes of the cluster, including this one. The members that the cluster begins with vote in its groups; a node that
    /// is added here later, or introduced to the running nodes ([`Handle::introduce`](crate::Handle::introduce)), has no vote
    /// until it is given one. This list takes precedence over introductions.
    pub members: Vec<Member>,
    /// Mutual TLS with peers and clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsConfig>,
    /// Serve metrics, health checks and a status page. [`Node::metrics`](crate::Node::metrics) works without.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsConfig>,
}

impl Config {
    /// A config with all defaults.
    pub fn new(cluster: u128, node: NodeId, dir: impl Into<PathBuf>, members: Vec<Member>) -> Self {
        Self {
            cluster: format!("{cluster:032x}"),
            node,
            dir: dir.into(),
            groups: defaults::groups(),
            shards: defaults::shards(),
            first_shards: None,
            phase_2: 0,
            witnesses: Vec::new(),
            zone: None,
            capacity: defaults::capacity(),
            balance_seconds: 0,
            groups_everywhere: false,
            sync: Sync::default(),
            io: IoDriver::default(),
            disk: DiskBackend::default(),
            lone_write: LoneWrite::default(),
            spin_us: 0,
            preferred_leader: None,
            keep: Keep::default(),
            retain_mib: defaults::retain_mib(),
            wal_mib_max: defaults::wal_mib_max(),
            segment_mib: defaults::segment_mib(),
            spare_segments: defaults::spare_segments(),
            cache_mib: defaults::cache_mib(),
            index_mib: defaults::index_mib(),
            batch_entries_max: defaults::batch_entries_max(),
            queue_ms_max: defaults::queue_ms_max(),
            leader_timeout_ms: defaults::leader_timeout_ms(),
            sessions_max: defaults::sessions_max(),
            session_idle_seconds: defaults::session_idle_seconds(),
            request_id_seconds: defaults::request_id_seconds(),
            clock_drift_percent: defaults::clock_drift_percent(),
            checkpoint_entries: defaults::checkpoint_entries(),
            checkpoint_mib: defaults::checkpoint_mib(),
            checkpoint_seconds: defaults::checkpoint_seconds(),
            hold_entries: 0,
            catch_up_mib_per_second: defaults::catch_up_mib_per_second(),
            learn_mib_per_second: defaults::learn_mib_per_second(),
            quorum_reads: false,
            pin: None,
            listen: None,
            allow_plaintext: false,
            udp_lane: false,
            tls: None,
            metrics: None,
            members,
        }
    }

    /// Reads and checks a file. Relative paths are relative to the file.
    ///
    /// # Errors
    /// When the file cannot be read, is not valid TOML for it, or has values that cannot work.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let mut config: Self = typed_file::read(path)?;
        if config.dir.is_relative()
            && let Some(parent) = path.parent()
        {
            config.dir = parent.join(&config.dir);
        }
        config.tls.iter_mut().for_each(|tls| tls.beside(path));
        config.validate()?;
        Ok(config)
    }

    /// Whether a node is a witness.
    pub(crate) fn is_witness(&self, node: NodeId) -> bool {
        self.witnesses.contains(&node)
    }

    /// What clients of this cluster need to know.
    pub fn cluster(&self) -> Cluster {
        Cluster {
            cluster: self.cluster.clone(),
            groups: self.groups,
            shards: self.shards,
            members: self.members.clone(),
        }
    }

    /// The cluster's id.
    pub(crate) fn cluster_id(&self) -> Option<u128> {
        cluster_file::cluster_id(&self.cluster)
    }

    /// Where this node listens.
    pub(crate) fn listens(&self) -> SocketAddr {
        self.listen.unwrap_or_else(|| self.address())
    }

    /// Where the others dial this node.
    pub(crate) fn address(&self) -> SocketAddr {
        self.members.iter().find(|m| m.node == self.node).expect("validated").address
    }

    /// The nodes, in order.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.members.iter().map(|m| m.node).collect();
        nodes.sort_unstable();
        nodes
    }

    /// Whether this node should lead a group when it can.
    pub(crate) fn prefers(&self, group: GroupId) -> bool {
        self.preferred(group) == self.node
    }

    /// The node that should lead a group when it can: the same on all nodes.
    pub(crate) fn preferred(&self, group: GroupId) -> NodeId {
        self.preferred_leader.unwrap_or_else(|| {
            let mut nodes = self.nodes();
            nodes.retain(|node| !self.is_witness(*node));
            nodes[(group % nodes.len() as u64) as usize]
        })
    }

    /// How many shards the cluster began with, as far as this config says.
    pub(crate) fn first_shards(&self) -> usize {
        self.first_shards.unwrap_or(self.shards)
    }

    /// Which shard each group is on.
    pub(crate) fn shard_map(&self) -> ShardMap {
        ShardMap { groups: self.groups, first_shards: self.first_shards() as u64, shards: self.shards as u64 }
    }
}

//! A node's config, from a TOML file or built in code. It is validated before anything starts.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::shard_map::ShardMap;

pub(crate) mod addresses;
mod as_text;
mod budgets;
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
mod typed_file;
pub(crate) mod uids;
mod units;
mod validation;

pub use crate::startup::*;
pub use cluster_file::{Cluster, ClusterConfig, Member};
pub use io::{DiskBackend, Durability, IoDriver, LoneWrite};
pub use metrics::MetricsConfig;
pub use tls::TlsConfig;
pub use typed_file::read as read_toml;
pub use units::{parse_duration, parse_size};
pub use validation::ConfigError;

/// A leader must not be declared failed while the lease grants that it holds may still be valid.
pub(crate) const LEADER_TIMEOUT_MS_MIN: u64 = 600;
/// Maximum shards per node.
pub(crate) const SHARDS_MAX: usize = 1024;

/// A node's settings: the contents of `node.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster's random 128-bit id, as 32 hexadecimal digits. Must be the same on all nodes.
    pub cluster: String,
    /// This node's id.
    pub node: NodeId,
    /// This node's data directory.
    pub dir: PathBuf,
    /// Existing directories on other disks for the WALs: shard `s` uses the one at position `s` modulo their number. By
    /// default the WALs are in `dir`. After a change, the node moves the files at startup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wal_dirs: Vec<PathBuf>,
    /// Like `wal_dirs`, for the checkpoints of all shards. By default a shard's checkpoints are with its WAL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_dir: Option<PathBuf>,
    /// Allow these directories on tmpfs or ramfs, where a reboot loses all data. For throwaway clusters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_tmpfs: bool,
    /// The number of static groups. They are numbered from 1, and the initial members vote in each. Must be the same on
    /// all nodes, and cannot change once the data directory is initialized. To add dynamic groups at run time, use
    /// [`Handle::create_group`](crate::Handle::create_group).
    #[serde(default = "defaults::groups")]
    pub groups: u64,
    /// The number of shards (cores) on this node. After a change, the node reshards its WALs at startup. Nodes may use
    /// different numbers once all initial members have been in contact.
    #[serde(default = "defaults::shards")]
    pub shards: usize,
    /// The cluster's initial shard count, if it differs from `shards`. The data directory stores it, so it is needed
    /// only for a new data directory in an existing cluster.
    #[doc(alias = "initial_shards")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_shards: Option<usize>,
    /// The phase 2 quorum of the static groups; 0 means a majority. If q of n voters choose a value, electing a leader
    /// takes n + 1 - q. Must be the same on all nodes, and cannot change once the data directory is initialized: for an
    /// existing group, use [`MembershipChange::Quorum`](crate::admin::MembershipChange::Quorum).
    #[doc(alias = "write_quorum")]
    #[serde(default)]
    pub phase_2: u16,
    /// The members that are *witnesses*: they vote, but store no entries, never lead and serve no reads. Must be the
    /// same on all nodes. To change its kind, a node must join as a new node or get a replacement data directory. Each
    /// group must have fewer witnesses among its voters than its phase 2 quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub witnesses: Vec<NodeId>,
    /// When a vote counts as durable.
    #[serde(default)]
    pub sync: Durability,
    /// Compress the batches that this node proposes as a leader with LZ4, once all its peers can read them. They stay
    /// compressed in all WALs and between nodes. A node that has stored one cannot be rolled back to release 0.1.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compression: bool,
    /// The I/O driver for sockets and WALs.
    #[serde(default, skip_serializing_if = "IoDriver::is_auto")]
    pub io: IoDriver,
    /// How WAL writes are performed.
    #[serde(default)]
    pub disk: DiskBackend,
    /// How a small WAL frame (write batch) is written when the shard has no other work.
    #[serde(default)]
    pub lone_write: LoneWrite,
    /// How long an idle shard busy-polls before it sleeps, in microseconds. Only for shards with a dedicated core.
    #[serde(default)]
    pub spin_us: u64,
    /// The node that should lead all groups; without it, leaders are spread evenly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_leader: Option<NodeId>,
    /// The retention policy of groups that have none of their own: `"auto"`, `"until_trimmed"` or `"window"`. It
    /// may differ between nodes, and change at a restart. It does not apply to the log of an exclusive writer, which
    /// is kept until it is truncated.
    #[doc(alias = "retention")]
    #[serde(default, skip_serializing_if = "Retention::is_auto")]
    pub keep: Retention,
    /// WAL retained per shard for readers and lagging replicas, in MiB. Each group retains its newest entries, up to an
    /// equal share. Checkpoints are taken early enough to keep the WAL near this size.
    #[serde(default = "defaults::retain_mib")]
    #[serde(deserialize_with = "units::mib")]
    pub retain_mib: u64,
    /// WAL size per shard, in MiB, at which new proposals are rejected as overloaded.
    #[serde(default = "defaults::wal_mib_max")]
    #[serde(deserialize_with = "units::mib")]
    pub wal_mib_max: u64,
    /// Size of a WAL segment in MiB, at least 4.
    #[serde(default = "defaults::segment_mib")]
    #[serde(deserialize_with = "units::mib")]
    pub segment_mib: u64,
    /// Spare segments that each shard preallocates and zeroes at startup. At least two are always kept ready.
    #[serde(default = "defaults::spare_segments")]
    pub spare_segments: usize,
    /// Size of each shard's cache of recent batches, in MiB.
    #[serde(default = "defaults::cache_mib")]
    #[serde(deserialize_with = "units::mib")]
    pub cache_mib: usize,
    /// Memory per shard, in MiB, for entries between their proposal and their state machine: queues and replication
    /// windows. At least 72. It is used only under backlog, and a lower value brings backpressure sooner.
    #[serde(default = "defaults::buffer_mib", skip_serializing_if = "defaults::is_default_buffer_mib")]
    #[serde(deserialize_with = "units::mib")]
    pub buffer_mib: usize,
    /// Memory per shard, in MiB, for the WAL index, which takes 40 bytes per slot. Above this, unneeded entries are
    /// trimmed even before `retain_mib` is reached; at twice this, new proposals are rejected as overloaded.
    #[serde(default = "defaults::index_mib")]
    #[serde(deserialize_with = "units::mib")]
    pub index_mib: usize,
    /// Maximum entries per slot, from 1 to 65536. Proposals that arrive while a round is in flight are batched up to this
    /// limit. A batch that is proposed as a whole is never split.
    #[serde(default = "defaults::batch_entries_max")]
    pub batch_entries_max: usize,
    /// How long a proposal may be queued, in milliseconds, before it is rejected as overloaded.
    #[serde(default = "defaults::queue_ms_max")]
    #[serde(deserialize_with = "units::milliseconds")]
    pub queue_ms_max: u64,
    /// Failure detection timeout: after this many milliseconds without a heartbeat from a node, its groups elect new
    /// leaders. Election timeouts scale with it. It may differ between nodes.
    #[serde(default = "defaults::leader_timeout_ms", skip_serializing_if = "defaults::is_default_leader_timeout_ms")]
    #[serde(deserialize_with = "units::milliseconds")]
    pub leader_timeout_ms: u64,
    /// Maximum client sessions per group, at most 1024. Opening another evicts the least recently used.
    #[serde(default = "defaults::sessions_max")]
    pub sessions_max: usize,
    /// The leader expires a session that has been idle for this many seconds, or at most twice as long.
    #[serde(default = "defaults::session_idle_seconds")]
    #[serde(deserialize_with = "units::seconds")]
    pub session_idle_seconds: u64,
    /// A group remembers a client's last [request id](crate::RequestId) for this many seconds, and usually up to an
    /// eighth longer.
    #[serde(default = "defaults::request_id_seconds", skip_serializing_if = "defaults::is_default_request_id_seconds")]
    #[serde(deserialize_with = "units::seconds")]
    pub request_id_seconds: u64,
    /// Memory per shard, in MiB, for remembered request ids, at 96 bytes for each client or idempotency key. At the
    /// limit, only new ones are rejected as overloaded.
    #[serde(default = "defaults::request_id_mib", skip_serializing_if = "defaults::is_default_request_id_mib")]
    #[serde(deserialize_with = "units::mib")]
    pub request_id_mib: usize,
    /// The maximum difference between two nodes' clock rates, in percent. Only lease reads depend on it.
    #[serde(default = "defaults::clock_drift_percent")]
    pub clock_drift_percent: u64,
    /// Take a checkpoint once this many entries were applied since the last one; 0 disables this trigger.
    #[serde(default = "defaults::checkpoint_entries")]
    pub checkpoint_entries: u64,
    /// Take a checkpoint once this many MiB of entries were applied since the last one; 0 disables this trigger.
    #[serde(default = "defaults::checkpoint_mib")]
    #[serde(deserialize_with = "units::mib")]
    pub checkpoint_mib: u64,
    /// Take a checkpoint once the last one is this many seconds old and outdated; 0 disables this trigger.
    #[serde(default = "defaults::checkpoint_seconds")]
    #[serde(deserialize_with = "units::seconds")]
    pub checkpoint_seconds: u64,
    /// Entries that each group retains before its newest checkpoint, while the WAL is below half of `wal_mib_max`.
    #[serde(default)]
    pub hold_entries: u64,
    /// Rate limit per shard for fetching checkpoints from other nodes, in MiB per second.
    #[serde(default = "defaults::catch_up_mib_per_second")]
    #[serde(deserialize_with = "units::mib")]
    pub catch_up_mib_per_second: u64,
    /// Rate limit per shard for fetching missing log entries from other nodes, in MiB per second; 0 means unlimited.
    /// Small entries are fetched more slowly. The limit applies only while catch-up could slow down ongoing commits,
    /// and only to groups that can commit without this node's vote. It never drops below 1.25 times their commit rate,
    /// so the node always catches up.
    #[serde(default = "defaults::learn_mib_per_second")]
    #[serde(deserialize_with = "units::mib")]
    pub learn_mib_per_second: u64,
    /// Rate limit per shard for the scrub, which reads the WAL and the checkpoints in the background to find damage
    /// while other nodes still have good copies, in MiB per second; 0 disables the scrub.
    #[serde(
        default = "defaults::scrub_mib_per_second",
        skip_serializing_if = "defaults::is_default_scrub_mib_per_second"
    )]
    #[serde(deserialize_with = "units::mib")]
    pub scrub_mib_per_second: u64,
    /// This node's failure domain, such as a rack. [Placement](crate::placement) spreads replicas across zones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// This node's relative weight: placement assigns it replicas in proportion. 100 by default.
    #[serde(default = "defaults::capacity")]
    pub capacity: u16,
    /// How often to rebalance replicas across nodes, in seconds; 0 means never. Takes effect on catalog leaders.
    #[serde(default)]
    #[serde(deserialize_with = "units::seconds")]
    pub balance_seconds: u64,
    /// Reject placement commands, for applications that need every group on every node.
    #[serde(default)]
    pub groups_everywhere: bool,
    /// Confirm each `Linearizable` read on this node with a quorum, like [`Consistency::Quorum`](crate::Consistency).
    /// With `false`, a leader's lease is enough. That saves a round trip, but reads can be stale if a host's clock stops,
    /// as in a virtual machine that is paused or migrated.
    #[serde(default = "defaults::quorum_reads")]
    pub quorum_reads: bool,
    /// Pin each shard to its own physical core, and keep the node's other threads off those cores. Ignored if there are
    /// more shards than CPUs. By default, shards are pinned only if there are several, exactly one per available CPU, and
    /// no more than the CPU quota allows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<bool>,
    /// The listen address, if it differs from this node's advertised address in `members`: in a container or behind
    /// NAT, often `"0.0.0.0:7000"`.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "as_text::optional")]
    pub listen: Option<SocketAddr>,
    /// Without TLS, allow non-loopback addresses, and connections from other users of this host.
    #[serde(default)]
    pub allow_plaintext: bool,
    /// Send heartbeats and their responses over UDP, so that they do not queue behind data on TCP. Used between nodes
    /// that both enable it. Each shard binds an ephemeral port at this node's address. If datagrams do not get through,
    /// heartbeats fall back to TCP. Cannot be combined with TLS or a custom transport.
    #[doc(alias = "udp_heartbeats")]
    #[serde(default)]
    pub udp_lane: bool,
    /// This node, and the nodes that it asks first: it learns of the others from them. For a new cluster, all initial
    /// members, which vote in its groups. Any other node has no vote until it is
    /// [added](crate::Handle::change_nodes). An address here counts until its node moves away from it.
    pub members: Vec<Member>,
    /// Mutual TLS with peers and clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsConfig>,
    /// Serve metrics, health checks and a status page. Not needed for [`Node::metrics`](crate::Node::metrics).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsConfig>,
}

impl Config {
    /// Creates a config with default settings.
    pub fn new(cluster: u128, node: NodeId, dir: impl Into<PathBuf>, members: Vec<Member>) -> Self {
        Self {
            cluster: format!("{cluster:032x}"),
            node,
            dir: dir.into(),
            wal_dirs: Vec::new(),
            checkpoint_dir: None,
            allow_tmpfs: false,
            compression: false,
            buffer_mib: defaults::buffer_mib(),
            groups: defaults::groups(),
            shards: defaults::shards(),
            first_shards: None,
            phase_2: 0,
            witnesses: Vec::new(),
            zone: None,
            capacity: defaults::capacity(),
            balance_seconds: 0,
            groups_everywhere: false,
            sync: Durability::default(),
            io: IoDriver::default(),
            disk: DiskBackend::default(),
            lone_write: LoneWrite::default(),
            spin_us: 0,
            preferred_leader: None,
            keep: Retention::default(),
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
            request_id_mib: defaults::request_id_mib(),
            clock_drift_percent: defaults::clock_drift_percent(),
            checkpoint_entries: defaults::checkpoint_entries(),
            checkpoint_mib: defaults::checkpoint_mib(),
            checkpoint_seconds: defaults::checkpoint_seconds(),
            hold_entries: 0,
            catch_up_mib_per_second: defaults::catch_up_mib_per_second(),
            learn_mib_per_second: defaults::learn_mib_per_second(),
            scrub_mib_per_second: defaults::scrub_mib_per_second(),
            quorum_reads: defaults::quorum_reads(),
            pin: None,
            listen: None,
            allow_plaintext: false,
            udp_lane: false,
            tls: None,
            metrics: None,
            members,
        }
    }

    /// Reads and validates a file. Relative paths in it are resolved against the file's directory.
    ///
    /// # Errors
    /// If the file is unreadable, cannot be parsed, or has invalid values.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let mut config: Self = typed_file::read(path)?;
        for dir in [&mut config.dir].into_iter().chain(&mut config.wal_dirs).chain(&mut config.checkpoint_dir) {
            *dir = path.with_file_name("").join(&*dir);
        }
        for tls in config.tls.iter_mut() {
            tls.beside(path);
        }
        config.validate()?;
        Ok(config)
    }

    /// The first of the node's directories that is on tmpfs or ramfs, or would be created there. It needs `allow_tmpfs`.
    pub fn dir_on_tmpfs(&self) -> Option<&Path> {
        let is_in_memory = |dir: &&PathBuf| {
            let dir = std::path::absolute(dir).unwrap_or_default();
            dir.ancestors().find_map(|existing| synod_wal::disk::is_in_memory(existing).ok()).unwrap_or(false)
        };
        [&self.dir].into_iter().chain(&self.wal_dirs).chain(&self.checkpoint_dir).find(is_in_memory).map(|dir| &**dir)
    }

    /// The program may change its working directory while the node runs.
    pub(crate) fn make_paths_absolute(&mut self) {
        let dirs = [&mut self.dir].into_iter().chain(&mut self.wal_dirs).chain(&mut self.checkpoint_dir);
        for path in dirs.chain(self.tls.iter_mut().flat_map(TlsConfig::paths)) {
            if let Ok(absolute) = std::path::absolute(&path) {
                *path = absolute;
            }
        }
    }

    /// The element of `wal_dirs` for a shard.
    pub(crate) fn wal_dir(&self, shard: usize) -> Option<&Path> {
        Some(&self.wal_dirs[shard.checked_rem(self.wal_dirs.len())?])
    }

    /// A directory on the file system of a shard's WAL.
    pub(crate) fn wal_disk(&self, shard: usize) -> &Path {
        self.wal_dir(shard).unwrap_or(&self.dir)
    }

    /// Scales a limit, which is stated for the default `buffer_mib`.
    pub(crate) fn buffer_share(&self, bytes: usize) -> usize {
        (bytes as u64 * self.buffer_mib as u64 / defaults::buffer_mib() as u64) as usize
    }

    pub(crate) fn is_witness(&self, node: NodeId) -> bool {
        self.witnesses.contains(&node)
    }

    /// The cluster description that clients need.
    pub fn cluster(&self) -> Cluster {
        Cluster {
            cluster: self.cluster.clone(),
            groups: self.groups,
            shards: self.shards,
            members: self.members.clone(),
        }
    }

    pub(crate) fn cluster_id(&self) -> Option<u128> {
        cluster_file::cluster_id(&self.cluster)
    }

    /// The listen address.
    pub(crate) fn listen_address(&self) -> SocketAddr {
        self.listen.unwrap_or_else(|| self.address())
    }

    /// The advertised address, which other nodes dial.
    pub(crate) fn address(&self) -> SocketAddr {
        self.members.iter().find(|m| m.node == self.node).expect("validated").address
    }

    /// The members' ids, sorted.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.members.iter().map(|m| m.node).collect();
        nodes.sort_unstable();
        nodes
    }

    /// Whether this node is a group's preferred leader.
    pub(crate) fn prefers(&self, group: GroupId) -> bool {
        self.preferred(group) == self.node
    }

    /// A group's preferred leader; all nodes compute the same.
    pub(crate) fn preferred(&self, group: GroupId) -> NodeId {
        self.preferred_leader.unwrap_or_else(|| {
            let mut nodes = self.nodes();
            nodes.retain(|node| !self.is_witness(*node));
            nodes[(group % nodes.len() as u64) as usize]
        })
    }

    /// The cluster's initial shard count, according to this config.
    pub(crate) fn first_shards(&self) -> usize {
        self.first_shards.unwrap_or(self.shards)
    }

    pub(crate) fn shard_map(&self) -> ShardMap {
        ShardMap { groups: self.groups, first_shards: self.first_shards() as u64, shards: self.shards as u64 }
    }

    /// How long a call retries a request: half of its id's lifetime, since clocks drift, and an attempt takes time to
    /// reach the leader.
    pub(crate) fn request_retry_ns(&self) -> u64 {
        self.request_id_seconds.saturating_mul(500_000_000)
    }
}

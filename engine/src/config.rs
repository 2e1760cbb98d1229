//! A node's config: a TOML file or a struct, checked as a whole before anything starts.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use synod_core::planted::{Bug, is};
use synod_core::{Quorums, Slot};

use crate::api::groups::directory_number;
use crate::api::keep::Keep;
use crate::api::limits::{BATCH_ENTRIES_MAX, MIB, SESSIONS_MAX, SUMMARIES_PART, SUMMARY_BYTES};
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::choice::check_zone;
use crate::api::shard_map::ShardMap;

mod cluster_file;
mod environment;
pub mod hosts;
pub(crate) mod introductions;
mod io;
mod metrics;
mod tls;
pub(crate) mod typed_file;

pub use cluster_file::ClusterConfig;
pub use io::IoDriver;
pub use metrics::MetricsConfig;
pub use tls::TlsConfig;

/// A leader must not count as lost while its support, and so its leases, may last.
pub(crate) const LEADER_TIMEOUT_MS_MIN: u64 = 600;
const LEADER_TIMEOUT_MS_MAX: u64 = 60_000;
/// An hour: the longest that `queue_ms_max` may let a proposal wait.
const QUEUE_MS_MAX: u64 = 3_600_000;
/// The most shards that a node can have.
pub(crate) const SHARDS_MAX: usize = 1024;
/// A year: the longest time that a session may be idle.
const SESSION_IDLE_SECONDS_MAX: u64 = 365 * 24 * 3600;

/// When a vote counts as durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sync {
    /// After fdatasync: survives a power cut.
    #[default]
    Durable,
    /// Once the operating system has it: survives only a crash of the process. For measurements.
    Os,
}

/// How the log reaches the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskBackend {
    /// In the background, by the node's [`IoDriver`]: an io_uring or a writer thread for each shard.
    #[default]
    Uring,
    /// Blocking system calls on the shard's thread: for fault injection.
    Blocking,
}

/// How a page of the log is written when nothing else waits for the shard's thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LoneWrite {
    /// By a blocking call while such writes take less than 2 ms on average, otherwise through the ring.
    #[default]
    Auto,
    /// By a blocking call, which saves two wake-ups.
    Blocking,
    /// Through the ring or the writer thread, like every other write: the shard serves reads meanwhile.
    Ring,
}

/// One node of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its number; never 0.
    pub node: NodeId,
    /// Where the other nodes dial it. It may name a host: see [`hosts`].
    #[serde(with = "as_text")]
    pub address: SocketAddr,
}

/// Addresses in files, where they may name hosts.
mod as_text {
    use std::net::SocketAddr;

    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::config::hosts;

    pub(super) fn serialize<S: Serializer>(address: &SocketAddr, to: S) -> Result<S::Ok, S::Error> {
        match (to.is_human_readable(), hosts::is_name(*address)) {
            (true, _) => to.serialize_str(&hosts::show(*address)),
            (false, true) => Err(S::Error::custom("the name of a host has a place in text only")),
            (false, false) => address.serialize(to),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
        if from.is_human_readable() {
            hosts::parse(&String::deserialize(from)?).map_err(D::Error::custom)
        } else {
            SocketAddr::deserialize(from)
        }
    }

    /// The same for an address that may be left out.
    pub(super) mod optional {
        use super::{Deserializer, Serializer, SocketAddr};

        pub(in super::super) fn serialize<S: Serializer>(of: &Option<SocketAddr>, to: S) -> Result<S::Ok, S::Error> {
            match of {
                Some(address) => super::serialize(address, to),
                None => to.serialize_none(),
            }
        }

        pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
            from: D,
        ) -> Result<Option<SocketAddr>, D::Error> {
            super::deserialize(from).map(Some)
        }
    }
}

/// What a client needs to know about a cluster: the file that `synod local` writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// The cluster's id, as 32 hexadecimal digits.
    pub cluster: String,
    /// How many groups there are, numbered from 1.
    pub groups: u64,
    /// How many shards the largest node has. With another number, requests take a detour through a second shard.
    pub shards: usize,
    /// All nodes.
    pub members: Vec<Member>,
}

impl Cluster {
    /// Reads and checks a file, and leaves out its `[tls]`: for that, see [`Connector`](crate::client::Connector).
    ///
    /// # Errors
    /// When the file cannot be read, is not valid TOML for it, or has values that cannot work.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        ClusterConfig::read(path).map(|config| config.cluster)
    }

    /// The cluster's id as a number; `None` if it is malformed.
    pub fn id(&self) -> Option<u128> {
        cluster_id(&self.cluster)
    }
}

fn cluster_id(text: &str) -> Option<u128> {
    let hexadecimal = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
    u128::from_str_radix(text, 16).ok().filter(|id| hexadecimal && *id != 0)
}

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

mod defaults {
    pub(super) fn capacity() -> u16 {
        100
    }
    pub(super) fn groups() -> u64 {
        1
    }
    pub(super) fn shards() -> usize {
        1
    }
    pub(super) fn retain_mib() -> u64 {
        1024
    }
    pub(super) fn wal_mib_max() -> u64 {
        4096
    }
    pub(super) fn segment_mib() -> u64 {
        64
    }
    pub(super) fn spare_segments() -> usize {
        2
    }
    pub(super) fn cache_mib() -> usize {
        64
    }
    pub(super) fn index_mib() -> usize {
        128
    }
    pub(super) fn batch_entries_max() -> usize {
        crate::api::limits::BATCH_ENTRIES_MAX
    }
    pub(super) fn leader_timeout_ms() -> u64 {
        super::LEADER_TIMEOUT_MS_MIN
    }
    /// Earlier releases refuse a file with this key.
    pub(super) fn is_leader_timeout_ms(ms: &u64) -> bool {
        *ms == leader_timeout_ms()
    }
    pub(super) fn request_id_seconds() -> u64 {
        60
    }
    pub(super) fn is_request_id_seconds(seconds: &u64) -> bool {
        *seconds == request_id_seconds()
    }
    pub(super) fn queue_ms_max() -> u64 {
        2000
    }
    pub(super) fn sessions_max() -> usize {
        crate::api::limits::SESSIONS_MAX
    }
    pub(super) fn session_idle_seconds() -> u64 {
        3600
    }
    pub(super) fn clock_drift_percent() -> u64 {
        10
    }
    pub(super) fn checkpoint_entries() -> u64 {
        1_000_000
    }
    pub(super) fn checkpoint_mib() -> u64 {
        256
    }
    pub(super) fn checkpoint_seconds() -> u64 {
        3600
    }
    pub(super) fn catch_up_mib_per_second() -> u64 {
        64
    }
    pub(super) fn learn_mib_per_second() -> u64 {
        64
    }
}

/// A config that cannot work.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{path}: {error}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        error: std::io::Error,
    },
    /// The file is not valid TOML for it.
    #[error("{path}: {error}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// Where and why.
        error: Box<toml::de::Error>,
    },
    /// A value is out of range, or two values contradict each other.
    #[error("configuration: {0}")]
    Invalid(String),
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

    /// Checks every value.
    ///
    /// # Errors
    /// For the first value that cannot work.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check(self.cluster_id().is_some(), "`cluster` must be 32 hexadecimal digits, not all zero")?;
        check_cluster(self.groups, self.shards, &self.members)?;
        let is_member = |node| self.members.iter().any(|m| m.node == node);
        check(
            usize::from(self.phase_2) <= self.members.len(),
            "`phase_2` must be at most the number of `members`, or 0 for a majority",
        )?;
        check(is_member(self.node), "`node` is not among the `members`")?;
        check(self.preferred_leader.is_none_or(is_member), "`preferred_leader` is not among the `members`")?;
        check(self.witnesses.iter().all(|node| is_member(*node)), "one of the `witnesses` is not among the `members`")?;
        check(
            self.preferred_leader.is_none_or(|node| !self.is_witness(node)),
            "`preferred_leader` is a witness, which never leads",
        )?;
        check(
            self.members.iter().any(|member| !self.is_witness(member.node)),
            "all `members` are `witnesses`: somebody must keep the entries",
        )?;
        check(
            self.first_shards.is_none_or(|first| (1..=SHARDS_MAX).contains(&first)),
            "`first_shards` must be between 1 and 1024",
        )?;
        check(self.cache_mib >= 1 && self.cache_mib <= 1 << 20, "`cache_mib` must be between 1 and 1048576")?;
        check((4..=1024).contains(&self.segment_mib), "`segment_mib` must be between 4 and 1024")?;
        check(self.index_mib >= 1 && self.index_mib <= 1 << 20, "`index_mib` must be between 1 and 1048576")?;
        check(self.retain_mib >= self.segment_mib, "`retain_mib` must be at least `segment_mib`")?;
        check(
            self.wal_mib_max >= self.retain_mib + 4 * self.segment_mib,
            "`wal_mib_max` must be at least `retain_mib` and four segments, or the log could never be trimmed in time",
        )?;
        let groups = self.groups.div_ceil(self.shards as u64);
        let needed_mib = (groups * SUMMARY_BYTES * SUMMARIES_PART).div_ceil(MIB);
        check(
            self.wal_mib_max >= needed_mib,
            &format!("{groups} `groups` per shard need a `wal_mib_max` of at least {needed_mib}, or more `shards`"),
        )?;
        check(
            (1..=BATCH_ENTRIES_MAX).contains(&self.batch_entries_max),
            "`batch_entries_max` must be between 1 and 65536",
        )?;
        check(
            (1..=QUEUE_MS_MAX).contains(&self.queue_ms_max),
            "`queue_ms_max` must be between 1 and 3600000, an hour",
        )?;
        check((1..=SESSIONS_MAX).contains(&self.sessions_max), "`sessions_max` must be between 1 and 1024")?;
        check(
            (1..=SESSION_IDLE_SECONDS_MAX).contains(&self.session_idle_seconds),
            "`session_idle_seconds` must be between 1 and 31536000, a year",
        )?;
        check(
            (1..=SESSION_IDLE_SECONDS_MAX).contains(&self.request_id_seconds),
            "`request_id_seconds` must be between 1 and 31536000, a year",
        )?;
        check((1..=50).contains(&self.clock_drift_percent), "`clock_drift_percent` must be between 1 and 50")?;
        check(
            (1..=1 << 20).contains(&self.catch_up_mib_per_second),
            "`catch_up_mib_per_second` must be between 1 and 1048576",
        )?;
        check(self.learn_mib_per_second <= 1 << 20, "`learn_mib_per_second` must be at most 1048576; 0: no limit")?;
        check(self.capacity > 0, "`capacity` is at least 1: to empty a node, drain it")?;
        self.zone.as_deref().map_or(Ok(()), check_zone).map_err(ConfigError::Invalid)?;
        check(self.balance_seconds <= 86_400, "`balance_seconds` must be at most 86400, a day; 0: never")?;
        check(self.spin_us <= 100_000, "`spin_us` must be at most 100000, a tenth of a second")?;
        check(
            (LEADER_TIMEOUT_MS_MIN..=LEADER_TIMEOUT_MS_MAX).contains(&self.leader_timeout_ms),
            "`leader_timeout_ms` must be between 600 and 60000",
        )?;
        check(self.spare_segments <= 1024, "`spare_segments` must be at most 1024")?;
        if self.metrics.as_ref().is_some_and(|metrics| metrics.enabled) {
            check_feature("metrics", cfg!(feature = "metrics"))?;
        }
        if let Some(tls) = &self.tls {
            check_feature("tls", cfg!(feature = "tls"))?;
            tls.principals()?;
            check(!self.udp_lane, "`udp_lane` is not encrypted: leave it out with [tls]")?;
        }
        check(self.listen.is_none_or(|at| at.port() > 0), "`listen` must have a port")?;
        check(
            self.members.iter().map(|m| m.address).chain(self.listen).all(|at| self.allows(at)),
            "addresses other than loopback need a [tls] table without `accept_plaintext`, or `allow_plaintext = true`",
        )
    }

    /// Checks who votes at the beginning: witnesses alone must never suffice to choose a value.
    ///
    /// # Errors
    /// When they would.
    pub(crate) fn check_founders(&self, founding: &[NodeId]) -> Result<(), ConfigError> {
        let witnesses = founding.iter().filter(|node| self.is_witness(**node)).count();
        let enough = usize::from(self.phase_2) <= founding.len();
        let chosen_by = if enough { Quorums::of(founding.len(), self.phase_2).phase_2 } else { 0 };
        if founding.is_empty() || witnesses < chosen_by {
            return Ok(());
        }
        Err(ConfigError::Invalid(format!(
            "{chosen_by} of the {} voters choose a value, and {witnesses} of them are `witnesses`, which keep no entries: \
             what they alone have chosen would be nowhere. Take fewer of them, or a larger `phase_2`",
            founding.len()
        )))
    }

    /// Whether a node may be at this address: plain text leaves the machine only if that is allowed.
    pub(crate) fn allows(&self, address: SocketAddr) -> bool {
        self.allow_plaintext
            || hosts::is_loopback(address)
            || self.tls.as_ref().is_some_and(|tls| !tls.accept_plaintext)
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
        cluster_id(&self.cluster)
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

    /// A group's uid: derived from the cluster's id, so it is the same on all nodes and different in every other cluster.
    pub(crate) fn group_uid(&self, group: GroupId) -> u128 {
        self.uid_of(u128::from(group))
    }

    /// How many shards the cluster began with, as far as this config says.
    pub(crate) fn first_shards(&self) -> usize {
        self.first_shards.unwrap_or(self.shards)
    }

    /// Which shard each group is on.
    pub(crate) fn shard_map(&self) -> ShardMap {
        ShardMap { groups: self.groups, first_shards: self.first_shards() as u64, shards: self.shards as u64 }
    }

    /// The uid of a directory.
    pub(crate) fn directory_uid(&self, directory: u64) -> u128 {
        self.uid_of(u128::from(u64::MAX - directory))
    }

    /// The uid of the group created by the order in a slot of a directory. No slot is used twice.
    pub(crate) fn made_uid(&self, directory: u64, slot: u64) -> u128 {
        self.uid_of(u128::from(slot) << 64 | u128::from(directory))
    }

    /// The uid of a group. If `made` is not 0, it is the group created by the order in that slot of its directory; otherwise
    /// it is a group of the config, or a directory.
    pub(crate) fn uid_of_group(&self, group: GroupId, made: Slot) -> u128 {
        let slot = if is(Bug::UidsAreUsedAgain) { group } else { made.0 };
        match directory_number(group) {
            Some(number) => self.directory_uid(number),
            None if made == Slot::ZERO => self.group_uid(group),
            None => self.made_uid(self.shard_map().directory(group), slot),
        }
    }

    /// Whether a uid was made by [`Config::made_uid`].
    pub(crate) fn is_made_uid(&self, uid: u128) -> bool {
        self.name_in(uid) >> 64 != 0
    }

    /// The directory with this uid, or the one whose order created the group with this uid.
    #[cfg(feature = "simulation")]
    pub(crate) fn directory_of(&self, uid: u128) -> u64 {
        let name = self.name_in(uid);
        if name >> 64 == 0 { u64::MAX - name as u64 } else { name as u64 }
    }

    /// The name that a uid was derived from.
    fn name_in(&self, uid: u128) -> u128 {
        let cluster = self.cluster_id().expect("validated");
        // Each step doubles the number of correct bits, starting from three.
        let gather =
            (0..6).fold(SCATTER, |inverse, _| inverse.wrapping_mul(2u128.wrapping_sub(SCATTER.wrapping_mul(inverse))));
        (uid ^ cluster.rotate_left(64)).wrapping_mul(gather)
    }

    /// Every name in a cluster gets its own uid.
    fn uid_of(&self, name: u128) -> u128 {
        let cluster = self.cluster_id().expect("validated");
        cluster.rotate_left(64) ^ SCATTER.wrapping_mul(name)
    }
}

/// An odd factor keeps uids of one cluster apart and scatters those of different clusters.
const SCATTER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Checks what a node's file and a cluster file have in common.
fn check_cluster(groups: u64, shards: usize, members: &[Member]) -> Result<(), ConfigError> {
    check(!members.is_empty(), "`members` is empty")?;
    check(members.len() <= synod_core::replica::VOTERS_MAX, "there are more than 15 `members`")?;
    check(members.iter().all(|m| m.node > 0), "a member's `node` must not be 0")?;
    check_differ("node", members.iter().map(|m| m.node).collect())?;
    check_differ("address", members.iter().map(|m| hosts::show(m.address)).collect())?;
    check((1..=1 << 20).contains(&groups), "`groups` must be between 1 and 1048576")?;
    check((1..=SHARDS_MAX).contains(&shards), "`shards` must be between 1 and 1024")?;
    check(groups >= shards as u64, "there are fewer `groups` than `shards`")
}

/// Refuses members if two of them share a value.
fn check_differ<T: Ord + fmt::Display>(key: &str, mut values: Vec<T>) -> Result<(), ConfigError> {
    values.sort_unstable();
    let twice = values.windows(2).find(|pair| pair[0] == pair[1]);
    twice.map_or(Ok(()), |pair| Err(ConfigError::Invalid(format!("two members have the same `{key}`, {}", pair[0]))))
}

/// Refuses a table whose Cargo feature, of the same name, is off.
fn check_feature(name: &str, is_built: bool) -> Result<(), ConfigError> {
    check(
        is_built,
        &format!("[{name}] needs the Cargo feature `{name}` of synod, which this program was built without"),
    )
}

fn check(holds: bool, text: &str) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { Err(ConfigError::Invalid(text.into())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        let member = |node: u64| Member { node, address: format!("127.0.0.1:{}", 7000 + node).parse().unwrap() };
        Config::new(7, 1, "data", vec![member(1), member(2), member(3)])
    }

    #[test]
    fn what_cannot_work_is_refused_by_name() {
        let check = |change: fn(&mut Config), word: &str| {
            let mut config = config();
            change(&mut config);
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(word), "{error} should name {word}");
        };
        config().validate().unwrap();
        check(|c| c.cluster = "12".into(), "cluster");
        check(|c| c.members.clear(), "members");
        check(|c| c.members[1].node = 1, "same `node`");
        check(|c| c.members[1].address = c.members[0].address, "same `address`");
        let same_name: fn(&mut Config) = |c| {
            c.members[..2].iter_mut().for_each(|member| member.address = hosts::parse("localhost:7000").unwrap());
        };
        check(same_name, "same `address`, localhost:7000");
        check(|c| c.node = 9, "node");
        check(|c| c.spin_us = 100_001, "spin_us");
        check(|c| (c.tls, c.udp_lane) = (Some(TlsConfig::new("a", "b", "c")), true), "udp_lane");
        check(|c| c.groups = 0, "groups");
        check(|c| c.shards = 2, "shards");
        check(|c| c.first_shards = Some(0), "first_shards");
        check(|c| c.phase_2 = 4, "phase_2");
        check(|c| c.segment_mib = 2, "segment_mib");
        check(|c| c.retain_mib = 1, "retain_mib");
        check(|c| c.wal_mib_max = 1024, "wal_mib_max");
        check(|c| c.sessions_max = 1025, "sessions_max");
        check(|c| c.session_idle_seconds = 0, "session_idle_seconds");
        check(|c| c.request_id_seconds = 0, "request_id_seconds");
        check(|c| c.preferred_leader = Some(8), "preferred_leader");
        check(|c| c.witnesses = vec![9], "witnesses");
        check(|c| c.witnesses = vec![1, 2, 3], "witnesses");
        check(|c| (c.preferred_leader, c.witnesses) = (Some(3), vec![3]), "preferred_leader");
        check(|c| c.clock_drift_percent = 80, "clock_drift_percent");
        check(|c| c.members[0].address = "10.0.0.1:1".parse().unwrap(), "allow_plaintext");
        check(|c| c.members[0].address = hosts::parse("db-1.internal:1").unwrap(), "allow_plaintext");
        check(|c| c.listen = Some("0.0.0.0:7001".parse().unwrap()), "allow_plaintext");
        check(|c| c.listen = Some("127.0.0.1:0".parse().unwrap()), "listen");
    }

    #[test]
    fn witnesses_that_could_choose_alone_are_refused() {
        let founders = |witnesses: &[u64], phase_2| {
            let config = Config { witnesses: witnesses.to_vec(), phase_2, ..config() };
            config.validate().unwrap();
            config.check_founders(&[1, 2, 3]).map_err(|error| error.to_string())
        };
        assert_eq!(founders(&[3], 0), Ok(()));
        assert_eq!(founders(&[2, 3], 3), Ok(()));
        for (witnesses, phase_2) in [(&[2, 3][..], 0), (&[3], 1), (&[2, 3], 2)] {
            assert!(founders(witnesses, phase_2).unwrap_err().contains("keep no entries"));
        }
        let config = Config { witnesses: vec![3], ..config() };
        assert!((1..9).all(|group| config.preferred(group) != 3), "a witness never leads");
    }

    #[test]
    fn a_file_comes_back_and_unknown_names_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        let text = toml::to_string(&config()).unwrap();
        std::fs::write(&path, &text).unwrap();
        let read = Config::read(&path).unwrap();
        assert_eq!(read.dir, dir.path().join("data"));
        std::fs::write(&path, format!("colour = 3\n{text}")).unwrap();
        assert!(Config::read(&path).unwrap_err().to_string().contains("colour"));
    }

    /// Compares the tables in a section of docs/configuration.md with the keys of a file and their defaults.
    fn check_page<T: Serialize + serde::de::DeserializeOwned>(page: &str, heading: &str, least: &T) {
        let section = page.split("\n## ").find(|section| section.starts_with(heading)).expect(heading);
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `"));
        let mut told: Vec<(String, &str)> = rows
            .map(|row| {
                let (key, rest) = row.split_once("` | ").expect(row);
                (key.to_owned(), rest.split(" |").next().expect("there is a first part"))
            })
            .collect();
        let full = toml::Table::try_from(least).unwrap();
        let is_required = |key: &str| {
            let mut without = full.clone();
            without.remove(key).is_some() && without.try_into::<T>().is_err()
        };
        // Keys that earlier releases refuse are not written at their defaults: the page's value must then change nothing.
        let unwritten = |key: &str| {
            let value = told.iter().find(|(of, _)| of == key)?.1.strip_prefix('`')?.strip_suffix('`')?;
            let mut with = full.clone();
            with.insert(key.into(), value.parse().ok()?);
            (toml::Table::try_from(with.try_into::<T>().ok()?).ok()? == full).then(|| format!("`{value}`"))
        };
        let default = |key: &str| match full.get(key) {
            _ if is_required(key) => "required".into(),
            Some(value) => format!("`{value}`"),
            None => unwritten(key).unwrap_or("none".into()),
        };
        let mut known: Vec<(String, String)> =
            environment::keys_of::<T>().iter().map(|key| ((*key).to_owned(), default(key))).collect();
        told.sort_unstable();
        known.sort_unstable();
        let known: Vec<(String, &str)> = known.iter().map(|(key, default)| (key.clone(), default.as_str())).collect();
        assert_eq!(told, known, "left: what docs/configuration.md says in {heading:?}; right: what the code does");
    }

    #[test]
    fn the_page_has_every_key_with_its_default() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/configuration.md");
        if !path.is_file() {
            eprintln!("skipped: a package has no pages");
            return;
        }
        let page = std::fs::read_to_string(path).unwrap();
        check_page(&page, "Node file", &config());
        check_page(&page, "Members", &config().members[0]);
        check_page(&page, "Cluster file", &ClusterConfig::new(config().cluster(), None));
        check_page(&page, "TLS", &TlsConfig::new("a", "b", "c"));
        check_page(&page, "Metrics", &MetricsConfig::default());
        let example = page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("an example");
        toml::from_str::<Config>(example).unwrap().validate().unwrap();
    }

    #[test]
    fn names_of_hosts_come_back_from_a_file() {
        let address = |text: &str| hosts::parse(text).unwrap();
        let mut config = config();
        (config.allow_plaintext, config.listen) = (true, Some(address("localhost:7001")));
        config.members[1].address = address("DB-2.internal:7000");
        config.validate().unwrap();
        let text = toml::to_string(&config).unwrap();
        assert!(text.contains("address = \"db-2.internal:7000\"") && text.contains("listen = \"localhost:7001\""));
        assert_eq!(toml::from_str::<Config>(&text).unwrap(), config);
        assert_eq!(toml::from_str::<Cluster>(&toml::to_string(&config.cluster()).unwrap()).unwrap(), config.cluster());
        config.members[2].address = address("db-2.Internal:7000");
        assert!(config.validate().unwrap_err().to_string().contains("same `address`"));
    }

    #[test]
    fn uids_differ_by_group_and_cluster() {
        let one = config();
        let two = Config { cluster: format!("{:032x}", 8), ..config() };
        assert_ne!(one.group_uid(1), one.group_uid(2));
        assert_ne!(one.group_uid(1), two.group_uid(1));
        let made = [one.made_uid(0, 1), one.made_uid(1, 1), one.made_uid(0, 2), one.made_uid(1023, 1 << 62)];
        let others = [one.group_uid(1), one.group_uid(1 << 20), one.directory_uid(0), one.directory_uid(1023)];
        assert!(made.iter().all(|uid| one.is_made_uid(*uid)) && !others.iter().any(|uid| one.is_made_uid(*uid)));
        let all: std::collections::HashSet<u128> = made.into_iter().chain(others).collect();
        assert_eq!(all.len(), 8);
    }
}

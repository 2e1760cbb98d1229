//! A node's metrics and health: returned by [`Node::metrics`](crate::Node::metrics), and served over HTTP with
//! [`MetricsConfig`](crate::config::MetricsConfig).
//!
//! Shards only update counters and return snapshots. The rest runs on other threads, even if a shard is stuck.

#[cfg(feature = "metrics")]
mod chart;
pub(crate) mod damage;
#[cfg(feature = "metrics")]
mod exposition;
mod families;
#[cfg(feature = "metrics")]
mod history;
#[cfg(feature = "metrics")]
mod page;
#[cfg(feature = "metrics")]
mod process;
pub(crate) mod reports;
#[cfg_attr(not(feature = "metrics"), path = "monitoring/no_server.rs")]
pub(crate) mod server;
mod tolerance;

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

pub use families::{Buckets, Family, Sample, Value};
pub use reports::Report;
pub use tolerance::FaultTolerance;

use crate::api::outcome::{GroupId, NodeId, Overload};
use crate::config::IoDriver;
pub use crate::metrics::{Datagrams, Phases};

/// A snapshot of a node's metrics.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// The cluster's id.
    pub cluster: String,
    /// This node.
    pub node: NodeId,
    /// The data directory.
    pub dir: std::path::PathBuf,
    /// Whether the node is a witness, which stores no entries and serves no clients.
    pub witness: bool,
    /// The I/O driver in use.
    pub io: IoDriver,
    /// The node's lifecycle stage.
    pub stage: Stage,
    /// The shards that responded; empty unless the node is running.
    pub shards: Vec<ShardMetrics>,
    /// The shards that did not respond within half a second.
    pub stuck_shards: Vec<usize>,
    /// The other nodes.
    pub peers: Vec<PeerMetrics>,
    /// The free and total bytes of the fullest file system among `dir`, `wal_dirs` and `checkpoint_dir`.
    pub disk: Option<(u64, u64)>,
    /// The node's certificate, if it uses TLS.
    pub certificate: Option<CertificateMetrics>,
    /// Connections rejected because of the peer's identity or type, or for lack of file descriptors.
    pub refused_connections: u64,
    /// The problems and metrics that the application has [reported](crate::Handle::report).
    pub report: Report,
}

/// A node's lifecycle stage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Stage {
    /// The node is recovering its WALs.
    #[default]
    Starting,
    /// The node is running.
    Running,
    /// The node is shutting down.
    Stopping,
}

/// A shard's metrics. Counters are since startup, and histograms are in nanoseconds.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShardMetrics {
    /// The shard's number.
    pub shard: usize,
    /// The latency breakdown of the commits that this shard led.
    pub phases: Phases,
    /// The time that WAL writes took to become durable.
    pub log_sync: Histogram<u64>,
    /// Proposed entries that have completed, successfully or not.
    pub proposals: u64,
    /// Failed entries, by reason.
    pub failed: BTreeMap<&'static str, u64>,
    /// How often one of the shard's groups got a new leader.
    pub leader_changes: u64,
    /// How often a state machine blocked the shard's thread for 100 ms or more.
    pub slow_applies: u64,
    /// How many groups are in each state.
    pub states: BTreeMap<GroupState, u64>,
    /// How many groups each node leads.
    pub leaders: BTreeMap<NodeId, u64>,
    /// All groups if requested; otherwise the first few that are leaderless or catching up.
    pub groups: Vec<GroupMetrics>,
    /// If all groups were requested: the other voters of each group that this shard leads.
    pub followers: BTreeMap<GroupId, Vec<FollowerMetrics>>,
    /// The size of the WAL.
    pub log_bytes: u64,
    /// The WAL size at which proposals are rejected.
    pub log_bytes_max: u64,
    /// The size of the records that are still needed.
    pub(crate) log_live_bytes: u64,
    /// With `lacks_room`, or on a full disk: the cause and the remedy.
    pub(crate) space_advice: Option<String>,
    /// Whether a WAL write is stalled.
    pub log_stuck: bool,
    pub(crate) blocked_migration: Option<String>,
    /// The typical sync times of this disk and of the peers', while this one is so slow that they take over leadership.
    pub slow_disk: Option<(Duration, Duration)>,
    /// The exhausted resource, if proposals are being rejected.
    pub lacks_room: Option<Overload>,
    /// The number of groups that reject proposals because this node or their leader is out of space.
    pub groups_refusing_writes: u64,
    /// How many groups and catalogs with a voter on this shard have lost their quorum, or would with one more failure.
    /// Groups with [one or two replicas by design](FaultTolerance::FewCopies) count only while a voter is unavailable.
    pub groups_at_risk: u64,
    /// A description of the first group counted in `groups_at_risk`.
    pub first_risk: Option<String>,
    /// Descriptions of the first few replicas whose state machines lack their state.
    pub(crate) missing_states: Vec<String>,
    /// Whether a catalog is catching up, so that groups may be missing on this node.
    #[doc(alias = "catalog_catching_up")]
    pub directory_catching_up: bool,
    /// The age of the oldest outdated checkpoint: the longest time since a checkpoint, or since startup, among groups
    /// that have applied entries since.
    pub checkpoint_age: Duration,
    /// The longest time for which an entry has waited to be archived, at least; zero without an archive.
    pub archive_lag: Duration,
    /// The latest heartbeat round-trip time to each connected peer.
    pub round_trips: BTreeMap<NodeId, Duration>,
    /// For each connection, its node and its bytes per round trip; 0 unless the link is long and saturated.
    pub(crate) saturated_links: Vec<(NodeId, usize)>,
    pub(crate) damage: damage::Damage,
}

/// This node's state in a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum GroupState {
    /// The node is the leader.
    Leader,
    /// The node is a voting follower.
    Follower,
    /// The node receives entries but does not vote.
    Learner,
    /// The node is fetching entries that it missed, or has yet to regain its vote.
    CatchingUp,
    /// The node knows no leader, or cannot reach it.
    NoLeader,
}

impl GroupState {
    pub(crate) const ALL: &[Self] = &[Self::Leader, Self::Follower, Self::Learner, Self::CatchingUp, Self::NoLeader];

    /// The state's name in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::CatchingUp => "catching_up",
            Self::NoLeader => "no_leader",
        }
    }

    pub(crate) fn is_trouble(self) -> bool {
        matches!(self, Self::CatchingUp | Self::NoLeader)
    }
}

/// A group's metrics on this node.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct GroupMetrics {
    /// The group id.
    pub group: GroupId,
    /// This node's state in the group.
    pub state: GroupState,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The leader's epoch, which is Raft's term; 0 if no leader is known.
    pub term: u64,
    /// The number of slots that this node knows it is behind.
    pub lag: u64,
    /// The first index in the log.
    pub first_index: u64,
    /// The index that the next entry gets.
    pub next_index: u64,
    /// The last index that the state machine has applied; without one, the last committed index.
    pub applied_index: u64,
    /// The group's share of the WAL.
    pub log_bytes: u64,
}

/// A leader's view of another voter.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FollowerMetrics {
    /// The voter's node.
    pub node: NodeId,
    /// How many of the committed entries in the leader's log the voter has yet to confirm as committed and durable.
    pub lag: u64,
    /// Whether the voter responds to heartbeats.
    pub is_reachable: bool,
}

/// The self-reported health of a replica of a group or catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ReplicaHealth {
    /// Whether the replica is many slots behind, or its state machine is lagging or being restored.
    pub catching_up: bool,
    /// Whether the node is shutting down.
    pub stopping: bool,
    /// Whether the replica's log has damaged records.
    pub damaged: bool,
    /// How many voters the group has.
    pub voters: usize,
    /// The voters, including this replica, that respond to heartbeats, have disk space and are not shutting down.
    pub voters_available: usize,
}

/// A peer's metrics.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerMetrics {
    /// The peer's id.
    pub node: NodeId,
    /// The peer's address.
    pub address: String,
    /// The latest heartbeat round-trip time of the slowest shard, or why some shard cannot reach the peer.
    pub round_trip: Result<Duration, String>,
    /// Whether the kernel's limit on a socket's send buffer limits the throughput to the peer.
    pub(crate) is_socket_limited: bool,
}

/// The certificate in use.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CertificateMetrics {
    /// The certificate's file.
    pub file: String,
    /// Seconds until expiry; negative once expired.
    pub seconds_left: i64,
    /// Each file of `[tls]`, and whether it is currently unusable.
    pub files: BTreeMap<String, bool>,
    /// Problems, with remedies.
    pub problems: Vec<String>,
}

impl Metrics {
    /// How many groups are in a state.
    pub(crate) fn groups_in(&self, state: GroupState) -> u64 {
        self.shards.iter().filter_map(|shard| shard.states.get(&state)).sum()
    }

    /// The reasons why the node fails its liveness check; empty if it passes.
    pub fn unhealthy(&self) -> Vec<String> {
        let stuck = |shard| {
            format!("shard {shard} is stuck: its thread does not respond; check the disk and the state machine")
        };
        self.stuck_shards.iter().map(stuck).collect()
    }

    /// The reasons why `/readyz?write` fails; empty if clients can read and write all of its groups.
    pub fn unready(&self) -> Vec<String> {
        [self.unready_for_reads(), self.write_obstacles()].concat()
    }

    /// Like [`Metrics::unready`], for a client that only reads.
    pub fn unready_for_reads(&self) -> Vec<String> {
        let witness = self.witness.then(|| "the node is a witness, which keeps no entries".into());
        witness.into_iter().chain(self.service_obstacles()).collect()
    }

    /// The reasons why `/readyz` fails. The rule is the same for every kind of node. A full node passes, since its
    /// clients must still read, and free space.
    fn service_obstacles(&self) -> Vec<String> {
        let mut why = self.stuck();
        match self.stage {
            Stage::Starting => why.push("the node is starting".into()),
            Stage::Stopping => why.push("the node is stopping".into()),
            Stage::Running => {}
        }
        let full = self.shards.iter().filter(|shard| shard.log_stuck && shard.lacks_room.is_some());
        why.extend(full.map(|shard| format!("the log of shard {} is stuck: it is out of space", shard.shard)));
        for (state, words) in [(GroupState::NoLeader, "without a leader"), (GroupState::CatchingUp, "catching up")] {
            why.extend(
                Some(self.groups_in(state)).filter(|count| *count > 0).map(|count| format!("groups {words}: {count}")),
            );
        }
        why.extend(self.missing_states());
        if self.shards.iter().any(|shard| shard.directory_catching_up) {
            why.push("the list of groups is catching up".into());
        }
        if self.certificate.as_ref().is_some_and(|certificate| certificate.seconds_left < 0) {
            why.push("no client can connect: the node's certificate has expired".into());
        }
        why.extend_from_slice(&self.report.obstacles);
        why
    }

    fn write_obstacles(&self) -> Vec<String> {
        let of_shard = |shard: &ShardMetrics| {
            let why = shard.lacks_room.map_or("their leader is out of space".into(), |what| what.to_string());
            format!("shard {} refuses proposals in {} of its groups: {why}", shard.shard, shard.groups_refusing_writes)
        };
        self.shards.iter().filter(|shard| shard.groups_refusing_writes > 0).map(of_shard).collect()
    }

    /// If a shard is out of space, the remedies. They may concern the other shards on its disk.
    pub(crate) fn space_advice(&self) -> Vec<String> {
        let lacks_room = self.shards.iter().any(|shard| shard.lacks_room.is_some());
        if !lacks_room {
            return Vec::new();
        }
        self.shards.iter().filter_map(|shard| shard.space_advice.clone()).collect()
    }

    pub(crate) fn groups_at_risk(&self) -> u64 {
        self.shards.iter().map(|shard| shard.groups_at_risk).sum()
    }

    pub(crate) fn missing_states(&self) -> Vec<String> {
        self.shards.iter().flat_map(|shard| shard.missing_states.clone()).collect()
    }

    /// Describes the stalled shard threads and WALs.
    pub(crate) fn stuck(&self) -> Vec<String> {
        let logs = self.shards.iter().filter(|shard| shard.log_stuck && shard.lacks_room.is_none());
        let logs =
            logs.map(|shard| format!("the log of shard {} is stuck: a disk write does not complete", shard.shard));
        self.unhealthy().into_iter().chain(logs).collect()
    }

    /// Describes slow disks. They do not affect readiness: the node still serves and votes.
    pub(crate) fn slow_disks(&self) -> Vec<String> {
        let of_shard = |shard: &ShardMetrics| {
            let (own, peers) = shard.slow_disk?;
            Some(format!(
                "the disk of shard {} is slow: a sync takes {own:.1?}, and {peers:.1?} on other nodes",
                shard.shard
            ))
        };
        self.shards.iter().filter_map(of_shard).collect()
    }

    pub(crate) fn blocked_migrations(&self) -> Vec<String> {
        self.shards.iter().filter_map(|shard| shard.blocked_migration.clone()).collect()
    }

    /// All problems that need an operator's attention.
    pub fn problems(&self) -> Vec<String> {
        let mut all = [
            self.service_obstacles(),
            self.write_obstacles(),
            self.space_advice(),
            self.slow_disks(),
            self.unrepaired_damage(),
            self.blocked_migrations(),
        ]
        .concat();
        all.extend(
            self.shards
                .iter()
                .find_map(|shard| shard.first_risk.as_ref())
                .map(|first| format!("groups that cannot lose another node: {}; {first}", self.groups_at_risk())),
        );
        all.extend(
            self.peers
                .iter()
                .filter_map(|of| Some(format!("node {} is unreachable: {}", of.node, of.round_trip.as_ref().err()?))),
        );
        all.extend(self.certificate.iter().flat_map(|certificate| certificate.problems.clone()));
        all.extend_from_slice(&self.report.problems);
        all
    }
}

//! A node's numbers: what [`Node::metrics`](crate::Node::metrics) returns, and [`MetricsConfig`](crate::MetricsConfig) serves.
//!
//! Shards only count, and hand out copies. Everything else happens on other threads, and goes on when a shard is stuck.

#[cfg(feature = "metrics")]
mod chart;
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
use crate::metrics::Phases;

/// A node at one moment.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// The cluster's id.
    pub cluster: String,
    /// This node.
    pub node: NodeId,
    /// Its directory.
    pub dir: std::path::PathBuf,
    /// Whether it is a witness, which keeps no entries and so serves no clients.
    pub witness: bool,
    /// The driver in use.
    pub io: IoDriver,
    /// Whether it has started.
    pub stage: Stage,
    /// The shards that have answered; none unless it is running.
    pub shards: Vec<ShardMetrics>,
    /// Those that have not answered within half a second.
    pub stuck_shards: Vec<usize>,
    /// The other nodes.
    pub peers: Vec<PeerMetrics>,
    /// Bytes that are free on the directory's file system, and its size.
    pub disk: Option<(u64, u64)>,
    /// Its certificate, if it has TLS.
    pub certificate: Option<CertificateMetrics>,
    /// Connections that were refused for who or what they are.
    pub refused_connections: u64,
    /// What the embedding program has [reported](crate::Handle::report).
    pub report: Report,
}

/// Where a node is in its life.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Stage {
    /// It recovers its logs.
    #[default]
    Starting,
    /// It runs.
    Running,
    /// It was told to stop.
    Stopping,
}

/// A shard. Counts are since the start, and times in histograms are nanoseconds.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShardMetrics {
    /// Its number.
    pub shard: usize,
    /// Where the commits that it has led spent their time.
    pub phases: Phases,
    /// How long frames of the log took to become durable.
    pub log_sync: Histogram<u64>,
    /// Entries that were proposed to it and have their outcome.
    pub proposals: u64,
    /// Those that failed, by reason.
    pub failed: BTreeMap<&'static str, u64>,
    /// How often one of its groups got a leader.
    pub leader_changes: u64,
    /// How often a state machine has held up its thread for 100 ms or more.
    pub slow_applies: u64,
    /// How many groups are in each state.
    pub states: BTreeMap<GroupState, u64>,
    /// How many groups each node leads.
    pub leaders: BTreeMap<NodeId, u64>,
    /// All groups if that was asked for; otherwise the first few in trouble.
    pub groups: Vec<GroupMetrics>,
    /// The size of its log.
    pub log_bytes: u64,
    /// The size at which proposals are refused.
    pub log_bytes_max: u64,
    /// Its disk does not finish a write.
    pub log_stuck: bool,
    /// While its disk is far slower than those of its peers, which then lead its groups: its typical sync time, and theirs.
    pub slow_disk: Option<(Duration, Duration)>,
    /// What has no room for proposals.
    pub lacks_room: Option<Overload>,
    /// How many of its groups take no proposals, because this node or their leader has no room.
    pub groups_refusing_writes: u64,
    /// How many of the groups and directories in which it votes have stopped, or would stop with one more voter. Those that
    /// were [given one or two copies](FaultTolerance::FewCopies) count only while a voter is unavailable.
    pub groups_at_risk: u64,
    /// What is wrong with the first of them.
    pub first_risk: Option<String>,
    /// A directory is fetching what it has missed, so groups may be missing here.
    pub directory_catching_up: bool,
    /// The longest time since a checkpoint, or since the start, among groups that have applied entries since.
    pub checkpoint_age: Duration,
    /// How long the last heartbeat to each connected peer took.
    pub round_trips: BTreeMap<NodeId, Duration>,
}

/// What a node is to a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum GroupState {
    /// It leads.
    Leader,
    /// It votes.
    Follower,
    /// It has the entries, but no vote.
    Learner,
    /// It is fetching what it has missed.
    CatchingUp,
    /// It knows no leader.
    NoLeader,
}

impl GroupState {
    pub(crate) const ALL: &[Self] = &[Self::Leader, Self::Follower, Self::Learner, Self::CatchingUp, Self::NoLeader];

    /// Its name in labels.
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

/// A group on this node.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct GroupMetrics {
    /// Its number.
    pub group: GroupId,
    /// What this node is to it.
    pub state: GroupState,
    /// Who leads it.
    pub leader: Option<NodeId>,
    /// Slots that this node knows it lacks.
    pub lag: u64,
    /// The first index in the log.
    pub first_index: u64,
    /// The index that the next entry gets.
    pub next_index: u64,
    /// Its share of the log.
    pub log_bytes: u64,
}

/// How a replica of a group or directory is, in its own view.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ReplicaHealth {
    /// It lacks many slots, or its state machine is behind the log or is being restored.
    pub catching_up: bool,
    /// Its node was told to stop.
    pub stopping: bool,
    /// How many voters the group has.
    pub voters: usize,
    /// How many of them answer this node's heartbeats, have room on their disks and are not stopping, this replica included.
    pub voters_available: usize,
}

/// Another node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerMetrics {
    /// Its number.
    pub node: NodeId,
    /// Where it is dialled.
    pub address: String,
    /// The slowest shard's last heartbeat; or why not all shards hear from it.
    pub round_trip: Result<Duration, String>,
}

/// The certificate in use.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CertificateMetrics {
    /// Its file.
    pub file: String,
    /// Negative once it has expired.
    pub seconds_left: i64,
    /// Each file of `[tls]`, and whether it cannot be used as it is now.
    pub files: BTreeMap<String, bool>,
    /// What is wrong, and what to do.
    pub problems: Vec<String>,
}

impl Metrics {
    /// How many groups are in a state.
    pub fn groups_in(&self, state: GroupState) -> u64 {
        self.shards.iter().filter_map(|shard| shard.states.get(&state)).sum()
    }

    /// Why the node does not count as alive; empty if it does.
    pub fn unhealthy(&self) -> Vec<String> {
        let stuck = |shard| {
            format!("shard {shard} is stuck: its thread does not answer; look at the disk and the state machine")
        };
        self.stuck_shards.iter().map(stuck).collect()
    }

    /// Why a client that is sent here may not be served; empty if it can read and write every group of this node.
    pub fn unready(&self) -> Vec<String> {
        [self.unready_for_reads(), self.write_obstacles()].concat()
    }

    /// Like [`Metrics::unready`], for a client that only reads.
    pub fn unready_for_reads(&self) -> Vec<String> {
        let witness = self.witness.then(|| "the node is a witness, which keeps no entries".into());
        witness.into_iter().chain(self.read_obstacles()).collect()
    }

    fn read_obstacles(&self) -> Vec<String> {
        let mut why = self.stuck();
        match self.stage {
            Stage::Starting => why.push("the node is starting".into()),
            Stage::Stopping => why.push("the node is stopping".into()),
            Stage::Running => {}
        }
        let full = self.shards.iter().filter(|shard| shard.log_stuck && shard.lacks_room.is_some());
        why.extend(full.map(|shard| format!("the log of shard {} is stuck: it has no room", shard.shard)));
        for (state, words) in [(GroupState::NoLeader, "without a leader"), (GroupState::CatchingUp, "catching up")] {
            why.extend(
                Some(self.groups_in(state)).filter(|count| *count > 0).map(|count| format!("groups {words}: {count}")),
            );
        }
        if self.shards.iter().any(|shard| shard.directory_catching_up) {
            why.push("the list of groups is catching up".into());
        }
        why
    }

    fn write_obstacles(&self) -> Vec<String> {
        let of_shard = |shard: &ShardMetrics| {
            let why = shard.lacks_room.map_or("their leader has no room".into(), |what| what.to_string());
            format!("shard {} refuses proposals in {} of its groups: {why}", shard.shard, shard.groups_refusing_writes)
        };
        self.shards.iter().filter(|shard| shard.groups_refusing_writes > 0).map(of_shard).collect()
    }

    pub(crate) fn groups_at_risk(&self) -> u64 {
        self.shards.iter().map(|shard| shard.groups_at_risk).sum()
    }

    /// The threads and logs that stand still.
    pub(crate) fn stuck(&self) -> Vec<String> {
        let logs = self.shards.iter().filter(|shard| shard.log_stuck && shard.lacks_room.is_none());
        let logs =
            logs.map(|shard| format!("the log of shard {} is stuck: its disk does not finish a write", shard.shard));
        self.unhealthy().into_iter().chain(logs).collect()
    }

    /// A slow disk is a problem, but the node still serves and votes.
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

    /// Everything that a person should look at.
    pub fn problems(&self) -> Vec<String> {
        let mut all = [self.read_obstacles(), self.write_obstacles(), self.slow_disks()].concat();
        all.extend(
            self.shards
                .iter()
                .find_map(|shard| shard.first_risk.as_ref())
                .map(|first| format!("groups that cannot lose another node: {}; {first}", self.groups_at_risk())),
        );
        all.extend(
            self.peers
                .iter()
                .filter_map(|of| Some(format!("node {} is away: {}", of.node, of.round_trip.as_ref().err()?))),
        );
        all.extend(self.certificate.iter().flat_map(|certificate| certificate.problems.clone()));
        all.extend_from_slice(&self.report.problems);
        all
    }
}

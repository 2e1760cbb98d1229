//! The health of one replica: the source for `/readyz`, the status page, the metrics and `synod status`.

use synod_core::Voter;

use crate::api::groups::name_of;
use crate::monitoring::{FaultTolerance, ReplicaHealth};
use crate::shard::Shard;
use crate::shard::elections::QUORUM_LOST_NS;
use crate::shard::links::Peer;
use crate::state::group_idx::GroupIdx;

/// A replica that lags by at most this many slots counts as caught up: under load it always lags a little.
const LAG_MAX: u64 = 64;
/// The same threshold, in entries, for a state machine that is replaying the log.
const REPLAY_MAX: u64 = 1024;

/// Why a group or catalog would not survive the loss of another voter.
pub(super) enum Risk {
    NoLeader,
    Unavailable(ReplicaHealth),
    Configuration(usize),
}

impl Shard {
    pub(super) fn is_catching_up(&self, at: GroupIdx) -> bool {
        let group = &self.groups[at];
        let checkpoints = &group.checkpoints;
        let is_fed = group.feeding || self.is_applying(at);
        let replays = is_fed && group.apply.next_index.saturating_sub(group.machine_next) > REPLAY_MAX;
        group.replica.lag() > LAG_MAX || replays || checkpoints.away || checkpoints.lacks || checkpoints.fetch.is_some()
    }

    pub(in crate::shard) fn replica_health(&self, at: GroupIdx) -> ReplicaHealth {
        let is_available = |voter: &&Voter| {
            if voter.node == self.node {
                return self.groups[at].replica.votes() && self.writer.starved().is_none();
            }
            // A peer with a stalled WAL does not acknowledge heartbeats.
            let answers =
                |peer: &Peer| peer.is_up() && self.now_ns < peer.answered_ns + self.timeouts.scaled(QUORUM_LOST_NS);
            let is_fit = |peer: &Peer| !peer.disk_full && !peer.fitness.is_leaving();
            self.peers_on(voter.node)
                .any(|peer| answers(peer) && is_fit(peer) && self.replica_on(at, peer) == voter.replica)
        };
        let voters = &self.groups[at].replica.configuration().voters;
        ReplicaHealth {
            catching_up: self.is_catching_up(at),
            stopping: self.stopping || self.is_leaving(),
            voters: voters.len(),
            voters_available: voters.iter().filter(is_available).count(),
        }
    }

    /// Only voters assess risk: other replicas need not be connected to every voter.
    pub(super) fn risk(&self, at: GroupIdx) -> Option<Risk> {
        let group = &self.groups[at];
        if !group.replica.votes() {
            return None;
        }
        if self.leader_of(at).is_none() {
            return Some(Risk::NoLeader);
        }
        let (configuration, health) = (group.replica.configuration(), self.replica_health(at));
        let quorum = configuration.quorums().both();
        if health.voters_available < health.voters.min(quorum + 1) {
            return Some(Risk::Unavailable(health));
        }
        let learns = |peer: &&Peer| !group.is_placed() && peer.is_up() && configuration.voter_on(peer.node).is_none();
        let is_introduced = |node| self.introductions().iter().any(|introduction| introduction.node == node);
        let learners = self.counterparts(at).filter(learns).map(|peer| (peer.node, is_introduced(peer.node)));
        match FaultTolerance::of(configuration.version, health.voters, quorum, learners) {
            FaultTolerance::Survives | FaultTolerance::FewCopies => None,
            FaultTolerance::UnusedReplica(_) | FaultTolerance::QuorumOfAll => Some(Risk::Configuration(health.voters)),
        }
    }

    pub(super) fn describe_risk(&self, at: GroupIdx, risk: &Risk) -> String {
        let name = name_of(self.groups[at].names.id);
        match risk {
            Risk::NoLeader => format!("{name} has no leader"),
            Risk::Unavailable(ReplicaHealth { voters, voters_available, .. }) => {
                format!("{name} has {voters_available} of its {voters} voters available")
            }
            Risk::Configuration(voters) => format!("{name} needs each of its voters, of which it has {voters}"),
        }
    }
}

//! A shard's counters, and the snapshot of them for [`monitoring`](crate::monitoring).

mod health;
mod refusals;

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use super::Shard;
use super::group::GroupKind;
use super::links::Peer;
use crate::api::outcome::{ProposeError, Rejection};
use crate::metrics::histogram;
use crate::monitoring::{GroupMetrics, GroupState, ShardMetrics};
use refusals::Refusals;

/// Limit on the unhealthy groups that a snapshot lists.
const TROUBLED_MAX: usize = 20;
/// Failure labels. All are exported from the start, because a rate needs a 0 before the first failure.
const REASONS: [&str; 6] = ["not_leader", "overloaded", "refused", "session", "superseded", "unknown"];

/// Counters since the shard started.
pub(super) struct Measures {
    pub(super) started_ns: u64,
    pub(super) log_sync: Histogram<u64>,
    pub(super) leader_changes: u64,
    refusals: Refusals,
    proposals: u64,
    failed: BTreeMap<&'static str, u64>,
}

impl Default for Measures {
    fn default() -> Self {
        let failed = REASONS.map(|reason| (reason, 0)).into();
        Self {
            started_ns: 0,
            log_sync: histogram(),
            leader_changes: 0,
            refusals: Refusals::default(),
            proposals: 0,
            failed,
        }
    }
}

impl Measures {
    /// Counts the outcome of `entries` proposed entries.
    pub(super) fn count(&mut self, entries: u32, error: Option<ProposeError>) {
        self.proposals += u64::from(entries);
        let reason = match error {
            None | Some(ProposeError::Duplicate) => return,
            Some(ProposeError::Rejected(Rejection::NotLeader { .. })) => "not_leader",
            Some(ProposeError::Rejected(Rejection::Overloaded { .. })) => "overloaded",
            Some(ProposeError::Rejected(_)) => "refused",
            Some(ProposeError::OutOfSession | ProposeError::SessionExpired) => "session",
            Some(ProposeError::Superseded) => "superseded",
            Some(ProposeError::Unknown) => "unknown",
        };
        *self.failed.entry(reason).or_default() += u64::from(entries);
    }
}

impl Shard {
    /// Takes a snapshot. Bucketing and formatting happen on the caller's thread.
    pub(super) fn metrics(&self, each_group: bool) -> ShardMetrics {
        let connected = self.peers.iter().filter(|peer| peer.is_up() && self.peers_on(peer.node).all(Peer::is_up));
        let mut metrics = ShardMetrics {
            shard: self.shard.0,
            phases: self.phases.clone(),
            log_sync: self.measures.log_sync.clone(),
            proposals: self.measures.proposals,
            failed: self.measures.failed.clone(),
            leader_changes: self.measures.leader_changes,
            slow_applies: self.feeding.stalls(),
            states: GroupState::ALL.iter().map(|state| (*state, 0)).collect(),
            leaders: BTreeMap::new(),
            groups: Vec::new(),
            log_bytes: self.writer.bytes_live(),
            log_bytes_max: self.writer.bytes_max(),
            log_stuck: self.wal_stuck(),
            slow_disk: self.slow_disk(),
            lacks_room: None,
            groups_refusing_writes: 0,
            groups_at_risk: 0,
            first_risk: None,
            directory_catching_up: false,
            checkpoint_age: Duration::ZERO,
            round_trips: connected
                .filter_map(|peer| Some((peer.node, Duration::from_nanos(peer.round_trip_ns?))))
                .collect(),
        };
        for (at, group) in self.groups.indexed().filter(|(_, group)| group.kind != GroupKind::Gone && !group.ending) {
            if let Some(risk) = self.risk(at) {
                metrics.groups_at_risk += 1;
                metrics.first_risk.get_or_insert_with(|| self.describe_risk(at, &risk));
            }
            if !group.kind.is_visible() {
                metrics.directory_catching_up |= self.is_catching_up(at);
                continue;
            }
            let (leader, lag, checkpoints) = (self.leader_of(at), group.replica.lag(), &group.checkpoints);
            let state = match leader {
                None => GroupState::NoLeader,
                _ if self.is_catching_up(at) => GroupState::CatchingUp,
                Some(leader) if leader == self.node => GroupState::Leader,
                _ if group.replica.votes() => GroupState::Follower,
                _ => GroupState::Learner,
            };
            *metrics.states.entry(state).or_default() += 1;
            if let Some(leader) = leader {
                *metrics.leaders.entry(leader).or_default() += 1;
            }
            let lacks_room = self.lack_of_room(at);
            metrics.lacks_room = metrics.lacks_room.or(lacks_room);
            metrics.groups_refusing_writes += u64::from(lacks_room.is_some() || self.leader_refuses(at));
            if let Some(since_ns) = checkpoints.outdated_since_ns() {
                let age_ns = self.now_ns.saturating_sub(since_ns.max(self.measures.started_ns));
                metrics.checkpoint_age = metrics.checkpoint_age.max(Duration::from_nanos(age_ns));
            }
            if each_group || state.is_trouble() && metrics.groups.len() < TROUBLED_MAX {
                metrics.groups.push(GroupMetrics {
                    group: group.names.id,
                    state,
                    leader,
                    lag,
                    first_index: group.first_index(),
                    next_index: group.apply.next_index,
                    log_bytes: group.kept_bytes(),
                });
            }
        }
        metrics
    }
}

//! Reports on the shard and its groups, for `synod status`, the metrics and the health checks.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_core::Voter;
use synod_transport::frame::FRAME_BODY_BYTES_MAX;

use crate::api::groups::name_of;
use crate::api::holes::NeededCopy;
use crate::api::limits::GROUPS_TOLD_MAX;
use crate::api::outcome::GroupId;
use crate::api::outcome::Overload;
use crate::api::reads::ReadError;
use crate::monitoring::{FaultTolerance, FollowerMetrics, GroupMetrics, GroupState, ReplicaHealth, ShardMetrics};
use crate::protocol::group_info::GroupInfo;
use crate::protocol::log_requests::{Cursor, LogInfo, LogReply, LogRequest, READER_NAME_BYTES_MAX, WITHOUT_ROOM};
use crate::protocol::v1::{GroupInfoV1, SHARDS};
use crate::shard::Shard;
use crate::shard::catalog::migration::room;
use crate::shard::group::{Group, GroupKind};
use crate::shard::groups::Groups;
use crate::shard::leadership::refusals::leader_refuses;
use crate::shard::peers::peer::Peer;
use crate::shard::storage::copies::leaving_nodes;
use crate::shard::storage::pins::hold;
use crate::shard::storage::pins::{PINS_MAX, pin_stats};
use crate::state::cursors::READERS_MAX;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::Stage;

/// An upper bound on the encoded size of one log or reader in a response, excluding its name.
const ITEM_BYTES_MAX: usize = 224;
const _: () = assert!(
    (GROUPS_TOLD_MAX + PINS_MAX + READERS_MAX) * (ITEM_BYTES_MAX + READER_NAME_BYTES_MAX)
        < FRAME_BODY_BYTES_MAX as usize,
    "a full response must fit in one wire frame"
);

/// Limit on the unhealthy groups that a metrics snapshot lists.
const UNHEALTHY_GROUPS_MAX: usize = 20;

impl Shard {
    /// Handles a request that needs neither the disk nor another node.
    pub(super) fn handle_log_query(&mut self, request: &LogRequest) -> Result<LogReply, ReadError> {
        Ok(match *request {
            LogRequest::Logs { group, after: WITHOUT_ROOM } if group < SHARDS => LogReply::Logs {
                logs: self.queried_group(group)?.into_iter().map(|idx| self.log_info(idx, None)).collect(),
            },
            LogRequest::Logs { group, after } => {
                let indexes = if group >= SHARDS { self.groups.page_after(after) } else { self.queried_group(group)? };
                self.logs_reply(indexes)
            }
            LogRequest::Hold { group, id, index, lease_ms } => {
                let indexes = self.queried_group(group)?;
                let lease_ns = u64::from(lease_ms) * 1_000_000;
                for &idx in &indexes {
                    if let Err(text) = hold(&mut self.groups[idx], id, index, lease_ns, &self.cx, &self.storage.wal) {
                        return Ok(LogReply::Failed { text });
                    }
                }
                self.logs_reply(indexes)
            }
            LogRequest::Readers { group, after } => {
                let indexes = if group >= SHARDS {
                    groups_with_cursors_after(after, &self.groups)
                } else {
                    self.queried_group(group)?
                };
                let mut readers = Vec::new();
                for idx in indexes {
                    // A page never splits a group's readers, because the next request resumes after a group id.
                    if readers.len() >= GROUPS_TOLD_MAX {
                        break;
                    }
                    let log = self.log_info(idx, None);
                    let group = &self.groups[idx];
                    for (name, index) in group.cursors() {
                        readers.push(Cursor::new(&log, name, index, group.retention.pins.shared.get(name).generation));
                    }
                }
                LogReply::Readers { readers }
            }
            LogRequest::CheckMigration { group, shard } => {
                let check = |idx| room::reserve(&self.groups[idx], shard as usize, &self.cx, &self.storage);
                match self.groups.find(group).map(check) {
                    Some(Err(text)) => LogReply::Failed { text },
                    Some(Ok(())) | None => LogReply::Done,
                }
            }
            LogRequest::Keep { .. }
            | LogRequest::PlaceReader { .. }
            | LogRequest::PlaceReaderByUid { .. }
            | LogRequest::DropReader { .. }
            | LogRequest::Admin { .. }
            | LogRequest::Peers
            | LogRequest::Statistics { .. }
            | LogRequest::Place { .. }
            | LogRequest::Layout { .. }
            | LogRequest::DropGroup { .. }
            | LogRequest::Health => LogReply::Failed { text: "a shard cannot answer this request by itself".into() },
        })
    }

    /// The index of a group or catalog; empty if there is no such group.
    fn queried_group(&self, group: GroupId) -> Result<Vec<GroupIdx>, ReadError> {
        let absent = self.catalog.absent_read_error(group, &self.cx, &self.groups, &self.peers);
        match (self.groups.find_group_or_catalog(group), absent) {
            (None, ReadError::Moving) => Err(ReadError::Moving),
            (idx, _) => Ok(idx.into_iter().collect()),
        }
    }

    fn logs_reply(&self, indexes: Vec<GroupIdx>) -> LogReply {
        let room_bytes = self.storage.space.room_until_trimmed(&self.cx, &self.groups, &self.storage.wal);
        LogReply::Logs { logs: indexes.into_iter().map(|idx| self.log_info(idx, Some(room_bytes))).collect() }
    }

    fn log_info(&self, idx: GroupIdx, room_bytes: Option<u64>) -> LogInfo {
        let group = &self.groups[idx];
        LogInfo {
            group: group.ids.id,
            uid: group.ids.uid,
            keep: Some(group.keep(&self.cx)),
            first_index: group.visible_first_index(),
            next_index: group.apply.next_index,
            bytes: group.retained_bytes(),
            refuses: self
                .storage
                .space
                .overload_for(group, self.writes.admitted_bytes(), &self.cx, &self.storage.wal)
                .map(|why| (why, self.storage.space.full_for_ns(&self.cx) / 1_000_000_000)),
            has_machine: group.role.has_machine(),
            room_bytes: if group.role.has_checkpoints() { None } else { room_bytes },
            health: self.replica_health(idx),
            writer_epoch: group.apply.control().writer_epoch(),
            is_sealed: group.apply.control().is_sealed(),
            backup: group.backup_status(&self.cx),
            floor: group.floor().0.min(group.apply.next_index),
            missing: self.storage.repairs.missing(group).iter().map(|indexes| indexes.end - indexes.start).sum(),
            needed_copy: self.needed_copy(group),
        }
    }

    /// The leaving replica that a staying one waits for.
    fn needed_copy(&self, group: &Group) -> Option<NeededCopy> {
        let assignment = &group.placed.as_ref()?.assignment;
        if assignment.stage == Stage::Settled || !assignment.wants(self.cx.node) {
            return None;
        }
        self.storage.repairs.needed_copy(group, &leaving_nodes(group, &self.cx, &self.peers), &self.cx)
    }

    fn replica_health(&self, idx: GroupIdx) -> ReplicaHealth {
        let group = &self.groups[idx];
        let is_available = |voter: &&Voter| {
            if voter.node == self.cx.node {
                return group.replica.votes() && !self.storage.wal.is_full();
            }
            let is_fit = |peer: &Peer| peer.lacks_room().is_none() && !peer.fitness.is_leaving();
            self.peers.peers_on(voter.node).any(|peer| {
                peer.responds(&self.cx) && is_fit(peer) && self.peers.replica_on(group, peer) == voter.replica
            })
        };
        let voters = &group.replica.configuration().voters;
        ReplicaHealth {
            catching_up: self.is_catching_up(idx),
            stopping: self.cx.stopping || self.leadership.is_leaving(),
            damaged: self.storage.repairs.has_damaged_records(idx) || !self.storage.repairs.missing(group).is_empty(),
            voters: voters.len(),
            voters_available: voters.iter().filter(is_available).count(),
        }
    }

    /// Only voters assess the risk of losing the quorum: other replicas need not be connected to every voter.
    fn risk(&self, idx: GroupIdx) -> Option<Risk> {
        let group = &self.groups[idx];
        if !group.replica.votes() {
            return None;
        }
        if group.leader_node().is_none() {
            return Some(Risk::NoLeader);
        }
        let configuration = group.replica.configuration();
        let health = self.replica_health(idx);
        let quorum = configuration.quorums().both();
        if health.voters_available < health.voters.min(quorum + 1) {
            return Some(Risk::Unavailable(health));
        }
        let learns = |peer: &&Peer| !group.is_placed() && peer.is_up() && configuration.voter_on(peer.node).is_none();
        let is_registered = |node| self.peers.registrations().iter().any(|entry| entry.node == node);
        let learners = self.peers.counterparts(group).filter(learns).map(|peer| (peer.node, is_registered(peer.node)));
        match FaultTolerance::of(configuration.version, health.voters, quorum, learners) {
            FaultTolerance::Survives | FaultTolerance::FewCopies => None,
            FaultTolerance::UnusedReplica(_) | FaultTolerance::QuorumOfAll => Some(Risk::Configuration(health.voters)),
        }
    }

    /// Whether a replica is catching up, or replaces a lost voter and has no vote yet. An orchestrator takes a ready
    /// node as permission to stop the next one.
    fn is_recovering(&self, idx: GroupIdx) -> bool {
        let replica = &self.groups[idx].replica;
        let awaits_vote = !replica.votes() && replica.configuration().voter_on(self.cx.node).is_some();
        awaits_vote || self.is_catching_up(idx) || self.leadership.is_machine_hung(idx, &self.cx, &self.groups)
    }

    /// The state that decides readiness. A leader counts only if this node's requests can reach it.
    fn group_state(&self, idx: GroupIdx) -> GroupState {
        let group = &self.groups[idx];
        let leader = group.leader_node().and_then(|node| self.peers.peer_on(group, node));
        let leads = group.replica.epoch().is_some();
        if !leads && !leader.is_some_and(|peer| self.peers[peer].responds(&self.cx)) {
            GroupState::NoLeader
        } else if self.is_recovering(idx) {
            GroupState::CatchingUp
        } else if leads {
            GroupState::Leader
        } else if group.replica.votes() {
            GroupState::Follower
        } else {
            GroupState::Learner
        }
    }

    /// The lag follows each voter's persisted commit index. Acknowledgements would hide a dead voter's lag: a new leader
    /// counts all earlier slots as acknowledged.
    fn followers(&self, group: &Group) -> Vec<FollowerMetrics> {
        let replica = &group.replica;
        let indexes = &group.indexes;
        let followers = replica.members().iter().zip(replica.progress()).filter_map(|(member, (_, persisted))| {
            let node = replica.voter(*member).filter(|voter| voter.node != self.cx.node)?.node;
            let missing = indexes.get(indexes.partition_point(|(slot, _)| *slot <= persisted.max(replica.low())));
            Some(FollowerMetrics {
                node,
                lag: missing.map_or(0, |(_, index)| group.apply.next_index.saturating_sub(index)),
                is_reachable: self.peers.peer_on(group, node).is_some_and(|peer| self.peers[peer].responds(&self.cx)),
            })
        });
        followers.collect()
    }

    /// Takes a snapshot of the metrics. Bucketing and formatting happen on the caller's thread.
    pub(crate) fn metrics(&self, each_group: bool) -> ShardMetrics {
        let connected =
            self.peers.iter().filter(|peer| peer.is_up() && self.peers.peers_on(peer.node).all(Peer::is_up));
        // A dropped group's replica stays while its state machine is in use, and calls for its id wait until then.
        let blocks_successor = |group: &Group| {
            group.dropping && self.groups.current_uid(group.ids.id, &self.cx).is_some_and(|uid| uid != group.ids.uid)
        };
        let mut metrics = ShardMetrics {
            blocked_migration: self.catalog.migration_obstacle(&self.cx),
            shard: self.cx.shard,
            phases: self.cx.phases.clone(),
            log_sync: self.cx.counters.log_sync.clone(),
            proposals: self.cx.counters.proposals,
            failed: self.cx.counters.failed.clone(),
            leader_changes: self.cx.counters.leader_changes,
            slow_applies: self.applier.scheduler().slow_applies(),
            damage: self.cx.counters.damage,
            states: GroupState::ALL.iter().map(|state| (*state, 0)).collect(),
            leaders: BTreeMap::new(),
            groups: Vec::new(),
            followers: BTreeMap::new(),
            log_bytes: self.storage.wal.writer().bytes_live(),
            log_bytes_max: self.storage.wal.writer().bytes_max(),
            log_live_bytes: self.storage.live_bytes(&self.cx, &self.groups),
            space_advice: None,
            log_stuck: self.storage.wal.is_stuck(&self.cx),
            slow_disk: self.leadership.slow_disk(),
            lacks_room: None,
            groups_refusing_writes: 0,
            groups_at_risk: 0,
            first_risk: None,
            missing_states: Vec::new(),
            directory_catching_up: self.groups.user_groups().any(blocks_successor),
            // Also of the groups whose drops wait for the archive.
            archive_lag: Duration::from_nanos(
                self.groups.user_groups().map(|group| group.archive_lag_ns(&self.cx)).fold(0, u64::max),
            ),
            checkpoint_age: Duration::ZERO,
            saturated_links: connected
                .clone()
                .map(|peer| (peer.node, peer.link.saturated_bytes(self.cx.now_ns)))
                .collect(),
            round_trips: connected
                .filter_map(|peer| Some((peer.node, Duration::from_nanos(peer.liveness.round_trip_ns?))))
                .collect(),
        };
        for (idx, group) in
            self.groups.indexed().filter(|(_, group)| group.kind != GroupKind::Vacant && !group.dropping)
        {
            if let Some(risk) = self.risk(idx) {
                metrics.groups_at_risk += 1;
                metrics.first_risk.get_or_insert_with(|| risk.describe(group.ids.id));
            }
            if !group.kind.is_user_group() {
                metrics.directory_catching_up |= self.is_recovering(idx);
                continue;
            }
            let leader = group.leader_node();
            let lag = group.replica.lag();
            let checkpoints = &group.checkpoints;
            let state = self.group_state(idx);
            let is_state_missing = group.lacks_state() && !self.catch_up.is_fetching(idx) && !checkpoints.restoring;
            if is_state_missing && metrics.missing_states.len() < UNHEALTHY_GROUPS_MAX {
                metrics.missing_states.push(group.describe_missing_state());
            }
            *metrics.states.entry(state).or_default() += 1;
            if let Some(leader) = leader {
                *metrics.leaders.entry(leader).or_default() += 1;
            }
            let lacks_room =
                self.storage.space.overload_for(group, self.writes.admitted_bytes(), &self.cx, &self.storage.wal);
            metrics.lacks_room = metrics.lacks_room.or(lacks_room);
            if lacks_room.is_some() || leader_refuses(group, &self.cx, &self.peers) {
                metrics.groups_refusing_writes += 1;
            }
            if let Some(since_ns) = group.checkpoint_outdated_since_ns() {
                let age_ns = self.cx.now_ns.saturating_sub(since_ns.max(self.cx.counters.started_ns));
                metrics.checkpoint_age = metrics.checkpoint_age.max(Duration::from_nanos(age_ns));
            }
            if each_group || (state.is_trouble() && metrics.groups.len() < UNHEALTHY_GROUPS_MAX) {
                let applied_next = if group.role.has_machine() { group.applied_next() } else { group.apply.next_index };
                metrics.groups.push(GroupMetrics {
                    group: group.ids.id,
                    state,
                    leader,
                    term: group.term(),
                    lag,
                    first_index: group.visible_first_index(),
                    next_index: group.apply.next_index,
                    applied_index: applied_next.saturating_sub(1),
                    log_bytes: group.retained_bytes(),
                });
            }
            if each_group && group.replica.epoch().is_some() {
                metrics.followers.insert(group.ids.id, self.followers(group));
            }
        }
        let limit = metrics.lacks_room.or(self.storage.space.shares_full_disk().then_some(Overload::Disk));
        if let Some(limit) = limit {
            let (_, advice) = self.storage.advice(limit, &self.cx, &self.groups);
            metrics.space_advice = Some(advice);
        }
        metrics
    }

    /// This node's view of one group.
    pub(crate) fn group_info(&self, idx: GroupIdx) -> GroupInfoV1 {
        let group = &self.groups[idx];
        let (pinned_index, pins, pin_seconds) = pin_stats(group, &self.cx);
        let quorums = group.replica.quorums();
        GroupInfoV1 {
            phase_1: quorums.phase_1 as u32,
            phase_2: quorums.phase_2 as u32,
            group: group.ids.id,
            leader: group.leader_node().unwrap_or(0),
            epoch: group.epoch().map_or(0, |epoch| epoch.number()),
            chosen_slot: group.replica.log().chosen().0,
            applied_slot: group.apply.slot.0,
            next_index: group.apply.next_index,
            first_index: group.visible_first_index(),
            chain: group.apply.chain,
            elections: self.leadership.elections_won(idx),
            configuration: group.replica.configuration().version,
            votes: group.replica.votes(),
            witness: group.replica.is_witness(),
            lease: self.leadership.holds_lease(group, &self.cx, &self.peers),
            checkpoint_index: group.checkpoints.index(),
            pinned_index,
            pins,
            pin_seconds,
            log_bytes: self.storage.wal.writer().bytes_live(),
            log_bytes_max: self.storage.wal.writer().bytes_max(),
            shard: self.cx.shard as u32,
        }
    }

    pub(super) fn group_info_for_handle(&self, idx: GroupIdx) -> GroupInfo {
        let group = &self.groups[idx];
        GroupInfo::new(self.group_info(idx), group.term(), self.followers(group))
    }

    fn is_catching_up(&self, idx: GroupIdx) -> bool {
        let group = &self.groups[idx];
        let checkpoints = &group.checkpoints;
        let is_applying = group.delivery.replaying || self.applier.is_applying(idx, &self.groups);
        let replays = is_applying && group.apply.next_index.saturating_sub(group.delivery.machine_next) > REPLAY_MAX;
        self.catch_up.is_behind(group, &self.cx)
            || replays
            || group.retention.replay_awaits_repair
            || self.storage.repairs.expects_entries(idx)
            || checkpoints.restoring
            || checkpoints.needs_fetch
            || self.catch_up.is_fetching(idx)
    }
}

/// The indexes of the groups with reader cursors and ids above `after`, sorted by id.
fn groups_with_cursors_after(after: GroupId, groups: &Groups) -> Vec<GroupIdx> {
    let id = |idx: GroupIdx| groups[idx].ids.id;
    let has_cursors = |idx: &GroupIdx| id(*idx) > after && groups[*idx].cursors().next().is_some();
    let mut indexes: Vec<GroupIdx> = groups.indexes().filter(has_cursors).collect();
    indexes.sort_unstable_by_key(|idx| id(*idx));
    indexes
}

/// A state machine that is replaying the log counts as caught up if it lags by at most this many entries.
const REPLAY_MAX: u64 = 1024;

/// Why a group or catalog would not survive the loss of another voter.
enum Risk {
    NoLeader,
    Unavailable(ReplicaHealth),
    Configuration(usize),
}

impl Risk {
    fn describe(&self, group: GroupId) -> String {
        let name = name_of(group);
        match self {
            Self::NoLeader => format!("{name} has no leader"),
            Self::Unavailable(ReplicaHealth { voters, voters_available, .. }) => {
                format!("{name} has {voters_available} of its {voters} voters available")
            }
            Self::Configuration(voters) => format!("{name} needs each of its voters, of which it has {voters}"),
        }
    }
}

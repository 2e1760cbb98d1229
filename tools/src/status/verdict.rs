//! Checks the guarantee of `status --wait`: any one node can be stopped, and every group and catalog stays available.
//!
//! Each group must have a leader, all its voters must be ready to lead or vote, and its configuration must
//! [tolerate](FaultTolerance) one failure. Even spare voters must be healthy, and learners must have caught up, because
//! a rolling restart must wait for the node that it restarted last.

use std::collections::BTreeMap;

use synod::admin::{HoleState, catalog_group};
use synod::client::protocol::GroupInfoV1;
use synod::config::Cluster;
use synod::monitoring::FaultTolerance;
use synod::{GroupId, NodeId};

use super::snapshot::Snapshot;
use crate::survey::Survey;

/// Why it is not safe to stop an arbitrary node.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("node {0} does not answer")]
    Down(NodeId),
    #[error(
        "node {0} votes in {group}, but is not in the cluster file and does not answer: start it, or take its votes \
         (`synod member replace`, or `remove`)", group = name(*.1)
    )]
    LostVoter(NodeId, GroupId),
    #[error("{} has no leader", name(*.0))]
    NoLeader(GroupId),
    #[error("node {0} knows no leader of {group}", group = name(*.1))]
    KnowsNoLeader(NodeId, GroupId),
    #[error("group {0} lacks a copy")]
    LacksCopy(GroupId),
    #[error("group {0} is moving")]
    Moving(GroupId),
    #[error("node {0} has no vote in {group} yet", group = name(*.1))]
    NoVote(NodeId, GroupId),
    #[error("group {0} is half restored, and nobody can use it: unless `synod archive restore` still runs, repeat it")]
    Restoring(GroupId),
    #[error(
        "node {0} lacks entries of group {1} that are not archived: replace no other node before `synod archive run` \
         has caught up"
    )]
    LacksUnarchived(NodeId, GroupId),
    #[error("node {0} lacks entries of group {1}, of which another node may have the only copy")]
    LacksEntries(NodeId, GroupId),
    #[error("node {0} is stopping")]
    Stopping(NodeId),
    #[error("node {0} has no room for proposals of {group}", group = name(*.1))]
    NoRoom(NodeId, GroupId),
    #[error("node {0} has no connection to node {1}: {2}")]
    Apart(NodeId, NodeId, String),
    #[error("node {node} gets heartbeats from only {available} of the {voters} voters of {}, itself included", name(*.group))]
    Unheard { node: NodeId, group: GroupId, available: usize, voters: usize },
    #[error("node {0} is catching up in {group}, or its state machine is", group = name(*.1))]
    CatchingUp(NodeId, GroupId),
    #[error("node {node} lacks {slots} slot{} of {}", if *.slots == 1 { "" } else { "s" }, name(*.group))]
    Lags { node: NodeId, group: GroupId, slots: u64 },
    #[error(
        "nodes {0} and {1} hold different entries of group {2}: if this lasts, stop the node that differs from the \
         majority, and keep its data directory"
    )]
    Differ(NodeId, NodeId, GroupId),
    #[error(
        "{} has too few voters to tolerate a failure: give node {node} a vote (`synod member add`), or stop that node \
         and take it \
         out of the cluster file", name(*.group)
    )]
    UnusedReplica { node: NodeId, group: GroupId },
    #[error(
        "{} needs all its {voters} voters to {}: choose another quorum (`synod member quorum`)",
        name(*.group), if *.to_elect { "elect a leader" } else { "commit" }
    )]
    QuorumOfAll { group: GroupId, voters: usize, to_elect: bool },
}

pub(super) fn name(group: GroupId) -> String {
    group.checked_sub(catalog_group(0)).map_or(format!("group {group}"), |number| format!("directory {number}"))
}

/// On success, the groups and catalogs that are not required to survive a failure: they have only one or two replicas.
pub(super) type Verdict = Result<Vec<GroupId>, Obstacle>;

/// Checks that any one node can be stopped. Replication takes time, so a node only needs the slots chosen in `before`.
pub(super) fn judge(cluster: &Cluster, snapshot: &Snapshot, before: &Snapshot) -> Verdict {
    let down = snapshot.survey.nodes.iter().find(|(_, answer)| answer.is_err()).map(|(node, _)| *node);
    if let Some(node) = down.or(snapshot.silent) {
        // Voters are queried only if all nodes in the cluster file respond.
        let votes_in = snapshot.voters.iter().find(|(_, voters)| down.is_some() && voters.contains(&node));
        return Err(votes_in.map_or(Obstacle::Down(node), |(group, _)| Obstacle::LostVoter(node, *group)));
    }
    if let Some(group) = snapshot.survey.leaderless(cluster) {
        return Err(Obstacle::NoLeader(group));
    }
    let (mut exempt, mut lag) = (Vec::new(), None);
    for (group, survey) in snapshot.groups_and_catalogs(cluster) {
        let is_directory = group >= catalog_group(0);
        let leader = match survey.leader(group).and_then(|node| survey.group(node, group)) {
            Some(leader) => leader,
            None if is_directory => return Err(Obstacle::NoLeader(group)),
            // The group is being created or dropped.
            None => continue,
        };
        check_placement(survey, group)?;
        let voters = voters(snapshot, survey, leader)?;
        // Clients never read from a catalog's learners, so their lag does not matter.
        let replicas: Vec<_> = survey.replicas(group).filter(|(_, info)| info.votes || !is_directory).collect();
        // A replica that is catching up passes through the restore again.
        if snapshot.logs.get(&(leader.leader, group)).is_some_and(|log| log.backup.is_restoring) {
            return Err(Obstacle::Restoring(group));
        }
        check_backup(snapshot, group, &replicas)?;
        for (node, info) in &replicas {
            check_replica(snapshot, *node, info, &voters)?;
        }
        if is_exempt(snapshot, survey, leader, &voters)? {
            exempt.push(group);
        }
        let before = if is_directory { &before.directories } else { &before.survey };
        lag = lag.or_else(|| first_lag(&replicas, before, leader));
    }
    find_divergence(&snapshot.survey).or(lag).map_or(Ok(exempt), Err)
}

/// A replica that has caught up from a checkpoint is no copy of the entries before it.
fn check_backup(snapshot: &Snapshot, group: GroupId, replicas: &[(NodeId, &GroupInfoV1)]) -> Result<(), Obstacle> {
    let with_data = replicas.iter().filter(|(_, info)| !info.witness);
    let backups = with_data.filter_map(|(node, _)| Some((*node, snapshot.logs.get(&(*node, group))?.backup)));
    let longest = backups.clone().map(|(_, backup)| backup.lacks_before).min().flatten();
    let shorter = backups.clone().find(|(_, backup)| backup.lacks_before > longest);
    shorter.map_or(Ok(()), |(node, _)| Err(Obstacle::LacksUnarchived(node, group)))
}

fn check_placement(survey: &Survey, group: GroupId) -> Result<(), Obstacle> {
    let Some(placed) = survey.layout.group(group) else { return Ok(()) };
    if survey.copies_lacking(group) > 0 {
        return Err(Obstacle::LacksCopy(group));
    }
    if placed.moving || survey.replicas(group).any(|(node, _)| !placed.nodes.contains(&node)) {
        return Err(Obstacle::Moving(group));
    }
    Ok(())
}

/// A group's voters, if each has a replica that votes under the leader's configuration.
fn voters(snapshot: &Snapshot, survey: &Survey, leader: &GroupInfoV1) -> Result<Vec<NodeId>, Obstacle> {
    let group = leader.group;
    let voting = survey.replicas(group).filter(|(_, info)| info.votes && info.configuration == leader.configuration);
    let voting: Vec<NodeId> = voting.map(|(node, _)| node).collect();
    let voters = snapshot.voters.get(&group).or(survey.layout.group(group).map(|placed| &placed.nodes));
    match voters.into_iter().flatten().find(|node| !voting.contains(node)) {
        Some(node) => Err(Obstacle::NoVote(*node, group)),
        None => Ok(voting),
    }
}

fn check_replica(snapshot: &Snapshot, node: NodeId, info: &GroupInfoV1, voters: &[NodeId]) -> Result<(), Obstacle> {
    let (group, log) = (info.group, snapshot.logs.get(&(node, info.group)));
    let health = log.map(|log| log.health).unwrap_or_default();
    if health.stopping {
        return Err(Obstacle::Stopping(node));
    }
    if snapshot.holes.get(&(node, group)).into_iter().flatten().any(|hole| hole.state != HoleState::Lost) {
        return Err(Obstacle::LacksEntries(node, group));
    }
    if health.catching_up {
        return Err(Obstacle::CatchingUp(node, group));
    }
    if !voters.contains(&node) {
        return Ok(());
    }
    // Any voter may be the next leader. A full one does not count as available below.
    let is_full = |voter: &&NodeId| snapshot.logs.get(&(**voter, group)).is_some_and(|log| log.refuses.is_some());
    if let Some(full) = voters.iter().find(is_full) {
        return Err(Obstacle::NoRoom(*full, group));
    }
    let mut peers = snapshot.peers.get(&node).into_iter().flatten().filter(|peer| voters.contains(&peer.node));
    if let Some((peer, (_, why))) = peers.find_map(|peer| Some((peer.node, peer.away.as_ref()?))) {
        return Err(Obstacle::Apart(node, peer, why.clone()));
    }
    if health.voters_available < health.voters {
        return Err(Obstacle::Unheard { node, group, available: health.voters_available, voters: health.voters });
    }
    if info.leader == 0 {
        return Err(Obstacle::KnowsNoLeader(node, group));
    }
    Ok(())
}

/// Checks a group's fault tolerance. Returns true if it is configured with only one or two replicas.
fn is_exempt(snapshot: &Snapshot, survey: &Survey, leader: &GroupInfoV1, voters: &[NodeId]) -> Result<bool, Obstacle> {
    let GroupInfoV1 { group, configuration, phase_1, phase_2, .. } = *leader;
    let learners = survey.replicas(group).filter(|(node, _)| !voters.contains(node));
    let learners = learners.map(|(node, _)| (node, snapshot.introduced.contains(&node)));
    match FaultTolerance::of(configuration, voters.len(), phase_1.max(phase_2) as usize, learners) {
        FaultTolerance::Survives => Ok(false),
        FaultTolerance::FewCopies => Ok(true),
        FaultTolerance::UnusedReplica(node) => Err(Obstacle::UnusedReplica { node, group }),
        _ => Err(Obstacle::QuorumOfAll { group, voters: voters.len(), to_elect: phase_1 > phase_2 }),
    }
}

fn first_lag(replicas: &[(NodeId, &GroupInfoV1)], before: &Survey, leader: &GroupInfoV1) -> Option<Obstacle> {
    let group = leader.group;
    let chosen = before.replicas(group).map(|(_, info)| info.chosen_slot).max().unwrap_or(leader.chosen_slot);
    let (node, info) = replicas.iter().find(|(_, info)| info.applied_slot < chosen)?;
    Some(Obstacle::Lags { node: *node, group, slots: chosen - info.applied_slot })
}

/// Finds two replicas with the same applied slot but different checksums. One of them is about to stop.
pub(super) fn find_divergence(survey: &Survey) -> Option<Obstacle> {
    let mut seen = BTreeMap::new();
    let replicas = survey.answers().flat_map(|up| up.groups.iter().map(|info| (up.node, info)));
    replicas.filter(|(_, info)| !info.witness).find_map(|(node, info)| {
        let (other, chain) = *seen.entry((info.group, info.applied_slot)).or_insert((node, info.chain));
        (chain != info.chain).then_some(Obstacle::Differ(other, node, info.group))
    })
}

#[cfg(test)]
mod tests;

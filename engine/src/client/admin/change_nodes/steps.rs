//! What a change of nodes does to one group or catalog.

use std::sync::OnceLock;

use super::job::{Attempt, Outcome};
use super::room::await_copy;
use crate::api::groups::name_of;
use crate::api::membership::MembershipChange;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::{Move, PlacementCommand};
use crate::client::{CONNECT_TIMEOUT, Client, ClientError, ErrorKind};
use crate::config::Member;
use crate::protocol::log_requests::LogInfo;

/// The nodes of a change. In the replacement of a data directory, both are the same.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    pub(super) leaving: Option<NodeId>,
    pub(super) joining: Option<Member>,
    /// The joining node is a witness.
    pub(super) is_witness: bool,
    /// In a replacement, the old node voted in the first catalog when the call began.
    pub(super) inherits_catalog: bool,
}

impl Goal {
    /// The node that is forgotten in the end.
    pub(super) fn removed(self) -> Option<NodeId> {
        self.leaving.filter(|old| self.joining.is_none_or(|new| new.node != *old))
    }

    /// The node that gets entries which it has never had.
    pub(super) fn newcomer(self) -> Option<NodeId> {
        self.joining.map(|new| new.node).filter(|new| self.leaving != Some(*new) && !self.is_witness)
    }

    pub(super) fn nodes(self) -> impl Iterator<Item = NodeId> {
        self.leaving.into_iter().chain(self.joining.map(|new| new.node))
    }

    /// The next change to a group that has these voters.
    fn change_of(self, voters: &[NodeId]) -> Option<MembershipChange> {
        let old = self.removed().filter(|old| voters.contains(old));
        let new = self.joining.map(|new| new.node).filter(|new| !voters.contains(new));
        match (old, new) {
            (Some(old), Some(new)) => Some(MembershipChange::Replace(old, new)),
            (Some(old), None) => Some(MembershipChange::Remove(old)),
            // A successor gets only the votes that the old node had.
            (None, Some(_)) if self.leaving.is_some() => None,
            (None, Some(new)) if self.is_witness => Some(MembershipChange::AddWitness(new)),
            (None, Some(new)) => Some(MembershipChange::Add(new)),
            (None, None) => None,
        }
    }
}

pub(super) enum Step {
    /// Wait until the newcomer has a group's log, up to its end at the first attempt.
    AwaitCopy(GroupId, OnceLock<u64>),
    /// Wait until the nodes on which a group's quorum will depend have its state.
    AwaitState(GroupId),
    /// Change the voters of a catalog, or of a group that has a replica on every node.
    Voters(GroupId),
    /// Move a placed group.
    Move(Move),
    /// Wait for a placed group's move.
    Settle(GroupId),
}

impl Step {
    pub(super) fn group(&self) -> GroupId {
        match self {
            Self::AwaitCopy(group, _)
            | Self::AwaitState(group)
            | Self::Voters(group)
            | Self::Settle(group)
            | Self::Move(Move { group, .. }) => *group,
        }
    }

    /// Does what is missing, or says what the step waits for.
    pub(super) fn attempt(&self, client: &mut Client, goal: Goal) -> Attempt<()> {
        let outcome = match self {
            Self::AwaitCopy(group, end) => await_copy(client, goal, *group, end),
            Self::AwaitState(group) => await_state(client, goal, *group),
            Self::Voters(group) => change_voters(client, goal, *group),
            Self::Move(step) => start_move(client, goal, step),
            Self::Settle(group) => settle(client, goal, *group),
        };
        match outcome {
            // The group was dropped.
            Err(ClientError::Unknown(name)) if name == name_of(self.group()) => Ok(Outcome::Done(())),
            outcome => outcome,
        }
    }
}

fn await_state(client: &mut Client, goal: Goal, group: GroupId) -> Attempt<()> {
    // The leader refuses a node that is full, and says why. During an import, no replica need have the state.
    let is_exempt = |log: &LogInfo| log.refuses.is_some() || log.backup.is_restoring;
    if let Some(new) = goal.joining {
        let (_, leader) = client.leader(group)?;
        let has_state =
            |log: LogInfo| is_exempt(&log) || !log.health.catching_up && leader.first_index <= log.next_index;
        if goal.is_witness || client.log(new.node, group, CONNECT_TIMEOUT)?.is_some_and(has_state) {
            return Ok(Outcome::Done(()));
        }
        let restores = || format!("node {} has yet to restore the state", new.node);
        return Ok(Outcome::Waits(lag(client, goal, group).unwrap_or_else(restores)));
    }
    let mut staying = client.membership(group)?.voters;
    let votes = staying.extract_if(.., |node| goal.leaving == Some(*node)).count() > 0;
    // The leader accounts for the nodes that are down.
    let mut is_behind = |node| {
        let log = client.log(node, group, CONNECT_TIMEOUT).ok().flatten();
        log.is_some_and(|log| log.health.catching_up && !is_exempt(&log))
    };
    let behind = Vec::from_iter(staying.iter().copied().filter(|node| votes && is_behind(*node)));
    match behind.first() {
        Some(node) if 2 * behind.len() >= staying.len() => Ok(Outcome::Waits(format!("node {node} is catching up"))),
        _ => Ok(Outcome::Done(())),
    }
}

fn change_voters(client: &mut Client, goal: Goal, group: GroupId) -> Attempt<()> {
    let membership = client.membership(group)?;
    let Some(change) = goal.change_of(&membership.voters) else {
        return await_vote(client, goal, group, &membership.voters);
    };
    match client.change_membership(group, membership.version, change) {
        Ok(_) => Ok(Outcome::Changed),
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            lag(client, goal, group).map_or(Err(error), |lag| Ok(Outcome::Waits(lag)))
        }
        Err(error) => Err(error),
    }
}

fn start_move(client: &mut Client, goal: Goal, step: &Move) -> Attempt<()> {
    // After any other command for the group, the next pass looks again.
    if client.locate(step.group)?.is_some_and(|now| now.version <= step.version) {
        client.place_replicas(&PlacementCommand::Move(step.clone()))?;
        return Ok(Outcome::Changed);
    }
    settle(client, goal, step.group)
}

fn settle(client: &mut Client, goal: Goal, group: GroupId) -> Attempt<()> {
    let Some(now) = client.locate(group)? else { return Ok(Outcome::Done(())) };
    if !now.moving {
        return await_vote(client, goal, group, &now.nodes);
    }
    for node in now.nodes {
        if let Some(copy) = client.log(node, group, CONNECT_TIMEOUT).ok().flatten().and_then(|log| log.needed_copy) {
            return Ok(Outcome::Waits(format!("{copy}, which node {node} lacks")));
        }
    }
    Ok(Outcome::Waits(lag(client, goal, group).unwrap_or_else(|| "its replicas are moving".into())))
}

/// A configuration also lists a node that has lost its data directory, and a new voter may not know of its vote yet.
fn await_vote(client: &mut Client, goal: Goal, group: GroupId, voters: &[NodeId]) -> Attempt<()> {
    let Some(new) = goal.joining.filter(|new| voters.contains(&new.node)) else { return Ok(Outcome::Done(())) };
    if client.group_info(new.node, group, CONNECT_TIMEOUT)?.is_some_and(|info| info.votes) {
        return Ok(Outcome::Done(()));
    }
    Ok(Outcome::Waits(lag(client, goal, group).unwrap_or_else(|| format!("node {} does not vote yet", new.node))))
}

/// How far the joining node is behind, if it is.
pub(super) fn lag(client: &mut Client, goal: Goal, group: GroupId) -> Option<String> {
    let node = goal.joining?.node;
    let (_, leader) = client.leader(group).ok()?;
    let next_index = client.group_info(node, group, CONNECT_TIMEOUT).ok()??.next_index;
    let has = next_index.saturating_sub(1);
    let all = leader.next_index.saturating_sub(1);
    let hint = if has == 0 && goal.leaving == Some(node) { ", once its old process has stopped" } else { "" };
    (has < all).then(|| format!("node {node} is catching up{hint}, at index {has} of {all}"))
}

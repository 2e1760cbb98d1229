//! Membership changes: adding, removing and replacing voters, and changing quorum sizes.
//!
//! The leader accepts a change only for the configuration version that the caller has seen. It reports success once a
//! slot after the new configuration is chosen. That takes a leader elected by the new voters, so the old voters are no
//! longer needed.

use synod_core::replica::VOTERS_MAX;
use synod_core::{Ballot, Configuration, Quorums, ReplicaId};

use super::{Leadership, report_configuration};
use crate::api::limits::MIB;
use crate::api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::Rejection;
use crate::api::placement::Move;
use crate::shard::clients::Clients;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;
use crate::state::placements;

/// How often to check whether a new voter has caught up.
pub(super) const POLL_NS: u64 = 500_000_000;

/// A full learner that has caught up shows that within this time.
const FULL_LEARNER_NS: u64 = 4 * POLL_NS;

/// A membership change in progress.
pub(crate) struct PendingChange {
    pub(super) change: MembershipChange,
    /// The version of the configuration that the caller has seen.
    pub(super) version: u64,
    pub(super) stage: ChangeStage,
    pub(super) since_ns: u64,
    pub(super) deadline_ns: u64,
    /// When to next poll the new voter's progress, or repeat the request to the catalog.
    pub(super) poll_ns: u64,
    pub(super) reply: ReplyTo<MembershipOutcome>,
}

/// The progress of a [`PendingChange`].
pub(crate) enum ChangeStage {
    /// Not proposed yet: the leader is busy, or the new voter is catching up.
    Waiting,
    /// The group is placed on specific nodes, so the change is requested from its catalog as a replica move.
    MoveRequested(Move),
    /// The configuration was proposed at this ballot.
    Proposed(Configuration, Ballot),
    /// The configuration is in effect.
    InEffect(Configuration),
}

impl Leadership {
    /// Whether a change that involves `node` is proposed but not yet known to be chosen.
    pub(crate) fn has_proposed_vote_for(&self, node: u64) -> bool {
        let mut changes = self.changes.values();
        changes.any(|pending| matches!(pending.stage, ChangeStage::Proposed(..)) && pending.change.node() == Some(node))
    }

    /// Fails the group's membership change, if one is in progress.
    pub(crate) fn cancel_change(
        &mut self,
        idx: GroupIdx,
        error: MembershipError,
        cx: &mut Context,
        clients: &mut Clients,
    ) {
        if let Some(pending) = self.changes.remove(&idx) {
            clients.send_response(pending.reply, Err(error), cx);
        }
    }
}

/// A group's membership, as known on this node.
pub(crate) fn membership(group: &Group, cx: &Context, peers: &Peers) -> Membership {
    membership_under(group, group.replica.configuration(), cx, peers)
}

fn membership_under(group: &Group, configuration: &Configuration, cx: &Context, peers: &Peers) -> Membership {
    let voters: Vec<u64> = configuration.voters.iter().map(|voter| voter.node).collect();
    let mut learners: Vec<u64> =
        peers.replica_peers(group).into_iter().map(|peer| peers[peer].node).chain([cx.node]).collect();
    learners.retain(|node| !voters.contains(node));
    learners.sort_unstable();
    let Quorums { phase_1, phase_2 } = configuration.quorums();
    let majority = configuration.phase_2 == 0;
    let witnesses = configuration.voters.iter().filter(|voter| voter.is_witness()).map(|voter| voter.node).collect();
    Membership { version: configuration.version, phase_1, phase_2, majority, voters, witnesses, learners }
}

/// Checks that this node can start `change` on the configuration with this `version`.
pub(super) fn check_change(
    group: &Group,
    has_change: bool,
    version: u64,
    change: MembershipChange,
    cx: &Context,
    peers: &Peers,
) -> Result<(), MembershipError> {
    let configuration = group.replica.configuration();
    if cx.stopping {
        return Err(Rejection::Stopping.into());
    }
    if group.replica.epoch().is_none() {
        return Err(Rejection::NotLeader { leader: group.leader_node() }.into());
    }
    if configuration.version != version {
        return Err(MembershipError::VersionConflict { version: configuration.version });
    }
    if has_change {
        return Err(MembershipError::Busy);
    }
    if let Some(node) = change.node() {
        let is_known =
            node == cx.node || peers.peers_on(node).next().is_some() || configuration.voter_on(node).is_some();
        if !is_known {
            return Err(MembershipError::UnknownNode(node));
        }
    }
    let votes = change.node().is_some_and(|node| configuration.voter_on(node).is_some());
    let is_witness = |node| cx.config.is_witness(node);
    match change {
        MembershipChange::Quorum(phase_2) => match configuration.resize(phase_2) {
            None => Err(quorum_error(phase_2, configuration.voters.len(), configuration.witnesses())),
            Some(next) if !peers.has_quorums(group, &next, cx) => Err(too_few_reachable(group, &next, cx, peers)),
            Some(_) => Ok(()),
        },
        MembershipChange::Add(node) | MembershipChange::AddWitness(node) if votes => {
            Err(MembershipError::VotesAlready(node))
        }
        MembershipChange::Add(node) if is_witness(node) => Err(MembershipError::IsWitness(node)),
        MembershipChange::AddWitness(node) if !is_witness(node) => Err(MembershipError::NoWitness(node)),
        // Any replica id of the right kind (witness or not) will do for validating the change.
        MembershipChange::Add(node) | MembershipChange::AddWitness(node)
            if configuration.add(node, ReplicaId(0).of_kind(is_witness(node))).is_none() =>
        {
            let voters = configuration.voters.len() + 1;
            let witnesses = configuration.witnesses() + 1;
            let has_room = voters <= VOTERS_MAX;
            let is_witness = is_witness(node);
            Err(if has_room && is_witness {
                quorum_error(configuration.phase_2, voters, witnesses)
            } else {
                MembershipError::TooMany
            })
        }
        MembershipChange::Replace(old, _) if configuration.voter_on(old).is_none() => {
            Err(MembershipError::DoesNotVote(old))
        }
        MembershipChange::Replace(_, node) if votes => Err(MembershipError::VotesAlready(node)),
        MembershipChange::Replace(old, node) if is_witness(old) != is_witness(node) => {
            Err(MembershipError::OtherKind(old, node))
        }
        MembershipChange::Replace(old, node)
            if configuration.exchange(old, node, ReplicaId(0).of_kind(is_witness(node))).is_none() =>
        {
            Err(MembershipError::TooMany)
        }
        MembershipChange::Remove(node) if !votes => Err(MembershipError::DoesNotVote(node)),
        MembershipChange::Remove(node) => match configuration.remove(node) {
            None if configuration.voters.len() > 1 => {
                let mut witnesses = configuration.witnesses();
                if is_witness(node) {
                    witnesses -= 1;
                }
                Err(quorum_error(configuration.phase_2, configuration.voters.len() - 1, witnesses))
            }
            None => Err(MembershipError::LastVoter(node)),
            Some(next) if !peers.has_quorums(group, &next, cx) => Err(MembershipError::WouldStop(node)),
            Some(_) => Ok(()),
        },
        MembershipChange::Add(_) | MembershipChange::AddWitness(_) | MembershipChange::Replace(..) => Ok(()),
    }
}

/// The refusal of a new replica of a group on a peer, if that has reported too little room for it.
pub(super) fn room_error(group: &Group, peer: &Peer, cx: &Context, storage: &Storage) -> Option<MembershipError> {
    let free = *peer.room.as_ref()?.shards.get(peer.shard?.shard)?;
    let (needed, free) = storage.replica_bytes(group, cx).excess_over(free)?;
    let error = MembershipError::NoRoom { node: peer.node, needed_mib: needed.div_ceil(MIB), free_mib: free / MIB };
    if cx.config.is_witness(peer.node) { None } else { Some(error) }
}

/// The refusal of a change whose new voter is too full to catch up.
fn full_learner_error(
    group: &Group,
    pending: &PendingChange,
    cx: &Context,
    peers: &Peers,
    storage: &Storage,
) -> Option<MembershipError> {
    let peer = &peers[peers.peer_on(group, pending.change.node()?)?];
    let is_learner = group.replica.configuration().voter_on(peer.node).is_none();
    let has_waited = cx.now_ns >= pending.deadline_ns.min(pending.since_ns + FULL_LEARNER_NS);
    if is_learner && has_waited && peer.lacks_room().is_some() { room_error(group, peer, cx, storage) } else { None }
}

/// The outcome of a change that was requested from the catalog; `None` until the replica move completes.
fn move_outcome(
    group: &Group,
    request: &Move,
    cx: &Context,
    groups: &Groups,
    peers: &Peers,
) -> Option<MembershipOutcome> {
    let assignment = groups.assignment_of(request.group)?;
    if assignment.version == request.version {
        return None;
    }
    if assignment.nodes() != request.nodes {
        return Some(Err(MembershipError::Unknown));
    }
    let membership = Membership { learners: Vec::new(), ..membership(group, cx, peers) };
    let is_known =
        membership.voters.len() == request.nodes.len() && membership.voters.iter().all(|node| assignment.wants(*node));
    if assignment.stage == placements::Stage::Settled && is_known { Some(Ok(membership)) } else { None }
}

fn too_few_reachable(group: &Group, next: &Configuration, cx: &Context, peers: &Peers) -> MembershipError {
    let voters = next.voters.len();
    let needed = next.quorums().both();
    MembershipError::TooFew { voters, needed, reached: peers.reachable(group, next, cx) }
}

/// The outcome of the group's pending change; `None` while the change is in progress.
pub(super) fn change_outcome(
    idx: GroupIdx,
    pending: &mut PendingChange,
    cx: &Context,
    groups: &Groups,
    peers: &Peers,
    storage: &Storage,
) -> Option<MembershipOutcome> {
    let group = &groups[idx];
    let chosen = group.replica.log().chosen();
    let leads = group.replica.epoch().is_some();
    let current = group.replica.configuration();
    if let ChangeStage::Proposed(next, _) = &pending.stage
        && current.version >= next.version
    {
        if current != next {
            // Another configuration replaced or followed the proposed one; this node cannot tell which.
            return Some(Err(MembershipError::Unknown));
        }
        pending.stage = ChangeStage::InEffect(next.clone());
    }
    let is_late = cx.now_ns >= pending.deadline_ns || cx.stopping;
    match &pending.stage {
        // A later configuration also proves success: the new voters, or their successors, chose it.
        ChangeStage::InEffect(next) if chosen > group.replica.configured_at() || current != next => {
            Some(Ok(membership_under(group, next, cx, peers)))
        }
        ChangeStage::MoveRequested(request) => match move_outcome(group, request, cx, groups, peers) {
            None if is_late => Some(Err(MembershipError::Unknown)),
            outcome => outcome,
        },
        // A new leader has started without the change, so waiting would only use up the caller's timeout.
        ChangeStage::Proposed(_, epoch) if group.apply.epoch() > *epoch => Some(Err(MembershipError::Unknown)),
        ChangeStage::Waiting if !leads => Some(Err(Rejection::NotLeader { leader: group.leader_node() }.into())),
        // The promotion of a new replica has overtaken the change.
        ChangeStage::Waiting if current.version != pending.version => {
            Some(Err(MembershipError::VersionConflict { version: current.version }))
        }
        ChangeStage::Waiting if let Some(error) = full_learner_error(group, pending, cx, peers, storage) => {
            Some(Err(error))
        }
        ChangeStage::Waiting if is_late => Some(Err(timeout_error(group, pending.change, cx, peers))),
        _ if is_late => Some(Err(MembershipError::Unknown)),
        _ => None,
    }
}

/// Why a change could not be proposed before its deadline.
fn timeout_error(group: &Group, change: MembershipChange, cx: &Context, peers: &Peers) -> MembershipError {
    let current = group.replica.configuration();
    match change {
        MembershipChange::Add(node) | MembershipChange::AddWitness(node) => {
            let peer = peers.peer_on(group, node).map(|peer| &peers[peer]);
            let next = peer.and_then(|peer| current.add(node, peers.replica_on(group, peer)));
            let adds_reachable_voter =
                |next: &Configuration| peers.reachable(group, next, cx) > peers.reachable(group, current, cx);
            match next {
                Some(next) if adds_reachable_voter(&next) && !peers.has_quorums(group, &next, cx) => {
                    too_few_reachable(group, &next, cx, peers)
                }
                _ => MembershipError::NotCaughtUp(node),
            }
        }
        MembershipChange::Replace(_, node) => MembershipError::NotCaughtUp(node),
        MembershipChange::Remove(node) => MembershipError::WouldStop(node),
        MembershipChange::Quorum(phase_2) => match current.resize(phase_2) {
            Some(next) => too_few_reachable(group, &next, cx, peers),
            None => MembershipError::Quorum { phase_2, voters: current.voters.len() },
        },
    }
}

/// Logs and reports a new configuration.
pub(crate) fn on_reconfigured(group: &Group, cx: &Context) {
    let configuration = group.replica.configuration();
    if configuration.version > 0 {
        let voters: Vec<u64> = configuration.voters.iter().map(|voter| voter.node).collect();
        let version = configuration.version;
        let votes = group.replica.votes();
        tracing::info!(group = group.ids.id, version, ?voters, votes, "membership changed");
        report_configuration(group, cx);
    }
}

/// The error for a phase-2 quorum size that no configuration with these voters allows.
fn quorum_error(phase_2: u16, voters: usize, witnesses: usize) -> MembershipError {
    if usize::from(phase_2) > voters {
        return MembershipError::Quorum { phase_2, voters };
    }
    MembershipError::Witnesses { phase_2: Quorums::of(voters, phase_2).phase_2, voters, witnesses }
}

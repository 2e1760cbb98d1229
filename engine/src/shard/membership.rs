//! Membership changes: adding, removing and replacing voters, and changing quorum sizes.
//!
//! The leader accepts a change only for the configuration version that the caller has seen. It reports success once a
//! slot after the new configuration is chosen. That takes a leader elected by the new voters, so the old voters are no
//! longer needed.
//!
//! Invariant: a group has at most one pending change, and is then in the shard's list of changing groups.

use synod_core::replica::VOTERS_MAX;
use synod_core::{Ballot, Configuration, Quorums, ReplicaId};

use super::Shard;
use super::elections::QUORUM_LOST_NS;
use super::links::Peer;
use crate::api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::placement::{Move, NodeLayout};
use crate::codec::wire::placement::PlacementMessage;
use crate::shard::request::ReplyTo;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{self, Assignment};

/// How often to check whether a new voter has caught up.
const ASK_NS: u64 = 500_000_000;

/// A membership change in progress.
pub(crate) struct PendingChange {
    change: MembershipChange,
    stage: Stage,
    until_ns: u64,
    /// When to next poll the new voter's progress, or repeat the request to the catalog.
    ask_ns: u64,
    reply: ReplyTo<MembershipOutcome>,
}

enum Stage {
    /// Not proposed yet: the leader is busy, or the new voter is catching up.
    Waits,
    /// The group is placed, so the change is requested from its catalog as a replica move.
    Wished(Move),
    /// The configuration was proposed at this ballot.
    Proposed(Configuration, Ballot),
    /// The configuration is in effect.
    Governs(Configuration),
}

impl Shard {
    /// A group's membership, as known on this node.
    pub(crate) fn membership(&self, at: GroupIdx) -> Membership {
        self.membership_of(at, self.groups[at].replica.configuration())
    }

    fn membership_of(&self, at: GroupIdx, configuration: &Configuration) -> Membership {
        let voters: Vec<u64> = configuration.voters.iter().map(|voter| voter.node).collect();
        let mut learners: Vec<u64> =
            self.sharers(at).into_iter().map(|peer| self.peers[peer].node).chain([self.node]).collect();
        learners.retain(|node| !voters.contains(node));
        learners.sort_unstable();
        let (Quorums { phase_1, phase_2 }, majority) = (configuration.quorums(), configuration.phase_2 == 0);
        let witnesses =
            configuration.voters.iter().filter(|voter| voter.is_witness()).map(|voter| voter.node).collect();
        Membership { version: configuration.version, phase_1, phase_2, majority, voters, witnesses, learners }
    }

    /// Starts a membership change, if this node leads the group and `version` is the current configuration.
    pub(crate) fn change_membership(
        &mut self,
        id: GroupId,
        version: u64,
        change: MembershipChange,
        until_ns: u64,
        reply: ReplyTo<MembershipOutcome>,
    ) {
        let checked = match self.groups.find_group_or_catalog(id) {
            None => Err(self.not_here(id).into()),
            Some(at) => self.check_change(at, version, change).and_then(|()| Ok((at, self.first_stage(at, change)?))),
        };
        match checked {
            Err(error) => self.answer(reply, Err(error)),
            Ok((at, stage)) => {
                let pending = PendingChange { change, stage, until_ns, ask_ns: 0, reply };
                self.groups[at].change = Some(Box::new(pending));
                self.changing.push(at);
                if let MembershipChange::Remove(_) | MembershipChange::Quorum(_) = change {
                    self.propose_change(at, None);
                }
            }
        }
    }

    fn check_change(&self, at: GroupIdx, version: u64, change: MembershipChange) -> Result<(), MembershipError> {
        let group = &self.groups[at];
        let configuration = group.replica.configuration();
        if self.stopping {
            return Err(Rejection::Stopping.into());
        }
        if group.replica.epoch().is_none() {
            return Err(Rejection::NotLeader { leader: self.leader_of(at) }.into());
        }
        if configuration.version != version {
            return Err(MembershipError::VersionConflict { version: configuration.version });
        }
        if group.change.is_some() {
            return Err(MembershipError::Busy);
        }
        let unknown = |node: &u64| {
            *node != self.node && self.peers_on(*node).next().is_none() && configuration.voter_on(*node).is_none()
        };
        if let Some(node) = change.node().filter(unknown) {
            return Err(MembershipError::UnknownNode(node));
        }
        let votes = change.node().is_some_and(|node| configuration.voter_on(node).is_some());
        let is_witness = |node| self.made.maker.config.is_witness(node);
        match change {
            MembershipChange::Quorum(phase_2) => match configuration.resize(phase_2) {
                None => Err(refused(phase_2, configuration.voters.len(), configuration.witnesses())),
                Some(next) if !self.works(at, &next) => Err(self.too_few(at, &next)),
                Some(_) => Ok(()),
            },
            MembershipChange::Add(node) | MembershipChange::AddWitness(node) if votes => {
                Err(MembershipError::VotesAlready(node))
            }
            MembershipChange::Add(node) if is_witness(node) => Err(MembershipError::IsWitness(node)),
            MembershipChange::AddWitness(node) if !is_witness(node) => Err(MembershipError::NoWitness(node)),
            // Any replica id of the right kind (witness or not) will do for this check.
            MembershipChange::Add(node) | MembershipChange::AddWitness(node)
                if configuration.add(node, ReplicaId(0).of_kind(is_witness(node))).is_none() =>
            {
                let (voters, witnesses) = (configuration.voters.len() + 1, configuration.witnesses() + 1);
                let (room, is_witness) = (voters <= VOTERS_MAX, is_witness(node));
                Err(if room && is_witness {
                    refused(configuration.phase_2, voters, witnesses)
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
                    let witnesses = configuration.witnesses() - usize::from(is_witness(node));
                    Err(refused(configuration.phase_2, configuration.voters.len() - 1, witnesses))
                }
                None => Err(MembershipError::LastVoter(node)),
                Some(next) if !self.works(at, &next) => Err(MembershipError::WouldStop(node)),
                Some(_) => Ok(()),
            },
            MembershipChange::Add(_) | MembershipChange::AddWitness(_) | MembershipChange::Replace(..) => Ok(()),
        }
    }

    fn first_stage(&self, at: GroupIdx, change: MembershipChange) -> Result<Stage, MembershipError> {
        let group = &self.groups[at];
        if !group.is_placed() {
            return Ok(Stage::Waits);
        }
        let assignment = group.placed.as_ref().map(|placed| &placed.assignment);
        let is_settled =
            |of: &&Assignment| of.stage == placements::Stage::Settled && of.version >= group.apply.directory.followed();
        let assignment = assignment.filter(is_settled).ok_or(MembershipError::Busy)?;
        let (id, mut nodes) = (group.names.id, assignment.nodes());
        match change {
            MembershipChange::Quorum(_) => return Ok(Stage::Waits),
            MembershipChange::Add(node) | MembershipChange::AddWitness(node) => nodes.push(node),
            MembershipChange::Remove(node) => nodes.retain(|of| *of != node),
            MembershipChange::Replace(old, node) => nodes.iter_mut().filter(|of| **of == old).for_each(|of| *of = node),
        }
        let (directory, _) = self.directory_of(id).expect("it has placed the group");
        let is_closed =
            |of: &NodeLayout| of.obstacle().is_some() && nodes.contains(&of.node) && !assignment.wants(of.node);
        match self.node_layouts(directory).into_iter().find(is_closed) {
            Some(closed) => Err(MembershipError::NotCaughtUp(closed.node)),
            None => Ok(Stage::Wished(Move { group: id, version: assignment.version, nodes })),
        }
    }

    /// The outcome of a change that was requested from the catalog; `None` until the replica move completes.
    fn outcome_of_wish(&self, at: GroupIdx, wish: &Move) -> Option<MembershipOutcome> {
        let assignment = self.assignment_of(wish.group)?;
        if assignment.version == wish.version {
            return None;
        }
        if assignment.nodes() != wish.nodes {
            return Some(Err(MembershipError::Unknown));
        }
        let membership = Membership { learners: Vec::new(), ..self.membership(at) };
        let is_known =
            membership.voters.len() == wish.nodes.len() && membership.voters.iter().all(|node| assignment.wants(*node));
        (assignment.stage == placements::Stage::Settled && is_known).then_some(Ok(membership))
    }

    /// Completes a pending change before this replica is deleted: the change may be its own removal.
    pub(super) fn end_own_removal(&mut self, at: GroupIdx) {
        if self.changing.contains(&at) {
            self.follow_changes();
        }
    }

    /// How many of a configuration's voters have responded recently, including this node.
    pub(super) fn reachable(&self, at: GroupIdx, configuration: &Configuration) -> usize {
        let answers = |node: u64, replica: ReplicaId| {
            let lately = |peer: &Peer| self.now_ns < peer.answered_ns + self.timeouts.scaled(QUORUM_LOST_NS);
            node == self.node || self.peers_on(node).any(|peer| self.replica_on(at, peer) == replica && lately(peer))
        };
        configuration.voters.iter().filter(|voter| answers(voter.node, voter.replica)).count()
    }

    /// Whether the reachable voters of a configuration form both a phase-1 and a phase-2 quorum.
    pub(super) fn works(&self, at: GroupIdx, configuration: &Configuration) -> bool {
        self.reachable(at, configuration) >= configuration.quorums().both()
    }

    /// Whether a change that involves `node` is proposed but not yet known to be chosen.
    pub(super) fn has_proposed_vote_for(&self, node: u64) -> bool {
        let mut changes = self.changing.iter().filter_map(|at| self.groups[*at].change.as_ref());
        changes.any(|pending| matches!(pending.stage, Stage::Proposed(..)) && pending.change.node() == Some(node))
    }

    fn too_few(&self, at: GroupIdx, next: &Configuration) -> MembershipError {
        let (voters, needed) = (next.voters.len(), next.quorums().both());
        MembershipError::TooFew { voters, needed, reached: self.reachable(at, next) }
    }

    /// Proposes the group's waiting change, if possible. `caught_up` is a peer that has just caught up.
    pub(super) fn propose_change(&mut self, at: GroupIdx, caught_up: Option<usize>) {
        let group = &self.groups[at];
        let Some(pending) = &group.change else { return };
        // The group may have been placed while the change waited.
        if !matches!(pending.stage, Stage::Waits) || group.is_placed() && pending.change.node().is_some() {
            return;
        }
        let configuration = group.replica.configuration();
        let next = match (pending.change, caught_up.map(|peer| &self.peers[peer])) {
            (MembershipChange::Add(node) | MembershipChange::AddWitness(node), Some(peer)) if peer.node == node => {
                let replica = self.replica_on(at, peer);
                let witness = pending.change == MembershipChange::AddWitness(node);
                configuration.add(node, replica).filter(|_| replica.is_witness() == witness)
            }
            (MembershipChange::Replace(old, node), Some(peer)) if peer.node == node => {
                configuration.exchange(old, node, self.replica_on(at, peer))
            }
            (MembershipChange::Remove(node), _) => configuration.remove(node),
            (MembershipChange::Quorum(phase_2), _) => configuration.resize(phase_2),
            _ => None,
        };
        let is_fenced = caught_up.is_some_and(|peer| self.is_fenced(self.peers[peer].node));
        let Some(next) = next.filter(|next| self.works(at, next) && !is_fenced) else { return };
        let Some(epoch) = group.replica.epoch() else { return };
        let mut proposed = false;
        self.act(at, &[], |r, out| proposed = r.reconfigure(next.clone(), out));
        let group = &mut self.groups[at];
        if proposed && let Some(pending) = &mut group.change {
            tracing::info!(group = group.names.id, change = ?pending.change, "a change of voters is proposed");
            pending.stage = Stage::Proposed(next, epoch);
        }
    }

    /// Advances pending changes, and responds to those that have ended.
    pub(super) fn follow_changes(&mut self) {
        for at in std::mem::take(&mut self.changing) {
            self.propose_change(at, None);
            self.ask_new_voter(at);
            match self.outcome_of_change(at) {
                None => self.changing.push(at),
                Some(outcome) => {
                    let pending = self.groups[at].change.take().expect("it is followed");
                    self.answer(pending.reply, outcome);
                }
            }
        }
    }

    /// Polls the new voter's progress, or repeats the request to the catalog.
    fn ask_new_voter(&mut self, at: GroupIdx) {
        let pending = self.groups[at].change.as_mut().expect("it is followed");
        if self.now_ns < pending.ask_ns {
            return;
        }
        pending.ask_ns = self.now_ns + ASK_NS;
        match &pending.stage {
            Stage::Waits => self.tell_learners(at),
            Stage::Wished(wish) => {
                let wish = wish.clone();
                self.tell_directory(wish.group, PlacementMessage::Wish(wish));
            }
            Stage::Proposed(..) | Stage::Governs(_) => {}
        }
    }

    /// Fails the change of a removed or frozen group.
    pub(super) fn fail_change(&mut self, change: PendingChange, error: MembershipError) {
        self.answer(change.reply, Err(error));
    }

    fn outcome_of_change(&mut self, at: GroupIdx) -> Option<MembershipOutcome> {
        let leader = self.leader_of(at);
        let group = &mut self.groups[at];
        let (chosen, leads) = (group.replica.log().chosen(), group.replica.epoch().is_some());
        let governing = group.replica.configuration();
        let pending = group.change.as_mut().expect("it is followed");
        if let Stage::Proposed(next, _) = &pending.stage
            && governing.version >= next.version
        {
            if governing != next {
                // Another configuration replaced or followed the proposed one; this node cannot tell which.
                return Some(Err(MembershipError::Unknown));
            }
            pending.stage = Stage::Governs(next.clone());
        }
        let late = self.now_ns >= pending.until_ns || self.stopping;
        match &pending.stage {
            // A later configuration also proves success: the new voters, or their successors, chose it.
            Stage::Governs(next) if chosen > group.replica.configured_at() || governing != next => {
                let next = next.clone();
                Some(Ok(self.membership_of(at, &next)))
            }
            Stage::Wished(wish) => {
                let wish = wish.clone();
                self.outcome_of_wish(at, &wish).or(late.then_some(Err(MembershipError::Unknown)))
            }
            // A new leader has started without the change, so waiting would only use up the caller's timeout.
            Stage::Proposed(_, epoch) if group.apply.epoch() > *epoch => Some(Err(MembershipError::Unknown)),
            Stage::Waits if !leads => Some(Err(Rejection::NotLeader { leader }.into())),
            Stage::Waits if late => {
                let (change, configuration) = (pending.change, governing.clone());
                Some(Err(match change {
                    MembershipChange::Add(node) | MembershipChange::AddWitness(node) => {
                        let peer = self.peer_on(at, node).map(|peer| &self.peers[peer]);
                        let next = peer.and_then(|peer| configuration.add(node, self.replica_on(at, peer)));
                        match next.filter(|next| self.reachable(at, next) > self.reachable(at, &configuration)) {
                            Some(next) if !self.works(at, &next) => self.too_few(at, &next),
                            _ => MembershipError::NotCaughtUp(node),
                        }
                    }
                    MembershipChange::Replace(_, node) => MembershipError::NotCaughtUp(node),
                    MembershipChange::Remove(node) => MembershipError::WouldStop(node),
                    MembershipChange::Quorum(phase_2) => match configuration.resize(phase_2) {
                        Some(next) => self.too_few(at, &next),
                        None => MembershipError::Quorum { phase_2, voters: configuration.voters.len() },
                    },
                }))
            }
            _ if late => Some(Err(MembershipError::Unknown)),
            _ => None,
        }
    }
}

/// The error for a phase-2 quorum size that no configuration with these voters allows.
fn refused(phase_2: u16, voters: usize, witnesses: usize) -> MembershipError {
    if usize::from(phase_2) > voters {
        return MembershipError::Quorum { phase_2, voters };
    }
    MembershipError::Witnesses { phase_2: Quorums::of(voters, phase_2).phase_2, voters, witnesses }
}

//! Membership changes: an operator removes voters under faults, adds them back later, and changes the phase 2 quorum
//! size.
//!
//! The fault budget: a voter is removed only if all other nodes vote and the replica can catch up again. No node is
//! given up while a change has an unknown outcome, because the change may still take effect.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use synod::GroupId;
use synod::admin::{MembershipChange, MembershipOutcome};
use synod::error::MembershipError;
use synod::simulation::SimShard;

use super::machine::Kind;
use super::plan::{RETAIN_ALL_MIB, S};
use super::world::World;
use crate::check::oracle::quorum_of;

/// The timeout of a membership change.
const TIMEOUT_NS: u64 = 20 * S;

/// A membership change with its group, expected configuration version and outcome.
type ChangeResult = (GroupId, u64, MembershipChange, MembershipOutcome);

/// The membership changes requested so far.
#[derive(Default)]
pub(super) struct Members {
    results: Arc<Mutex<Vec<ChangeResult>>>,
    /// The number of changes with an unknown outcome, by group and configuration version.
    open: BTreeMap<(GroupId, u64), usize>,
}

impl Members {
    /// Whether the outcome of every change is known.
    pub(super) fn is_quiet(&self) -> bool {
        self.open.is_empty()
    }
}

impl World {
    /// Removes, adds or replaces a voter, or changes the quorum size.
    pub(super) fn change_voters(&mut self) -> Result<(), String> {
        self.take_changes()?;
        let group = 1 + self.dice.below(self.plan.groups as usize) as GroupId;
        let (node, anyone) = (self.dice.below(self.plan.nodes), self.dice.below(self.plan.nodes));
        let missing = (0..self.plan.nodes).find(|at| !self.observer.vote(*at, group).0);
        let mut change = missing.map_or(MembershipChange::Remove(node as u64 + 1), |at| self.addition(at));
        if self.plan.resize_percent > self.dice_below_percent() {
            let phase_2 = self.dice.below(self.plan.nodes + 1);
            // While the witnesses are not voters, a quorum as small as their number is valid, but would prevent adding
            // them back.
            let phase_2 = if phase_2 <= self.plan.witnesses { 0 } else { phase_2 };
            change = MembershipChange::Quorum(phase_2 as u16);
        }
        let votes_alike = |at: usize| at != node && self.plan.is_witness(at) == self.plan.is_witness(node);
        if let Some(missing) = missing.filter(|at| anyone == node && votes_alike(*at)) {
            change = MembershipChange::Replace(node as u64 + 1, missing as u64 + 1);
        }
        if self.plan.loses_wals() {
            let Some(survivable) = self.beside_lost_wals(change, missing) else { return Ok(()) };
            change = survivable;
        }
        if matches!(change, MembershipChange::Remove(_) | MembershipChange::Replace(..)) && self.machines_need_votes() {
            return Ok(());
        }
        // Usually the leader is asked.
        let asked = if self.dice.below(4) == 0 { Some(anyone) } else { self.leader(group) };
        if let Some(asked) = asked {
            self.request_change(asked, group, change);
        }
        Ok(())
    }

    /// Adapts a change to the lost WALs, so that a quorum survives both. Often the failed node itself is removed.
    fn beside_lost_wals(&mut self, change: MembershipChange, missing: Option<usize>) -> Option<MembershipChange> {
        let is_corrupt = |at: &usize| self.nodes[*at].logs.iter().any(|log| log.corruption.is_some());
        let failed = (0..self.plan.nodes).find(is_corrupt).or(missing);
        let change = match (change, failed) {
            (MembershipChange::Replace(..), _) => return None,
            // The removed voter may have the only good copy of a value.
            (MembershipChange::Remove(_), _) if !self.rotten_nodes().is_empty() => return None,
            (_, None) => return Some(change),
            (_, Some(failed)) if self.dice.below(3) == 0 => MembershipChange::Remove(failed as u64 + 1),
            (MembershipChange::Remove(_), _) if !self.survives_two_losses() => return None,
            _ => change,
        };
        self.mark("change of voters beside a lost WAL");
        Some(change)
    }

    /// Whether a group may lose one voter's WAL while another voter is removed.
    pub(super) fn survives_two_losses(&self) -> bool {
        self.plan.nodes >= 5 && self.plan.phase_2 == 0
    }

    /// Whether a non-voting replica may never catch up, because logs are trimmed and there are no checkpoints.
    pub(super) fn machines_need_votes(&self) -> bool {
        // Plans with pinning readers trim logs, too.
        let trims = self.plan.retain_mib < RETAIN_ALL_MIB || self.plan.full_ns > 0 || self.plan.pin_ns > 0;
        trims && Kind::of(self.plan.machines) == Kind::WithoutCheckpoints
    }

    /// A random number from 0 to 99. Plans that never resize quorums draw nothing, so that they replay unchanged.
    fn dice_below_percent(&mut self) -> u64 {
        if self.plan.resize_percent == 0 { 0 } else { self.dice.below(100) as u64 }
    }

    /// Adds missing voters back, except nodes that were given up.
    pub(super) fn give_votes_back(&mut self) -> Result<(), String> {
        self.take_changes()?;
        for group in 1..=self.plan.groups {
            let lacks = |at: &usize| !self.nodes[*at].given_up && !self.observer.vote(*at, group).0;
            if let Some(missing) = (0..self.plan.nodes).find(lacks)
                && let Some(leader) = self.leader(group)
            {
                self.request_change(leader, group, self.addition(missing));
            }
        }
        Ok(())
    }

    /// The change that adds a node back as a voter or witness.
    fn addition(&self, node: usize) -> MembershipChange {
        let add = if self.plan.is_witness(node) { MembershipChange::AddWitness } else { MembershipChange::Add };
        add(node as u64 + 1)
    }

    fn leader(&self, group: GroupId) -> Option<usize> {
        (0..self.plan.nodes).find(|at| {
            let info = self.shard(*at, group).and_then(|shard| shard.info(group));
            !self.nodes[*at].paused && info.is_some_and(|info| info.epoch > 0)
        })
    }

    fn request_change(&mut self, node: usize, group: GroupId, change: MembershipChange) {
        let Some((version, _)) = self.shard(node, group).and_then(|shard| shard.configuration(group)) else { return };
        let results = Arc::clone(&self.members.results);
        let reply = Box::new(move |outcome| {
            results.lock().expect("no holder panics").push((group, version, change, outcome));
        });
        let ask = |shard: &mut SimShard| shard.change_membership(group, version, change, TIMEOUT_NS, reply);
        if !self.nodes[node].paused && self.with_shard(node, self.shard_of(node, group), ask).is_some() {
            *self.members.open.entry((group, version)).or_default() += 1;
        }
    }

    /// Checks the outcomes of the changes received so far.
    pub(super) fn take_changes(&mut self) -> Result<(), String> {
        let results = std::mem::take(&mut *self.members.results.lock().expect("no holder panics"));
        for (group, version, change, outcome) in results {
            tracing::trace!(group, version, ?change, ?outcome, "a change of voters has ended");
            match outcome {
                // The change may still take effect at any time.
                Err(MembershipError::Unknown) => {
                    self.mark("change of voters unknown");
                    continue;
                }
                Err(MembershipError::NotCaughtUp(_)) => self.mark("new voter not caught up"),
                Err(_) => self.mark("change of voters refused"),
                Ok(membership) => {
                    let voters = &membership.voters;
                    let (right, mark) = match change {
                        MembershipChange::Add(node) | MembershipChange::AddWitness(node) => {
                            (voters.contains(&node), "vote given")
                        }
                        MembershipChange::Replace(old, node) => {
                            (voters.contains(&node) && !voters.contains(&old), "vote given on")
                        }
                        MembershipChange::Remove(node) => (!voters.contains(&node), "vote taken away"),
                        MembershipChange::Quorum(phase_2) => {
                            (membership.phase_2 == quorum_of(voters.len(), phase_2), "quorum changed")
                        }
                    };
                    if !right || membership.version != version + 1 {
                        return Err(format!("group {group}: {change:?} at version {version} led to {membership:?}"));
                    }
                    self.mark(mark);
                }
            }
            if let Some(open) = self.members.open.get_mut(&(group, version)) {
                // Saturates, because a lagging node may request a change at a version that was already counted as
                // decided.
                *open = open.saturating_sub(1);
            }
        }
        // Once a newer configuration has chosen a value, no change at an older version can be chosen.
        let newest = |group: GroupId| {
            let known = (0..self.plan.nodes).filter_map(|node| self.shard(node, group)?.configuration(group));
            known.map(|(version, _)| version).max().unwrap_or(0)
        };
        let still = |group: GroupId, version: u64| newest(group) <= version || !self.observer.vote(0, group).1;
        let over = self.members.open.iter().filter(|((group, version), open)| **open == 0 || !still(*group, *version));
        let over: Vec<_> = over.map(|(key, _)| *key).collect();
        for key in over {
            self.members.open.remove(&key);
        }
        Ok(())
    }
}

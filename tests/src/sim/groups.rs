//! Dynamic groups: an operator creates and drops groups, and appends a few entries to each.
//!
//! The observer tracks each dynamic group under a synthetic group id (its "name"), assigned per uid. Otherwise the
//! votes of a dropped group would be attributed to a new group with the same number. Each shard's catalog gets such a
//! name too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use synod::admin::{DynamicGroup, GroupOutcome, catalog_group};
use synod::error::{GroupError, ProposeError, Rejection};
use synod::propose::Outcome;
use synod::simulation::{SimShard, creation_slot, directory_of, directory_uid};
use synod::{Entries, GroupId};

use super::plan::{MS, S};
use super::world::World;
use crate::check::oracle::quorum_of;

/// The timeout of an admin command.
const TIMEOUT_NS: u64 = 10 * S;
/// The base of the synthetic group ids.
const NAMES: GroupId = 1 << 40;
/// Divisible by every one-digit shard count.
const SHARDS_MULTIPLE: u64 = 2520;
/// How many group numbers, after the plan's static groups, are used for dynamic groups.
pub(super) const NUMBERS: usize = 4;

/// The result of an admin command: the group, whether the command was a create, and the outcome.
type CommandResult = (GroupId, bool, GroupOutcome);
/// The outcome of an entry: the group's uid, whether the group was dropped before the entry was proposed, and the payload.
type Appended = (u128, bool, u64, Outcome);

/// The expected state of the dynamic groups.
#[derive(Default)]
pub(super) struct Groups {
    results: Arc<Mutex<Vec<CommandResult>>>,
    appended: Arc<Mutex<Vec<Appended>>>,
    /// The uids whose creation was acknowledged.
    made: BTreeSet<u128>,
    /// The uids whose drop was requested, and those whose drop was acknowledged.
    ending: BTreeSet<u128>,
    dropped: BTreeSet<u128>,
    /// The committed payloads, by uid and index.
    committed: BTreeMap<(u128, u64), u64>,
    payloads: u64,
}

impl World {
    /// The observer's group id for a uid: the static group's own, or a synthetic one assigned on first use.
    pub(super) fn name_of(&mut self, uid: u128) -> GroupId {
        if let Some(name) = self.uids.get(&uid) {
            return *name;
        }
        let shard = directory_of(&self.nodes[0].config, uid);
        // On every node, the id modulo the shard count is the shard of the group's catalog.
        let next = (NAMES + self.uids.len() as u64) * SHARDS_MULTIPLE * self.plan.shards as u64 + shard as u64;
        self.uids.insert(uid, next);
        if let Some(slot) = creation_slot(&self.nodes[0].config, uid) {
            let catalog = self.name_of(directory_uid(&self.nodes[0].config, shard));
            self.observer.created(next, catalog, slot, self.plan.phase_2);
        }
        next
    }

    /// The observer's ids of all groups that need their voters: the static ones and, in a plan with dynamic groups, the
    /// catalogs and the groups that they list.
    pub(super) fn live_groups(&mut self) -> Vec<GroupId> {
        let mut uids = BTreeSet::new();
        if self.plan.groups_ns > 0 {
            uids.extend((0..self.plan.shards).map(|shard| directory_uid(&self.nodes[0].config, shard)));
            uids.extend(self.groups.made.difference(&self.groups.ending));
            uids.extend(self.listed_groups().map(|made| made.uid));
        }
        (1..=self.plan.groups).chain(uids.into_iter().map(|uid| self.name_of(uid))).collect()
    }

    /// The groups that the running nodes' catalogs list, once for each catalog replica.
    fn listed_groups(&self) -> impl Iterator<Item = DynamicGroup> {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        processes.flat_map(|process| &process.shards).flat_map(SimShard::made_groups)
    }

    /// Tells the observer that a group starts with the plan's quorum size. Catalogs use a majority instead.
    pub(super) fn begin_group(&mut self, group: GroupId) {
        self.observer.begins_with(group, quorum_of(self.plan.nodes, self.plan.phase_2));
    }

    /// Creates a group, drops one, or appends to one.
    pub(super) fn change_groups(&mut self) -> Result<(), String> {
        self.take_group_outcomes()?;
        let group = self.plan.groups + 1 + self.dice.below(NUMBERS) as GroupId;
        let (step, node) = (self.dice.below(4), self.dice.below(self.plan.nodes));
        if self.nodes[node].paused {
            return Ok(());
        }
        let Some(uid) = self.shard(node, group).map(|shard| shard.uid(group)) else { return Ok(()) };
        match (step, uid) {
            (0, Some(_)) => {
                // The drop may hit the uid that any node knows for this number. A catalog lists a group before any node has
                // a replica of it.
                let uids = (0..self.plan.nodes).filter_map(|node| self.shard(node, group)?.uid(group));
                let listed = self.listed_groups().filter(|made| made.group == group).map(|made| made.uid);
                let uids: Vec<u128> = uids.chain(listed).collect();
                self.groups.ending.extend(uids);
                self.send_command(node, group, false);
            }
            (_, None) => self.send_command(node, group, true),
            (_, Some(_)) => {
                for node in 0..self.plan.nodes {
                    if !self.nodes[node].paused {
                        self.append(node, group);
                    }
                }
            }
        }
        Ok(())
    }

    fn send_command(&mut self, asked: usize, group: GroupId, create: bool) {
        // Sends the command to every node instead of following redirects to the leader.
        let nodes = self.plan.nodes;
        for node in (0..nodes).map(|at| (asked + at) % nodes) {
            if self.nodes[node].paused {
                continue;
            }
            let results = Arc::clone(&self.groups.results);
            let reply = Box::new(move |outcome| {
                results.lock().expect("no holder panics").push((group, create, outcome));
            });
            let shard = self.nodes[node].moves.directory_shard(group);
            let create = create.then_some(self.plan.phase_2);
            self.with_shard(node, shard, |sim: &mut SimShard| sim.change_groups(group, create, TIMEOUT_NS, reply));
        }
    }

    fn append(&mut self, node: usize, group: GroupId) {
        let shard = self.shard_of(node, group);
        let Some(uid) = self.shard(node, group).and_then(|sim| sim.uid(group)) else { return };
        self.groups.payloads += 1;
        let (payload, late) = (self.groups.payloads, self.groups.dropped.contains(&uid));
        let appended = Arc::clone(&self.groups.appended);
        let reply = move |outcome| {
            appended.lock().expect("no holder panics").push((uid, late, payload, outcome));
        };
        let entries = Entries::one(&payload.to_le_bytes()).expect("it fits");
        self.with_shard(node, shard, |sim| sim.propose(group, entries, None, None, reply));
    }

    /// Checks the outcomes of admin commands and appends received so far.
    fn take_group_outcomes(&mut self) -> Result<(), String> {
        let appended = std::mem::take(&mut *self.groups.appended.lock().expect("no holder panics"));
        for (uid, late, payload, outcome) in appended {
            match outcome {
                Ok(_) if late => return Err(format!("{payload} is committed in group {uid:032x}, which was dropped")),
                Ok(committed) => {
                    self.mark("entry in a made group");
                    let before = self.groups.committed.insert((uid, committed.first_index), payload);
                    if let Some(before) = before.filter(|before| *before != payload) {
                        return Err(format!(
                            "{before} and {payload} are both committed at index {} of group {uid:032x}",
                            committed.first_index
                        ));
                    }
                }
                Err(ProposeError::Rejected(Rejection::GroupDropped)) => self.mark("entry refused by a dropped group"),
                Err(_) => {}
            }
        }
        let results = std::mem::take(&mut *self.groups.results.lock().expect("no holder panics"));
        for (group, create, outcome) in results {
            match (create, outcome) {
                (true, Ok(made)) => {
                    self.mark("group made");
                    if made.group != group || !self.groups.made.insert(made.uid) {
                        return Err(format!("group {group} was made twice under one uid: {made:?}"));
                    }
                }
                (false, Ok(made)) => {
                    self.mark("group dropped");
                    self.groups.dropped.insert(made.uid);
                }
                (_, Err(GroupError::Unknown)) => self.mark("order for a group unknown"),
                (_, Err(GroupError::Ending)) => self.mark("group ends slowly"),
                (_, Err(_)) => {}
            }
        }
        Ok(())
    }

    /// Checks after a restart that the node still has every group it has voted in, unless a drop was requested.
    pub(super) fn check_dynamic_groups(&mut self, node: usize, shard: usize, sim: &SimShard) -> Result<(), String> {
        let here: BTreeSet<u128> = sim.made_groups().iter().map(|made| made.uid).collect();
        let (shards, config) = (self.shards_of(node) as u64, &self.nodes[node].config);
        for (uid, name) in &self.uids {
            let directory = directory_uid(config, directory_of(config, *uid));
            let is_made = *name >= NAMES && *name % shards == shard as u64 && *uid != directory;
            // A migrated replica outlives the WAL of its catalog.
            let may_be_unlisted = self.lost.log && !self.is_on(node, *uid, shard);
            let lost = is_made && !may_be_unlisted && !here.contains(uid) && !self.groups.ending.contains(uid);
            if lost && self.observer.has_voted(node, *name) {
                return Err(format!("node {} has voted in group {uid:032x}, and has forgotten it", node + 1));
            }
        }
        Ok(())
    }

    /// Compares the recovered state of dynamic groups and catalogs with their durable votes.
    pub(super) fn dynamic_groups_restarted(&mut self, node: usize, shard: usize, sim: &SimShard) -> Result<(), String> {
        let moves = &self.nodes[node].moves;
        // After a migration, a group and its catalog may be on different shards.
        let listed = sim.made_groups().into_iter().map(|made| made.group);
        let here = listed.filter(|group| moves.shard(*group) == shard);
        let directories = (shard as u64..self.plan.shards as u64).step_by(self.shards_of(node)).map(catalog_group);
        let groups: Vec<GroupId> = here.chain(moves.guests(shard)).chain(directories).collect();
        for group in groups {
            let (Some(uid), Some(held)) = (sim.uid(group), sim.held(group)) else {
                return Err(format!("node {}: group {group} is listed and not there", node + 1));
            };
            let name = self.name_of(uid);
            self.observer.restarted(node, name, held.promised, held.chosen, &held.values)?;
        }
        Ok(())
    }

    /// Runs until all nodes have the same dynamic groups with the same logs, and no dropped group.
    pub(super) fn settle_groups(&mut self, end_ns: u64) -> Result<(), String> {
        while self.plan.groups_ns > 0
            && let Err(why) = self.groups_agree()
        {
            if self.now_ns > end_ns {
                return Err(why);
            }
            self.run_for(200 * MS)?;
        }
        self.take_group_outcomes()
    }

    fn groups_agree(&self) -> Result<(), String> {
        for shard in 0..self.plan.shards {
            let (nodes, directory) = (0..self.plan.nodes, catalog_group(shard as u64));
            let sims: Option<Vec<&SimShard>> = nodes.map(|node| self.shard(node, directory)).collect();
            let Some(sims) = sims else { return Err("a node does not run".into()) };
            let mut lists: Vec<_> = sims.iter().map(|sim| sim.made_groups()).collect();
            lists.iter_mut().for_each(|list| list.retain(|made| made.group as usize % self.plan.shards == shard));
            if lists.iter().any(|list| *list != lists[0] || list.iter().any(|made| made.ending)) {
                let ending = lists.iter().flatten().find(|made| made.ending).map(|made| made.group);
                let states = ending.map_or_else(String::new, |group| self.describe(group));
                return Err(format!(
                    "the nodes do not agree which groups of shard {shard} there are: {lists:?} {states}"
                ));
            }
            if let Some(made) = lists[0].iter().find(|made| self.groups.dropped.contains(&made.uid)) {
                return Err(format!("{made:?} was dropped, and is there"));
            }
            for group in lists[0].iter().map(|made| made.group).chain([directory]) {
                let nodes = 0..self.plan.nodes;
                let hosts: Vec<&SimShard> = nodes.filter_map(|node| self.shard(node, group)).collect();
                let infos: Vec<_> = hosts.iter().filter_map(|sim| sim.info(group)).collect();
                let same = infos.iter().all(|info| {
                    (info.applied_slot, info.chain, info.next_index)
                        == (infos[0].applied_slot, infos[0].chain, infos[0].next_index)
                        && info.votes
                });
                let Some(uid) = hosts[0].uid(group) else { return Err(format!("group {group} is on no shard")) };
                let committed = self.groups.committed.range((uid, 0)..=(uid, u64::MAX)).next_back();
                let whole = committed.is_none_or(|((_, index), _)| *index < infos[0].next_index);
                if infos.len() < sims.len() || !same || !whole {
                    return Err(format!("the replicas of group {group} of shard {shard} do not converge: {infos:?}"));
                }
            }
        }
        Ok(())
    }
}

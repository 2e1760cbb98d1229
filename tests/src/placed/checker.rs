//! The invariants of replica moves. Checked against the nodes' state and responses, never against the catalog.

use std::collections::{BTreeMap, BTreeSet};

use synod::propose::Outcome;
use synod::{Consistency, GroupId, NodeId, ReadError, ReadPoint};

use crate::shards::{MS, Node, Shards, Told, answer};
use crate::sim::machine::{Delivered, Delivery, hash_after};

/// A replica that was seen with a vote.
struct Voter {
    at: usize,
    log: u128,
    stay: u64,
    /// Its node has deleted it.
    gone: bool,
}

/// Everything observed about one group.
#[derive(Default)]
struct History {
    voters: BTreeMap<u128, Voter>,
    configurations: BTreeMap<u64, Vec<(NodeId, u128)>>,
    chains: BTreeMap<u64, u32>,
    /// The hash of each entry that was acknowledged or applied, by index.
    entries: BTreeMap<u64, u64>,
    acknowledged: u64,
}

impl History {
    fn record_entry(&mut self, group: GroupId, index: u64, hash: u64) {
        assert_eq!(*self.entries.entry(index).or_insert(hash), hash, "group {group} has two entries at index {index}");
    }
}

#[derive(Default)]
pub(super) struct Checker {
    pub(super) delivered: Delivered,
    /// The groups whose drop was requested.
    pub(super) dropped: BTreeSet<GroupId>,
    /// The groups that may lose their voters without a final configuration.
    pub(super) abandoned: BTreeSet<GroupId>,
    pub(super) committed: u64,
    pub(super) deleted: u64,
    groups: BTreeMap<GroupId, History>,
    proposed: u64,
    proposals: Vec<(GroupId, u64, Told<Outcome>)>,
    /// Each with the last index that was acknowledged before it.
    reads: Vec<(GroupId, u64, Told<ReadAnswer>)>,
}

type ReadAnswer = Result<ReadPoint, ReadError>;

impl Checker {
    pub(super) fn watch(&mut self, group: GroupId) {
        self.groups.entry(group).or_default();
    }

    pub(super) fn acknowledged(&self, group: GroupId) -> u64 {
        self.groups[&group].acknowledged
    }

    /// Proposes a unique entry, and starts a linearizable read.
    pub(super) fn ask(&mut self, shards: &mut Shards, (at, group): (usize, GroupId), bytes: usize) {
        self.proposed += 1;
        let mut entry = self.proposed.to_le_bytes().to_vec();
        entry.resize(bytes.max(8), 7);
        self.proposals.push((group, hash_after(0, 0, &entry), shards.submit(group, at, &entry)));
        let (told, tell) = answer();
        shards.shard(at).read_index(group, Consistency::Linearizable, 1000 * MS, tell);
        self.reads.push((group, self.acknowledged(group), told));
    }

    /// Lets a node's voters continue in its new WALs. The next look finds the one that holds each.
    pub(super) fn on_resharded(&mut self, node: NodeId, shards: &Shards) {
        let first = shards.nodes.iter().position(|shard| shard.config.node == node).expect("the node exists");
        for voter in self.groups.values_mut().flat_map(|history| history.voters.values_mut()) {
            if shards.nodes[voter.at].config.node == node {
                voter.at = first;
                voter.log = shards.nodes[first].replica;
            }
        }
    }

    pub(super) fn look(&mut self, shards: &Shards) {
        self.take_answers();
        for (&group, history) in &mut self.groups {
            for (at, node) in shards.nodes.iter().enumerate() {
                let Some(shard) = &node.shard else { continue };
                let held = shard.voters(group);
                for voter in
                    history.voters.values_mut().filter(|of| (of.at, of.log, of.gone) == (at, node.replica, false))
                {
                    let siblings =
                        || shards.nodes.iter().enumerate().filter(|(_, of)| of.config.node == node.config.node);
                    let incarnation = |of: &Node| Some(of.shard.as_ref()?.voters(group)?.1);
                    match siblings().find(|(_, of)| incarnation(of) == Some(voter.stay)) {
                        Some((at, host)) => (voter.at, voter.log) = (at, host.replica),
                        // A migrating replica may be in a message between two shards.
                        None => voter.gone = siblings().all(|(_, of)| of.inbox.is_empty()),
                    }
                    self.deleted += u64::from(voter.gone);
                }
                let (Some((voters, stay)), Some(info)) = (held, shard.info(group)) else { continue };
                let chain = *history.chains.entry(info.applied_slot).or_insert(info.chain);
                assert_eq!(chain, info.chain, "group {group} has two histories up to slot {}", info.applied_slot);
                // Until one of its records is durable, a power cut may take a new replica away.
                if info.votes && shard.has_durable_record(group) && !self.dropped.contains(&group) {
                    let (_, replica) = voters.iter().find(|(of, _)| *of == node.config.node).expect("it votes");
                    let voter =
                        history.voters.entry(*replica).or_insert(Voter { at, log: node.replica, stay, gone: false });
                    assert!(
                        !voter.gone,
                        "node {} votes in group {group} as a replica that it has deleted",
                        node.config.node
                    );
                    assert_eq!(
                        shards.nodes[voter.at].replica, voter.log,
                        "a replica of group {group} outlives its WAL"
                    );
                }
                if info.configuration > 0 || !voters.is_empty() {
                    let known = history.configurations.entry(info.configuration).or_insert_with(|| voters.clone());
                    assert_eq!(*known, voters, "group {group} has two configurations of one version");
                }
            }
            for (node, replica) in history.configurations.values().next_back().into_iter().flatten() {
                let is_gone = history.voters.get(replica).is_some_and(|of| of.gone);
                let is_gone = is_gone && !self.abandoned.contains(&group);
                assert!(!is_gone, "node {node} has deleted a replica that votes in group {group}");
            }
        }
    }

    fn take_answers(&mut self) {
        for given in self.delivered.lock().unwrap().drain(..) {
            if let Delivery::Entry(group, index, entry) = given {
                self.groups.entry(group).or_default().record_entry(group, index, hash_after(0, 0, &entry));
            }
        }
        self.proposals.retain(|(group, hash, told)| {
            let outcome = *told.lock().unwrap();
            if let Some(Ok(committed)) = outcome {
                let history = self.groups.entry(*group).or_default();
                history.record_entry(*group, committed.first_index, *hash);
                history.acknowledged = history.acknowledged.max(committed.first_index);
                self.committed += 1;
            }
            outcome.is_none()
        });
        self.reads.retain(|(group, least, told)| {
            let answer = told.lock().unwrap().take();
            if let Some(Ok(point)) = &answer {
                assert!(point.index >= *least, "a read of group {group} ends at {}, before {least}", point.index);
            }
            answer.is_none()
        });
    }
}

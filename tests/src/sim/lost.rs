//! Storage faults: WALs that are wiped, corrupted or rolled back, and the new replicas that replace them.
//!
//! The fault budget keeps these faults survivable. A node may lose a WAL only while all other nodes have intact WALs
//! and vote in all groups, and each group has chosen a value since its last membership change. A loss that the
//! superblock does not show needs a peer that remembers later votes. Without such a peer, the fault is skipped or
//! the WAL is deleted, as an informed operator would do. With one, the node restarts once all peers are reachable, and
//! faults pause for a while.

use synod::GroupId;
use synod::simulation::{SimFiles, SimPlace};
use synod_core::ReplicaId;
use synod_wal::recover::RecoverError;
use synod_wal::{Expect, PAGE_BYTES, recover, salvage};

use super::plan::{MS, around};
use super::world::{Event, World};
use crate::disk::{Dice, SECTOR_BYTES, SimDisk};

/// The chunk size of a checkpoint transfer. Small, so that a checkpoint of a few kilobytes takes several messages.
const PULL_BYTES: u32 = 700;
/// The fault-free time in which peers can detect a rollback. A restarted shard waits one second before it votes.
const CALM_NS: u64 = 3000 * MS;
/// The deadline for detecting a rollback.
const NOTICED_NS: u64 = 2500 * MS;

/// The fault that was injected into a WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Corruption {
    /// Corrupt: recovery must reject the WAL, or restore all its votes.
    Damaged,
    /// Rolled back: the WAL ends with this frame, although later frames were durable.
    EndsAt(u64),
}

/// The simulator's knowledge of one shard's WAL.
#[derive(Clone, Default)]
pub(super) struct LogState {
    pub(super) corruption: Option<Corruption>,
    /// The WAL votes, but has damaged records that must be repaired.
    pub(super) is_rotten: bool,
    /// The newest segment in which a summary has rotted while the node ran.
    pub(super) rotten_summary_in: Option<u64>,
    /// The deadline for detecting the rollback, once a process has started with this WAL.
    notice_by_ns: Option<u64>,
    /// The shard does not know the groups' initial members.
    knows_no_founders: bool,
    /// A crash image from an earlier time, to roll back to.
    earlier: Option<SimDisk>,
}

impl LogState {
    /// The state of a WAL that resharding has made of these sound ones.
    pub(super) fn copied_from(logs: &[Self]) -> Self {
        Self { knows_no_founders: logs.iter().any(|log| log.knows_no_founders), ..Self::default() }
    }
}

/// The kinds of data lost so far. After trimming, a checkpoint may be the only other copy of a WAL's data. So a run
/// loses either WALs or checkpoints, and gives up no node after losing a checkpoint.
#[derive(Default)]
pub(super) struct Lost {
    pub(super) checkpoint: bool,
    pub(super) log: bool,
}

impl World {
    /// Whether fault injection is paused.
    pub(super) fn is_calm(&self) -> bool {
        self.now_ns < self.calm_until_ns
    }

    /// A shard's start parameters.
    pub(super) fn place(&self, node: usize, shard: usize, seed: u64) -> SimPlace {
        let founders = |shard: usize| {
            let founders = self.nodes.iter().enumerate();
            (shard, founders.map(|(at, state)| (at as u64 + 1, state.founders[shard])).collect())
        };
        let state = &self.nodes[node];
        SimPlace {
            shard,
            replica: state.replicas[shard],
            founders: (0..self.plan.shards)
                .filter(|of| !state.logs[*of % state.logs.len()].knows_no_founders)
                .map(founders)
                .collect(),
            moves: state.moves.clone(),
            segment_bytes: self.plan.segment_bytes,
            tight_memory: self.plan.entry_bytes_max > 1000,
            part_bytes: self.plan.part_bytes,
            seed,
            pull_bytes: PULL_BYTES,
        }
    }

    pub(super) fn expect(&self, node: usize, shard: usize) -> Expect {
        let incarnation = self.nodes[node].replicas[shard];
        Expect::new(shard as u32, incarnation, self.plan.segment_bytes).with(self.nodes[node].disks[shard].extent())
    }

    // ---- injection ----

    /// Whether the fault budget allows this node to lose a WAL now.
    pub(super) fn may_lose(&mut self, node: usize) -> bool {
        if !self.rotten_nodes().is_empty() {
            return false;
        }
        let groups = self.live_groups();
        let others = || (0..self.plan.nodes).filter(move |other| *other != node);
        let sound = |at: &usize| self.nodes[*at].logs.iter().all(|log| log.corruption.is_none());
        let group_survives = |group: GroupId| others().all(|other| self.observer.vote(other, group) == (true, true));
        self.nodes[node].process.is_some()
            && (self.members.is_quiet() || self.survives_two_losses())
            && !self.lost.checkpoint
            // A new replica needs the log or a checkpoint to rebuild its state machine.
            && !self.machines_need_votes()
            && (0..self.plan.nodes).all(|at| sound(&at))
            && groups.into_iter().all(group_survives)
    }

    /// How many nodes lack a vote in some group. Counts all nodes if a checkpoint was lost, a WAL awaits repair
    /// or a membership change is undecided.
    pub(super) fn without_votes(&mut self) -> usize {
        let (groups, observer) = (self.live_groups(), &self.observer);
        let votes = |node: usize| groups.iter().map(move |group| observer.vote(node, *group));
        if self.lost.checkpoint
            || self.nodes.iter().flat_map(|node| &node.logs).any(|log| log.is_rotten)
            || !self.members.is_quiet()
            || (0..self.plan.nodes).any(|node| votes(node).any(|(_, works)| !works))
        {
            return self.plan.nodes;
        }
        (0..self.plan.nodes).filter(|node| votes(*node).any(|(votes, _)| !votes)).count()
    }

    /// Wipes all of a node's WALs, and in half of the cases its state machines.
    pub(super) fn wipe(&mut self, node: usize) {
        if !self.may_lose(node) {
            return;
        }
        self.lost.log = true;
        self.mark("node wiped");
        self.crash(node, true);
        let (machines, founders) = (self.dice.below(2) == 0, self.dice.below(2) == 0);
        for shard in 0..self.shards_of(node) {
            self.renew(node, shard);
            self.nodes[node].logs[shard].knows_no_founders = founders;
        }
        if machines {
            (1..=self.plan.groups).for_each(|group| self.observer.machine_lost(node, group));
        }
        self.start_later(node);
    }

    /// Corrupts a record in a node's WAL or, for even seeds, a checkpoint.
    pub(super) fn rot(&mut self, node: usize) {
        if self.plan.seed.is_multiple_of(2) {
            self.rot_checkpoint();
            return;
        }
        if !self.may_lose(node) {
            return;
        }
        self.lost.log = true;
        if self.dice.below(2) == 0 {
            return self.rot_everywhere();
        }
        let power = self.dice.below(2) == 0;
        self.crash(node, power);
        self.start_later(node);
        let shard = self.dice.below(self.shards_of(node));
        let mut rotten = self.nodes[node].disks[shard].clone();
        let mut records = Vec::new();
        let seen = recover(&mut rotten, self.expect(node, shard), &mut |place, sequence, _, _| {
            records.push((place, sequence));
        });
        records.retain(|(_, sequence)| *sequence <= self.nodes[node].acknowledged[shard]);
        if seen.is_err() || records.is_empty() {
            return;
        }
        // Half of the time near the tail, where corruption looks like a torn frame.
        let from = if self.dice.below(2) == 0 { records.len().saturating_sub(4) } else { 0 };
        let (place, _) = records[from + self.dice.below(records.len() - from)];
        match self.dice.below(4) {
            3 => {
                let page = place.offset / PAGE_BYTES as u64 * PAGE_BYTES as u64;
                rotten.fail_reads(place.generation, page, PAGE_BYTES as u64, u32::MAX);
                self.mark("sector unreadable");
            }
            0 => rotten.zero_sector(place.generation, place.offset / SECTOR_BYTES as u64),
            1 => rotten.stale_sector(place.generation, place.offset / SECTOR_BYTES as u64),
            _ => {
                let bit = place.offset * 8 + self.dice.below(place.bytes as usize * 8) as u64;
                rotten.flip_bit(place.generation, bit);
            }
        }
        self.corrupt(node, shard, rotten);
    }

    /// The only node whose checkpoints are corrupted.
    fn rotting_node(&self) -> usize {
        (self.plan.seed / 2) as usize % self.plan.nodes
    }

    /// Corrupts a few bytes of a checkpoint.
    fn rot_checkpoint(&mut self) {
        let node = self.rotting_node();
        let shard = self.dice.below(self.shards_of(node));
        let mut dice = Dice::new(self.dice.roll());
        if !self.lost.log && self.nodes[node].files[shard].rot(&mut dice) {
            self.mark("checkpoint rotten");
            self.lost.checkpoint = true;
            if self.dice.below(4) > 0 {
                // The restart makes the node read the checkpoint.
                self.crash_for_a_while(node, false);
            }
        }
    }

    /// Saves a crash image of a WAL, and schedules a rollback to that image.
    pub(super) fn remember_log(&mut self, node: usize) {
        let shard = self.dice.below(self.shards_of(node));
        let mut copy = self.nodes[node].disks[shard].clone();
        copy.crash(&mut false);
        self.nodes[node].logs[shard].earlier = Some(copy);
        let after = around(&mut self.dice, self.plan.rollback_ns / 4);
        self.after(after, Event::RollBack { node, shard });
    }

    /// Rolls a WAL back to the saved image, fully or in part, as if the disk had acknowledged later syncs without
    /// persisting them.
    pub(super) fn roll_back(&mut self, node: usize, shard: usize) {
        if !self.faults_on || self.is_calm() || !self.may_lose(node) {
            return;
        }
        let Some(earlier) = self.nodes[node].logs.get_mut(shard).and_then(|log| log.earlier.take()) else { return };
        self.lost.log = true;
        self.crash(node, true);
        self.start_later(node);
        let mut dice = Dice::new(self.dice.roll());
        if dice.below(2) == 0 {
            return self.corrupt(node, shard, earlier);
        }
        self.mark("syncs ignored");
        let mut in_part = self.nodes[node].disks[shard].clone();
        in_part.lose_ignored_syncs(&earlier, &mut dice);
        self.corrupt(node, shard, in_part);
    }

    pub(super) fn start_later(&mut self, node: usize) {
        let down = around(&mut self.dice, self.plan.down_ns);
        self.after(down, Event::Start { node });
    }

    /// Installs a corrupted WAL on a node, unless the corruption would be undetectable.
    pub(super) fn corrupt(&mut self, node: usize, shard: usize, mut disk: SimDisk) {
        let expect = self.expect(node, shard).with(disk.extent());
        let corruption = match recover(&mut disk.clone(), expect, &mut |_, _, _, _| ()) {
            Ok(found) if self.nodes[node].acknowledged[shard] < found.next_sequence => None,
            Ok(found) => Some(Corruption::EndsAt(found.next_sequence - 1)),
            Err(RecoverError::Damaged { .. }) if !self.keeps_vote(node, shard, disk.clone()) => {
                Some(Corruption::Damaged)
            }
            Err(RecoverError::Damaged { .. }) => {
                let found = salvage(&mut disk.clone(), expect, &mut |_| ()).ok();
                let end =
                    found.map(|found| found.durable_through).filter(|end| *end < self.nodes[node].acknowledged[shard]);
                Some(end.map_or(Corruption::Damaged, Corruption::EndsAt))
            }
            // The node must report this error itself.
            Err(_) => None,
        };
        match corruption {
            Some(Corruption::EndsAt(end)) if !self.is_known(node, shard, end) => {
                return self.mark("nobody knows better");
            }
            Some(Corruption::EndsAt(_)) => self.mark("log ends too early"),
            Some(_) => self.mark("log damaged"),
            None => self.mark("log unharmed"),
        }
        disk.limit_bytes(u64::MAX);
        self.nodes[node].disks[shard] = disk;
        self.nodes[node].logs[shard].corruption = corruption;
    }

    /// Whether a running peer remembers votes that depend on more than a log's first `end` frames.
    fn is_known(&self, node: usize, shard: usize, end: u64) -> bool {
        let replica = self.nodes[node].replicas[shard];
        let processes = self.nodes.iter().filter_map(|other| other.process.as_ref());
        processes.flat_map(|process| &process.shards).any(|sim| sim.seen_of(self.peer(node, shard), replica) > end)
    }

    // ---- recovery ----

    /// Gives a shard an empty WAL and a new replica id.
    pub(super) fn renew(&mut self, node: usize, shard: usize) {
        let replica = ReplicaId(u128::from(self.dice.roll()) << 64 | u128::from(self.dice.roll()));
        let replica = replica.of_kind(self.plan.is_witness(node)).0;
        let segment_bytes = self.plan.segment_bytes;
        let groups: Vec<_> = self.uids.iter().map(|(uid, name)| (*name, self.is_on(node, *uid, shard))).collect();
        let state = &mut self.nodes[node];
        let shards = state.config.shards;
        state.moves.renew((shard, shards), replica);
        state.replicas[shard] = replica;
        state.disks[shard] = SimDisk::new(segment_bytes);
        // Checkpoints are stored beside the WAL and are lost with it.
        state.files[shard] = SimFiles::default();
        state.acknowledged[shard] = 0;
        let log = &mut state.logs[shard];
        *log = LogState { knows_no_founders: log.knows_no_founders, ..LogState::default() };
        self.observer.replaced(node, (shard, shards), replica, &groups);
    }

    /// Whether a node may start. A node with a rolled-back WAL waits until all peers are there to detect the rollback.
    pub(super) fn may_start(&mut self, node: usize) -> bool {
        let mut waits = false;
        for shard in 0..self.shards_of(node) {
            let log = &self.nodes[node].logs[shard];
            let Some(Corruption::EndsAt(end)) = log.corruption else { continue };
            if log.notice_by_ns.is_some() || !self.is_known(node, shard, end) {
                // No peer can detect the rollback any more.
                self.mark("older log taken away");
                self.renew(node, shard);
            } else {
                waits = true;
            }
        }
        if !waits {
            return true;
        }
        if !self.all_can_reach(node) {
            return false;
        }
        self.calm_until_ns = self.now_ns + CALM_NS;
        for state in &mut self.nodes {
            state.fail_next = false;
            state.crash_again = 0;
        }
        true
    }

    /// Whether all other nodes are healthy and can connect to this node immediately.
    fn all_can_reach(&self, node: usize) -> bool {
        let is_well = |other: usize| {
            let state = &self.nodes[other];
            let (network, there_and_back) = (&self.network, [(node, other), (other, node)]);
            let passes = |(from, to)| network.passes(from, to) && network.lag_ns(from, to) == 0;
            let stays = state.process.as_ref().is_some_and(|process| process.stop.is_none());
            let is_up = stays && !state.paused && !state.hung && !state.full && state.slow_ns == 0;
            is_up && there_and_back.into_iter().all(passes)
        };
        let is_unheld = |link: &super::network::Link| {
            let end = link.nodes.iter().position(|at| *at == node);
            end.is_none_or(|end| link.believes[1 - end].is_none())
        };
        (0..self.plan.nodes).all(|other| other == node || is_well(other)) && self.network.links.iter().all(is_unheld)
    }

    /// Whether a shard is starting with a wiped or rolled-back WAL, whose last frame is `last`.
    pub(super) fn starts_corrupted(&mut self, node: usize, shard: usize, last: u64) -> bool {
        let by_ns = self.now_ns + NOTICED_NS;
        let log = &mut self.nodes[node].logs[shard];
        match log.corruption {
            Some(Corruption::Damaged) => {
                (log.corruption, log.is_rotten) = (None, true);
                return false;
            }
            Some(corruption) => {
                assert_eq!(corruption, Corruption::EndsAt(last), "node {} starts with a damaged log", node + 1);
                log.notice_by_ns = Some(by_ns);
            }
            None => return false,
        }
        true
    }

    /// Checks that a rolled-back WAL is detected by its deadline.
    pub(super) fn check_noticed(&self, node: usize, shard: usize) -> Result<(), String> {
        match self.nodes[node].logs[shard].notice_by_ns {
            Some(by_ns) if by_ns < self.now_ns => {
                Err(format!("node {} votes with a log that has lost votes, and peers know it", node + 1))
            }
            _ => Ok(()),
        }
    }

    /// Replaces all corrupted WALs that have not been detected yet, and restarts the nodes with rot: only a start finds
    /// damage in records that nothing reads any more.
    pub(super) fn replace_corrupted_logs(&mut self) {
        self.rotten_nodes().into_iter().for_each(|node| self.crash(node, false));
        for node in 0..self.plan.nodes {
            for shard in 0..self.shards_of(node) {
                if self.nodes[node].logs[shard].corruption.is_some() {
                    self.crash(node, true);
                    self.renew(node, shard);
                }
            }
        }
    }
}

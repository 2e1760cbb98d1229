//! The phases of a run:
//!
//! 1. Load and admin commands, under any faults.
//! 2. One fault stays, and the healthy quorum must commit in every group. Any other node serves, or is not ready.
//! 3. Without faults, every node must serve every group, and all replicas must have all rows.
//! 4. All dynamic groups are dropped, and nothing of them may be left.

use std::fmt::Write;
use std::ops::RangeInclusive;

use synod::GroupId;
use synod::admin::DynamicGroup;
use synod::placement::{GroupLayout, PlacementCommand, Replicas};
use synod::simulation::DIRECTORIES;

use super::archivers::Archivers;
use super::bare_log::BareLog;
use super::calls::Calls;
use super::cluster::{At, Cluster, DiskFault, PART_BYTES};
use super::features::Feature;
use super::restores::Restores;
use super::writers::{Goal, Writers};

pub(super) const STATIC: GroupId = 1;
const DYNAMIC: RangeInclusive<GroupId> = 2..=3;
const GROUPS: RangeInclusive<GroupId> = STATIC..=*DYNAMIC.end();
/// Only this group is fenced and sealed, so that the others still take submissions.
pub(super) const FENCED: GroupId = 2;
/// A step lasts this fraction of the failover time.
const STEPS_PER_FAILOVER: u64 = 30;
const FAULTY_STEPS: u64 = 15 * STEPS_PER_FAILOVER;
/// The limit of every wait.
const WAIT_STEPS: u64 = 150 * STEPS_PER_FAILOVER;

/// A run that has passed.
#[derive(PartialEq, Eq, Debug)]
pub struct Report {
    /// The features that have occurred.
    pub features: Vec<Feature>,
    /// The number of events.
    pub events: u64,
    /// The number of entries that have taken effect.
    pub rows: u64,
    /// The simulated time.
    pub simulated_ns: u64,
}

/// Runs a seed.
///
/// # Panics
/// If a promise is broken.
pub fn run(seed: u64) -> Report {
    let mut cluster = Cluster::new(seed);
    let mut run = Run {
        victim: cluster.any_node(),
        cluster,
        calls: Calls::new(),
        writers: Writers::default(),
        bare_log: BareLog::default(),
        restores: Restores::default(),
        archivers: Archivers::default(),
    };
    run.under_faults();
    run.with_a_healthy_quorum();
    run.without_faults();
    run.drop_everything();
    run.calls.check_histories(&run.cluster);
    run.writers.check_histories(&run.cluster);
    let database = run.cluster.shared.lock();
    Report {
        features: database.features.occurred(),
        events: run.cluster.events(),
        rows: database.rows(),
        simulated_ns: run.cluster.now_ns,
    }
}

struct Run {
    cluster: Cluster,
    calls: Calls,
    writers: Writers,
    bare_log: BareLog,
    restores: Restores,
    archivers: Archivers,
    /// The only node that loses data, and the one that stays faulty in the second phase.
    victim: usize,
}

impl Run {
    fn step(&mut self) {
        self.cluster.run_for(self.cluster.failover_ns() / STEPS_PER_FAILOVER);
        self.calls.check(&mut self.cluster);
        self.bare_log.read(&mut self.cluster);
        self.writers.step(&mut self.cluster);
        self.restores.step(&mut self.cluster);
        self.archivers.step(&mut self.cluster);
        for id in GROUPS.filter(|id| *id != STATIC) {
            if let Some(at) = self.catalog_leader(id) {
                let uid = self.listed(at, id).map(|group| group.uid);
                self.archivers.follow_catalog(&mut self.cluster, at, id, uid);
            }
        }
    }

    /// True once in `times`, if the run has the feature.
    fn draws(&mut self, feature: Feature, times: u64) -> bool {
        self.cluster.below(times) == 0 && self.cluster.uses(feature)
    }

    fn any_group(&mut self) -> GroupId {
        [STATIC, 2, 2, 2, 3][self.cluster.below(5) as usize]
    }

    /// The shard with the highest epoch, among those that `shard_at` names for the nodes.
    fn leader(&self, id: GroupId, shard_at: impl Fn(usize) -> At) -> Option<At> {
        let epoch = |at| Some((self.cluster.shard(at)?.info(id)?.epoch, at));
        (0..self.cluster.nodes())
            .map(shard_at)
            .filter_map(epoch)
            .max()
            .filter(|(epoch, _)| *epoch > 0)
            .map(|(_, at)| at)
    }

    fn group_leader(&self, id: GroupId) -> Option<At> {
        self.leader(id, |node| self.cluster.host_of(node, id))
    }

    fn catalog_leader(&self, id: GroupId) -> Option<At> {
        self.leader(DIRECTORIES, |node| self.cluster.catalog_of(node, id))
    }

    fn listed(&self, catalog: At, id: GroupId) -> Option<DynamicGroup> {
        self.cluster.shard(catalog)?.made_groups().into_iter().find(|made| made.group == id)
    }

    fn layout(&self, id: GroupId) -> Option<GroupLayout> {
        self.cluster.shard(self.catalog_leader(id)?)?.layout_of(id)
    }

    fn is_dropped(&self, id: GroupId) -> bool {
        id != STATIC && self.catalog_leader(id).is_some_and(|at| self.listed(at, id).is_none())
    }

    fn under_faults(&mut self) {
        self.heal();
        let (fault_steps, admin_steps) = (10 + self.cluster.below(40), 5 + self.cluster.below(25));
        for _ in 0..FAULTY_STEPS {
            self.back_up();
            self.load();
            self.write_logs();
            self.administer(admin_steps);
            if self.cluster.below(fault_steps) == 0 {
                self.inject_fault();
            }
            if self.cluster.below(2 * STEPS_PER_FAILOVER) == 0 {
                self.heal();
            }
            self.step();
        }
        self.cluster.shared.lock().has_faults = false;
        // A state machine's error may be about to stop its node.
        self.step();
        self.calls.check_histories(&self.cluster);
        self.writers.check_histories(&self.cluster);
    }

    fn back_up(&mut self) {
        for id in GROUPS {
            let node = self.cluster.any_node();
            let Some(uid) = self.cluster.shard(self.cluster.host_of(node, id)).and_then(|shard| shard.uid(id)) else {
                continue;
            };
            self.restores.on_group(&mut self.cluster, id, uid);
            if self.draws(Feature::Archives, 60) {
                self.archivers.follow(&mut self.cluster, id, uid);
            }
        }
    }

    fn load(&mut self) {
        let (node, other, id) = (self.cluster.any_node(), self.cluster.any_node(), self.any_group());
        let may_begin =
            self.restores.is_beginning(id) || self.cluster.allows(Feature::Restores) && self.group_leader(id).is_none();
        if may_begin && self.cluster.below(20) > 0 {
            return;
        }
        for _ in 0..self.cluster.below(3) {
            let has_request_id = self.draws(Feature::RequestIds, 2);
            let nodes = 1 + usize::from(has_request_id && self.draws(Feature::Retries, 3));
            self.calls.submit(&mut self.cluster, &[node, other][..nodes], id, has_request_id);
        }
        if let Some(at) = self.group_leader(id)
            && self.draws(Feature::LargeEntries, 20)
        {
            self.calls.execute(&mut self.cluster, at, id, 4 * PART_BYTES);
        }
        if let Some(at) = self.group_leader(id)
            && self.draws(Feature::BulkWrites, 100)
        {
            (0..40).for_each(|_| self.calls.execute(&mut self.cluster, at, id, 2 * PART_BYTES));
        }
        if self.draws(Feature::Reads, 4) {
            self.calls.read(&mut self.cluster, other, id);
        }
        if self.draws(Feature::Subscribers, 10) {
            self.calls.subscribe(&mut self.cluster, other, id);
        }
        if self.cluster.below(4) == 0 {
            self.calls.resume_subscriber(&mut self.cluster);
        }
    }

    fn write_logs(&mut self) {
        let any = self.any_group();
        for (feature, steps, id, goal) in [
            (Feature::Writers, 30, any, Goal::Share),
            (Feature::Fencing, 60, FENCED, Goal::Fence),
            (Feature::Seals, 400, FENCED, Goal::Seal),
            (Feature::Truncation, 30, any, Goal::Truncate),
            (Feature::Reads, 10, any, Goal::Bounds),
        ] {
            if self.draws(feature, steps) {
                // Rivals start at the same time.
                (0..=self.cluster.below(2)).for_each(|_| self.writers.start(&mut self.cluster, id, goal));
            }
        }
        self.writers.append(&mut self.cluster);
    }

    fn any_replicas(&mut self) -> Replicas {
        let copies = if self.draws(Feature::FewReplicas, 3) { 1 + self.cluster.below(2) } else { 3 };
        let mut nodes = Vec::from_iter(1..=self.cluster.nodes() as u64);
        Replicas::Nodes((0..copies).map(|_| nodes.remove(self.cluster.below(nodes.len() as u64) as usize)).collect())
    }

    fn move_replicas(&mut self, at: At, group: GroupId) {
        let order = PlacementCommand::Place { group, replicas: self.any_replicas(), force: self.cluster.below(2) == 0 };
        self.calls.place(&mut self.cluster, at, group, &order);
    }

    /// Creates a missing group, or else sends another admin command once in `steps`.
    fn administer(&mut self, steps: u64) {
        let id = self.any_group();
        let Some(at) = self.catalog_leader(id) else { return };
        if self.is_dropped(id) {
            if self.draws(Feature::Placement, 2) {
                let order = PlacementCommand::Create { group: id, replicas: self.any_replicas(), phase_2: 0 };
                return self.calls.place(&mut self.cluster, at, id, &order);
            }
            return self.calls.create(&mut self.cluster, at, id);
        }
        let (to, leader) = (self.cluster.any_node(), self.group_leader(id));
        match (self.cluster.below(4 * steps), leader) {
            (0, _) if id != STATIC && self.cluster.uses(Feature::Recreation) => {
                self.calls.drop_group(&mut self.cluster, at, id)
            }
            (1, _) if self.cluster.uses(Feature::ReplicaMoves) => self.move_replicas(at, id),
            (2, _) if self.cluster.uses(Feature::Migration) => self.calls.migrate(&mut self.cluster, at, id, to % 2),
            (3, Some(at)) if self.cluster.uses(Feature::Transfers) => {
                self.calls.transfer(&mut self.cluster, at, id, to)
            }
            _ => {}
        }
    }

    fn inject_fault(&mut self) {
        let cluster = &mut self.cluster;
        let (node, nodes) = (cluster.any_node(), cluster.nodes());
        match cluster.below(21) {
            0 if cluster.uses(Feature::Crashes) => {
                (0..nodes).for_each(|node| cluster.crash(node));
                self.heal();
            }
            1..3 if cluster.uses(Feature::Crashes) => {
                cluster.crash(node);
                cluster.start(node);
            }
            3..5 if cluster.uses(Feature::Crashes) => cluster.crash(node),
            5 if cluster.uses(Feature::LostWal) => cluster.lose_wals(self.victim),
            6 if cluster.uses(Feature::Partitions) => {
                (1..nodes).for_each(|next| cluster.cut(node, (node + next) % nodes))
            }
            // The node's writes take effect, but it hears of nothing until the partition heals.
            7..9 if cluster.uses(Feature::Partitions) => {
                (1..nodes).for_each(|next| cluster.cut_one_way((node + next) % nodes, node))
            }
            9..11 if cluster.uses(Feature::MissingLink) => cluster.cut(node, (node + 1) % nodes),
            11 if cluster.uses(Feature::Hangs) => cluster.hanging = Some(node),
            12..14 if cluster.uses(Feature::BitRot) => cluster.rot(self.victim),
            14 if cluster.uses(Feature::FullDisks) => cluster.set_disk_fault(node, Some(DiskFault::Full)),
            15 if cluster.uses(Feature::FullDisks) => {
                (0..nodes).for_each(|node| cluster.set_disk_fault(node, Some(DiskFault::Full)))
            }
            16 if cluster.uses(Feature::SlowDisks) => cluster.set_disk_fault(node, Some(DiskFault::Slow)),
            17 if cluster.uses(Feature::DiskErrors) => cluster.set_disk_fault(node, Some(DiskFault::Failing)),
            18 if cluster.uses(Feature::Pauses) => cluster.pause(node),
            19 if cluster.uses(Feature::ClockJumps) => cluster.jump_clock(node),
            20 if cluster.uses(Feature::BrokenConnections) => cluster.close(cluster.host_of(node, FENCED), |_, _| true),
            _ => {}
        }
    }

    fn heal(&mut self) {
        tracing::info!(ms = self.cluster.now_ms(), "heal");
        self.cluster.repair_links();
        self.cluster.hanging = None;
        self.cluster.shared.lock().without_checkpoints = None;
        for node in 0..self.cluster.nodes() {
            self.cluster.set_disk_fault(node, None);
            self.cluster.start(node);
        }
    }

    fn with_a_healthy_quorum(&mut self) {
        self.heal();
        self.wait(|run, _| (!run.restores.are_done()).then(|| "a restore never ends".into()));
        // Until then the victim may have the only copy of entries that others have trimmed, or the only vote of a group.
        self.converge();
        let (victim, nodes) = (self.victim, self.cluster.nodes());
        let neighbour = (victim + 1) % nodes;
        let mut healthy = Vec::from_iter((0..nodes).filter(|node| *node != victim));
        let has_quorum =
            |id: &GroupId| self.layout(*id).is_some_and(|layout| layout.policy.is_none() || layout.nodes.len() >= 3);
        let groups = Vec::from_iter(GROUPS.filter(has_quorum));
        let kind = self.cluster.below(4);
        tracing::info!(ms = self.cluster.now_ms(), victim = victim + 1, kind, "one fault stays");
        match kind {
            0 if self.cluster.uses(Feature::Hangs) => self.cluster.hanging = Some(victim),
            1 if self.cluster.uses(Feature::MissingLink) => {
                self.cluster.cut(victim, neighbour);
                healthy.retain(|node| *node != neighbour);
            }
            2 if self.cluster.uses(Feature::FailingCheckpoint) => {
                self.cluster.shared.lock().without_checkpoints = Some(victim);
                if let Some(id) = groups.last()
                    && let Some(at) = self.catalog_leader(*id)
                    && self.cluster.uses(Feature::ReplicaMoves)
                {
                    self.move_replicas(at, *id);
                }
                self.commit_at(&healthy, &groups);
                return self.converge();
            }
            3 if self.cluster.uses(Feature::Crashes) => self.cluster.crash(victim),
            _ => return,
        }
        self.commit_at(&healthy, &groups);
        self.commit_at(&healthy, &groups);
        // The other nodes must serve their replicas, or say that they are not ready.
        let is_ready = |run: &Self, node| {
            (0..run.cluster.shards())
                .all(|shard| run.cluster.shard((node, shard)).is_some_and(|shard| shard.metrics().unready().is_empty()))
        };
        let has_replica = |run: &Self, node, id| {
            run.cluster.shard(run.cluster.host_of(node, id)).is_some_and(|shard| shard.uid(id).is_some())
        };
        self.commit_where("a ready node does not serve", |run, node, id| {
            !healthy.contains(&node) && has_replica(run, node, id) && is_ready(run, node)
        });
    }

    fn without_faults(&mut self) {
        self.heal();
        self.commit_at(&Vec::from_iter(0..self.cluster.nodes()), &Vec::from_iter(GROUPS));
        GROUPS.for_each(|id| self.writers.start(&mut self.cluster, id, Goal::Bounds));
        self.wait(|run, _| (!run.writers.are_done()).then(|| "a writer or a log command never ends".into()));
        self.converge();
        self.wait(|run, _| run.archivers.lagging(&run.cluster).map(|id| format!("group {id} cannot be archived")));
    }

    /// Waits until each node has committed a new row in each group that exists.
    fn commit_at(&mut self, nodes: &[usize], groups: &[GroupId]) {
        self.commit_where("no progress", |_, node, id| nodes.contains(&node) && groups.contains(&id));
    }

    fn commit_where(&mut self, failure: &str, is_due: impl Fn(&Self, usize, GroupId) -> bool) {
        let mut open =
            Vec::from_iter((0..self.cluster.nodes()).flat_map(|node| GROUPS.map(move |id| (node, id, Vec::new()))));
        self.wait(|run, retries| {
            open.retain(|(node, id, rows)| {
                is_due(run, *node, *id) && !rows.iter().any(|row| run.calls.is_answered(*row)) && !run.is_dropped(*id)
            });
            for (node, id, rows) in open.iter_mut().filter(|_| retries) {
                rows.push(run.calls.submit(&mut run.cluster, &[*node], *id, false));
            }
            open.first().map(|(node, id, _)| format!("{failure}: group {id} at node {}", node + 1))
        });
    }

    /// Waits until each group is on its nodes, all replicas vote, and all state machines have all rows.
    fn converge(&mut self) {
        self.wait(|run, _| {
            GROUPS
                .clone()
                .find(|id| run.has_converged(*id) != Some(true))
                .map(|id| format!("group {id} does not converge"))
        });
    }

    fn has_converged(&self, id: GroupId) -> Option<bool> {
        let cluster = &self.cluster;
        let catalog = cluster.shard(self.catalog_leader(id)?)?.info(DIRECTORIES)?;
        for node in 0..cluster.nodes() {
            let info = cluster.shard(cluster.catalog_of(node, id))?.info(DIRECTORIES)?;
            (info.votes && info.applied_slot == catalog.applied_slot).then_some(())?;
        }
        if self.is_dropped(id) {
            return Some(true);
        }
        let (layout, at) = (self.layout(id)?, self.group_leader(id)?);
        let (uid, next_index) = (cluster.shard(at)?.uid(id)?, cluster.shard(at)?.info(id)?.next_index);
        let database = cluster.shared.lock();
        let is_complete = |node: usize| {
            let shard = cluster.shard((node, at.1)).filter(|shard| shard.uid(id) == Some(uid));
            match shard.and_then(|shard| shard.info(id)) {
                Some(info) => {
                    info.votes
                        && info.first_index >= self.writers.first_index(uid)
                        && info.next_index == next_index
                        && (database.is_bare(id) || database.hosts[node].rows(id) == database.history(uid))
                }
                None => layout.policy.is_some() && !layout.is_on(node as u64 + 1),
            }
        };
        Some(
            !layout.moving
                && database.history(uid).len() as u64 + 1 == next_index
                && (0..cluster.nodes()).all(is_complete),
        )
    }

    fn drop_everything(&mut self) {
        self.wait(|run, retries| {
            for id in DYNAMIC.filter(|_| retries) {
                if let Some(at) = run.catalog_leader(id).filter(|_| !run.is_dropped(id)) {
                    run.calls.drop_group(&mut run.cluster, at, id);
                }
            }
            let undropped =
                DYNAMIC.clone().find(|id| !run.is_dropped(*id)).map(|id| format!("group {id} is not dropped"));
            undropped.or_else(|| (0..run.cluster.nodes()).find_map(|node| run.leftovers(node)))
        });
        self.wait(|run, _| (!run.calls.are_done()).then(|| "a call never ends".into()));
    }

    /// Describes any data, file or memory that a node still has of dynamic groups.
    fn leftovers(&mut self, node: usize) -> Option<String> {
        let cluster = &mut self.cluster;
        // A node without its WAL cannot know which groups were dropped before its peers trimmed the catalog.
        let tables = cluster.shared.lock().hosts[node]
            .tables()
            .into_iter()
            .filter(|id| *id != STATIC && !cluster.has_lost_wal(node));
        let mut left = Vec::from_iter(tables.map(|id| format!("the table of group {id}")));
        for at in (0..cluster.shards()).map(|shard| (node, shard)) {
            let shard = cluster.shard(at).expect("all nodes are up");
            // A pack is shared, and stays while the static group has a checkpoint in it.
            let is_static = |name: &String| {
                shard.uid(STATIC).is_some_and(|uid| name.ends_with(".pack") || name.contains(&format!("{uid:032x}")))
            };
            left.extend(cluster.checkpoint_files(at).into_iter().filter(|name| !is_static(name)));
            left.extend(cluster.running(at).memory_of_dynamic_groups().into_iter().map(String::from));
        }
        (!left.is_empty()).then(|| format!("leftovers at node {}: {left:?}", node + 1))
    }

    /// Runs until `obstacle` finds none. Its second argument says that it is time to repeat calls.
    fn wait(&mut self, mut obstacle: impl FnMut(&mut Self, bool) -> Option<String>) {
        for step in 0.. {
            let Some(obstacle) = obstacle(self, step % (2 * STEPS_PER_FAILOVER) == 0) else { return };
            assert!(step < WAIT_STEPS, "{obstacle}{}", self.describe());
            self.step();
        }
    }

    fn describe(&self) -> String {
        let mut text = String::new();
        for id in GROUPS.chain([DIRECTORIES]) {
            let _ = write!(text, "\ngroup {id}: {:?}", GROUPS.contains(&id).then(|| self.layout(id)).flatten());
            for at in
                (0..self.cluster.nodes()).flat_map(|node| (0..self.cluster.shards()).map(move |shard| (node, shard)))
            {
                let Some((shard, info)) = self.cluster.shard(at).and_then(|shard| Some((shard, shard.info(id)?)))
                else {
                    continue;
                };
                let _ = write!(
                    text,
                    "\n  node {} shard {}: leader {} slot {} next {} votes {} {:x?} {}",
                    at.0 + 1,
                    at.1,
                    info.leader,
                    info.applied_slot,
                    info.next_index,
                    info.votes,
                    shard.voters(id),
                    shard.machine_state(id).unwrap_or_default(),
                );
            }
        }
        text
    }
}

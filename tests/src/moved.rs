//! Migration between the shards of a node: atomicity across power failures, lease grants, and unequal shard counts.

use synod::admin::{GroupOutcome, HoleState};
use synod::error::ProposeError;
use synod::propose::Outcome;
use synod::simulation::SimShard;
use synod::{Consistency, GroupId};
use synod_wal::Expect;

use crate::disk::Dice;
use crate::disk::harm::{Harm, Stored, records};
use crate::schedules::holes::holes_of;
use crate::schedules::{Schedule, schedules};
use crate::shards::{MS, Setup, Shards, Told, answer};
use crate::sim::machine::{Kind, hash_after};

/// The initial shard count.
const SHARDS: usize = 2;
/// The static group that migrates. Its home is shard 0.
const GROUP: GroupId = 2;
/// A dynamic group. Its catalog is on shard 1.
const DYNAMIC: GroupId = 9;

type Reply = Box<dyn FnOnce(GroupOutcome) + Send>;

/// Nodes with several shards, and the proposals in [`GROUP`]. A `node` is an index from 0.
struct Cluster {
    world: Shards,
    steps: usize,
    entries: u64,
    /// The proposals in order: node, entry number and outcome.
    proposed: Vec<(usize, u64, Told<Outcome>)>,
}

impl Cluster {
    /// Stopped nodes with these shard counts.
    fn new(counts: &[usize]) -> Self {
        Self::with_machines(counts, Kind::InMemory)
    }

    fn with_machines(counts: &[usize], kind: Kind) -> Self {
        let setup = Setup { segment_bytes: 64 << 10, machines: Some(kind), ..Setup::default() };
        let mut world = Shards::sharded(setup, SHARDS, counts).configured(|config| {
            (config.groups, config.preferred_leader) = (4, None);
            (config.checkpoint_entries, config.hold_entries, config.retain_mib) = (5, 3, 0);
        });
        // Writes stay in flight for several steps, so that a power failure can tear them.
        world.nodes.iter_mut().for_each(|node| node.sync_ms = 2);
        Self { world, steps: 0, entries: 0, proposed: Vec::new() }
    }

    fn started(counts: &[usize]) -> Self {
        let mut cluster = Self::new(counts);
        (0..counts.len()).for_each(|node| cluster.start(node));
        cluster
    }

    /// The indexes of a node's shards in `world`.
    fn shards(&self, node: usize) -> Vec<usize> {
        (0..self.world.nodes.len())
            .filter(|at| self.world.nodes[*at].config.node == node as u64 + 1 && self.world.nodes[*at].exists())
            .collect()
    }

    /// Starts a node without running a turn, so that a test sees exactly the recovered state.
    fn start(&mut self, node: usize) {
        for at in self.shards(node) {
            self.world.nodes[at].paused = true;
            self.world.start(at);
            self.world.nodes[at].paused = false;
        }
    }

    /// Cuts the power of the only node, and restarts it.
    fn power_cycle(&mut self, seed: u64) {
        let mut dice = Dice::new(seed);
        (0..SHARDS).for_each(|at| self.world.cut_power(at, &mut dice));
        for (.., told) in &self.proposed {
            told.lock().unwrap().get_or_insert(Err(ProposeError::Unknown));
        }
        self.start(0);
    }

    fn cut_off(&mut self, node: usize) {
        self.shards(node).into_iter().for_each(|at| self.world.cut_off(at));
    }

    /// Runs one turn of the next shard. Each shard gets two turns per millisecond.
    fn step(&mut self) {
        let shards = self.world.nodes.len();
        if self.steps.is_multiple_of(2 * shards) {
            self.world.pass_ms();
            (0..shards).for_each(|at| self.world.tick(at));
        }
        self.world.step(self.steps % shards);
        self.world.deliver();
        self.steps += 1;
    }

    /// Steps until `done`, for at most 20 simulated seconds.
    fn run_until(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..40_000 * self.world.nodes.len() {
            if done(self) {
                return;
            }
            self.step();
        }
        panic!("{what}");
    }

    /// The number of the shard that hosts a group on a node.
    fn shard_of(&self, node: usize, group: GroupId) -> usize {
        self.world.nodes[self.shards(node)[0]].moves.shard(group)
    }

    fn host(&mut self, node: usize, group: GroupId) -> &mut SimShard {
        self.world.shard(self.shards(node)[self.shard_of(node, group)])
    }

    fn leads(&mut self, node: usize, group: GroupId) -> bool {
        self.host(node, group).epoch(group).is_some()
    }

    /// Proposes the next entry at a node, unless that node has one in flight. Forgets rejected proposals.
    fn propose(&mut self, node: usize) {
        self.proposed.retain(|(.., told)| !matches!(*told.lock().unwrap(), Some(Err(ProposeError::Rejected(_)))));
        if !self.proposed.iter().any(|(at, _, told)| *at == node && told.lock().unwrap().is_none()) {
            self.entries += 1;
            let told = self.world.submit(GROUP, self.shards(node)[self.shard_of(node, GROUP)], &entry(self.entries));
            self.proposed.push((node, self.entries, told));
        }
    }

    fn acknowledged(&self, node: usize) -> usize {
        self.proposed.iter().filter(|(at, _, told)| *at == node && is_ok(told)).count()
    }

    /// Commits an entry at the only node.
    fn commit(&mut self) {
        let before = self.acknowledged(0);
        self.run_until("nothing is committed", |cluster| {
            cluster.propose(0);
            cluster.acknowledged(0) > before
        });
    }

    /// Sends an admin command to the shard of a group's catalog.
    fn command(&mut self, node: usize, group: GroupId, send: impl FnOnce(&mut SimShard, Reply)) -> Told<GroupOutcome> {
        let (shards, (told, tell)) = (self.shards(node), answer());
        let at = shards[self.world.nodes[shards[0]].moves.directory_shard(group)];
        send(self.world.shard(at), Box::new(tell));
        told
    }

    /// Retries an admin command for [`DYNAMIC`] at the only node until it succeeds.
    fn execute(&mut self, send: impl Fn(&mut SimShard, Reply)) {
        let mut told = self.command(0, DYNAMIC, &send);
        self.run_until("a command never succeeds", |cluster| {
            if matches!(*told.lock().unwrap(), Some(Err(_))) {
                told = cluster.command(0, DYNAMIC, &send);
            }
            is_ok(&told)
        });
    }

    fn migrate(&mut self, node: usize, to: usize) -> Told<GroupOutcome> {
        self.command(node, GROUP, |sim, reply| sim.place_group(GROUP, to, 1000 * MS, reply))
    }

    /// Whether node 1 or node 2 accepts the command to migrate the group to this shard.
    fn others_migrate(&mut self, to: usize) -> bool {
        let told = [0, 1].map(|node| self.migrate(node, to));
        self.run_until("a command gets no response", |_| told.iter().all(|told| told.lock().unwrap().is_some()));
        told.iter().any(is_ok)
    }

    fn migrate_without_node_1(&mut self) {
        self.run_until("the others do not migrate", |cluster| {
            (1..3).for_each(|node| drop(cluster.migrate(node, 1)));
            (1..3).all(|node| cluster.shard_of(node, GROUP) == 1)
        });
    }

    fn pin_first_entry(&mut self, node: usize) {
        self.host(node, GROUP).pin(GROUP, "reader", Some((1, 3_600_000 * MS))).unwrap();
    }

    /// Flips the same bit on every node, so that two damaged copies cannot be spliced.
    fn kill_and_rot_first_entry(&mut self, node: usize) {
        let (shards, host) = (self.shards(node), self.shard_of(node, GROUP));
        shards.iter().for_each(|at| self.world.kill(*at));
        let shard = &mut self.world.nodes[shards[host]];
        let stored = records(&shard.disk, Expect::new(host as u32, shard.replica, 64 << 10));
        let entries = stored.iter().filter(|of| of.header.body_len as usize > entry(1).len());
        // Compaction may have left several copies of a slot.
        let slot_of = |of: &Stored| of.header.numbers[0];
        let first = entries.clone().map(slot_of).min().expect("an entry's record");
        for copy in entries.filter(|of| slot_of(of) == first) {
            Harm::BodyBit.apply(&mut shard.disk, copy, &mut Dice::new(1));
        }
    }

    fn drop_dynamic(&mut self) -> Told<GroupOutcome> {
        self.command(0, DYNAMIC, |sim, reply| sim.change_groups(DYNAMIC, None, 1000 * MS, reply))
    }

    /// The promised ballot of [`DYNAMIC`] on each shard of the only node that has a replica of it.
    fn promises(&mut self) -> Vec<u64> {
        (0..SHARDS).filter_map(|at| Some(self.world.shard(at).held(DYNAMIC)?.promised)).collect()
    }

    /// Checks that the only node has the group on exactly one shard, and that its state machine has all acknowledged entries.
    fn check(&mut self, what: &str) {
        let hosts: Vec<usize> = (0..SHARDS).filter(|at| self.world.shard(*at).uid(GROUP).is_some()).collect();
        assert_eq!(hosts, [self.shard_of(0, GROUP)], "{what}: the shards that have the group");
        // Accepted entries are chosen once the node leads. The migration may have resumed.
        self.run_until("the state machine lacks entries", |cluster| {
            let info = cluster.host(0, GROUP).info(GROUP).filter(|info| info.applied_slot == info.chosen_slot);
            let next_index = info.map_or(0, |info| info.next_index);
            cluster.leads(0, GROUP) && cluster.world.machine_state(GROUP, 0).0 + 1 == next_index
        });
        let state = self.world.machine_state(GROUP, 0);
        let proposed: Vec<_> = self.proposed.iter().map(|(_, number, told)| (*number, is_ok(told))).collect();
        assert!(is_made_of(state, (0, 0), &proposed), "{what}: {state:?} does not follow from {proposed:?}");
    }
}

fn is_ok<T, E>(told: &Told<Result<T, E>>) -> bool {
    matches!(*told.lock().unwrap(), Some(Ok(_)))
}

fn entry(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(300)
}

/// Whether `state` (index and hash) results from applying all acknowledged proposals, and any of the others, to `before`.
fn is_made_of(state: (u64, u64), before: (u64, u64), proposed: &[(u64, bool)]) -> bool {
    let Some(((number, acknowledged), rest)) = proposed.split_first() else { return state == before };
    let index = before.0 + 1;
    let with = (index, hash_after(before.1, index, &entry(*number)));
    is_made_of(state, with, rest) || !acknowledged && is_made_of(state, before, rest)
}

/// The power fails at every step of a migration under load. After the restart the group is on one of the two shards, with
/// all acknowledged entries, and the migration can finish.
fn a_group_moves_whole_or_not_at_all() {
    let (mut before, mut after) = (0, 0);
    for cut in 0..500 {
        let mut lone = Cluster::started(&[SHARDS]);
        lone.run_until("nobody leads", |lone| lone.leads(0, GROUP));
        (0..12).for_each(|_| lone.commit());
        lone.migrate(0, 1);
        for _ in 0..cut {
            lone.propose(0);
            lone.step();
        }
        lone.power_cycle(cut);
        let what = format!("a cut after {cut} steps");
        match lone.shard_of(0, GROUP) {
            0 => before += 1,
            _ => after += 1,
        }
        lone.check(&what);
        lone.migrate(0, 1);
        lone.run_until("it never migrates", |lone| lone.shard_of(0, GROUP) == 1 && lone.leads(0, GROUP));
        lone.commit();
        lone.check(&what);
    }
    assert!(before > 50 && after > 50, "{before} cuts were before the switch, {after} after it");
}

/// A dynamic group is dropped after it has migrated, and the power fails during the drop. After the restart the group has
/// all its votes or is gone; its state from before the migration never reappears.
fn a_guest_ends_whole_or_not_at_all() {
    let create = |sim: &mut SimShard, reply: Reply| sim.change_groups(DYNAMIC, Some(0), 1000 * MS, reply);
    let dropping = || {
        let mut lone = Cluster::started(&[SHARDS]);
        lone.execute(create);
        lone.execute(|sim, reply| sim.place_group(DYNAMIC, 0, 1000 * MS, reply));
        // The election on the new shard raises the promise above the one on the home shard.
        lone.run_until("it never migrates", |lone| lone.shard_of(0, DYNAMIC) == 0 && lone.leads(0, DYNAMIC));
        // A slow catalog WAL widens the window in which only the hosting shard has persisted the drop.
        lone.world.nodes[1].sync_ms = 10;
        drop(lone.drop_dynamic());
        lone
    };
    let mut lone = dropping();
    let begin = lone.steps;
    lone.run_until("it is never deleted", |lone| lone.world.shard(0).uid(DYNAMIC).is_none());
    let end = lone.steps - begin;
    let (mut there, mut gone) = (0, 0);
    for cut in (0..end).step_by(end.max(100) / 100).chain(end.saturating_sub(60)..end + 60) {
        let mut lone = dropping();
        let (promises, uid) = (lone.promises(), lone.host(0, DYNAMIC).uid(DYNAMIC));
        (0..cut).for_each(|_| lone.step());
        lone.power_cycle(cut as u64);
        match &lone.promises()[..] {
            [] => gone += 1,
            [one] => {
                assert!(*one >= promises[0], "cut {cut}: the promise went back from {} to {one}", promises[0]);
                there += 1;
            }
            more => panic!("cut {cut}: it is on {} shards", more.len()),
        }
        let mut told = lone.drop_dynamic();
        lone.run_until("it is never dropped", |lone| {
            if told.lock().unwrap().is_some() {
                told = lone.drop_dynamic();
            }
            let is_gone = |sim: &SimShard| sim.made_groups().is_empty() && sim.uid(DYNAMIC).is_none();
            (0..SHARDS).all(|at| is_gone(lone.world.shard(at))) && lone.shard_of(0, DYNAMIC) == 1
        });
        lone.execute(create);
        lone.run_until("nobody leads it", |lone| lone.leads(0, DYNAMIC));
        let is_new = lone.shard_of(0, DYNAMIC) == 1 && lone.host(0, DYNAMIC).uid(DYNAMIC) != uid;
        assert!(is_new, "cut {cut}: the recreated group has a new uid, on its home shard");
    }
    assert!(there > 20 && gone > 20, "{there} found it, {gone} did not");
}

/// Three nodes, once the group's preferred leader, node 3, leads it.
fn led() -> Cluster {
    let mut cluster = Cluster::started(&[SHARDS; 3]);
    cluster.run_until("node 3 does not lead", |cluster| cluster.leads(2, GROUP));
    cluster
}

/// Node 3 holds the group's lease and is cut off; the catalog prefers node 1. The others migrate the group. Their lease
/// grants still hold on the new shard, so no other node leads before the lease has expired.
fn a_voter_that_moves_stays_bound() {
    let mut cluster = led();
    cluster.run_until("the catalog has no other leader", |cluster| cluster.others_migrate(0));
    let lease = |cluster: &mut Cluster| cluster.host(2, GROUP).info(GROUP).expect("it is here").lease;
    cluster.host(2, GROUP).read_index(GROUP, Consistency::Linearizable, 1000 * MS, drop);
    cluster.run_until("there is no lease", lease);
    cluster.cut_off(2);
    assert!(cluster.others_migrate(1), "a quorum accepts the command");
    cluster.run_until("the others do not migrate", |cluster| (0..2).all(|node| cluster.shard_of(node, GROUP) == 1));
    assert!(lease(&mut cluster), "the migration is shorter than the lease");
    cluster.run_until("nobody else leads", |cluster| (0..2).any(|node| cluster.leads(node, GROUP)));
    assert!(!lease(&mut cluster), "a lease overlaps with another leader");
}

/// Node 1 aborts a migration, because no message reaches its other shard. The leader that it followed before is gone by
/// then, and node 2 needs its vote.
fn a_group_that_stays_after_all_follows_nobody_who_is_gone() {
    let mut cluster = led();
    let waiting = |cluster: &Cluster| cluster.world.nodes[..SHARDS].iter().map(|of| of.inbox.len()).sum::<usize>();
    cluster.world.nodes[..SHARDS].iter_mut().for_each(|of| of.holds_inbox = true);
    cluster.run_until("no command is accepted", |cluster| cluster.others_migrate(1));
    cluster.run_until("nobody migrates", |cluster| waiting(cluster) > 0 && cluster.shard_of(1, GROUP) == 1);
    cluster.cut_off(2);
    cluster.run_until("no command to migrate back is accepted", |cluster| cluster.others_migrate(0));
    cluster.run_until("node 2 does not migrate back", |cluster| cluster.shard_of(1, GROUP) == 0);
    cluster.run_until("node 1 does not abort", |cluster| waiting(cluster) > 1);
    cluster.world.nodes[..SHARDS].iter_mut().for_each(|of| of.holds_inbox = false);
    cluster.run_until("nobody leads", |cluster| (0..2).any(|node| cluster.leads(node, GROUP)));
}

/// Node 1's checkpoint covers all slots of the group, and is corrupted. No further slot arrives on that shard, because the
/// others migrate the group. Node 1 must still take a new checkpoint, and migrate with it.
fn a_group_moves_although_its_checkpoint_has_rotted() {
    let mut cluster = led();
    let is_covered = |sim: &SimShard| {
        sim.info(GROUP).is_some_and(|of| of.checkpoint_index > 0 && of.checkpoint_index + 1 == of.next_index)
    };
    while !is_covered(cluster.host(0, GROUP)) {
        assert!(cluster.entries < 20, "no checkpoint covers all entries");
        cluster.propose(2);
        cluster.world.run(1000);
    }
    cluster.world.rot_checkpoints(0);
    cluster.run_until("no command is accepted", |cluster| cluster.others_migrate(1));
    cluster.run_until("node 1 does not migrate", |cluster| cluster.shard_of(0, GROUP) == 1);
}

/// Node 1's state machine has entries that its WAL loses, so it can replace its damaged checkpoint only after catching
/// up. By then those entries are on the other shard.
fn a_machine_ahead_of_its_log_moves_without_its_rotted_checkpoint() {
    let mut cluster = Cluster::with_machines(&[SHARDS; 3], Kind::OnDisk);
    (0..3).for_each(|node| cluster.start(node));
    for entries in [6, 14] {
        cluster.run_until("nothing is committed", |cluster| {
            cluster.propose(2);
            cluster.acknowledged(2) == entries
        });
        cluster.world.run(200);
        cluster.world.nodes[0].stalled = true;
    }
    (0..SHARDS).for_each(|at| cluster.world.kill(at));
    // The state machine is opened with all its entries.
    cluster.world.sync_machine(GROUP, 0);
    cluster.world.rot_checkpoints(0);
    cluster.migrate_without_node_1();
    cluster.start(0);
    assert!(cluster.host(0, GROUP).info(GROUP).unwrap().next_index < cluster.world.machine_state(GROUP, 0).0);
    cluster.run_until("node 1 does not migrate", |cluster| cluster.shard_of(0, GROUP) == 1);
}

/// Node 1 restarts with a damaged record. By then the good copies are on the other shard.
fn a_group_moves_although_a_record_has_rotted() {
    let mut cluster = led();
    cluster.run_until("nothing is committed", |cluster| {
        cluster.propose(2);
        cluster.acknowledged(2) == 2
    });
    cluster.world.run(2000);
    cluster.kill_and_rot_first_entry(0);
    cluster.migrate_without_node_1();
    cluster.start(0);
    // Or a trim could take the place of the repair.
    cluster.pin_first_entry(0);
    let started_ns = cluster.world.now_ns;
    cluster.run_until("node 1 does not migrate", |cluster| cluster.shard_of(0, GROUP) == 1);
    assert!(cluster.world.now_ns - started_ns < 2700 * MS, "the repair was given up");
    cluster.world.run(1000);
    assert_eq!(cluster.world.machine_state(GROUP, 0), cluster.world.machine_state(GROUP, 2));
}

/// The group migrates while node 1 is down. Only node 1 keeps its first entries, for a reader, and its record of the
/// first one is damaged.
fn a_replica_that_cannot_be_repaired_migrates_with_a_hole() {
    let mut cluster = led();
    cluster.pin_first_entry(0);
    cluster.run_until("node 3 does not trim its log", |cluster| {
        cluster.propose(2);
        cluster.host(2, GROUP).info(GROUP).unwrap().first_index > 40
    });
    cluster.world.run(2000);
    cluster.kill_and_rot_first_entry(0);
    cluster.migrate_without_node_1();
    cluster.start(0);
    cluster.pin_first_entry(0);
    cluster.run_until("node 1 does not migrate", |cluster| cluster.shard_of(0, GROUP) == 1);
    // The damaged replica is part of a quorum again, and still has the reader's other entries.
    cluster.cut_off(1);
    let before = cluster.acknowledged(2);
    cluster.run_until("nothing is committed", |cluster| {
        cluster.propose(2);
        cluster.acknowledged(2) > before
    });
    let host = cluster.host(0, GROUP);
    assert_eq!(host.info(GROUP).unwrap().first_index, 1);
    assert_eq!(holes_of(host, GROUP), [(1, 2, HoleState::Awaits(2))]);
}

/// Node 3 has four shards, two of which share the replica id that votes in the group. Node 1 must address the one that
/// hosts the group.
fn one_shard_of_a_node_does_not_stand_for_another() {
    let mut cluster = Cluster::started(&[2, 2, 4]);
    cluster.cut_off(1);
    cluster.run_until("nothing is committed", |cluster| {
        (0..3).for_each(|node| cluster.propose(node));
        (0..3).any(|node| cluster.acknowledged(node) > 3)
    });
}

/// The group migrates while node 3, which has another shard count, is down. Then node 3 starts and catches up.
fn join_after_a_migration(counts: &[usize], to: usize) -> Cluster {
    let mut cluster = Cluster::new(counts);
    (0..2).for_each(|node| cluster.start(node));
    cluster.run_until("no command is accepted", |cluster| cluster.others_migrate(to));
    cluster.run_until("nothing is committed on the new shard", |cluster| {
        for node in 0..2 {
            if cluster.shard_of(node, GROUP) == to {
                cluster.propose(node);
            }
        }
        (0..2).any(|node| cluster.acknowledged(node) > 0)
    });
    cluster.start(2);
    cluster.run_until("node 3 gets nothing", |cluster| {
        cluster.host(2, GROUP).info(GROUP).is_some_and(|of| of.next_index > 1)
    });
    cluster
}

fn a_migrated_group_meets_a_node_with_other_shards_where_it_is() {
    for (counts, to, shards) in [([2, 2, 4], 1, [1, 1, 1]), ([4, 4, 2], 3, [3, 3, 1])] {
        let cluster = join_after_a_migration(&counts, to);
        assert_eq!([0, 1, 2].map(|node| cluster.shard_of(node, GROUP)), shards);
    }
}

/// The nodes grow from two shards to four, one after the other.
fn a_migrated_group_keeps_its_shard_while_the_nodes_are_resharded() {
    let mut cluster = Cluster::new(&[4; 3]);
    cluster.world.nodes.iter_mut().for_each(|shard| shard.config.shards = SHARDS);
    (0..3).for_each(|node| cluster.start(node));
    cluster.run_until("the group does not migrate", |cluster| {
        (0..3).for_each(|node| drop(cluster.migrate(node, 1)));
        (0..3).all(|node| cluster.shard_of(node, GROUP) == 1 && cluster.host(node, GROUP).info(GROUP).is_some())
    });
    cluster.world.run(2000);
    for node in 0..3 {
        cluster.shards(node).into_iter().for_each(|at| cluster.world.kill(at));
        // The killed node's proposal gets no outcome.
        cluster.proposed.clear();
        cluster.world.reshard(node as u64 + 1, 4).unwrap();
        cluster.start(node);
        assert_eq!(cluster.shard_of(node, GROUP), 1);
        let before = cluster.host(node, GROUP).info(GROUP).unwrap().next_index;
        cluster.run_until("the resharded node gets nothing", |cluster| {
            (0..3).for_each(|node| cluster.propose(node));
            assert_eq!([0, 1, 2].map(|node| cluster.shard_of(node, GROUP)), [1; 3]);
            cluster.host(node, GROUP).info(GROUP).unwrap().next_index > before + 3
        });
    }
}

/// The schedules of this module.
pub(crate) const SCHEDULES: &[Schedule] = schedules! {
    one_shard_of_a_node_does_not_stand_for_another shows AnyShardStandsForItsNode,
    a_migrated_group_meets_a_node_with_other_shards_where_it_is shows CounterpartsIgnoreKeys,
    a_migrated_group_keeps_its_shard_while_the_nodes_are_resharded shows ReshardingIgnoresKeys,
    a_group_moves_whole_or_not_at_all shows GroupsMoveEarly,
    a_guest_ends_whole_or_not_at_all shows GuestsGoEarly,
    a_voter_that_moves_stays_bound shows MovedVotersAreFree,
    a_group_that_stays_after_all_follows_nobody_who_is_gone,
    a_group_moves_although_its_checkpoint_has_rotted shows DamagedCheckpointsStay,
    a_machine_ahead_of_its_log_moves_without_its_rotted_checkpoint shows MachinesAheadAwaitCheckpoints,
    a_group_moves_although_a_record_has_rotted shows RepairsStayOnTheirShard,
    a_replica_that_cannot_be_repaired_migrates_with_a_hole shows DamageIsNeverWrittenOff SummariesOmitHoles,
};

//! Placed groups on other shards than their catalog. Five nodes have grown from one shard to three.

use synod::GroupId;
use synod::placement::{PlacementCommand, Replicas};
use synod::simulation::SimBackup;

use super::{DIRECTORIES, World};
use crate::schedules::embedding::submit;
use crate::shards::{MS, answer};
use crate::sim::observe::entry_of;

const STATIC: GroupId = 1;
const DYNAMIC: GroupId = 2;
const BOTH: [GroupId; 2] = [STATIC, DYNAMIC];
/// The first shard of node 5.
const LAST: usize = 12;

/// Both groups are on shard 1 of nodes 3 to 5.
pub(super) fn begin() -> World {
    let mut world = World::sharded(&[3; 5], 1, true, |_| ());
    BOTH.into_iter().for_each(|group| world.checker.watch(group));
    let replicas = Replicas::Nodes(vec![3, 4, 5]);
    world.order(PlacementCommand::Create { group: DYNAMIC, replicas, phase_2: 0 }).unwrap();
    world.place(STATIC, &[3, 4, 5]);
    migrate(&mut world, DYNAMIC, 1);
    world
}

fn migrate(world: &mut World, group: GroupId, shard: usize) {
    let leader = world.leader(DIRECTORIES).unwrap();
    world.shards.shard(leader).place_group(group, shard, 10_000 * MS, Box::new(|outcome| assert!(outcome.is_ok())));
    world.wait("the migration", |world| world.shards.nodes.iter().all(|node| node.moves.shard(group) == shard));
    world.settle();
}

fn place_both(world: &mut World, nodes: &[u64]) {
    BOTH.into_iter().for_each(|group| world.place(group, nodes));
    world.settle();
}

/// Node 5 deletes its replicas, and then loses the catalog's records of that.
pub(super) fn a_stale_catalog_on_another_shard_brings_no_replica_back() {
    let mut world = begin();
    world.hanging.push(LAST);
    place_both(&mut world, &[2, 3, 4]);
    world.cut_power(LAST, &mut false);
    world.hanging.clear();
    world.lag(LAST);
    world.start_all();
    assert!(world.shards.shard(LAST).layout().groups.iter().all(|of| of.is_on(5)));
    world.run(3000);
    assert_eq!(BOTH.map(|group| world.holders(group)), [[2, 3, 4]; 2]);
    world.end_lag(LAST);
    world.run(1000);
    place_both(&mut world, &[3, 4, 5]);
}

pub(super) fn a_placed_group_outlives_the_wal_of_either_shard() {
    let mut world = begin();
    for lost in [LAST + 1, LAST] {
        place_both(&mut world, &[2, 3, 4]);
        place_both(&mut world, &[3, 4, 5]);
        migrate(&mut world, DYNAMIC, 2);
        migrate(&mut world, DYNAMIC, 1);
        world.cut_power(LAST, &mut false);
        world.replace_wal(lost);
        world.start_all();
        world.run(3000);
        world.settle();
    }
}

pub(super) fn a_static_group_that_is_placed_on_its_catalogs_shard_completes_the_move_at_home() {
    let mut world = World::sharded(&[3; 5], 1, true, |_| ());
    migrate(&mut world, STATIC, 0);
    world.place(STATIC, &[3, 4, 5]);
    world.settle();
    assert!(world.shards.nodes.iter().all(|node| node.moves.shard(STATIC) == 1));
    assert_eq!(world.holders(STATIC), [3, 4, 5]);
}

pub(super) fn a_node_without_a_replica_follows_a_group_to_its_shard() {
    let mut world = begin();
    for (index, shard) in (1..).zip([2, 0, 1]) {
        migrate(&mut world, DYNAMIC, shard);
        // Unneeded connections close.
        world.run(8000);
        for group in BOTH {
            let at = world.shards.nodes[0].moves.shard(group);
            let told = submit(&mut world.shards, at, group, &entry_of(index, 100), 30_000);
            world.wait("an answer", |_| told.lock().unwrap().is_some());
            assert_eq!(told.lock().unwrap().take().unwrap().unwrap().committed.first_index, index);
        }
    }
}

pub(super) fn a_dropped_group_leaves_nothing_on_the_shards_that_it_has_visited() {
    let mut world = begin();
    place_both(&mut world, &[2, 3, 4]);
    migrate(&mut world, DYNAMIC, 2);
    world.checker = super::Checker::default();
    let leader = world.leader(DIRECTORIES).unwrap();
    for group in BOTH {
        world.shards.shard(leader).change_groups(group, None, 10_000 * MS, Box::new(drop));
    }
    world.run(5000);
    for at in 0..world.shards.nodes.len() {
        assert_eq!(world.shards.shard(at).memory_of_dynamic_groups(), [""; 0], "at {at}");
        assert_eq!(world.shards.nodes[at].moves.shard(DYNAMIC), 0);
    }
    assert!(world.holders(STATIC).is_empty());
    world
        .order(PlacementCommand::Create { group: DYNAMIC, replicas: Replicas::Nodes(vec![4, 5]), phase_2: 0 })
        .unwrap();
    world.settle();
}

pub(super) fn an_archiver_reaches_a_migrated_group_that_is_being_dropped() {
    let mut world = begin();
    let archiver = SimBackup(world.shards.shard(LAST + 1).uid(DYNAMIC).unwrap());
    let claim_through_node_1 = |world: &mut World| {
        world.wait("a claim", |world| {
            let (told, tell) = answer();
            world.shards.shard(1).log_call(DYNAMIC, archiver.claim(0), tell);
            (0..20).for_each(|_| world.step());
            told.lock().unwrap().take().is_some_and(|outcome| matches!(outcome.result(), Some(Ok(_))))
        });
    };
    claim_through_node_1(&mut world);
    world.load(DYNAMIC, 8);
    world.run(500);
    let leader = world.leader(DIRECTORIES).unwrap();
    world.shards.shard(leader).change_groups(DYNAMIC, None, 10_000 * MS, Box::new(drop));
    world.run(1000);
    claim_through_node_1(&mut world);
}

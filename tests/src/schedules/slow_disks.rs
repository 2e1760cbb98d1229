//! Leadership transfer away from a slow disk, and back once it has recovered.

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards};

const SLOW_MS: u64 = 200;

/// A cluster that has long been healthy, with node 1 as the preferred leader.
fn well() -> Shards {
    let mut world = Shards::new(Setup::default()).led();
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 1);
    world.run(6000);
    world
}

fn leader(world: &Shards) -> Option<usize> {
    (0..world.nodes.len()).find(|at| world.leads(*at))
}

/// Proposes every 100 ms at the leader, and returns the leaders in their order. No outcome may be unknown.
fn load(world: &mut Shards, ms: u64) -> Vec<usize> {
    let (mut leaders, mut outcomes) = (Vec::new(), Vec::new());
    for _ in 0..ms / 100 {
        if let Some(at) = leader(world) {
            leaders.push(at);
            outcomes.push(world.propose(at));
        }
        world.run(100);
    }
    assert!(outcomes.iter().all(|outcome| *outcome.lock().unwrap() != Some(Err(synod::error::ProposeError::Unknown))));
    leaders.dedup();
    leaders
}

fn slow_disks(world: &mut Shards) -> Vec<usize> {
    (0..world.nodes.len()).filter(|at| world.shard(*at).has_slow_disk()).collect()
}

/// The group stays away from its preferred node, busy or idle, and across a restart, until that node's disk has recovered.
fn a_leader_with_a_slow_disk_hands_over_until_it_recovers() {
    let mut world = well();
    world.nodes[0].sync_ms = SLOW_MS;
    let leaders = load(&mut world, 4000);
    let [0, successor] = leaders[..] else { panic!("the leaders were {leaders:?}") };
    assert_eq!(slow_disks(&mut world), [0]);
    let outcome = world.propose(successor);
    world.run(10);
    assert!(matches!(*outcome.lock().unwrap(), Some(Ok(_))), "a commit waits for the slow disk");

    let epoch = world.shard(successor).epoch(1);
    load(&mut world, 8000);
    world.run(8000);
    world.kill(0);
    world.start(0);
    world.run(12_000);
    assert_eq!(world.shard(successor).epoch(1), epoch, "the group has gone back to the slow disk");

    // Without any traffic; the restart counts as a relapse.
    world.nodes[0].sync_ms = 1;
    world.run(4000);
    assert!(slow_disks(&mut world).is_empty());
    world.run_until(40_000, |world| world.leads(0));
    assert!(world.leads(0), "the group never goes back");
}

/// With little traffic the leader notices first, while its followers' last measurements are still good.
fn leadership_stays_where_all_disks_are_slow() {
    for pause_ms in [0, 3000] {
        let mut world = well();
        let epoch = world.shard(0).epoch(1);
        world.nodes.iter_mut().for_each(|node| node.sync_ms = SLOW_MS);
        for _ in 0..5 {
            load(&mut world, if pause_ms == 0 { 2000 } else { 100 });
            world.run(pause_ms);
            assert_eq!((world.shard(0).epoch(1), slow_disks(&mut world)), (epoch, vec![]));
        }
    }
}

/// Neither does the log go on writing probes afterwards.
fn a_short_stall_of_a_disk_moves_no_leader() {
    let mut world = well();
    let epoch = world.shard(0).epoch(1);
    world.nodes[0].sync_ms = SLOW_MS;
    load(&mut world, 700);
    world.nodes[0].sync_ms = 1;
    world.run(4000);
    let written = |world: &Shards| world.nodes.iter().map(|node| node.written).sum::<u64>();
    let before = written(&world);
    world.run(3000);
    assert_eq!((world.shard(0).epoch(1), written(&world)), (epoch, before));
}

/// The preferred node would otherwise be the first to campaign.
fn a_node_with_a_slow_disk_lets_others_campaign_first() {
    let mut world = Shards::new(Setup { nodes: 5, ..Setup::default() }).led();
    world.nodes[0].sync_ms = 30;
    let successor = *load(&mut world, 8000).last().expect("the group has a leader");
    assert_ne!(successor, 0);
    world.kill(successor);
    world.run_until(3000, |world| leader(world).is_some());
    assert!(leader(&world).is_some_and(|leader| leader != 0));
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_leader_with_a_slow_disk_hands_over_until_it_recovers shows SlowDisksKeepTheLead GroupsReturnToSlowDisks,
    leadership_stays_where_all_disks_are_slow shows DisksAreJudgedAlone,
    a_short_stall_of_a_disk_moves_no_leader,
    a_node_with_a_slow_disk_lets_others_campaign_first,
};

//! Leadership transfer away from a stalled state machine, and back once it has recovered.

use super::embedding::{check_answer, cluster, outcome, submit};
use super::{Schedule, schedules};
use crate::sim::machine::Kind;

/// Each node has a stalled state machine of some group, and node 3 has the only working one of group 1.
fn a_leader_with_a_stalled_machine_hands_over_until_it_recovers() {
    for kind in [Kind::OnDisk, Kind::InMemory] {
        let mut world = cluster(kind, true);
        let neighbour = world.shard(0).epoch(2);
        world.nodes.iter_mut().zip([1, 1, 2]).for_each(|(node, group)| node.blocked = vec![group]);
        let stalled = world.propose(0);
        world.propose_in(2, 0, b"neighbour");
        world.run(10);
        let write = submit(&mut world, 2, 1, b"write", 3000);
        check_answer(&mut world, &write, 2, b"write");
        let epoch = world.shard(2).epoch(1).expect("node 3 leads");
        world.run(15_000);
        assert_eq!((world.shard(2).epoch(1), world.shard(0).epoch(2)), (Some(epoch), neighbour));

        world.nodes[0].blocked.clear();
        assert_eq!(outcome(&mut world, &stalled).unwrap().first_index, 1);
        world.run_until(12_000, |world| world.leads(0));
        assert!(world.leads(0), "the group never goes back");
    }
}

/// Each state machine returns once in 4.5 s, at different times.
fn leadership_stays_where_all_machines_are_slow() {
    let mut world = cluster(Kind::OnDisk, true);
    let epoch = world.shard(0).epoch(1);
    for step in 0..60 {
        world.nodes.iter_mut().for_each(|node| node.blocked = vec![1]);
        world.propose(0);
        world.run(500);
        assert_eq!(world.shard(0).epoch(1), epoch, "step {step}");
        if step % 3 == 2 {
            world.nodes[step / 3 % 3].blocked.clear();
            world.run(1);
        }
    }
}

/// The only voter with a working state machine would otherwise evacuate the group again.
fn a_slow_disk_leads_rather_than_a_stalled_machine() {
    let mut world = cluster(Kind::OnDisk, true);
    (world.nodes[0].blocked, world.nodes[1].blocked, world.nodes[2].sync_ms) = (vec![1], vec![1], 100);
    for _ in 0..50 {
        submit(&mut world, 2, 1, b"write", 5000);
        world.run(100);
    }
    assert!(world.shard(2).has_slow_disk());
    let epoch = world.shard(2).epoch(1).expect("node 3 leads");
    world.run(5000);
    assert_eq!(world.shard(2).epoch(1), Some(epoch));
}

pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_leader_with_a_stalled_machine_hands_over_until_it_recovers
        shows StalledMachinesKeepTheLead GroupsReturnToStalledMachines,
    leadership_stays_where_all_machines_are_slow shows MachinesAreJudgedAlone,
    a_slow_disk_leads_rather_than_a_stalled_machine shows GroupsReturnToStalledMachines,
};

//! Nodes whose WALs fill up unevenly. A WAL holds about 11 MiB of entries.

use std::collections::BTreeMap;

use synod::admin::MembershipChange;
use synod::config::Retention;
use synod::error::{MembershipError, Overload, ProposeError, Rejection};
use synod::placement::{PlacementCommand, PlacementError, Replicas, plan};
use synod::propose::Outcome;
use synod::{GroupId, NodeId};

use super::World;
use crate::schedules::{Schedule, schedules};
use crate::shards::{MS, Setup};

const MIB: usize = 1 << 20;

pub(crate) const SCHEDULES: &[Schedule] = schedules! {
    a_move_that_does_not_fit_is_refused_with_the_figures shows MovesOnTheirWayAreFree,
    a_plan_gives_no_node_more_than_it_has_room_for,
    a_full_leader_hands_over_and_gets_the_group_back_after_a_trim shows FullLeadersKeepLeading GroupsReturnToFullNodes,
    a_vote_goes_to_no_node_without_room shows VotesGoToFullNodes FullLearnersCatchUp,
    groups_move_off_full_disks shows FullDisksRefuseMoves,
    the_moves_that_a_small_disk_admits_fit_on_it shows DisksHoldTheirSize,
    leadership_stays_where_all_voters_are_full,
    a_large_entry_is_reserved_whole shows LargeEntriesReserveOnePart,
    a_follower_takes_no_part_of_an_entry_that_it_cannot_hold shows FollowersBeginAnyEntry,
};

fn unplaced_cluster(nodes: usize) -> World {
    let setup = Setup { segment_bytes: MIB as u64, part_bytes: 64 << 10, ..Setup::default() };
    World::with(setup, nodes, false, |config| {
        (config.keep, config.retain_mib, config.wal_mib_max, config.hold_entries) = (Retention::UntilTrimmed, 2, 26, 0);
    })
}

fn cluster(nodes: usize, groups: &[(GroupId, &[NodeId])]) -> World {
    let mut world = unplaced_cluster(nodes);
    world.place(1, &[1, 2, 3]);
    for &(group, nodes) in groups {
        world.order(PlacementCommand::Create { group, replicas: Replicas::Nodes(nodes.to_vec()), phase_2: 0 }).unwrap();
    }
    world.settle();
    world
}

impl World {
    fn append(&mut self, group: GroupId, bytes: usize) -> Outcome {
        self.wait("a leader", |world| world.leader(group).is_some());
        let told = self.shards.propose_in(group, self.leader(group).expect("it was waited for"), &vec![7; bytes]);
        self.wait("an outcome", |_| told.lock().unwrap().is_some());
        told.lock().unwrap().expect("it was waited for")
    }

    /// Adds so many MiB to a group, and waits for the nodes' reports.
    fn fill(&mut self, group: GroupId, mib: usize) {
        (0..16 * mib).for_each(|_| assert_eq!(self.append(group, 60 << 10).err(), None));
        self.run(1200);
    }

    fn fill_up(&mut self, group: GroupId) {
        while self.append(group, 60 << 10).is_ok() {
            while self.append(group, 60 << 10).is_ok() {}
            self.run(400);
        }
    }

    fn epoch(&self, group: GroupId) -> u64 {
        self.running().filter_map(|(_, shard)| Some(shard.info(group)?.epoch)).max().expect("the group exists")
    }
}

fn lacks_room(outcome: Outcome) -> bool {
    matches!(outcome, Err(ProposeError::Rejected(Rejection::Overloaded { what: Overload::Log, .. })))
}

fn a_move_that_does_not_fit_is_refused_with_the_figures() {
    let mut world = cluster(6, &[(2, &[4]), (3, &[5]), (4, &[6])]);
    [2, 3, 4].into_iter().for_each(|group| world.fill(group, 4));
    let to = |group, node| PlacementCommand::Place { group, replicas: Replicas::Nodes(vec![node]), force: false };
    let outcomes = world.order_all(&[to(2, 6), to(3, 6)]);
    let [Ok(_), Err(PlacementError::Refused(refusal))] = &outcomes[..] else { panic!("{outcomes:?}") };
    assert!(refusal.contains("group 3 cannot move: a replica needs 4 MiB, and node 6 has room for 3 MiB"), "{refusal}");
    // While the first move runs, and right after it.
    while world.holders(2) != [6] {
        world.order(to(3, 6)).unwrap_err();
    }
    world.order(to(3, 6)).unwrap_err();

    let end = world.shards.shard(5).info(4).unwrap().next_index;
    world.shards.shard(5).trim(4, end, 1000 * MS);
    world.run(1200);
    world.order(to(3, 6)).expect("the trim has made room");
    world.settle();
    world.fill(3, 1);
}

/// A node is a learner of a group that is not placed, and so fills up with it. It has no replica of a placed one.
fn a_vote_goes_to_no_node_without_room() {
    for is_placed in [true, false] {
        let mut world = unplaced_cluster(4);
        if is_placed {
            world.place(1, &[1, 2, 3]);
        }
        world.settle();
        let disk = &mut world.shards.nodes[3].disk;
        disk.limit_bytes(disk.bytes());
        world.shards.shard(3).on_free_space(0);
        world.fill(1, 8);
        let replace = |world: &mut World| {
            let told = world.shards.change_voters(world.leader(1).unwrap(), MembershipChange::Replace(3, 4), 10_000);
            world.wait("an outcome", |_| told.lock().unwrap().is_some());
            told.lock().unwrap().take().unwrap().map(|membership| membership.voters)
        };
        let refusal = replace(&mut world);
        assert!(
            matches!(refusal, Err(MembershipError::NoRoom { node: 4, needed_mib: 8, .. })),
            "{is_placed}: {refusal:?}"
        );

        world.shards.nodes[3].disk.limit_bytes(u64::MAX);
        world.shards.shard(3).on_free_space(1 << 30);
        world.run(3000);
        assert_eq!(replace(&mut world), Ok(vec![1, 2, 4]));
    }
}

fn groups_move_off_full_disks() {
    let mut world = cluster(6, &[(2, &[1, 2, 3])]);
    world.fill(2, 4);
    for node in &mut world.shards.nodes[..3] {
        node.disk.limit_bytes(node.disk.bytes());
    }
    world.fill_up(1);
    assert!((0..3).all(|at| world.shards.shard(at).is_full()));
    world.place(2, &[4, 5, 6]);
    world.wait("the move", |world| world.holders(2) == [4, 5, 6]);
    world.fill(2, 1);
}

fn the_moves_that_a_small_disk_admits_fit_on_it() {
    let groups = Vec::from_iter((2..8).map(|group| (group, if group < 5 { &[3][..] } else { &[4] })));
    let mut world = cluster(5, &groups);
    world.shards.nodes[4].disk.limit_bytes(14 * MIB as u64);
    let free = world.shards.nodes[4].disk.free_bytes();
    world.shards.shard(4).on_free_space(free);
    (2..8).for_each(|group| world.fill(group, 2));
    let to_5 = |group| PlacementCommand::Place { group, replicas: Replicas::Nodes(vec![5]), force: false };
    let outcomes = world.order_all(&Vec::from_iter((2..8).map(to_5)));
    assert!(outcomes.iter().any(Result::is_ok) && outcomes.iter().any(Result::is_err), "{outcomes:?}");
    world.settle();
    assert!(!world.shards.shard(4).is_full());
}

/// Node 5 has the fewest groups, and the least room.
fn a_plan_gives_no_node_more_than_it_has_room_for() {
    let mut world = cluster(5, &[(2, &[4]), (3, &[4]), (4, &[5]), (5, &[1, 2, 3])]);
    [(2, 4), (3, 4), (4, 9), (5, 5)].into_iter().for_each(|(group, mib)| world.fill(group, mib));
    let drain = |world: &World, nodes: &[NodeId]| {
        let mut layout = world.layout().expect("the catalog has a leader");
        layout.groups.retain(|of| of.nodes == [4]);
        layout.nodes.iter_mut().for_each(|of| of.drained = nodes.contains(&of.node));
        plan(&layout, &BTreeMap::new(), None)
    };
    let cramped = drain(&world, &[2, 3, 4]);
    assert!(cramped.lacks_room && cramped.moves.len() == 1, "{cramped:?}");
    assert!(cramped.obstacles[0].1.contains("a replica needs 4 MiB"), "{cramped:?}");
    let fitting = drain(&world, &[4]);
    assert!(fitting.obstacles.is_empty() && fitting.moves.iter().all(|step| step.nodes != [5]), "{fitting:?}");
    for step in fitting.moves {
        world.order(PlacementCommand::Move(step)).expect("the move fits");
    }
    world.settle();
    (1..=5).for_each(|group| assert_eq!(world.append(group, 100).err(), None));
}

fn a_full_leader_hands_over_and_gets_the_group_back_after_a_trim() {
    let mut world = cluster(5, &[(2, &[4, 5, 1]), (3, &[1, 2, 3])]);
    world.run(6000);
    assert_eq!(world.leader(3), Some(0));
    world.fill_up(2);
    world.run(2000);
    let epoch = world.epoch(3);
    for _ in 0..20 {
        assert_eq!(world.append(3, 100).err(), None);
        world.run(500);
    }
    assert_eq!(world.epoch(3), epoch);

    let end = world.shards.shard(0).info(2).unwrap().next_index;
    world.shards.shard(0).trim(2, end, 1000 * MS);
    world.wait("the preferred leader", |world| world.leader(3) == Some(0));
}

fn leadership_stays_where_all_voters_are_full() {
    let mut world = cluster(3, &[]);
    world.run(6000);
    let epoch = world.epoch(1);
    world.fill_up(1);
    world.run(10_000);
    let outcome = world.append(1, 60 << 10);
    assert!(lacks_room(outcome), "{outcome:?}");
    assert_eq!(world.epoch(1), epoch);
}

fn a_large_entry_is_reserved_whole() {
    let mut world = cluster(3, &[(2, &[1, 2, 3])]);
    world.run(6000);
    assert_eq!(
        world.append(1, 12 * MIB).err(),
        Some(ProposeError::Rejected(Rejection::TooLarge)),
        "no trim would help"
    );
    let first = world.shards.propose_in(1, 0, &vec![7; 7 * MIB]);
    assert!(lacks_room(world.append(2, 7 * MIB)), "the first entry needs that room");
    world.wait("the first entry", |_| first.lock().unwrap().is_some());
    assert!(matches!(*first.lock().unwrap(), Some(Ok(_))), "{first:?}");
    assert_eq!(world.append(2, 2 * MIB).err(), None);

    // An entry displaces its window, but must fit beside the other groups.
    world.shards.shard(0).keep_log(2, Retention::Window);
    world.run(100);
    assert!(lacks_room(world.append(2, 6 * MIB)));
    (0..4).for_each(|_| assert_eq!(world.append(2, MIB).err(), None));
}

fn a_follower_takes_no_part_of_an_entry_that_it_cannot_hold() {
    let mut world = cluster(5, &[(2, &[3]), (3, &[1, 2, 3]), (4, &[4, 3])]);
    world.run(6000);
    world.fill(2, 9);
    let before = world.shards.shard(2).log_bytes();
    assert_eq!(world.append(3, 8 * MIB).err(), None);
    world.run(2000);
    assert!(world.shards.shard(2).log_bytes() <= before + MIB as u64);
    assert!(lacks_room(world.append(4, 8 * MIB)), "its quorum includes node 3");

    let end = world.shards.shard(2).info(2).unwrap().next_index;
    world.shards.shard(2).trim(2, end, 1000 * MS);
    world.settle();
}

//! Replica moves with exact timing. Nodes 1 to 3 are the catalog's voters, and the group starts on nodes 4 to 6.

use synod::placement::{PlacementCommand, Replicas};
use synod::{Entries, RequestId};

use super::abandoned::{
    a_group_restarts_without_its_catalog, a_rebuild_adopts_all_that_the_survivor_has_accepted,
    an_abandoned_group_never_commits_again, an_announced_restore_begins_before_any_entry,
};
use super::admin::{
    a_banned_node_gets_no_vote, a_forgotten_node_stays_so_after_power_cuts, drains_in_one_turn_take_turns,
    one_of_two_creates_wins_whenever_the_leader_dies,
};
use super::sharded::{
    a_dropped_group_leaves_nothing_on_the_shards_that_it_has_visited,
    a_node_without_a_replica_follows_a_group_to_its_shard, a_placed_group_outlives_the_wal_of_either_shard,
    a_stale_catalog_on_another_shard_brings_no_replica_back,
    a_static_group_that_is_placed_on_its_catalogs_shard_completes_the_move_at_home,
    an_archiver_reaches_a_migrated_group_that_is_being_dropped,
};
use super::sources::a_lagging_replica_turns_to_the_follower_that_can_take_a_checkpoint;
use super::{DIRECTORIES, World};
use crate::disk::Dice;
use crate::schedules::embedding::submit;
use crate::schedules::{Schedule, schedules};
use crate::shards::{MS, answer};
use crate::sim::machine::answer_to;
use crate::sim::observe::entry_of;

const GROUP: u64 = 2;

pub(crate) const SCHEDULES: &[Schedule] = schedules! {
    a_node_that_gets_a_group_back_is_another_replica shows StaysAreOneReplica,
    a_replica_that_has_moved_away_is_not_made_again shows MovedReplicasComeBack,
    a_leader_whose_directory_lags_changes_no_voter shows OldPlacementsAreFollowed,
    the_report_of_one_move_does_not_end_the_next shows OldReportsSettle,
    an_old_replica_stays_until_the_new_one_is_durable shows MovesSettleEarly,
    the_successor_of_an_only_voter_leads_above_it shows EpochsGoBack,
    a_log_is_given_up_only_for_what_a_restart_finds shows AppliedCountsAsDurable,
    one_of_two_creates_wins_whenever_the_leader_dies shows RivalGroupsCountAsOwn,
    drains_in_one_turn_take_turns shows DrainsInFlightAreIgnored,
    a_banned_node_gets_no_vote shows BannedNodesGetVotes,
    a_lagging_replica_turns_to_the_follower_that_can_take_a_checkpoint shows LearnersAskOnlyTheLeader,
    an_abandoned_group_never_commits_again shows QuorumsAreAbandoned StartingNodesCampaign,
    a_group_restarts_without_its_catalog,
    a_rebuild_adopts_all_that_the_survivor_has_accepted shows RebuildsTakeOnlyTheChosen,
    an_announced_restore_begins_before_any_entry shows RestoresBeginLate,
    a_forgotten_node_stays_so_after_power_cuts,
    a_move_survives_a_power_cut_at_any_step,
    a_placement_waits_for_the_profile_of_a_node_that_has_just_connected,
    a_node_without_a_replica_gets_answers_while_the_group_moves,
    calls_do_not_wait_for_the_replica_that_is_arriving_at_their_node shows RequestsWaitForMoves,
    a_larger_node_gets_more_new_groups,
    a_node_gets_no_more_groups_than_its_segments_hold,
    what_cannot_be_placed_is_refused_with_what_can,
    an_archiver_reaches_a_migrated_group_that_is_being_dropped,
    a_stale_catalog_on_another_shard_brings_no_replica_back shows RostersGoBack StartsIgnoreTheRoster,
    a_placed_group_outlives_the_wal_of_either_shard,
    a_static_group_that_is_placed_on_its_catalogs_shard_completes_the_move_at_home shows ListingsStayBehind,
    a_node_without_a_replica_follows_a_group_to_its_shard,
    a_dropped_group_leaves_nothing_on_the_shards_that_it_has_visited,
};

fn begin() -> World {
    let mut world = World::new(7, 1, true, |config| config.retain_mib = 1);
    world.checker.watch(GROUP);
    world
        .order(PlacementCommand::Create { group: GROUP, replicas: Replicas::Nodes(vec![4, 5, 6]), phase_2: 0 })
        .unwrap();
    commit(&mut world);
    world
}

fn commit(world: &mut World) {
    let before = world.checker.acknowledged(GROUP);
    world.wait("a commit", |world| {
        // Enough that a new replica needs several catch-up responses.
        world.load(GROUP, 20_000);
        world.checker.acknowledged(GROUP) > before
    });
    world.settle();
}

fn is_moving(world: &mut World, at: usize) -> bool {
    world.shards.shard(at).layout().group(GROUP).unwrap().moving
}

fn a_node_that_gets_a_group_back_is_another_replica() {
    let mut world = begin();
    for nodes in [[4, 5, 7], [4, 5, 6], [1, 2, 3], [4, 5, 6]] {
        world.place(GROUP, &nodes);
        commit(&mut world);
        assert_eq!(world.holders(GROUP), nodes);
    }
}

fn a_replica_that_has_moved_away_is_not_made_again() {
    let mut world = begin();
    world.place(GROUP, &[4, 5, 7]);
    world.place(1, &[4, 5, 7]);
    world.settle();
    for at in [0, 5] {
        world.shards.cut_power(at, &mut false);
        world.shards.start(at);
    }
    assert_eq!([world.holders(1), world.holders(GROUP)], [[4, 5, 7]; 2]);
}

fn a_leader_whose_directory_lags_changes_no_voter() {
    let mut world = begin();
    world.hanging.push(6);
    world.place(GROUP, &[5, 4, 7]);
    world.wait("the order on node 4", |world| is_moving(world, 3));
    world.lag(3);
    world.hanging.clear();
    world.settle();
    world.wait("node 5 to lead", |world| world.leader(GROUP) == Some(4));
    // Node 7 loses its vote again. Neither it nor node 4 learns of the admin command.
    world.lag(6);
    world.place(GROUP, &[5, 4]);
    world.run(2000);
    assert!(!is_moving(&mut world, 0));
    world.shards.shard(4).transfer(GROUP, 4, 1000 * MS, drop);
    world.wait("node 4 to lead", |world| world.leader(GROUP) == Some(3));
    world.shards.shard(3).transfer(GROUP, 4, 1000 * MS, drop);
    world.run(2000);
    [3, 6].into_iter().for_each(|at| world.end_lag(at));
    commit(&mut world);
}

fn the_report_of_one_move_does_not_end_the_next() {
    let mut world = begin();
    world.hanging.push(4);
    world.place(GROUP, &[4, 5]);
    world.wait("the order on node 4", |world| is_moving(world, 3));
    world.lag(3);
    world.hanging.clear();
    world.settle();
    world.place(GROUP, &[7]);
    world.run(1000);
    world.end_lag(3);
    commit(&mut world);
}

fn an_old_replica_stays_until_the_new_one_is_durable() {
    let mut world = begin();
    world.place(GROUP, &[4, 5, 7]);
    world.wait("a vote for node 7", |world| world.shards.shard(3).configuration(GROUP) == Some((1, true)));
    world.hanging.push(6);
    world.run(2000);
    assert_eq!(world.holders(GROUP), [4, 5, 6, 7]);
    world.hanging.clear();
    commit(&mut world);
}

fn the_successor_of_an_only_voter_leads_above_it() {
    let mut world = begin();
    for node in [4, 7] {
        world.place(GROUP, &[node]);
        world.settle();
    }
    commit(&mut world);
}

/// Node 7 has applied every entry of group 1, in memory. It misses an election, which the others trim.
fn a_log_is_given_up_only_for_what_a_restart_finds() {
    let mut world = World::new(7, 1, true, |config| (config.retain_mib, config.groups) = (1, 2));
    [1, 2].into_iter().for_each(|group| world.checker.watch(group));
    world.settle();
    world.load(1, 8);
    world.run(2000);
    world.shards.nodes[6].paused = true;
    world.run(2000);
    let leader = world.leader(1).unwrap();
    world.shards.shard(leader).transfer(1, (leader as u64 + 1) % 3 + 1, 1000 * MS, drop);
    world.run(2000);
    for _ in 0..200 {
        world.load(2, 20_000);
        world.run(20);
    }
    world.shards.nodes[6].paused = false;
    // Later, a checkpoint of its own would hide the gap.
    world.wait("a trim", |world| world.shards.shard(6).info(1).unwrap().first_index > 1);
    let info = world.shards.shard(6).info(1).unwrap();
    assert_eq!((info.first_index, info.checkpoint_index), (2, 1));
}

/// The group moves back and forth. Each time the power fails one step later: at source and destination, at the group's
/// and the catalog's leader, or everywhere.
fn a_move_survives_a_power_cut_at_any_step() {
    let mut dice = Dice::new(1);
    for victims in [&[5, 6][..], &[0, 1, 3], &[0, 1, 2, 3, 4, 5, 6]] {
        let mut world = begin();
        for steps in 0.. {
            let nodes = [4, 5, 7 - steps % 2];
            // After a start, votes wait for a second.
            world.run(1200);
            world.wait("all nodes", |world| world.layout().is_some_and(|all| all.nodes.iter().all(|of| of.up)));
            world.place(GROUP, &nodes);
            for _ in 0..steps {
                world.load(GROUP, 8);
                world.step();
            }
            if world.holders(GROUP) == nodes {
                break;
            }
            victims.iter().for_each(|at| world.shards.cut_power(*at, &mut dice));
            victims.iter().for_each(|at| world.shards.start(*at));
            world.settle();
        }
        commit(&mut world);
    }
}

fn a_placement_waits_for_the_profile_of_a_node_that_has_just_connected() {
    let mut world = World::new(3, 1, false, |_| {});
    world.wait("a leader of the directory", |world| world.leader(DIRECTORIES).is_some());
    let follower = (world.leader(DIRECTORIES).unwrap() + 1) % 3;
    world.shards.kill(follower);
    world.shards.start(follower);
    world.order(PlacementCommand::Create { group: GROUP, replicas: Replicas::Copies(1), phase_2: 0 }).unwrap();
}

/// Node 7 has no connection to the group's nodes at first, then gets a replica, and loses it again.
fn a_node_without_a_replica_gets_answers_while_the_group_moves() {
    let mut world = World::new(7, 1, true, |_| {});
    world
        .order(PlacementCommand::Create { group: GROUP, replicas: Replicas::Nodes(vec![4, 5, 6]), phase_2: 0 })
        .unwrap();
    world.place(1, &[1, 2, 3]);
    world.settle();
    world.run(10_000);
    assert!(!world.shards.connected(6).contains(&3));
    let mut index = 0;
    for nodes in [[4, 5, 6], [5, 6, 7], [1, 2, 3]] {
        world.place(GROUP, &nodes);
        for _ in 0..20 {
            index += 1;
            let entry = entry_of(index, 100);
            let told = submit(&mut world.shards, 6, GROUP, &entry, 30_000);
            world.wait("an answer", |_| told.lock().unwrap().is_some());
            let executed = told.lock().unwrap().take().unwrap().unwrap();
            assert_eq!((executed.committed.first_index, executed.answer), (index, Some(answer_to(index, &entry))));
            world.run(50);
        }
        world.settle();
    }
}

fn calls_do_not_wait_for_the_replica_that_is_arriving_at_their_node() {
    let mut world = World::new(7, 1, true, |_| {});
    world
        .order(PlacementCommand::Create { group: GROUP, replicas: Replicas::Nodes(vec![4, 5, 6]), phase_2: 0 })
        .unwrap();
    world.settle();
    world.shards.nodes[6].misses = world.shards.shard(3).uid(GROUP);
    world.place(GROUP, &[5, 6, 7]);
    world.wait("the new replica", |world| world.shards.shard(6).info(GROUP).is_some());
    for (index, id) in [(1, None), (2, Some(RequestId { client: 7, sequence: 1 }))] {
        let (entry, (told, tell)) = (entry_of(index, 100), answer());
        world.shards.shard(6).submit(GROUP, id, Entries::one(&entry).unwrap(), 5000 * MS, tell);
        world.wait("an outcome", |_| told.lock().unwrap().is_some());
        assert_eq!(told.lock().unwrap().take().unwrap().unwrap().answer, Some(answer_to(index, &entry)));
    }
    assert_eq!(world.shards.shard(6).info(GROUP).unwrap().next_index, 1);
}

fn a_larger_node_gets_more_new_groups() {
    let mut world = World::new(3, 1, false, |config| config.capacity = 50 * config.node as u16);
    for group in 2..14 {
        world.order(PlacementCommand::Create { group, replicas: Replicas::Copies(1), phase_2: 0 }).unwrap();
    }
    world.settle();
    assert_eq!([1, 2, 3].map(|node| (2..14).filter(|group| world.holders(*group) == [node]).count()), [2, 4, 6]);
}

fn a_node_gets_no_more_groups_than_its_segments_hold() {
    let mut world = World::new(3, 1, false, |config| config.segment_mib = 1);
    let create = |group| PlacementCommand::Create { group, replicas: Replicas::Nodes(vec![2]), phase_2: 0 };
    let outcomes = world.order_all(&(2..1100).map(create).collect::<Vec<_>>());
    assert_eq!(outcomes.iter().flatten().count(), 1024);
    assert!(world.order(create(2000)).unwrap_err().to_string().contains("`segment_mib`"));
}

fn what_cannot_be_placed_is_refused_with_what_can() {
    let mut world = begin();
    world.order(PlacementCommand::Drain { directory: 0, node: 3, drained: true }).unwrap();
    world.shards.kill(6);
    world.run(1000);
    let refused = |world: &mut World, group, replicas, words: &str| {
        let error = world.order(PlacementCommand::Place { group, replicas, force: false }).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    };
    for (replicas, words) in [
        (Replicas::Copies(0), "1 to 15 copies"),
        (Replicas::Copies(usize::MAX), "1 to 15 copies"),
        (Replicas::Copies(4), "4 copies need 4 zones, and only 3"),
        (Replicas::Nodes(vec![9]), "no node 9: replicas can go to nodes 1, 2, 4, 5, 6, in zones"),
        (Replicas::Nodes(vec![3]), "node 3 is drained"),
        (Replicas::Nodes(vec![7]), "node 7 cannot be reached"),
        (Replicas::Nodes(vec![1, 1]), "named twice"),
        (Replicas::Zones(vec!["<ü> \"".into()]), "too few nodes"),
        (Replicas::Zones(vec!["a\nb".into()]), "no control character"),
    ] {
        refused(&mut world, GROUP, replicas, words);
    }
    refused(&mut world, 99, Replicas::Copies(1), "no group 99");
    world.place(GROUP, &[1, 2, 4]);
    refused(&mut world, GROUP, Replicas::Copies(1), "moving already");
}

//! Registering and adding nodes in a running cluster.

use synod::admin::{MembershipChange, NodeRegistration};
use synod::config::Member;
use synod::error::MembershipError;
use synod::propose::Outcome;

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards, Told, member};

/// Proposes an entry to the leader each millisecond, until `done`.
fn load_until(world: &mut Shards, told: &mut Vec<Told<Outcome>>, what: &str, done: impl Fn(&Shards) -> bool) {
    for _ in 0..10_000 {
        if done(world) {
            return;
        }
        let leader = (0..world.nodes.len()).find(|at| world.nodes[*at].shard.is_some() && world.leads(*at));
        told.extend(leader.map(|leader| world.propose(leader)));
        world.run(1);
    }
    panic!("{what}");
}

fn committed(told: &Told<Outcome>) -> bool {
    matches!(*told.lock().unwrap(), Some(Ok(_)))
}

/// A node's applied slot in group 1.
fn applied(world: &Shards, at: usize) -> u64 {
    world.info(at).applied_slot
}

/// The registrations that a node knows.
fn known(world: &Shards, at: usize) -> &[NodeRegistration] {
    world.nodes[at].known.list()
}

/// The registration of this member at this version.
fn introduction(Member { node, address }: Member, version: u64) -> NodeRegistration {
    NodeRegistration { node, address, witness: false, version }
}

/// The group's configuration never changes, so the learner finds its voters in no log.
fn a_learner_of_an_idle_group_knows_its_leader_and_is_ready() {
    let mut world = Shards::new(Setup::default()).led();
    let fourth = world.join();
    world.introduce(0, member(4));
    for _ in 0..2 {
        world.start(fourth);
        world.run(5000);
        let info = world.info(fourth);
        assert_eq!((info.leader, info.votes, info.phase_2), (1, false, 2));
        assert_eq!(world.shard(fourth).metrics().unready(), [""; 0]);
        world.stop(fourth);
    }
}

/// A fourth node joins a running cluster of three: it is registered at a follower, becomes a voter, and is needed for a
/// quorum. This survives a restart of all nodes with their old configs, which do not list it.
fn a_node_that_is_introduced_under_load_becomes_a_voter() {
    let mut world = Shards::new(Setup::default()).led();
    let mut told = Vec::new();
    let fourth = world.join();
    world.start(fourth);
    load_until(&mut world, &mut told, "node 1 commits nothing", |world| applied(world, 0) > 100);
    assert_eq!(applied(&world, fourth), 0, "nobody knows it");
    world.introduce(1, member(4));
    load_until(&mut world, &mut told, "not all know node 4", |world| {
        (0..4).all(|at| known(world, at) == [introduction(member(4), 1)]) && applied(world, fourth) > 100
    });
    assert!(!world.info(fourth).votes, "an introduction gives no vote");
    let change = world.change_voters(0, MembershipChange::Add(4), 5000);
    load_until(&mut world, &mut told, "node 4 gets no vote", |_| change.lock().unwrap().is_some());
    let voters = change.lock().unwrap().clone().unwrap().expect("it has caught up").voters;
    assert_eq!(voters, [1, 2, 3, 4]);
    // Three of four go on, including the new one.
    for at in 0..3 {
        world.kill(at);
        let before = applied(&world, fourth);
        load_until(&mut world, &mut told, "three of four do not go on", |world| applied(world, fourth) > before + 50);
        world.start(at);
        let before = applied(&world, fourth);
        load_until(&mut world, &mut told, "who comes back does not catch up", |world| applied(world, at) > before);
    }
    world.run(500);
    assert!(told.iter().filter(|told| committed(told)).count() > 200);
    world.agree(&[0, 1, 2, 3]);
}

/// A node is registered while another is down, and again on each side of a partition, each time with another address.
/// All nodes must converge on one registration.
fn introductions_reach_who_was_away_and_one_of_them_counts() {
    let mut world = Shards::new(Setup::default()).led();
    let fourth = world.join();
    world.kill(2);
    world.introduce(0, member(4));
    world.run(50);
    let first = [introduction(member(4), 1)];
    assert_eq!((known(&world, 1), known(&world, 2)), (&first[..], &[][..]));
    world.start(fourth);
    world.start(2);
    world.run(100);
    assert_eq!((known(&world, 2), known(&world, fourth)), (&first[..], &first[..]));
    // Both sides are told that it has moved, before they hear of each other.
    world.cut_off(1);
    let (here, there) = (Member { node: 4, ..member(8) }, Member { node: 4, ..member(7) });
    world.introduce(1, here);
    world.introduce(0, there);
    world.run(50);
    assert_eq!((known(&world, 1), known(&world, 2)), (&[introduction(here, 2)][..], &[introduction(there, 2)][..]));
    world.held.clear();
    world.run(5000);
    for at in 0..4 {
        assert_eq!(known(&world, at), [introduction(here, 2)], "node {}", at + 1);
    }
    world.agree(&[0, 1, 2, fourth]);
}

/// Node 4's config lists only node 1, and node 3 is down when it joins.
fn a_node_that_knows_only_its_seed_learns_of_all_and_needs_the_seed_no_more() {
    let mut world = Shards::new(Setup::default()).led();
    let mut told = Vec::new();
    (0..3).for_each(|at| world.advertise(at));
    world.run(50);
    world.kill(2);
    let fourth = world.join();
    world.nodes[fourth].config.members.retain(|of| [1, 4].contains(&of.node));
    world.start(fourth);
    world.advertise(fourth);
    world.introduce(0, member(4));
    let change = world.change_voters(0, MembershipChange::Add(4), 5000);
    load_until(&mut world, &mut told, "node 4 gets no vote", |_| change.lock().unwrap().is_some());
    assert_eq!(change.lock().unwrap().clone().unwrap().map(|membership| membership.voters), Ok(vec![1, 2, 3, 4]));
    for at in [0, 1, fourth] {
        world.kill(at);
    }
    for at in 1..4 {
        world.start(at);
    }
    let before = applied(&world, 1);
    load_until(&mut world, &mut told, "three of four do not go on", |world| applied(world, fourth) > before + 50);
    world.run(500);
    world.agree(&[1, 2, 3]);
}

fn no_voter_is_removed_in_favour_of_one_that_has_just_died() {
    let mut world = Shards::new(Setup::default()).led();
    world.kill(1);
    world.run(10);
    let told = world.remove_voter(0, 3, 500);
    world.run(600);
    assert_eq!(*told.lock().unwrap(), Some(Err(MembershipError::WouldStop(3))));
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_learner_of_an_idle_group_knows_its_leader_and_is_ready shows LearnersMeetNoLeader,
    a_node_that_is_introduced_under_load_becomes_a_voter,
    introductions_reach_who_was_away_and_one_of_them_counts,
    a_node_that_knows_only_its_seed_learns_of_all_and_needs_the_seed_no_more shows AddressesAreNotPassedOn,
    no_voter_is_removed_in_favour_of_one_that_has_just_died shows DeadVotersAreReachable,
};

//! Calls that any node takes, whether or not it leads or has a replica.

use synod::admin::catalog_group;
use synod::{GroupError, GroupId, GroupOutcome, Rejection};

use super::embedding::outcome;
use super::{Schedule, schedules};
use crate::shards::{MS, Setup, Shards, Told, answer, member};
use crate::sim::machine::Kind;

const GROUP: GroupId = 7;
/// It has joined later, and has no vote in the catalog.
const NEWCOMER: usize = 3;

/// Three voters, of which the first leads the catalog, and the newcomer.
fn cluster() -> Shards {
    let mut world = Shards::new(Setup { machines: Some(Kind::InMemory), ..Setup::default() }).led();
    assert_eq!(world.join(), NEWCOMER);
    world.introduce(0, member(4));
    world.run(200);
    world.start(NEWCOMER);
    world.run(1000);
    world.dial();
    world.run(2000);
    assert_eq!(world.shard(1).info(catalog_group(0)).map(|info| info.leader), Some(1));
    world
}

fn command(world: &mut Shards, at: usize, creates: bool, ms: u64) -> Told<GroupOutcome> {
    let (told, tell) = answer();
    world.shard(at).command_anywhere(GROUP, creates, ms * MS, tell);
    told
}

fn any_node_creates_and_drops_a_group_and_then_shows_it() {
    let mut world = cluster();
    for at in 0..=NEWCOMER {
        let told = command(&mut world, at, true, 5000);
        let created = outcome(&mut world, &told).unwrap();
        assert_eq!(world.shard(at).uid(GROUP), Some(created.uid), "node {}", at + 1);
        let told = command(&mut world, at, false, 5000);
        assert_eq!(outcome(&mut world, &told).unwrap().uid, created.uid);
        assert_eq!(world.shard(at).uid(GROUP), None, "node {}", at + 1);
        let told = command(&mut world, at, false, 5000);
        assert_eq!(outcome(&mut world, &told), Err(GroupError::UnknownGroup(GROUP)));
    }
}

fn one_of_all_nodes_creates_a_group_after_an_election() {
    let mut world = cluster();
    world.kill(0);
    let told = [1, 2, NEWCOMER].map(|at| command(&mut world, at, true, 10_000));
    let mut errors = told.map(|told| outcome(&mut world, &told).err());
    errors.sort_by_key(Option::is_some);
    assert_eq!(errors, [None, Some(GroupError::Exists(GROUP)), Some(GroupError::Exists(GROUP))]);
}

fn a_relayed_command_is_rejected_only_if_it_had_no_effect() {
    let mut world = cluster();
    world.held.push((0, 1));
    let told = command(&mut world, 1, true, 10_000);
    world.run(50);
    assert!(world.shard(0).uid(GROUP).is_some());
    world.kill(0);
    assert_eq!(outcome(&mut world, &told), Err(GroupError::Unknown));
    world.kill(2);
    let told = command(&mut world, 1, false, 1000);
    assert!(matches!(outcome(&mut world, &told), Err(GroupError::Rejected(Rejection::NotLeader { .. }))));
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    any_node_creates_and_drops_a_group_and_then_shows_it shows CommandsReturnBeforeTheirEffect,
    one_of_all_nodes_creates_a_group_after_an_election,
    a_relayed_command_is_rejected_only_if_it_had_no_effect,
};

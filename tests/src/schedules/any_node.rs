//! Calls that any node takes, whether or not it leads or has a replica.

use std::sync::Arc;

use synod::admin::{GroupOutcome, catalog_group};
use synod::error::{GroupError, Rejection};
use synod::simulation::SimCall;
use synod::{CommittedBatch, Consistency, GroupId, MachineError, StateMachine};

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
    let token = world.now_ns + at as u64;
    world.shard(at).command_anywhere(GROUP, creates, token, ms * MS, tell);
    told
}

/// Delivers one link's messages at a time, so that the node has received nothing since its response.
fn outcome_at_once(world: &mut Shards, at: usize, told: &Told<GroupOutcome>) -> GroupOutcome {
    for _ in 0..20_000 {
        world.turn(at);
        if let Some(outcome) = told.lock().unwrap().take() {
            return outcome;
        }
        match world.due() {
            Some((from, to)) => world.deliver_one(from, to),
            None => world.run(1),
        }
    }
    panic!("every call is answered")
}

fn any_node_creates_and_drops_a_group_and_then_shows_it() {
    let mut world = cluster();
    for at in 0..=NEWCOMER {
        let told = command(&mut world, at, true, 5000);
        let created = outcome_at_once(&mut world, at, &told).unwrap();
        assert_eq!(world.shard(at).uid(GROUP), Some(created.uid), "node {}", at + 1);
        let told = command(&mut world, at, false, 5000);
        assert_eq!(outcome_at_once(&mut world, at, &told).unwrap().uid, created.uid);
        assert_eq!(world.shard(at).uid(GROUP), None, "node {}", at + 1);
        let told = command(&mut world, at, false, 5000);
        assert_eq!(outcome(&mut world, &told), Err(GroupError::UnknownGroup(GROUP)));
        world.run(100);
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

/// Node 2 creates the group, and the catalog's leader dies before its response has arrived.
fn lose_response(world: &mut Shards, ms: u64) -> Told<GroupOutcome> {
    world.held.push((0, 1));
    let told = command(world, 1, true, ms);
    world.run(50);
    assert!(world.shard(0).uid(GROUP).is_some());
    world.kill(0);
    told
}

fn a_creation_whose_response_is_lost_succeeds_at_the_next_leader() {
    let mut world = cluster();
    let told = lose_response(&mut world, 10_000);
    let rival = command(&mut world, 2, true, 10_000);
    let created = outcome_at_once(&mut world, 1, &told).unwrap();
    assert_eq!(world.shard(1).uid(GROUP), Some(created.uid));
    assert_eq!(outcome(&mut world, &rival), Err(GroupError::Exists(GROUP)));
}

/// The quorum is lost during the read of the catalog, before the retry, or after it.
fn a_node_that_has_seen_its_creation_reports_it_without_a_leader() {
    for ms in (10..=100).step_by(10) {
        let mut world = cluster();
        world.held.push((0, 1));
        let told = command(&mut world, 1, true, 1000);
        world.run(50);
        world.lose(0, 1);
        world.lose(1, 0);
        world.held.clear();
        world.run(20);
        world.dial();
        world.run(ms);
        world.kill(0);
        world.kill(2);
        let created = outcome(&mut world, &told).unwrap();
        assert_eq!(world.shard(1).uid(GROUP), Some(created.uid), "after {ms} ms");
    }
}

fn a_repeated_creation_does_not_undo_a_drop() {
    let mut world = cluster();
    world.held.push((0, 1));
    let creation = command(&mut world, 1, true, 20_000);
    world.run(50);
    let drop = command(&mut world, 0, false, 1000);
    let dropped = outcome(&mut world, &drop).unwrap();
    world.kill(0);
    world.kill(2);
    world.start(2);
    world.dial();
    assert_eq!(outcome(&mut world, &creation).unwrap().uid, dropped.uid);
    assert_eq!(world.shard(1).uid(GROUP), None);
}

fn a_drop_whose_response_is_lost_is_not_repeated() {
    let mut world = cluster();
    let creation = command(&mut world, 0, true, 1000);
    outcome(&mut world, &creation).unwrap();
    world.run(100);
    world.held.push((0, 1));
    let drop = command(&mut world, 1, false, 10_000);
    world.run(50);
    world.kill(0);
    assert_eq!(outcome(&mut world, &drop), Err(GroupError::Unknown));
    world.run(5000);
    assert_eq!(world.shard(1).uid(GROUP), None);
}

fn a_relayed_command_is_rejected_only_if_it_had_no_effect() {
    let mut world = cluster();
    let told = lose_response(&mut world, 3000);
    world.kill(2);
    assert_eq!(outcome(&mut world, &told), Err(GroupError::Unknown));
    let told = command(&mut world, 1, false, 1000);
    assert!(matches!(outcome(&mut world, &told), Err(GroupError::Rejected(Rejection::NotLeader { .. }))));
}

/// Responds to queries with its last entry.
struct Register(Vec<u8>);

impl StateMachine for Register {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.0 = batch.entries.iter().last().unwrap_or_default().into();
        Ok(())
    }

    fn query_bytes(&self, _: &[u8]) -> Result<Vec<u8>, MachineError> {
        Ok(self.0.clone())
    }
}

/// The response to one attempt, if it comes within 100 ms.
fn query(world: &mut Shards, at: usize, consistency: Consistency) -> Option<Vec<u8>> {
    let (told, tell) = answer();
    world.shard(at).log_call(1, SimCall::query(consistency, b""), tell);
    world.run(100);
    told.lock().unwrap().as_ref()?.response().map(Vec::from)
}

fn a_query_keeps_its_consistency_at_a_lagging_replica_and_at_a_witness() {
    const WITNESS: usize = 2;
    for apply_threads in [false, true] {
        let world = Shards::new(Setup { apply_threads, ..Setup::default() });
        let mut world = world.configured(|config| config.witnesses = vec![3]);
        world.machines = Some(Arc::new(|_| Ok(Some(Box::new(Register(Vec::new()))))));
        let mut world = world.led();
        world.propose_in(1, 0, b"old");
        world.run(1000);
        world.nodes[1].misses = world.shard(1).uid(1);
        let written = world.propose_in(1, 0, b"new");
        assert_eq!(outcome(&mut world, &written).unwrap().first_index, 2);
        assert_eq!(query(&mut world, 1, Consistency::Stale), Some(b"old".into()));
        for consistency in [Consistency::Linearizable, Consistency::Quorum, Consistency::AtLeast(2)] {
            assert_eq!(query(&mut world, 1, consistency), None, "{consistency:?}");
            assert_eq!(query(&mut world, WITNESS, consistency), Some(b"new".into()), "{consistency:?}");
        }
    }
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    any_node_creates_and_drops_a_group_and_then_shows_it shows CommandsReturnBeforeTheirEffect,
    one_of_all_nodes_creates_a_group_after_an_election,
    a_creation_whose_response_is_lost_succeeds_at_the_next_leader,
    a_node_that_has_seen_its_creation_reports_it_without_a_leader shows RetriedCreationsForgetTheirDoubt,
    a_repeated_creation_does_not_undo_a_drop,
    a_drop_whose_response_is_lost_is_not_repeated,
    a_relayed_command_is_rejected_only_if_it_had_no_effect,
    a_query_keeps_its_consistency_at_a_lagging_replica_and_at_a_witness shows QueriesAreStale,
};

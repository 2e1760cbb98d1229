//! Nothing carries over from one group to the next: neither a state machine's data, nor memory.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use synod::machine::MachineFactory;
use synod::{CommittedBatch, MachineError, StateMachine};

use super::embedding::{outcome, submit};
use super::{Schedule, failure_of, schedules};
use crate::shards::{Setup, Shards};
use crate::sim::machine::{Kind, Machine};

/// Has the data of an earlier cluster with the same id, and so the same uid, from its second start on.
struct Restored(u128, u64);

impl StateMachine for Restored {
    fn stored_uid(&self) -> Option<u128> {
        Some(self.0)
    }

    fn durable_index(&self) -> u64 {
        self.1
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }
}

fn a_machine_that_is_ahead_of_its_groups_history_stops_its_node() {
    let mut world = Shards::new(Setup::default());
    let uid = Shards::new(Setup::default()).led().shard(0).uid(1).expect("the group exists");
    let machines = |index| -> MachineFactory { Arc::new(move |_| Ok(Some(Box::new(Restored(uid, index))))) };
    world.machines = Some(machines(0));
    let mut world = world.led();
    (0..3).for_each(|at| world.kill(at));
    world.machines = Some(machines(5));
    let restart = || {
        (0..3).for_each(|at| world.start(at));
        world.run(5000);
    };
    let failure = failure_of(AssertUnwindSafe(restart)).expect_err("a node stops");
    assert!(failure.contains("reports durable index 5, but the group's history ends at index 0"), "{failure}");
}

fn dropped_groups_do_not_grow_the_table() {
    let mut world = Shards::lone(1, |_| ());
    world.run(2000);
    let before = world.shard(0).table_len();
    for (group, creates) in (9..60).flat_map(|group| [(group, true), (group, false)]) {
        let told = world.change_groups(0, group, creates, 5000);
        world.run_until(5000, |_| told.lock().unwrap().is_some());
        assert!(matches!(*told.lock().unwrap(), Some(Ok(_))), "{told:?}");
    }
    assert!(world.shard(0).table_len() <= before + 2);
}

/// Three nodes with group 9, whose state machines are in memory and run on apply threads.
pub(super) fn with_dynamic_group(setup: Setup) -> Shards {
    let mut world = Shards::new(Setup { apply_threads: true, ..setup });
    world.machines = Some(Arc::new(|group| {
        Ok(Some(Box::new(Machine {
            kind: Kind::InMemory,
            group,
            held: Arc::default(),
            delivered: Arc::default(),
            asked: 0,
        })))
    }));
    let mut world = world.led();
    world.change_groups(0, 9, true, 1000);
    world.run(1000);
    world
}

fn a_node_is_not_ready_while_a_dropped_groups_machine_blocks_its_successor() {
    let mut world = with_dynamic_group(Setup::default());
    world.nodes[2].blocked.push(9);
    world.propose_in(9, 0, b"entry");
    for creates in [false, true] {
        world.run(1000);
        world.change_groups(0, 9, creates, 1000);
    }
    world.run(1000);
    assert!(world.leads_in(9, 0) && !world.shard(2).metrics().unready().is_empty());
    world.nodes[2].blocked.clear();
    world.run(3000);
    assert!(world.shard(2).metrics().unready().is_empty());
}

fn a_submission_ends_with_its_group_although_its_node_sees_only_the_successor() {
    let mut world = with_dynamic_group(Setup::default());
    world.cut_off(2);
    let told = submit(&mut world, 2, 9, b"entry", 10_000);
    for creates in [false, true] {
        let changed = world.change_groups(0, 9, creates, 5000);
        outcome(&mut world, &changed).unwrap();
        world.run(100);
    }
    world.held.clear();
    assert_eq!(outcome(&mut world, &told), Err(synod::error::Rejection::GroupDropped.into()));
}

pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_machine_that_is_ahead_of_its_groups_history_stops_its_node shows MachinesMayBeAhead,
    dropped_groups_do_not_grow_the_table,
    a_node_is_not_ready_while_a_dropped_groups_machine_blocks_its_successor shows BlockedSuccessorsAreReady,
    a_submission_ends_with_its_group_although_its_node_sees_only_the_successor shows SubmissionsFollowTheId,
};

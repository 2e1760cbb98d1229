//! Nothing carries over from one group to the next: neither a state machine's data, nor memory.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use synod::{CommittedBatch, MachineError, StateMachine};

use super::{Schedule, failure_of, schedules};
use crate::shards::{Setup, Shards};

/// A state machine whose data is from another cluster.
struct Restored;

impl StateMachine for Restored {
    fn durable_index(&self) -> u64 {
        5
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }
}

fn a_machine_that_is_ahead_of_its_groups_history_stops_its_node() {
    let mut world = Shards::new(Setup::default());
    world.machines = Some(Arc::new(|_| Ok(Some(Box::new(Restored)))));
    let failure = failure_of(AssertUnwindSafe(|| world.led().run(2000))).expect_err("a node stops");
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

pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_machine_that_is_ahead_of_its_groups_history_stops_its_node shows MachinesMayBeAhead,
    dropped_groups_do_not_grow_the_table,
};

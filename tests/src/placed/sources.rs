//! Catch-up in a group of which only one follower can take a checkpoint.

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use synod::placement::{PlacementCommand, Replicas};
use synod::{Checkpoint, CommittedBatch, MachineError, StateMachine};

use super::World;
use crate::shards::Setup;

const GROUP: u64 = 2;

/// Counts entries, and takes checkpoints on demand if it is on the `able` node.
struct Counter {
    index: u64,
    node: usize,
    able: Arc<AtomicUsize>,
}

impl StateMachine for Counter {
    fn durable_index(&self) -> u64 {
        self.index
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.index += batch.entries.len() as u64;
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoints_on_demand(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        if self.able.load(Ordering::Relaxed) == self.node { Ok(Box::new(Vec::new())) } else { Err("on purpose".into()) }
    }

    fn restore(&mut self, index: u64, _: &mut dyn Read) -> Result<(), MachineError> {
        self.index = index;
        Ok(())
    }
}

pub(super) fn a_lagging_replica_turns_to_the_follower_that_can_take_a_checkpoint() {
    for (distance, is_move) in [(1, true), (2, true), (1, false), (2, false)] {
        let setup = Setup { segment_bytes: 256 << 10, ..Setup::default() };
        let mut world = World::with(setup, 4, false, |config| (config.retain_mib, config.hold_entries) = (0, 0));
        let able = Arc::new(AtomicUsize::new(usize::MAX));
        for node in 0..4 {
            let able = Arc::clone(&able);
            world.shards.machines = Some(Arc::new(move |group| {
                Ok((group == GROUP).then(|| Box::new(Counter { index: 0, node, able: Arc::clone(&able) }) as _))
            }));
            world.shards.kill(node);
            world.shards.start(node);
        }
        world.run(3000);
        world
            .order(PlacementCommand::Create { group: GROUP, replicas: Replicas::Nodes(vec![1, 2, 3]), phase_2: 0 })
            .unwrap();
        world.settle();
        let leader = world.leader(GROUP).unwrap();
        able.store((leader + distance) % 3, Ordering::Relaxed);
        let lagging = if is_move { 3 } else { (leader + 3 - distance) % 3 };
        world.shards.kill(lagging);
        for _ in 0..60 {
            world.shards.submit(GROUP, leader, &[1; 20 << 10]);
            world.run(30);
        }
        assert!(world.shards.shard(leader).info(GROUP).unwrap().first_index > 1, "the log is trimmed");
        world.shards.start(lagging);
        if is_move {
            world.run(1000);
            world.place(GROUP, &[1, 2, 3, 4]);
        }
        world.wait("a checkpoint from the follower", |world| {
            if world.steps.is_multiple_of(10) {
                world.shards.submit(GROUP, leader, b"entry");
            }
            world.shards.shard(lagging).info(GROUP).is_some_and(|info| info.votes && info.checkpoint_index >= 60)
        });
    }
}

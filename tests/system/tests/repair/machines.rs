//! Repair of groups whose state machines have their own storage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use synod::placement::{PlacementCommand, Replicas};
use synod::{CommittedBatch, Consistency, MachineError, StateMachine};

use super::*;

const GROUP: GroupId = 9;

/// Counts entries in a storage that outlives its node.
struct Counter(Arc<AtomicU64>);

impl StateMachine for Counter {
    fn durable_index(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.0.fetch_add(batch.entries.len() as u64, Ordering::SeqCst);
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoints_on_demand(&self) -> bool {
        true
    }
}

fn options(storage: &Arc<AtomicU64>) -> Options {
    let storage = Arc::clone(storage);
    let machine =
        move |group| Ok((group == GROUP).then(|| Box::new(Counter(Arc::clone(&storage))) as Box<dyn StateMachine>));
    Options { machines: Some(Arc::new(machine)), ..Options::default() }
}

#[test]
fn a_group_collected_without_its_state_says_so_and_serves_once_the_state_is_copied() {
    let mut cluster = Cluster::prepare(4, |config| (config.segment_mib, config.retain_mib) = (4, 4));
    let storages: [Arc<AtomicU64>; 4] = Default::default();
    (1..).zip(&storages).for_each(|(node, storage)| cluster.start_with(node, options(storage)));
    let create = PlacementCommand::Create { group: GROUP, replicas: Replicas::Nodes(vec![2]), phase_2: 0 };
    wait_until("the group", || {
        (1..=4).for_each(|node| drop(cluster.node(node).place_replicas(create.clone(), PATIENCE).wait()));
        cluster.node(2).info(GROUP).is_some()
    });
    wait_until("a trimmed log", || {
        commit_in(&cluster.node(2), GROUP, &"x".repeat(400_000));
        cluster.node(2).info(GROUP).is_some_and(|info| info.first_index > 1)
    });
    // A trimmed segment is read again at a start, until it has been recycled.
    (0..30).for_each(|_| commit_in(&cluster.node(2), GROUP, &"x".repeat(400_000)));
    (1..=4).for_each(|node| cluster.stop_node(node));

    let (new, with) = (renewed(&cluster.configs[0], new_cluster_id()), vec![cluster.configs[1].dir.clone()]);
    let repair = Repair::examine(&cluster.configs[0], &RepairOptions { with, ..RepairOptions::default() }).unwrap();
    assert!(repair.missing_state(GROUP).is_some_and(|text| text.contains("from node 2")), "{:?}", repair.findings());
    assert_eq!(repair.missing_state(1), None);
    repair.carry_out(&new, &RepairNote { seconds: 0, command: "test".into() }).unwrap();

    let bare = Node::start(new.clone(), Options::default()).map(drop).unwrap_err().to_string();
    assert!(bare.contains("was written with a state machine"), "{bare}");
    let node = Node::start(new.clone(), options(&storages[0])).unwrap();
    let (handle, timeout) = (node.handle(), Duration::from_millis(300));
    commit(&handle, "other groups serve");
    assert!(handle.propose(GROUP, b"x").wait().unwrap_err().to_string().contains("lacks its state"));
    wait_until("a submitter hears why", || {
        handle.submit(GROUP, b"x", timeout).wait().unwrap_err().to_string().contains("lacks its state")
    });
    let why = "the state machine of group 9 needs index 1";
    wait_until("a reader hears why", || {
        handle.read_index(GROUP, Consistency::Linearizable, timeout).wait().unwrap_err().to_string().contains(why)
    });
    wait_until("the operator hears why", || node.metrics().problems().concat().contains(why));
    drop(node);

    let before = storages[1].load(Ordering::SeqCst);
    let node = Node::start(new, options(&storages[1])).unwrap();
    commit_in(&node.handle(), GROUP, "with node 2's data");
    assert_eq!(storages[1].load(Ordering::SeqCst), before + 1);
}

//! Real nodes: reads at every consistency level, leadership transfer, resignation, the preferred leader, and leader
//! events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use synod::config::DiskBackend;
use synod::error::{ProposeError, TransferError};
use synod::log_store::DiskOp;
use synod::machine::MachineFactory;
use synod::simulation::FailingStore;
use synod::{CommittedBatch, Consistency, Entries, Event, Handle, Node, NodeId, Options, ReadError, StateMachine};
use synod_sim::{Cluster, PATIENCE, wait_until};

const SOON: Duration = Duration::from_secs(20);

/// Counts entries.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        self.0 += batch.entries.len() as u64;
        Ok(())
    }
}

/// Transfers a group from its current leader, once the other node is there.
fn hand_over(cluster: &Cluster, group: u64, to: NodeId) {
    wait_until("the other node takes over", || {
        cluster.leader(group).transfer_leadership(group, to, SOON).wait() == Ok(())
    });
}

#[test]
fn every_node_reads_what_was_acknowledged_before() {
    let cluster = Cluster::start(3, |c| c.groups = 2);
    for sequence in 1..=20 {
        cluster.commit(1, 1, sequence, &Entries::one(b"entry").unwrap());
        for consistency in [Consistency::Linearizable, Consistency::Quorum, Consistency::AtLeast(sequence)] {
            let node = 1 + sequence % 3;
            let point = cluster.node(node).read_index(1, consistency, SOON).wait().expect("a quorum is well");
            assert_eq!(point.index, sequence, "{consistency:?} on node {node}");
        }
    }
    let stale = cluster.node(1).read_index(1, Consistency::Stale, Duration::ZERO).wait().expect("it asks nobody");
    assert!(stale.index <= 20 && stale.epoch.is_none());
    let ahead = cluster.node(1).read_index(1, Consistency::AtLeast(21), Duration::from_millis(50)).wait();
    assert_eq!(ahead, Err(ReadError::TimedOut));
    let absent = cluster.node(1).read_index(9, Consistency::Stale, SOON).wait();
    assert_eq!(absent, Err(ReadError::UnknownGroup(9)));
}

#[test]
fn a_leader_holds_a_lease_once_it_is_read() {
    let cluster = Cluster::start(3, |config| config.quorum_reads = false);
    cluster.commit(1, 1, 1, &Entries::one(b"entry").unwrap());
    let leader = cluster.leader(1);
    for _ in 0..200 {
        leader.read_index(1, Consistency::Linearizable, SOON).wait().expect("a quorum is well");
        if leader.info(1).is_some_and(|info| info.lease) {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("there is never a lease");
}

#[test]
fn a_query_sees_its_machine_at_the_point() {
    let mut cluster = Cluster::start(1, |_| {});
    cluster.stop_node(1);
    let machines: MachineFactory = Arc::new(|_| Ok(Some(Box::new(Counter::default()) as Box<dyn StateMachine>)));
    let options = Options { machines: Some(machines), ..Options::default() };
    cluster.nodes[0] = Some(Node::start(cluster.configs[0].clone(), options).expect("it starts"));
    for sequence in 1..=5 {
        cluster.commit(1, 1, sequence, &Entries::one(b"entry").unwrap());
        let counted = cluster.node(1).query(1, Consistency::Linearizable, SOON, |machine: &Counter| machine.0).wait();
        assert_eq!(counted, Ok(sequence));
    }
    struct Other;
    impl StateMachine for Other {
        fn durable_index(&self) -> u64 {
            0
        }
        fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
            Ok(())
        }
    }
    let counted = cluster.node(1).query(1, Consistency::Stale, SOON, |_: &Other| ()).wait();
    assert_eq!(counted, Err(ReadError::NoMachine));
}

#[test]
fn leadership_goes_where_it_is_sent_and_listeners_hear_of_it() {
    let mut cluster = Cluster::start(3, |c| c.preferred_leader = Some(1));
    cluster.stop_node(3);
    let heard = cluster.start_with_events(3, None);
    cluster.commit(1, 1, 1, &Entries::one(b"before").unwrap());
    hand_over(&cluster, 1, 3);
    cluster.commit(1, 1, 2, &Entries::one(b"after").unwrap());
    assert_eq!(cluster.log(1, 1, 2), [b"before".to_vec(), b"after".to_vec()]);
    heard.wait(1, |event| matches!(event, Event::LeaderChanged { group: 1, leader: Some(3), .. }));
    let unknown = cluster.leader(1).transfer_leadership(1, 9, SOON).wait();
    assert!(matches!(unknown, Err(TransferError::NotReady(9) | TransferError::NotLeader { .. })), "{unknown:?}");
}

#[test]
fn a_group_goes_back_to_the_node_that_prefers_it() {
    let mut cluster = Cluster::start(3, |c| c.preferred_leader = Some(2));
    cluster.commit(1, 1, 1, &Entries::one(b"entry").unwrap());
    cluster.stop_node(2);
    cluster.commit(1, 1, 2, &Entries::one(b"entry").unwrap());
    cluster.start_node(2);
    // The node must have been healthy for a while first, and after a failed attempt the next one comes half a minute later.
    let end = Instant::now() + 5 * PATIENCE;
    while cluster.leader(1).node() != 2 {
        assert!(Instant::now() < end, "node 2 never leads again");
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Proposes at whichever node leads until `done` is set. Returns the outcomes that were neither a commit nor a refusal.
fn propose_until(done: &AtomicBool, nodes: &[Handle], group: u64) -> Vec<ProposeError> {
    let (mut unknown, mut node) = (Vec::new(), 0);
    while !done.load(Ordering::Relaxed) {
        match nodes[node].propose(group, b"entry").wait() {
            Ok(_) => {}
            Err(ProposeError::Rejected(_)) => {
                node = (node + 1) % nodes.len();
                std::thread::sleep(Duration::from_millis(1));
            }
            Err(error) => unknown.push(error),
        }
    }
    unknown
}

/// Runs `stop` under load on the groups 1 and 2, and checks that no outcome is unknown.
fn stop_under_load(cluster: &mut Cluster, stop: impl FnOnce(&mut Cluster)) {
    let (done, nodes) = (AtomicBool::new(false), cluster.handles());
    std::thread::scope(|scope| {
        let (done, nodes) = (&done, &nodes);
        let loads = [1, 2].map(|group| scope.spawn(move || propose_until(done, nodes, group)));
        for group in [1, 2] {
            wait_until("all nodes have entries", || nodes.iter().all(|of| of.info(group).unwrap().next_index > 20));
        }
        stop(cluster);
        done.store(true, Ordering::Relaxed);
        assert_eq!(loads.map(|load| load.join().unwrap()), [[], []]);
    });
}

#[test]
fn a_node_that_shuts_down_hands_all_its_groups_over_first() {
    const GROUPS: u64 = 300;
    let mut cluster = Cluster::start(3, |c| (c.groups, c.shards, c.preferred_leader) = (GROUPS, 2, Some(1)));
    (1..=GROUPS).for_each(|group| drop(cluster.leader(group)));
    let (old, mut still_led) = (cluster.leader(1), 0);
    stop_under_load(&mut cluster, |cluster| {
        cluster.nodes[old.node() as usize - 1].as_ref().unwrap().prepare_shutdown();
        still_led = (1..=GROUPS).filter(|group| old.info(*group).unwrap().epoch > 0).count();
        cluster.stop_node(old.node());
    });
    assert_eq!(still_led, 0);
    cluster.commit(1, 1, 1, &Entries::one(b"after").unwrap());
}

#[test]
fn nodes_that_shut_down_together_leave_no_outcome_unknown() {
    let mut cluster = Cluster::start(3, |c| c.groups = 2);
    stop_under_load(&mut cluster, |cluster| {
        std::thread::scope(|scope| {
            cluster.nodes.iter_mut().filter_map(Option::take).for_each(|node| drop(scope.spawn(|| node.shutdown())));
        });
    });
}

#[test]
fn a_leader_with_a_slow_disk_says_so_and_hands_over() {
    let mut cluster = Cluster::prepare(3, |c| c.preferred_leader = Some(1));
    let (is_slow, (report, events)) = (Arc::new(AtomicBool::new(false)), std::sync::mpsc::channel());
    let delays = Arc::clone(&is_slow);
    let store = FailingStore::new(Arc::new(DiskBackend::Uring), move |op| {
        if matches!(op, DiskOp::Write { .. }) && delays.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(200));
        }
        None
    });
    let listener = Arc::new(move |event: &Event| drop(report.send(event.clone())));
    let options = Options { log_store: Some(Arc::new(store)), events: Some(listener), ..Options::default() };
    cluster.nodes[0] = Some(Node::start(cluster.configs[0].clone(), options).unwrap());
    (2..=3).for_each(|node| cluster.start_node(node));
    hand_over(&cluster, 1, 1);
    is_slow.store(true, Ordering::Relaxed);
    wait_until("the disk is found to be slow", || {
        let _ = cluster.leader(1).propose(1, b"entry").wait();
        events.try_iter().any(|event| event == Event::DiskSlow { shard: 0 })
    });
    wait_until("another node leads", || cluster.leader(1).node() != 1);
    is_slow.store(false, Ordering::Relaxed);
    wait_until("the disk has recovered", || events.try_iter().any(|event| event == Event::DiskRecovered { shard: 0 }));
}

//! Apply threads, submissions and async calls, on real nodes.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use futures_util::StreamExt;
use synod::error::{ProposeError, Rejection};
use synod::propose::Session;
use synod::{CommittedBatch, Consistency, Entries, MachineError, Node, Options, ReadError, StateMachine, SubmitError};
use synod_sim::{Cluster, PATIENCE, wait_until};

/// Counts its entries, and answers each with the count. Some entries make it block, panic, or answer at length.
struct Counter {
    count: u64,
    /// `block` waits until it gets this lock.
    gate: Arc<Mutex<()>>,
}

impl StateMachine for Counter {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in batch.iter() {
            self.count += 1;
            match entry {
                b"block" => drop(self.gate.lock()),
                b"sleep" => std::thread::sleep(Duration::from_millis(150)),
                b"panic" => panic!("it has lost count"),
                _ => {}
            }
            batch.answer(index, || match entry {
                b"huge" => vec![7; 100 << 20],
                b"long" => self.count.to_le_bytes().repeat(4 << 10),
                _ => self.count.to_le_bytes().into(),
            });
        }
        Ok(())
    }
}

fn counting(apply_threads: usize, gate: &Arc<Mutex<()>>) -> Options {
    let gate = Arc::clone(gate);
    let machine = move |_| Ok(Some(Box::new(Counter { count: 0, gate: Arc::clone(&gate) }) as _));
    Options { machines: Some(Arc::new(machine)), apply_threads, ..Options::default() }
}

fn count_in(answer: Option<Vec<u8>>) -> u64 {
    u64::from_le_bytes(answer.unwrap().try_into().unwrap())
}

#[test]
fn a_machine_that_blocks_holds_up_neither_its_neighbours_nor_a_stop() {
    let (mut cluster, gate) = (Cluster::prepare(1, |config| config.groups = 2), Arc::default());
    cluster.start_with(1, counting(2, &gate));
    let (node, closed) = (cluster.leader(1), gate.lock().unwrap());
    let blocked = node.propose(1, b"block");
    wait_until("a commit", || node.info(1).unwrap().next_index == 2);
    assert_eq!(count_in(node.submit(2, b"x", PATIENCE).wait().unwrap().answer), 1);
    let count = |group, timeout| node.query(group, Consistency::Linearizable, timeout, |of: &Counter| of.count).wait();
    assert_eq!((count(1, Duration::from_millis(20)), count(2, PATIENCE)), (Err(ReadError::TimedOut), Ok(1)));
    cluster.stop_node(1);
    assert_eq!(blocked.wait(), Err(ProposeError::Unknown));
    drop(closed);
    cluster.start_with(1, counting(2, &gate));
    assert_eq!(count_in(cluster.node(1).submit(1, b"x", PATIENCE).wait().unwrap().answer), 2);
}

#[test]
fn a_machine_that_panics_on_an_apply_thread_stops_its_node_and_says_why() {
    let (mut cluster, (tell, told)) = (Cluster::prepare(1, |_| {}), mpsc::channel());
    let on_fatal = Arc::new(move |text: &str| drop(tell.send(text.to_owned())));
    cluster.start_with(1, Options { on_fatal: Some(on_fatal), ..counting(1, &Arc::default()) });
    assert!(cluster.node(1).submit(1, b"panic", PATIENCE).wait().is_err());
    let said = told.recv_timeout(PATIENCE).unwrap();
    assert!(said.contains("group 1 panicked: it has lost count"), "{said}");
}

#[test]
fn an_apply_that_holds_up_its_shard_is_counted() {
    let mut cluster = Cluster::prepare(1, |_| {});
    let too_many = Node::start(cluster.configs[0].clone(), counting(usize::MAX, &Arc::default()));
    assert!(too_many.err().unwrap().to_string().contains("`apply_threads` must be at most 1024"));
    cluster.start_with(1, counting(0, &Arc::default()));
    cluster.node(1).submit(1, b"sleep", PATIENCE).wait().unwrap();
    assert_eq!(cluster.nodes[0].as_ref().unwrap().metrics().shards[0].slow_applies, 1);
}

#[test]
fn entries_from_all_nodes_take_effect_once_while_leaders_change() {
    let mut cluster = Cluster::prepare(3, |_| {});
    (1..=3).for_each(|node| cluster.start_with(node, counting(node as usize - 1, &Arc::default())));
    let (handles, mut submitted) = (cluster.handles(), Vec::new());
    for round in 0..12 {
        submitted.extend(handles.iter().cycle().take(30).map(|node| node.submit(1, b"x", PATIENCE)));
        // Nobody waits for this one.
        drop(handles[round % 3].submit(1, b"x", PATIENCE));
        cluster.leader(1).step_down(1).wait();
    }
    let mut counts = Vec::from_iter(submitted.into_iter().map(|pending| {
        let executed = pending.wait().unwrap();
        assert_eq!(count_in(executed.answer), executed.committed.first_index);
        executed.committed.first_index
    }));
    counts.sort_unstable();
    counts.dedup();
    assert_eq!(counts.len(), 360);
    let pair = [b"a", b"b"].iter().fold(Entries::new(), |mut pair, entry| pair.push(*entry).map(|()| pair).unwrap());
    wait_until("the dropped ones", || handles[0].info(1).unwrap().next_index > 372);
    let answers = handles[1].submit_batch(1, pair, PATIENCE).wait().unwrap().answers;
    assert_eq!(Vec::from_iter(answers.into_iter().map(count_in)), [373, 374]);
}

#[test]
fn a_huge_answer_reaches_a_replica_but_not_a_witness() {
    let mut cluster = Cluster::prepare(3, |config| (config.witnesses, config.preferred_leader) = (vec![3], Some(1)));
    (1..=3).for_each(|node| cluster.start_with(node, counting(1, &Arc::default())));
    let submit = |node, entry: &[u8]| cluster.node(node).submit(1, entry, PATIENCE).wait();
    assert_eq!(count_in(submit(3, b"x").unwrap().answer), 1);
    assert_eq!(submit(2, b"huge").unwrap().answer.unwrap().len(), 100 << 20);
    assert!(matches!(submit(3, b"huge"), Err(SubmitError::AnswerLost(Some(at))) if at.first_index == 3));
}

#[test]
fn merged_submissions_at_a_witness_all_get_their_long_responses() {
    let mut cluster = Cluster::prepare(3, |config| config.witnesses = vec![3]);
    (1..=3).for_each(|node| cluster.start_with(node, counting(0, &Arc::default())));
    let witness = cluster.node(3);
    for _ in 0..3 {
        for pending in Vec::from_iter((0..100).map(|_| witness.submit(1, b"long", PATIENCE))) {
            let executed = pending.wait().unwrap();
            assert!(executed.answer.unwrap() == executed.committed.first_index.to_le_bytes().repeat(4 << 10));
        }
    }
}

#[test]
fn bad_input_gets_an_error() {
    let cluster = Cluster::start(1, |_| {});
    let (node, entry) = (cluster.leader(1), || Entries::one(b"x").unwrap());
    let rejection = |group, entry: &[u8]| node.submit(group, entry, PATIENCE).wait().unwrap_err();
    assert_eq!(rejection(1, &vec![0; (64 << 20) + 1]), Rejection::TooLarge.into());
    assert_eq!(node.submit_batch(1, Entries::new(), PATIENCE).wait().unwrap_err(), SubmitError::EmptyBatch);
    assert_eq!(node.submit(1, b"x", Duration::ZERO).wait().unwrap_err(), SubmitError::ZeroTimeout);
    cluster.leader(synod::admin::catalog_group(0));
    node.create_group(9, PATIENCE).wait().unwrap();
    node.submit(9, &vec![0; 1 << 20], Duration::MAX).wait().unwrap();
    node.drop_group(9, PATIENCE).wait().unwrap();
    for group in [0, 9, 10, u64::MAX, synod::admin::catalog_group(0)] {
        assert_eq!(rejection(group, b"x"), Rejection::UnknownGroup.into(), "group {group}");
    }
    for (id, sequence, error) in [
        (0, 1, ProposeError::SessionExpired),
        (u64::MAX, 1, ProposeError::SessionExpired),
        (2, 0, ProposeError::OutOfSession),
    ] {
        assert_eq!(node.propose_in_session(1, id, sequence, entry()).wait(), Err(error));
        assert_eq!(Session::resume(node.clone(), 1, id, sequence).propose(entry()).wait(), Err(error));
    }
}

#[test]
fn a_blocking_call_on_the_shard_that_would_answer_fails_at_once() {
    synod_sim::panics::allow("waits for that same shard");
    let cluster = Cluster::start(1, |config| (config.groups, config.shards) = (2, 2));
    let (node, inner) = (cluster.leader(1), cluster.leader(2));
    let asked = node.on_shard(1, move |_| {
        [1, 2].map(|group| std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| inner.leader(group))).ok())
    });
    assert_eq!(asked, Ok([None, Some(Some(1))]));
    node.propose(1, b"it goes on").wait().unwrap();
}

#[tokio::test]
async fn an_async_caller_needs_no_blocking_call() {
    let mut cluster = Cluster::start(3, |_| {});
    let node = cluster.node(2);
    assert!(node.wait_leader_async(1, PATIENCE).await.is_some());
    assert_eq!((node.wait_leader_async(7, Duration::from_millis(20)).await, node.leader_async(7).await), (None, None));
    let mut tail = node.subscribe(1, 1).into_stream();
    for index in 1..=3 {
        cluster.node(index).submit(1, &[index as u8], PATIENCE).await.unwrap();
        let read = tail.next().await.unwrap().unwrap();
        assert_eq!((read.first_index, Vec::from_iter(read.entries.iter())), (index, vec![&[index as u8][..]]));
    }
    assert_eq!(node.info_async(1).await.unwrap().next_index, 4);
    cluster.nodes[1].take().unwrap().shutdown_async().await;
    assert_eq!((tail.next().await.unwrap().err(), tail.next().await.is_none()), (Some(ReadError::Stopping), true));
    assert_eq!(node.wait_leader_async(1, Duration::MAX).await, None);
    assert_eq!(node.submit(1, b"late", PATIENCE).await, Err(Rejection::Stopping.into()));
}

//! The async client, against real nodes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, Stream, StreamExt};
use synod::client::{AsyncClient, CallError, Client, Connector, ErrorKind};
use synod::config::{ClusterConfig, TlsConfig};
use synod::placement::Replicas;
use synod::tls::{Access, DevAuthority, Principal};
use synod::{
    CommittedBatch, CommittedEntries, Config, Consistency, Entries, Executed, MachineError, Options, RequestId,
    StateMachine,
};
use synod_sim::relay::Relay;
use synod_sim::{Cluster, PATIENCE, SEGMENT_MIB, free_addresses};
use tokio::task::JoinHandle;

use crate::timeouts::{self, block, block_machine};

/// Answers each entry with its index and the entry itself. Some entries get long answers, are refused, or stall a relay.
struct Echo(Option<Arc<Relay>>);

impl StateMachine for Echo {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in batch.iter() {
            self.0.iter().filter(|_| entry == b"stall").for_each(|relay| relay.stand_still(true));
            batch.answer(index, || match entry {
                b"huge" => vec![0; 100 << 20],
                b"long" => vec![0; 100 << 10],
                _ => [&index.to_le_bytes(), &entry[..entry.len().min(16)]].concat(),
            });
        }
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        if entry == b"refuse" { Err("it says so".into()) } else { Ok(None) }
    }
}

fn echoing(relay: Option<Arc<Relay>>) -> Options {
    Options { machines: Some(Arc::new(move |_| Ok(Some(Box::new(Echo(relay.clone())))))), ..Options::default() }
}

fn start(nodes: u64, change: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::prepare(nodes as usize, change);
    (1..=nodes).for_each(|node| cluster.start_with(node, echoing(None)));
    cluster
}

fn client_of(cluster: impl Into<Connector>) -> AsyncClient {
    AsyncClient::new(cluster).unwrap().with_timeout(PATIENCE)
}

/// A cluster whose clients reach node 1 through a relay.
fn start_relayed(nodes: u64) -> (Cluster, Arc<Relay>, AsyncClient) {
    let mut cluster = Cluster::prepare(nodes as usize, |config| config.preferred_leader = Some(1));
    let mut relayed = cluster.configs[0].cluster();
    let relay = Arc::new(Relay::start(free_addresses(1)[0], relayed.members[0].address));
    relayed.members[0].address = relay.address();
    (1..=nodes).for_each(|node| cluster.start_with(node, echoing(Some(Arc::clone(&relay)))));
    synod_sim::wait_until("node 1 leads", || cluster.leader(1).node() == 1);
    (cluster, relay, client_of(relayed))
}

/// The index of an entry that has got its own answer.
fn index_of(outcome: Result<Executed, CallError>, entry: &[u8]) -> u64 {
    let Executed { committed, answer } = outcome.unwrap();
    assert_eq!(answer.unwrap(), [&committed.first_index.to_le_bytes(), &entry[..entry.len().min(16)]].concat());
    committed.first_index
}

async fn submit(client: &AsyncClient, group: u64, entry: &[u8]) -> u64 {
    index_of(client.submit(group, entry).await, entry)
}

fn kind<T: std::fmt::Debug>(outcome: Result<T, CallError>) -> ErrorKind {
    outcome.unwrap_err().kind()
}

/// Adds a subscription's entries to a log until that has `count`.
async fn follow(
    tail: &mut (impl Stream<Item = Result<CommittedEntries, CallError>> + Unpin),
    log: &mut Vec<Vec<u8>>,
    count: u64,
) {
    while (log.len() as u64) < count {
        let read = tail.next().await.unwrap().unwrap();
        assert_eq!(read.first_index, log.len() as u64 + 1);
        log.extend(read.entries.iter().map(<[u8]>::to_vec));
    }
}

#[tokio::test]
async fn a_first_write_needs_only_a_quorum_after_restarts() {
    let mut cluster = start(3, |config| config.groups = 2);
    // The first request id of group 2 shows that its leader has heard from both peers.
    submit(&client_of(cluster.configs[0].cluster()), 2, b"other").await;
    cluster.stop_node(3);
    for node in [1, 2, 1, 2] {
        cluster.stop_node(node);
        cluster.start_with(node, echoing(None));
    }
    assert_eq!(submit(&client_of(cluster.configs[0].cluster()), 1, b"first").await, 1);
}

#[tokio::test]
async fn concurrent_calls_take_effect_once_and_a_subscription_goes_on_while_leaders_restart() {
    const TASKS: u64 = 200;
    const ROUNDS: u64 = 3;
    let mut cluster = start(3, |_| {});
    let client = client_of(cluster.configs[0].cluster());
    let (mut tail, mut log, mut written) = (client.subscribe(1, 0), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let tasks = Vec::from_iter((0..TASKS).map(|task| {
            let (client, entry) = (client.clone(), format!("{round} {task}").into_bytes());
            tokio::spawn(async move { (submit(&client, 1, &entry).await, entry) })
        }));
        follow(&mut tail, &mut log, round * TASKS + 1).await;
        let leader = cluster.leader(1).node();
        cluster.stop_node(leader);
        written.extend(join_all(tasks).await.into_iter().map(Result::unwrap));
        cluster.start_with(leader, echoing(None));
    }
    assert_eq!(client.read_index(1, Consistency::Linearizable).await.unwrap(), ROUNDS * TASKS);
    (1..=3).for_each(|node| cluster.stop_node(node));
    (1..=3).for_each(|node| cluster.start_with(node, echoing(None)));
    written.push((submit(&client, 1, b"last").await, b"last".to_vec()));
    follow(&mut tail, &mut log, ROUNDS * TASKS + 1).await;
    written.sort();
    assert_eq!(written, Vec::from_iter((1..).zip(log)));
}

#[tokio::test]
async fn an_entry_whose_node_falls_silent_gets_its_first_answer_from_another() {
    let (_cluster, relay, client) = start_relayed(3);
    assert_eq!(submit(&client, 1, b"stall").await, 1);
    assert_eq!(submit(&client, 1, b"next").await, 2);
    let read = client.read(1, 1, Consistency::Linearizable).await.unwrap();
    assert_eq!(Vec::from_iter(read.entries.iter()), [&b"stall"[..], b"next"]);
    relay.stand_still(false);
}

/// The leader forgets ids long before the other nodes' retry window ends, as if the client's clock had stood still.
#[tokio::test]
async fn a_forgotten_batch_is_not_applied_again_and_a_new_one_is_never_too_old() {
    let mut cluster =
        Cluster::prepare(3, |config| (config.preferred_leader, config.request_id_seconds) = (Some(1), 600));
    cluster.configs[0].request_id_seconds = 2;
    let mut relayed = cluster.configs[0].cluster();
    let relays =
        Vec::from_iter(
            relayed.members.iter_mut().zip(free_addresses(3)).map(|(member, address)| {
                Arc::new(Relay::start(address, std::mem::replace(&mut member.address, address)))
            }),
        );
    (1..=3).for_each(|node| cluster.start_with(node, echoing(Some(Arc::clone(&relays[node as usize - 1])))));
    synod_sim::wait_until("node 1 leads", || cluster.leader(1).node() == 1);
    let (leader, idle) = (cluster.node(1), client_of(cluster.configs[0].cluster()));
    assert_eq!(submit(&idle, 1, b"first").await, 1);

    let client = client_of(relayed);
    let mut stalled = Box::pin(client.submit(1, b"stall"));
    assert!((&mut stalled).now_or_never().is_none());
    idle.read_index(1, Consistency::AtLeast(2)).await.unwrap();
    let later = leader.new_request_id(1, PATIENCE).wait().unwrap();
    synod_sim::wait_until("the expiry", || {
        leader.submit_once(1, later, b"later", PATIENCE).wait() == Err(synod::SubmitError::IdExpired)
    });
    relays[1..].iter().for_each(|relay| relay.stand_still(false));
    let error = stalled.await.unwrap_err();
    assert_eq!(submit(&idle, 1, b"next").await, 4);
    assert!(error.kind() == ErrorKind::OutcomeUnknown && error.to_string().contains("forgotten"), "{error}");
}

#[tokio::test]
async fn a_request_that_arrives_after_its_deadline_has_no_effect() {
    let (_cluster, relay, client) = start_relayed(1);
    assert_eq!(submit(&client, 1, b"first").await, 1);
    relay.stand_still(true);
    let (hasty, id) = (client.with_timeout(Duration::from_millis(100)), RequestId { client: 7, sequence: 1 });
    assert_eq!(kind(hasty.submit_once(1, id, b"late").await), ErrorKind::OutcomeUnknown);
    relay.stand_still(false);
    assert_eq!(submit(&client, 1, b"second").await, 2);
}

#[tokio::test]
async fn a_callers_own_id_takes_effect_once_for_all_clients() {
    let cluster = start(1, |_| {});
    let [one, other] = [(); 2].map(|()| client_of(cluster.configs[0].cluster()));
    let id = |sequence| RequestId { client: u128::MAX, sequence };
    for client in [&one, &other] {
        assert_eq!(index_of(client.submit_once(1, id(5), b"pay").await, b"pay"), 1);
    }
    assert_eq!(kind(one.submit_once(1, id(5), b"other").await), ErrorKind::IdReused);
    assert_eq!(index_of(one.submit_once(1, id(u32::MAX), b"pay").await, b"pay"), 2);
    assert_eq!(kind(other.submit_once(1, id(5), b"pay").await), ErrorKind::OutcomeUnknown);
}

#[tokio::test]
async fn a_refusal_a_huge_answer_or_a_dropped_future_harms_no_other_call() {
    let cluster = start(1, |_| {});
    let client = client_of(cluster.configs[0].cluster());
    let mut entries = vec![&b"plain"[..]; 60];
    (entries[20], entries[21], entries[40]) = (b"refuse", b"refuse", b"huge");
    let outcomes = join_all(entries.iter().map(|entry| client.submit(1, entry))).await;
    for (entry, outcome) in entries.into_iter().zip(outcomes) {
        match entry {
            b"refuse" => assert_eq!(kind(outcome), ErrorKind::Refused),
            b"huge" => {
                let error = outcome.unwrap_err();
                let read = client.read(1, error.committed().unwrap().first_index, Consistency::Stale).await.unwrap();
                assert_eq!((error.kind(), read.entries.iter().next()), (ErrorKind::AnswerLost, Some(entry)));
            }
            _ => drop(index_of(outcome, entry)),
        }
    }
    // The client expects short answers by now, and these fill several frames.
    for outcome in join_all((0..100).map(|_| client.submit(1, b"long"))).await {
        assert_eq!(outcome.unwrap().answer.unwrap().len(), 100 << 10);
    }
    for number in 0..100 {
        let _ = client.submit(1, &[number]).now_or_never();
        let _ = client.read(1, 1, Consistency::AtLeast(u64::MAX)).now_or_never();
    }
    let last = submit(&client, 1, b"last").await;
    let mut dropped = cluster.log(1, 1, last).split_off(158);
    let count = dropped.len();
    dropped.sort();
    dropped.dedup();
    assert_eq!(dropped.len(), count);
}

#[tokio::test]
async fn calls_with_ids_that_travel_together_fail_alone() {
    let cluster = start(1, |_| {});
    let client = AsyncClient::on_tokio(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    let id = |client| RequestId { client, sequence: 0 };
    for (key, entry) in [(3, &b"earlier"[..]), (5, b"plain")] {
        client.submit_once(1, id(key), entry).await.unwrap();
    }
    let entry = |key| if key == 7 { &b"refuse"[..] } else { b"plain" };
    let outcomes = join_all((0..200).map(|key| client.submit_once(1, id(key), entry(key)))).await;
    for (key, outcome) in (0..).zip(outcomes) {
        match key {
            3 => assert_eq!(kind(outcome), ErrorKind::IdReused),
            7 => assert_eq!(kind(outcome), ErrorKind::Refused),
            _ => assert_eq!(index_of(outcome, b"plain") == 2, key == 5),
        }
    }
    assert_eq!(client.read_index(1, Consistency::Linearizable).await.unwrap(), 199);
}

#[tokio::test]
async fn calls_with_ids_reach_a_dynamic_group_on_another_shard() {
    let cluster = start(1, |config| config.shards = 2);
    let client = client_of(cluster.configs[0].cluster());
    synod_sim::orders::create(&cluster.handles(), 10).unwrap();
    for (sequence, shard) in [(0, 0), (1, 1)] {
        synod_sim::orders::place(&cluster.handles(), 10, shard).unwrap();
        let has_arrived = || cluster.node(1).info(10).is_some_and(|group| group.shard as usize == shard);
        synod_sim::wait_until("the migration", has_arrived);
        let entries = Vec::from_iter((0..100_u128).map(u128::to_le_bytes));
        let call = |(key, entry): (u128, _)| client.submit_once(10, RequestId { client: key, sequence }, entry);
        let outcomes = join_all((0..).zip(entries.iter().map(|entry| &entry[..])).map(call)).await;
        let mut indexes =
            Vec::from_iter(outcomes.into_iter().zip(&entries).map(|(outcome, entry)| index_of(outcome, entry)));
        indexes.sort_unstable();
        assert!(indexes.into_iter().eq((1..=100).map(|number| 100 * u64::from(sequence) + number)));
    }
}

const WARM_UP: u64 = 20;

/// Submits entries with fresh ids, each in a task, once the client knows that the group's answers are short.
async fn start_keyed_calls(client: &AsyncClient, count: u64) -> Vec<JoinHandle<u64>> {
    for _ in 0..WARM_UP {
        client.submit(1, b"short").await.unwrap();
    }
    Vec::from_iter((0..count).map(|key| {
        let (client, id) = (client.clone(), RequestId { client: key.into(), sequence: 0 });
        tokio::spawn(async move { client.submit_once(1, id, &[7; 128]).await.unwrap().committed.first_index })
    }))
}

async fn each_took_effect_once(calls: Vec<JoinHandle<u64>>) {
    let mut indexes = Vec::from_iter(join_all(calls).await.into_iter().map(Result::unwrap));
    indexes.sort_unstable();
    assert!(indexes.iter().copied().eq(WARM_UP + 1..=WARM_UP + indexes.len() as u64));
}

#[tokio::test]
async fn thousands_of_calls_with_ids_are_in_flight() {
    const CALLS: u64 = 2500;
    let cluster = timeouts::start(1, 1);
    let (file, mut relays) = timeouts::relayed(&cluster);
    let calls = start_keyed_calls(&client_of(file), CALLS).await;
    let blocked = block(&cluster.node(1));
    let relay = Arc::new(relays.remove(0));
    let watched = Arc::clone(&relay);
    let all_are_sent = move || synod_sim::wait_until("the calls are sent", || watched.bytes_sent() > CALLS * 150);
    tokio::task::spawn_blocking(all_are_sent).await.unwrap();
    drop(blocked);
    each_took_effect_once(calls).await;
}

#[tokio::test]
async fn calls_with_ids_are_retried_at_the_next_leader() {
    let mut cluster = start(3, |_| {});
    let mut calls = start_keyed_calls(&client_of(cluster.configs[0].cluster()), 500).await;
    let first = calls.remove(0).await.unwrap();
    cluster.stop_node(cluster.leader(1).node());
    calls.push(tokio::spawn(async move { first }));
    each_took_effect_once(calls).await;
}

#[tokio::test]
async fn calls_that_share_a_batch_keep_their_own_timeouts() {
    let cluster = timeouts::start(1, 1);
    let client = AsyncClient::on_tokio(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    client.submit(1, b"connects").await.unwrap();
    let (blocked, hasty) = (block(&cluster.node(1)), client.with_timeout(Duration::from_millis(300)));
    let hasty = hasty.submit(1, b"hasty").map(|outcome| (outcome, drop(blocked)).0);
    let (patient, hasty) = tokio::join!(client.submit(1, b"patient"), hasty);
    let (error, last) = (hasty.unwrap_err(), client.submit(1, b"last").await.unwrap().committed.first_index);
    let log = cluster.log(1, 1, last);
    let count = |entry: &[u8]| log.iter().filter(|found| *found == entry).count();
    assert!(count(b"hasty") <= usize::from(error.may_have_taken_effect()), "{error}");
    assert_eq!(
        (count(b"patient"), &log[patient.unwrap().committed.first_index as usize - 1][..]),
        (1, &b"patient"[..])
    );
}

#[tokio::test]
async fn a_neighbours_timeout_leaves_no_other_call_in_doubt() {
    let cluster = start(1, |_| {});
    let client = AsyncClient::on_tokio(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    for _ in 0..WARM_UP {
        submit(&client, 1, b"short").await;
    }
    let (blocked, hasty) = (block_machine::<Echo>(&cluster.node(1)), client.with_timeout(Duration::from_millis(300)));
    let hasty = hasty.submit(1, b"hasty").map(|outcome| (outcome, drop(blocked)).0);
    let (hasty, refused, patient) = tokio::join!(hasty, client.submit(1, b"refuse"), client.submit(1, b"patient"));
    assert!(hasty.is_err());
    assert_eq!(kind(refused), ErrorKind::Refused);
    assert!(index_of(patient, b"patient") > WARM_UP);
}

#[tokio::test]
async fn a_burst_of_long_answers_after_short_ones_loses_none() {
    let cluster = start(1, |_| {});
    let client = AsyncClient::on_tokio(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    for _ in 0..WARM_UP {
        submit(&client, 1, b"short").await;
    }
    for outcome in join_all((0..400).map(|_| client.submit(1, b"long"))).await {
        assert_eq!(outcome.unwrap().answer.unwrap().len(), 100 << 10);
    }
}

#[tokio::test]
async fn a_retry_gets_its_answer_after_a_migration() {
    let cluster = start(1, |config| config.shards = 2);
    let (client, id) = (client_of(cluster.configs[0].cluster()), RequestId { client: 7, sequence: 0 });
    assert_eq!(index_of(client.submit_once(1, id, b"pay").await, b"pay"), 1);
    synod_sim::orders::place(&cluster.handles(), 1, 0).unwrap();
    synod_sim::wait_until("the migration", || cluster.node(1).info(1).is_some_and(|group| group.shard == 0));
    assert_eq!(index_of(client.submit_once(1, id, b"pay").await, b"pay"), 1);
}

#[tokio::test]
async fn a_call_without_time_is_a_timeout_and_one_that_is_dropped_early_is_not_sent() {
    let cluster = start(1, |_| {});
    let client = AsyncClient::on_tokio(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    let (hasty, id) = (client.with_timeout(Duration::ZERO), RequestId { client: 1, sequence: 1 });
    // The first round has no connection yet.
    for index in [1, 2] {
        for entry in [&b"x"[..], &[7; 8192]] {
            assert_eq!(kind(hasty.submit(1, entry).await), ErrorKind::Unavailable);
            assert_eq!(kind(hasty.submit_once(1, id, entry).await), ErrorKind::Unavailable);
        }
        assert!(client.submit(1, b"dropped").now_or_never().is_none());
        assert_eq!(submit(&client, 1, b"patient").await, index);
    }
}

#[test]
fn calls_fail_once_the_clients_runtime_has_ended() {
    let cluster = timeouts::start(1, 1);
    let [ending, other] = [(); 2].map(|()| tokio::runtime::Runtime::new().unwrap());
    let client = ending.block_on(async { AsyncClient::on_tokio(cluster.configs[0].cluster()) }).unwrap();
    let (client, id) = (client.with_timeout(Duration::MAX), RequestId { client: 1, sequence: 1 });
    other.block_on(client.submit(1, b"first")).unwrap();
    let mut writer = other.block_on(client.open_log(1).writer()).unwrap();
    let _blocked = block(&cluster.node(1));
    let (mut submitted, mut tail) = (Box::pin(client.submit(1, b"waits")), client.subscribe(1, 9));
    assert!((&mut submitted).now_or_never().is_none() && tail.next().now_or_never().is_none());
    drop(ending);

    let has_ended = |error: synod::Error| {
        assert!(error.to_string().contains("has ended"), "{error}");
        error.kind()
    };
    other.block_on(async {
        has_ended(submitted.await.unwrap_err().into());
        let errors: [synod::Error; 9] = [
            tail.next().await.unwrap().unwrap_err().into(),
            client.submit(1, b"x").await.unwrap_err().into(),
            client.submit_once(2, id, b"x").await.unwrap_err().into(),
            client.read(1, 1, Consistency::Stale).await.unwrap_err().into(),
            client.read_index(1, Consistency::Stale).await.unwrap_err().into(),
            client.create_group(9, None).await.unwrap_err(),
            client.groups().await.unwrap_err(),
            client.open_log(1).seal().await.unwrap_err().into(),
            writer.append(b"x").await.unwrap_err().into(),
        ];
        assert_eq!(errors.map(has_ended), [ErrorKind::Unavailable; 9]);
        assert_eq!(writer.settle().await, Ok(0));
    });
}

#[tokio::test]
async fn bad_input_gets_an_error_of_its_kind() {
    let mut cluster = start(1, |config| (config.groups, config.shards) = (2, 2));
    let client = client_of(cluster.configs[0].cluster()).with_timeout(Duration::MAX);
    assert_eq!(kind(client.submit(1, &vec![0; (64 << 20) + 1]).await), ErrorKind::TooLarge);
    assert_eq!(kind(client.submit_batch(1, Entries::new()).await), ErrorKind::Invalid);
    let node = cluster.leader(1);
    (0..2).for_each(|shard| drop(cluster.leader(synod::admin::catalog_group(shard))));
    node.create_group(9, PATIENCE).await.unwrap();
    let mut tail = client.subscribe(9, 1);
    assert_eq!(submit(&client, 9, b"x").await, 1);
    follow(&mut tail, &mut Vec::new(), 1).await;
    node.drop_group(9, PATIENCE).await.unwrap();
    assert_eq!((kind(tail.next().await.unwrap()), tail.next().await.is_none()), (ErrorKind::NotFound, true));
    for group in [0, 9, 10, u64::MAX, synod::admin::catalog_group(0)] {
        assert_eq!(kind(client.submit(group, b"x").await), ErrorKind::NotFound, "group {group}");
        assert_eq!(kind(client.read(group, 1, Consistency::Stale).await), ErrorKind::NotFound, "group {group}");
    }
    assert!(client.read(2, u64::MAX, Consistency::Quorum).await.unwrap().entries.is_empty());

    let mut pair = Entries::one(b"a").unwrap();
    pair.push(b"b").unwrap();
    let executed = client.submit_batch(2, pair).await.unwrap();
    assert_eq!((executed.committed.count, executed.answers[1].as_deref()), (2, Some(&b"\x02\0\0\0\0\0\0\0b"[..])));

    let foreign = synod::config::Cluster { cluster: "1".repeat(32), ..cluster.configs[0].cluster() };
    assert_eq!(kind(client_of(foreign).submit(1, b"x").await), ErrorKind::Denied);
    cluster.stop_node(1);
    // Nothing was sent, so the outcome is known.
    let hasty = client_of(cluster.configs[0].cluster()).with_timeout(Duration::from_millis(100));
    assert!(matches!(kind(hasty.submit(1, b"x").await), ErrorKind::Unreachable | ErrorKind::Unavailable));
}

#[tokio::test]
async fn a_trimmed_log_says_where_it_begins() {
    let cluster = Cluster::start(1, |_| {});
    let client = client_of(cluster.configs[0].cluster());
    // The log is freed a segment at a time.
    for _ in 0..=SEGMENT_MIB {
        assert_eq!(client.submit(1, &vec![0; 1 << 20]).await.unwrap().answer, None);
    }
    let first_index = cluster.node(1).trim_log(1, SEGMENT_MIB + 1, PATIENCE).await.unwrap();
    let error = client.subscribe(1, 1).next().await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.first_index()), (ErrorKind::Trimmed, Some(first_index)));
}

#[tokio::test]
async fn a_client_that_knows_only_a_witness_follows_a_group_from_node_to_node() {
    let cluster = start(3, |config| config.witnesses = vec![3]);
    let mut only_witness = cluster.configs[0].cluster();
    only_witness.members.drain(..2);
    let (client, mut admin) = (client_of(only_witness), Client::new(cluster.configs[0].cluster()));
    assert_eq!(submit(&client, 1, b"everywhere").await, 1);
    admin.create_group_on(9, 0, &Replicas::Nodes(vec![1])).unwrap();
    let (mut tail, mut log) = (client.subscribe(9, 1), Vec::new());
    assert_eq!(submit(&client, 9, b"here").await, 1);
    follow(&mut tail, &mut log, 1).await;
    admin
        .place_replicas(&synod::placement::PlacementCommand::Place {
            group: 9,
            replicas: Replicas::Nodes(vec![2]),
            force: false,
        })
        .unwrap();
    synod_sim::wait_until("the group has left node 1", || cluster.node(1).info(9).is_none());
    assert_eq!(submit(&client, 9, b"there").await, 2);
    follow(&mut tail, &mut log, 2).await;
    assert_eq!(log, [&b"here"[..], b"there"]);
}

#[tokio::test]
async fn tls_carries_long_messages_and_roles_apply() {
    let certify = |config: &Config, principal| {
        let dir = config.dir.with_file_name("certs");
        DevAuthority::open(&dir).unwrap().issue(config.cluster().id().unwrap(), principal).unwrap();
        Some(TlsConfig::dev(&dir, principal))
    };
    let cluster = start(1, |config| config.tls = certify(config, Principal::Node(1)));
    let config = &cluster.configs[0];
    let [reader, writer] = [Access::Read, Access::Write].map(|role| {
        client_of(
            Connector::new(ClusterConfig::new(config.cluster(), certify(config, Principal::Client(role)))).unwrap(),
        )
    });
    let (long, large) = (vec![7; 1 << 20], Vec::from_iter((0..1_200_000).map(|at: u32| (at >> 10) as u8)));
    join_all((0..3).map(|_| submit(&writer, 1, &long))).await;
    cluster.leader(1).propose(1, &large).await.unwrap();
    let mut log = Vec::new();
    follow(&mut reader.subscribe(1, 1), &mut log, 4).await;
    assert!(log == [&long[..], &long, &long, &large]);
    // Together they are more than a connection's outbox holds.
    for read in join_all((0..12).map(|_| reader.read(1, 1, Consistency::Stale))).await {
        assert_eq!(read.unwrap().entries.len(), 1);
    }
    assert_eq!(kind(reader.submit(1, b"x").await), ErrorKind::Denied);
    assert_eq!(kind(client_of(config.cluster()).submit(1, b"x").await), ErrorKind::Denied);
}

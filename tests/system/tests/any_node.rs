//! Calls that any real node takes, whether or not it leads or has a replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use futures_util::future::{FutureExt, join_all};
use synod::client::AsyncClient;
use synod::error::GroupError;
use synod::machine::Router;
use synod::placement::{PlacementCommand, PlacementError, Replicas};
use synod::{CommittedBatch, Consistency, Error, ErrorKind, GroupId, MachineError, Options, StateMachine};
use synod_sim::{Cluster, PATIENCE};

fn create_on(group: GroupId, nodes: &[u64]) -> PlacementCommand {
    PlacementCommand::Create { group, replicas: Replicas::Nodes(nodes.into()), phase_2: 0 }
}

#[tokio::test]
async fn any_handle_creates_uses_and_drops_groups() {
    let cluster = Cluster::start(3, |config| config.shards = 2);
    let handles = cluster.handles();
    for (group, node) in (10..).zip(&handles) {
        node.create_group(group, PATIENCE).await.unwrap();
        node.submit(group, b"entry", PATIENCE).await.unwrap();
        node.drop_group(group, PATIENCE).await.unwrap();
        assert_eq!(node.dynamic_groups(), Ok(Vec::new()));

        node.place_replicas(create_on(group, &[2, 3]), PATIENCE).await.unwrap();
        assert_eq!(node.submit(group, b"entry", PATIENCE).await.unwrap().committed.first_index, 1);
        assert!(matches!(node.place_replicas(create_on(group, &[1]), PATIENCE).await, Err(PlacementError::Refused(_))));
        node.drop_group(group, PATIENCE).await.unwrap();
        assert_eq!(node.create_group(1, PATIENCE).await, Err(GroupError::Configured(1)));
    }
    let outcomes = join_all(handles.iter().map(|node| node.create_group(20, PATIENCE))).await;
    let errors = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
    assert_eq!(errors, [GroupError::Exists(20); 2]);
}

const MIB: usize = 1 << 20;
/// Groups on nodes 1 and 2, by their state machines.
const COUNTER: GroupId = 10;
const ROUTED: GroupId = 11;
const MUTE: GroupId = 12;
const BARE: GroupId = 13;

static QUERIES: AtomicU8 = AtomicU8::new(0);

struct Counter(u8);

impl StateMachine for Counter {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.0 += batch.entries.len() as u8;
        Ok(())
    }

    fn query_bytes(&self, request: &[u8]) -> Result<Vec<u8>, MachineError> {
        match request {
            b"" => Ok(vec![self.0]),
            b"refuse" => Err("no such table".into()),
            b"panic" => panic!("a bug in the query"),
            b"count" => Ok(vec![QUERIES.fetch_add(1, Ordering::Relaxed) + 1]),
            b"flood" => Ok(vec![0; MIB + 1]),
            b"long" => Ok(vec![0; MIB]),
            echo => Ok(echo.into()),
        }
    }
}

struct Mute;

impl StateMachine for Mute {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }
}

fn machine_of(group: GroupId) -> Option<Box<dyn StateMachine>> {
    match group {
        COUNTER => Some(Box::new(Counter(0))),
        ROUTED => Some(Box::new(Router::new([(5, Box::new(Counter(0)) as Box<dyn StateMachine>)]))),
        MUTE => Some(Box::new(Mute)),
        _ => None,
    }
}

async fn start_with_machines() -> (Cluster, AsyncClient) {
    let mut cluster = Cluster::prepare(3, |config| config.shards = 2);
    for node in 1..=3 {
        let machines = Some(Arc::new(|group| Ok(machine_of(group))) as _);
        cluster.start_with(node, Options { machines, apply_threads: node as usize - 1, ..Options::default() });
    }
    for group in [COUNTER, ROUTED, MUTE, BARE] {
        cluster.node(3).place_replicas(create_on(group, &[1, 2]), PATIENCE).await.unwrap();
    }
    let client = AsyncClient::new(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    (cluster, client)
}

#[tokio::test]
async fn handles_and_clients_query_a_state_machine_wherever_it_is() {
    let (cluster, client) = start_with_machines().await;
    let handles = cluster.handles();
    for caller in 0..=handles.len() {
        let query = async |group, consistency, request: &[u8]| match handles.get(caller) {
            Some(node) => node.query_bytes(group, consistency, PATIENCE, request).await,
            None => client.query_bytes(group, consistency, request).await,
        };
        let index = client.submit(COUNTER, b"entry").await.unwrap().committed.first_index;
        for consistency in [Consistency::Linearizable, Consistency::Quorum, Consistency::AtLeast(index)] {
            assert_eq!(query(COUNTER, consistency, b"").await, Ok(vec![index as u8]), "{caller}, {consistency:?}");
        }
        assert!(query(COUNTER, Consistency::Stale, &vec![7; MIB]).await == Ok(vec![7; MIB]));
        assert_eq!(query(ROUTED, Consistency::Stale, &Router::entry(5, b"echo")).await, Ok(b"echo".into()));
        for (group, request, kind, text) in [
            (COUNTER, &b"panic"[..], ErrorKind::Other, "a bug in the query"),
            (COUNTER, b"refuse", ErrorKind::Refused, "no such table"),
            (COUNTER, b"flood", ErrorKind::TooLarge, "response to the query has 1048577 bytes"),
            (COUNTER, &vec![0; MIB + 1], ErrorKind::TooLarge, "the query has 1048577 bytes"),
            (ROUTED, &Router::entry(6, b""), ErrorKind::Refused, "no state machine 6"),
            (MUTE, b"", ErrorKind::Invalid, "implement `StateMachine::query_bytes`"),
            (BARE, b"", ErrorKind::Invalid, "no state machine"),
            (99, b"", ErrorKind::NotFound, "no such group"),
        ] {
            let error: Error = query(group, Consistency::Linearizable, request).await.unwrap_err();
            assert!(error.kind() == kind && error.to_string().contains(text), "{caller}, {text}: {error:?}");
        }
    }
}

#[tokio::test]
async fn long_responses_to_more_queries_than_an_outbox_holds_all_arrive() {
    let (_cluster, client) = start_with_machines().await;
    let responses = join_all((0..24).map(|_| client.query_bytes(COUNTER, Consistency::Stale, b"long"))).await;
    assert!(responses.into_iter().all(|response| response.unwrap().len() == MIB));
}

#[tokio::test]
async fn each_of_many_concurrent_queries_gets_its_own_outcome() {
    let (mut cluster, client) = start_with_machines().await;
    let request_of = |number: usize| match number % 50 {
        0 => b"refuse".to_vec(),
        length => number.to_string().repeat(length * length).into_bytes(),
    };
    let check = async || {
        let query = async |number| client.query_bytes(COUNTER, Consistency::Stale, &request_of(number)).await;
        for (number, outcome) in join_all((0..1000).map(query)).await.into_iter().enumerate() {
            let expected = if number % 50 == 0 { Err(ErrorKind::Refused) } else { Ok(request_of(number)) };
            assert_eq!(outcome.map_err(|error| error.kind()), expected, "{number}");
        }
    };
    check().await;
    // The client's route still names the leader, so the first attempts fail.
    let leader = cluster.node(1).wait_leader_async(COUNTER, PATIENCE).await.unwrap();
    cluster.stop_node(leader);
    check().await;
}

#[tokio::test]
async fn a_query_that_waits_or_times_out_affects_no_other() {
    let (_cluster, client) = start_with_machines().await;
    let index = client.submit(COUNTER, b"entry").await.unwrap().committed.first_index;
    let hasty = client.with_timeout(Duration::from_millis(50));
    let later = Consistency::AtLeast(index + 1);
    let (patient, ()) = tokio::join!(client.query_bytes(COUNTER, later, b""), async {
        let (late, present) = tokio::join!(
            hasty.query_bytes(COUNTER, later, b""),
            client.query_bytes(COUNTER, Consistency::AtLeast(index), b"")
        );
        assert_eq!(late.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(present, Ok(vec![1]));
        client.submit(COUNTER, b"entry").await.unwrap();
    });
    assert_eq!(patient, Ok(vec![2]));
}

#[tokio::test]
async fn a_query_that_is_dropped_early_is_not_sent_with_its_batch() {
    let (cluster, _) = start_with_machines().await;
    // On this test's one thread, the batch cannot leave before the second query has joined it.
    let client = AsyncClient::on_tokio(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    assert!(client.query_bytes(COUNTER, Consistency::Stale, b"count").now_or_never().is_none());
    assert_eq!(client.query_bytes(COUNTER, Consistency::Stale, b"count").await, Ok(vec![1]));
}

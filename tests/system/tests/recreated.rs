//! Clients of a group that is dropped, and created again under the same id.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use synod::client::{AsyncClient, Client, ErrorKind};
use synod::error::ProposeError;
use synod::{CommittedBatch, Consistency, Entries, MachineError, Options, ReadError, RequestId, StateMachine};
use synod_sim::relay::Relay;
use synod_sim::{Cluster, PATIENCE, free_addresses, wait_until};

fn recreate(client: &mut Client) {
    client.drop_group(9).unwrap();
    client.create_group(9, 0).unwrap();
}

#[tokio::test]
async fn readers_and_sessions_end_with_their_group_and_new_writes_find_the_next() {
    let cluster = Cluster::start(3, |_| ());
    let mut client = Client::new(cluster.configs[0].cluster());
    let writer = AsyncClient::new(cluster.configs[0].cluster()).unwrap();
    client.create_group(9, 0).unwrap();
    let (session, old) = (client.open_session(9).unwrap(), Entries::one(b"old").unwrap());
    writer.submit(9, b"old").await.unwrap();
    let mut tail = writer.subscribe(9, 1);
    assert_eq!(tail.next().await.unwrap().unwrap().entries.concatenated(), b"old");
    assert_eq!(client.read(1, 9, 1, PATIENCE).unwrap().entries.concatenated(), b"old");

    recreate(&mut client);
    for index in 1..=2 {
        assert_eq!(writer.submit(9, b"new").await.unwrap().committed.first_index, index);
    }
    assert_eq!(tail.next().await.unwrap().unwrap_err().kind(), ErrorKind::NotFound);
    assert!(tail.next().await.is_none());
    for node in [1, 1, 2] {
        wait_until("the new group", || cluster.node(node).info(9).is_some_and(|info| info.next_index == 3));
        assert_eq!(client.read(node, 9, 2, Duration::ZERO).unwrap_err().kind(), ErrorKind::NotFound);
    }
    assert_eq!(client.append(9, session, 1, &old).unwrap_err().kind(), ErrorKind::SessionExpired);
    assert_eq!(client.read(1, 9, 1, PATIENCE).unwrap().entries.concatenated(), b"newnew");

    client.drop_group(9).unwrap();
    assert_eq!(writer.submit(9, b"late").await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(client.open_session(9).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn every_node_serves_a_group_as_soon_as_its_creation_is_acknowledged() {
    let cluster = Cluster::start(3, |_| ());
    let mut client = Client::new(cluster.configs[0].cluster());
    client.create_group(9, 0).unwrap();
    for _ in 0..5 {
        let writes = [1, 2, 3].map(|node| cluster.node(node).submit(9, b"row", PATIENCE));
        let mut indexes = writes.map(|write| write.wait().unwrap().committed.first_index);
        indexes.sort_unstable();
        assert_eq!(indexes, [1, 2, 3]);
        client.drop_group(9).unwrap();
        // A node that has not even heard of the drop must take a submission as meant for the old group.
        synod_sim::wait_until("all nodes know of the drop", || {
            (1..=3).all(|node| cluster.node(node).dynamic_groups().unwrap().iter().all(|group| group.ending))
        });
        client.create_group(9, 0).unwrap();
    }
}

#[test]
fn a_handles_subscription_proposer_and_cursor_end_with_their_group() {
    let cluster = Cluster::start(1, |_| ());
    let (mut client, node) = (Client::new(cluster.configs[0].cluster()), cluster.node(1));
    client.create_group(9, 0).unwrap();
    node.submit(9, b"old", PATIENCE).wait().unwrap();
    let (mut tail, mut unused, mut proposer) = (node.subscribe(9, 1), node.subscribe(9, 1), node.proposer(9).unwrap());
    assert_eq!(tail.next(PATIENCE).unwrap().entries.concatenated(), b"old");
    node.set_cursor(9, "indexer", 1).wait().unwrap();

    recreate(&mut client);
    (0..2).for_each(|_| drop(node.submit(9, b"new", PATIENCE).wait().unwrap()));
    assert_eq!(tail.next(PATIENCE).unwrap_err(), ReadError::UnknownGroup(9));
    assert_eq!(unused.next(PATIENCE).unwrap_err(), ReadError::UnknownGroup(9));
    assert!(matches!(proposer.propose(Entries::one(b"late").unwrap()).wait(), Err(ProposeError::Rejected(_))));
    assert!(node.cursors(9).unwrap().is_empty());
    assert_eq!(node.subscribe(9, 1).next(PATIENCE).unwrap().entries.concatenated(), b"newnew");
}

#[test]
fn a_cursor_that_is_queued_or_late_does_not_reach_the_next_group() {
    let cluster = Cluster::start(1, |_| ());
    let (mut client, node) = (Client::new(cluster.configs[0].cluster()), cluster.node(1));
    let uid = client.create_group(9, 0).unwrap().uid;
    client.set_cursor_by_uid(1, (9, uid), "late", 1, PATIENCE).unwrap();
    // The node has just written its cursors, so this update waits for the next write.
    let queued = node.set_cursor(9, "queued", 4);
    recreate(&mut client);
    let _ = queued.wait();
    assert_eq!(client.set_cursor_by_uid(1, (9, uid), "late", 4, PATIENCE).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(node.cursors(9).unwrap(), []);
}

/// Has data from another cluster.
struct Restored;

impl StateMachine for Restored {
    fn durable_index(&self) -> u64 {
        5
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }
}

#[test]
fn a_new_cluster_refuses_state_machines_that_have_entries() {
    let mut cluster = Cluster::prepare(1, |_| ());
    let options = Options { machines: Some(Arc::new(|_| Ok(Some(Box::new(Restored))))), ..Options::default() };
    let error = synod::Node::start(cluster.configs[0].clone(), options).err().unwrap().to_string();
    assert!(error.contains("has data up to index 5"), "{error}");
    cluster.start_node(1);
    assert_eq!(cluster.node(1).submit(1, b"first", PATIENCE).wait().unwrap().committed.first_index, 1);
}

/// Holds back the response to the first entry.
struct Stalls(Arc<Relay>, Arc<std::sync::Once>);

impl StateMachine for Stalls {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.1.call_once(|| self.0.stand_still(true));
        Ok(())
    }
}

#[tokio::test]
async fn the_retry_of_a_write_does_not_reach_the_next_group() {
    let mut cluster = Cluster::prepare(1, |_| ());
    let mut relayed = cluster.configs[0].cluster();
    let relay = Arc::new(Relay::start(free_addresses(1)[0], relayed.members[0].address));
    relayed.members[0].address = relay.address();
    let (stalled, once) = (Arc::clone(&relay), Arc::new(std::sync::Once::new()));
    let machines: synod::machine::MachineFactory =
        Arc::new(move |_| Ok(Some(Box::new(Stalls(Arc::clone(&stalled), Arc::clone(&once))))));
    cluster.start_with(1, Options { machines: Some(machines), ..Options::default() });
    let (mut client, writer) = (Client::new(cluster.configs[0].cluster()), AsyncClient::new(relayed).unwrap());
    client.create_group(9, 0).unwrap();
    let mut write = Box::pin(writer.submit_once(9, RequestId { client: 1, sequence: 1 }, b"once"));
    while cluster.node(1).info(9).is_none_or(|info| info.next_index == 1) {
        assert!(tokio::time::timeout(Duration::from_millis(10), &mut write).await.is_err());
    }
    recreate(&mut client);
    // The client gives up on the silent connection, and so on the response, within this call.
    writer.with_timeout(Duration::from_secs(5)).submit(1, b"probe").await.unwrap_err();
    relay.stand_still(false);
    assert_eq!(write.await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(writer.read_index(9, Consistency::Linearizable).await.unwrap(), 0);
}

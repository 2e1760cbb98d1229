//! Clients of a group that is dropped, and created again under the same id.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use synod::client::{AsyncClient, Client, ErrorKind};
use synod::{CommittedBatch, Consistency, Entries, MachineError, Options, RequestId, StateMachine};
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
    let machines: synod::MachineFactory =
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

//! Clients of a group that is dropped, and created again under the same id.

use std::time::Duration;

use futures_util::StreamExt;
use synod::Entries;
use synod::client::{AsyncClient, Client, ErrorKind};
use synod_sim::{Cluster, PATIENCE, wait_until};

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

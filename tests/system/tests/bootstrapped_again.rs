//! All nodes lose their data, and bootstrap a new cluster with the old id.

use std::time::Duration;

use futures_util::StreamExt;
use synod::client::{AsyncClient, Client, Connector, ErrorKind};
use synod::{Entries, Node};
use synod_sim::{Cluster, PATIENCE, wait_until};

fn entry(text: &str) -> Entries {
    Entries::one(text.as_bytes()).unwrap()
}

fn lose_data(cluster: &mut Cluster, node: u64) {
    cluster.stop_node(node);
    std::fs::remove_dir_all(&cluster.configs[node as usize - 1].dir).unwrap();
}

/// The new cluster has a session with the old one's number, and more entries.
fn bootstrap_again(cluster: &mut Cluster) {
    for node in 1..=3 {
        lose_data(cluster, node);
    }
    for node in 1..=3 {
        Node::init(&cluster.configs[node as usize - 1]).unwrap();
        cluster.start_node(node);
    }
    let mut client = Client::new(cluster.configs[0].cluster());
    let session = client.open_session(1).unwrap();
    for sequence in 1..=5 {
        client.append(1, session, sequence, &entry("new")).unwrap();
    }
}

fn check_denied(kind: ErrorKind, error: impl std::fmt::Display) {
    assert!(kind == ErrorKind::Denied && error.to_string().contains("another cluster"), "{kind:?}: {error}");
}

#[test]
fn blocking_clients_fail_although_no_initial_member_was_left_and_all_nodes_have_restarted() {
    let mut cluster = Cluster::start(3, |_| ());
    for node in 1..=3 {
        cluster.leader(1);
        lose_data(&mut cluster, node);
        Node::init_replacement(&cluster.configs[node as usize - 1]).unwrap();
        cluster.start_node(node);
        wait_until("the vote", || cluster.node(node).info(1).is_some_and(|info| info.votes));
    }
    for node in 1..=3 {
        cluster.stop_node(node);
    }
    for node in 1..=3 {
        cluster.start_node(node);
    }
    let mut client = Connector::from(cluster.configs[0].cluster()).client();
    let session = client.open_session(1).unwrap();
    client.append(1, session, 1, &entry("old")).unwrap();
    let mut appender = client.appender(1, session, 2);

    bootstrap_again(&mut cluster);
    let error = client.append(1, session, 2, &entry("old")).unwrap_err();
    check_denied(error.kind(), &error);
    let error = appender.append(&entry("old")).and_then(|_| appender.flush()).unwrap_err();
    check_denied(error.kind(), &error);
    let error = client.connector().client().read(2, 1, 2, Duration::ZERO).unwrap_err();
    check_denied(error.kind(), &error);
}

#[tokio::test(flavor = "multi_thread")]
async fn async_readers_and_writers_fail_although_they_connected_before_the_cluster_had_formed() {
    let mut cluster = Cluster::prepare(3, |_| ());
    cluster.start_node(1);
    let client = AsyncClient::new(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    client.with_timeout(Duration::from_millis(100)).submit(1, b"early").await.unwrap_err();
    cluster.start_node(2);
    cluster.start_node(3);
    let mut writer = client.open_log(1).writer().await.unwrap();
    writer.append(b"old").await.unwrap().await.unwrap();
    let mut reader = client.subscribe(1, 1);
    assert_eq!(reader.next().await.unwrap().unwrap().entries.concatenated(), b"old");

    bootstrap_again(&mut cluster);
    let error = reader.next().await.unwrap().unwrap_err();
    check_denied(error.kind(), &error);
    let error = client.submit(1, b"old").await.unwrap_err();
    check_denied(error.kind(), &error);
    let error = async { writer.append(b"old").await?.await }.await.unwrap_err();
    assert!(error.to_string().contains("another cluster"), "{error}");
}

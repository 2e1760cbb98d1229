//! Clients behind a long link, which makes them pipeline their requests deeply.

#[path = "../../../bench/src/local/delay.rs"]
mod delay;

use std::time::Duration;

use delay::DelayProxy;
use futures_util::StreamExt;
use futures_util::future::join_all;
use synod::client::protocol::{ReplyV1, Request};
use synod::client::{AsyncClient, Client, ErrorKind, NodeClient};
use synod::{CommittedEntries, Entries};
use synod_sim::{Cluster, PATIENCE};

const GROUP: u64 = 9;
const ENTRIES: u64 = 600;

/// A node with two shards and a dynamic group, and the way to it through a proxy.
fn distant_node() -> (Cluster, DelayProxy, synod::config::Cluster) {
    let cluster = Cluster::start(1, |config| {
        (config.groups, config.shards, config.cache_mib, config.retain_mib) = (2, 2, 4, 256)
    });
    let mut distant = cluster.configs[0].cluster();
    Client::new(distant.clone()).create_group(GROUP, 0).unwrap();
    let proxy = DelayProxy::start(distant.members[0].address, Duration::from_millis(30)).unwrap();
    distant.members[0].address = proxy.address();
    (cluster, proxy, distant)
}

/// Sizes vary, so that no response's end can be predicted. One entry takes several parts.
fn entry(index: u64) -> Vec<u8> {
    index.to_le_bytes().repeat(if index == 500 { 700_000 } else { 1 + index as usize * 7919 % 20_000 })
}

fn append(client: &mut Client, entries: impl Iterator<Item = Vec<u8>>) {
    let session = client.open_session(GROUP).unwrap();
    let mut appender = client.appender(GROUP, session, 1);
    entries.for_each(|entry| drop(appender.append(&Entries::one(&entry).unwrap()).unwrap()));
    appender.flush().unwrap();
}

fn check(read: &CommittedEntries, next_index: &mut u64) {
    assert_eq!(read.first_index, *next_index);
    for found in read.entries.iter() {
        assert!(found == entry(*next_index), "entry {next_index}");
        *next_index += 1;
    }
}

#[tokio::test]
async fn readers_get_each_entry_once_while_the_group_changes_its_shard() {
    let (cluster, _proxy, distant) = distant_node();
    let (mut client, mut admin) = (Client::new(distant.clone()), Client::new(cluster.configs[0].cluster()));
    append(&mut client, (1..=ENTRIES).map(entry));
    client.set_read_ahead(true);
    let (mut tail, mut next) = (AsyncClient::new(distant).unwrap().with_timeout(PATIENCE).subscribe(GROUP, 1), [1; 2]);
    for (end, shard) in [(100, 1), (ENTRIES, 0)] {
        admin.migrate_group(GROUP, shard).unwrap();
        while next[0] <= end {
            check(&client.read(1, GROUP, next[0], PATIENCE).unwrap(), &mut next[0]);
        }
        while next[1] <= end {
            check(&tail.next().await.unwrap().unwrap(), &mut next[1]);
        }
    }
}

#[tokio::test]
async fn pipelined_reads_never_continue_in_a_recreated_group() {
    let (cluster, _proxy, distant) = distant_node();
    let (mut client, mut admin) = (Client::new(distant.clone()), Client::new(cluster.configs[0].cluster()));
    append(&mut admin, (1..=400).map(entry));
    client.set_read_ahead(true);
    let (mut tail, mut next) = (AsyncClient::new(distant).unwrap().with_timeout(PATIENCE).subscribe(GROUP, 1), [1; 2]);
    for _ in 0..6 {
        check(&client.read(1, GROUP, next[0], PATIENCE).unwrap(), &mut next[0]);
        check(&tail.next().await.unwrap().unwrap(), &mut next[1]);
    }
    admin.drop_group(GROUP).unwrap();
    admin.create_group(GROUP, 0).unwrap();
    append(&mut admin, (0..ENTRIES).map(|_| b"new".to_vec()));
    loop {
        match client.read(1, GROUP, next[0], PATIENCE) {
            Ok(read) => check(&read, &mut next[0]),
            Err(error) => break assert_eq!(error.kind(), ErrorKind::NotFound),
        }
    }
    loop {
        match tail.next().await.unwrap() {
            Ok(read) => check(&read, &mut next[1]),
            Err(error) => break assert_eq!(error.kind(), ErrorKind::NotFound),
        }
    }
}

#[test]
fn a_stream_may_request_more_than_its_connections_outbox_holds() {
    let (cluster, _proxy, _) = distant_node();
    let near = cluster.configs[0].cluster();
    append(&mut Client::new(near.clone()), (0..32).map(|_| vec![7; 1 << 20]));
    let mut node = NodeClient::connect(&near, near.members[0], GROUP, PATIENCE).unwrap();
    let read =
        |number| Request::Read { group: GROUP, from_index: u64::from(number == 1), bytes_max: 0xa500_0007, wait_ms: 0 };
    node.send(&Vec::from_iter((1..=33).map(read))).unwrap();
    std::thread::sleep(Duration::from_millis(300));
    for index in 1..=33 {
        let Some((id, ReplyV1::Entries { first_index, ends, .. })) = node.receive(PATIENCE).unwrap() else {
            panic!("no entries at {index}")
        };
        assert_eq!((id, first_index, ends.len()), (index, index, usize::from(index <= 32)));
    }
}

#[tokio::test]
async fn many_submissions_take_effect_once_each() {
    let (_cluster, _proxy, distant) = distant_node();
    let (client, entry) = (AsyncClient::new(distant).unwrap().with_timeout(PATIENCE), [7; 8000]);
    let outcomes = join_all((0..4000).map(|_| client.submit(GROUP, &entry))).await;
    let mut indexes = Vec::from_iter(outcomes.into_iter().map(|outcome| outcome.unwrap().committed.first_index));
    indexes.sort_unstable();
    assert!(indexes.into_iter().eq(1..=4000));
}

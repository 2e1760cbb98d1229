//! Writers, fences, seals and truncations on real nodes, through handles and clients.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt};
use synod::client::{AsyncClient, Client, ErrorKind};
use synod::error::Rejection;
use synod::log::{Log, LogError};
use synod::placement::{PlacementCommand, Replicas};
use synod::{Consistency, Entries, GroupId, ReadError, RequestId, SubmitError};
use synod_sim::relay::Relay;
use synod_sim::{Cluster, PATIENCE, free_addresses, wait_until};

const PLACED: GroupId = 9;

fn client(cluster: &Cluster) -> AsyncClient {
    AsyncClient::new(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE)
}

fn admin(cluster: &Cluster) -> Client {
    let mut admin = Client::new(cluster.configs[0].cluster());
    admin.set_timeout(PATIENCE);
    admin
}

fn log_at(cluster: &Cluster, node: u64, group: GroupId) -> Log {
    cluster.node(node).open_log(group).with_timeout(PATIENCE)
}

/// Four nodes, of which the last has no replica of [`PLACED`].
fn start_placed() -> Cluster {
    let cluster = Cluster::start(4, |_| ());
    admin(&cluster).create_group_on(PLACED, 0, &Replicas::Nodes(vec![1, 2, 3])).unwrap();
    cluster
}

fn move_to(cluster: &Cluster, nodes: [u64; 3]) {
    admin(cluster)
        .place_replicas(&PlacementCommand::Place {
            group: PLACED,
            replicas: Replicas::Nodes(nodes.into()),
            force: true,
        })
        .unwrap();
}

#[tokio::test]
async fn appends_keep_their_order_through_leader_changes_and_a_replica_move() {
    let mut cluster = start_placed();
    let mut tail = cluster.node(1).subscribe(PLACED, 1).into_stream();
    let (logs, mut commits) = ([log_at(&cluster, 4, PLACED), client(&cluster).open_log(PLACED)], Vec::new());
    for round in 0..4 {
        let log = &logs[round % 2];
        let mut writer = if round < 2 { log.writer().await } else { log.exclusive_writer().await }.unwrap();
        for step in 0..6 {
            for _ in 0..500 {
                commits.push(writer.append(&commits.len().to_le_bytes().repeat(40)).await.unwrap());
            }
            match (round, step) {
                (2, 3) => move_to(&cluster, [2, 3, 4]),
                (_, 4) => {
                    cluster.stop_node(2);
                    cluster.start_node(2);
                }
                _ => _ = cluster.leader(PLACED).transfer_leadership(PLACED, 3 - step % 2, Duration::from_secs(1)).await,
            }
        }
        assert_eq!((writer.flush().await, writer.settle().await), (Ok(()), Ok(3000)));
    }
    wait_until("the move", || cluster.node(1).info(PLACED).is_none());
    assert_eq!(logs[0].seal().await, Ok(12_001));
    let mut commits = commits.into_iter().enumerate();
    while let Some(read) = tail.try_next().await.unwrap() {
        for (entry, (number, commit)) in read.entries.iter().zip(&mut commits) {
            assert_eq!((&entry[..8], commit.await), (&number.to_le_bytes()[..], Ok(number as u64 + 1)));
        }
    }
    assert_eq!(commits.len(), 0);
}

#[tokio::test]
async fn a_fence_shuts_out_every_other_write_also_after_restarts() {
    let mut cluster = Cluster::start(3, |_| ());
    let (client, id) = (client(&cluster), RequestId { client: 1, sequence: 1 });
    let log = client.open_log(1);
    client.submit_once(1, id, b"before").await.unwrap();
    let (mut shared, session) = (log.writer().await.unwrap(), cluster.session(1, 1));
    let seen = log.bounds().await.unwrap();
    let (one, other) = tokio::join!(log.exclusive_writer_after(seen), log.exclusive_writer_after(seen));
    assert_eq!(one.as_ref().err().xor(other.as_ref().err()), Some(&LogError::Fenced { epoch: 1 }));
    let mut old = one.or(other).unwrap();
    assert_eq!(old.append(b"old").await.unwrap().await, Ok(2));
    let mut new = log.exclusive_writer().await.unwrap();
    assert_eq!((new.opened_at().writer_epoch, new.opened_at().next_index), (2, 3));
    (1..=3).for_each(|node| cluster.stop_node(node));
    (1..=3).for_each(|node| cluster.start_node(node));

    let fenced = LogError::Fenced { epoch: 2 };
    for (writer, count) in [(&mut old, 1), (&mut shared, 0)] {
        assert_eq!(writer.append(b"late").await.unwrap().await, Err(fenced.clone()));
        assert_eq!((writer.append(b"later").await.unwrap_err(), writer.settle().await), (fenced.clone(), Ok(count)));
    }
    assert_eq!(shared.truncate(2).await, Err(fenced.clone()));
    assert_eq!((old.truncate(2).await, log.writer().await.unwrap_err()), (Err(fenced.clone()), fenced));
    for node in cluster.handles() {
        assert_eq!(node.submit(1, b"late", PATIENCE).await, Err(SubmitError::Fenced));
    }
    assert_eq!(cluster.leader(1).propose(1, b"late").await, Err(Rejection::Refused.into()));
    assert_eq!(client.submit(1, b"late").await.unwrap_err().kind(), ErrorKind::Fenced);
    let appended = admin(&cluster).append(1, session, 1, &Entries::one(b"late").unwrap());
    assert_eq!(appended.unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(client.submit_once(1, id, b"before").await.unwrap().committed.first_index, 1, "a retry is no new write");
    assert_eq!(new.append_at(4, b"new").await.unwrap_err(), LogError::UnexpectedIndex { expected: 4 });
    assert_eq!(new.append_at(3, b"new").await.unwrap().await, Ok(3));
    (1..=3).for_each(|node| assert_eq!(cluster.log(node, 1, 3).concat(), b"beforeoldnew"));
}

#[tokio::test]
async fn of_two_appends_at_one_index_only_the_first_takes_effect() {
    let cluster = Cluster::start(1, |_| ());
    let log = log_at(&cluster, 1, 1);
    let mut winner = log.writer().await.unwrap();
    winner.append(b"a").await.unwrap();
    assert_eq!(winner.append_at(2, b"b").await.unwrap().await, Ok(2));
    let losers = [(log.writer().await.unwrap(), 3), (log.writer().await.unwrap(), 5)];
    assert_eq!(winner.append_at(3, b"c").await.unwrap().await, Ok(3));
    for (mut loser, expected) in losers.into_iter().chain([(winner, 2)]) {
        let commit = loser.append_at(expected, b"x").await.unwrap();
        let later = async { loser.append(b"y").await?.await }.await;
        assert_eq!([commit.await, later], [(); 2].map(|()| Err(LogError::UnexpectedIndex { expected })));
    }
    assert_eq!(log.bounds().await.unwrap().next_index, 4);
}

#[tokio::test]
async fn subscribers_get_all_entries_of_a_sealed_log_and_then_its_end() {
    let cluster = start_placed();
    let (client, log) = (client(&cluster), log_at(&cluster, 4, PLACED));
    let subscribe = || {
        let at = |node| cluster.node(node).subscribe(PLACED, 1).into_stream().map(Result::unwrap).boxed();
        let tails = [at(1), at(4), client.subscribe(PLACED, 1).map(Result::unwrap).boxed()];
        tails.map(|tail| tokio::spawn(tail.map(|read| read.entries.concatenated().to_vec()).concat()))
    };
    let (early, mut writer) = (subscribe(), log.exclusive_writer().await.unwrap());
    writer.append(b"last").await.unwrap().await.unwrap();
    assert_eq!([log.seal().await, log.seal().await], [Ok(2), Ok(2)]);
    assert_eq!(writer.append(b"late").await.unwrap().await, Err(LogError::Sealed));
    assert_eq!(log.exclusive_writer().await.unwrap_err(), LogError::Sealed);
    assert_eq!(cluster.node(4).submit(PLACED, b"late", PATIENCE).await, Err(SubmitError::Sealed));
    assert_eq!(client.submit(PLACED, b"late").await.unwrap_err().kind(), ErrorKind::Sealed);
    move_to(&cluster, [2, 3, 4]);
    wait_until("the move", || cluster.node(1).info(PLACED).is_none());
    for tail in early.into_iter().chain(subscribe()) {
        assert_eq!(tokio::time::timeout(PATIENCE, tail).await.unwrap().unwrap(), b"last");
    }
}

#[tokio::test]
async fn a_batch_stays_together_and_a_client_sees_the_end_of_a_sealed_log() {
    let cluster = Cluster::start(1, |_| ());
    let client = client(&cluster);
    client.create_group(PLACED, None).await.unwrap();
    for group in [1, PLACED] {
        let log = client.open_log(group);
        let (mut writers, mut commits) = ([log.writer().await.unwrap(), log.writer().await.unwrap()], Vec::new());
        assert_eq!(writers[0].append_batch(&Entries::new()).await.unwrap_err(), LogError::TooLarge);
        for number in 0..10 {
            let mut batch = Entries::new();
            (0..3).for_each(|_| batch.push(&vec![number; 100_000]).unwrap());
            commits.push(writers[usize::from(number % 2)].append_batch(&batch).await.unwrap());
        }
        assert_eq!([writers[0].settle().await, writers[1].settle().await, log.seal().await], [Ok(15), Ok(15), Ok(31)]);
        let reads: Vec<_> = client.subscribe(group, 0).try_collect().await.unwrap();
        assert_eq!(reads.iter().position(|read| read.ends_log()), Some(reads.len() - 1));
        assert!(client.read(group, 30, Consistency::Stale).await.unwrap().ends_log());
        let numbers = Vec::from_iter(reads.iter().flat_map(|read| read.entries.iter().map(|entry| entry[0])));
        for (number, commit) in (0..).zip(commits) {
            assert_eq!(numbers[commit.await.unwrap() as usize - 1..][..3], [number; 3]);
        }
    }
}

#[tokio::test]
async fn a_truncation_is_exact_everywhere_and_respects_readers() {
    let mut cluster = Cluster::start(3, |_| ());
    let log = client(&cluster).open_log(1);
    let mut writer = log.writer().await.unwrap();
    for number in 1..=200_u8 {
        writer.append(&[number]).await.unwrap();
    }
    writer.flush().await.unwrap();
    assert_eq!(log.truncate(202).await, Err(LogError::BeyondEnd { next_index: 201 }));
    cluster.handles().iter().for_each(|node| node.set_cursor(1, "billing", 150).wait().unwrap());
    assert!(matches!(log.truncate(151).await, Err(LogError::Pinned(text)) if text.contains("billing")));
    assert_eq!([log.truncate(150).await, log.truncate(20).await], [Ok(()), Ok(())]);
    for node in [1, 2, 3, 1, 2, 3] {
        let handle = cluster.node(node);
        wait_until("the truncation", || handle.info(1).unwrap().first_index == 150);
        assert!(handle.set_cursor(1, "late", 149).await.is_err() && handle.pin_log(1, "late", 149, PATIENCE).is_err());
        assert_eq!(handle.read(1, 149, PATIENCE).await.unwrap_err(), ReadError::Trimmed { first_index: 150 });
        assert_eq!(handle.read(1, 150, PATIENCE).await.unwrap().entries.concatenated()[0], 150);
        assert_eq!(log_at(&cluster, node, 1).bounds().await.unwrap().first_index, 150);
        cluster.stop_node(node);
        cluster.start_node(node);
    }
}

#[tokio::test]
async fn large_entries_travel_by_every_route() {
    let cluster = start_placed();
    let (client, outsider) = (client(&cluster), cluster.node(4));
    let entries = [64 << 20, (1 << 20) + 1, 64 << 20, 3 << 20].map(|bytes| {
        let mut entry = Vec::from_iter(0..251).repeat(bytes / 251 + 1);
        entry.truncate(bytes);
        entry
    });
    let mut tail = outsider.subscribe(PLACED, 1).into_stream();
    outsider.submit(PLACED, &entries[0], 3 * PATIENCE).await.unwrap();
    assert!(tail.next().await.unwrap().unwrap().entries.concatenated() == entries[0]);
    client.submit(PLACED, &entries[1]).await.unwrap();
    for (log, entry) in [client.open_log(PLACED), outsider.open_log(PLACED)].iter().zip(&entries[2..]) {
        let mut writer = log.with_timeout(3 * PATIENCE).exclusive_writer().await.unwrap();
        assert_eq!(writer.append(&vec![0; (64 << 20) + 1]).await.unwrap_err(), LogError::TooLarge);
        writer.append(entry).await.unwrap().await.unwrap();
    }
    for entry in &entries[1..] {
        assert!(tail.next().await.unwrap().unwrap().entries.concatenated() == entry);
    }
}

#[tokio::test]
async fn a_writer_waits_under_backpressure_and_learns_its_prefix_after_a_timeout() {
    let cluster = Cluster::start(1, |_| ());
    let mut relayed = cluster.configs[0].cluster();
    let relay = Relay::start(free_addresses(1)[0], relayed.members[0].address);
    relayed.members[0].address = relay.address();
    let log = AsyncClient::new(relayed).unwrap().open_log(1).with_timeout(Duration::from_secs(3));
    let mut writer = loop {
        match log.exclusive_writer().await {
            Err(LogError::Unavailable(_) | LogError::OutcomeUnknown(_) | LogError::Fenced { .. }) => {}
            opened => break opened.unwrap(),
        }
    };
    relay.stand_still(true);
    let entry = vec![7; 1 << 20];
    let commits = Vec::from_iter(std::iter::from_fn(|| writer.append(&entry).now_or_never()?.ok()).take(40));
    assert!(commits.len() <= 32, "{} MiB are buffered", commits.len());
    let errors = futures_util::future::join_all(commits).await;
    let in_doubt = errors.iter().take_while(|error| matches!(error, Err(LogError::OutcomeUnknown(_)))).count();
    assert!(errors[in_doubt..].iter().all(|error| matches!(error, Err(LogError::Unavailable(_)))), "{errors:?}");
    assert_eq!(writer.flush().await.unwrap_err().may_have_taken_effect(), in_doubt > 0);
    relay.stand_still(false);
    let settled = async { while writer.settle().await.is_err() {} };
    tokio::time::timeout(PATIENCE, settled).await.unwrap();
    assert_eq!(writer.settle().await, Ok(in_doubt as u64));
    assert_eq!(log_at(&cluster, 1, 1).bounds().await.unwrap().next_index, in_doubt as u64 + 1);
}

#[tokio::test]
async fn only_a_shared_writer_expires() {
    let cluster = Cluster::start(1, |config| (config.groups, config.session_idle_seconds) = (2, 1));
    let mut exclusive = log_at(&cluster, 1, 2).exclusive_writer().await.unwrap();
    let before = cluster.leader(1).info(1).unwrap().applied_slot;
    let mut shared = log_at(&cluster, 1, 1).writer().await.unwrap();
    wait_until("the session's opening and its expiry", || cluster.node(1).info(1).unwrap().applied_slot >= before + 2);
    assert_eq!(shared.append(b"late").await.unwrap().await, Err(LogError::SessionExpired));
    assert_eq!(exclusive.append(b"late").await.unwrap().await, Ok(1));
}

#[tokio::test]
async fn a_writer_never_reaches_the_next_group_with_its_id() {
    let cluster = Cluster::start(1, |_| ());
    for log in [log_at(&cluster, 1, 9), client(&cluster).open_log(9)] {
        assert_eq!(log.bounds().await, Err(LogError::NotFound));
        admin(&cluster).create_group(9, 0).unwrap();
        let [mut early, mut late] = [log.writer().await.unwrap(), log.exclusive_writer().await.unwrap()];
        admin(&cluster).drop_group(9).unwrap();
        assert_eq!(early.append(b"dropped").await.unwrap().await, Err(LogError::NotFound));
        admin(&cluster).create_group(9, 0).unwrap();
        let mut successor = log_at(&cluster, 1, 9).exclusive_writer().await.unwrap();
        assert_eq!(late.append(b"re-created").await.unwrap().await, Err(LogError::NotFound));
        assert_eq!(log.seal().await, Err(LogError::NotFound));
        assert_eq!(successor.append(b"first").await.unwrap().await, Ok(1));
        admin(&cluster).drop_group(9).unwrap();
    }
}

#[tokio::test]
async fn a_client_reads_in_its_own_zone_while_it_can() {
    let mut cluster = Cluster::start(3, |config| {
        (config.zone, config.preferred_leader) = (Some(format!("zone-{}", config.node)), Some(1));
    });
    let client = client(&cluster);
    client.submit_batch(1, Entries::one(b"kept").unwrap()).await.unwrap();
    // A pin on node 3 keeps the entry readable there, which shows where a read was served.
    cluster.node(3).pin_log(1, "local", 1, Duration::from_secs(600)).unwrap();
    while let Err(error) = client.open_log(1).truncate(2).await {
        assert!(matches!(error, LogError::Pinned(_)), "{error}");
        wait_until("node 1 leads", || cluster.leader(1).node() == 1);
    }
    wait_until("the truncation", || cluster.handles().iter().all(|node| node.info(1).unwrap().first_index == 2));
    let near = client.with_zone("zone-3");
    assert_eq!(near.subscribe(1, 1).next().await.unwrap().unwrap().entries.concatenated(), b"kept");
    cluster.stop_node(3);
    assert_eq!(near.read(1, 1, Consistency::Stale).await.unwrap_err().kind(), ErrorKind::Trimmed);
}

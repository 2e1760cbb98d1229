//! Clients that are offered more than their link or cluster takes.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use synod::Entries;
use synod::client::{AsyncClient, Client, ErrorKind};
use synod_sim::relay::Relay;
use synod_sim::{Cluster, PATIENCE};

use crate::timeouts::{block, relayed, start};

const MIB: usize = 1 << 20;

fn behind_slow_link(groups: u64) -> (Cluster, Relay, AsyncClient) {
    let cluster = Cluster::start(1, |config| config.groups = groups);
    let (file, mut relays) = relayed(&cluster);
    relays[0].limit(4 * MIB as u32);
    (cluster, relays.remove(0), AsyncClient::new(file).unwrap())
}

#[tokio::test]
async fn writers_that_queue_for_a_slow_link_neither_resend_nor_time_out() {
    let (_cluster, relay, client) = behind_slow_link(200);
    // The link needs 12 s for these entries.
    let (client, entry) = (&client.with_timeout(Duration::from_secs(8)), &vec![7; MIB / 8]);
    let write = |group| async move {
        let mut writer = client.open_log(group).exclusive_writer().await?;
        writer.append(entry).await?;
        writer.append(entry).await?.await
    };
    assert_eq!(join_all((1..=200).map(write)).await, vec![Ok(2); 200]);
    assert!(relay.bytes_sent() < 55 << 20, "{} MiB were sent for 50", relay.bytes_sent() >> 20);
}

#[tokio::test]
async fn a_batch_that_needs_longer_than_an_attempt_is_sent_once() {
    let (_cluster, relay, client) = behind_slow_link(1);
    let mut writer = client.open_log(1).writer().await.unwrap();
    relay.limit(128 << 10);
    assert_eq!(writer.append(&vec![7; MIB]).await.unwrap().await, Ok(1));
    assert!(relay.bytes_sent() < 3 * MIB as u64 / 2);
}

#[tokio::test]
#[ignore = "needs half a minute"]
async fn under_overload_the_link_carries_submissions_that_commit() {
    for groups in [1, 50] {
        let (_cluster, relay, client) = behind_slow_link(groups);
        let (client, entry) = (&client.with_timeout(Duration::from_secs(4)), &vec![7; MIB / 16]);
        // Five times the link's capacity, for 8 s.
        let submit = |number: u64| async move {
            tokio::time::sleep(Duration::from_secs(number) / 320).await;
            client.submit(1 + number % groups, entry).await.map_err(|error| error.kind())
        };
        let outcomes = join_all((0..2560).map(submit)).await;
        let committed = (outcomes.iter().flatten().count() * entry.len()) as u64;
        println!("{groups} groups: {} of {} KiB committed", committed >> 10, relay.bytes_sent() >> 10);
        assert!(committed > relay.bytes_sent() / 5 * 4 && outcomes.contains(&Err(ErrorKind::Overloaded)));
    }
}

#[tokio::test]
async fn blocked_writers_share_one_budget() {
    let cluster = start(1, 0);
    let client = AsyncClient::new(cluster.configs[0].cluster()).unwrap();
    for log in [client.open_log(1), cluster.node(1).open_log(1)] {
        let mut writers = Vec::from_iter(join_all((0..40).map(|_| log.writer())).await.into_iter().map(Result::unwrap));
        let (blocked, entry) = (block(&cluster.node(1)), vec![7; MIB / 16]);
        let counts = Vec::from_iter(
            writers.iter_mut().map(|writer| std::iter::from_fn(|| writer.append(&entry).now_or_never()?.ok()).count()),
        );
        assert!(counts.iter().sum::<usize>() * entry.len() <= 64 * MIB && !counts.contains(&0), "{counts:?}");
        drop(blocked);
        for (writer, count) in writers.iter_mut().zip(counts) {
            assert_eq!(writer.settle().await, Ok(count as u64));
        }
    }
}

/// The timeout is shorter than that of an attempt, so a client has to learn of the election.
#[test]
fn clients_leave_a_frozen_leader_once_it_has_a_successor() {
    const TIMEOUT: Duration = Duration::from_millis(4400);
    let (cluster, runtime) = (start(3, 0), tokio::runtime::Runtime::new().unwrap());
    let (file, entry) = (cluster.configs[0].cluster(), Entries::one(&vec![7; MIB]).unwrap());
    let (mut blocking, client) = (Client::new(file.clone()), AsyncClient::new(file).unwrap().with_timeout(PATIENCE));
    let sessions = [(); 2].map(|()| blocking.open_session(1).unwrap());
    runtime.block_on(client.submit(1, b"connects")).unwrap();
    blocking.set_timeout(TIMEOUT);
    let (client, mut appender) = (client.with_timeout(TIMEOUT), blocking.appender(1, sessions[1], 1));
    let mut writer = runtime.block_on(client.open_log(1).writer()).unwrap();
    appender.append(&entry).and_then(|_| appender.flush()).unwrap();
    let _frozen = block(&cluster.leader(1));
    std::thread::scope(|scope| {
        scope.spawn(|| blocking.append(1, sessions[0], 1, &entry).unwrap());
        scope.spawn(|| {
            (0..8).try_for_each(|_| appender.append(&entry).map(drop)).and_then(|()| appender.flush()).unwrap()
        });
        scope.spawn(|| runtime.block_on(client.submit_batch(1, entry.clone())).unwrap());
        runtime.block_on(async { writer.append_batch(&entry).await?.await }).unwrap();
    });
}

//! An embedder's own connections, served on the shards' threads.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use futures_util::FutureExt;
use synod::Handle;
use synod::log::LogError;
use synod::shard_local::ShardStream;
use synod_sim::{Cluster, PATIENCE};
use tokio::sync::oneshot;

/// The client's end of a connection that a shard serves.
fn connect<F: Future<Output = ()> + 'static>(
    node: &Handle,
    shard: usize,
    serve: impl FnOnce(ShardStream) -> F + Send + 'static,
) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    node.serve_on_shard(shard, listener.accept().unwrap().0, serve).unwrap();
    client
}

fn rest_of(mut client: TcpStream) -> String {
    let mut text = String::new();
    client.read_to_string(&mut text).unwrap();
    text
}

async fn echo(mut stream: ShardStream) {
    let mut buffer = vec![0; 5000];
    while let Ok(bytes @ 1..) = stream.read(&mut buffer).await {
        let sent = stream.try_write(&buffer[..bytes]).unwrap();
        stream.write_all(&buffer[sent..bytes]).await.unwrap();
    }
}

#[test]
fn a_task_runs_on_its_shard_and_awaits_groups_of_any() {
    let cluster = Cluster::start(1, |c| (c.groups, c.shards) = (2, 2));
    let (node, _) = (cluster.leader(1), cluster.leader(2));
    for (shard, thread) in [(0, "synod-shard-0"), (1, "synod-shard-1"), (2, "synod-shard-0")] {
        let log = node.clone();
        let client = connect(&node, shard, async move |mut stream| {
            let (one, two) = (log.propose(1, b"one").await.unwrap(), log.propose(2, b"two").await.unwrap());
            let text = format!("{} {} {}", std::thread::current().name().unwrap(), one.first_index, two.first_index);
            stream.write_all(text.as_bytes()).await.unwrap();
        });
        assert_eq!(rest_of(client), format!("{thread} {0} {0}", shard + 1));
    }
}

#[test]
fn all_bytes_come_back_in_order_although_the_sockets_are_full() {
    let cluster = Cluster::start(1, |c| c.groups = 1);
    let text: String = (0..3_000_000).map(|number| format!("{number} ")).collect();
    let client = connect(&cluster.node(1), 0, echo);
    let mut sender = client.try_clone().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sender.write_all(text.as_bytes()).unwrap();
            sender.shutdown(Shutdown::Write).unwrap();
        });
        // Nobody reads meanwhile.
        for _ in 0..20 {
            cluster.leader(1).propose(1, b"the shard goes on").wait().unwrap();
        }
        assert!(rest_of(client) == text);
    });
}

#[test]
fn a_client_that_never_pauses_does_not_hold_up_the_shard() {
    let cluster = Cluster::start(1, |c| c.groups = 1);
    let node = cluster.leader(1);
    let (began, begun) = std::sync::mpsc::channel();
    // Byte by byte, it never catches up.
    let mut client = connect(&node, 0, async move |mut stream| {
        let _ = stream.read(&mut [0]).await;
        began.send(()).unwrap();
        while let Ok(1) = stream.read(&mut [0]).await {}
    });
    let end = client.try_clone().unwrap();
    let flood = std::thread::spawn(move || while client.write_all(&[0; 1 << 16]).is_ok() {});
    begun.recv().unwrap();
    let commits = (0..20).filter(|_| matches!(node.propose(1, b"entry").wait_timeout(PATIENCE), Ok(Ok(_)))).count();
    end.shutdown(Shutdown::Both).unwrap();
    flood.join().unwrap();
    assert_eq!(commits, 20);
}

#[test]
fn tasks_that_wake_each_other_after_a_commit_share_the_next_slot() {
    // With two voters, the commit needs a message, and so begins a turn.
    let cluster = Cluster::start(2, |c| c.groups = 1);
    let node = cluster.leader(1);
    let shares_a_slot = |_| {
        let (first, mut woken) = oneshot::channel();
        let mut relay = || {
            let ((next, later), log) = (oneshot::channel(), node.clone());
            let woken = std::mem::replace(&mut woken, later);
            connect(&node, 0, async move |mut stream| {
                woken.await.unwrap();
                let (outcome, _) = (log.propose(1, b"next"), next.send(()));
                stream.write_all(outcome.await.unwrap().slot.to_string().as_bytes()).await.unwrap();
            })
        };
        let (clients, log) = ([(); 6].map(|()| relay()), node.clone());
        let _head = connect(&node, 0, async move |_| {
            log.propose(1, b"first").await.unwrap();
            first.send(()).unwrap();
        });
        let slots = clients.map(rest_of);
        slots.iter().all(|slot| !slot.is_empty() && *slot == slots[0])
    };
    // The scheduler interrupts a chain once it has polled as many tasks as it has.
    assert!((0..20).any(shares_a_slot));
}

#[test]
fn a_panic_ends_one_connection_and_a_stop_ends_all() {
    let mut cluster = Cluster::start(1, |c| c.groups = 1);
    let node = cluster.leader(1);
    let mut other = connect(&node, 0, echo);
    assert_eq!(rest_of(connect(&node, 0, async |_stream| panic!("on purpose"))), "");
    other.write_all(b"!").unwrap();
    other.read_exact(&mut [0]).unwrap();
    node.propose(1, b"the shard goes on").wait().unwrap();
    cluster.stop_node(1);
    assert_eq!(rest_of(other), "");
}

#[test]
fn a_writer_that_a_task_opens_serves_a_unix_socket_and_stops_with_the_shard() {
    let mut cluster = Cluster::start(1, |c| (c.groups, c.shards) = (2, 2));
    let (node, (keep, kept)) = (cluster.leader(1), std::sync::mpsc::channel());
    for shard in 0..2 {
        let ((mut client, server), keep) = (UnixStream::pair().unwrap(), keep.clone());
        let log = node.open_log(1).with_timeout(PATIENCE);
        let serve = async move |mut stream: ShardStream| {
            let (mut writer, mut byte) = (log.exclusive_writer().await.unwrap(), [0]);
            while stream.read(&mut byte).await.unwrap() > 0 {
                let index = writer.append(&byte).await.unwrap().await.unwrap();
                stream.write_all(&[index as u8]).await.unwrap();
            }
            keep.send(writer).unwrap();
        };
        node.serve_on_shard(shard, OwnedFd::from(server).into(), serve).unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client.write_all(b"ab").and_then(|()| client.shutdown(Shutdown::Write)).unwrap();
        let mut indexes = Vec::new();
        client.read_to_end(&mut indexes).unwrap();
        assert_eq!(indexes, [[1, 2], [3, 4]][shard]);
    }
    cluster.stop_node(1);
    // A writer on another thread would queue the entry, and only then find that the node has stopped.
    for mut writer in [kept.recv().unwrap(), kept.recv().unwrap()] {
        assert!(matches!(writer.append(b"late").now_or_never(), Some(Err(LogError::Unavailable(_)))));
    }
}

#[test]
fn a_writer_on_a_shard_times_out_without_a_quorum() {
    let mut cluster = Cluster::start(2, |_| ());
    let log = cluster.node(1).open_log(1).with_timeout(std::time::Duration::from_secs(1));
    let mut client = connect(&cluster.node(1), 0, async move |mut stream| {
        let mut writer = loop {
            if let Ok(writer) = log.exclusive_writer().await {
                break writer;
            }
        };
        stream.write_all(b"!").await.unwrap();
        stream.read(&mut [0]).await.unwrap();
        let outcome = writer.append(b"lost").await.unwrap().await;
        stream.write_all(format!("{outcome:?}").as_bytes()).await.unwrap();
    });
    client.read_exact(&mut [0]).unwrap();
    cluster.stop_node(2);
    client.write_all(b"!").unwrap();
    let outcome = rest_of(client);
    assert!(outcome.starts_with("Err(OutcomeUnknown") || outcome.starts_with("Err(Unavailable"), "{outcome}");
}

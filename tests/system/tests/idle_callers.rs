//! A future that is dropped, forgotten or no longer polled affects no other call.

use std::cell::RefCell;
use std::collections::HashSet;
use std::future::poll_fn;
use std::task::Poll;

use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::{FutureExt, StreamExt, stream};
use synod::backup::Source;
use synod::client::AsyncClient;
use synod::log::Log;
use synod::{Consistency, Entries, Error, ErrorKind, Handle, RequestId};
use synod_sim::disk::Dice;
use synod_sim::{Cluster, PATIENCE};

use crate::timeouts::{Empty, start};

fn client_of(cluster: &Cluster) -> AsyncClient {
    AsyncClient::new(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE)
}

#[tokio::test]
async fn buffered_calls_do_not_hold_up_a_call_between_their_results() {
    let cluster = start(1, 0);
    // These entries queue for the connection's window.
    let (client, entry) = (client_of(&cluster), &[7; 8192]);
    let calls = (0..100).map(|key| client.submit_once(1, RequestId { client: key, sequence: 0 }, entry));
    let mut results = stream::iter(calls).buffered(16);
    while let Some(result) = results.next().await {
        result.unwrap();
        client.submit(1, entry).await.unwrap();
    }
}

#[tokio::test]
async fn a_subscription_that_was_polled_once_does_not_hold_up_its_group() {
    let cluster = start(1, 0);
    // The subscription is the first to need the group's route.
    let client = client_of(&cluster);
    let mut tail = client.subscribe(1, 1);
    assert!(tail.next().now_or_never().is_none());
    client.submit(1, b"entry").await.unwrap();
    assert_eq!(client.read_index(1, Consistency::Linearizable).await.unwrap(), 1);
    let mut writer = client.open_log(1).writer().await.unwrap();
    assert_eq!(writer.append(b"next").await.unwrap().await, Ok(2));
    assert_eq!(tail.next().await.unwrap().unwrap().first_index, 1);
}

/// An entry that a call has reported as committed.
struct Acknowledged {
    group: u64,
    index: u64,
    entry: Vec<u8>,
}

/// One random call. It panics unless its outcome is right.
struct Caller<'a> {
    client: &'a AsyncClient,
    node: Handle,
    /// The client's or the node's.
    log: Log,
    group: u64,
    /// Unique, also as the id of a dynamic group.
    number: u64,
    entry: Vec<u8>,
    acknowledged: &'a RefCell<Vec<Acknowledged>>,
}

const KINDS: usize = 27;
const FIRST: &[u8] = b"first";

impl Caller<'_> {
    fn committed_at(&self, index: u64) {
        self.acknowledged.borrow_mut().push(Acknowledged { group: self.group, index, entry: self.entry.clone() });
    }

    async fn call(self, kind: usize) {
        let Self { client, node, log, group, number, entry, .. } = &self;
        let (group, id) = (*group, RequestId { client: (*number).into(), sequence: 0 });
        let (batch, newest) = (Entries::one(entry).unwrap(), Consistency::Linearizable);
        let starts_log = |entries: Entries| assert_eq!(entries.iter().next(), Some(FIRST));
        match kind {
            0..=2 => self.committed_at(client.submit(group, entry).await.unwrap().committed.first_index),
            3..=5 => self.committed_at(client.submit_once(group, id, entry).await.unwrap().committed.first_index),
            6 => self.committed_at(client.submit_batch(group, batch).await.unwrap().committed.first_index),
            7 => starts_log(client.read(group, 1, newest).await.unwrap().entries),
            8 => assert!(client.read_index(group, newest).await.unwrap() > 0),
            9 => starts_log(client.subscribe(group, 1).next().await.unwrap().unwrap().entries),
            10 => assert!(client.groups().await.unwrap().contains(&group)),
            11 => {
                client.create_group(*number, None).await.unwrap();
                let log = client.open_log(*number);
                let mut writer = log.exclusive_writer().await.unwrap();
                assert_eq!(writer.append_at(1, entry).await.unwrap().await, Ok(1));
                assert_eq!(log.seal().await, Ok(2));
                client.drop_group(*number).await.unwrap();
            }
            12 => {
                let source = Source::new(client, group, node.log(group).unwrap().unwrap().uid);
                assert!(source.state(u64::MAX).await.unwrap().bounds.next_index > 1);
                starts_log(source.subscribe(1).next().await.unwrap().unwrap().entries);
            }
            13 => {
                let mut writer = log.writer().await.unwrap();
                self.committed_at(writer.append(entry).await.unwrap().await.unwrap());
            }
            14 => {
                let mut writer = log.writer().await.unwrap();
                let commit = writer.append_batch(&batch).await.unwrap();
                writer.flush().await.unwrap();
                assert_eq!(writer.settle().await, Ok(1));
                self.committed_at(commit.await.unwrap());
            }
            15 => {
                log.truncate(1).await.unwrap();
                assert_eq!(log.refusal_reason(entry).await, None);
            }
            16 => self.committed_at(node.submit(group, entry, PATIENCE).await.unwrap().committed.first_index),
            17 => self.committed_at(node.submit_once(group, id, entry, PATIENCE).await.unwrap().committed.first_index),
            18 => self.committed_at(node.submit_batch(group, batch, PATIENCE).await.unwrap().committed.first_index),
            19 => {
                // The node need not lead.
                if let Ok(committed) = node.propose(group, entry).await {
                    self.committed_at(committed.first_index);
                }
            }
            20 => starts_log(node.read(group, 1, PATIENCE).await.unwrap().entries),
            21 => starts_log(node.subscribe(group, 1).into_stream().next().await.unwrap().unwrap().entries),
            22 => assert!(node.read_index(group, newest, PATIENCE).await.unwrap().index > 0),
            23 => reaches_machine(client.query_bytes(group, newest, entry).await),
            24 => reaches_machine(node.query_bytes(group, newest, PATIENCE, entry).await),
            25 => {
                node.create_group(*number, PATIENCE).await.unwrap();
                node.drop_group(*number, PATIENCE).await.unwrap();
            }
            _ => {
                node.wait_leader_async(group, PATIENCE).await.unwrap();
                node.query(group, newest, PATIENCE, |_: &Empty| ()).await.unwrap();
            }
        }
    }
}

/// `Empty` serves no queries of bytes, which only its replica can tell.
fn reaches_machine(outcome: Result<Vec<u8>, Error>) {
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Invalid);
}

#[derive(Clone, Copy)]
enum Fate {
    Awaited,
    Dropped,
    Forgotten,
    Parked,
}

/// Polls a call up to `polls` times before it meets its fate, and returns it if it is parked.
async fn meet(mut call: LocalBoxFuture<'_, ()>, fate: Fate, mut polls: usize) -> Option<LocalBoxFuture<'_, ()>> {
    let has_ended = poll_fn(|context| {
        polls = polls.saturating_sub(1);
        match call.poll_unpin(context) {
            Poll::Ready(()) => Poll::Ready(true),
            Poll::Pending if polls == 0 => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
    });
    if has_ended.await {
        return None;
    }
    match fate {
        Fate::Awaited => call.await,
        Fate::Dropped => drop(call),
        Fate::Forgotten => std::mem::forget(call),
        Fate::Parked => return Some(call),
    }
    None
}

#[tokio::test]
async fn calls_complete_whatever_happens_to_the_futures_of_others() {
    const CALLS: u64 = 150;
    let (cluster, acknowledged) = (start(3, 0), RefCell::default());
    for group in [1, 2] {
        cluster.leader(group).submit(group, FIRST, PATIENCE).await.unwrap();
    }
    for seed in 1..=6 {
        println!("seed {seed}");
        // A new client has no routes or connections yet, and small windows.
        let file = cluster.configs[0].cluster();
        let client = if seed % 2 == 0 { AsyncClient::new(file) } else { AsyncClient::on_tokio(file) };
        let (client, mut dice) = (client.unwrap().with_timeout(PATIENCE), Dice::new(seed));
        let calls = (seed * CALLS..(seed + 1) * CALLS).map(|number| {
            let (group, node) = (1 + dice.below(2) as u64, cluster.node(1 + dice.below(3) as u64));
            let log = if dice.below(3) == 0 { node.open_log(group) } else { client.open_log(group) };
            let (log, entry) = (log.with_timeout(PATIENCE), number.to_le_bytes().repeat([1, 16, 3000][dice.below(3)]));
            let caller = Caller { client: &client, node, log, group, number, entry, acknowledged: &acknowledged };
            let fate = [Fate::Awaited, Fate::Dropped, Fate::Forgotten, Fate::Parked][dice.below(4)];
            meet(caller.call(dice.below(KINDS)).boxed_local(), fate, 1 + dice.below(4))
        });
        let parked = join_all(calls).await;
        // A parked call is only delayed.
        for call in parked.into_iter().flatten() {
            call.await;
        }
    }
    for group in [1, 2] {
        let end = cluster.node(1).read_index(group, Consistency::Linearizable, PATIENCE).await.unwrap().index;
        let log = cluster.log(1, group, end);
        assert_eq!(HashSet::<_>::from_iter(&log).len(), log.len(), "an entry has taken effect twice");
        for Acknowledged { index, entry, .. } in acknowledged.borrow().iter().filter(|of| of.group == group) {
            assert!(log[*index as usize - 1] == *entry, "group {group}, index {index}");
        }
    }
}

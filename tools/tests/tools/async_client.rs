//! The async client on plain threads, against nodes that are killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use synod::Consistency;
use synod::client::AsyncClient;
use synod_sim::{PATIENCE, wait_until};

use crate::cluster::TestCluster;

pub(crate) fn client_of(cluster: &TestCluster) -> AsyncClient {
    AsyncClient::new(cluster.client().cluster().clone()).unwrap().with_timeout(PATIENCE)
}

/// The smallest executor: the client needs no other.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let (mut future, waker) = (std::pin::pin!(future), Waker::from(Arc::new(Unpark(std::thread::current()))));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => std::thread::park(),
        }
    }
}

#[test]
fn entries_in_flight_at_a_leader_that_is_killed_take_effect_once() {
    let mut cluster = TestCluster::start(3, 1, 1);
    let (client, count, is_over) = (client_of(&cluster), AtomicU64::new(0), AtomicBool::new(false));
    let write = || {
        let mut written = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            let entry = format!("{}\n", count.fetch_add(1, Ordering::Relaxed));
            let executed = block_on(client.submit(1, entry.as_bytes())).unwrap();
            written.push((executed.committed.first_index, entry));
        }
        written
    };
    let (mut written, survivor) = std::thread::scope(|scope| {
        let writers = Vec::from_iter((0..16).map(|_| scope.spawn(write)));
        wait_until("entries before the kill", || count.load(Ordering::Relaxed) > 100);
        let (leader, _) = cluster.leader(1);
        cluster.kill(leader);
        let before = count.load(Ordering::Relaxed);
        wait_until("entries after the kill", || count.load(Ordering::Relaxed) > before + 100);
        is_over.store(true, Ordering::Relaxed);
        (Vec::from_iter(writers.into_iter().flat_map(|writer| writer.join().unwrap())), leader % 3 + 1)
    });
    written.sort();
    assert_eq!(block_on(client.read_index(1, Consistency::Linearizable)).unwrap(), written.len() as u64);
    assert!(written.iter().map(|(index, _)| *index).eq(1..=written.len() as u64));
    cluster.check_tails_at(&[survivor], 1, String::from_iter(written.into_iter().map(|(_, entry)| entry)).as_bytes());
}

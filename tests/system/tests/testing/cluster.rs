//! The test cluster: its faults, and how it reports mistakes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use synod::error::Rejection;
use synod::testing::TestCluster;
use synod::{Consistency, Options, StartError};
use synod_sim::{PATIENCE, wait_until};

use super::machines::{Cache, Flaw, POISON};

fn options() -> Options {
    Options { machines: Some(Arc::new(|_| Ok(Some(Box::new(Cache::new(Flaw::None)))))), ..Options::default() }
}

fn keys(cluster: &TestCluster, node: u64) -> Vec<u8> {
    let pairs = cluster.handle(node).query(1, Consistency::Linearizable, PATIENCE, Cache::sorted).wait();
    pairs.unwrap().iter().map(|(key, _)| *key).collect()
}

fn panic_of<T>(call: impl FnOnce() -> T) -> Option<String> {
    catch_unwind(AssertUnwindSafe(call)).err().map(|panic| *panic.downcast().unwrap())
}

#[test]
fn entries_survive_kills_partitions_and_restarts() {
    let mut cluster = TestCluster::start(3, |config| {
        (config.groups, config.shards) = (2, 2);
        Options { apply_threads: 1, ..options() }
    })
    .unwrap();
    let put = |cluster: &TestCluster, node, key| cluster.handle(node).submit(1, &[key], PATIENCE).wait().unwrap();
    put(&cluster, 2, 1);

    let killed = cluster.wait_leader(1, PATIENCE).unwrap();
    let stale = cluster.handle(killed);
    stale.take_checkpoint(1).wait().unwrap();
    cluster.kill(killed);
    assert_eq!(stale.propose(1, &[9]).wait(), Err(Rejection::Stopping.into()));
    put(&cluster, killed % 3 + 1, 2);
    cluster.restart(killed).unwrap();
    assert_eq!(keys(&cluster, killed), [1, 2]);

    let isolated = cluster.wait_leader(1, PATIENCE).unwrap();
    cluster.cut_off(isolated);
    let successor = cluster.wait_leader(1, PATIENCE).unwrap();
    assert_ne!(successor, isolated);
    put(&cluster, successor, 3);
    cluster.restart(isolated).unwrap();
    assert!(cluster.handle(isolated).read_index(1, Consistency::Quorum, Duration::from_millis(200)).wait().is_err());
    cluster.reconnect(isolated);
    assert_eq!(keys(&cluster, isolated), [1, 2, 3]);

    cluster.shutdown(1);
    (2..=3).for_each(|node| cluster.kill(node));
    assert_eq!(cluster.wait_leader(1, Duration::ZERO), None);
    (1..=3).for_each(|node| cluster.restart(node).unwrap());
    (1..=3).for_each(|node| assert_eq!(keys(&cluster, node), [1, 2, 3]));
}

#[test]
fn a_state_machine_follows_nodes_that_are_added_wiped_replaced_and_removed() {
    let mut cluster = TestCluster::start(1, |_| options()).unwrap();
    let put = |cluster: &TestCluster, node, key| cluster.handle(node).submit(1, &[key], PATIENCE).wait().unwrap();
    put(&cluster, 1, 1);
    assert_eq!([cluster.add_node(), cluster.add_node()], [Ok(2), Ok(3)]);
    cluster.wipe(1, || ()).unwrap();
    // Node 1 must vote again for this.
    cluster.kill(2);
    put(&cluster, 3, 2);
    assert_eq!(cluster.replace_node(2), Ok(4));
    cluster.remove_node(1).unwrap();
    put(&cluster, 4, 3);
    assert_eq!([3, 4].map(|node| keys(&cluster, node)), [[1, 2, 3]; 2]);
}

#[test]
fn the_directory_holds_no_log_and_goes_with_the_cluster() {
    let directory = Arc::new(OnceLock::new());
    let seen = Arc::clone(&directory);
    let cluster = TestCluster::start(1, move |config| {
        seen.get_or_init(|| config.dir.clone());
        options()
    });
    let directory = directory.get().unwrap();
    let files = std::fs::read_dir(directory.join("shard-0")).unwrap();
    assert!(files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>() < 1 << 20);
    drop(cluster.unwrap());
    assert!(!directory.parent().unwrap().exists());
}

#[test]
fn a_node_that_fails_fails_the_test_unless_the_test_expects_it() {
    let cluster = TestCluster::start(1, |_| options()).unwrap();
    assert!(cluster.handle(1).submit(1, POISON, PATIENCE).wait().is_err());
    wait_until("the failure is not reported", || panic_of(|| cluster.handle(1)).is_some());
    let text = panic_of(|| drop(cluster)).unwrap();
    assert!(text.starts_with("node 1 has failed") && text.contains("the cache is poisoned"), "{text}");

    let (sender, reasons) = mpsc::channel();
    let on_fatal: synod::config::OnFatal = Arc::new(move |reason| sender.send(reason.to_owned()).unwrap());
    let mut cluster =
        TestCluster::start(1, move |_| Options { on_fatal: Some(Arc::clone(&on_fatal)), ..options() }).unwrap();
    cluster.restart(1).unwrap();
    assert!(cluster.handle(1).submit(1, POISON, PATIENCE).wait().is_err());
    assert!(reasons.recv_timeout(PATIENCE).unwrap().contains("the cache is poisoned"), "a kill is no failure");
}

#[test]
fn mistakes_get_clear_errors() {
    let error = |started: Result<TestCluster, StartError>| started.err().unwrap().to_string();
    assert!(error(TestCluster::start(0, |_| options())).contains("between 1 and 15 nodes"));
    let network: Arc<synod::simulation::pipes::Network> = Arc::default();
    let with_transport = move |_: &mut _| Options { transport: Some(network.transport(1)), ..options() };
    assert!(error(TestCluster::start(1, with_transport)).contains("do not set `Options::transport`"));

    let mut cluster = TestCluster::start(1, |_| options()).unwrap();
    assert_eq!(panic_of(|| cluster.kill(2)).unwrap(), "there is no node 2: the cluster has nodes 1 to 1");
    cluster.kill(1);
    assert_eq!(panic_of(|| cluster.handle(1)).unwrap(), "node 1 is not running");
}

//! Metrics and health checks of real nodes.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use synod::client::Client;
use synod::config::{DiskBackend, MetricsConfig};
use synod::log_store::DiskOp;
use synod::monitoring::Report;
use synod::simulation::FailingStore;
use synod::{Entries, Node, Options};
use synod_sim::{Cluster, free_addresses, http_get, wait_until};

/// A cluster that does not run yet, and where its first node serves.
fn prepare(nodes: usize, groups: u64) -> (Cluster, SocketAddr) {
    let mut cluster =
        Cluster::prepare(nodes, |config| (config.groups, config.shards, config.pin) = (groups, 2, Some(false)));
    let address = free_addresses(1)[0];
    cluster.configs[0].metrics = Some(MetricsConfig::new(address));
    (cluster, address)
}

fn wait_page(address: SocketAddr, path: &str, status: u16, words: &str) {
    wait_until(&format!("{path}: {status} {words}"), || {
        http_get(address, path, "*/*").is_some_and(|(told, text)| told == status && text.contains(words))
    });
}

#[test]
fn metrics_count_what_happened_in_few_series() {
    let (mut cluster, address) = prepare(1, 1000);
    cluster.start_node(1);
    (1..=7).for_each(|sequence| cluster.commit(1, 1, sequence, &Entries::one(b"entry").unwrap()));
    assert!(cluster.node(1).propose(2000, b"no such group").wait().is_err());
    for line in [
        "synod_commit_phase_seconds_count{shard=\"1\",phase=\"total\"} 7\n",
        "synod_proposals_total{shard=\"0\"} 1",
        "synod_proposals_failed_total{shard=\"0\",reason=\"refused\"} 1",
        "synod_groups{shard=\"0\",state=\"leader\"} 500",
        "synod_groups_without_leader 0",
        "process_resident_memory_bytes ",
    ] {
        wait_page(address, "/metrics", 200, line);
    }
    wait_page(address, "/metrics/groups", 200, "synod_group_next_index{group=\"1\"} 8");
    let (_, open) = http_get(address, "/metrics", "application/openmetrics-text; version=1.0.0").unwrap();
    assert!(open.ends_with("# EOF\n") && open.lines().count() < 700, "{open}");
    wait_page(address, "/nothing", 404, "/readyz");

    let metrics = cluster.nodes[0].as_ref().unwrap().group_metrics();
    for family in metrics.families().iter().chain(&metrics.group_families()) {
        assert!(
            include_str!("../../../docs/monitoring.md").contains(family.name),
            "{} is not on the page",
            family.name
        );
    }
}

#[test]
fn a_node_is_ready_only_with_leaders_and_says_when_a_shard_is_stuck() {
    let (mut cluster, address) = prepare(2, 2);
    let taken = TcpListener::bind(address).unwrap();
    cluster.start_node(1);
    drop(taken);
    wait_page(address, "/readyz", 503, "groups without a leader: 2");
    let _idle: Vec<_> = (0..100).map(|_| TcpStream::connect(address).unwrap()).collect();
    wait_page(address, "/healthz", 200, "ok");
    cluster.start_node(2);
    wait_page(address, "/readyz", 200, "ok");
    wait_page(address, "/metrics", 200, "synod_peer_connected{peer=\"2\"} 1");

    let (release, released) = mpsc::channel::<()>();
    let handle = cluster.node(1);
    std::thread::spawn(move || handle.on_shard(1, move |_| released.recv()));
    wait_page(address, "/healthz", 503, "shard 1 is stuck");
    wait_page(address, "/readyz", 503, "shard 1 is stuck");
    wait_page(address, "/metrics", 200, "synod_shard_stuck{shard=\"1\"} 1");
    drop(release);
    wait_page(address, "/readyz", 200, "ok");

    cluster.stop_node(2);
    wait_page(address, "/", 200, "node 2 is unreachable");
    std::thread::scope(|scope| {
        scope.spawn(|| while http_get(address, "/metrics", "*/*").is_some() {});
        cluster.stop_node(1);
    });
}

#[test]
fn a_program_reports_beside_the_node_and_does_not_make_it_unready() {
    let (mut cluster, address) = prepare(1, 2);
    cluster.start_node(1);
    cluster.node(1).report("cache", Report::default().problem("the cache is cold").gauge("cache_warm", "Help.", 0.0));
    wait_page(address, "/", 200, "the cache is cold");
    wait_page(address, "/metrics", 200, "cache_warm 0");
    wait_page(address, "/readyz", 200, "ok");
    cluster.node(1).report("cache", Report::default());
    wait_page(address, "/", 200, "All is well");
}

#[test]
fn a_slow_disk_needs_attention_and_leaves_the_node_ready() {
    let (mut cluster, address) = prepare(3, 2);
    let store = FailingStore::new(Arc::new(DiskBackend::Uring), |op| {
        if matches!(op, DiskOp::Write { .. }) {
            std::thread::sleep(Duration::from_millis(200));
        }
        None
    });
    let options = Options { log_store: Some(Arc::new(store)), ..Options::default() };
    cluster.nodes[0] = Some(Node::start(cluster.configs[0].clone(), options).unwrap());
    (2..=3).for_each(|node| cluster.start_node(node));
    let mut client = Client::new(cluster.configs[0].cluster());
    wait_until("a slow disk in the status, the metrics and the page", || {
        let _ = cluster.leader(1).propose(1, b"entry").wait();
        let problems = client.health(1, Duration::from_secs(5)).map(|health| health.problems).unwrap_or_default();
        let says = |path, words| http_get(address, path, "*/*").is_some_and(|(_, text)| text.contains(words));
        problems.iter().any(|problem| problem.contains("the disk of shard 1 is slow"))
            && says("/metrics", "synod_disk_slow{shard=\"1\"} 1")
            && says("/", "the disk of shard 1 is slow")
            && says("/readyz", "200 OK")
    });
}

#[test]
fn a_node_that_starts_is_alive_and_not_ready() {
    let (cluster, address) = prepare(1, 2);
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let machines = Arc::new(move |_| {
        let _ = released.lock().unwrap().recv();
        Ok(None)
    });
    let config = cluster.configs[0].clone();
    let node = std::thread::spawn(|| Node::start(config, Options { machines: Some(machines), ..Options::default() }));
    wait_page(address, "/readyz", 503, "is starting");
    wait_page(address, "/healthz", 200, "ok");
    wait_page(address, "/metrics", 200, "synod_ready 0");
    drop(release);
    let _node = node.join().unwrap().unwrap();
    wait_page(address, "/readyz", 200, "ok");
}

#[test]
fn a_node_that_lacks_entries_is_not_ready() {
    let (mut cluster, address) = prepare(3, 2);
    cluster.configs[0].learn_mib_per_second = 1;
    cluster.configs.iter_mut().for_each(|config| (config.preferred_leader, config.cache_mib) = (Some(2), 1));
    (1..=3).for_each(|node| cluster.start_node(node));
    wait_page(address, "/readyz", 200, "ok");
    cluster.stop_node(1);
    (1..=300).for_each(|sequence| cluster.commit(1, 1, sequence, &Entries::one(&[7; 64 << 10]).unwrap()));
    cluster.start_node(1);
    // The limit holds while something is being committed.
    wait_until("a node that catches up", || {
        let _ = cluster.leader(2).propose(2, b"entry").wait();
        http_get(address, "/readyz", "*/*").is_some_and(|(status, text)| status == 503 && text.contains("catching up"))
    });
    wait_page(address, "/readyz", 200, "ok");
}

//! Clock skew, and key expiry while nobody writes or a node is frozen.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use synod::monitoring::Value;
use synod::{Consistency, Node};
use synod_kv::{Machine, Protocol, Reply};

use crate::nodes::{Client, Cluster, PATIENCE, wait_until};

const TWO_HOURS: i64 = 7200;

fn now() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs() as i64
}

/// Responds to heartbeats for a node without a server. Reports a clock that is `offset` seconds off. Ignores other
/// calls.
fn pretend(node: &Node, offset: Arc<AtomicI64>) {
    let unanswered = std::sync::Mutex::new(Vec::new());
    node.handle().on_call(move |call| {
        if call.request() != [0] {
            return unanswered.lock().unwrap().push(call);
        }
        let clock_us = UNIX_EPOCH.elapsed().unwrap().as_micros() as i64 + offset.load(Ordering::SeqCst) * 1_000_000;
        // The clock, the format, no address, and no groups that it leads or that are full.
        call.respond(postcard::to_vec(&Ok::<_, ()>((clock_us as u64, 2_u32, "", [0_u8; 2]))).unwrap());
    });
}

fn lead(node: &Node, group: u64, all: &[&Node]) {
    let to = node.handle().node();
    wait_until("the transfer", || {
        all.iter().for_each(|of| _ = of.handle().transfer_leadership(group, to, Duration::from_secs(5)).wait());
        node.handle().leader(group) == Some(to)
    });
}

/// Applies an entry from a leader whose clock is two hours ahead.
fn jump(nodes: &[&Node], group: u64) {
    let mut entry = Machine::entry(&[b"dbsize"], Protocol::Two);
    entry[2..10].copy_from_slice(&((now() + TWO_HOURS) * 1000).to_le_bytes());
    wait_until("the entry", || nodes.iter().any(|node| node.handle().execute(group, &entry).wait().is_ok()));
}

fn wait_problem(node: &Node, words: &str) {
    wait_until(words, || node.metrics().problems().iter().any(|problem| problem.contains(words)));
}

fn gauge(node: &Node, name: &str) -> f64 {
    let family = node.metrics().families().into_iter().find(|family| family.name == name).unwrap();
    let Value::Gauge(value) = family.samples[0].1 else { panic!("{family:?}") };
    value
}

fn expires(address: SocketAddr, key: &str) {
    let mut client = Client::connect(address).unwrap();
    wait_until("the expiry", || client.ask(&format!("set {key} 1 px 50 nx")) == "+OK");
    wait_until("the expiry", || client.ask(&format!("exists {key}")) == ":0");
}

#[test]
fn a_leader_goes_by_the_clocks_of_the_majority() {
    let mut cluster = Cluster::stopped(3, 1, false);
    let offset = Arc::new(AtomicI64::new(-TWO_HOURS));
    let others = [2, 3].map(|node| cluster.start_node(node));
    others.iter().for_each(|node| pretend(node, Arc::clone(&offset)));
    cluster.run(1);
    lead(cluster.node(1), 1, &[&others[0], &others[1]]);
    let mut client = Client::connect(cluster.clients[&1]).unwrap();
    // By the leader's own clock, this was an hour ago.
    wait_until("the write", || client.ask(&format!("set a 1 exat {}", now() - 3600)) == "+OK");
    assert!((3000..=3601).contains(&client.ask("ttl a")[1..].parse().unwrap()));
    assert!(client.ask("time").split(' ').next().unwrap().parse::<i64>().unwrap() < now() - 7000);
    wait_problem(cluster.node(1), "its clock is 2 h ahead of that of most nodes");
    assert_eq!(gauge(cluster.node(1), "synod_kv_clock_ok"), 0.0);
    assert!((gauge(cluster.node(1), "synod_kv_clock_offset_seconds") - 7200.0).abs() < 2.0);
    expires(cluster.clients[&1], "b");
    assert_eq!(client.ask("get a"), "1");
    offset.store(0, Ordering::SeqCst);
    wait_until("the expiry by the true time", || client.ask("exists a") == ":0");
    wait_until("the all-clear", || gauge(cluster.node(1), "synod_kv_clock_ok") == 1.0);
}

#[test]
fn a_store_whose_time_is_ahead_recovers() {
    let mut cluster = Cluster::stopped(3, 2, true);
    let third = cluster.start_node(3);
    pretend(&third, Arc::default());
    (1..=2).for_each(|node| cluster.run(node));
    (1..=2).for_each(|group| lead(cluster.node(group), group, &[cluster.node(1), cluster.node(2), &third]));
    let mut client = Client::connect(cluster.clients[&1]).unwrap();
    wait_until("the write", || client.ask("set {a}long 1 ex 100000") == "+OK");
    (1..=2).for_each(|group| jump(&[cluster.node(1), cluster.node(2), &third], group));
    // `a` and `b` are in different groups.
    assert_eq!(client.ask("mset a 1 b 2"), "+OK", "transactions depend on no time of day");
    wait_until("the time to be set back", || client.ask("ttl {a}long")[1..].parse().is_ok_and(|ttl: i64| ttl > 99_000));

    third.shutdown();
    (1..=2).for_each(|node| cluster.stop(node));
    (1..=3).for_each(|node| cluster.run(node));
    wait_until("the same time after a restart", || cluster.ask("ttl {a}long")[1..].parse::<i64>().unwrap() > 99_000);
    expires(cluster.clients[&2], "{a}short");
    assert_eq!([cluster.ask("mset a 3 b 4"), cluster.ask("mget a b")], ["+OK", "3 4"]);
}

#[test]
fn the_time_to_live_runs_while_nobody_writes() {
    let cluster = Cluster::alone(0);
    assert_eq!(cluster.ask("set a 1 ex 1000"), "+OK");
    std::thread::sleep(Duration::from_millis(100));
    for line in ["pttl a", "eval \"return redis.call('pttl', KEYS[1])\" 1 a"] {
        assert!(cluster.ask(line)[1..].parse::<u64>().unwrap() <= 999_910, "{line}");
    }
}

#[test]
fn no_read_sees_a_key_after_its_deadline() {
    let cluster = Cluster::start_with(3, 1, true);
    cluster.place(1, &[1, 2]);
    let mut writer = cluster.client(1);
    let mut expire = || {
        wait_until("the write", || writer.ask("set k v px 20") == "+OK");
        std::thread::sleep(Duration::from_millis(25));
    };
    let reads = [
        ("get k", "$-1"),
        ("pttl k", ":-2"),
        ("keys *", ""),
        ("scan 0", "0 "),
        ("dbsize", ":0"),
        ("randomkey", "$-1"),
        ("eval \"return redis.call('exists', KEYS[1])\" 1 k", ":0"),
    ];
    // The leader, a follower, and a node without a replica.
    for node in 1..=3 {
        let mut client = cluster.client(node);
        for (line, reply) in reads {
            expire();
            assert_eq!(client.ask(line), reply, "{line} at node {node}");
        }
        expire();
        assert_eq!(cluster.server(node).read(&[b"get", b"k"]), Ok((Reply::Nothing, 0)));
        expire();
        assert_eq!(["watch k", "multi", "get k", "exec"].map(|line| client.ask(line))[3], "$-1");
        expire();
        assert_eq!(["readonly", "get k"].map(|line| client.ask(line))[1], "$-1");
    }
    let handle = cluster.node(1).handle();
    expire();
    let read = |machine: &Machine| machine.read(&[b"get", b"k"]);
    assert_eq!(handle.query(1, Consistency::Linearizable, PATIENCE, read).wait().unwrap(), Reply::Nothing);

    // A write that was stamped before the deadline does not bring back a key that a read has missed.
    let mut late = Machine::entry(&[b"persist", b"k"], Protocol::Two);
    late[2..10].copy_from_slice(&(now() * 1000 - 1000).to_le_bytes());
    expire();
    assert_eq!(cluster.client(2).ask("get k"), "$-1");
    handle.submit(1, &late, PATIENCE).wait().unwrap();
    assert_eq!(cluster.client(2).ask("get k"), "$-1");
}

#[test]
fn keys_and_leases_end_while_a_transaction_waits_for_a_group_that_is_stuck() {
    let mut cluster = Cluster::start_with(3, 2, true);
    // `a` is in the second group, and `b` in the first.
    cluster.place(2, &[3]);
    let [mut stuck, mut client] = [(); 2].map(|()| cluster.client(1));
    cluster.stop(3);
    wait_until("the write", || client.ask("set b 0") == "+OK");
    stuck.send("mset a 1 b 2\r\n");
    let handle = cluster.node(1).handle();
    let is_locked = |machine: &Machine| machine.read(&[b"get", b"b"]) == Reply::Error("LOCKED".into());
    wait_until("the lock", || handle.query(1, Consistency::Stale, PATIENCE, is_locked).wait().unwrap());
    // By then the leader tries to end the transaction too.
    std::thread::sleep(Duration::from_millis(2200));
    client.ask("lock.take {b}lock me 100");
    expires(cluster.clients[&1], "{b}short");
    wait_until("the lease", || client.ask("lock.place {b}lock me") == ":-1");
}

#[test]
fn an_idle_store_removes_many_expired_keys_with_each_slot() {
    const KEYS: usize = 30_000;
    let cluster = Cluster::start(1, 1);
    let (mut client, deadline) = (cluster.client(1), now() + 3);
    client.send(&(0..KEYS).map(|key| format!("set {key} 1 exat {deadline}\r\n")).collect::<String>());
    (0..KEYS).for_each(|_| assert_eq!(client.told(), "+OK"));
    let slot = || cluster.node(1).handle().info(1).unwrap().applied_slot;
    let before = slot();
    wait_until("the removal", || !client.ask("info keyspace").contains("keys="));
    assert!(slot() - before < 50, "{} slots", slot() - before);
}

//! A store with more nodes than replicas per group.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use synod_kv::Reply;
use synod_kv::client::{self, Endpoint};

use crate::nodes::{Cluster, PATIENCE, framed, wait_until};

/// `b` is in the first group, and `a` in the second. Node 1 has neither.
fn start(forwards: bool) -> Cluster {
    let cluster = Cluster::start_with(4, 2, forwards);
    cluster.place(1, &[2, 3, 4]);
    cluster.place(2, &[3, 4, 2]);
    cluster
}

#[test]
fn a_node_without_replicas_serves_every_command() {
    let mut cluster = start(true);
    cluster.stop(1);
    cluster.run(1);
    let mut client = cluster.client(1);
    for (line, reply) in [
        ("mset a 1 b 2", "+OK"),
        ("incr a", ":2"),
        ("get b", "2"),
        ("mget a b", "2 2"),
        ("dbsize", ":2"),
        ("watch a b", "+OK"),
        ("multi", "+OK"),
        ("eval \"return redis.call('incr', KEYS[1])\" 1 a", "+QUEUED"),
        ("incr b", "+QUEUED"),
        ("exec", ":3 :3"),
        ("eval \"return redis.call('incrby', KEYS[1], 2)\" 1 b", ":5"),
        ("sadd s m", ":1"),
        ("spop s", "m"),
        ("info keyspace", "# Keyspace\r\n"),
    ] {
        assert_eq!(client.ask(line), reply, "{line}");
    }
    assert_eq!(cluster.server(1).read(&[b"get", b"b"]).unwrap().0, Reply::Bytes(b"5".into()));
    // The engine forwards neither the first entry nor the answer to the second.
    let long = "x".repeat(3 << 20);
    assert_eq!(client.ask(&framed(&["rpush", "q", &long])), ":1");
    assert!(client.ask("lpop q") == long);
    client.send("blpop q 0\r\n");
    cluster.wait_info(1, "blocked_clients:1");
    assert_eq!([cluster.client(4).ask("rpush q job"), client.told()], [":1", "q job"]);

    cluster.stop(2);
    assert_eq!([client.ask("incr b"), client.ask("get b")], [":6", "6"]);
    let store: Endpoint = cluster.clients[&1].to_string().parse().unwrap();
    assert_eq!(client::backup(&store, &cluster.dir.path().join("backup"), &mut |_| ()).unwrap().keys, 2);
}

#[test]
fn a_large_write_waits_for_a_leader_that_misses_heartbeats() {
    const HEARTBEAT: &[u8] = b"\0";
    const PROPOSE_IN_GROUP_1: &[u8] = b"\x05\x01\x0c";
    let cluster = Cluster::start(2, 1);
    cluster.place(1, &[2]);
    let (mut client, mut observer, mut leader) = (cluster.client(1), cluster.client(1), cluster.client(2));
    let shows_leader = |nodes: String| nodes.contains("master - 0 0 2 connected 0-16383");
    wait_until("the leader", || {
        shows_leader(leader.ask("cluster nodes")) && shows_leader(observer.ask("cluster nodes"))
    });

    // A mock replaces the call handler of node 2. It fails all heartbeats from the first proposal on.
    let heartbeat = cluster.node(1).handle().call(2, HEARTBEAT.into(), PATIENCE).wait().unwrap();
    let ((sender, proposals), is_busy) = (mpsc::channel(), AtomicBool::new(false));
    cluster.node(2).handle().on_call(move |call| {
        if call.request().starts_with(PROPOSE_IN_GROUP_1) {
            is_busy.store(true, Ordering::SeqCst);
            let _ = sender.send(call);
        } else if call.request() == HEARTBEAT && !is_busy.load(Ordering::SeqCst) {
            call.respond(heartbeat.clone());
        }
    });
    assert_eq!(client.ask("synod.forward"), "+OK");
    client.send(&framed(&["rpush", "q", &"x".repeat(2 << 20)]));
    let proposal = proposals.recv_timeout(PATIENCE).unwrap();
    wait_until("missed heartbeats", || observer.ask("cluster nodes").contains(",fail"));
    // `Ok(Ok(reply))` in postcard's encoding.
    proposal.respond(b"\0\0\x04:1\r\n".into());
    assert_eq!(client.told(), ":1");
}

#[test]
fn cluster_clients_find_the_nodes_with_their_keys_while_groups_move() {
    let cluster = start(false);
    let moved_to = |node: u64| format!("-MOVED 3300 {}", cluster.clients[&node]);
    let mut client = cluster.client(1);
    wait_until("the redirection", || [client.ask("set b 1"), client.ask("get b")] == [moved_to(2), moved_to(2)]);
    let nodes: Vec<String> = cluster.clients.values().map(|address| format!("redis://{address}")).collect();
    let mut all = redis::cluster::ClusterClient::new(nodes).unwrap().get_connection().unwrap();
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| [[1, 4, 3], [4, 2, 1]].iter().for_each(|nodes| cluster.place(1, nodes)));
        for count in (1..).take_while(|_| !moves.is_finished()) {
            assert_eq!(redis::cmd("incr").arg("b").query(&mut all), Ok(count));
            assert_eq!(redis::cmd("get").arg("b").query(&mut all), Ok(count));
        }
    });
    assert_eq!(cluster.client(3).ask("info keyspace"), "# Keyspace\r\n", "the group has left this node");
}

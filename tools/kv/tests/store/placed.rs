//! A store with more nodes than replicas per group.

use std::time::Duration;

use synod::limits::LARGE_BYTES_MAX;
use synod_kv::Reply;
use synod_kv::client::{self, Endpoint};

use crate::nodes::{Cluster, framed, wait_until};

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
fn a_large_write_reaches_a_leader_that_misses_heartbeats() {
    let cluster = Cluster::start(2, 1);
    cluster.place(1, &[2]);
    let mut client = cluster.client(1);
    assert_eq!(client.ask("synod.forward"), "+OK");
    wait_until("the leader", || client.ask("set b 1") == "+OK");
    // From here on, the store of node 2 fails all calls.
    cluster.node(2).handle().on_call(drop);
    wait_until("missed heartbeats", || client.ask("cluster nodes").contains(",fail"));
    assert_eq!(client.ask(&framed(&["rpush", "q", &"x".repeat(2 << 20)])), ":1");
}

#[test]
fn a_large_write_waits_for_the_memory_budget() {
    let mut cluster = Cluster::start(3, 2);
    cluster.place(1, &[1]);
    cluster.place(2, &[3, 1]);
    // Connecting waits until every group has a leader.
    let (mut client, handle) = (cluster.client(1), cluster.node(1).handle());
    cluster.stop(3);
    wait_until("the leader", || client.ask("set b 1") == "+OK");
    // Group 2 has no quorum, so these entries hold the whole budget until they time out.
    let entry = vec![0; LARGE_BYTES_MAX / 4];
    let stuck = [(); 4].map(|()| handle.submit(2, &entry, Duration::from_secs(2)));
    assert_eq!(client.ask(&framed(&["set", "b", &"x".repeat(2 << 20)])), "+OK");
    assert!(stuck.into_iter().all(|submission| submission.wait().is_err()));
}

#[test]
fn cluster_clients_find_the_nodes_with_their_keys_while_groups_move() {
    let cluster = start(false);
    let moved_to = |node: u64| format!("-MOVED 3300 {}", cluster.clients[&node]);
    let mut client = cluster.client(1);
    // Until node 1 knows the leader it forwards writes, so each attempt has its own key.
    let mut attempt = 0;
    wait_until("the redirection", || {
        attempt += 1;
        [client.ask(&format!("set {{b}}{attempt} 1")), client.ask("get b")] == [moved_to(2), moved_to(2)]
    });
    let nodes: Vec<String> = cluster.clients.values().map(|address| format!("redis://{address}")).collect();
    let mut all = redis::cluster::ClusterClient::new(nodes).unwrap().get_connection().unwrap();
    assert_eq!(redis::cmd("exists").arg(format!("{{b}}{attempt}")).query(&mut all), Ok(0));
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| [[1, 4, 3], [4, 2, 1]].iter().for_each(|nodes| cluster.place(1, nodes)));
        for count in (1..).take_while(|_| !moves.is_finished()) {
            assert_eq!(redis::cmd("incr").arg("b").query(&mut all), Ok(count));
            assert_eq!(redis::cmd("get").arg("b").query(&mut all), Ok(count));
            assert!(client.ask("cluster info").contains("cluster_slots_assigned:16384"));
        }
    });
    assert_eq!(cluster.client(3).ask("info keyspace"), "# Keyspace\r\n", "the group has left this node");
}

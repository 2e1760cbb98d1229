//! More nodes than copies.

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

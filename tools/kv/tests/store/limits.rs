//! Memory limits for keys and for replies.

use crate::nodes::{Cluster, framed};

#[test]
fn a_client_may_send_everything_before_it_reads() {
    const COMMANDS: usize = 200_000;
    for cluster in [0, 1].map(Cluster::alone) {
        let (mut client, value) = (cluster.client(1), "x".repeat(100));
        assert_eq!(client.ask(&format!("set a {value}")), "+OK");
        // More than the sockets' buffers hold, in both directions.
        client.send(&framed(&["mget", "a", &format!("{{a}}{}", &value[..30])]).repeat(COMMANDS));
        let reply = format!("{value} $-1");
        (0..COMMANDS).for_each(|_| assert!(client.told() == reply));
    }
}

#[test]
fn beyond_the_limit_it_gets_its_replies_so_far_and_the_reason() {
    let cluster = Cluster::alone(0);
    let mut client = cluster.client(1);
    assert_eq!(client.ask(&framed(&["set", "a", &"x".repeat(1 << 20)])), "+OK");
    client.send(&"get a\r\n".repeat(500));
    cluster.wait_info(1, "client_output_buffer_limit_disconnections:1");
    let replies: Vec<String> = std::iter::repeat_with(|| client.told()).take_while(|reply| !reply.is_empty()).collect();
    let (reason, values) = replies.split_last().unwrap();
    assert_eq!(reason, "-ERR the connection is closed: this client's unread replies are beyond the limit of 64 MiB");
    assert!((64..100).contains(&values.len()) && values.iter().all(|value| value.len() == 1 << 20));
}

#[test]
fn the_groups_of_a_node_share_its_memory() {
    let mut cluster = Cluster::stopped(1, 2, false);
    cluster.memory_bytes = 1 << 20;
    cluster.run(1);
    let (mut client, value) = (cluster.client(1), "x".repeat(500_000));
    // `a` and `b` are in different groups.
    assert_eq!(["a", "b"].map(|key| client.ask(&framed(&["set", key, &value]))), ["+OK"; 2]);
    assert!(client.ask("set {a}more 1").starts_with("-OOM") && client.ask("hset {b}more f 1").starts_with("-OOM"));
    assert_eq!(
        [client.ask("expire a 1000"), client.ask("info keyspace")],
        [":1", "# Keyspace\r\ndb0:keys=2,expires=1,avg_ttl=0\r\n"]
    );
    assert!(client.ask("info memory").contains("\nmaxmemory:1048576\r"));
    crate::nodes::wait_until("the metrics", || {
        let metrics = cluster.node(1).metrics();
        metrics.problems().concat().contains("memory is full")
            && metrics.families().iter().any(|family| family.name == "synod_kv_keys")
    });
    assert_eq!([client.ask("del b"), client.ask("set {a}more 1")], [":1", "+OK"]);
}

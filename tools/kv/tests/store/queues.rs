//! Blocking pops, and publish and subscribe.

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::nodes::{Client, Cluster, PATIENCE, framed, wait_until};

#[test]
fn blocking_pops_reply_as_in_redis() {
    let cluster = Cluster::start_with(1, 2, true);
    let [mut client, mut other] = [(); 2].map(|()| cluster.client(1));
    // `a` and `b` are in different groups.
    for (line, reply) in [
        ("rpush a 1 2 3", ":3"),
        ("rpush b 4", ":1"),
        ("blpop none a b 0", "a 1"),
        ("brpop b a 0", "b 4"),
        ("blpop b 0.01", "*-1"),
        ("blmove a {a}to right left 0", "3"),
        ("brpoplpush a b 0", "-CROSSSLOT Keys in request don't hash to the same slot"),
        ("blpop a x", "-ERR timeout is not a float or out of range"),
        ("blpop a -1", "-ERR timeout is negative"),
        ("blmove a a up down 0", "-ERR syntax error"),
        ("bzpopmin a 0", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("zadd z 1.5 m 2 n 3 o", ":3"),
        ("bzpopmax z 0", "z o 3"),
        ("multi", "+OK"),
        ("bzpopmin z 0", "+QUEUED"),
        ("blpop b a 0", "+QUEUED"),
        ("blpop b a 0", "+QUEUED"),
        ("brpoplpush b b 0", "+QUEUED"),
        ("exec", "z m 1.5 a 2 *-1 $-1"),
        ("eval \"return redis.call('blpop', KEYS[1], 0)\" 1 {a}to", "{a}to 3"),
        ("exists a b {a}to", ":0"),
    ] {
        assert_eq!(client.ask(line), reply, "{line}");
    }
    for (blocking, push, reply) in [
        ("brpop a b 0", "lpush b x", "b x"),
        ("bzpopmin a 0", "rename z a", "a n 2"),
        ("brpoplpush b {b}to 60", "eval \"redis.call('rpush', KEYS[1], 'y')\" 1 b", "y"),
    ] {
        // The command behind it waits too.
        client.send(&format!("{blocking}\r\nping\r\n"));
        cluster.wait_info(1, "blocked_clients:1");
        if other.ask(push).starts_with("-CROSSSLOT") {
            other.ask("zadd a 2 n");
        }
        assert_eq!([client.told(), client.told()], [reply, "+PONG"]);
    }
}

/// A follower's client with a short timeout ends its registration before the leader has begun to wait for a grant.
#[test]
fn a_registration_that_ends_at_once_gets_a_response() {
    let cluster = Cluster::start_with(2, 1, true);
    let _ready = [1, 2].map(|node| cluster.client(node));
    let call = |request: &[u8]| cluster.node(2).handle().call(1, request.to_vec(), PATIENCE);
    // `Wait` and `StopWaiting`, with the same ticket.
    let (wait, stop) = (b"\x05\x01\x08\x01\x02\x01\x01k\x02\0\x01", b"\x05\x01\x09\x01\x02");
    wait_until("the connection", || call(stop).wait().is_ok());
    for _ in 0..10 {
        for (waited, stopped) in [(); 20].map(|()| (call(wait), call(stop))) {
            assert_eq!((waited.wait(), stopped.wait()), (Ok(vec![0, 0]), Ok(vec![0])));
        }
    }
}

#[test]
fn clients_are_served_in_their_order_on_all_nodes_and_after_a_change_of_leader() {
    let cluster = Cluster::start_with(3, 1, true);
    let mut clients = Vec::new();
    for (turn, node) in [2, 1, 3, 3, 1, 2].into_iter().enumerate() {
        clients.push(cluster.client(node));
        clients[turn].send("blpop q 0\r\n");
        cluster.wait_info(node, &format!("blocked_clients:{}", 1 + turn / 3));
    }
    let mut producer = cluster.client(1);
    for (job, client) in clients.iter_mut().enumerate() {
        if job % 3 == 0 {
            cluster.lead(2 + job as u64 / 3);
            // All waiters register at the new leader.
            std::thread::sleep(std::time::Duration::from_millis(2500));
        }
        assert_eq!([producer.ask(&format!("rpush q {job}")), client.told()], [":1".into(), format!("q {job}")]);
    }
}

#[test]
fn each_job_is_handed_out_once_while_leaders_change_and_one_stops() {
    const JOBS: usize = 600;
    let mut cluster = Cluster::start_with(3, 1, true);
    let (taken, mut producer) = (Mutex::new(BTreeSet::new()), cluster.client(1));
    let workers = [1, 1, 2, 2].map(|node| cluster.client(node));
    let work = |mut worker: Client| {
        while taken.lock().unwrap().len() < JOBS {
            let reply = worker.ask("brpop q 0.2");
            if let Some(job) = reply.strip_prefix("q ") {
                assert!(taken.lock().unwrap().insert(job.to_owned()), "job {job} comes twice");
            }
        }
    };
    std::thread::scope(|scope| {
        workers.into_iter().for_each(|worker| drop(scope.spawn(|| work(worker))));
        for (round, to) in [2, 3, 1, 2, 3, 3].into_iter().enumerate() {
            let jobs: String = (0..JOBS / 6).map(|job| format!(" {round}-{job}")).collect();
            assert!(producer.ask(&format!("lpush q{jobs}")).starts_with(':'));
            if round < 5 { cluster.lead(to) } else { cluster.stop(to) }
        }
        let outcome = std::panic::catch_unwind(|| wait_until("all jobs", || taken.lock().unwrap().len() == JOBS));
        // Or the workers would never end.
        taken.lock().unwrap().extend((0..JOBS).map(|job| job.to_string()));
        outcome.unwrap();
    });
}

#[test]
fn blocked_clients_that_vanish_take_nothing_with_them() {
    const CLIENTS: usize = 400;
    for threads in [0, 1] {
        let mut cluster = Cluster::stopped(1, 1, false);
        cluster.clients_max = 2 * CLIENTS;
        cluster.threads.insert(1, threads);
        cluster.run(1);
        let mut producer = cluster.client(1);
        let mut clients: Vec<Client> = (0..CLIENTS).map(|_| Client::connect(cluster.clients[&1]).unwrap()).collect();
        clients.iter_mut().for_each(|client| client.send("blpop q 0\r\n"));
        cluster.wait_info(1, &format!("blocked_clients:{CLIENTS}"));
        // Another test's child process may hold copies of the sockets for a moment.
        clients.iter().for_each(|client| client.0.get_ref().shutdown(std::net::Shutdown::Both).unwrap());
        producer.ask(&format!("rpush q{}", " job".repeat(CLIENTS)));
        cluster.wait_info(1, "blocked_clients:0");
        assert_eq!([producer.ask("llen q"), producer.ask("blpop q 0")], [format!(":{CLIENTS}"), "q job".into()]);
    }
}

#[test]
fn messages_reach_subscribers_on_all_nodes_in_order() {
    let cluster = Cluster::start_with(3, 2, true);
    let [mut publisher, mut by_name, mut by_pattern] = [1, 2, 3].map(|node| cluster.client(node));
    assert_eq!([by_name.ask("subscribe news other"), by_name.told()], ["subscribe news :1", "subscribe other :2"]);
    assert!(by_name.ask("get a").starts_with("-ERR Can't execute 'get': only"));
    assert_eq!(by_name.ask("ping"), "pong ");
    by_pattern.send("hello 3\r\npsubscribe n*\r\n");
    while by_pattern.told() != "psubscribe n* :1" {}
    assert_eq!(by_pattern.ask("get a"), "_", "RESP3 has other commands beside its subscriptions");
    assert_eq!(cluster.client(2).ask("pubsub numsub news none"), "news :1 none :0");
    // A node misses messages until the publisher's node has dialled it, which can be after that node has heard from it.
    for mut probe in [2, 3].map(|node| cluster.client(node)) {
        assert_eq!(probe.ask("subscribe probe"), "subscribe probe :1");
        wait_until("the connection", || {
            publisher.ask("publish probe x");
            probe.ask("ping") == "message probe x"
        });
    }
    publisher.send(&(0..100).map(|number| format!("publish news {number}\r\n")).collect::<String>());
    publisher.send("watch a\r\nset a 1\r\nmulti\r\npublish news discarded\r\nexec\r\n");
    publisher.send("multi\r\nincr a\r\npublish news 100\r\nexec\r\neval \"redis.call('publish', 'news', 101)\" 0\r\n");
    for number in 0..=101 {
        assert_eq!(by_name.told(), format!("message news {number}"));
        assert_eq!(by_pattern.told(), format!("pmessage n* news {number}"));
    }
    assert_eq!([by_name.ask("unsubscribe"), by_name.told()], ["unsubscribe news :1", "unsubscribe other :0"]);
    assert_eq!([by_name.ask("get a"), by_name.ask("punsubscribe")], ["2", "punsubscribe $-1 :0"]);
}

#[test]
fn a_subscriber_that_never_reads_is_disconnected_and_harms_nobody() {
    for cluster in [0, 1].map(Cluster::alone) {
        let [mut publisher, mut stuck, mut reader] = [(); 3].map(|()| cluster.client(1));
        assert_eq!([stuck.ask("subscribe c"), reader.ask("subscribe c")], ["subscribe c :1"; 2]);
        let (publish, mut count) = (framed(&["publish", "c", &"x".repeat(1 << 20)]), 0);
        while publisher.ask(&publish) == ":2" {
            assert_eq!(reader.told().len(), (1 << 20) + 10);
            count += 1;
            assert!(count < 100);
        }
        let last = std::iter::repeat_with(|| stuck.told()).find(|reply| !reply.starts_with("message c x")).unwrap();
        assert_eq!(last, "-ERR the connection is closed: this client's unread messages are beyond the limit of 32 MiB");
        assert_eq!(stuck.told(), "");
    }
}

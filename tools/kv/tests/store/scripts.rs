//! Scripts run on one node, and their writes take effect once on every replica.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use synod_kv::Reply;

use crate::nodes::{Client, Cluster, wait_until};

fn client(cluster: &Cluster, node: u64) -> Client {
    Client::connect(cluster.clients[&node]).unwrap()
}

#[test]
fn replicas_agree_whatever_a_script_depends_on() {
    let cluster = Cluster::start_with(3, 1, true);
    let by_address = "local t,s={},0 for i=1,200 do local k={} t[k]=1 t[k]=nil t[i*2]=1 t[i]=1 s=s+#t end";
    let text =
        format!("{by_address} s = s .. tostring(t) .. redis.call('time')[2] redis.call('set',KEYS[1],s) return s");
    for node in 1..=3 {
        let value = client(&cluster, node).ask(&format!("eval \"{text}\" 1 x"));
        assert!(value.contains("table: 0x"), "{value}");
        // Each node reads its own replica.
        (1..=3).for_each(|node| assert_eq!(client(&cluster, node).ask("get x"), value));
    }
}

#[test]
fn a_script_takes_effect_once_beside_other_writers_whoever_leads() {
    let mut cluster = Cluster::start_with(3, 1, true);
    assert_eq!(cluster.ask("set n 0"), "+OK");
    // Slow enough that plain writes get in between.
    let script = "eval \"local n = redis.call('get', KEYS[1]) for i = 1, 50000 do end redis.call('set', KEYS[1], n + 1) return n + 1\" 1 n";
    let stops = AtomicBool::new(false);
    let count = |mut client: Client, line: &str, times: usize| {
        let replies = (0..times).take_while(|_| !stops.load(Ordering::SeqCst)).map(|_| client.ask(line));
        let is_refused = |reply: &String| ["-CLUSTERDOWN", "-TRYAGAIN"].iter().any(|code| reply.starts_with(code));
        replies.filter(|reply| !is_refused(reply)).map(|reply| reply[1..].parse().expect(&reply)).collect::<Vec<u64>>()
    };
    let mut counts = std::thread::scope(|scope| {
        let spawn = |node, line, times| {
            let client = client(&cluster, node);
            scope.spawn(move || count(client, line, times))
        };
        let writers = [1, 2].map(|node| spawn(node, "incr n", usize::MAX));
        let scripts = [1, 1, 2, 2].map(|node| spawn(node, script, 30));
        for to in [2, 1, 3] {
            cluster.lead(to);
            std::thread::sleep(Duration::from_millis(50));
        }
        cluster.stop(3);
        let scripts = scripts.map(|script| script.join());
        stops.store(true, Ordering::SeqCst);
        let scripts = scripts.map(Result::unwrap).concat();
        assert!(scripts.len() > 100, "only {} scripts got their turn", scripts.len());
        [scripts, writers.map(|writer| writer.join().unwrap()).concat()].concat()
    });
    counts.sort_unstable();
    assert!(counts.iter().copied().eq(1..=counts.len() as u64), "{counts:?}");
    assert_eq!(cluster.ask("get n"), counts.len().to_string());
}

#[test]
fn an_endless_script_stops_nobody_and_is_killed_without_effect() {
    let cluster = Cluster::alone(0);
    assert_eq!(cluster.ask("set a 1"), "+OK");
    let (mut endless, mut other) = (client(&cluster, 1), client(&cluster, 1));
    let script = "eval \"redis.call('set', KEYS[1], 2) while true do end\" 1 a\r\n";
    assert!(other.ask("script kill").starts_with("-NOTBUSY"));
    cluster.server(1).set_script_time_limit(Duration::from_secs(600));
    endless.send(script);
    assert_eq!([other.ask("incr a"), other.ask("eval \"return 7\" 0")], [":2", ":7"]);
    wait_until("the kill", || other.ask("script kill") == "+OK");
    assert!(endless.told().contains("SCRIPT KILL"));
    cluster.server(1).set_script_time_limit(Duration::from_millis(50));
    endless.send(script);
    assert_eq!(endless.told(), "-ERR the script has run for more than 50 ms: it has no effect");
    assert_eq!(other.ask("incr a"), ":3");
    cluster.server(1).set_script_time_limit(Duration::from_secs(600));
    // One that fails by itself keeps its writes.
    assert!(other.ask("eval \"redis.call('incr', KEYS[1]) error('x')\" 1 a").starts_with("-ERR user_script:1: x"));
    assert_eq!(other.ask("get a"), "4");
    assert!(other.ask("script load \"no script\"").starts_with("-ERR Error compiling"));
}

#[test]
fn scripts_are_part_of_transactions() {
    let double = "return redis.call('incrby', KEYS[1], redis.call('get', KEYS[1]))";
    for groups in [1, 2] {
        let cluster = Cluster::start_with(1, groups, true);
        let mut client = client(&cluster, 1);
        let mut transact = |lines: &[&str]| {
            lines.iter().for_each(|line| assert!(client.ask(line).starts_with('+'), "{line}"));
            client.ask("exec")
        };
        let [a, b] = ["a", "b"].map(|key| format!("eval \"{double}\" 1 {key}"));
        assert_eq!(transact(&["multi", "mset a 1 b 5", &a, &b, "incr a", &a, "ping"]), "+OK :2 :10 :3 :6 +PONG");
        assert_eq!(transact(&["watch a b", "set b 7", "multi", &a]), "*-1");
        assert_eq!(transact(&["watch b", "multi", &a]), ":12");
        let replies = cluster.server(1).execute(&[&[b"eval", double.as_bytes(), b"1", b"b"], &[b"get", b"a"]], &[]);
        assert_eq!(replies, Ok(Some(vec![Reply::Whole(14), Reply::Bytes(b"12".into())])));
        if groups == 1 {
            assert_eq!(transact(&["multi", "dbsize", "flushall", "set a 4", &a, "dbsize"]), ":2 +OK +OK :8 :1");
        }
    }
}

#[test]
fn without_forwarding_a_script_is_sent_to_the_leader() {
    let cluster = Cluster::start(2, 1);
    let script = "eval \"return redis.call('incr', KEYS[1])\" 1 a";
    assert_eq!(cluster.ask(script), ":1");
    wait_until("the redirect", || (1..=2).any(|node| client(&cluster, node).ask(script).starts_with("-MOVED 15495 ")));
}

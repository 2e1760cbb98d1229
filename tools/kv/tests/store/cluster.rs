//! The guarantees to clients, with all nodes up and with nodes down.

use std::io::Read;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use synod_kv::{Machine, Protocol};

use crate::nodes::{CLIENTS_MAX, Client, Cluster, PATIENCE, wait_until};

#[test]
fn what_was_answered_survives_the_loss_of_a_node() {
    let mut cluster = Cluster::start(3, 2);
    for key in 0..20 {
        assert_eq!(cluster.ask(&format!("set key-{key} {key}")), "+OK");
    }
    cluster.stop(1);
    for key in 0..20 {
        assert_eq!(cluster.ask(&format!("incr key-{key}")), format!(":{}", key + 1));
    }
    cluster.run(1);
    cluster.stop(2);
    // All nodes answer reads, and see every write.
    for (node, key) in [(1, 0), (3, 0), (1, 19), (3, 19)] {
        let mut client = Client::connect(cluster.clients[&node]).unwrap();
        let start = Instant::now();
        while client.ask(&format!("get key-{key}")) != (key + 1).to_string() {
            assert!(start.elapsed() < PATIENCE);
        }
    }
    // As in Redis Cluster, the primaries together have each key once.
    wait_until("each key once", || {
        let (mut counted, mut seen) = (0, 0);
        for mut client in [1, 3].map(|node| cluster.client(node)) {
            if client.ask("cluster nodes").contains("myself,master") {
                counted += client.ask("dbsize")[1..].parse::<usize>().unwrap();
                seen += scan(&mut client);
            }
        }
        (counted, seen) == (20, 20)
    });
    let mut client = cluster.client(1);
    wait_until("the failure", || client.ask("cluster nodes").matches(",fail").count() == 1);
    assert_eq!(client.ask("cluster shards").matches("health fail").count(), 1);
    assert!(!client.ask("cluster slots").contains(&format!("{:040x}", 2)));
}

fn scan(client: &mut Client) -> usize {
    let (mut cursor, mut seen) = ("0".to_owned(), 0);
    loop {
        let told = client.ask(&format!("scan {cursor} count 3"));
        let mut words = told.split(' ').filter(|word| !word.is_empty());
        cursor = words.next().unwrap().to_owned();
        seen += words.count();
        if cursor == "0" {
            return seen;
        }
    }
}

#[test]
fn a_cluster_client_is_sent_to_the_announced_address_before_it_executes() {
    let mut cluster = Cluster::stopped(2, 1, false);
    for node in 1..=2 {
        cluster.options.announce = Some(format!("db-{node}.example:700{node}"));
        cluster.run(node);
    }
    wait_until("the transfer", || {
        cluster.lead(2);
        cluster.client(1).ask("del a") == "-MOVED 15495 db-2.example:7002"
    });
    let mut client = cluster.client(1);
    for (line, reply) in [
        ("set a 1", "-MOVED 15495 db-2.example:7002"),
        ("watch a", "-MOVED 15495 db-2.example:7002"),
        ("multi", "+OK"),
        ("incr a", "-MOVED 15495 db-2.example:7002"),
        ("exec", "-EXECABORT Transaction discarded because of previous errors."),
        ("blpop a 0", "-MOVED 15495 db-2.example:7002"),
        ("get a", "$-1"),
        ("command getkeys evalsha x 2 a b c", "a b"),
    ] {
        assert_eq!(client.ask(line), reply, "{line}");
    }
    assert!(client.ask("command info watch").starts_with("watch :-2 +fast :1 :-1 :1"));
    wait_until("the view", || cluster.client(1).ask("cluster slots").starts_with(":0 :16383 db-2.example :7002 "));
}

#[test]
fn with_forwarding_every_node_serves_every_key() {
    let mut cluster = Cluster::start_with(3, 3, true);
    for node in 1..=3 {
        let mut client = Client::connect(cluster.clients[&node]).unwrap();
        client.send(&"incr a\r\nget a\r\n".repeat(20));
        (0..20).for_each(|_| assert_eq!(client.told(), format!(":{}", client.told())));
        for key in 0..10 {
            assert_eq!(client.ask(&format!("rpush list-{key} {node}")), format!(":{node}"));
        }
        assert_eq!(client.ask("multi"), "+OK");
        assert_eq!(client.ask("incr a"), "+QUEUED");
        assert_eq!(client.ask("exec"), format!(":{}", 21 * node));
    }
    // Also while a leader is gone and nobody leads for a moment.
    cluster.stop(3);
    let mut client = Client::connect(cluster.clients[&1]).unwrap();
    let start = Instant::now();
    for key in 0..10 {
        let mut told = client.ask(&format!("rpush list-{key} x"));
        while told.starts_with("-CLUSTERDOWN") && start.elapsed() < PATIENCE {
            told = client.ask(&format!("rpush list-{key} x"));
        }
        assert_eq!(told, ":4", "{key}");
    }
    assert_eq!(client.ask("flushall"), "+OK");
    assert_eq!(client.ask("dbsize"), ":0");
}

#[test]
fn each_command_takes_effect_once_whoever_leads() {
    for forwards in [true, false] {
        let mut cluster = Cluster::start_with(3, 1, forwards);
        assert_eq!(cluster.ask("set n 0"), "+OK");
        let counts = |address: SocketAddr| {
            let mut client = Client::connect(address).unwrap();
            let (mut done, mut last) = (0, 0);
            for _ in 0..1500 {
                let told = client.ask("incr n");
                if let Some(count) = told.strip_prefix(':') {
                    let count: u64 = count.parse().unwrap();
                    assert!(count > last, "{count} after {last}");
                    (done, last) = (done + 1, count);
                } else {
                    // These say that nothing has happened.
                    assert!(
                        ["-MOVED", "-CLUSTERDOWN", "-TRYAGAIN"].iter().any(|code| told.starts_with(code)),
                        "{told}"
                    );
                }
            }
            done
        };
        let done = std::thread::scope(|scope| {
            let clients = [1, 1, 2].map(|node| {
                let address = cluster.clients[&node];
                scope.spawn(move || counts(address))
            });
            // Leaders change, and one is lost with what it was doing.
            for to in [2, 1, 3, 1, 2, 3] {
                cluster.lead(to);
                std::thread::sleep(Duration::from_millis(50));
            }
            cluster.stop(3);
            clients.map(|client| client.join().unwrap()).iter().sum::<u64>()
        });
        assert!(done > 0);
        assert_eq!(cluster.ask("get n"), done.to_string(), "with forwarding: {forwards}");
    }
}

#[test]
fn transactions_span_groups_and_lose_nothing_when_their_server_dies() {
    let mut cluster = Cluster::start_with(3, 3, true);
    let mut client = Client::connect(cluster.clients[&1]).unwrap();
    for (line, reply) in [
        // These keys are in three groups.
        ("mset a 1 b 2 c 3", "+OK"),
        ("mget a b c none", "1 2 3 $-1"),
        ("msetnx d 1 a 5", ":0"),
        ("exists a b c d", ":3"),
        ("msetnx d 1 e 5 f 6", ":1"),
        ("del d e f none", ":3"),
        ("rename a b", "-CROSSSLOT Keys in request don't hash to the same slot"),
        ("multi", "+OK"),
        ("incr a", "+QUEUED"),
        ("lpush b x", "+QUEUED"),
        ("mget c b a", "+QUEUED"),
        ("exec", ":2 -WRONGTYPE Operation against a key holding the wrong kind of value 3 2 2"),
        ("watch a b c", "+OK"),
        ("incr c", ":4"),
        ("multi", "+OK"),
        ("incr a", "+QUEUED"),
        ("incr b", "+QUEUED"),
        ("exec", "*-1"),
        ("mget a b c", "2 2 4"),
        ("multi", "+OK"),
        ("ping", "+QUEUED"),
        ("exec", "+PONG"),
        ("multi", "+OK"),
        ("get a", "+QUEUED"),
        ("echo x", "+QUEUED"),
        ("exec", "2 x"),
        ("multi", "+OK"),
        ("mget a c", "+QUEUED"),
        ("unwatch", "+QUEUED"),
        ("exec", "2 4 +OK"),
    ] {
        assert_eq!(client.ask(line), reply, "{line}");
    }
    let shards = client.ask("cluster shards");
    assert!(
        shards.starts_with("slots :0 :16383 nodes id ") && shards.matches(" role replica").count() == 2,
        "{shards}"
    );
    // Money goes round while a node is lost, with all transactions that its server has begun.
    assert_eq!(client.ask("mset a 100 b 100 c 100"), "+OK");
    let done: usize = std::thread::scope(|scope| {
        let move_money = |address: SocketAddr, from: &'static str, to: &'static str| {
            move || {
                let Ok(mut client) = Client::connect(address) else { return 0 };
                let lines = format!("multi\r\ndecrby {from} 1\r\nincrby {to} 1\r\nexec\r\n");
                let mut done = 0;
                for _ in 0..100 {
                    client.send(&lines);
                    let told = (0..4).map(|_| client.told()).last().unwrap();
                    done += usize::from(told.starts_with(':'));
                }
                done
            }
        };
        let of = |node: u64| cluster.clients[&node];
        let clients = [(1, "a", "b"), (1, "c", "a"), (2, "b", "c"), (2, "a", "b"), (3, "c", "b"), (3, "b", "a")]
            .map(|(node, from, to)| scope.spawn(move_money(of(node), from, to)));
        std::thread::sleep(Duration::from_millis(200));
        cluster.stop(3);
        clients.map(|client| client.join().unwrap()).iter().sum()
    });
    assert!(done > 0);
    let start = Instant::now();
    let balances = loop {
        let told = client.ask("mget a b c");
        if !told.starts_with('-') {
            break told;
        }
        assert!(start.elapsed() < PATIENCE, "{told}");
    };
    let sum: i64 = balances.split(' ').map(|balance| balance.parse::<i64>().unwrap()).sum();
    assert_eq!(sum, 300, "{balances}");
}

#[test]
fn a_client_gets_its_replies_in_order_and_transactions_as_a_whole() {
    [0, 1].map(Cluster::alone).iter().for_each(ask_in_order);
}

fn ask_in_order(cluster: &Cluster) {
    assert_eq!(cluster.ask("set a 1"), "+OK");
    let mut client = Client::connect(cluster.clients[&1]).unwrap();
    // Each command sees those before it, although all are sent at once.
    client.send(&"incr a\r\nget a\r\n".repeat(500));
    for count in 2..502 {
        assert_eq!((client.told(), client.told()), (format!(":{count}"), count.to_string()));
    }
    for (line, reply) in [
        ("watch a", "+OK"),
        ("multi", "+OK"),
        ("incr a", "+QUEUED"),
        ("lpush a 1", "+QUEUED"),
        ("get a", "+QUEUED"),
        ("exec", ":502 -WRONGTYPE Operation against a key holding the wrong kind of value 502"),
        ("exec", "-ERR EXEC without MULTI"),
        ("multi", "+OK"),
        ("nonsense", "-ERR unknown command 'nonsense', with args beginning with:"),
        ("exec", "-EXECABORT Transaction discarded because of previous errors."),
        ("watch a", "+OK"),
        ("set a 5", "+OK"),
        ("multi", "+OK"),
        ("set a 6", "+QUEUED"),
        ("exec", "*-1"),
        ("get a", "5"),
    ] {
        assert_eq!(client.ask(line), reply, "{line}");
    }
    // Keys go by themselves: nobody has to ask for them.
    assert_eq!(client.ask("set b 1 px 50"), "+OK");
    let start = Instant::now();
    while client.ask("dbsize") != ":1" {
        assert!(start.elapsed() < PATIENCE);
    }
}

#[test]
fn a_bad_client_harms_only_itself() {
    [0, 1].map(Cluster::alone).iter().for_each(misbehave);
}

fn misbehave(cluster: &Cluster) {
    assert_eq!(cluster.ask("set a 1"), "+OK");
    for (sent, reply) in [
        ("*1\r\n$9223372036854775808\r\n", "-ERR Protocol error: invalid bulk length"),
        ("*-1x\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("get \"a\r\n", "-ERR Protocol error: unbalanced quotes in request"),
    ] {
        let mut client = Client::connect(cluster.clients[&1]).unwrap();
        client.send(sent);
        assert_eq!(client.told(), reply);
        assert_eq!(client.0.read(&mut [0]).unwrap(), 0, "the connection is closed");
    }
    // Those before may still count for a moment.
    let one = |_| {
        let mut tries = std::iter::repeat_with(|| Client::connect(cluster.clients[&1]).unwrap());
        tries.find_map(|mut client| (client.ask("ping") == "+PONG").then_some(client)).unwrap()
    };
    let mut clients: Vec<Client> = (0..CLIENTS_MAX).map(one).collect();
    assert_eq!(Client::connect(cluster.clients[&1]).unwrap().told(), "-ERR max number of clients reached");
    assert_eq!(clients[CLIENTS_MAX - 1].ask("get a"), "1");
}

#[test]
fn writes_that_go_together_get_their_own_replies() {
    for cluster in [0, 2].map(Cluster::alone) {
        assert_eq!([cluster.ask("set a 1"), cluster.ask("set b 1")], ["+OK"; 2]);
        let mut clients: Vec<_> = (0..CLIENTS_MAX - 2).map(|_| Client::connect(cluster.clients[&1]).unwrap()).collect();
        for round in 1..=50 {
            // `a` and `b` are in different groups, and every other client is on the other shard.
            for (number, client) in clients.iter_mut().enumerate() {
                client.send(&format!("incrby {{{}}}{number} {number}\r\n", ["a", "a", "b"][number % 3]));
            }
            for (number, client) in clients.iter_mut().enumerate() {
                assert_eq!(client.told(), format!(":{}", round * number));
            }
        }
    }
}

#[test]
fn a_server_that_is_dropped_ends_its_connections() {
    for threads in [0, 1] {
        let mut cluster = Cluster::stopped(1, 1, false);
        cluster.threads.insert(1, threads);
        let node = cluster.start_node(1);
        let server = cluster.serve(&node, 1, cluster.clients[&1]);
        let mut client = Client::connect(server.address()).unwrap();
        assert!(client.ask("cluster slots").starts_with(":0 :16383"), "this waits for the shard");
        drop(server);
        client.0.get_ref().set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(client.0.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn a_number_of_groups_that_cannot_work_is_not_recorded() {
    let cluster = Cluster::stopped(1, 2, false);
    let node = cluster.start_node(1);
    let ask = |groups, line| {
        let server = cluster.serve(&node, groups, SocketAddr::new(cluster.clients[&1].ip(), 0));
        Client::connect(server.address()).unwrap().ask(line)
    };
    let get = |groups| ask(groups, "get foo");
    assert!(ask(2000, "cluster info").contains("cluster_state:fail"));
    assert!(get(2000).starts_with("-CLUSTERDOWN"), "so many cannot be made");
    // A key that is older than the record. It is in slot 12182: of four groups, the third would have it.
    let (set, start) = (Machine::entry(&[b"set", b"foo", b"1"], Protocol::Two), Instant::now());
    while node.handle().execute(2, &set).wait().is_err() {
        assert!(start.elapsed() < PATIENCE);
    }
    assert!(get(4).starts_with("-CLUSTERDOWN"));
    assert!(node.handle().info(3).is_none());
    while get(2) != "1" {
        assert!(start.elapsed() < PATIENCE);
    }
}

#[test]
fn a_server_that_stops_answers_the_commands_in_progress() {
    let mut cluster = Cluster::stopped(1, 1, false);
    cluster.threads.insert(1, 1);
    let node = cluster.start_node(1);
    let server = cluster.serve(&node, 1, cluster.clients[&1]);
    let [mut client, mut other] = [(); 2].map(|()| Client::connect(server.address()).unwrap());
    // They are read together: once the first has taken effect, the others are in progress.
    client.send(&"incr a\r\nget a\r\n".repeat(5));
    wait_until("the first", || other.ask("exists a") == ":1");
    let begin = Instant::now();
    drop(server);
    // It waits for a second at most.
    if begin.elapsed() < Duration::from_secs(1) {
        assert_eq!((0..10).map(|_| client.told()).last().unwrap(), "5");
    }
}

//! Backups, restores and copies.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use redis::Value;
use synod_kv::client::{self, CopyOptions, Endpoint, Error};
use synod_sim::free_addresses;

use crate::nodes::{Client, Cluster, wait_until};

fn endpoint(address: SocketAddr) -> Endpoint {
    address.to_string().parse().unwrap()
}

fn connect(address: SocketAddr) -> redis::Connection {
    redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap()
}

/// Keys of all types, some with many pieces and some with deadlines.
fn fill(address: SocketAddr) {
    let (mut all, many) = (redis::pipe(), || (0..12_000).map(|number| format!("{number:060}")));
    all.set(b"\xff\r\n\0", "").set("long", vec![1_u8; 2 << 20]).zadd("ends", "low", "-inf").zadd("ends", "tenth", 0.1);
    all.rpush("list", Vec::from_iter(many())).sadd("set", Vec::from_iter(many()));
    all.hset_multiple("hash", &Vec::from_iter(many().zip(0..)))
        .zadd_multiple("zset", &Vec::from_iter((0..).zip(many())));
    (0..300).for_each(|key| _ = all.hset(key, "field", key));
    ["list", "long", "7"].iter().for_each(|key| _ = all.pexpire_at(key, 4_000_000_000_123));
    all.exec(&mut connect(address)).unwrap();
}

fn contents(address: SocketAddr) -> BTreeMap<Vec<u8>, (Vec<Vec<u8>>, i64)> {
    let connection = &mut connect(address);
    let keys: Vec<Vec<u8>> = redis::cmd("keys").arg("*").query(connection).unwrap();
    let read = |key: Vec<u8>| {
        let (kind, deadline): (String, i64) =
            redis::pipe().cmd("type").arg(&key).cmd("pexpiretime").arg(&key).query(connection).unwrap();
        let (command, args, step): (_, &[&str], _) = match &kind[..] {
            "string" => ("mget", &[], usize::MAX),
            "list" => ("lrange", &["0", "-1"], usize::MAX),
            "set" => ("smembers", &[], 1),
            "hash" => ("hgetall", &[], 2),
            _ => ("zrange", &["0", "-1", "withscores"], 2),
        };
        let mut words: Vec<Vec<u8>> = redis::cmd(command).arg(&key).arg(args).query(connection).unwrap();
        for score in words.iter_mut().skip(1).step_by(2).filter(|_| kind == "zset") {
            *score = String::from_utf8_lossy(score).parse::<f64>().unwrap().to_le_bytes().into();
        }
        let mut elements: Vec<_> = words.chunks(step).collect();
        elements.sort();
        (key, (elements.concat(), deadline))
    };
    keys.into_iter().map(read).collect()
}

#[test]
fn a_restore_gives_the_same_keys_in_other_groups_also_after_interruptions() {
    let (old, new) = (Cluster::start_with(1, 3, true), Cluster::start(1, 2));
    let [from, to] = [&old, &new].map(|cluster| cluster.clients[&1]);
    let (file, mut client) = (old.dir.path().join("backup"), new.client(1));
    old.client(1);
    fill(from);
    assert_eq!(client::backup(&endpoint(from), &file, &mut |_| ()).unwrap().keys, 307);
    let restore = |file| client::restore(&endpoint(to), file, &mut |_| ());
    assert!(
        client::restore(&endpoint(from), &file, &mut |_| ())
            .unwrap_err()
            .to_string()
            .contains("must be empty, but has 307 keys")
    );

    let (damaged, mut bytes) = (old.dir.path().join("damaged"), std::fs::read(&file).unwrap());
    let at = bytes.len() - 100;
    bytes[at] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    assert!(
        matches!(restore(&damaged), Err(Error::Damaged { offset, .. }) if (at - (3 << 20)..at).contains(&(offset as usize)))
    );
    assert_eq!(client.ask("dbsize"), ":0");

    for chunks in [2, 4, 5] {
        let mut written = 0;
        let mut interrupt = |progress: client::Progress| {
            written += usize::from(!progress.is_checking);
            if written == chunks {
                resume_unwind(Box::new(()));
            }
        };
        assert!(catch_unwind(AssertUnwindSafe(|| client::restore(&endpoint(to), &file, &mut interrupt))).is_err());
    }
    let another = old.dir.path().join("another");
    client::backup(&endpoint(from), &another, &mut |_| ()).unwrap();
    assert!(restore(&another).unwrap_err().to_string().contains("partly filled from backup"));
    assert_eq!(restore(&file).unwrap().keys, 307);
    assert!(contents(to) == contents(from));
}

#[test]
fn a_backup_under_load_is_one_moment_of_all_groups() {
    let (cluster, spare, stops) =
        (Cluster::start_with(3, 3, true), Cluster::start_with(1, 1, true), AtomicBool::new(false));
    let (file, mut restored) = (cluster.dir.path().join("backup"), spare.client(1));
    // These keys are in three groups.
    assert_eq!(cluster.client(1).ask("mset a 0 b 0 c 0 {a}first 0 {b}second 0"), "+OK");
    let work = |mut client: Client, lines: &[&str]| {
        while !stops.load(Ordering::SeqCst) {
            lines.iter().all(|line| !client.ask(line).starts_with('-'));
        }
    };
    let loads: [(_, &[&str]); 3] = [
        (1, &["multi", "incr a", "decr b", "exec"]),
        (2, &["multi", "incr b", "incr c", "decrby a 2", "exec"]),
        (3, &["incr {a}first", "incr {b}second"]),
    ];
    std::thread::scope(|scope| {
        for (client, lines) in loads.map(|(node, lines)| (cluster.client(node), lines)) {
            scope.spawn(|| work(client, lines));
        }
        let check = |round: u64| {
            client::backup(&endpoint(cluster.clients[&(1 + round % 3)]), &file, &mut |_| ()).unwrap();
            client::restore(&endpoint(spare.clients[&1]), &file, &mut |_| ()).unwrap();
            let values = restored.ask("mget a b c {a}first {b}second");
            let [a, b, c, first, second] =
                values.split(' ').map(|value| value.parse().unwrap()).collect::<Vec<i64>>()[..]
            else {
                panic!("{values}")
            };
            assert!(a + b + c == 0 && first >= second, "{values}");
            restored.ask("flushall");
        };
        let outcome = catch_unwind(AssertUnwindSafe(|| (0..10).for_each(check)));
        stops.store(true, Ordering::SeqCst);
        outcome.unwrap();
    });
    assert_ne!(cluster.client(1).ask("get c"), "0");
}

struct Redis(Child);

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_copy_takes_the_keys_of_a_redis_or_of_a_cluster() {
    let from = free_addresses(1)[0];
    let mut server = Command::new("redis-server");
    server.args(["--bind", &from.ip().to_string(), "--port", &from.port().to_string(), "--save", ""]);
    let _redis = Redis(server.stdout(Stdio::null()).spawn().expect("redis-server is installed"));
    wait_until("Redis", || Client::connect(from).is_ok());
    fill(from);
    let expected = contents(from);
    redis::cmd("xadd").arg(&["events", "*", "f", "v"]).query::<Value>(&mut connect(from)).unwrap();
    redis::pipe().cmd("select").arg(3).cmd("mset").arg(&["a", "1", "b", "2"]).exec(&mut connect(from)).unwrap();
    let (cluster, last) = (Cluster::start(2, 2), Cluster::start_with(1, 1, true));
    let [to, last_address] = [&cluster, &last].map(|cluster| cluster.clients[&1]);
    let copy = |from, to, skip_unsupported| {
        client::copy(&endpoint(from), &endpoint(to), &CopyOptions { skip_unsupported }, &mut |_| ())
    };
    cluster.place(1, &[1, 2]);
    cluster.place(2, &[2, 1]);
    let mut client = cluster.client(1);
    wait_until("two primaries", || client.ask("cluster info").contains("cluster_size:2"));
    assert!(
        copy(from, to, false).unwrap_err().to_string().ends_with("cannot hold: 1 of type stream, such as \"events\"")
    );
    let done = copy(from, to, true).unwrap();
    assert_eq!((done.keys, done.skipped, done.in_other_databases), (307, 1, 2));
    last.client(1);
    assert_eq!(copy(to, last_address, false).map(|done| (done.keys, done.in_other_databases)).unwrap(), (307, 0));
    assert!(contents(last_address) == expected);
    assert!(copy(to, from, false).unwrap_err().to_string().contains("this is a Redis"));
}

#[test]
fn a_copy_of_a_store_is_complete_although_its_leaders_move() {
    let (source, target) = (Cluster::start(2, 2), Cluster::start_with(1, 1, true));
    let lead = |leaders: [u64; 2]| {
        source.place(1, &leaders);
        source.place(2, &[leaders[1], leaders[0]]);
        wait_until("the leaders", || {
            [1, 2].iter().all(|node| [1, 2].map(|group| source.node(*node).handle().leader(group)) == leaders.map(Some))
        });
    };
    lead([1, 2]);
    (0..20).for_each(|key| assert_eq!(source.ask(&format!("set {key} v")), "+OK"));
    let (mut client, mut has_moved) = (target.client(1), false);
    let [from, to] = [&source, &target].map(|cluster| endpoint(cluster.clients[&1]));
    let done = client::copy(&from, &to, &CopyOptions::default(), &mut |progress| {
        if !progress.is_checking && !std::mem::replace(&mut has_moved, true) {
            lead([2, 1]);
        }
    });
    assert_eq!((done.unwrap().keys, contents(target.clients[&1]).len()), (20, 20));
    assert_eq!(client.ask("get 7"), "v");
}

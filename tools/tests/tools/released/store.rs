//! Three killed nodes of `synod kv` of a release: checkpoints, and then a log with every type of value, scripts,
//! transactions across groups and a lock.

use std::net::SocketAddr;
use std::path::Path;

use redis::{Connection, FromRedisValue, RedisResult, Value};
use synod::NodeId;
use synod::client::protocol::GroupInfoV1;
use synod_sim::free_addresses;

use super::set_aside::check_none_set_aside;
use super::{last_release, sha256, stop_all, this_release};
use crate::cluster::TestCluster;
use crate::process::{PATIENCE, arg, run_as, wait_for};

struct Fixture {
    archive: &'static str,
    keys: usize,
    /// The beginning of the SHA-256 of [`Store::dump`].
    digest: &'static str,
    /// The token of the lock `nightly`, which `first` holds.
    token: u64,
}

const SECOND: Fixture =
    Fixture { archive: "store-3b0b169.tar.xz", keys: 384, digest: "c77b312983ea49fdfbb8e80fc98342f8", token: 419 };
/// The time of two groups was set back from 2093, which has marked the directories (`meta` 9). Group 1 has that time in a
/// checkpoint of version 5, and group 2 in an entry of version 2. Each then got a key that expires in 2090.
const THIRD: Fixture =
    Fixture { archive: "store-4b983c3.tar.xz", keys: 386, digest: "aa085c0a093cd067f91a49f6e82c5c28", token: 420 };
const FOURTH: Fixture =
    Fixture { archive: "store-3e7a3fe.tar.xz", keys: 384, digest: "69e51971e5edf4e784a4bc44e50eec3e", token: 420 };
const FIFTH: Fixture =
    Fixture { archive: "store-252f41d.tar.xz", keys: 384, digest: "1c54a80dd27785ed975468d52b7d770c", token: 420 };
const LAST: Fixture =
    Fixture { archive: "store-b6ea905.tar.xz", keys: 384, digest: "308828ada2ade77f440a8ea23b318710", token: 419 };

struct Store {
    fixture: Fixture,
    cluster: TestCluster,
    addresses: Vec<SocketAddr>,
}

fn call<T: FromRedisValue>(connection: &mut Connection, words: &[&str]) -> RedisResult<T> {
    redis::cmd(words[0]).arg(&words[1..]).query(connection)
}

/// Like [`call`], repeated until it succeeds: on a busy machine a group may be without a leader for a while.
fn insist<T: FromRedisValue>(connection: &mut Connection, words: &[&str]) -> T {
    wait_for(words[0], || call(connection, words).inspect_err(|error| eprintln!("{words:?}: {error}")).ok())
}

impl Store {
    fn start(fixture: Fixture, program: &Path) -> Self {
        let cluster = TestCluster::unpack_stopped(fixture.archive);
        // Often enough that each release writes checkpoints for the other to restore.
        for file in [1, 2, 3].map(|node| cluster.config_file(node)) {
            let text = std::fs::read_to_string(&file).unwrap();
            std::fs::write(file, text.replace("checkpoint_entries = 400", "checkpoint_entries = 20")).unwrap();
        }
        let mut store = Self { fixture, cluster, addresses: free_addresses(3) };
        store.serve_all(program);
        store
    }

    fn serve(&mut self, program: &Path, node: NodeId) {
        let clients = self.addresses.iter().zip(1..).map(|(address, node)| format!("--client={node}={address}"));
        let clients: Vec<String> = clients.collect();
        let command = ["kv", "serve", "--forward"].into_iter().chain(clients.iter().map(String::as_str));
        self.cluster.serve_with(program, &command.collect::<Vec<_>>(), node);
    }

    fn serve_all(&mut self, program: &Path) {
        (1..=3).for_each(|node| self.serve(program, node));
        self.cluster.wait_whole();
    }

    fn connect(&self, node: NodeId) -> Connection {
        let client = redis::Client::open(format!("redis://{}", self.addresses[node as usize - 1])).unwrap();
        wait_for("the store", || {
            let mut connection = client.get_connection().ok()?;
            connection.set_read_timeout(Some(PATIENCE)).unwrap();
            call::<u64>(&mut connection, &["dbsize"]).ok().map(|_| connection)
        })
    }

    /// A line for each key that the release stored (or for each that was added), with its value and deadline, as a node's own
    /// replicas have them.
    fn dump(&self, node: NodeId, added: bool) -> RedisResult<Vec<String>> {
        let connection = &mut self.connect(node);
        let mut keys: Vec<String> = call(connection, &["keys", "*"])?;
        keys.retain(|key| key.starts_with("new") == added);
        keys.sort();
        call::<()>(connection, &["readonly"])?;
        let mut all = redis::pipe();
        keys.iter().for_each(|key| _ = all.cmd("type").arg(key));
        let kinds: Vec<String> = all.query(connection)?;
        all.clear();
        for (key, kind) in keys.iter().zip(&kinds) {
            let (command, args): (_, &[&str]) = match kind.as_str() {
                "list" => ("lrange", &["0", "-1"]),
                "zset" => ("zrange", &["0", "-1", "withscores"]),
                "set" => ("smembers", &[]),
                "hash" => ("hgetall", &[]),
                _ => ("mget", &[]),
            };
            all.cmd(command).arg(key).arg(args).cmd("pexpiretime").arg(key);
        }
        let replies: Vec<Value> = all.query(connection)?;
        let line = |((key, kind), replies): ((&String, String), &[Value])| {
            let mut value = Vec::<Vec<u8>>::from_redis_value_ref(&replies[0])?;
            if kind == "hash" {
                value = value.chunks(2).map(|pair| pair.join(&b'=')).collect();
            }
            if kind == "set" || kind == "hash" {
                value.sort();
            }
            let deadline = i64::from_redis_value_ref(&replies[1])?;
            Ok(format!("{key} {kind} {deadline} {}\n", value.join(&b' ').escape_ascii()))
        };
        keys.iter().zip(kinds).zip(replies.chunks(2)).map(line).collect()
    }

    fn check_stored(&self) {
        for node in 1..=3 {
            // A replica may still be applying its log.
            let mut last = None;
            let dir = self.cluster.node_dir(node).with_file_name("");
            wait_for("the keys that the release stored", || {
                let lines = self.dump(node, false).ok()?;
                let sum = sha256(&dir, lines.concat().as_bytes());
                if last.replace(sum.clone()).as_ref() != Some(&sum) {
                    eprintln!("node {node} has {} keys with the digest {sum}", lines.len());
                }
                (lines.len() == self.fixture.keys && sum.starts_with(self.fixture.digest)).then_some(())
            });
        }
    }

    /// Uses each feature once, through a node.
    fn write(&self, node: NodeId, round: u64) {
        let (connection, number) = (&mut self.connect(node), &round.to_string());
        let script = "redis.call('rpush', KEYS[1], ARGV[1]) return redis.call('llen', KEYS[1])";
        // A write whose outcome was unknown may count twice, but none may be missing.
        assert!(insist::<u64>(connection, &["eval", script, "1", "new-list", number]) >= round);
        let counted: [u64; 3] = wait_for("a transaction", || {
            redis::pipe().atomic().incr("new-a", 1).incr("new-b", 1).incr("new-c", 1).query(connection).ok()
        });
        assert!(counted[0] >= round && counted == [counted[0]; 3], "{counted:?} in round {round}");
        for command in [
            &["mset", "new-x", number, "new-y", number, "new-z", number][..],
            &["hset", "new-hash", number, number],
            &["zadd", "new-zset", number, number],
            &["sadd", "new-set", number, "other"],
            &["spop", "new-set"],
            &["set", &format!("new-lasting-{round}"), number, "ex", "100000"],
            &["set", "new-expiring", number, "px", "1"],
            &["lock.take", "hourly", number, "60000"],
            &["lock.leave", "hourly", number],
        ] {
            insist::<Value>(connection, command);
        }
    }

    /// Writes a large entry in each group.
    fn write_large(&self, node: NodeId) {
        let (connection, value) = (&mut self.connect(node), "x".repeat(3 << 19));
        for key in ["new-large{a}", "new-large{b}", "new-large{c}"] {
            insist::<()>(connection, &["set", key, &value]);
            assert_eq!(insist::<usize>(connection, &["strlen", key]), value.len());
            insist::<()>(connection, &["del", key]);
        }
    }

    /// Runs `synod kv backup` or `restore` of some release.
    fn transfer(&self, program: &Path, command: &str, file: &Path) {
        if command == "restore" {
            insist::<()>(&mut self.connect(1), &["flushall"]);
        }
        run_as(program, &["kv", command, arg(file), "--store", &self.addresses[0].to_string()], b"").success();
    }

    /// Waits until all replicas have the same added keys, and returns them.
    fn added(&self) -> Vec<String> {
        wait_for("equal replicas", || {
            let all: Vec<_> = (1..=3).map(|node| self.dump(node, true).ok()).collect::<Option<_>>()?;
            let has_expired = all[0].iter().all(|line| !line.starts_with("new-expiring"));
            (has_expired && all[0] == all[1] && all[0] == all[2]).then(|| all[0].clone())
        })
    }
}

fn open(fixture: Fixture) -> Store {
    let store = Store::start(fixture, this_release());
    store.check_stored();
    let connection = &mut store.connect(1);
    insist::<Value>(connection, &["lock.leave", "nightly", "first"]);
    let (token, _): (u64, i64) = insist(connection, &["lock.take", "nightly", "second", "5000"]);
    assert!(token > store.fixture.token, "{token}");
    store
}

#[test]
fn keys_locks_and_backups_are_all_there() {
    open(SECOND);
    open(FOURTH);
    open(FIFTH);
    for (fixture, backup) in [(THIRD, "store-4b983c3.backup"), (LAST, "store-b6ea905.backup")] {
        let store = open(fixture);
        store.transfer(
            this_release(),
            "restore",
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(backup),
        );
        store.check_stored();
    }
}

#[test]
#[ignore = "needs the earlier releases"]
fn nodes_of_the_last_release_are_upgraded_one_by_one_and_rolled_back_again() {
    let released = &*last_release();
    let mut store = Store::start(LAST, released);
    let mut round = 0;
    for program in [this_release(), released] {
        for node in 1..=3 {
            store.cluster.stop(node);
            store.serve(program, node);
            store.cluster.wait_whole();
            for through in 1..=3 {
                round += 1;
                store.write(through, round);
            }
            if node == 1 {
                store.write_large(node);
            }
        }
        check_none_set_aside(&store.cluster);
        store.added();
        store.check_stored();
    }
}

#[test]
#[ignore = "needs the earlier releases"]
fn the_last_release_restores_the_checkpoints_and_backups_of_this_one() {
    let released = &*last_release();
    let mut store = Store::start(LAST, this_release());
    let backup = store.cluster.cluster_file().with_file_name("backup");
    store.connect(1);
    store.transfer(this_release(), "backup", &backup);
    roll_back_to_checkpoints(&mut store, released);
    store.transfer(released, "restore", &backup);
    store.check_stored();
}

fn roll_back_to_checkpoints(store: &mut Store, released: &Path) {
    (1..=3).for_each(|node| store.write(node, node));
    let (connection, mut client) = (&mut store.connect(1), store.cluster.client());
    // The checkpoints get a long cached reply.
    insist::<()>(connection, &["rpush", "new-queue", &"x".repeat(5000)]);
    insist::<Value>(connection, &["blpop", "new-queue", "1"]);
    let written = [1, 2, 3].map(|group| store.cluster.leader(group).1);
    wait_for("a new checkpoint of each replica", || {
        for key in ["new-{a}", "new-{b}", "new-{c}"].repeat(5) {
            insist::<()>(connection, &["incr", key]);
        }
        let is_new = |of: &GroupInfoV1| of.checkpoint_index >= written[of.group as usize - 1];
        (1..=3).all(|node| client.info(node, PATIENCE).unwrap().groups.iter().all(is_new)).then_some(())
    });
    let added = store.added();
    stop_all(&mut store.cluster);
    store.serve_all(released);
    assert_eq!(store.added(), added);
    store.check_stored();
    store.write(1, 4);
}

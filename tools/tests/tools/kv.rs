//! `synod kv` as real processes that are killed and paused, with a client of Redis.

mod applications;
mod queues;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::RedisResult;
use rustix::process::Signal;
use synod_sim::free_addresses;

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, Running, SYNOD, arg, check, run, run_as, wait_for};

fn serve(cluster: &TestCluster, node: u64, address: SocketAddr, flags: &[&str]) -> Running {
    let (file, client) = (cluster.config_file(node), format!("--client={node}={address}"));
    Running::start(&[&["kv", "serve", "--config", arg(&file), &client], flags].concat())
}

/// Starts all nodes. Each is told only its own address for clients.
fn serve_all(cluster: &TestCluster, flags: &[&str]) -> (Vec<Running>, Vec<SocketAddr>) {
    let addresses = free_addresses(cluster.nodes().len());
    ((1..).zip(&addresses).map(|(node, address)| serve(cluster, node, *address, flags)).collect(), addresses)
}

fn connect(address: SocketAddr) -> redis::Connection {
    wait_for("a node", || redis::Client::open(format!("redis://{address}")).ok()?.get_connection().ok())
}

/// Adds to keys of three groups in one transaction: `a` gets what `b` loses, and `c` counts.
fn transfer(address: SocketAddr, amount: i64) -> RedisResult<(i64, i64, u64)> {
    let patience = Duration::from_secs(3);
    let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection_with_timeout(patience)?;
    connection.set_read_timeout(Some(patience))?;
    redis::pipe().atomic().incr("a", amount).decr("b", amount).incr("c", 1).query(&mut connection)
}

/// Tells the clients to stop, also when the test fails.
pub(crate) struct Stop<'a>(pub(crate) &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn transactions_are_whole_and_stay_while_processes_are_killed_and_paused() {
    let (cluster, addresses) = (TestCluster::prepare(3, 3, 1, |_| ()), free_addresses(3));
    let start = |at: usize| {
        let clients = addresses.iter().zip(1..).map(|(address, node)| format!("--client={node}={address}"));
        Running::start_with(
            &["kv", "serve", "--forward", "--config", arg(&cluster.config_file(at as u64 + 1))],
            |command| {
                command.args(clients);
            },
        )
    };
    let mut nodes: Vec<Running> = (0..3).map(start).collect();
    let (stops, newest, tried) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let work = |address| {
        while !stops.load(Ordering::SeqCst) {
            tried.fetch_add(1, Ordering::SeqCst);
            let before = newest.load(Ordering::SeqCst);
            if let Ok((a, b, count)) = transfer(address, 7) {
                assert_eq!((a, b), (7 * count as i64, -a), "a transaction took effect in part");
                assert!(before < count && count <= tried.load(Ordering::SeqCst), "{count} after {before}");
                newest.fetch_max(count, Ordering::SeqCst);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    let goes_on = || {
        let before = newest.load(Ordering::SeqCst);
        wait_for("transactions", || (newest.load(Ordering::SeqCst) > before + 10).then_some(()));
    };
    std::thread::scope(|scope| {
        let _stop = Stop(&stops);
        addresses.iter().for_each(|address| drop(scope.spawn(|| work(*address))));
        goes_on();
        nodes[0].signal(Signal::STOP);
        goes_on();
        nodes[0].signal(Signal::CONT);
        nodes.pop();
        goes_on();
        nodes.clear();
        nodes.extend((0..3).map(start));
        goes_on();
    });
}

#[test]
fn keys_live_in_groups_that_are_made_at_run_time_and_the_store_keeps_their_number() {
    let (cluster, addresses) = (TestCluster::prepare(3, 2, 2, |_| ()), free_addresses(3));
    let start = |at: usize, groups: &[&str]| {
        let clients = addresses.iter().zip(1..).map(|(address, node)| format!("--client={node}={address}"));
        let file = cluster.config_file(at as u64 + 1);
        Running::start_with(&["kv", "serve", "--forward", "--config", arg(&file)], |command| {
            command.args(clients).args(groups);
        })
    };
    fn ask<T: redis::FromRedisValue>(address: SocketAddr, command: &redis::Cmd) -> RedisResult<T> {
        command.query(&mut redis::Client::open(format!("redis://{address}"))?.get_connection()?)
    }
    for wrong in ["--groups=1", "--groups=1027"] {
        start(0, &[wrong]).wait_stderr("the 2 groups of the config, and at most 1024 more");
    }

    let nodes: Vec<Running> = (0..3).map(|at| start(at, &["--groups=7"])).collect();
    let pairs: Vec<(String, u64)> = (0..100).map(|number| (format!("key {number}"), number)).collect();
    wait_for("the keys", || ask::<()>(addresses[0], redis::cmd("mset").arg(&pairs)).ok());
    drop(nodes);

    // After `kill -9`, and whatever they are told now.
    let _nodes = [start(0, &[]), start(1, &["--groups=9"]), start(2, &["--groups=3"])];
    let (keys, values): (Vec<String>, Vec<u64>) = pairs.into_iter().unzip();
    for address in &addresses {
        assert_eq!(wait_for("the values", || ask::<Vec<u64>>(*address, redis::cmd("mget").arg(&keys)).ok()), values);
        assert!(ask::<String>(*address, redis::cmd("cluster").arg("info")).unwrap().contains("synod_groups:7\r"));
    }
    let made = String::from_utf8(cluster.run("group list").success()).unwrap();
    assert_eq!(made.lines().filter_map(|line| line.split([' ', ',']).nth(1)).collect::<String>(), "34567");

    // `foo` is in slot 12182.
    cluster.run("group drop --group 6").success();
    wait_for("the refusal", || {
        let error = ask::<()>(addresses[0], redis::cmd("set").arg("foo").arg(1)).err()?;
        error.to_string().contains("this node lacks group 6").then_some(())
    });
}

#[test]
fn forwarded_commands_outlive_a_leader_that_is_frozen() {
    let cluster = TestCluster::prepare(3, 1, 1, |config| config.preferred_leader = Some(1));
    let (nodes, addresses) = serve_all(&cluster, &["--forward"]);
    cluster.wait_whole();
    let [mut small, mut large] = [1, 2].map(|node| connect(addresses[node]));
    for round in 1..=2 {
        wait_for("node 1 to lead", || (cluster.leader(1).0 == 1).then_some(()));
        wait_for("the store", || redis::cmd("set").arg("ready").arg(1).exec(&mut small).ok());
        nodes[0].signal(Signal::STOP);
        // Neither may wait for the frozen node until its time is up.
        std::thread::scope(|scope| {
            scope.spawn(|| {
                assert_eq!(redis::cmd("rpush").arg("list").arg(vec![0_u8; 2 << 20]).query(&mut large), Ok(round))
            });
            assert_eq!(redis::cmd("incr").arg("count").query(&mut small), Ok(round));
        });
        nodes[0].signal(Signal::CONT);
    }
}

#[test]
fn nine_nodes_share_three_copies_and_are_balanced_and_drained_under_load() {
    const KEYS: usize = 90;
    let cluster = TestCluster::prepare(9, 9, 1, |_| ());
    let (mut nodes, addresses) = serve_all(&cluster, &[]);
    cluster.wait_whole();
    let mut plain = connect(addresses[0]);
    redis::cmd("synod.forward").exec(&mut plain).unwrap();
    let seeds = redis::cluster::ClusterClient::new([format!("redis://{}", addresses[1])]).unwrap();
    let mut aware = wait_for("the slots", || seeds.get_connection().ok());
    let stops = AtomicBool::new(false);
    let rounds = || (1..).take_while(|round| *round == 1 || !stops.load(Ordering::SeqCst));
    let keys = |name: &'static str| (0..KEYS / 2).map(move |key| format!("{name}-{key}"));
    std::thread::scope(|scope| {
        let _stop = Stop(&stops);
        // Without a pause, so that writes are in flight whenever a replica arrives at this node or leaves it.
        scope.spawn(|| {
            let mut all = redis::pipe();
            keys("plain").for_each(|key| _ = all.cmd("incr").arg(key));
            for round in rounds() {
                assert_eq!(all.query(&mut plain), Ok(vec![round; KEYS / 2]));
                assert_eq!(redis::cmd("get").arg(format!("plain-{}", round % (KEYS / 2))).query(&mut plain), Ok(round));
            }
        });
        scope.spawn(|| {
            for (round, key) in rounds().flat_map(|round| keys("aware").map(move |key| (round, key))) {
                assert_eq!(redis::cmd("incr").arg(&key).query(&mut aware), Ok(round), "{key}");
                assert_eq!(redis::cmd("get").arg(&key).query(&mut aware), Ok(round), "{key}");
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        cluster.run("balance --copies 3").success();
        cluster.run("balance --drain 9").success();
    });
    let held = |address: &SocketAddr| {
        let info: String = redis::cmd("info").arg("keyspace").query(&mut connect(*address)).unwrap();
        info.split(['=', ',']).nth(1).map_or(0, |keys| keys.parse().unwrap())
    };
    let shares = wait_for("the old replicas to go", || {
        Some(addresses.iter().map(held).collect::<Vec<usize>>())
            .filter(|shares| shares.iter().sum::<usize>() == 3 * KEYS)
    });
    assert!(shares[8] == 0 && shares[..8].iter().all(|share| (1..KEYS * 2 / 3).contains(share)), "{shares:?}");
    nodes.pop();
    assert_eq!(redis::cmd("dbsize").query(&mut plain), Ok(KEYS));
}

#[test]
fn a_backup_that_cannot_be_written_leaves_the_previous_one() {
    let cluster = TestCluster::prepare(1, 1, 1, |_| ());
    let (_node, addresses) = serve_all(&cluster, &[]);
    let (file, store) = (cluster.config_file(1).with_file_name("backup"), format!("--store={}", addresses[0]));
    let connection = &mut connect(addresses[0]);
    wait_for("the key", || redis::cmd("set").arg("small").arg(1).exec(connection).ok());
    run(&["kv", "backup", arg(&file), &store]).success();
    let previous = std::fs::read(&file).unwrap();
    redis::cmd("set").arg("large").arg(vec![0_u8; 1 << 20]).exec(connection).unwrap();
    // As on a full disk, a write fails halfway.
    let limited = ["-c", "trap '' XFSZ; ulimit -f 100; exec \"$@\"", "sh", SYNOD, "kv", "backup", arg(&file), &store];
    run_as(Path::new("sh"), &limited, b"").check_failure(&["backup: File too large"]);
    assert!(std::fs::read(&file).unwrap() == previous && !file.with_extension("partial").exists());
    check(&["kv", "restore", "--check", arg(&cluster.config_file(1))], &["at byte 0: not a backup"]);
    check(&["kv", "restore", arg(&file), &store], &["must be empty, but has 2 keys"]);
}

#[test]
fn a_store_refuses_other_hosts_without_passwords_and_a_plain_port_beside_tls() {
    let cluster = TestCluster::prepare(1, 1, 1, |_| ());
    let (file, anywhere) = (cluster.config_file(1), "0.0.0.0:0".parse().unwrap());
    serve(&cluster, 1, anywhere, &[]).finish_refused().check_failure(&["--users", "--allow-anonymous"]);
    let users = format!("--users={}", arg(&file.with_file_name("users")));
    run(&["kv", "user", "add", "app", "--role=read", &users]).success();
    for flag in [&users, "--allow-anonymous"] {
        serve(&cluster, 1, anywhere, &[flag]).wait_stdout("clients are served");
    }
    cluster.run(&format!("certs dev --dir {}", arg(&file.with_file_name("certs")))).success();
    let tls = "[tls]\ncertificate = 'certs/node-1.pem'\nkey = 'certs/node-1.key'\nca = 'certs/ca.pem'\n";
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + tls).unwrap();
    serve(&cluster, 1, anywhere, &[&users]).wait_stderr("[tls] does not cover");
}

#[test]
fn a_store_does_not_start_as_a_bare_log() {
    let cluster = TestCluster::prepare(1, 1, 1, |_| ());
    let (file, record) = (cluster.config_file(1), cluster.node_dir(1).join("machines"));
    let (node, addresses) = serve_all(&cluster, &[]);
    wait_for("the key", || redis::cmd("set").arg("key").arg(1).exec(&mut connect(addresses[0])).ok());
    drop(node);
    // The library alone must refuse too.
    let started = synod::Node::start(synod::Config::read(&file).unwrap(), synod::Options::default());
    assert!(started.err().unwrap().to_string().contains("`synod kv serve`"));
    // An earlier release has written no record.
    std::fs::remove_file(&record).unwrap();
    for command in ["serve", "start"] {
        Running::start(&[command, "--config", arg(&file)]).finish_refused().check_failure(&["`synod kv serve`"]);
    }
    std::fs::write(&record, "").unwrap();
    Running::start(&["serve", "--config", arg(&file)]).wait_stdout("is ready");
}

#[test]
fn a_log_does_not_start_as_a_store() {
    let mut cluster = TestCluster::start(1, 1, 1);
    cluster.append_all(1, b"line\n").success();
    cluster.stop(1);
    serve(&cluster, 1, free_addresses(1)[0], &[]).finish_refused().check_failure(&["holds a log", "`synod serve`"]);
    cluster.serve(1);
    cluster.check_tails(1, b"line\n");
}

#[test]
fn a_bare_node_does_not_replace_a_node_of_a_store() {
    let cluster = TestCluster::prepare(3, 1, 1, |config| (config.segment_mib, config.retain_mib) = (4, 4));
    let (mut nodes, addresses) = serve_all(&cluster, &["--forward"]);
    cluster.wait_leaders();
    drop(nodes.pop());
    let mut connection = connect(addresses[0]);
    wait_for("a trimmed log", || {
        redis::cmd("set").arg("key").arg(vec![b'x'; 1 << 20]).exec(&mut connection).ok()?;
        let is_trimmed = |node| cluster.client().log(node, 1, PATIENCE).unwrap().unwrap().first_index > 1;
        (is_trimmed(1) && is_trimmed(2)).then_some(())
    });
    let file = cluster.config_file(3);
    std::fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    run(&["init", "--replace", "--config", arg(&file)]).success();
    run(&["serve", "--config", arg(&file)]).check_failure(&["has a state machine on node", "`synod kv serve`"]);
    let _node = serve(&cluster, 3, addresses[2], &["--forward"]);
    cluster.run("status --wait 60").success();
}

#[test]
fn locks_and_piped_backups_work_where_the_announced_addresses_do_not() {
    let cluster = TestCluster::prepare(1, 1, 1, |_| ());
    let [address, unreachable] = free_addresses(2)[..] else { unreachable!() };
    let _node = serve(&cluster, 1, unreachable, &["--forward", &format!("--listen={address}")]);
    let (mut connection, store) = (connect(address), format!("--store={address}"));
    wait_for("a leader", || redis::cmd("set").arg("key").arg("value").exec(&mut connection).ok());
    assert_eq!(run(&["lock", "job", "--wait", "0", &store, "--", "echo", "ran"]).success(), b"ran\n");

    let backup = run(&["kv", "backup", "-", &store]).success();
    redis::cmd("flushall").exec(&mut connection).unwrap();
    run_as(SYNOD.as_ref(), &["kv", "restore", "-", &store], &backup[..backup.len() - 1]).check_failure(&["at byte"]);
    run_as(SYNOD.as_ref(), &["kv", "restore", "-", &store], &backup).success();
    assert_eq!(redis::cmd("get").arg("key").query::<String>(&mut connection).unwrap(), "value");
}

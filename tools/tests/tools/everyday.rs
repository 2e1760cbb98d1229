//! Routine incidents: rolling restarts, a mistyped address, a port held by a process that never responds.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use synod::Config;
use synod::config::{Cluster, Member};
use synod_sim::free_addresses;

use crate::cluster::TestCluster;
use crate::process::{Running, arg, run, wait_for};

#[test]
fn nodes_are_restarted_in_turn_while_lines_come_in() {
    let mut cluster = TestCluster::start(3, 1, 1);
    let mut append = cluster.append(1);
    let mut stdin = append.take_stdin();
    let over = Arc::new(AtomicBool::new(false));
    let end = Arc::clone(&over);
    let writer = std::thread::spawn(move || {
        let mut written = Vec::new();
        for number in 1.. {
            if end.load(Ordering::Relaxed) {
                break;
            }
            let line = format!("line {number}\n");
            stdin.write_all(line.as_bytes()).unwrap();
            written.extend(line.into_bytes());
            std::thread::sleep(Duration::from_millis(1));
        }
        written
    });
    for node in cluster.nodes() {
        let progress = |cluster: &TestCluster, what: &str| {
            let next_index = cluster.leader(1).1;
            wait_for(what, || (next_index < cluster.leader(1).1).then_some(()));
        };
        progress(&cluster, "lines before a restart");
        cluster.stop(node);
        progress(&cluster, "lines without the node");
        cluster.serve(node);
        // Otherwise stopping the next one would leave less than a quorum.
        cluster.wait_whole();
    }
    over.store(true, Ordering::Relaxed);
    let written = writer.join().unwrap();
    append.finish().success();
    cluster.check_tails(1, &written);
}

#[test]
fn a_mistyped_address_is_put_right() {
    let mut cluster = TestCluster::start(1, 1, 1);
    cluster.append_all(1, b"one\n").success();
    let [mistyped, address] = free_addresses(2)[..] else { panic!("two were asked for") };
    let mut config = Config::read(&cluster.config_file(1)).unwrap();
    (config.node, config.dir) = (2, cluster.node_dir(2));
    config.members.push(Member { node: 2, address });
    std::fs::write(cluster.config_file(2), toml::to_string(&config).unwrap()).unwrap();
    run(&["init", "--join", "--config", arg(&cluster.config_file(2))]).success();
    cluster.serve(2);

    let file = cluster.cluster_file();
    let member = |rest: &[&str]| {
        let said = run(&[&["member"], rest, &["--cluster", arg(&file), "--node", "2"]].concat()).success();
        String::from_utf8(said).unwrap()
    };
    for (introduction, address) in [(1, mistyped), (2, address)] {
        let said = member(&["introduce", "--address", &address.to_string()]);
        assert!(said.contains(&format!("node 2 at {address}, introduction {introduction}\n")), "{said}");
    }
    assert!(member(&["add", "--group", "1"]).contains("voters 1, 2"));
    // The new node may lead: clients find it through the file.
    let mut both = Cluster::read(&file).unwrap();
    both.members.push(Member { node: 2, address });
    std::fs::write(&file, toml::to_string(&both).unwrap()).unwrap();
    // After a restart, a node uses the address it was told last.
    cluster.stop(1);
    cluster.serve(1);
    cluster.append_all(1, b"two\n").success();
    cluster.check_tails_at(&[1, 2], 1, b"one\ntwo\n");
}

#[test]
fn a_port_that_never_answers_holds_nobody_up() {
    let mut cluster = TestCluster::start(3, 1, 1);
    // Both others dial this node. The system accepts their connections, but nobody ever reads from them.
    cluster.stop(1);
    let silent = TcpListener::bind(Config::read(&cluster.config_file(1)).unwrap().members[0].address).unwrap();
    cluster.append_all(1, b"one\n").success();
    for node in [2, 3] {
        cluster.stop(node);
        cluster.serve(node);
    }
    cluster.append_all(1, b"two\n").success();
    drop(silent);
    cluster.serve(1);
    cluster.wait_whole();
    cluster.check_tails(1, b"one\ntwo\n");
}

#[test]
fn a_thousand_idle_connections_keep_nobody_out() {
    // This process holds the other ends.
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).unwrap();
    let mut cluster = TestCluster::start(1, 1, 1);
    cluster.stop(1);
    let file = cluster.config_file(1);
    let mut node = Running::serve_limited("-n 1024", &file);
    node.wait_stdout("is ready");
    let address = Config::read(&file).unwrap().members[0].address;
    let idle: Vec<TcpStream> = (0..1000).map(|_| TcpStream::connect(address).unwrap()).collect();
    cluster.append_all(1, b"one\n").success();
    drop(idle);
    cluster.check_tails_at(&[1], 1, b"one\n");
    node.signal(Signal::TERM);
    node.finish().success();
}

#[test]
fn nodes_that_all_stood_still_go_on() {
    let cluster = TestCluster::start(3, 2, 1);
    cluster.append_all(1, b"one\n").success();
    let signal = |signal| {
        for node in cluster.nodes() {
            kill_process(Pid::from_raw(cluster.pid(node) as i32).unwrap(), signal).unwrap();
        }
    };
    signal(Signal::STOP);
    // Longer than any node waits for another.
    std::thread::sleep(Duration::from_secs(8));
    signal(Signal::CONT);
    cluster.append_all(1, b"two\n").success();
    cluster.check_tails(1, b"one\ntwo\n");
}

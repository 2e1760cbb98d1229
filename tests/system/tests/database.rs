//! The example of a database, used over its sockets.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::archiver::TestArchive;
use rustix::fs::{FlockOperation, flock};
use synod::{Config, MachineError};
use synod_sim::Cluster;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

#[path = "../../../engine/examples/database.rs"]
#[expect(dead_code, unreachable_pub, reason = "it is a program of its own")]
mod example;

struct Server {
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), MachineError>>,
}

impl Server {
    fn start(runtime: &Runtime, config: &Config) -> Self {
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let (address, (stop, stopped)) = (listener.local_addr().unwrap(), oneshot::channel());
        Self { address, stop, task: runtime.spawn(example::serve(config.clone(), listener, stopped)) }
    }

    fn ask(&self, line: &str) -> String {
        let mut client = TcpStream::connect(self.address).unwrap();
        client.write_all(format!("{line}\n").as_bytes()).unwrap();
        BufReader::new(client).lines().next().unwrap().unwrap()
    }

    fn stop(self, runtime: &Runtime) {
        self.stop.send(()).unwrap();
        runtime.block_on(self.task).unwrap().unwrap();
    }
}

#[test]
fn any_node_serves_and_one_that_was_away_gets_a_snapshot() {
    let cluster = Cluster::prepare(3, |config| (config.groups, config.segment_mib, config.retain_mib) = (16, 4, 4));
    let runtime = Runtime::new().unwrap();
    let [one, two, three] = [0, 1, 2].map(|at| Server::start(&runtime, &cluster.configs[at]));
    for key in 0..16 {
        assert_eq!(one.ask(&format!("set key{key} old value")), "ok ");
        assert_eq!(two.ask(&format!("set key{key} {key}")), "ok old value");
        assert_eq!(three.ask(&format!("get key{key}")), format!("ok {key}"));
    }
    assert!(one.ask("forget it").starts_with("error expected "));
    three.stop(&runtime);
    // Until the log that node 3 lacks is gone.
    let (large, first_segment) = ("x".repeat(500_000), "shard-0/0000000000000001.seg");
    assert!(cluster.configs[0].dir.join(first_segment).exists());
    synod_sim::wait_until("a trimmed log", || {
        assert!(one.ask(&format!("set large {large}")).starts_with("ok "));
        cluster.configs[..2].iter().all(|config| !config.dir.join(first_segment).exists())
    });
    assert_eq!(two.ask("set key7 new"), "ok 7");
    // On a busy host, a stop does not wait until all state machines have closed their files.
    let lock =
        || flock(File::open(cluster.configs[2].dir.join("lock")).unwrap(), FlockOperation::NonBlockingLockExclusive);
    synod_sim::wait_until("an unlocked directory", || lock().is_ok());
    let three = Server::start(&runtime, &cluster.configs[2]);
    assert_eq!((three.ask("get key7"), three.ask("get key8")), ("ok new".into(), "ok 8".into()));
    assert!(three.ask("get large") == format!("ok {large}"));
    [one, two, three].into_iter().for_each(|server| server.stop(&runtime));
}

#[test]
fn the_database_comes_back_from_its_archive() {
    let archive = TestArchive::default();
    let start = |nodes| {
        let cluster = Cluster::prepare(nodes, |config| config.groups = 4);
        (Vec::from_iter(cluster.configs.iter().map(|config| Server::start(&archive.runtime, config))), cluster)
    };
    let stop = |servers: Vec<Server>| servers.into_iter().for_each(|server| server.stop(&archive.runtime));
    let (servers, old) = start(3);
    (0..16).for_each(|key| assert_eq!(servers[0].ask(&format!("set key{key} {key}")), "ok "));
    let covered = archive.start(&old.configs[0], |options| options.checkpoint_interval = Duration::ZERO).catch_up();
    archive.runtime.block_on(archive.archive.prune(covered)).unwrap();

    let archiver = archive.start(&old.configs[0], |_| ());
    let mut client = TcpStream::connect(servers[2].address).unwrap();
    let load = std::thread::spawn(move || {
        let mut replies = BufReader::new(client.try_clone().unwrap()).lines();
        let mut set =
            |count| client.write_all(format!("set count {count}\n").as_bytes()).and_then(|()| replies.next().unwrap());
        (1_u64..).find(|count| !set(*count).is_ok_and(|reply| reply.starts_with("ok"))).unwrap()
    });
    let count = |server: &Server| server.ask("get count")[3..].parse::<u64>().unwrap_or(0);
    synod_sim::wait_until("some load", || count(&servers[0]) > 5);
    let before = (count(&servers[0]), Some(archiver.catch_up()), "ok 7");
    assert_eq!(servers[1].ask("set key7 "), "ok 7");
    let newest = (count(&servers[0]), None, "ok ");
    archiver.catch_up();
    drop(archiver);
    stop(servers);
    drop(old);
    let last = load.join().unwrap();

    for (nodes, (archived, time, key7)) in [(3, newest), (1, before)] {
        let (servers, new) = start(nodes);
        archive.restore(&new.configs[0], |options| options.time = time).unwrap();
        for server in &servers {
            assert!((archived..=last).contains(&count(server)) && server.ask("get key7") == key7);
            for key in 8..16 {
                // The read waits for this node's checkpoint, which could otherwise skip the write and its response.
                assert_eq!(server.ask(&format!("get key{key}")), format!("ok {key}"));
                assert_eq!(server.ask(&format!("set key{key} {key}")), format!("ok {key}"));
            }
        }
        stop(servers);
    }
}

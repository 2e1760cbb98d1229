//! The RocksDB example in three processes, under the sanitizers.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::process::Child;
use std::time::{Duration, Instant};

use synod::client::{Client, Connector};
use synod::config::ClusterConfig;

use crate::package::Package;

const TIMEOUT: Duration = Duration::from_secs(120);

struct Service {
    package: Package,
    members: String,
    processes: [Option<Child>; 4],
    /// The keys below this one are acknowledged.
    keys: usize,
}

fn value_of(key: usize) -> String {
    format!("{key:08}").repeat(16 << 10)
}

fn wait_for<T>(goal: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out: {goal}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Service {
    fn start(&mut self, node: u16) {
        let log = File::options().create(true).append(true).open(self.package.path(&format!("{node}.log"))).unwrap();
        let settings = [format!("members={}", self.members), format!("serve={}", self.package.address(8000 + node))];
        let mut command = self.package.command(self.package.path("build/kv"));
        command.arg(node.to_string()).args(settings).args(["segment_mib=4", "retain_mib=4"]).stderr(log);
        self.processes[usize::from(node)] = Some(command.spawn().unwrap());
    }

    fn kill(&mut self, node: u16) {
        let mut process = self.processes[usize::from(node)].take().unwrap();
        assert_eq!(process.try_wait().unwrap(), None, "node {node} has exited");
        process.kill().and_then(|()| process.wait()).unwrap();
    }

    fn send(&self, node: u16, line: &str) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.package.address(8000 + node))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("{line}\n").as_bytes()).map(|()| stream)
    }

    fn call(&self, node: u16, line: &str) -> String {
        wait_for("a response", || {
            BufReader::new(self.send(node, line).ok()?)
                .lines()
                .next()?
                .ok()
                .filter(|response| !response.starts_with("error"))
        })
    }

    fn put(&mut self, node: u16, count: usize) {
        for _ in 0..count {
            assert_eq!(self.call(node, &format!("put {} {}", self.keys, value_of(self.keys))), "ok");
            self.keys += 1;
        }
    }

    fn check(&self, node: u16) {
        for key in 0..self.keys {
            assert!(
                self.call(node, &format!("get {key}")) == format!("value {}", value_of(key)),
                "key {key} at node {node}"
            );
        }
    }

    fn admin(&self) -> Client {
        let settings = [("cluster", "6b1d3f0a92c84e57a0d45c7e18f2b963"), ("members", &self.members)];
        Connector::new(ClusterConfig::from_settings(None, &settings).unwrap()).unwrap().client()
    }

    fn log(&self, node: u16) -> String {
        fs::read_to_string(self.package.path(&format!("{node}.log"))).unwrap_or_default()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.processes.iter_mut().flatten().for_each(|process| drop(process.kill().and_then(|()| process.wait())));
        (1..=3).for_each(|node| println!("node {node}:\n{}", self.log(node)));
    }
}

#[test]
#[ignore = "needs RocksDB and CMake"]
fn the_rocksdb_service_survives_kills_and_a_replaced_node() {
    let package = Package::install();
    package.run("cp -r \"$SOURCE/examples/kv\" . && cmake -S kv -B build && cmake --build build");
    let members = [1, 2, 3].map(|node| format!("{node}={}", package.address(7000 + node))).join(",");
    package.run(&format!("build/kv 1 init members={members}"));
    let mut service = Service { package, members, processes: Default::default(), keys: 0 };
    (1..=3).for_each(|node| service.start(node));
    assert_eq!(["put a 1", "delete a", "get a"].map(|line| service.call(2, line)), ["ok", "ok", "none"]);

    for _ in 0..3 {
        let leader = service.admin().leader(1).unwrap().0 as u16;
        let _in_flight = [1, 2, 3].map(|node| service.send(node, &"put noise 1\n".repeat(200)));
        service.put(leader, 10);
        service.kill(leader);
        service.put(leader % 3 + 1, 10);
        service.start(leader);
    }

    // Once the logs are trimmed, only a checkpoint can fill a new node.
    wait_for("trimmed logs", || {
        service.put(1, 10);
        (1..=2).try_for_each(|node| {
            service.admin().log(node, 1, TIMEOUT).ok()?.filter(|log| log.first_index > 1).map(drop)
        })
    });
    let versions = [1, synod::admin::catalog_group(0)].map(|id| (id, service.admin().membership(id).unwrap().version));
    service.kill(3);
    fs::remove_dir_all(service.package.path("data/3")).unwrap();
    service.start(3);
    wait_for("a table file that is linked into a checkpoint", || {
        let tables =
            (1..=2).flat_map(|node| fs::read_dir(service.package.path(&format!("data/{node}/rocksdb"))).unwrap());
        tables.flatten().find(|file| file.metadata().is_ok_and(|of| of.is_file() && of.nlink() > 1))
    });
    service.check(3);
    assert!(service.log(3).contains("CheckpointInstalled"));
    for (id, version) in versions {
        wait_for("the new node's vote", || {
            service.admin().membership(id).ok().filter(|now| now.version > version && now.voters.len() == 3)
        });
    }
    service.kill(1);
    service.put(3, 10);

    (2..=3).for_each(|node| service.kill(node));
    (1..=3).for_each(|node| service.start(node));
    (1..=3).for_each(|node| service.check(node));
    // LeakSanitizer reports at a clean exit. Node 2 gets there after a restore, and another node after a checkpoint.
    service.kill(2);
    fs::remove_dir_all(service.package.path("data/2")).unwrap();
    service.start(2);
    service.check(2);
    let _idle_client = service.send(1, "get a").unwrap();
    for process in service.processes.iter_mut().flatten() {
        service.package.run(&format!("kill {}", process.id()));
        assert!(wait_for("the exit", || process.try_wait().unwrap()).success());
    }
}

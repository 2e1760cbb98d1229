//! A cluster behind high-latency connections that break.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::cluster::{TestCluster, input};
use crate::process::{Running, arg, wait_for};

/// The delay in one direction.
const DELAY: Duration = Duration::from_millis(25);

/// Proxies between clients and all nodes. They add latency without limiting throughput.
#[derive(Default)]
struct Lines {
    /// Whether responses are currently dropped.
    hold: AtomicBool,
    /// Bytes that were sent to a node.
    asked: AtomicU64,
    /// How often a client has sent bytes after receiving some.
    round_trips: AtomicU64,
    has_responded: AtomicBool,
    open: Mutex<Vec<TcpStream>>,
}

impl Lines {
    /// Connections to all nodes of a cluster, and the cluster file for their users.
    fn to(cluster: &TestCluster) -> (Arc<Self>, PathBuf) {
        let lines = Arc::<Self>::default();
        let file = cluster.write_false_file(|cluster| {
            cluster.members.iter_mut().for_each(|member| member.address = lines.lay(member.address));
        });
        (lines, file)
    }

    fn lay(self: &Arc<Self>, node: SocketAddr) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, lines) = (listener.local_addr().unwrap(), Arc::clone(self));
        // It ends with the process.
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                // A node that is down accepts no connection.
                let Ok(far) = TcpStream::connect(node) else { continue };
                lines.open.lock().unwrap().extend([near.try_clone().unwrap(), far.try_clone().unwrap()]);
                lines.carry(near.try_clone().unwrap(), far.try_clone().unwrap(), true);
                lines.carry(far, near, false);
            }
        });
        address
    }

    /// Forwards bytes in one direction, with the delay.
    fn carry(self: &Arc<Self>, mut from: TcpStream, mut to: TcpStream, asks: bool) {
        let (take, taken) = channel::<(Instant, Vec<u8>)>();
        let lines = Arc::clone(self);
        std::thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(read @ 1..) = from.read(&mut buffer) {
                if take.send((Instant::now() + DELAY, buffer[..read].to_vec())).is_err() {
                    return;
                }
            }
        });
        std::thread::spawn(move || {
            to.set_nodelay(true).unwrap();
            for (due, bytes) in taken {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                while !asks && lines.hold.load(Ordering::SeqCst) {
                    std::thread::sleep(Duration::from_millis(1));
                }
                let follows_response = lines.has_responded.swap(!asks, Ordering::SeqCst);
                lines.round_trips.fetch_add(u64::from(asks && follows_response), Ordering::SeqCst);
                if to.write_all(&bytes).is_err() {
                    break;
                }
                lines.asked.fetch_add(if asks { bytes.len() as u64 } else { 0 }, Ordering::SeqCst);
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    }

    fn asked(&self) -> u64 {
        self.asked.load(Ordering::SeqCst)
    }

    /// Breaks all connections, losing the bytes in flight.
    fn cut(&self) {
        self.open.lock().unwrap().drain(..).for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
    }

    /// Breaks connections and kills a node, one after the other, while a command sends this many bytes.
    fn trouble(&self, cluster: &mut TestCluster, group: u64, bytes: u64) {
        let before = self.asked();
        let sent =
            |part: u64| wait_for("more to be sent", || (before + part * bytes / 8 <= self.asked()).then_some(()));
        for part in 1..=3 {
            sent(part);
            self.cut();
        }
        sent(4);
        let (leader, _) = cluster.leader(group);
        cluster.kill(leader);
        sent(5);
        cluster.serve(leader);
        sent(6);
        self.cut();
    }
}

#[test]
fn batches_are_on_their_way_together_and_go_in_once_whatever_breaks() {
    let mut cluster = TestCluster::start(3, 2, 1);
    let (lines, far) = Lines::to(&cluster);
    let bytes = input(7, 60_000);
    let start = |args: &[&str]| Running::start(&[args, &["--cluster", arg(&far)]].concat());
    let mut append = start(&["append", "--group", "1"]);
    let mut stdin = append.take_stdin();
    // The first lines open the window. While the next two travel, the responses to those arrive.
    let (mut rest, mut next_index) = (&bytes[..], 1);
    for count in [15_000, 1, 1] {
        let first_bytes = rest.split_inclusive(|byte| *byte == b'\n').take(count).map(<[u8]>::len).sum();
        stdin.write_all(rest.split_off(..first_bytes).unwrap()).unwrap();
        next_index += count as u64;
        wait_for("the first lines", || (cluster.leader(1).1 == next_index).then_some(()));
    }
    lines.hold.store(true, Ordering::SeqCst);
    let before = lines.asked();
    let all = rest.to_vec();
    let writer = std::thread::spawn(move || stdin.write_all(&all).unwrap());
    wait_for("several batches without an answer", || (before + (256 << 10) < lines.asked()).then_some(()));
    lines.hold.store(false, Ordering::SeqCst);
    lines.trouble(&mut cluster, 1, rest.len() as u64);
    writer.join().unwrap();
    append.finish().success();
    cluster.wait_whole();
    cluster.check_tails(1, &bytes);

    let export = far.with_file_name("far.export");
    start(&["export", "--group", "1", "--out", arg(&export)]).finish().success();
    let import = start(&["import", "--group", "2", arg(&export)]);
    lines.trouble(&mut cluster, 2, bytes.len() as u64);
    import.finish().success();
    cluster.wait_whole();
    cluster.check_tails(2, &bytes);
}

#[test]
fn who_waits_says_for_whom_and_says_it_once() {
    let mut cluster = TestCluster::start(2, 1, 1);
    cluster.stop(2);
    let mut append = cluster.append(1);
    append.take_stdin().write_all(b"late\n").unwrap();
    let file = cluster.cluster_file();
    let mut show = Running::start(&["member", "show", "--cluster", arg(&file), "--group", "1"]);
    let mut read =
        Running::start(&["read", "--cluster", arg(&file), "--group", "1", "--node", "1", "--timeout-ms", "50000"]);
    append.wait_stderr("synod waits: for the leader of group 1 to append: no node leads it, and node 2 at 127.");
    show.wait_stderr(
        "synod waits: for the leader of group 1 to report the voters: no node leads it, and node 2 at 127.",
    );
    read.wait_stderr("synod waits: for node 1 to reach the read index");
    cluster.serve(2);
    for waited in [append, show, read] {
        let finished = waited.finish();
        assert!(finished.status.success(), "{finished:?}");
        assert_eq!(finished.stderr.matches("synod waits").count(), 1, "{}", finished.stderr);
    }
    cluster.check_tails(1, b"late\n");
}

#[test]
fn the_status_of_eight_shards_takes_few_round_trips() {
    let cluster = TestCluster::start(1, 8, 8);
    cluster.wait_whole();
    let (lines, far) = Lines::to(&cluster);
    let table = Running::start(&["status", "--cluster", arg(&far)]).finish().success();
    assert_eq!(String::from_utf8(table).unwrap().lines().count(), 1 + 8);
    // On a slow host, the command also probes the node.
    let (connections, round_trips) = (lines.open.lock().unwrap().len() / 2, lines.round_trips.load(Ordering::SeqCst));
    assert!(connections <= 2 && round_trips <= 14, "{connections} connections, {round_trips} round trips");
}

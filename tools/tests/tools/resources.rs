//! Clients and log readers cannot take away what a node needs: file descriptors, connection slots, or its threads.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use rustix::process::Signal;
use synod::Config;
use synod::client::NodeClient;
use synod::config::MetricsConfig;
use synod_sim::{free_addresses, http_get};

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, Running, SYNOD, arg, wait_for};

/// Node 1 as a key-value store, under a `ulimit`.
fn store(cluster: &TestCluster, limit: &str) -> (Running, SocketAddr) {
    let (mut command, address) = (Command::new("sh"), free_addresses(1)[0]);
    command.args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\""), SYNOD, "kv", "serve", "--forward"]);
    command.args(["--config", arg(&cluster.config_file(1)), &format!("--client=1={address}")]);
    let mut node = Running::spawn(command, |_| {});
    node.wait_stdout("is ready");
    (node, address)
}

fn log_client(cluster: &TestCluster) -> Result<NodeClient, String> {
    let cluster = Config::read(&cluster.config_file(1)).unwrap().cluster();
    NodeClient::connect(&cluster, cluster.members[0], 1, PATIENCE).map_err(|error| error.to_string())
}

fn store_client(address: SocketAddr) -> Option<TcpStream> {
    let (mut stream, mut reply) = (TcpStream::connect(address).unwrap(), [0; 7]);
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"ping\r\n").and_then(|()| stream.read_exact(&mut reply)).ok()?;
    (&reply == b"+PONG\r\n").then_some(stream)
}

#[test]
fn clients_on_all_ports_leave_descriptors_for_the_wal_and_for_peers() {
    let metrics = free_addresses(1)[0];
    let mut cluster = TestCluster::prepare(2, 1, 1, |config| {
        config.metrics = (config.node == 1).then(|| MetricsConfig::new(metrics));
    });
    let config = Config::read(&cluster.config_file(1)).unwrap();
    let (node, address) = store(&cluster, "-n 256");
    let mut writer = redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap();
    let of_store: Vec<_> = (0..256).map_while(|_| store_client(address)).collect();
    let of_log: Vec<_> = (0..256).map_while(|_| log_client(&cluster).ok()).collect();
    assert!((50..200).contains(&(of_store.len() + of_log.len())), "{} {}", of_store.len(), of_log.len());
    wait_for("the reason", || log_client(&cluster).err().filter(|why| why.contains("ulimit -n")));
    let _scrapers: Vec<_> = (0..100).map(|_| TcpStream::connect(metrics).unwrap()).collect();

    cluster.serve_with(SYNOD.as_ref(), &["kv", "serve", &format!("--client=2={}", free_addresses(1)[0])], 2);
    let value = vec![7_u8; 512 << 10];
    for _ in 0..5 * config.segment_mib {
        wait_for("a write", || redis::cmd("SET").arg("key").arg(&value).exec(&mut writer).ok());
    }
    wait_for("the probe", || http_get(metrics, "/healthz", "*/*").filter(|(status, _)| *status == 200));
    drop((of_store, of_log));
    wait_for("room for clients", || log_client(&cluster).ok().zip(store_client(address)));
    assert!(!node.stderr_text().contains("Too many open files"));
}

#[test]
fn the_command_raises_a_low_soft_limit() {
    let cluster = TestCluster::prepare(1, 1, 1, |_| {});
    let mut node = Running::serve_limited("-Sn 64", &cluster.config_file(1));
    node.wait_stdout("is ready");
    let _readers: Vec<_> = (0..100).map(|_| log_client(&cluster).unwrap()).collect();
    cluster.append_all(1, b"entry\n").success();
}

/// How many established sockets with this port at either end have a keepalive probe due within ten seconds.
fn probed_sockets(address: SocketAddr) -> usize {
    let (table, port) = (std::fs::read_to_string("/proc/net/tcp").unwrap(), format!(":{:04X}", address.port()));
    let is_probed = |fields: &Vec<&str>| {
        let ticks = fields[5].strip_prefix("02:").map(|ticks| u64::from_str_radix(ticks, 16).unwrap());
        fields[1..3].iter().any(|end| end.ends_with(&port)) && fields[3] == "01" && ticks.is_some_and(|due| due <= 1000)
    };
    table.lines().skip(1).map(|line| line.split_whitespace().collect()).filter(is_probed).count()
}

#[test]
fn idle_connections_have_keepalive() {
    let metrics = free_addresses(1)[0];
    let cluster = TestCluster::prepare(1, 1, 1, |config| config.metrics = Some(MetricsConfig::new(metrics)));
    let (_node, address) = store(&cluster, "-n 1024");
    let _clients =
        (log_client(&cluster), store_client(address), wait_for("metrics", || TcpStream::connect(metrics).ok()));
    for (address, ends) in [(cluster.client().cluster().members[0].address, 2), (address, 1), (metrics, 1)] {
        wait_for("keepalive", || (probed_sockets(address) >= ends).then_some(()));
    }
}

#[test]
fn a_node_whose_output_is_not_read_serves_and_exits() {
    let cluster = TestCluster::prepare(1, 1, 1, |_| {});
    let (mut full, _unread) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write(&[0; 1024]).is_ok() {}
    full.set_nonblocking(false).unwrap();
    let output = || OwnedFd::from(full.try_clone().unwrap());
    let serve = || {
        let node = Running::start_with(&["serve", "--config", arg(&cluster.config_file(1))], |command| {
            command.env("RUST_LOG", "synod=debug").stdout(output()).stderr(output());
        });
        cluster.wait_leaders();
        cluster.append_all(1, b"entry\n").success();
        node
    };
    let node = serve();
    node.signal(Signal::TERM);
    node.finish().success();

    let node = serve();
    std::fs::rename(cluster.node_dir(1), cluster.node_dir(2)).unwrap();
    assert_eq!(node.finish().status.code(), Some(1), "a fatal error ends the process");
}

//! The receiver's process, with a socket in PostgreSQL's place.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixListener;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use synod::client::Connector;
use synod::config::{Member, new_cluster_id};
use synod::{Config, Node};
use tempfile::TempDir;

const READY_FOR_QUERY: &[u8] = b"Z\0\0\0\x05I";
const ASKS_FOR_CLEARTEXT_PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
const TOO_MANY_CONNECTIONS: &[u8] = b"E\0\0\0\x0cC53300\0\0";
const WRONG_PASSWORD: &[u8] = b"E\0\0\0\x0cC28P01\0\0";

struct Receiver {
    process: Child,
    log: mpsc::Receiver<String>,
    dir: TempDir,
}

impl Receiver {
    /// The cluster has one node, which is not started. The socket greets one connection with each of the `greetings`.
    fn start(flags: &[&str], greetings: &'static [&[u8]]) -> Self {
        let (dir, id) = (tempfile::tempdir().unwrap(), new_cluster_id());
        let [.., a, b] = id.to_be_bytes();
        let address = TcpListener::bind((Ipv4Addr::new(127, a, b, 1), 0)).unwrap().local_addr().unwrap();
        let mut config = Config::new(id, 1, dir.path().join("node"), vec![Member { node: 1, address }]);
        config.segment_mib = 8;
        Node::init(&config).unwrap();
        std::fs::write(dir.path().join("node.toml"), toml::to_string(&config).unwrap()).unwrap();
        std::fs::write(dir.path().join("cluster.toml"), toml::to_string(&config.cluster()).unwrap()).unwrap();
        let server = UnixListener::bind(dir.path().join(".s.PGSQL.5432")).unwrap();
        std::thread::spawn(move || {
            for greeting in greetings {
                let (mut socket, _) = server.accept().unwrap();
                socket.write_all(greeting).unwrap();
                let _ = std::io::copy(&mut socket, &mut std::io::sink());
            }
        });
        let mut command = Command::new(super::PROGRAM);
        command.args("receive --cluster cluster.toml --group 1".split(' ')).args(flags);
        command.env("PGHOST", dir.path()).env("PGPORT", "5432");
        let mut process = command.current_dir(&dir).stderr(Stdio::piped()).spawn().unwrap();
        let ((lines, log), stderr) = (mpsc::channel(), BufReader::new(process.stderr.take().unwrap()));
        std::thread::spawn(move || stderr.lines().map_while(Result::ok).try_for_each(|line| lines.send(line)));
        Self { log, process, dir }
    }

    fn await_line(&mut self, text: &str) {
        let lines = std::iter::from_fn(|| self.log.recv_timeout(Duration::from_secs(120)).ok());
        let mut lines = lines.inspect(|line| println!("{line}"));
        assert!(lines.any(|line| line.contains(text)), "the receiver has ended or is silent without {text:?}");
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn a_receiver_tries_again_while_synod_is_down() {
    let mut receiver = Receiver::start(&[], &[READY_FOR_QUERY, ASKS_FOR_CLEARTEXT_PASSWORD]);
    receiver.await_line("waiting: ");
    receiver.await_line("pg_hba.conf");
    assert_eq!(receiver.process.wait().unwrap().code(), Some(255));
}

#[test]
fn a_receiver_waits_for_a_free_connection_but_not_for_another_password() {
    let mut receiver = Receiver::start(&[], &[TOO_MANY_CONNECTIONS, WRONG_PASSWORD]);
    receiver.await_line("53300");
    receiver.await_line("28P01");
    assert_eq!(receiver.process.wait().unwrap().code(), Some(255));
}

#[test]
fn the_wal_crosses_no_network_unless_the_user_allows_it() {
    // This address reaches the listener, but is not loopback.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    Receiver::start(&["--host", "0.0.0.0", "--port", &port], &[]).await_line("add --allow-plaintext");
    let mut allowed = Receiver::start(&["--host", "0.0.0.0", "--port", &port, "--allow-plaintext"], &[]);
    std::thread::spawn(move || listener.accept());
    allowed.await_line("waiting: ");
}

#[test]
fn a_node_outlives_its_failed_receiver_until_sigterm() {
    let mut receiver = Receiver::start(&["--node", "node.toml"], &[ASKS_FOR_CLEARTEXT_PASSWORD]);
    receiver.await_line("its node keeps running");
    let mut client = Connector::read(&receiver.dir.path().join("cluster.toml")).unwrap().client();
    assert_eq!(client.leader(1).unwrap().0, 1);
    kill_process(Pid::from_child(&receiver.process), Signal::TERM).unwrap();
    assert!(receiver.process.wait().unwrap().success());
}

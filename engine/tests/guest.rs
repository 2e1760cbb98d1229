//! A node as a guest in a Rust program. The one test has the process to itself; `engine/c/tests/guest.cpp` has more.
#![cfg(target_os = "linux")]

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use synod::client::AsyncClient;
use synod::config::Member;
use synod::{Config, Node, Options};

fn threads_that_take_sigterm() -> usize {
    let mask = |task: std::io::Result<fs::DirEntry>| {
        let status = fs::read_to_string(task.ok()?.path().join("status")).ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        // A thread that is exiting reports zeros.
        let is_ours = field("Name:")?.starts_with("synod") && field("Threads:")? != "0";
        u64::from_str_radix(field("SigBlk:").filter(|_| is_ours)?, 16).ok()
    };
    fs::read_dir("/proc/self/task")
        .unwrap()
        .filter_map(mask)
        .filter(|mask| mask & (1 << (libc::SIGTERM - 1)) == 0)
        .count()
}

#[test]
fn a_node_takes_no_signals_and_survives_its_drop_in_a_forked_child() {
    let dir = tempfile::tempdir().unwrap();
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let config = Config { segment_mib: 4, ..Config::new(1, 1, dir.path(), vec![Member { node: 1, address }]) };
    Node::init(&config).unwrap();
    let node = Node::start(config.clone(), Options { apply_threads: 1, ..Options::default() }).unwrap();
    let client = AsyncClient::new(config.cluster()).unwrap();
    node.handle().submit(1, b"before", Duration::from_secs(60)).wait().unwrap();
    assert_eq!(threads_that_take_sigterm(), 0);

    let mut status = -1;
    // SAFETY: the child only frees memory, which the C library allows, and exits.
    unsafe {
        let child = libc::fork();
        if child == 0 {
            libc::alarm(60);
            drop((node, client));
            libc::_exit(0);
        }
        libc::waitpid(child, &mut status, 0);
    }
    assert_eq!(status, 0);
    TcpStream::connect(address).expect("the parent still listens");
    let second = Node::start(config, Options::default()).err().map(|error| error.kind());
    assert_eq!(second, Some(synod::ErrorKind::Busy), "the parent still has its lock");
    node.handle().submit(1, b"after", Duration::from_secs(60)).wait().unwrap();
}

//! A server that is dropped frees its address.
//!
//! This test has its own process: a child process spawned by another test would briefly inherit the socket.

use std::collections::BTreeMap;
use std::sync::Arc;

use synod::config::Member;
use synod::{Config, Node, Options, StateMachine};
use synod_kv::{Machine, Server, Settings};
use synod_sim::free_addresses;

#[test]
fn the_next_server_can_listen_at_once() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [address, listen] = free_addresses(2)[..] else { unreachable!("two were asked for") };
    let mut config = Config::new(0x5eed, 1, dir.path().join("node"), vec![Member { node: 1, address }]);
    (config.segment_mib, config.retain_mib, config.wal_mib_max) = (4, 8, 64);
    Node::init(&config).unwrap();
    let machines = Arc::new(|_| Ok(Some(Box::new(Machine::new(1 << 20)) as Box<dyn StateMachine>)));
    let node = Node::start(config, Options { machines: Some(machines), ..Options::default() }).unwrap();
    let settings = Settings {
        listen,
        nodes: BTreeMap::from([(1, listen)]),
        groups: 1,
        forwards: false,
        clients_max: 1,
        threads: None,
    };
    for _ in 0..100 {
        assert_eq!(Server::start(node.handle(), settings.clone()).unwrap().address(), listen);
    }
}

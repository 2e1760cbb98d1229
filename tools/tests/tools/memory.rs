//! A node's resident memory stays bounded, however many clients send or read long entries.

use std::io::Read;
use std::net::{TcpListener, TcpStream};

use synod::client::protocol::{ReplyV1, Request};
use synod::client::{AsyncClient, NodeClient};
use synod::config::Member;
use synod::{Entries, GroupId};

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, wait_for};

const MIB: usize = 1 << 20;

/// One node with the lowest budgets.
struct Small {
    cluster: TestCluster,
    idle_mib: usize,
}

fn peak_mib(cluster: &TestCluster) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(1))).unwrap();
    status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse::<usize>().unwrap() >> 10
}

impl Small {
    fn start(shards: usize) -> Self {
        let cluster = TestCluster::start_with(1, 2, shards, |config| (config.buffer_mib, config.cache_mib) = (72, 8));
        Self { idle_mib: peak_mib(&cluster), cluster }
    }

    fn connect(&self, group: GroupId) -> NodeClient {
        let client = self.cluster.client();
        NodeClient::connect(client.cluster(), client.cluster().members[0], group, PATIENCE).unwrap()
    }

    fn check_growth(&self, mib_max: usize) {
        let growth = peak_mib(&self.cluster).saturating_sub(self.idle_mib);
        println!("the node grew by {growth} MiB");
        assert!(growth <= mib_max, "the node grew by {growth} MiB");
    }
}

fn append(bytes: usize) -> Request {
    Request::Append { group: 1, session: None, entries: Entries::one(&vec![7; bytes]).unwrap() }
}

fn commit(client: &mut NodeClient, request: &Request) {
    wait_for("a commit", || matches!(client.call(request, PATIENCE).unwrap(), ReplyV1::Committed { .. }).then_some(()));
}

fn read(from_index: u64) -> Request {
    Request::Read { group: 1, from_index, bytes_max: MIB as u32, wait_ms: 60_000 }
}

fn check_entry(client: &mut NodeClient) {
    let response = client.receive(PATIENCE).unwrap();
    assert!(matches!(response, Some((_, ReplyV1::Entries { bytes, .. })) if bytes == vec![7; MIB]));
}

#[test]
fn idle_clients_keep_no_long_buffers() {
    let (node, request) = (Small::start(1), append(MIB));
    let mut clients = Vec::from_iter((0..300).map(|_| node.connect(1)));
    clients.iter_mut().for_each(|client| commit(client, &request));
    node.check_growth(80);
}

#[test]
fn ten_large_entries_take_turns() {
    let (node, request) = (Small::start(1), &append(48 * MIB));
    std::thread::scope(|scope| {
        for mut client in (0..10).map(|_| node.connect(1)) {
            scope.spawn(move || commit(&mut client, request));
        }
    });
    node.check_growth(80 + 64);
}

#[test]
fn large_submissions_do_not_starve_each_other() {
    let node = Small::start(1);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            let client = AsyncClient::new(node.cluster.client().connector().clone()).unwrap().with_timeout(PATIENCE);
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            scope.spawn(move || runtime.block_on(client.submit(1, &vec![7; 48 * MIB])).unwrap());
        }
    });
    node.check_growth(80 + 2 * 64);
}

#[test]
fn many_readers_take_turns_on_any_shard_and_on_the_disk() {
    let node = Small::start(2);
    let mut readers = Vec::from_iter((0..300).map(|number| node.connect(1 + number % 2)));
    // First the readers wait for the entry. The second time, it has left the cache.
    for _ in 0..2 {
        std::thread::scope(|scope| {
            for reader in &mut readers {
                reader.send(&[read(1)]).unwrap();
                scope.spawn(|| check_entry(reader));
            }
            (0..12).for_each(|_| commit(&mut node.connect(1), &append(MIB)));
        });
    }
    node.check_growth(2 * 80);
}

#[test]
fn stalled_readers_give_way() {
    let mut node = Small::start(1);
    let mut client = node.connect(1);
    commit(&mut client, &append(MIB));
    let mut stalled = Vec::from_iter((0..12).map(|_| node.connect(1)));
    for reader in &mut stalled {
        reader.send(&vec![read(1); 7]).unwrap();
    }
    node.cluster.wait_log(1, "closing stalled clients");
    client.send(&[read(1)]).unwrap();
    check_entry(&mut client);
    node.check_growth(80);
}

#[test]
fn stalled_senders_give_way() {
    let mut node = Small::start(1);
    let (proxy, cluster) = (TcpListener::bind("127.0.0.1:0").unwrap(), node.cluster.client().cluster().clone());
    let (behind_proxy, address) =
        (Member { node: 1, address: proxy.local_addr().unwrap() }, cluster.members[0].address);
    // The proxy passes on only the start of each client's request.
    std::thread::spawn(move || {
        for near in proxy.incoming().flatten() {
            let far = TcpStream::connect(address).unwrap();
            let (from, to) = (far.try_clone().unwrap(), near.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut &from, &mut &to));
            std::io::copy(&mut (&near).take(8 << 10), &mut &far).unwrap();
            std::io::copy(&mut &near, &mut std::io::sink()).unwrap();
        }
    });
    for _ in 0..20 {
        NodeClient::connect(&cluster, behind_proxy, 1, PATIENCE).unwrap().send(&[append(MIB)]).unwrap();
    }
    commit(&mut node.connect(1), &append(MIB));
    node.cluster.wait_log(1, "closing stalled clients");
}

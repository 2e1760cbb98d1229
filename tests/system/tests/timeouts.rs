//! Every call ends by its timeout, although a state machine, a shard or a whole node does not respond.

mod table;

use std::any::type_name;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use synod::backup::{Beginning, Restore, Source};
use synod::client::{AsyncClient, Client, Connector};
use synod::config::{Bootstrap, Member};
use synod::log::Log;
use synod::machine::MachineFactory;
use synod::{Checkpoint, CommittedBatch, Config, Consistency, GroupId, Handle, MachineError, Options, StateMachine};
use synod_sim::relay::Relay;
use synod_sim::{Cluster, PATIENCE, free_addresses, wait_until};

use self::table::Case;

const TIMEOUT: Duration = Duration::from_millis(200);
/// Generous for `TIMEOUT`, but shorter than the fixed timeouts of a client's single steps.
const BOUND: Duration = Duration::from_millis(4500);
/// The groups with a [`Ballast`].
const DOWNLOADED: GroupId = 3;
const RESTORED: GroupId = 4;
const BEGINNING: Beginning = Beginning { token: 7, first_index: 5, has_checkpoint: true };

pub(crate) struct Empty;

impl StateMachine for Empty {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }
}

/// Its checkpoint is larger than the part that a download fetches ahead.
struct Ballast;

impl StateMachine for Ballast {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(vec![7; 8 << 20]))
    }

    fn restore(&mut self, _: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        Ok(input.read_to_end(&mut Vec::new()).map(drop)?)
    }
}

pub(crate) fn start(nodes: u64, apply_threads: usize) -> Cluster {
    let mut cluster = Cluster::prepare(nodes as usize, |config| config.groups = RESTORED);
    let machines: MachineFactory = Arc::new(|group| match group {
        DOWNLOADED | RESTORED => Ok(Some(Box::new(Ballast))),
        _ => Ok(Some(Box::new(Empty))),
    });
    let options = Options { machines: Some(machines), apply_threads, ..Options::default() };
    (1..=nodes).for_each(|node| cluster.start_with(node, options.clone()));
    cluster.leader(1);
    cluster
}

/// Blocks the thread that runs group 1's state machine, until the result is dropped.
pub(crate) fn block(node: &Handle) -> Sender<()> {
    block_machine::<Empty>(node)
}

pub(crate) fn block_machine<M: StateMachine>(node: &Handle) -> Sender<()> {
    let ((release, released), (start, started)) = (channel(), channel());
    drop(node.query(1, Consistency::Stale, PATIENCE, move |_: &M| (start.send(()), released.recv())));
    started.recv().unwrap();
    release
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// Repeats a step of a test's preparation: on a busy host it may not fit into [`TIMEOUT`].
fn insist<T, E: std::fmt::Display>(mut step: impl FnMut() -> Result<T, E>) -> T {
    let mut value = None;
    wait_until("a step before the fault", || {
        value = step().inspect_err(|error| eprintln!("{error}")).ok();
        value.is_some()
    });
    value.unwrap()
}

/// Calls that are prepared while the cluster is healthy, each with a caller of its own.
#[derive(Default)]
struct Calls(Vec<Call>);

struct Call {
    name: String,
    has_expected_outcome: Box<dyn FnOnce() -> bool + Send>,
}

impl Calls {
    fn add<T: Send + 'static>(&mut self, cases: &[Case<T>], caller: impl Fn() -> T) {
        for &Case { text, call } in cases {
            let (name, caller) = (format!("{}: {text}", type_name::<T>()), caller());
            self.0.push(Call { name, has_expected_outcome: Box::new(move || call(caller)) });
        }
    }

    /// Adds the calls of the logs that `open` returns, of their writers and of their restores.
    fn add_logs(&mut self, open: impl Fn(GroupId) -> Log) {
        let log = |group| open(group).with_timeout(TIMEOUT);
        self.add(table::LOG, || log(1));
        self.add(table::KNOWN_LOG, || (log(2), block_on(open(2).bounds()).unwrap()));
        self.add(table::WRITER, || insist(|| block_on(log(1).writer())));
        let restore = || insist(|| block_on(log(RESTORED).begin(BEGINNING)));
        self.add(table::RESTORE, restore);
        let uploading: &Restore = Box::leak(Box::new(restore()));
        self.add(table::UPLOAD, || insist(|| block_on(uploading.upload(None))));
    }

    /// Adds the calls that need no connection before the fault. Blocking clients connect to the nodes `connected`.
    fn add_clients(
        &mut self,
        file: &synod::config::Cluster,
        connected: &[u64],
        async_client: impl Fn() -> AsyncClient,
    ) {
        self.add(table::CLIENT, || client(file, connected, TIMEOUT));
        self.add(table::APPENDER, || client(file, connected, TIMEOUT).appender(1, 5, 1));
        self.add(table::ASYNC_CLIENT, || async_client().with_timeout(TIMEOUT));
        self.add(table::SOURCE, || Source::new(&async_client().with_timeout(TIMEOUT), 1, 1));
    }

    fn add_connected_clients(&mut self, file: &synod::config::Cluster) {
        let connected = AsyncClient::new(file.clone()).unwrap();
        block_on(connected.submit(1, b"x")).unwrap();
        self.add_logs(|group| connected.open_log(group));
        self.add_clients(file, &[1, 2, 3], || connected.clone());
        let uid = client(file, &[1], PATIENCE).log(1, 2, PATIENCE).unwrap().unwrap().uid;
        self.add(table::SURVIVOR, || insist(|| block_on(connected.with_timeout(TIMEOUT).open_survivor(1, 2, uid))));
        let connector = Connector::from(file.clone());
        self.add(table::NODE_CLIENT, || insist(|| connector.connect(file.members[0], 1, PATIENCE)));
    }

    /// Makes all calls at once.
    fn check(self, bound: Duration) {
        let (report, reports) = channel();
        let mut open = Vec::from_iter(self.0.iter().map(|call| call.name.clone()));
        for Call { name, has_expected_outcome } in self.0 {
            let report = report.clone();
            std::thread::spawn(move || report.send((name, has_expected_outcome())));
        }
        let (begin, mut unexpected) = (Instant::now(), Vec::new());
        while !open.is_empty()
            && let Ok((name, is_expected)) = reports.recv_timeout(bound.saturating_sub(begin.elapsed()))
        {
            open.swap_remove(open.iter().position(|other| *other == name).unwrap());
            if !is_expected {
                unexpected.push(name);
            }
        }
        assert!(open.is_empty(), "these calls outlast their timeouts: {open:#?}");
        assert!(unexpected.is_empty(), "these calls have other outcomes: {unexpected:#?}");
    }
}

/// The cluster as seen through a relay to each node.
pub(crate) fn relayed(cluster: &Cluster) -> (synod::config::Cluster, Vec<Relay>) {
    let mut relayed = cluster.configs[0].cluster();
    let relays =
        Vec::from_iter(relayed.members.iter().map(|member| Relay::start(free_addresses(1)[0], member.address)));
    relayed.members.iter_mut().zip(&relays).for_each(|(member, relay)| member.address = relay.address());
    (relayed, relays)
}

/// A client with an open connection to each of these nodes.
fn client(cluster: &synod::config::Cluster, connected: &[u64], timeout: Duration) -> Client {
    let mut client = Client::new(cluster.clone());
    connected.iter().for_each(|node| wait_until("a connection", || client.info(*node, PATIENCE).is_ok()));
    client.set_timeout(timeout);
    client
}

#[test]
fn calls_of_a_handle_end_while_its_shard_is_blocked() {
    let cluster = start(2, 0);
    let (node, mut calls) = (cluster.node(1), Calls::default());
    // A dropped request would fail its caller at once.
    let (keep, _kept) = channel();
    cluster.node(2).on_call(move |call| drop(keep.send(call)));
    calls.add_logs(|group| node.open_log(group));
    calls.add(table::HANDLE, || node.clone());
    calls.add(table::SUBSCRIPTION, || node.subscribe(2, 1));
    let _blocked = block(&node);
    calls.check(BOUND);
}

#[test]
fn reads_and_downloads_end_while_the_shard_is_blocked() {
    // The pieces that a download fetches before the fault must fit into its timeout.
    const LONG_TIMEOUT: Duration = Duration::from_secs(10);
    let (cluster, mut calls) = (start(1, 0), Calls::default());
    let (node, client) = (cluster.node(1), AsyncClient::new(cluster.configs[0].cluster()).unwrap());
    node.submit(DOWNLOADED, b"x", PATIENCE).wait().unwrap();
    for log in [node.open_log(DOWNLOADED), client.open_log(DOWNLOADED)] {
        calls.add(table::DOWNLOAD, || insist(|| block_on(log.with_timeout(LONG_TIMEOUT).fetch_checkpoint())));
    }
    calls.add(table::HANDLE_READ, || node.clone());
    let _blocked = block(&node);
    calls.check(LONG_TIMEOUT * 5 / 2);
}

#[test]
fn a_query_ends_and_never_runs_while_the_apply_threads_are_busy() {
    static HAS_RUN: AtomicBool = AtomicBool::new(false);
    let (cluster, mut calls) = (start(1, 1), Calls::default());
    let node = cluster.node(1);
    let call = |node: Handle| {
        node.query(2, Consistency::Stale, TIMEOUT, |_: &Empty| HAS_RUN.store(true, Ordering::SeqCst)).wait().is_err()
    };
    calls.add(&[Case { text: "query", call }], || node.clone());
    let blocked = block(&node);
    calls.check(BOUND);
    drop(blocked);
    assert_eq!(
        node.query(2, Consistency::Stale, PATIENCE, |_: &Empty| HAS_RUN.load(Ordering::SeqCst)).wait(),
        Ok(false)
    );
}

#[test]
fn calls_of_clients_end_while_all_shards_are_blocked() {
    let (cluster, mut calls) = (start(3, 0), Calls::default());
    calls.add_connected_clients(&cluster.configs[0].cluster());
    let _blocked = Vec::from_iter(cluster.handles().iter().map(block));
    calls.check(BOUND);
}

#[test]
fn calls_of_clients_end_when_all_nodes_freeze() {
    let (cluster, mut calls) = (start(3, 0), Calls::default());
    let (file, relays) = relayed(&cluster);
    calls.add_connected_clients(&file);
    relays.iter().for_each(|relay| relay.stand_still(true));
    calls.check(BOUND);
}

#[test]
fn calls_that_must_connect_end_while_all_nodes_are_frozen() {
    let (cluster, mut calls) = (start(3, 0), Calls::default());
    let (file, relays) = relayed(&cluster);
    let async_client = || AsyncClient::new(file.clone()).unwrap();
    calls.add_clients(&file, &[], async_client);
    calls.add(table::LOG, || async_client().open_log(1).with_timeout(TIMEOUT));
    calls.add(table::CONNECTOR, || Connector::from(file.clone()));
    let (volume, mut members) = (tempfile::tempdir().unwrap(), file.members.clone());
    members[2] = Member { node: 3, address: free_addresses(1)[0] };
    let config = Config { dir: volume.path().into(), members, ..cluster.configs[2].clone() };
    calls.add(table::EMPTY_NODE, || (Bootstrap::default().allow_root_disk(true), config.clone()));
    relays.iter().for_each(|relay| relay.stand_still(true));
    calls.check(BOUND);
}

#[test]
fn a_frozen_node_does_not_use_up_every_short_timeout() {
    let cluster = start(3, 0);
    let _blocked = block(&cluster.node(1));
    let mut client = client(&cluster.configs[0].cluster(), &[], Duration::from_secs(1));
    wait_until("a leader", || client.leader(1).is_ok());
    wait_until("a session", || client.open_session(1).is_ok());
}

#[test]
fn writes_go_on_while_the_state_machine_of_the_leader_is_blocked() {
    let cluster = start(3, 1);
    let leader = cluster.leader(1);
    let mut client = Client::new(cluster.configs[0].cluster());
    let mut is_ready = || client.health(leader.node(), PATIENCE).unwrap().ready;
    wait_until("a ready node", &mut is_ready);
    let _blocked = block(&leader);
    drop(leader.propose(1, b"waits"));
    cluster.node(leader.node() % 3 + 1).submit(1, b"x", PATIENCE).wait().unwrap();
    block_on(AsyncClient::new(cluster.configs[0].cluster()).unwrap().submit(1, b"y")).unwrap();
    wait_until("a node that is not ready", || !is_ready());
}

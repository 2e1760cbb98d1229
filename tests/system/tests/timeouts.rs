//! Every call ends by its timeout, although a state machine, a shard or a whole node does not respond.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use synod::client::protocol::Request;
use synod::client::{AsyncClient, Client};
use synod::config::Retention;
use synod::placement::{PlacementCommand, PlacementError, Replicas};
use synod::{
    CommittedBatch, Consistency, Entries, GroupError, Handle, MachineError, MembershipChange, MembershipError, Options,
    ReadError, RequestId, StateMachine, SubmitError, TransferError,
};
use synod_sim::relay::Relay;
use synod_sim::{Cluster, PATIENCE, free_addresses, wait_until};

const TIMEOUT: Duration = Duration::from_millis(200);
/// Generous for `TIMEOUT`, but shorter than the fixed timeouts of a client's single steps.
const BOUND: Duration = Duration::from_millis(4500);
const ID: RequestId = RequestId { client: 1, sequence: 1 };

struct Empty;

impl StateMachine for Empty {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }
}

pub(crate) fn start(nodes: u64, apply_threads: usize) -> Cluster {
    let mut cluster = Cluster::prepare(nodes as usize, |config| config.groups = 2);
    let options =
        Options { machines: Some(Arc::new(|_| Ok(Some(Box::new(Empty))))), apply_threads, ..Options::default() };
    (1..=nodes).for_each(|node| cluster.start_with(node, options.clone()));
    cluster.leader(1);
    cluster
}

/// Blocks the thread that runs group 1's state machine, until the result is dropped.
pub(crate) fn block(node: &Handle) -> Sender<()> {
    let ((release, released), (start, started)) = (channel(), channel());
    drop(node.query(1, Consistency::Stale, PATIENCE, move |_: &Empty| (start.send(()), released.recv())));
    started.recv().unwrap();
    release
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// A call's source text, and the call, which returns whether it had the expected outcome.
type Case<T> = (&'static str, fn(&mut T) -> bool);

macro_rules! cases {
    ($caller:ident: $($call:expr,)+) => { &[$((stringify!($call), |$caller| $call)),+] };
}

/// Creates a caller per case, injects the fault, and makes all calls at once.
fn check<T: Send + 'static, F>(caller: impl Fn() -> T, fault: impl FnOnce() -> F, cases: &[Case<T>]) {
    let callers = Vec::from_iter(cases.iter().map(|_| caller()));
    let (_fault, (report, reports)) = (fault(), channel());
    for (&(name, call), mut caller) in cases.iter().zip(callers) {
        let report = report.clone();
        std::thread::spawn(move || report.send((name, call(&mut caller))));
    }
    let (begin, mut open) = (Instant::now(), Vec::from_iter(cases.iter().map(|(name, _)| *name)));
    while !open.is_empty() {
        let ended = reports.recv_timeout(BOUND.saturating_sub(begin.elapsed()));
        let (name, is_expected) = ended.unwrap_or_else(|_| panic!("these calls outlast their timeouts: {open:#?}"));
        assert!(is_expected, "{name}");
        open.retain(|other| *other != name);
    }
}

fn entry(bytes: usize) -> Entries {
    Entries::one(&vec![7; bytes]).unwrap()
}

fn create() -> PlacementCommand {
    PlacementCommand::Create { group: 8, replicas: Replicas::Nodes(vec![1]), phase_2: 0 }
}

const HANDLE_CALLS: &[Case<Handle>] = cases! { node:
    node.submit(1, b"x", TIMEOUT).wait() == Err(SubmitError::Unknown),
    block_on(node.submit(1, b"x", TIMEOUT)) == Err(SubmitError::Unknown),
    node.submit_once(1, ID, b"x", TIMEOUT).wait_timeout(PATIENCE).ok() == Some(Err(SubmitError::Unknown)),
    node.submit_batch(1, entry(1), TIMEOUT).wait() == Err(SubmitError::Unknown),
    node.submit_batch_once(1, ID, entry(1), TIMEOUT).wait() == Err(SubmitError::Unknown),
    node.read_index(1, Consistency::Linearizable, TIMEOUT).wait() == Err(ReadError::TimedOut),
    block_on(node.query(2, Consistency::Stale, TIMEOUT, |_: &Empty| ())) == Err(ReadError::TimedOut),
    node.subscribe(1, 1).next(TIMEOUT).is_ok_and(|read| read.entries.is_empty()),
    node.wait_leader(1, TIMEOUT).is_none(),
    block_on(node.wait_leader_async(1, TIMEOUT)).is_none(),
    node.transfer_leadership(1, 2, TIMEOUT).wait() == Err(TransferError::TimedOut),
    node.create_group(9, TIMEOUT).wait() == Err(GroupError::Unknown),
    node.drop_group(9, TIMEOUT).wait() == Err(GroupError::Unknown),
    node.migrate_group(2, 0, TIMEOUT).wait() == Err(GroupError::Unknown),
    node.place_replicas(create(), TIMEOUT).wait() == Err(PlacementError::Unknown),
    node.change_membership(1, 0, MembershipChange::Add(2), TIMEOUT).wait() == Err(MembershipError::Unknown),
    node.trim_log(1, 1, TIMEOUT).wait().is_err(),
};

const CLIENT_CALLS: &[Case<Client>] = cases! { client:
    client.leader(1).is_err(),
    client.open_session(1).is_err(),
    client.close_session(1, 5).is_err(),
    client.append(1, 5, 1, &entry(1)).is_err(),
    client.append(1, 5, 1, &entry(8 << 20)).is_err(),
    client.call(1, &Request::Append { group: 1, session: None, entries: entry(8 << 20) }, TIMEOUT).is_err(),
    { let mut appender = client.appender(1, 5, 1); appender.append(&entry(1)).and_then(|_| appender.flush()).is_err() },
    client.read(1, 1, 1, TIMEOUT).is_err(),
    client.read_index(1, 1, Consistency::Linearizable, TIMEOUT).is_err(),
    client.trim(1, 1, 1, TIMEOUT).is_err(),
    client.set_retention(1, Retention::UntilTrimmed).is_err(),
    client.membership(1).is_err(),
    client.change_membership(1, 0, MembershipChange::Remove(3)).is_err(),
    { client.set_timeout(PATIENCE); client.transfer_leadership(1, 2, TIMEOUT).is_err() },
    client.create_group(9, 0).is_err(),
    client.drop_group(9).is_err(),
    client.migrate_group(2, 0).is_err(),
    client.place_replicas(&create()).is_err(),
    client.locate(1).is_err(),
    client.current_layout().is_err(),
    client.forget(3).is_err(),
    client.info(1, TIMEOUT).is_err(),
    client.info(77, TIMEOUT).is_err(),
    client.logs(1, TIMEOUT).is_err(),
    client.health(1, TIMEOUT).is_err(),
    client.set_cursor(1, 1, "reader", 1, TIMEOUT).is_err(),
};

const ASYNC_CALLS: &[Case<AsyncClient>] = cases! { client:
    block_on(client.submit(1, b"x")).is_err(),
    block_on(client.submit_batch(1, entry(1 << 20))).is_err(),
    block_on(client.submit_once(1, ID, b"x")).is_err(),
    block_on(client.read_index(1, Consistency::Linearizable)).is_err(),
    block_on(client.read(1, 1, Consistency::Stale)).is_err(),
    block_on(client.subscribe(1, 1).next()).unwrap().is_err(),
};

/// The cluster as seen through a relay to each node.
pub(crate) fn relayed(cluster: &Cluster) -> (synod::Cluster, Vec<Relay>) {
    let mut relayed = cluster.configs[0].cluster();
    let relays =
        Vec::from_iter(relayed.members.iter().map(|member| Relay::start(free_addresses(1)[0], member.address)));
    relayed.members.iter_mut().zip(&relays).for_each(|(member, relay)| member.address = relay.address());
    (relayed, relays)
}

/// A client with an open connection to each of these nodes.
fn client(cluster: &synod::Cluster, connected: &[u64], timeout: Duration) -> Client {
    let mut client = Client::new(cluster.clone());
    connected.iter().for_each(|node| wait_until("a connection", || client.info(*node, PATIENCE).is_ok()));
    client.set_timeout(timeout);
    client
}

#[test]
fn calls_of_a_handle_end_while_its_shard_is_blocked() {
    let cluster = start(1, 0);
    check(|| cluster.node(1), || block(&cluster.node(1)), HANDLE_CALLS);
}

#[test]
fn a_query_ends_and_never_runs_while_the_apply_threads_are_busy() {
    static HAS_RUN: AtomicBool = AtomicBool::new(false);
    let cluster = start(1, 1);
    let (node, cases): (_, &[Case<Handle>]) = (
        cluster.node(1),
        cases! { node:
            node.query(2, Consistency::Stale, TIMEOUT, |_: &Empty| HAS_RUN.store(true, Ordering::SeqCst)).wait().is_err(),
        },
    );
    check(|| node.clone(), || block(&node), cases);
    assert_eq!(
        node.query(2, Consistency::Stale, PATIENCE, |_: &Empty| HAS_RUN.load(Ordering::SeqCst)).wait(),
        Ok(false)
    );
}

#[test]
fn calls_of_clients_end_while_all_shards_are_blocked() {
    let cluster = start(3, 0);
    let (file, fault) = (cluster.configs[0].cluster(), || Vec::from_iter(cluster.handles().iter().map(block)));
    let connected = AsyncClient::new(file.clone()).unwrap();
    block_on(connected.submit(1, b"x")).unwrap();
    check(|| connected.with_timeout(TIMEOUT), fault, ASYNC_CALLS);
    check(|| client(&file, &[1, 2, 3], TIMEOUT), fault, CLIENT_CALLS);
}

#[test]
fn calls_of_clients_end_while_all_nodes_are_frozen() {
    let cluster = start(3, 0);
    let (file, relays) = relayed(&cluster);
    let fault = || relays.iter().for_each(|relay| relay.stand_still(true));
    check(|| client(&file, &[], TIMEOUT), fault, CLIENT_CALLS);
    check(|| AsyncClient::new(file.clone()).unwrap().with_timeout(TIMEOUT), fault, ASYNC_CALLS);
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
    let mut is_ready = || client.health(leader.node(), PATIENCE).unwrap().ready == Some(true);
    wait_until("a ready node", &mut is_ready);
    let _blocked = block(&leader);
    drop(leader.propose(1, b"waits"));
    cluster.node(leader.node() % 3 + 1).submit(1, b"x", PATIENCE).wait().unwrap();
    block_on(AsyncClient::new(cluster.configs[0].cluster()).unwrap().submit(1, b"y")).unwrap();
    wait_until("a node that is not ready", || !is_ready());
}

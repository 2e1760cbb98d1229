//! RPCs between nodes, outside the log, over [`Handle::call`](synod::Handle::call).
//!
//! Requests and responses use postcard. A response is a `Result` of the type that the variant documents, or an
//! [`Error`]. Different releases exchange these: add new variants at the end, and never change fields.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synod::rpc::RpcError;
use synod::{Consistency, GroupId, NodeId, ReadError};
use tokio::sync::oneshot::channel;
use tokio::sync::oneshot::error::TryRecvError;

use super::clock::monotonic_ms;
use super::holds::Holder;
use super::peers::Heartbeat;
use super::read::{batch_here, keys_here};
use super::runtime::until;
use super::{Cluster, RETRY_PAUSE, TIMEOUT, runner};
use crate::machine::Machine;
use crate::machine::reads::Reads;
use crate::machine::two_phase::TransactionId;
use crate::machine::waiters::{RENEW_MS, Ticket, Waiter};
use crate::resp::Error;
use crate::resp::reply::Protocol;
use crate::resp::strings::{Strings, slices};

/// The RPC timeout while the peer still responds to heartbeats. Long, because it may run scripts for a minute.
const CALL_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Request {
    /// Returns a [`Heartbeat`].
    Heartbeat,
    /// Delivers a message to the node's subscribers.
    Publish {
        channel: Vec<u8>,
        message: Vec<u8>,
    },
    /// Delays writes to `keys`, or to all keys. With `queues`, responds only once earlier holds have ended.
    Hold {
        holder: Holder,
        keys: Option<Strings>,
        time: Duration,
        queues: bool,
    },
    Release {
        holder: Holder,
    },
    /// Extends the lifetime of a backup's dumps, or drops them.
    KeepDumps {
        backup: u64,
        keeps: bool,
    },
    Group(GroupId, Query),
}

/// A request to a replica of a group. All but `Chunk` can be retried at any other replica.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Query {
    /// Returns each client's replies and remaining reads.
    Read {
        clients: Vec<(Reads, Protocol)>,
        is_stale: bool,
    },
    /// Returns the version of each key.
    Versions(Strings),
    /// Returns the [`Layout`](crate::store::layout::Layout).
    Layout {
        is_stale: bool,
    },
    /// Returns whether the group has neither keys nor locks.
    IsEmpty,
    /// Returns [`Machine::times`].
    Times,
    /// Returns [`Machine::parked`].
    Parked {
        index: u64,
    },
    /// Returns [`Machine::snapshot`].
    Snapshot(Strings),
    /// Runs scripts on a snapshot, and returns a [`runner::Run`].
    Run(Vec<(Strings, Protocol)>),
    /// Registers a waiter, and returns the granted key, if any. With `waits`, long-polls until the renewal is due.
    Wait {
        waiter: Waiter,
        waits: bool,
    },
    StopWaiting(Ticket),
    /// Takes a dump, and returns its [`Summary`](crate::machine::dump::Summary).
    Dump {
        backup: u64,
    },
    /// Returns the next chunk of a backup's dump.
    Chunk {
        backup: u64,
        undo: Vec<TransactionId>,
    },
    /// Never sent. It keeps the next variant in its position.
    Retired,
    /// Returns [`Machine::read_with_version`], with the reply in RESP2.
    ReadWithVersion(Strings),
}

type Response = BoxFuture<'static, Vec<u8>>;

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("these types can be encoded")
}

fn decode<T: DeserializeOwned>(response: &[u8]) -> Result<T, Error> {
    postcard::from_bytes(response).unwrap_or(Err(Error::new("ERR another node's response is malformed")))
}

fn response<T: Serialize>(result: impl Future<Output = Result<T, Error>> + Send + 'static) -> Response {
    result.map(|result| encode(&result)).boxed()
}

/// Runs a closure on this node's replica of a group. The query is sent before this returns.
pub(super) fn local<T: Send + 'static, F: FnOnce(&Machine) -> T + Send + 'static>(
    cluster: &Cluster,
    group: GroupId,
    is_stale: bool,
    query: F,
) -> impl Future<Output = Result<T, Error>> + Send + use<T, F> {
    let consistency = if is_stale { Consistency::Stale } else { Consistency::Linearizable };
    let result = cluster.handle.query(group, consistency, TIMEOUT, query);
    result.map(|result| result.map_err(unreadable))
}

pub(super) fn unreadable(error: ReadError) -> Error {
    Error::coded("CLUSTERDOWN", error)
}

/// Starts handling a request. All order-dependent work is done before this returns.
fn respond(cluster: &Arc<Cluster>, request: Request) -> Response {
    match request {
        Request::Heartbeat => return response(ready(Ok(Heartbeat::own(cluster)))),
        Request::Publish { channel, message } => _ = cluster.channels.deliver(channel, message),
        Request::Hold { holder, keys, time, queues } => {
            let ticket = cluster.holds.hold(holder, keys, time);
            let cluster = Arc::clone(cluster);
            if queues {
                return response(async move {
                    cluster.holds.wait_for_earlier(&cluster.runtime, ticket, time).map(Ok).await
                });
            }
        }
        Request::Release { holder } => cluster.holds.release(holder),
        Request::KeepDumps { backup, keeps } => cluster.dumps.keep(backup, keeps),
        Request::Group(group, query) => return respond_for(cluster, group, query),
    }
    response(ready(Ok(())))
}

fn respond_for(cluster: &Arc<Cluster>, group: GroupId, query: Query) -> Response {
    let shared = Arc::clone(cluster);
    match query {
        Query::Read { clients, is_stale } if clients.iter().all(|(reads, _)| reads.is_complete()) => {
            response(async move { batch_here(&shared, group, Arc::new(clients), is_stale).await.map_err(unreadable) })
        }
        Query::Read { .. } => response(ready(Err::<(), _>(Error::SYNTAX))),
        Query::Versions(keys) => response(keys_here(shared, group, move |machine| {
            keys.iter().map(|key| machine.version(key)).collect::<Vec<_>>()
        })),
        Query::Layout { is_stale } => response(local(cluster, group, is_stale, Machine::layout)),
        Query::IsEmpty => response(local(cluster, group, false, Machine::is_empty)),
        Query::Times => response(local(cluster, group, true, Machine::times)),
        Query::Parked { index } => {
            let parked = local(cluster, group, false, move |machine| machine.parked(index));
            response(parked.map(|parked| parked?.ok_or(Error::new("ERR this replica lacks the reply"))))
        }
        Query::Snapshot(keys) => response(keys_here(shared, group, move |machine| machine.snapshot(keys.clone()))),
        Query::Run(jobs) => response(runner::run_here(shared, group, jobs)),
        Query::Wait { waiter, waits } => {
            let (notify, mut granted) = channel();
            let registered = local(cluster, group, true, |machine| machine.wait(waiter, monotonic_ms(), notify));
            response(async move {
                registered.await?;
                Ok(match granted.try_recv() {
                    // A registration that has ended has closed the channel, which must not be polled again.
                    Err(TryRecvError::Empty) if waits => {
                        until(shared.runtime.sleep(Duration::from_millis(RENEW_MS)), granted).await.and_then(Result::ok)
                    }
                    granted => granted.ok(),
                })
            })
        }
        Query::StopWaiting(ticket) => {
            response(local(cluster, group, true, move |machine| machine.stop_waiting(ticket)))
        }
        Query::Dump { backup } => response(local(cluster, group, false, Machine::dump).map(move |dumped| {
            let (summary, dump) = dumped?;
            shared.dumps.add(backup, group, dump);
            Ok(summary)
        })),
        Query::Chunk { backup, undo } => response(async move {
            let of_thread = Arc::clone(&shared);
            shared.runtime.blocking(move || of_thread.dumps.next_chunk(backup, group, &undo)).await
        }),
        Query::Retired => response(ready(Err::<(), _>(Error::SYNTAX))),
        Query::ReadWithVersion(argv) => response(keys_here(shared, group, move |machine| {
            let read = machine.read_with_version(&slices(&argv));
            read.map(|(reply, version)| (reply.encoded(Protocol::Two), version))
        })),
    }
}

/// Serves the other nodes' requests until the server stops.
pub(super) fn serve(cluster: &Arc<Cluster>) {
    let weak = Arc::downgrade(cluster);
    cluster.handle.on_call(move |call| {
        let Some(cluster) = weak.upgrade().filter(|cluster| !cluster.is_stopping()) else { return };
        let Ok(request) = postcard::from_bytes(call.request()) else {
            return call
                .respond(encode(&Err::<(), _>(Error::new("ERR the node does not know this request: upgrade it"))));
        };
        let mut response = respond(&cluster, request);
        match (&mut response).now_or_never() {
            Some(response) => call.respond(response),
            None => cluster.runtime.spawn(async move { call.respond(response.await) }),
        }
    });
}

/// Sends a request to a node, possibly this one, before returning. Dropping the future does not cancel the request.
pub(super) fn call<T: DeserializeOwned>(
    cluster: &Arc<Cluster>,
    node: NodeId,
    request: &Request,
    timeout: Duration,
) -> impl Future<Output = Result<Result<T, Error>, RpcError>> + Send + use<T> {
    let response = match node == cluster.handle.node() {
        true => respond(cluster, request.clone()).map(Ok).left_future(),
        false => cluster.handle.call(node, encode(request), timeout).right_future(),
    };
    response.map(|response| response.map(|response| decode(&response)))
}

/// Sends a request to all other servers, and ignores the responses.
pub(super) fn broadcast(cluster: &Cluster, request: &Request) {
    let request = encode(request);
    for node in cluster.topology.servers() {
        drop(cluster.handle.call(node, request.clone(), TIMEOUT));
    }
}

pub(super) fn lacks_group(group: GroupId) -> Error {
    Error::coded(
        "CLUSTERDOWN",
        format_args!("this node lacks group {group}, which has the key: if it was dropped, its keys are lost"),
    )
}

/// Tries `replicas` in order until one succeeds or the timeout expires. Also returns the node that responded.
pub(super) async fn query_among<T: DeserializeOwned>(
    cluster: &Arc<Cluster>,
    group: GroupId,
    query: Query,
    replicas: impl Fn() -> Vec<NodeId>,
) -> Result<(NodeId, T), Error> {
    let request = Request::Group(group, query);
    let begin = Instant::now();
    let mut error = Error::coded("CLUSTERDOWN", format_args!("no replica of group {group} responds"));
    loop {
        for node in replicas() {
            let response = call(cluster, node, &request, CALL_TIMEOUT);
            match until(cluster.topology.better_replica(node, group), response).await {
                Some(Ok(Ok(response))) => return Ok((node, response)),
                Some(Ok(Err(refusal))) => error = refusal,
                Some(Err(_)) | None => {}
            }
            if begin.elapsed() >= TIMEOUT {
                break;
            }
        }
        if cluster.topology.is_gone(group) {
            return Err(lacks_group(group));
        }
        if begin.elapsed() >= TIMEOUT || cluster.is_stopping() {
            return Err(error);
        }
        cluster.runtime.sleep(RETRY_PAUSE).await;
    }
}

/// Queries any replica of a group, preferring the local one.
pub(super) async fn query_any<T: DeserializeOwned>(
    cluster: &Arc<Cluster>,
    group: GroupId,
    query: Query,
) -> Result<T, Error> {
    query_among(cluster, group, query, || cluster.topology.replicas(group)).await.map(|(_, response)| response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_keep_their_bytes() {
        let (keys, ticket) = (vec![b"k".to_vec()], Ticket { since_us: 1, random: 2 });
        let waiter = Waiter { ticket, keys: keys.clone(), kind: crate::store::value::Type::List, is_new: true };
        let mut reads = Reads::default();
        reads.push(&[b"a"]);
        let of_group = |query| Request::Group(9, query);
        let time = Duration::from_secs(3);
        let all: [(Request, &[u8]); 18] = [
            (Request::Heartbeat, b"\0"),
            (Request::Publish { channel: b"c".into(), message: b"m".into() }, b"\x01\x01c\x01m"),
            (Request::Hold { holder: (1, 2), keys: None, time, queues: true }, b"\x02\x01\x02\0\x03\0\x01"),
            (Request::Release { holder: (1, 2) }, b"\x03\x01\x02"),
            (Request::KeepDumps { backup: 7, keeps: true }, b"\x04\x07\x01"),
            (
                of_group(Query::Read { clients: vec![(reads, Protocol::Three)], is_stale: false }),
                b"\x05\x09\0\x01\x09\x05\0\0\0\x01\0\0\0a\x01\x01\0",
            ),
            (of_group(Query::Versions(keys.clone())), b"\x05\x09\x01\x01\x01k"),
            (of_group(Query::Layout { is_stale: true }), b"\x05\x09\x02\x01"),
            (of_group(Query::IsEmpty), b"\x05\x09\x03"),
            (of_group(Query::Times), b"\x05\x09\x04"),
            (of_group(Query::Parked { index: 7 }), b"\x05\x09\x05\x07"),
            (of_group(Query::Snapshot(keys.clone())), b"\x05\x09\x06\x01\x01k"),
            (of_group(Query::Run(vec![(keys, Protocol::Two)])), b"\x05\x09\x07\x01\x01\x01k\0"),
            (of_group(Query::Wait { waiter, waits: false }), b"\x05\x09\x08\x01\x02\x01\x01k\x02\x01\0"),
            (of_group(Query::StopWaiting(ticket)), b"\x05\x09\x09\x01\x02"),
            (of_group(Query::Dump { backup: 7 }), b"\x05\x09\x0a\x07"),
            (of_group(Query::Chunk { backup: 7, undo: vec![3] }), b"\x05\x09\x0b\x07\x01\x03"),
            (of_group(Query::ReadWithVersion(Vec::new())), b"\x05\x09\x0d\0"),
        ];
        all.iter().for_each(|(request, bytes)| assert_eq!(encode(request), *bytes));
    }
}

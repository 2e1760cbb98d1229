//! Compatibility with servers of release 3b0b169 during a rolling upgrade.
//!
//! Those servers support neither the engine's forwarding nor its RPCs. They forward entries with [`EXECUTE`] on the
//! client port, in plaintext. This path is used only after the engine has detected that a node runs such a release.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use futures_util::future::join_all;
use synod::{GroupId, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Cluster;
use super::peers::{HEARTBEAT_TIMEOUT, Heartbeat};
use super::runtime::RuntimeHandle;
use super::topology::Status;
use super::write::{Failure, WriteResult, propose_here};
use crate::machine::Machine;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::{Error, number};

/// Takes pairs of a group and an entry. Replies with the entry's response, or with an array for several entries.
pub(crate) const EXECUTE: &str = "synod.execute";
/// The error codes for an entry that had no effect, and the code for an unknown outcome.
const NO_EFFECT: [&str; 3] = ["MOVED", "CLUSTERDOWN", "TRYAGAIN"];
const UNKNOWN: &str = "UNKNOWN";
/// How many idle connections are kept for each node.
const IDLE_MAX: usize = 16;

pub(super) struct Legacy {
    addresses: BTreeMap<NodeId, SocketAddr>,
    idle: Mutex<BTreeMap<NodeId, Vec<TcpStream>>>,
}

async fn exchange(stream: &mut TcpStream, request: &[u8]) -> io::Result<Reply> {
    stream.write_all(request).await?;
    let mut response = Vec::new();
    loop {
        response.reserve(8 << 10);
        if stream.read_buf(&mut response).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Some((reply, _)) = Reply::read(&response) {
            return Ok(reply);
        }
    }
}

impl Legacy {
    pub(super) fn new(addresses: &BTreeMap<NodeId, SocketAddr>) -> Self {
        Self { addresses: addresses.clone(), idle: Mutex::default() }
    }

    fn idle(&self) -> MutexGuard<'_, BTreeMap<NodeId, Vec<TcpStream>>> {
        self.idle.lock().expect("no holder panics")
    }

    /// Sends a command. The future must run in the Tokio runtime, and returns the connection with the reply.
    fn send(&self, node: NodeId, argv: &[&[u8]]) -> impl Future<Output = Result<(Reply, TcpStream), Failure>> + use<> {
        let request = Reply::List(argv.iter().map(|arg| Reply::bytes(arg)).collect()).encoded(Protocol::Two);
        let address = self.addresses.get(&node).copied();
        let idle = self.idle().get_mut(&node).and_then(Vec::pop);
        let unreachable = move |why: &dyn std::fmt::Display| {
            Failure::Rejected(Error::coded(
                "CLUSTERDOWN",
                format_args!("node {node}, of an earlier release, leads: {why}"),
            ))
        };
        async move {
            let address = address.ok_or_else(|| unreachable(&"nobody said where it serves clients"))?;
            let mut stream = match idle {
                Some(stream) => stream,
                None => TcpStream::connect(address).await.map_err(|error| unreachable(&error))?,
            };
            stream.set_nodelay(true).map_err(|error| unreachable(&error))?;
            let reply = exchange(&mut stream, &request).await;
            Ok((reply.map_err(|error| Failure::Unknown(format!("node {node} has not answered: {error}")))?, stream))
        }
    }

    fn put_idle(&self, node: NodeId, stream: TcpStream) {
        let mut idle = self.idle();
        let streams = idle.entry(node).or_default();
        streams.extend((streams.len() < IDLE_MAX).then_some(stream));
    }

    /// Reads a node's clock. Must run in the Tokio runtime.
    pub(super) async fn heartbeat(&self, node: NodeId) -> Option<Heartbeat> {
        let (reply, stream) = tokio::time::timeout(HEARTBEAT_TIMEOUT, self.send(node, &[b"time"])).await.ok()?.ok()?;
        self.put_idle(node, stream);
        let Reply::List(parts) = reply else { return None };
        let [Reply::Bytes(seconds), Reply::Bytes(micros)] = &parts[..] else { return None };
        let clock_us = number::integer(seconds)?.checked_mul(1_000_000)?.checked_add(number::integer(micros)?)?;
        Some(Heartbeat { clock_us: clock_us.try_into().ok()?, format: 1, status: Status::default() })
    }

    /// Forwards an entry with a request id to the leader, without retries.
    pub(super) async fn execute(
        &self,
        runtime: &RuntimeHandle,
        node: NodeId,
        group: GroupId,
        entry: &[u8],
    ) -> WriteResult {
        let sent = self.send(node, &[EXECUTE.as_bytes(), group.to_string().as_bytes(), entry]);
        let (reply, stream) = runtime.in_runtime(sent).await?;
        self.put_idle(node, stream);
        match reply {
            Reply::Bytes(result) => Ok(result),
            Reply::Error(error) if error.split(' ').next().is_some_and(|code| NO_EFFECT.contains(&code)) => {
                Err(Failure::Rejected(Error::coded("TRYAGAIN", format_args!("node {node} says: {error}"))))
            }
            Reply::Error(error) => Err(Failure::Unknown(error)),
            _ => Err(Failure::ReplyLost),
        }
    }
}

/// Serves [`EXECUTE`].
pub(crate) async fn serve(cluster: &Cluster, args: &[&[u8]]) -> Result<Reply, Error> {
    let (pairs, []) = args.as_chunks() else { return Err(Error::SYNTAX) };
    let group = |[group, _]: &[&[u8]; 2]| number::integer(group).and_then(|group| u64::try_from(group).ok());
    let groups: Vec<GroupId> = pairs.iter().map(group).collect::<Option<_>>().ok_or(Error::NOT_INTEGER)?;
    cluster.wait_clock(Instant::now()).await?;
    let propose = |(group, [_, entry]): (GroupId, &[&[u8]; 2])| {
        propose_here(cluster, group, &Machine::at(entry.to_vec(), cluster.clock.now_ms()))
    };
    let proposed: Vec<_> = groups.into_iter().zip(pairs).map(propose).collect();
    let reply = |result| match result {
        Ok(result) => Reply::Bytes(result),
        Err(Failure::Rejected(error)) => error.into(),
        Err(Failure::Unknown(why)) => Error::coded(UNKNOWN, why).into(),
        Err(Failure::ReplyLost) => Reply::Nothing,
    };
    let mut replies: Vec<Reply> = join_all(proposed).await.into_iter().map(reply).collect();
    Ok(if replies.len() == 1 { replies.remove(0) } else { Reply::List(replies) })
}

//! Clients that connect to a cluster from other processes.
//!
//! [`AsyncClient`] submits, reads and tails logs, with many calls in flight. The blocking [`Client`] appends in
//! sessions and runs admin commands; its [`Appender`] pipelines batches. [`NodeClient`] is a single blocking connection
//! to one node, and [`PolledClient`] a non-blocking one. A [`Connector`] adds TLS to any of them.
//! Every error has an [`ErrorKind`].

pub(crate) mod admin;
mod appender;
pub(crate) mod async_client;
pub(crate) mod background;
pub(crate) mod budget;
mod connector;
mod contacts;
mod error;
pub(crate) mod flow;
mod incarnation;
mod known_nodes;
mod leaders;
mod listing;
pub(crate) mod log;
mod logs;
mod node_client;
mod nodes;
mod placement;
mod polled_client;
mod read_ahead;
mod read_stream;
mod refusals;
mod retry;
mod sessions;
mod stream;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use synod_transport::hello::{Hello, Role};

pub use crate::api::error::ErrorKind;
use crate::api::outcome::{GroupId, NodeId};
use crate::config::{Cluster, Member};
use crate::protocol::log_requests::{LogReply, LogRequest};
use crate::protocol::message::Response;
use crate::protocol::texts::UNSUPPORTED_RELEASE;
use crate::protocol::v1::{ReplyV1, Request};
pub use crate::protocol::{log_requests, v1 as protocol};
pub use appender::{Appended, Appender};
pub use async_client::{AsyncClient, CallError};
pub use connector::Connector;
use connector::refusal_in;
pub use error::ClientError;
use error::{lost, unexpected};
use incarnation::ReadEnd;
pub use node_client::NodeClient;
pub use nodes::NodeInfo;
pub use polled_client::PolledClient;
use read_ahead::ReadAhead;
use retry::Deadline;

/// The default timeout of a call, including retries.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The response timeout, on top of the wait time specified in the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A blocking client of a cluster.
pub struct Client {
    cluster: Connector,
    timeout: Duration,
    /// The deadline of the call in progress, if any: see [`Client::begin_call`].
    call_deadline: Weak<Deadline>,
    /// Each node's last connection failure, unless it has responded since.
    failures: HashMap<NodeId, Instant>,
    connections: HashMap<(NodeId, u64), NodeClient>,
    leaders: HashMap<GroupId, NodeId>,
    /// The node that last accepted a placement command or located a group; it is tried first.
    last_contact: Option<NodeId>,
    read_ends: HashMap<GroupId, ReadEnd>,
    reads_ahead: bool,
    ahead: ReadAhead,
}

impl Client {
    /// Creates a client that connects lazily, without TLS. For TLS, see [`Connector`].
    pub fn new(cluster: Cluster) -> Self {
        Self::of(cluster.into())
    }

    fn of(cluster: Connector) -> Self {
        Self {
            cluster,
            timeout: DEFAULT_TIMEOUT,
            call_deadline: Weak::new(),
            failures: HashMap::new(),
            connections: HashMap::new(),
            leaders: HashMap::new(),
            last_contact: None,
            read_ends: HashMap::new(),
            reads_ahead: false,
            ahead: ReadAhead::default(),
        }
    }

    /// Sets the timeout of each call, including retries; 30 s by default. A call may take another half second to learn
    /// its outcome. The upload of an entry above 1 MiB may take longer, as long as it makes progress.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// The cluster that this client connects to.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// This client's connection settings, for creating more clients.
    pub fn connector(&self) -> &Connector {
        &self.cluster
    }

    /// Sends a request to one node and waits for the response.
    ///
    /// # Errors
    /// If the node is unreachable or does not respond.
    pub fn call(&mut self, node: NodeId, request: &Request, timeout: Duration) -> Result<ReplyV1, ClientError> {
        let deadline = Deadline::after(timeout);
        self.with_connection(node, request.group(), timeout, |connection| connection.call(request, deadline.left()))
    }

    /// Begins a call of several steps. While the returned deadline lives, it bounds all of this client's I/O, and nested
    /// calls share it.
    #[must_use]
    fn begin_call(&mut self, timeout: Duration) -> Arc<Deadline> {
        let deadline = self.call_deadline.upgrade().unwrap_or_else(|| Arc::new(Deadline::after(timeout)));
        self.call_deadline = Arc::downgrade(&deadline);
        deadline
    }

    fn deadline(&self) -> Deadline {
        self.call_deadline.upgrade().map_or_else(Deadline::never, |deadline| *deadline)
    }

    /// The timeout for a node that is one of several candidates.
    fn probe_timeout(&self) -> Duration {
        self.deadline().share(CONNECT_TIMEOUT)
    }

    /// The cluster's nodes in the order in which to try them: those that have failed come last.
    fn candidates(&self) -> Vec<NodeId> {
        let mut nodes = self.cluster.nodes();
        nodes.sort_by_key(|node| self.failures.get(node));
        nodes
    }

    /// Runs a closure on the connection to a group's shard on a node, connecting first if necessary.
    fn with_connection<R>(
        &mut self,
        node: NodeId,
        group: GroupId,
        timeout: Duration,
        run: impl FnOnce(&mut NodeClient) -> Result<R, ClientError>,
    ) -> Result<R, ClientError> {
        self.ahead.abandon();
        self.cluster.watch_nodes();
        let deadline = self.deadline();
        let lookup_deadline = self.call_deadline.upgrade().map_or(Deadline::after(timeout), |deadline| *deadline);
        let member = self.cluster.find_by(node, lookup_deadline)?;
        if deadline.left_for_io().is_zero() {
            return Err(lost(member, "the call has timed out"));
        }
        let key = (node, group % self.cluster.shards.max(1) as u64);
        let connect = || self.cluster.connect(member, group, timeout.min(CONNECT_TIMEOUT).min(deadline.left_for_io()));
        let reply = self.connections.remove(&key).map_or_else(connect, Ok).and_then(|mut connection| {
            connection.set_deadline(deadline);
            let reply = run(&mut connection)?;
            if !connection.shape().is_forming {
                self.connections.insert(key, connection);
            }
            Ok(reply)
        });
        match reply {
            Err(ClientError::Connection { .. }) => self.failures.insert(node, Instant::now()),
            _ => self.failures.remove(&node),
        };
        reply
    }

    /// Sends a [`LogRequest`] to a node and waits for the response.
    fn exchange(&mut self, node: NodeId, request: &LogRequest, timeout: Duration) -> Result<Response, ClientError> {
        let deadline = Deadline::after(timeout);
        self.with_connection(node, request.group(), timeout, |connection| connection.call_log(request, deadline.left()))
    }

    /// Like [`Client::exchange`], but any response other than a [`LogReply`] is an error.
    fn call_log(&mut self, node: NodeId, request: &LogRequest, timeout: Duration) -> Result<LogReply, ClientError> {
        Deadline::after(timeout).retry_during_migration(|left| match self.exchange(node, request, left)? {
            Response::Log(reply) => Ok(reply),
            Response::V1(ReplyV1::Failed { text }) => Err(ClientError::Failed(format!("node {node}: {text}"))),
            response => Err(unexpected(node, &response)),
        })
    }

    /// Connects to a node and returns the reason if it permanently rejects this client: a different cluster id, node id
    /// or protocol version, or a release that is too old. `None` if the node accepts the client or is currently
    /// unreachable.
    pub fn refusal(&self, node: NodeId) -> Option<String> {
        match self.cluster.dial(member(&self.cluster, node).ok()?, 0, CONNECT_TIMEOUT) {
            Ok(dialled) => refusal_in(&dialled.err()?),
            Err(error) => (error.kind() == ErrorKind::NeedsUpgrade).then(|| UNSUPPORTED_RELEASE.into()),
        }
    }
}

/// A client's handshake message for the shard that hosts `group` on a node.
pub(crate) fn client_hello(cluster: u128, node: NodeId, group: GroupId, shards: usize) -> Hello {
    Hello {
        shard: (group % shards.max(1) as u64) as u32,
        shard_count: shards.max(1) as u32,
        ..Hello::bare(Role::Client, cluster, node)
    }
}

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

/// A duration in milliseconds, as requests encode it; saturates.
fn milliseconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

fn member(cluster: &Cluster, node: NodeId) -> Result<Member, ClientError> {
    let member = cluster.members.iter().find(|member| member.node == node).copied();
    member.ok_or_else(|| ClientError::Unknown(format!("node {node}")))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use synod_transport::frame::{Decoder, append_frame};
    use synod_transport::hello::{ClusterFacts, HelloReply, HelloStatus};
    use synod_transport::net::listen::{Listener, ServingListener, reply};
    use synod_transport::net::socket::Socket;

    use super::*;
    use crate::codec::wire::CLIENT_REPLY;
    use crate::protocol::v1::GroupInfoV1;

    /// A group that node 1 leads.
    pub(super) fn led(group: GroupId) -> GroupInfoV1 {
        GroupInfoV1 {
            group,
            leader: 1,
            epoch: 1,
            votes: true,
            witness: false,
            lease: false,
            chosen_slot: 0,
            applied_slot: 0,
            next_index: 0,
            first_index: 0,
            chain: 0,
            elections: 0,
            configuration: 0,
            phase_1: 0,
            phase_2: 0,
            checkpoint_index: 0,
            pinned_index: 0,
            pins: 0,
            pin_seconds: 0,
            log_bytes: 0,
            log_bytes_max: 0,
            shard: 0,
        }
    }

    /// Answers every request with the status of node 2, which leads group 1.
    fn lead(stream: &mut TcpStream) -> Option<()> {
        let mut decoder = Decoder::new();
        loop {
            while let Some(frame) = decoder.next().ok()? {
                let groups = vec![GroupInfoV1 { leader: 2, ..led(1) }];
                let status = ReplyV1::Info { node: 2, process: 7, shards: 1, groups };
                let mut bytes = Vec::new();
                append_frame(&mut bytes, CLIENT_REPLY, frame.header.tag, &status.encode());
                stream.write_all(&bytes).ok()?;
            }
            let read = stream.read(decoder.space()).ok().filter(|read| *read > 0)?;
            decoder.filled(read);
        }
    }

    /// A node that accepts every client.
    pub(super) fn serve(answer: impl Fn(&mut TcpStream) + Send + Sync + 'static) -> ServingListener {
        serve_with(Some(ClusterFacts::default()), answer)
    }

    fn serve_with(
        facts: Option<ClusterFacts>,
        answer: impl Fn(&mut TcpStream) + Send + Sync + 'static,
    ) -> ServingListener {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let serving = listener.serve(move |_, mut socket| {
            let welcome = HelloReply {
                status: HelloStatus::Ok,
                version_max: 0,
                node: 1,
                incarnation: 1,
                boot: 1,
                shard_count: 1,
                first_shards: 1,
                replacement: false,
                founder: true,
                founding: 0,
                replica: 1,
                rules: Vec::new(),
                target_replica: 0,
                seen_replica: 0,
                wal_sequence_seen: 0,
                text: String::new(),
                registrations: Vec::new(),
                facts,
            };
            reply(&socket, &welcome).unwrap();
            if let Socket::Tcp(stream) = &mut socket {
                answer(stream);
            }
        });
        serving.unwrap()
    }

    /// A client of the nodes that listen there.
    pub(super) fn client_of(nodes: &[&ServingListener]) -> Client {
        let members = (1..).zip(nodes).map(|(node, of)| Member { node, address: of.local_addr() }).collect();
        // These nodes expect only the test's own requests.
        Connector::from(Cluster { cluster: "1".repeat(32), groups: 1, shards: 1, members }).unwatched().client()
    }

    /// A node of release 0.1.2 or earlier, whose reply to a hello has no facts.
    fn unsupported_node() -> ServingListener {
        serve_with(None, |_| ())
    }

    #[test]
    fn a_node_that_is_too_old_is_named_with_the_release_to_upgrade_to() {
        let node = unsupported_node();
        let mut client = client_of(&[&node]);
        client.set_timeout(Duration::from_millis(300));
        for error in [client.info(1, DEFAULT_TIMEOUT).unwrap_err(), client.leader(1).unwrap_err()] {
            let text = error.to_string();
            assert_eq!(error.kind(), ErrorKind::NeedsUpgrade, "{text}");
            assert!(text.contains("node 1") && text.contains("upgrade it to 0.1.3 first"), "{text}");
        }
        assert_eq!(client.refusal(1).as_deref(), Some(UNSUPPORTED_RELEASE));
    }

    #[tokio::test]
    async fn an_async_call_fails_if_all_nodes_are_too_old() {
        let node = unsupported_node();
        let client = AsyncClient::new(client_of(&[&node]).connector().clone()).unwrap();
        let error = client.submit(1, b"x").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NeedsUpgrade, "{error}");
        assert!(error.to_string().contains("upgrade it to 0.1.3 first"), "{error}");
    }

    #[test]
    fn a_client_goes_on_from_a_node_that_is_too_old() {
        let nodes = [unsupported_node(), serve(|stream| lead(stream).unwrap_or_default())];
        assert_eq!(client_of(&nodes.each_ref()).leader(1).unwrap().0, 2);
    }
}

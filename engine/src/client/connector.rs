//! Establishes client connections, with or without TLS.

use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use synod_transport::Socket;
use synod_transport::hello::{Founders, Hello, HelloStatus};
use synod_transport::net::listen::DialError;
use synod_transport::net::transport::Transport;
use synod_transport::tls::Tls;

use super::contacts::{Contacts, Handshake};
use super::error::lost;
use super::known_nodes::{KnownNodes, NodeWatch};
use super::listing::Shape;
use super::retry::Deadline;
use super::stream::Stream;
use super::{CONNECT_TIMEOUT, Client, ClientError, NodeClient, client_hello, member};
use crate::api::outcome::{GroupId, NodeId};
use crate::config::{Cluster, ClusterConfig, ConfigError, Member};

/// A [`Cluster`], plus the client's certificate if the cluster uses TLS.
///
/// A connector, its clones and their clients belong to the first cluster that one of them reaches. If all nodes lose
/// their data and start anew, even with the same id, calls fail with [`ErrorKind::Denied`](crate::ErrorKind::Denied):
/// create a new connector then.
///
/// Once one of its clients has made a call, a thread asks a node for the cluster's nodes each second. So the clients
/// outlive all nodes of the cluster file, even while they are idle.
///
/// ```no_run
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut client = synod::client::Connector::read("cluster.toml".as_ref())?.client();
/// let session = client.open_session(1)?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Connector {
    cluster: Cluster,
    contacts: Arc<Contacts>,
    watch: Arc<NodeWatch>,
    /// The node on whose behalf it connects, or 0.
    node: NodeId,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl From<Cluster> for Connector {
    /// Without TLS.
    fn from(cluster: Cluster) -> Self {
        Self { cluster, contacts: Arc::default(), watch: Arc::default(), node: 0 }
    }
}

impl Deref for Connector {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Connector {
    /// Loads the certificates, if any. Each new connection picks up changes to their files.
    ///
    /// # Errors
    /// If a TLS file is unreadable or invalid.
    pub fn new(ClusterConfig { cluster, tls }: ClusterConfig) -> Result<Self, ConfigError> {
        let tls = tls.map(|tls| tls.load(cluster.id().unwrap_or(0), None)).transpose()?;
        Ok(Self { contacts: Arc::new(Contacts::new(tls.map(Arc::new))), ..cluster.into() })
    }

    /// A connector with a node's own certificate and transport.
    pub(crate) fn of_node(
        cluster: Cluster,
        node: NodeId,
        tls: Option<Arc<Tls>>,
        transport: Option<Arc<dyn Transport>>,
        founders: Founders,
    ) -> Self {
        Self { contacts: Arc::new(Contacts::of_node(tls, transport, founders)), node, ..cluster.into() }
    }

    /// A clone that shares what is learned about the nodes, but neither starts the thread for that nor keeps it running.
    pub(super) fn unwatched(&self) -> Self {
        Self { watch: Arc::new(NodeWatch::none()), ..self.clone() }
    }

    pub(super) fn watch_nodes(&self) {
        self.watch.begin(self);
    }

    pub(super) fn known_nodes(&self) -> MutexGuard<'_, KnownNodes> {
        self.contacts.nodes()
    }

    /// The cluster's nodes as far as they are known: those of the cluster file, then those that it has learned of, without
    /// the forgotten ones.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.known_nodes().ids(&self.members)
    }

    /// A node of the cluster file, or one that other nodes have reported.
    pub(super) fn known(&self, node: NodeId) -> Option<Member> {
        member(self, node).ok().or_else(|| self.known_nodes().get(node))
    }

    /// Dials a node at this address from now on.
    pub(super) fn set_member(&mut self, member: Member) {
        self.cluster.members.retain(|listed| listed.node != member.node);
        self.cluster.members.push(member);
    }

    /// Reads a cluster file, and the certificates that it names.
    ///
    /// # Errors
    /// If one of the files is unreadable or invalid.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::new(ClusterConfig::read(path)?)
    }

    /// Creates a client that connects lazily.
    pub fn client(&self) -> Client {
        Client::of(self.clone())
    }

    /// Looks up a member by id. If it is not in the cluster file, fetches its address from the other nodes and adds it.
    ///
    /// # Errors
    /// If no responding node knows the member.
    pub fn find(&mut self, node: NodeId) -> Result<Member, ClientError> {
        self.find_by(node, Deadline::never())
    }

    pub(super) fn find_by(&mut self, node: NodeId, deadline: Deadline) -> Result<Member, ClientError> {
        member(self, node).or_else(|unknown| {
            let mut client = self.client();
            for other in self.nodes() {
                if self.known(node).is_some() {
                    break;
                }
                let peers = client.peers(other, deadline.share(CONNECT_TIMEOUT)).unwrap_or_default();
                self.known_nodes().learn(&peers);
            }
            let found = self.known(node);
            self.cluster.members.extend(found);
            found.ok_or(unknown)
        })
    }

    /// A warning to display if the client's certificate expires soon.
    pub fn warning(&self) -> Option<String> {
        self.contacts.tls()?.warning()
    }

    /// Connects to the shard of `group` on a node.
    ///
    /// # Errors
    /// If the node does not respond or rejects the connection.
    pub fn connect(&self, member: Member, group: GroupId, timeout: Duration) -> Result<NodeClient, ClientError> {
        let (welcome, socket) = self.shake_hands(member, group, timeout)?.map_err(|error| lost(member, error))?;
        let stream = match socket {
            Socket::Tcp(stream) => Stream::Plain(stream.into()),
            Socket::Tls(stream) => Stream::Tls(stream.into()),
            own @ Socket::Own(_) => Stream::Own(own.into()),
        };
        Ok(NodeClient::new(member, stream, Shape::of(&welcome)))
    }

    /// Dials the shard of `group` on a node.
    pub(super) fn dial(
        &self,
        member: Member,
        group: GroupId,
        timeout: Duration,
    ) -> Result<Result<Socket, DialError>, ClientError> {
        Ok(self.shake_hands(member, group, timeout)?.map(|(_, socket)| socket))
    }

    pub(super) fn shake_hands(
        &self,
        member: Member,
        group: GroupId,
        timeout: Duration,
    ) -> Result<Handshake, ClientError> {
        let id = self.id().ok_or_else(|| ClientError::Unknown("valid id".into()))?;
        let hello = Hello { node: self.node, ..client_hello(id, member.node, group, self.shards) };
        self.contacts.shake_hands(member, &self.members, &hello, timeout)
    }
}

/// The reason, if a node has permanently rejected this client.
pub(super) fn refusal_in(error: &DialError) -> Option<String> {
    match error {
        DialError::Refused { reply, .. } if reply.status != HelloStatus::Busy => Some(reply.text.clone()),
        DialError::Handshake { source, .. } if source.is_denial() => Some(source.to_string()),
        _ => None,
    }
}

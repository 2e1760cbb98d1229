//! Establishes client connections, with or without TLS.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use synod_transport::Socket;
use synod_transport::hello::HelloStatus;
use synod_transport::net::encrypted::TlsStream;
use synod_transport::net::listen::DialError;

use super::contacts::{Contacts, Handshake};
use super::error::lost;
use super::listing::Shape;
use super::retry::Deadline;
use super::{CONNECT_TIMEOUT, Client, ClientError, NodeClient, client_hello, member};
use crate::api::outcome::{GroupId, NodeId};
use crate::config::{Cluster, ClusterConfig, ConfigError, Member, hosts};

/// The deadline is checked after encrypting and writing this many bytes.
const TLS_WRITE_BYTES_MAX: usize = 64 << 10;

/// A [`Cluster`], plus the client's certificate if the cluster uses TLS.
///
/// A connector, its clones and their clients belong to the first cluster that one of them reaches. If all nodes lose
/// their data and start anew, even with the same id, calls fail with [`ErrorKind::Denied`](crate::ErrorKind::Denied):
/// create a new connector then.
///
/// ```no_run
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut client = synod::client::Connector::read("cluster.toml".as_ref())?.client();
/// let session = client.open_session(1)?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Connector {
    cluster: Cluster,
    contacts: Arc<Contacts>,
}

impl From<Cluster> for Connector {
    /// Without TLS.
    fn from(cluster: Cluster) -> Self {
        Self { cluster, contacts: Arc::default() }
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
        Ok(Self { cluster, contacts: Arc::new(Contacts::new(tls)) })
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
            let found = self.members.iter().find_map(|other| {
                let peer = client
                    .peers(other.node, deadline.share(CONNECT_TIMEOUT))
                    .ok()?
                    .into_iter()
                    .find(|peer| peer.node == node)?;
                Some(Member { node, address: hosts::parse(&peer.address).ok()? })
            });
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
            Socket::Own(_) => unreachable!("clients have no other transport"),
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
        let hello = client_hello(id, member.node, group, self.shards);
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

/// A client's connection. Clones share the socket.
#[derive(Clone)]
pub(super) enum Stream {
    Plain(Arc<TcpStream>),
    Tls(Arc<TlsStream>),
}

impl Stream {
    pub(super) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => stream.socket(),
        }
    }

    pub(super) fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => (&**stream).read(buf),
            Self::Tls(stream) => stream.read(buf),
        }
    }

    /// Writes some of the bytes, and returns their number: 0 if the socket stays full for `wait`. A TLS write that has
    /// begun cannot be resumed, so it may take until `timeout`.
    pub(super) fn write(&self, bytes: &[u8], wait: Duration, timeout: Duration) -> io::Result<usize> {
        if poll(&mut [PollFd::new(self.socket(), PollFlags::OUT)], wait.try_into().ok().as_ref())? == 0 {
            return Ok(0);
        }
        let limit = |timeout: Duration| self.socket().set_write_timeout(Some(timeout.max(Duration::from_millis(1))));
        match self {
            Self::Plain(stream) => limit(wait).and_then(|()| (&**stream).write(bytes)),
            Self::Tls(stream) => {
                // A stall takes two timeouts: the first ends in a partial write.
                let piece = &bytes[..bytes.len().min(TLS_WRITE_BYTES_MAX)];
                limit(timeout / 2).and_then(|()| stream.write_all(piece)).map(|()| piece.len())
            }
        }
    }
}

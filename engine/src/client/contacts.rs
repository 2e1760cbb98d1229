//! A connector's handshakes, and the facts that all its clients learn from them.
//!
//! Sessions, epochs and log indexes mean nothing in another cluster, even if that has the same id. So a connector
//! belongs to the first cluster whose [`Founders`] it learns. A connection to a node that [is still forming](is_forming)
//! its cluster is not kept, since its handshake does not say to which cluster the later responses belong.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use synod_transport::Socket;
use synod_transport::hello::{Extension, Founders, Hello, HelloReply, HelloStatus};
use synod_transport::net::listen::{DialError, dial_from, dial_tls};
use synod_transport::net::transport::Transport;
use synod_transport::tls::Tls;

use super::error::lost;
use super::known_nodes::KnownNodes;
use super::{ClientError, lock};
use crate::api::outcome::NodeId;
use crate::config::{Member, hosts};
use crate::protocol::texts::{OTHER_BOOTSTRAP, UNSUPPORTED_RELEASE};

/// How long another node has to say where a node is, and that node to respond there.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) type Handshake = Result<(HelloReply, Socket), DialError>;

#[derive(Default)]
pub(super) struct Contacts {
    tls: Option<Arc<Tls>>,
    /// Only a node's own connector has a custom transport.
    transport: Option<Arc<dyn Transport>>,
    nodes: Mutex<KnownNodes>,
    founders: Mutex<Founders>,
    /// The founders are those of the connector's own node, so a node with others is a stray one.
    has_own_founders: bool,
    /// Where the nodes are that have moved, or whose names lead elsewhere.
    seen_at: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// Selects the node to ask for such an address, round-robin.
    lookups: AtomicUsize,
}

impl Contacts {
    pub(super) fn new(tls: Option<Arc<Tls>>) -> Self {
        Self { tls, ..Self::default() }
    }

    pub(super) fn of_node(tls: Option<Arc<Tls>>, transport: Option<Arc<dyn Transport>>, founders: Founders) -> Self {
        let has_own_founders = founders.is_settled();
        let founders = Mutex::new(if has_own_founders { founders } else { Founders::default() });
        Self { tls, transport, founders, has_own_founders, ..Self::default() }
    }

    pub(super) fn nodes(&self) -> MutexGuard<'_, KnownNodes> {
        lock(&self.nodes)
    }

    pub(super) fn tls(&self) -> Option<&Tls> {
        self.tls.as_deref()
    }

    /// Connects to one of `members`. The outer error means that the member has no address, is of another cluster, or
    /// runs a release that is too old.
    pub(super) fn shake_hands(
        &self,
        member: Member,
        members: &[Member],
        hello: &Hello,
        timeout: Duration,
    ) -> Result<Handshake, ClientError> {
        let seen_at = lock(&self.seen_at).get(&member.node).copied();
        let mut dialled = self.dial(seen_at.unwrap_or(member.address), hello, Extension::default(), timeout);
        if !has_reached(&dialled) {
            lock(&self.seen_at).remove(&member.node);
            let timeout = LOOKUP_TIMEOUT.min(timeout / 2);
            let moved = self.nodes().moved(member);
            if let Some(address) = moved.or_else(|| self.look_up(member, members, hello, timeout)) {
                let again = self.dial(address, hello, Extension::default(), timeout);
                if has_reached(&again) {
                    lock(&self.seen_at).insert(member.node, address);
                    dialled = again;
                }
            }
        }
        if let Ok(Ok((reply, _))) = &dialled {
            // A connection error, so that callers go on to the other nodes.
            let facts = reply.facts.as_ref().ok_or_else(|| lost(member, UNSUPPORTED_RELEASE))?;
            self.check_founders(member, &facts.founders)?;
        }
        dialled.map_err(|error| lost(member, error))
    }

    fn dial(
        &self,
        address: SocketAddr,
        hello: &Hello,
        extension: Extension<'_>,
        timeout: Duration,
    ) -> std::io::Result<Handshake> {
        let dial = |at, timeout| match &self.tls {
            Some(tls) => {
                tls.reload();
                dial_tls(tls, at, hello, extension, timeout)
            }
            None => dial_from(self.transport.as_deref(), at, hello, extension, timeout),
        };
        hosts::dial_each(address, timeout, |_| true, dial)
    }

    /// Asks another node where a node is. A restarted container has a new address long before every resolver knows it.
    fn look_up(&self, member: Member, members: &[Member], hello: &Hello, timeout: Duration) -> Option<SocketAddr> {
        let Member { node, address } = member;
        if !hosts::is_name(address) {
            return None;
        }
        let others = Vec::from_iter(members.iter().filter(|other| other.node != node));
        let other = others[self.lookups.fetch_add(1, Ordering::Relaxed).checked_rem(others.len())?];
        let hello = Hello { target_node: other.node, ..hello.clone() };
        let question = Extension { sought_node: node, ..Extension::default() };
        let (reply, _) = self.dial(other.address, &hello, question, timeout).ok()?.ok()?;
        reply.facts?.sought_at
    }

    fn check_founders(&self, member: Member, presented: &Founders) -> Result<(), ClientError> {
        let mut known = lock(&self.founders);
        if known.excludes(presented) && presented.is_settled() {
            if self.has_own_founders {
                return Err(lost(member, "it has founded another cluster with the same id"));
            }
            let node = member.node;
            return Err(ClientError::Failed(format!(
                "node {node} {OTHER_BOOTSTRAP}, although the id is the same: one of the two began with empty volumes. \
                 Check the nodes' addresses and volumes, then restart the client"
            )));
        }
        if known.excludes(presented) {
            // That may be one stray node, and the others may still serve.
            return Err(lost(
                member,
                "its data directory is of a new cluster: for this one, make it with `synod init --join` or `--replace`",
            ));
        }
        if presented.is_settled() {
            *known = known.union(presented);
        }
        Ok(())
    }
}

/// Whether the dialed node has responded, and no other one.
fn has_reached(dialled: &std::io::Result<Handshake>) -> bool {
    match dialled {
        Ok(Ok(_)) => true,
        Ok(Err(DialError::Refused { reply, .. })) => reply.status == HelloStatus::Busy,
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Whether the node is an initial member that still waits for the others. It serves no group yet.
pub(super) fn is_forming(welcome: &HelloReply) -> bool {
    let is_unsettled = |founders: &Founders| !founders.fingerprints().is_empty() && !founders.is_settled();
    welcome.founder && welcome.facts.as_ref().is_some_and(|facts| is_unsettled(&facts.founders))
}

//! Keeps a node connected to its peers. Each peer has a dialer thread, which also logs outages and reconnections.
//!
//! Of two nodes, the one with the higher id dials. The other waits a while and then dials too, because it may be the
//! only one that knows the other's address. A connection is bidirectional, and a newer one replaces the previous one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use synod_transport::hello::{
    Extension, Hello, HelloReply, HelloStatus, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, Refusal, Role, judge_reply,
};
use synod_transport::net::listen::{DialError, dial_from, dial_tls};
use synod_transport::net::socket::Socket;
use synod_transport::peer::Backoff;
use synod_transport::tls::Proof;

use super::Shared;
use super::admission::{FORGOTTEN, PeerHandshake};
use crate::api::calls::RpcError;
use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;
use crate::client::{Connector, client_hello};
use crate::clock::{now_ns, time_text};
use crate::config::Member;
use crate::config::hosts;
use crate::config::introductions::canonical;
use crate::data_dir::peers::PeerIdentity;
use crate::node::calls::Network;
use crate::node::dialers::DialerEvent;
use crate::node::mailbox::{Mail, MailSender};
use crate::node::peer_watch::{Line, Watch};
use crate::node::shard_pairs::Pair;
use crate::protocol::log_requests::PeerInfo;
use crate::shard::peers::peer::PeerHello;

/// The first dial exchanges identities and the second confirms them. The third allows for a peer restart in between.
const HANDSHAKES_MAX: usize = 3;
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node waits for a peer with a higher id to dial before it dials itself.
const PEER_DIAL_WAIT_NS: u64 = 3_000_000_000;

/// The address that a peer has given for itself when it dialed this node.
#[derive(Clone, Copy)]
pub(super) struct Advertised {
    address: SocketAddr,
    /// The peer did not respond at the address that this node has for it.
    has_moved: bool,
}

/// The connections of all shards to one peer.
struct Links {
    /// The peer's shard count, as last known.
    shards: usize,
    /// The live connections, and since when each is up.
    up_ns: BTreeMap<Pair, u64>,
    /// For each local shard, whether it needs a connection.
    needed: Vec<bool>,
    /// When to dial the first missing connection.
    dial_ns: u64,
    backoff: Backoff,
    /// This node waits for the peer to dial first.
    yields: bool,
}

impl Links {
    fn connected(&mut self, pair: Pair, now_ns: u64) {
        self.shards = pair.peer.shards;
        self.up_ns.entry(pair).or_insert(now_ns);
    }

    fn broken(&mut self, pair: Pair, now_ns: u64) {
        let waits = self.down().is_some();
        let Some(since_ns) = self.up_ns.remove(&pair) else { return };
        if !waits {
            // Back off from a peer that accepts connections and drops them at once.
            self.backoff.lived((now_ns - since_ns) / 1000);
            self.pause(now_ns + if self.yields { PEER_DIAL_WAIT_NS } else { 0 });
        }
    }

    /// Records the result of a dial. After a failure, schedules the next one.
    fn on_dialed(&mut self, pair: Pair, result: Result<(), DialFailure>, watch: &mut Watch) {
        match result {
            Ok(()) => self.connected(pair, now_ns()),
            Err(DialFailure::ShardCountDiffers(shards)) => {
                // Avoid a tight loop if the peer reports a different shard count each time.
                self.backoff.reset();
                self.pause(now_ns());
                self.shards = shards;
            }
            Err(failure) => {
                self.pause(now_ns());
                let is_refused = matches!(failure, DialFailure::Refused(_));
                watch.failed(failure.to_string(), is_refused);
            }
        }
    }

    /// Schedules the next dial one backoff interval after `from_ns`.
    fn pause(&mut self, from_ns: u64) {
        self.dial_ns = from_ns + 1000 * self.backoff.next_pause_us();
    }

    /// The first pair of a local and a peer shard that needs a connection and has none.
    fn down(&self) -> Option<Pair> {
        Pair::all(self.needed.len(), self.shards).find(|pair| self.needed[pair.own] && !self.up_ns.contains_key(pair))
    }
}

impl Shared {
    /// Keeps every shard connected to one peer, until the node stops or the peer is unregistered.
    pub(super) fn keep_connected(&self, node: NodeId, events: &Receiver<DialerEvent>, senders: &[MailSender]) {
        let mut watch = Watch::new(now_ns());
        let yields = self.config.node < node;
        let mut links = Links {
            shards: senders.len(),
            up_ns: BTreeMap::new(),
            needed: vec![true; senders.len()],
            dial_ns: now_ns() + if yields { PEER_DIAL_WAIT_NS } else { 0 },
            backoff: Backoff::new(self.config.node << 32 | node),
            yields,
        };
        let mut checked = String::new();
        loop {
            let dial_ns = if links.down().is_some() { Some(links.dial_ns) } else { None };
            let due_ns = dial_ns.into_iter().chain(watch.due_ns()).min();
            let event = match due_ns {
                Some(due_ns) => events.recv_timeout(Duration::from_nanos(due_ns.saturating_sub(now_ns()))),
                None => events.recv().map_err(RecvTimeoutError::from),
            };
            // The peer's address may have changed.
            let Some(address) = self.address_of(node) else { return };
            match event {
                Ok(DialerEvent::Connected(pair)) => {
                    links.connected(pair, now_ns());
                    if self.config.udp_lane {
                        // Resolve the address now for UDP heartbeats: shards must not block on DNS.
                        let _ = hosts::resolve(address, DIAL_TIMEOUT);
                    }
                }
                Ok(DialerEvent::Broken(pair, why)) => {
                    links.broken(pair, now_ns());
                    if links.needed[pair.own] {
                        watch.lost(now_ns(), why);
                    }
                }
                Ok(DialerEvent::Needed(shard, needed)) => {
                    let was_complete = links.down().is_none();
                    links.needed[shard] = needed;
                    if was_complete && links.down().is_some() {
                        links.dial_ns = now_ns() + if yields { PEER_DIAL_WAIT_NS } else { 0 };
                        watch.needed(now_ns());
                    }
                }
                Ok(DialerEvent::Advertised(advertised)) if advertised != checked => {
                    self.check_address(node, address, &advertised);
                    checked = advertised;
                }
                Ok(DialerEvent::Advertised(_)) => {}
                Ok(DialerEvent::CallBack(pair)) => {
                    let result = self.connect(node, address, pair, senders);
                    links.on_dialed(pair, result, &mut watch);
                }
                Ok(DialerEvent::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    if let Some(pair) = links.down()
                        && links.dial_ns <= now_ns()
                    {
                        let result = self.connect(node, address, pair, senders);
                        links.on_dialed(pair, result, &mut watch);
                    }
                }
            }
            if links.down().is_none() {
                watch.found();
            }
            self.presence.set_connected(node, !links.up_ns.is_empty());
            self.publish_state(node, &watch);
            if let Some(line) = watch.line(now_ns()) {
                self.log_peer_state(node, address, line);
            }
        }
    }

    /// Publishes a peer's connection state for status requests.
    fn publish_state(&self, node: NodeId, watch: &Watch) {
        let mut away = self.away.lock().expect("no holder panics");
        match watch.away() {
            Some((since_ns, reason)) => drop(away.insert(node, (since_ns, reason.to_owned()))),
            None => drop(away.remove(&node)),
        }
    }

    /// The state of the other nodes, as seen from this one.
    pub(super) fn peer_infos(&self) -> Vec<PeerInfo> {
        let missing: BTreeSet<NodeId> = (0..self.config.first_shards())
            .filter(|shard| self.directory.is_founder(*shard))
            .flat_map(|shard| self.peers.missing(shard))
            .collect();
        self.peer_states()
            .into_iter()
            .map(|info| PeerInfo { waited_for: missing.contains(&info.node), ..info })
            .collect()
    }

    /// Like `peer_infos`, but without `waited_for`, which may block on the disk.
    pub(super) fn peer_states(&self) -> Vec<PeerInfo> {
        let away = self.away.lock().expect("no holder panics");
        let info = |Member { node, address }: Member| {
            let away = away.get(&node).map(|(since_ns, why)| ((now_ns() - since_ns) / 1_000_000_000, why.clone()));
            PeerInfo { node, address: hosts::show(address), waited_for: false, away }
        };
        let mut infos: Vec<_> =
            self.members().into_iter().filter(|member| member.node != self.config.node).map(info).collect();
        infos.sort_unstable_by_key(|info| info.node);
        infos
    }

    /// Checks the address that a peer advertises. If this node has a different, unreachable one, the peer has moved.
    fn check_address(&self, node: NodeId, address: SocketAddr, advertised: &str) {
        let known = || self.advertised.lock().expect("no holder panics");
        known().remove(&node);
        let Ok(now) = hosts::parse(advertised) else { return };
        // The peer's loopback address is useless from another host.
        let is_elsewhere = hosts::is_loopback(now) && !hosts::is_loopback(address);
        if canonical(now) == canonical(address) || is_elsewhere {
            return;
        }
        known().insert(node, Advertised { address: now, has_moved: false });
        // A node may have several addresses, and each peer may use a different one.
        let hello = client_hello(self.cluster, node, 0, self.config.shards);
        match self.dial(address, &hello, None, DIAL_TIMEOUT) {
            Ok(Ok(_)) => {}
            Ok(Err(DialError::Refused { reply, .. })) if reply.status == HelloStatus::Busy => {}
            Ok(Err(_)) | Err(_) => drop(known().insert(node, Advertised { address: now, has_moved: true })),
        }
    }

    /// The address that this node advertises; empty if unknown.
    fn own_address(&self) -> String {
        let address = self.config.address();
        if address.ip().is_unspecified() || address.port() == 0 { String::new() } else { hosts::show(address) }
    }

    fn log_peer_state(&self, node: NodeId, address: SocketAddr, line: Line) {
        let address = hosts::show(address);
        match line {
            Line::Away { met: true, reason, for_ns } => {
                tracing::warn!(node, address, reason, since = ago(for_ns), "a peer is lost");
            }
            Line::Away { met: false, reason, for_ns } => {
                tracing::warn!(node, address, reason, since = ago(for_ns), "a peer cannot be reached");
            }
            Line::Back { after_ns } => {
                tracing::info!(node, after = time_text(Duration::from_nanos(after_ns)), "a peer is connected again")
            }
            Line::Flapping { times, reason } => {
                tracing::warn!(node, address, times, reason, "the connection to a peer breaks again and again");
            }
        }
    }

    /// Connects a local shard to a peer's shard.
    fn connect(
        &self,
        node: NodeId,
        address: SocketAddr,
        pair: Pair,
        senders: &[MailSender],
    ) -> Result<(), DialFailure> {
        let mut dialed = self.dial_shard(node, address, pair, senders);
        if matches!(dialed, Err(DialFailure::Transient(_) | DialFailure::Refused(_)))
            && let Some(given) = self.introduced.now().given_address(node, &self.config).filter(|at| *at != address)
        {
            dialed = self.dial_shard(node, given, pair, senders);
        }
        let (peer, stream) = dialed?;
        let full = |_| DialFailure::Transient("this node is too busy to accept the connection".into());
        senders[pair.own].send(Mail::Peer { node, stream, peer: Box::new(peer) }).map_err(full)
    }

    /// Dials a node, or its `target` shard. The outer error means that the host name does not resolve to a usable
    /// address.
    pub(super) fn dial(
        &self,
        address: SocketAddr,
        hello: &Hello,
        target: Option<ShardOf>,
        timeout: Duration,
    ) -> io::Result<Result<(HelloReply, Socket), DialError>> {
        let transport = self.transport.as_deref();
        let own = self.own_address();
        let extension = Extension {
            address: &own,
            target: target.map(|peer| (peer.shard as u32, peer.shards as u32)),
            founders: self.founders.current(&self.peers),
            sought_node: 0,
        };
        let dial = |at, timeout| match &self.tls {
            Some(tls) => dial_tls(tls, at, hello, extension, timeout),
            None => dial_from(transport, at, hello, extension, timeout),
        };
        hosts::dial_each(address, timeout, |at| self.config.allows(at), dial)
    }

    /// Performs the handshake with a peer. On first contact, an extra round exchanges identities.
    fn dial_shard(
        &self,
        node: NodeId,
        address: SocketAddr,
        pair: Pair,
        senders: &[MailSender],
    ) -> Result<(PeerHello, Socket), DialFailure> {
        for _ in 0..HANDSHAKES_MAX {
            let hello = self.hello(node, pair);
            let (answer, stream) = match self.dial(address, &hello, Some(pair.peer), DIAL_TIMEOUT)? {
                Ok((answer, stream)) => (answer, Some(stream)),
                Err(DialError::Refused { reply, .. }) if reply.status == HelloStatus::Greeted => (*reply, None),
                Err(DialError::Refused { reply, .. })
                    if reply.status == HelloStatus::ShardCountDiffers
                        && reply.facts.is_some()
                        && reply.shard_count as usize != pair.peer.shards =>
                {
                    Pair::check_counts(senders.len(), reply.shard_count as usize)?;
                    return Err(DialFailure::ShardCountDiffers(reply.shard_count as usize));
                }
                Err(error) => {
                    // This node can tell which of the two data directories is wrong, or that the peer is too old.
                    if let DialError::Refused { reply, .. } = &error
                        && matches!(reply.status, HelloStatus::OtherIncarnation | HelloStatus::ShardCountDiffers)
                    {
                        judge_reply(reply, node, self.peers.founding(), self.peers.known(node).as_ref())?;
                    }
                    if let DialError::Refused { reply, .. } = &error
                        && reply.status == HelloStatus::UnknownNode
                        && error.to_string().contains(FORGOTTEN)
                    {
                        self.shard_table.set_forgotten();
                    }
                    return Err(error.into());
                }
            };
            let said = PeerIdentity {
                node,
                incarnation: answer.incarnation,
                boot: answer.boot,
                founder: answer.founder,
                replica: answer.replica,
                knows: answer.target_replica,
            };
            let founding = self.peers.founding();
            let founders = answer.facts.unwrap_or_default().founders;
            let is_of_cluster = self.check_founders(node, &founders);
            let met = self.peers.meet(&self.me(pair.own), &said, |known| {
                judge_reply(&answer, node, founding, known)?;
                is_of_cluster?;
                self.presence.reject_twin(node, answer.incarnation, known)
            })?;
            self.found(pair.own, met, senders);
            self.founders.learn(&founders, &self.peers);
            if let Some(stream) = stream {
                self.presence.on_handshake(node, &stream);
                let said = PeerHandshake {
                    version: answer.version_max,
                    boot: answer.boot,
                    log: answer.replica,
                    rules: &answer.rules,
                    seen_log: answer.seen_replica,
                    seen: answer.wal_sequence_seen,
                };
                return Ok((self.peer_hello(pair, said), stream));
            }
        }
        Err(DialFailure::Transient(format!("node {node} keeps restarting the handshake")))
    }

    fn dial_as_caller(&self, node: NodeId, address: SocketAddr) -> Result<Socket, RpcError> {
        let unreachable = |why: &dyn std::fmt::Display| RpcError::Unreachable(why.to_string());
        let hello = Hello { role: Role::Caller, node: self.config.node, ..client_hello(self.cluster, node, 0, 1) };
        let dialed = self.dial(address, &hello, None, DIAL_TIMEOUT).map_err(|error| unreachable(&error))?;
        let (reply, socket) = dialed.map_err(|error| unreachable(&error))?;
        if reply.facts.is_some() { Ok(socket) } else { Err(RpcError::NeedsUpgrade) }
    }

    fn hello(&self, node: NodeId, Pair { own: shard, peer }: Pair) -> Hello {
        let me = self.me(shard);
        let (seen_replica, wal_sequence_seen) = self.seen[shard].of(node, peer).unwrap_or_default();
        Hello {
            role: Role::Peer,
            version_min: PROTOCOL_VERSION_MIN,
            version_max: PROTOCOL_VERSION_MAX,
            cluster: self.cluster,
            node: self.config.node,
            incarnation: self.directory.incarnation(),
            boot: self.directory.boot(),
            target_node: node,
            target_incarnation: self.peers.known(node).map_or(0, |known| known.incarnation),
            shard: shard as u32,
            shard_count: self.config.shards as u32,
            first_shards: self.config.first_shards() as u32,
            groups: self.config.groups as u32,
            phase_2: self.config.phase_2,
            replacement: self.directory.is_replacement(),
            founder: me.founder,
            founding: self.peers.founding(),
            replica: me.replica,
            rules: self.directory.rules(shard),
            target_replica: self.peers.founder(node, shard),
            seen_replica,
            wal_sequence_seen,
        }
    }
}

impl Network for Shared {
    fn dial_for_calls(&self, node: NodeId) -> Result<Socket, RpcError> {
        let address = match self.address_of(node) {
            Some(address) if node != self.config.node => address,
            _ => return Err(RpcError::Unreachable("it is this node, or not a member of the cluster".into())),
        };
        if let Some(seen_at) = self.presence.seen_at(Member { node, address })
            && let Ok(socket) = self.dial_as_caller(node, seen_at)
        {
            return Ok(socket);
        }
        let advertised = self.advertised.lock().expect("no holder panics").get(&node).copied();
        let (first, second) = match advertised {
            Some(advertised) if advertised.has_moved => (advertised.address, Some(address)),
            _ => (address, advertised.map(|advertised| advertised.address)),
        };
        match (self.dial_as_caller(node, first), second) {
            (Err(error @ RpcError::Unreachable(_)), Some(second)) => self.dial_as_caller(node, second).or(Err(error)),
            (dialled, _) => dialled,
        }
    }

    fn connector(&self) -> Connector {
        let mut cluster = self.config.cluster();
        cluster.members = self.members();
        // Behind NAT, this node cannot reach the address that it advertises.
        if let Some(mut listen) = self.config.listen
            && let Some(own) = cluster.members.iter_mut().find(|member| member.node == self.config.node)
        {
            if listen.ip().is_unspecified() {
                listen.set_ip(if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
            }
            own.address = listen;
        }
        let founders = self.founders.current(&self.peers);
        Connector::of_node(cluster, self.config.node, self.tls.clone(), self.transport.clone(), founders)
    }

    fn admits(&self, node: NodeId, proof: Option<&Proof>) -> bool {
        if self.address_of(node).is_none() {
            return false;
        }
        match (&self.tls, proof) {
            (Some(tls), Some(proof)) => !tls.is_revoked(proof),
            _ => true,
        }
    }
}

fn ago(ns: u64) -> String {
    format!("{} ago", time_text(Duration::from_nanos(ns)))
}

/// Why there is no connection to a peer.
#[derive(Debug, thiserror::Error)]
enum DialFailure {
    /// One node rejects the other, and retrying will not help.
    #[error("{0}")]
    Refused(String),
    /// A transient failure.
    #[error("{0}")]
    Transient(String),
    /// The peer has this many shards.
    #[error("it has {0} shards")]
    ShardCountDiffers(usize),
}

impl From<DialError> for DialFailure {
    fn from(error: DialError) -> Self {
        match &error {
            DialError::Refused { reply, .. } if reply.status != HelloStatus::Busy => Self::Refused(error.to_string()),
            DialError::Handshake { source, .. } if source.is_denial() => Self::Refused(error.to_string()),
            _ => Self::Transient(error.to_string()),
        }
    }
}

impl From<io::Error> for DialFailure {
    fn from(error: io::Error) -> Self {
        Self::Transient(error.to_string())
    }
}

impl From<Refusal> for DialFailure {
    fn from(refusal: Refusal) -> Self {
        match refusal.status {
            HelloStatus::Busy => Self::Transient(refusal.text),
            _ => Self::Refused(refusal.text),
        }
    }
}

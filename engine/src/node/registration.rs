//! Node registration ("introductions" in the public API). A dedicated thread persists registrations before they take
//! effect, and also serves node-level status queries, so that no shard blocks on these files.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use super::{DNS_TIMEOUT, Node, Shared, spawn};
use crate::api::outcome::{NodeId, Overload, Rejection};
use crate::config::introductions::{Introductions, RegisterError, RegisterOutcome};
use crate::config::{Member, hosts};
use crate::node::dialers::{DialerEvent, Dialers};
use crate::node::mailbox::{Mail, MailSender};
use crate::protocol::log_requests::LogReply;

/// The callback for a registration's outcome.
pub(crate) type RegisterReply = Box<dyn FnOnce(RegisterOutcome) + Send>;

/// The capacity of the registration thread's queue.
const QUEUE_MAX: usize = 64;
/// How often registrations that could not be stored are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A message to the registration thread.
pub(crate) enum RegistrarMessage {
    /// A caller registers a node, which may be a witness.
    Register { member: Member, witness: bool, reply: RegisterReply },
    /// A peer gossips all registrations or addresses that it knows.
    Gossip(Introductions),
    /// A status query about this node.
    Query(StatusQuery, Box<dyn FnOnce(LogReply) + Send>),
    /// The node is stopping.
    Stop,
}

/// A status query about the whole node.
pub(crate) enum StatusQuery {
    /// The state of the node's peer connections.
    Peers,
    /// The node's health. The shard that received the query adds its mode for small WAL writes (`lone_write`).
    Health { lone_write: &'static str },
}

/// The sender for the registration thread.
#[derive(Clone)]
pub(crate) struct Registrar(SyncSender<RegistrarMessage>);

impl Registrar {
    pub(crate) fn new() -> (Self, Receiver<RegistrarMessage>) {
        let (send, receive) = mpsc::sync_channel(QUEUE_MAX);
        (Self(send), receive)
    }

    /// Queues a message without blocking. If the queue is full, gossip is dropped: the peer resends it on its next
    /// connection.
    pub(crate) fn send(&self, message: RegistrarMessage) {
        match self.0.try_send(message) {
            Ok(()) | Err(TrySendError::Disconnected(_)) => {}
            Err(TrySendError::Full(RegistrarMessage::Register { reply, .. })) => {
                reply(Err(Overload::Shard.rejection().into()));
            }
            Err(TrySendError::Full(RegistrarMessage::Query(_, reply))) => {
                reply(LogReply::Failed { text: Overload::Shard.rejection().to_string() });
            }
            Err(TrySendError::Full(_)) => {
                tracing::warn!(
                    "the node registration queue is full: ignoring a peer's registrations until it reconnects"
                );
            }
        }
    }

    /// Stops the thread once it has drained the queue.
    pub(crate) fn stop(&self) {
        let _ = self.0.send(RegistrarMessage::Stop);
    }
}

impl Node {
    /// Starts the registration thread.
    pub(super) fn start_registrar(&mut self, queue: Receiver<RegistrarMessage>) {
        let shared = Arc::clone(&self.shared);
        let senders = self.senders.clone();
        let dialers = Arc::clone(&self.dialers);
        let reports = Arc::clone(&self.handle.reports);
        shared.remove_unregistered(&shared.introduced.now(), &dialers);
        self.threads.push(spawn("synod-introducer", move || {
            // Peers send their registrations only once, and a full disk may have room later.
            let mut unstored: Option<Introductions> = None;
            let mut tried = Instant::now();
            loop {
                let wait =
                    if unstored.is_none() { Duration::MAX } else { RETRY_INTERVAL.saturating_sub(tried.elapsed()) };
                let next = match queue.recv_timeout(wait) {
                    Ok(next) => next,
                    Err(RecvTimeoutError::Timeout) => RegistrarMessage::Gossip(Introductions::default()),
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                match next {
                    RegistrarMessage::Register { member, witness, reply } => {
                        reply(shared.introduce(member, witness, &senders, &dialers));
                    }
                    RegistrarMessage::Gossip(heard) => {
                        let is_retry = unstored.is_some();
                        let pending = unstored.get_or_insert_default();
                        pending.merge_all(&heard);
                        tried = Instant::now();
                        match shared.merge_gossip(pending, &senders, &dialers) {
                            Ok(()) => unstored = None,
                            Err(_) if is_retry => {}
                            Err(error) => tracing::error!(error, "cannot store the nodes' addresses: retrying"),
                        }
                    }
                    RegistrarMessage::Query(query, reply) => reply(match query {
                        StatusQuery::Peers => LogReply::Peers { peers: shared.peer_infos() },
                        StatusQuery::Health { lone_write } => {
                            LogReply::Health { health: shared.health(&senders, &reports, lone_write) }
                        }
                    }),
                    RegistrarMessage::Stop => return,
                }
            }
        }));
    }
}

impl Shared {
    /// A member's current address; `None` once it is unregistered.
    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.members().into_iter().find(|member| member.node == node).map(|member| member.address)
    }

    /// Stops dialing and accepting unregistered nodes, and revokes their certificates. Returns those that were members.
    fn remove_unregistered(&self, known: &Introductions, dialers: &Dialers) -> Vec<NodeId> {
        if known.is_forgotten(self.config.node) {
            self.shard_table.set_forgotten();
        }
        let is_gone = |node| node != self.config.node && known.is_forgotten(node);
        for node in known.list().iter().map(|registration| registration.node).filter(|node| is_gone(*node)) {
            for tls in self.tls.iter() {
                tls.forget(node);
            }
            dialers.notify(node, DialerEvent::Stop);
        }
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        members.extract_if(.., |member| is_gone(member.node)).map(|member| member.node).collect()
    }

    /// Starts a dialer for every member that has none.
    pub(super) fn start_dialers(self: &Arc<Self>, dialers: &Dialers, senders: &[MailSender]) {
        let other = |member: &Member| member.node != self.config.node;
        for Member { node, .. } in self.members().into_iter().filter(other) {
            dialers.start(node, |news| {
                let shared = Arc::clone(self);
                let senders = senders.to_vec();
                crate::platform::threads::spawn(&format!("synod-dial-{node}"), move || {
                    shared.keep_connected(node, &news, &senders)
                })
            });
        }
    }

    /// Registers a node for a caller. The registration is durable before it takes effect.
    fn introduce(
        self: &Arc<Self>,
        member: Member,
        witness: bool,
        senders: &[MailSender],
        dialers: &Dialers,
    ) -> RegisterOutcome {
        if self.stopping.load(Ordering::Relaxed) {
            return Err(Rejection::Stopping.into());
        }
        let named = member.address;
        let member = hosts::resolve_member(member, DNS_TIMEOUT).map_err(|_| RegisterError::NoAddress(named))?;
        let change = self.introduced.change(|known| known.introduce(&self.config, member, witness));
        let change = change.map_err(|error| RegisterError::NotKept(error.to_string()))?;
        if change.has_changed {
            self.update_members(senders, dialers);
        }
        change.result
    }

    /// Merges a peer's gossip, and updates this node's own entry in the address book.
    fn merge_gossip(
        self: &Arc<Self>,
        heard: &Introductions,
        senders: &[MailSender],
        dialers: &Dialers,
    ) -> Result<(), String> {
        let change = self.introduced.change(|known| {
            known.merge_all(heard);
            known.advertise(&self.config);
        });
        let change = change.map_err(|error| error.to_string())?;
        if change.has_changed {
            self.update_members(senders, dialers);
        }
        Ok(())
    }

    /// Updates the members: adds the registered nodes, and removes the unregistered ones.
    fn update_members(self: &Arc<Self>, senders: &[MailSender], dialers: &Dialers) {
        let known = self.introduced.now();
        known.warn_of_conflicts(&self.config);
        let forgotten = self.remove_unregistered(&known, dialers);
        if !forgotten.is_empty() {
            tracing::info!(nodes = ?forgotten, "nodes are forgotten");
        }
        let members = known.members(&self.config);
        let before = self.members();
        for Member { node, address } in members.iter().filter(|member| !before.contains(member)) {
            tracing::info!(node, address = hosts::show(*address), "a node is new, or has a new address");
        }
        for sender in senders.iter() {
            sender.send_wait(Mail::Revoked);
        }
        // A shard must know a peer before it gets a connection to it.
        for sender in senders.iter() {
            sender.send_wait(Mail::Registrations(known.clone()));
        }
        *self.members.write().unwrap_or_else(PoisonError::into_inner) = members;
        self.start_dialers(dialers, senders);
    }
}

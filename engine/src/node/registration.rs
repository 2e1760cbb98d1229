//! Node registration ("introductions" in the public API). A dedicated thread persists registrations before they take
//! effect, and also serves node-level status queries, so that no shard blocks on these files.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::sync::{Arc, PoisonError};

use super::{LOOK_UP_TIMEOUT, Node, Shared, spawn};
use crate::api::outcome::{NodeId, Overload, Rejection};
use crate::client::log_requests::LogReply;
use crate::config::introductions::{IntroduceError, IntroduceOutcome, Introduction, Introductions};
use crate::config::{Config, Member, hosts};
use crate::node::dialers::{Dialers, News};
use crate::node::mailbox::{Mail, Post};

/// The callback for a registration's outcome.
pub(crate) type IntroduceReply = Box<dyn FnOnce(IntroduceOutcome) + Send>;

/// The capacity of the registration thread's queue.
const INTRODUCING_MAX: usize = 64;

/// A message to the registration thread.
pub(crate) enum Introducing {
    /// A caller registers a node, which may be a witness.
    Asked { member: Member, witness: bool, reply: IntroduceReply },
    /// A peer gossips all registrations that it knows.
    Heard(Vec<Introduction>),
    /// A status query about this node.
    Question(Question, Box<dyn FnOnce(LogReply) + Send>),
    /// The node is stopping.
    Stop,
}

/// A status query about the whole node.
pub(crate) enum Question {
    /// The state of its peer connections.
    Peers,
    /// Its health. The shard that received the query adds its `lone_write` mode.
    Health { lone_write: &'static str },
}

/// The sender for the registration thread.
#[derive(Clone)]
pub(crate) struct Introducer(SyncSender<Introducing>);

impl Introducer {
    pub(crate) fn new() -> (Self, Receiver<Introducing>) {
        let (send, receive) = mpsc::sync_channel(INTRODUCING_MAX);
        (Self(send), receive)
    }

    /// Queues a message without blocking. If the queue is full, gossip is dropped: the peer resends it on its next
    /// connection.
    pub(crate) fn take(&self, introducing: Introducing) {
        match self.0.try_send(introducing) {
            Ok(()) | Err(TrySendError::Disconnected(_)) => {}
            Err(TrySendError::Full(Introducing::Asked { reply, .. })) => {
                reply(Err(Overload::Shard.rejection().into()));
            }
            Err(TrySendError::Full(Introducing::Question(_, reply))) => {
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
        let _ = self.0.send(Introducing::Stop);
    }
}

impl Node {
    /// Starts the registration thread.
    pub(super) fn start_introducer(&mut self, introducing: Receiver<Introducing>) {
        let (shared, posts) = (Arc::clone(&self.shared), self.posts.clone());
        let (dialers, reports) = (Arc::clone(&self.dialers), Arc::clone(&self.handle.reports));
        shared.shut_out(&shared.introduced.now(), &dialers);
        self.threads.push(spawn("synod-introducer", move || {
            while let Ok(next) = introducing.recv() {
                match next {
                    Introducing::Asked { member, witness, reply } => {
                        reply(shared.introduce(member, witness, &posts, &dialers));
                    }
                    Introducing::Heard(list) => shared.hear(&list, &posts, &dialers),
                    Introducing::Question(question, reply) => reply(match question {
                        Question::Peers => LogReply::Peers { peers: shared.peer_infos() },
                        Question::Health { lone_write } => {
                            let mut health = shared.health(&posts, lone_write);
                            health.problems.extend(reports.merged().problems);
                            LogReply::Health { health }
                        }
                    }),
                    Introducing::Stop => return,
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
    fn shut_out(&self, known: &Introductions, dialers: &Dialers) -> Vec<NodeId> {
        let is_gone = |node| node != self.config.node && known.is_forgotten(node);
        for node in known.list().iter().map(|of| of.node).filter(|node| is_gone(*node)) {
            self.tls.iter().for_each(|tls| tls.forget(node));
            dialers.tell(node, News::Stop);
        }
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        members.extract_if(.., |member| is_gone(member.node)).map(|member| member.node).collect()
    }

    /// Starts a dialer for every member that has none.
    pub(super) fn start_dialers(self: &Arc<Self>, dialers: &Dialers, posts: &[Post]) {
        let other = |member: &Member| member.node != self.config.node;
        for Member { node, .. } in self.members().into_iter().filter(other) {
            dialers.start(node, |news| {
                let (shared, posts) = (Arc::clone(self), posts.to_vec());
                spawn(&format!("synod-dial-{node}"), move || shared.keep_connected(node, &news, &posts))
            });
        }
    }

    /// Registers a node for a caller. The registration is durable before it takes effect.
    fn introduce(
        self: &Arc<Self>,
        member: Member,
        witness: bool,
        posts: &[Post],
        dialers: &Dialers,
    ) -> IntroduceOutcome {
        if self.stopping.load(Ordering::Relaxed) {
            return Err(Rejection::Stopping.into());
        }
        let named = member.address;
        let member = hosts::looked_up(member, LOOK_UP_TIMEOUT).map_err(|_| IntroduceError::NoAddress(named))?;
        let changed = self.introduced.change(|known| known.introduce(&self.config, member, witness));
        let (outcome, changed) = changed.map_err(|error| IntroduceError::NotKept(error.to_string()))?;
        if changed {
            self.follow_introductions(posts, dialers);
        }
        outcome
    }

    /// Merges the registrations gossiped by a peer.
    fn hear(self: &Arc<Self>, list: &[Introduction], posts: &[Post], dialers: &Dialers) {
        match self.introduced.change(|known| known.merge(list)) {
            Ok(((), true)) => self.follow_introductions(posts, dialers),
            Ok(((), false)) => {}
            Err(error) => tracing::error!(%error, "cannot persist the node registrations received from a peer"),
        }
    }

    /// Updates the members: adds the registered nodes, and removes the unregistered ones.
    fn follow_introductions(self: &Arc<Self>, posts: &[Post], dialers: &Dialers) {
        let known = self.introduced.now();
        known.warn_of_conflicts(&self.config);
        let forgotten = self.shut_out(&known, dialers);
        if forgotten.is_empty() {
            let introduced: Vec<_> = known.list().iter().filter(|of| !of.is_tombstone()).collect();
            tracing::info!(?introduced, "nodes were registered");
        } else {
            tracing::info!(nodes = ?forgotten, "nodes are forgotten");
        }
        posts.iter().for_each(|post| post.send_wait(Mail::Revoked));
        // A shard must know a peer before it gets a connection to it.
        posts.iter().for_each(|post| post.send_wait(Mail::Introduced(known.list().to_vec())));
        *self.members.write().unwrap_or_else(PoisonError::into_inner) = members(&self.config, &known);
        self.start_dialers(dialers, posts);
    }
}

/// The configured and registered members.
pub(super) fn members(config: &Config, introduced: &Introductions) -> Vec<Member> {
    introduced.members(config).collect()
}

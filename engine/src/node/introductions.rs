//! How a node acts on introductions, and whom it dials. The shards pass them on to a thread that makes them durable first, and
//! also questions about other nodes: no shard waits for the files with the answers.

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

/// Takes the answer for the caller that introduces a node.
pub(crate) type IntroduceReply = Box<dyn FnOnce(IntroduceOutcome) + Send>;

/// Introductions that wait to be stored.
const INTRODUCING_MAX: usize = 64;

/// An introduction that comes in.
pub(crate) enum Introducing {
    /// A caller introduces a node, which may be a witness.
    Asked { member: Member, witness: bool, reply: IntroduceReply },
    /// Another node sends everything it knows.
    Heard(Vec<Introduction>),
    /// A caller asks about this node.
    Question(Question, Box<dyn FnOnce(LogReply) + Send>),
    /// The node is stopping.
    Stop,
}

/// What callers ask of a node as a whole.
pub(crate) enum Question {
    /// Which other nodes it is connected to.
    Peers,
    /// How it is. The shard that was asked adds how it writes.
    Health { lone_write: &'static str },
}

/// The sending end.
#[derive(Clone)]
pub(crate) struct Introducer(SyncSender<Introducing>);

impl Introducer {
    /// The two ends.
    pub(crate) fn new() -> (Self, Receiver<Introducing>) {
        let (send, receive) = mpsc::sync_channel(INTRODUCING_MAX);
        (Self(send), receive)
    }

    /// Passes an introduction on, if there is room. One that came from another node may be dropped, since it is sent again
    /// with the next connection.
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
                tracing::warn!("too many introductions at once: what another node knows is not taken over yet");
            }
        }
    }

    /// Ends the receiver, once it has done what is waiting.
    pub(crate) fn stop(&self) {
        let _ = self.0.send(Introducing::Stop);
    }
}

impl Node {
    /// Starts the thread that handles introductions.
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
    /// Where a member currently listens; `None` once it is forgotten.
    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.members().into_iter().find(|member| member.node == node).map(|member| member.address)
    }

    /// Stops dialing and accepting the forgotten nodes, and revokes their certificates. Returns those that were members.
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

    /// A caller introduces a node. The introduction is durable before the node acts on it.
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

    /// Another node says which nodes it knows.
    fn hear(self: &Arc<Self>, list: &[Introduction], posts: &[Post], dialers: &Dialers) {
        match self.introduced.change(|known| known.merge(list)) {
            Ok(((), true)) => self.follow_introductions(posts, dialers),
            Ok(((), false)) => {}
            Err(error) => tracing::error!(%error, "what another node knows of introduced nodes cannot be kept"),
        }
    }

    /// Makes all introduced nodes members, and ends the membership of the forgotten ones.
    fn follow_introductions(self: &Arc<Self>, posts: &[Post], dialers: &Dialers) {
        let known = self.introduced.now();
        known.warn_of_conflicts(&self.config);
        let forgotten = self.shut_out(&known, dialers);
        if forgotten.is_empty() {
            let introduced: Vec<_> = known.list().iter().filter(|of| !of.is_tombstone()).collect();
            tracing::info!(?introduced, "nodes were introduced");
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

/// The members of a node with this config.
pub(super) fn members(config: &Config, introduced: &Introductions) -> Vec<Member> {
    introduced.members(config).collect()
}

//! The listener's end of a handshake: admits or rejects a peer, a caller or a client, and passes it to its shard.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use synod_transport::hello::{
    ClusterFacts, Extension, Founders, Hello, HelloReply, HelloStatus, Identity, PROTOCOL_VERSION_MAX, Refusal,
    ReplicaRule, Role, judge, judge_release,
};
use synod_transport::net::listen::reply;
use synod_transport::net::socket::Socket;
use synod_transport::tls::{Access, Principal};

use super::Shared;
use super::calls::Calls;
use super::dialers::DialerEvent;
use super::mailbox::{Mail, MailSender};
use super::shard_pairs::Pair;
use crate::api::outcome::NodeId;
use crate::api::shard_map::ReplicaIds;
use crate::clock::now_ns;
use crate::config::Member;
use crate::data_dir::bootstrap::attach_registrations;
use crate::data_dir::peers::{Contact, LocalIdentity};
use crate::shard::peers::peer::PeerHello;

/// Part of the refusal of a forgotten node or of its certificate. That node matches the text, so it must not change.
pub(super) const FORGOTTEN: &str = "the cluster has forgotten";

/// The fields of a peer's handshake message that describe its shard.
pub(super) struct PeerHandshake<'a> {
    pub(super) version: u16,
    pub(super) boot: u64,
    pub(super) log: u128,
    pub(super) rules: &'a [ReplicaRule],
    /// The id of this node's WAL that `seen` refers to, or 0.
    pub(super) seen_log: u128,
    pub(super) seen: u64,
}

impl Shared {
    fn identity<'a>(&self, members: &'a [NodeId]) -> Identity<'a> {
        Identity {
            cluster: self.cluster,
            node: self.config.node,
            incarnation: self.directory.incarnation(),
            replacement: self.directory.is_replacement(),
            founding: self.peers.founding(),
            shard_count: self.config.shards as u32,
            first_shards: self.config.first_shards() as u32,
            groups: self.config.groups as u32,
            phase_2: self.config.phase_2,
            members,
        }
    }

    /// This node's identity in a handshake for `shard`.
    pub(super) fn me(&self, shard: usize) -> LocalIdentity {
        let founder = self.directory.is_founder(shard) && self.peers.is_initial_member();
        LocalIdentity { shard, replica: self.directory.log_id(shard), founder }
    }

    /// Converts a peer's handshake for the shard, including the highest sequence number it saw of this node's WAL.
    pub(super) fn peer_hello(&self, Pair { own: shard, peer }: Pair, said: PeerHandshake<'_>) -> PeerHello {
        let PeerHandshake { version, boot, log, rules, seen_log, seen } = said;
        let names = ReplicaIds::of_shard((peer.shard, peer.shards), log, rules);
        // If the peer saw more of a former WAL than resharding copied from it, this node has lost votes.
        let lost = match self.directory.past_end(seen_log) {
            Some(end) if !self.directory.is_renewed(shard) && seen > end => Some((end, seen)),
            _ => None,
        };
        let seen = if seen_log == self.directory.log_id(shard) { seen } else { 0 };
        PeerHello { shard: peer, version, boot, log, replica_ids: names, seen, lost }
    }

    pub(super) fn members(&self) -> Vec<Member> {
        // The list is valid even if a writer panicked.
        self.members.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Responds to a handshake (hello) and passes the connection to its shard. Returns news for the peer's dialer.
    pub(super) fn welcome(
        &self,
        hello: &Hello,
        extension: Extension<'_>,
        stream: Socket,
        senders: &[MailSender],
        calls: &Arc<Calls>,
    ) -> Option<DialerEvent> {
        let pair = Pair::requested(hello, extension.target, senders.len());
        let shard = pair.own;
        let met = match self.judge(hello, extension, pair) {
            Ok(met) => met,
            Err(refusal) => {
                // Not worth logging: this is how a dialer discovers the shard count.
                let is_question = refusal.status == HelloStatus::ShardCountDiffers;
                if !is_question && !hello.is_inquiry() && self.count_rejection(&refusal.text) {
                    tracing::warn!(node = hello.node, reason = refusal.text, "a connection is refused");
                }
                let mut answer = self.answer(pair, hello.node, 0, refusal, None);
                if hello.is_inquiry() && hello.cluster == self.cluster {
                    attach_registrations(&mut answer, &self.introduced.now(), &self.config);
                }
                // Best effort: the connection is closed in any case.
                let _ = reply(&stream, &answer);
                let is_unproven = hello.role == Role::Peer && answer.status == HelloStatus::OlderVersion;
                return is_unproven.then_some(DialerEvent::CallBack(pair));
            }
        };
        let greet = met.as_ref().is_some_and(|met| met.greet);
        let status = if greet { HelloStatus::Greeted } else { HelloStatus::Ok };
        let text = if greet { "dial again and include this node's replica id".into() } else { String::new() };
        let founder = met.as_ref().map_or(0, |met| met.founder);
        let sought = self.members().into_iter().find(|member| member.node == extension.sought_node);
        let sought_at = sought.and_then(|member| self.presence.seen_at(member));
        let answer = self.answer(pair, hello.node, founder, Refusal { status, text }, sought_at);
        let answered = reply(&stream, &answer);
        match met {
            Some(met) => {
                // The peer's identity is already persisted, even if the reply failed.
                self.found(shard, met, senders);
                self.founders.learn(&extension.founders, &self.peers);
                self.presence.on_handshake(hello.node, &stream);
                if answered.is_ok() && !greet {
                    let said = PeerHandshake {
                        version: hello.version_max,
                        boot: hello.boot,
                        log: hello.replica,
                        rules: &hello.rules,
                        seen_log: hello.seen_replica,
                        seen: hello.wal_sequence_seen,
                    };
                    let peer = self.peer_hello(pair, said);
                    senders[shard].send(Mail::Peer { node: hello.node, stream, peer: Box::new(peer) }).ok()?;
                    return (!extension.address.is_empty())
                        .then(|| DialerEvent::Advertised(extension.address.to_owned()));
                }
            }
            None if answered.is_err() => {}
            None if hello.role == Role::Caller => calls.accept(hello.node, stream),
            None => {
                let access = self.access_of(hello, &stream);
                drop(senders[shard].send(Mail::Client { stream, access }));
            }
        }
        None
    }

    /// A client's role. A member that calls under its own id may do all, as it could with a peer's messages.
    fn access_of(&self, hello: &Hello, stream: &Socket) -> Option<Access> {
        match stream.proof().map(|proof| proof.principal) {
            // Plaintext connections are unauthenticated, so they get full access.
            None => Some(Access::Admin),
            Some(Principal::Node(node)) if node == hello.node => self.address_of(node).map(|_| Access::Admin),
            Some(principal) => principal.access(),
        }
    }

    /// Counts a rejected connection, and returns whether to log it.
    pub(super) fn count_rejection(&self, reason: &str) -> bool {
        self.refused.fetch_add(1, Ordering::Relaxed);
        self.refusals.should_log(reason, now_ns())
    }

    /// Validates a handshake. Persists the identity of an accepted peer, but not of a client or an RPC caller.
    fn judge(&self, hello: &Hello, extension: Extension<'_>, pair: Pair) -> Result<Option<Contact>, Refusal> {
        if self.stopping.load(Ordering::Relaxed) {
            return Err(Refusal { status: HelloStatus::Busy, text: "the node is stopping".into() });
        }
        let members: Vec<NodeId> = self.members().iter().map(|member| member.node).collect();
        let identity = self.identity(&members);
        if hello.role != Role::Peer {
            judge(hello, &identity, None)?;
            return Ok(None);
        }
        if !members.contains(&hello.node) && self.introduced.now().is_forgotten(hello.node) {
            let text = format!("{FORGOTTEN} node {}: stop it, and delete its directory", hello.node);
            return Err(Refusal { status: HelloStatus::UnknownNode, text });
        }
        self.reject_clone(hello)?;
        // `Pair::check` validates the shard counts.
        let identity = Identity { shard_count: hello.shard_count, ..identity };
        if hello.is_inquiry() && hello.cluster == self.cluster {
            self.presence.reject_twin(hello.node, hello.incarnation, self.peers.known(hello.node).as_ref())?;
        }
        // The table of peers is locked during the judgement.
        let is_of_cluster = self.check_founders(hello.node, &extension.founders);
        let judge = |known: Option<&_>| {
            judge(hello, &identity, known)?;
            judge_release(hello, &extension)?;
            is_of_cluster?;
            self.presence.reject_twin(hello.node, hello.incarnation, known)?;
            pair.check(extension.target, self.config.shards)
        };
        self.peers.meet(&self.me(pair.own), &hello.into(), judge).map(Some)
    }

    /// Rejects a peer of another cluster that has this cluster's id.
    pub(super) fn check_founders(&self, node: NodeId, presented: &Founders) -> Result<(), Refusal> {
        let own = self.founders.current(&self.peers);
        if !(own.is_settled() && presented.is_settled() && own.excludes(presented)) {
            return Ok(());
        }
        let text = format!(
            "nodes {node} and {} belong to two clusters that have the same id: check their addresses and volumes",
            self.config.node
        );
        Err(Refusal { status: HelloStatus::ForeignCluster, text })
    }

    fn answer(
        &self,
        Pair { own: shard, peer }: Pair,
        node: NodeId,
        target_replica: u128,
        verdict: Refusal,
        sought_at: Option<SocketAddr>,
    ) -> HelloReply {
        let me = self.me(shard);
        let (seen_replica, wal_sequence_seen) = self.seen[shard].of(node, peer).unwrap_or_default();
        HelloReply {
            status: verdict.status,
            version_max: PROTOCOL_VERSION_MAX,
            node: self.config.node,
            incarnation: self.directory.incarnation(),
            boot: self.directory.boot(),
            shard_count: self.config.shards as u32,
            first_shards: self.config.first_shards() as u32,
            replacement: self.directory.is_replacement(),
            founder: me.founder,
            founding: self.peers.founding(),
            replica: me.replica,
            rules: self.directory.rules(shard),
            target_replica,
            seen_replica,
            wal_sequence_seen,
            text: verdict.text,
            registrations: Vec::new(),
            facts: Some(ClusterFacts {
                groups: self.config.groups as u32,
                phase_2: self.config.phase_2,
                dialer_is_witness: self.config.is_witness(node) || self.introduced.now().is_witness(node),
                founders: self.founders.current(&self.peers),
                sought_at,
            }),
        }
    }

    /// Sends a shard the cluster's initial members, if this handshake was with the last one not yet contacted.
    pub(super) fn found(&self, shard: usize, met: Contact, senders: &[MailSender]) {
        if let Some(genesis) = met.genesis {
            tracing::info!(shard, "all members have met: the shard's groups begin");
            senders[shard].send_wait(Mail::Genesis(shard, genesis));
        }
    }
}

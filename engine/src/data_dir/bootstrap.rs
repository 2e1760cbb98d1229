//! Decides, from its peers' responses, which kind of data directory a node with an empty volume creates. Sans-IO.
//!
//! Empty volumes never create a cluster: a node becomes a founder here only beside one that is a founder already.
//!
//! The votes do not depend on this decision: an initial member votes only after mutual contact with all others
//! ([`peers`](super::peers)), and any other replica only once a quorum has added it. A wrong decision would leave a
//! node that never becomes a voter, or retire a data directory that is still needed. `peers/tests/bootstrap.rs`
//! model-checks three nodes.

use synod_transport::hello::{
    ClusterFacts, Hello, HelloReply, HelloStatus, Identity, REPLY_REGISTRATIONS_BYTES_MAX, Role, judge,
};

use super::peers::digest;
use crate::api::outcome::NodeId;
use crate::codec::wire::registrations;
use crate::config::introductions::{Introductions, NodeRegistration};
use crate::config::{Config, Member, hosts};

/// How a data directory enters its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Origin {
    /// The node is an initial member of a new cluster.
    #[doc(alias = "InitialMember")]
    Founder,
    /// The node joins an existing cluster, with a new node id.
    Joiner,
    /// The data directory replaces a lost one.
    Replacement,
}

/// A peer's response when a node with an empty volume asks what the peer knows of it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Answer {
    /// The peer has no data directory either.
    Empty,
    /// The peer is an initial member, still waiting for first contact with this node.
    Founding,
    /// The peer is part of a cluster that has begun, has never seen this node, and does not expect it as an initial member.
    Established,
    /// The peer does not expect this node either, but has never been part of a cluster.
    Stray,
    /// The peer has seen an earlier data directory of this node.
    KnowsNode,
}

/// Why no data directory can be created yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Undecided {
    /// A peer that has not responded may know this node.
    Unanswered,
    /// The config lists no other member, although the cluster may have grown since.
    Alone,
    /// All members are empty: either no operator has created the cluster yet, or they have all lost their volumes.
    AllEmpty,
    /// No cluster has begun, and a member's data directory keeps one from beginning with this node.
    Stray,
    /// Too few peers are running to make a replacement node a voter. Until enough are, the old volume may be needed.
    NoMajority,
}

/// Decides from the other members' responses how this node enters the cluster; `None` stands for no response.
pub(crate) fn decide(answers: &[Option<Answer>]) -> Result<Origin, Undecided> {
    let count = |answer| answers.iter().filter(|of| **of == answer).count();
    let silent = count(None);
    if answers.is_empty() {
        Err(Undecided::Alone)
    } else if count(Some(Answer::KnowsNode)) > 0 {
        // A peer that waits for this node has no vote: every voter of a new cluster has met all initial members.
        let running = count(Some(Answer::KnowsNode)) + count(Some(Answer::Established));
        if 2 * running > answers.len() + 1 { Ok(Origin::Replacement) } else { Err(Undecided::NoMajority) }
    } else if count(Some(Answer::Established)) > silent {
        Ok(Origin::Joiner)
    } else if silent > 0 {
        Err(Undecided::Unanswered)
    } else if count(Some(Answer::Stray)) > 0 {
        Err(Undecided::Stray)
    } else if count(Some(Answer::Founding)) > 0 {
        Ok(Origin::Founder)
    } else {
        Err(Undecided::AllEmpty)
    }
}

/// Adds the nodes that a running node knows to its reply to an inquiry: the inquirer's config may lack some.
pub(crate) fn attach_registrations(reply: &mut HelloReply, known: &Introductions, config: &Config) {
    let mut list = known.list().to_vec();
    for Member { node, address } in known.members(config) {
        let is_listed = list.iter().any(|entry| entry.node == node);
        if let Some(address) = hosts::known(address).filter(|at| !is_listed && !at.ip().is_unspecified()) {
            list.push(NodeRegistration { node, address, witness: config.is_witness(node), version: 1 });
        }
    }
    let configured = config.nodes();
    // If not all fit, the inquirer most needs the forgotten nodes that configs still name, and then live nodes.
    list.sort_by_key(|entry| match entry.is_tombstone() {
        true if configured.contains(&entry.node) => 0,
        false => 1,
        true => 2,
    });
    list.truncate(REPLY_REGISTRATIONS_BYTES_MAX / registrations::ENTRY_BYTES);
    list.sort_by_key(|entry| entry.node);
    reply.rules = Vec::new();
    reply.registrations = registrations::encode(&list);
}

/// Merges the registrations in the replies to an inquiry. One reply suffices to forget a node, since that is final.
pub(crate) fn registrations_in<'a>(replies: impl Iterator<Item = &'a HelloReply>) -> Introductions {
    let mut known = Introductions::default();
    for list in replies.flat_map(|reply| registrations::decode(&reply.registrations)) {
        known.merge(&list);
    }
    known
}

/// Builds and answers handshakes for a node that has no data directory yet.
#[derive(Clone)]
pub(crate) struct Inquirer {
    identity: Identity<'static>,
    members: Vec<NodeId>,
    is_witness: bool,
}

impl Inquirer {
    pub(crate) fn new(config: &Config) -> Self {
        let members = config.nodes();
        let identity = Identity {
            cluster: config.cluster_id().expect("validated"),
            node: config.node,
            incarnation: 0,
            replacement: false,
            founding: digest(&members),
            shard_count: config.shards as u32,
            first_shards: config.first_shards() as u32,
            groups: config.groups as u32,
            phase_2: config.phase_2,
            members: &[],
        };
        Self { identity, members, is_witness: config.is_witness(config.node) }
    }

    /// The hello that asks a peer what it knows of this node: see [`Hello::is_inquiry`].
    pub(crate) fn inquiry(&self, target_node: NodeId) -> Hello {
        let Identity { cluster, node, founding, shard_count, first_shards, phase_2, .. } = self.identity;
        Hello { node, shard_count, first_shards, phase_2, founding, ..Hello::bare(Role::Peer, cluster, target_node) }
    }

    /// The reply of this node, which has no data directory yet, to any handshake.
    pub(crate) fn reply_to(&self, hello: &Hello) -> HelloReply {
        let reply =
            |status| HelloReply::bare(status, self.identity.node, "its volume is empty, and it waits for its peers");
        if !hello.is_inquiry() {
            return reply(HelloStatus::Busy);
        }
        match judge(hello, &Identity { members: &self.members, ..self.identity }, None) {
            Err(refusal) if refusal.status != HelloStatus::GroupsDiffer => {
                HelloReply { text: refusal.text, ..reply(refusal.status) }
            }
            _ => {
                let Identity { groups, phase_2, .. } = self.identity;
                let facts = ClusterFacts { groups, phase_2, ..ClusterFacts::default() };
                HelloReply { facts: Some(facts), ..reply(HelloStatus::Empty) }
            }
        }
    }

    /// A setting that a data directory keeps for ever, and in which this node differs from the peer that has replied.
    pub(crate) fn conflict_with(&self, reply: &HelloReply) -> Option<String> {
        if reply.status == HelloStatus::ForeignCluster {
            return None;
        }
        let facts = reply.facts?;
        if self.interpret(reply) == Some(Answer::KnowsNode) && facts.dialer_is_witness != self.is_witness {
            let is = if facts.dialer_is_witness { "is" } else { "is not" };
            return Some(format!("node {} says that this node {is} a witness: correct `witnesses`", reply.node));
        }
        let (key, own, theirs) = if facts.groups != self.identity.groups {
            ("groups", self.identity.groups, facts.groups)
        } else {
            ("phase_2", self.identity.phase_2.into(), facts.phase_2.into())
        };
        if own == theirs {
            return None;
        }
        Some(format!("`{key}` is {own} here, but {theirs} on node {}: correct it", reply.node))
    }

    /// Interprets a peer's reply to a bootstrap inquiry; `None` if the peer is busy or the two configs conflict.
    ///
    /// This relies on the order of the peer's checks: the incarnation, then the cluster's shape, and the group count
    /// last.
    pub(crate) fn interpret(&self, reply: &HelloReply) -> Option<Answer> {
        use HelloStatus::{Empty, FirstShardsDiffer, GroupsDiffer, OtherFounders, OtherIncarnation, UnknownNode};
        match reply.status {
            Empty => Some(Answer::Empty),
            _ if reply.incarnation == 0 => None,
            OtherIncarnation => Some(Answer::KnowsNode),
            UnknownNode | OtherFounders | FirstShardsDiffer | GroupsDiffer
                if reply.founding != self.identity.founding =>
            {
                let has_begun = reply.facts.is_none_or(|facts| facts.founders.is_settled());
                Some(if has_begun { Answer::Established } else { Answer::Stray })
            }
            GroupsDiffer => Some(Answer::Founding),
            _ => None,
        }
    }
}

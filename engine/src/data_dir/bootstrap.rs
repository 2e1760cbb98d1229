//! Which data directory a node with an empty volume creates, by the answers of its peers. Sans-IO.
//!
//! Votes do not depend on this decision: a founder votes only after mutual contact with all others ([`peers`](super::peers)),
//! and any other directory only once a quorum has chosen it. A wrong decision would leave a directory that never gets a vote,
//! or retire one that is still needed. `peers/tests/bootstrap.rs` checks every schedule of three nodes.

use synod_transport::hello::{Hello, HelloReply, HelloStatus, Identity, Role, judge};

use super::peers::digest;
use crate::api::outcome::NodeId;
use crate::config::Config;

/// How a data directory enters its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Origin {
    /// It founds a new cluster with the other members.
    Founder,
    /// It joins an existing cluster, under a new node number.
    Joiner,
    /// It replaces a lost directory.
    Replacement,
}

/// A peer's answer to an inquiry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Answer {
    /// It has no data directory either.
    Empty,
    /// It is a founder that still waits to meet this node.
    Founding,
    /// It has never met this node, and does not wait for it as a founder.
    Established,
    /// It has met an earlier directory of this node.
    KnowsNode,
}

/// Why no directory can be created yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Undecided {
    /// A peer that has not answered may know this node.
    Unanswered,
    /// Too few peers run to give a replacement its vote. Until they do, the old volume may still save the cluster.
    NoMajority,
}

/// Decides by the answer of each other member, if it gave one.
pub(crate) fn decide(answers: &[Option<Answer>]) -> Result<Origin, Undecided> {
    if answers.contains(&Some(Answer::KnowsNode)) {
        let running = answers.iter().flatten().filter(|answer| **answer != Answer::Empty).count();
        if 2 * running > answers.len() + 1 { Ok(Origin::Replacement) } else { Err(Undecided::NoMajority) }
    } else if answers.contains(&None) {
        Err(Undecided::Unanswered)
    } else if answers.contains(&Some(Answer::Established)) {
        Ok(Origin::Joiner)
    } else {
        Ok(Origin::Founder)
    }
}

/// The handshakes of a node without a data directory.
#[derive(Clone)]
pub(crate) struct Inquirer {
    identity: Identity<'static>,
    members: Vec<NodeId>,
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
        Self { identity, members }
    }

    /// See [`Hello::is_inquiry`].
    pub(crate) fn inquiry(&self, target_node: NodeId) -> Hello {
        let Identity { cluster, node, founding, shard_count, first_shards, phase_2, .. } = self.identity;
        Hello { node, shard_count, first_shards, phase_2, founding, ..Hello::bare(Role::Peer, cluster, target_node) }
    }

    /// This node's reply to any hello.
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
            _ => reply(HelloStatus::Empty),
        }
    }

    /// The meaning of the reply to an inquiry; `None` if the peer is busy, or the two configs contradict each other.
    ///
    /// Peers check the directory before the shape of the cluster, and the number of groups last.
    pub(crate) fn interpret(&self, reply: &HelloReply) -> Option<Answer> {
        use HelloStatus::{Empty, FirstShardsDiffer, GroupsDiffer, OtherFounders, OtherIncarnation, UnknownNode};
        match reply.status {
            Empty => Some(Answer::Empty),
            _ if reply.incarnation == 0 => None,
            OtherIncarnation => Some(Answer::KnowsNode),
            UnknownNode | OtherFounders | FirstShardsDiffer | GroupsDiffer
                if reply.founding != self.identity.founding =>
            {
                Some(Answer::Established)
            }
            GroupsDiffer => Some(Answer::Founding),
            _ => None,
        }
    }
}

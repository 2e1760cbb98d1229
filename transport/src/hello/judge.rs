//! Handshake admission: a pure function of the remote node's claims and the local node's knowledge.
//!
//! Invariants:
//! - A peer is admitted only with the expected cluster, node id and data directory. That rejects an empty directory,
//!   one restored from a backup, and a second process with the same id. A new directory is admitted only if it was
//!   created as a replacement, and the replaced one never again.
//! - Both ends apply the same rules: the listener to the hello, the dialer to the reply.
//! - Each rejection states a remedy.

use super::{Extension, Hello, HelloReply, HelloStatus, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, Role};

/// The local node's identity.
#[derive(Clone, Copy, Debug)]
pub struct Identity<'a> {
    /// The cluster id.
    pub cluster: u128,
    /// The node id.
    pub node: u64,
    /// The random id (incarnation) of the data directory.
    pub incarnation: u128,
    /// Whether the data directory was created to replace a lost one.
    pub replacement: bool,
    /// A fingerprint of the cluster's initial members, as in [`Hello::founding`].
    pub founding: u32,
    /// The node's shard count.
    pub shard_count: u32,
    /// The cluster's initial shard count.
    pub first_shards: u32,
    /// The cluster's number of static groups.
    pub groups: u32,
    /// The initial phase-2 quorum size of the groups; 0 for a majority.
    pub phase_2: u16,
    /// The cluster's node ids, possibly including the local one.
    pub members: &'a [u64],
}

/// The state that a node persists about a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownPeer {
    /// The random id (incarnation) of the peer's data directory.
    pub incarnation: u128,
    /// The peer's highest boot count seen.
    pub boot: u64,
    /// The ids of the peer's earlier data directories, which were replaced.
    pub retired: Vec<u128>,
}

/// Why a hello is rejected; sent in the reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// The machine-readable reason. Never [`HelloStatus::Ok`].
    pub status: HelloStatus,
    /// The human-readable reason and remedy.
    pub text: String,
}

/// Decides whether to admit a dialer.
///
/// A client must support our protocol version and name our cluster or 0. A caller must also be a member and target this
/// node. A peer must also have the data directory in `known`, with a boot count that has not decreased, or a
/// replacement for it.
///
/// # Errors
/// The first reason to reject the dialer.
pub fn judge(hello: &Hello, me: &Identity<'_>, known: Option<&KnownPeer>) -> Result<(), Refusal> {
    judge_version(hello)?;
    let cluster_matches = hello.cluster == me.cluster || (hello.role == Role::Client && hello.cluster == 0);
    refuse_unless(cluster_matches, HelloStatus::ForeignCluster, || {
        format!(
            "this is node {} of cluster {:032x}, you belong to cluster {:032x}: check the address and the cluster id",
            me.node, me.cluster, hello.cluster
        )
    })?;
    match hello.role {
        Role::Client if hello.target_node == 0 => Ok(()),
        Role::Client => judge_target(hello, me),
        Role::Caller => judge_member(hello, me),
        Role::Peer => judge_peer(hello, me, known),
    }
}

fn judge_version(hello: &Hello) -> Result<(), Refusal> {
    let min = hello.version_min;
    let max = hello.version_max;
    let ours = format!("this node speaks {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION_MAX}");
    refuse_unless(min <= PROTOCOL_VERSION_MAX, HelloStatus::NewerVersion, || {
        format!("you speak protocol versions {min} to {max}, {ours}: upgrade this node first")
    })?;
    refuse_unless(PROTOCOL_VERSION_MIN <= max, HelloStatus::OlderVersion, || {
        format!("you speak protocol versions {min} to {max}, {ours}: upgrade yourself")
    })
}

/// Rejects a peer whose hello does not show that it runs release 0.1.3 or later.
///
/// Release 0.1.3 has the protocol version of its predecessors, and differs only by naming its cluster's founders. A node
/// that has yet to learn those is rejected too, so the listener must dial it: [`judge_reply`] always tells.
///
/// # Errors
/// With [`HelloStatus::OlderVersion`].
pub fn judge_release(hello: &Hello, extension: &Extension<'_>) -> Result<(), Refusal> {
    let is_recent = hello.version_max > PROTOCOL_VERSION_MIN || !extension.founders.fingerprints().is_empty();
    require_recent(is_recent, hello.node)
}

fn require_recent(is_recent: bool, node: u64) -> Result<(), Refusal> {
    refuse_unless(is_recent, HelloStatus::OlderVersion, || {
        format!(
            "node {node} must run Synod 0.1.3 or later: upgrade through 0.1.3 node by node, or stop all nodes and \
             upgrade them together"
        )
    })
}

fn judge_target(hello: &Hello, me: &Identity<'_>) -> Result<(), Refusal> {
    refuse_unless(hello.target_node == me.node, HelloStatus::WrongNode, || {
        format!("this is node {}, you expected node {}: correct the address of that node", me.node, hello.target_node)
    })
}

fn judge_member(hello: &Hello, me: &Identity<'_>) -> Result<(), Refusal> {
    judge_target(hello, me)?;
    refuse_unless(hello.node != me.node, HelloStatus::Duplicate, || {
        format!("you say that you are node {}, and so am I: stop one of the two, or give it another id", me.node)
    })?;
    refuse_unless(me.members.contains(&hello.node), HelloStatus::UnknownNode, || {
        format!(
            "node {} does not know a node {}: register it (`synod member introduce`), or add it to the `members` of node {0}'s \
             configuration",
            me.node, hello.node
        )
    })
}

fn judge_peer(hello: &Hello, me: &Identity<'_>, known: Option<&KnownPeer>) -> Result<(), Refusal> {
    judge_member(hello, me)?;
    // If this data directory replaces a lost one, the dialer may still expect the lost one.
    let means_this_directory =
        me.replacement || hello.target_incarnation == 0 || hello.target_incarnation == me.incarnation;
    refuse_unless(means_this_directory, HelloStatus::OtherIncarnation, || {
        format!(
            "this is directory {:032x} of node {}, you expected {:032x}: if that one replaced this one, stop this one \
             permanently; otherwise restore that one, or, if it is lost, run `synod init --replace` in an empty directory",
            me.incarnation, me.node, hello.target_incarnation
        )
    })?;
    let claims =
        Claims { node: hello.node, incarnation: hello.incarnation, boot: hello.boot, replaces: hello.replacement };
    judge_known(&claims, known)?;
    judge_founding(me.founding, hello.node, hello.founding)?;
    refuse_unless(hello.shard_count == me.shard_count, HelloStatus::ShardCountDiffers, || {
        format!(
            "you have {} shards, node {} has {}: start all nodes with the same number",
            hello.shard_count, me.node, me.shard_count
        )
    })?;
    refuse_unless(hello.phase_2 == me.phase_2, HelloStatus::QuorumDiffers, || {
        format!(
            "your groups begin with `phase_2 = {}`, those of node {} with {}: create all data directories with the same value",
            hello.phase_2, me.node, me.phase_2
        )
    })?;
    refuse_unless(hello.first_shards == me.first_shards, HelloStatus::FirstShardsDiffer, || {
        format!(
            "you say that the cluster began with {} shards, node {} says {}: recreate the data directory of the node that joined \
             later, with the right `first_shards`. A new cluster's nodes must start with the same `shards`",
            hello.first_shards, me.node, me.first_shards
        )
    })?;
    refuse_unless(hello.groups == me.groups, HelloStatus::GroupsDiffer, || {
        format!(
            "your data directory was created with `groups = {}`, that of node {} with {}: a cluster keeps its initial \
             number. Correct the configuration of the node that joined later, and recreate its data directory",
            hello.groups, me.node, me.groups
        )
    })
}

/// Checks the reply of the listener at `target_node`, by the rules that the listener applies to the dialer.
///
/// # Errors
/// The first reason not to use the connection.
pub fn judge_reply(
    answer: &HelloReply,
    target_node: u64,
    founding: u32,
    known: Option<&KnownPeer>,
) -> Result<(), Refusal> {
    refuse_unless(answer.node == target_node, HelloStatus::WrongNode, || {
        format!("node {} answers at the address of node {target_node}: correct that address", answer.node)
    })?;
    require_recent(answer.facts.is_some(), answer.node)?;
    let claims =
        Claims { node: answer.node, incarnation: answer.incarnation, boot: answer.boot, replaces: answer.replacement };
    judge_known(&claims, known)?;
    judge_founding(founding, answer.node, answer.founding)
}

/// Initial members must agree on the member list, because each counts votes by its own copy.
fn judge_founding(mine: u32, node: u64, theirs: u32) -> Result<(), Refusal> {
    refuse_unless(mine == theirs || mine == 0 || theirs == 0, HelloStatus::OtherFounders, || {
        format!(
            "node {node} was created with other `members` than its peer: a cluster's initial nodes must be created with the \
             same list; create a node that joins later with `synod init --join`, in an empty directory"
        )
    })
}

/// A peer's claims about its data directory.
struct Claims {
    node: u64,
    incarnation: u128,
    boot: u64,
    /// The data directory was created to replace a lost one.
    replaces: bool,
}

fn judge_known(claims: &Claims, known: Option<&KnownPeer>) -> Result<(), Refusal> {
    let Some(known) = known else { return Ok(()) };
    let Claims { node, incarnation, boot, replaces } = *claims;
    refuse_unless(!known.retired.contains(&incarnation), HelloStatus::Replaced, || {
        format!(
            "directory {incarnation:032x} of node {node} was replaced by {:032x}: stop it and never start it again",
            known.incarnation
        )
    })?;
    refuse_unless(replaces || incarnation == known.incarnation, HelloStatus::OtherIncarnation, || {
        format!(
            "node {node} is known with directory {:032x} and has {incarnation:032x} now, which holds none of its votes: restore \
             the old directory, or, if it is lost, run `synod init --replace` in an empty one",
            known.incarnation
        )
    })?;
    refuse_unless(incarnation != known.incarnation || known.boot <= boot, HelloStatus::StaleBoot, || {
        format!(
            "node {node} was seen at boot {} and now reports boot {boot}: its directory is an old copy that is missing \
             votes; restore the newest, or, if that is lost, run `synod init --replace` in an empty one",
            known.boot
        )
    })
}

fn refuse_unless(condition: bool, status: HelloStatus, text: impl FnOnce() -> String) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(Refusal { status, text: text() }) }
}

#[cfg(test)]
mod tests;

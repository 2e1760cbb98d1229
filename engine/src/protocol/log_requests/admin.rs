//! Steps of admin commands that must be idempotent, or that guard against concurrent commands.
//!
//! Both types are encoded with postcard: add new variants at the end, and do not change fields.

use serde::{Deserialize, Serialize};

use crate::api::backup::{Beginning, Claim};
use crate::api::holes::Hole;
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::Replicas;

/// A step of an admin command. The response is an [`AdminReply`] or an error.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminRequest {
    /// Create a group, unless a retry of this request already has. Send it to the leader of the group's catalog.
    Create {
        /// The group.
        group: GroupId,
        /// The phase 2 quorum; 0 means a majority.
        phase_2: u16,
        /// The nodes to host the group; `None` for all.
        replicas: Option<Replicas>,
        /// An idempotency token: random, and the same in all retries.
        token: u64,
        /// The node-side timeout.
        wait_ms: u32,
    },
    /// Set a group's retention policy, only if the group has this uid. Send it to the group's leader.
    Keep {
        /// The group's expected uid.
        uid: u128,
        /// The retention policy.
        keep: Retention,
    },
    /// Temporarily prevent a node from being given a vote or a replica. Send it to each shard.
    Fence {
        /// The node.
        node: NodeId,
        /// A random number that distinguishes this ban from those of other commands.
        token: u64,
        /// How long the node stays banned from votes and replicas; 0 lifts the ban.
        hold_ms: u32,
    },
    /// Permanently remove a node that is banned with this token. Send it to shard 0.
    Forget {
        /// The node.
        node: NodeId,
        /// The token of the earlier [`AdminRequest::Fence`].
        token: u64,
    },
    /// List the forgotten (permanently removed) nodes.
    Forgotten,
    /// Set the claim that new groups begin with, or release it. Send it to each catalog's leader. The response is
    /// [`AdminReply::Exists`] if another archive has the claim.
    Claim(Option<Claim>),
    /// Drop a group without its consent. Repeat it at the leader of the group's catalog, until the response is
    /// [`AdminReply::Done`].
    Abandon {
        /// The group.
        group: GroupId,
        /// The group's expected uid.
        uid: u128,
        /// The group's voters, except those that are known to have lost their votes.
        voters: Vec<NodeId>,
        /// The request fails if the catalog's leader reaches this many of the voters.
        quorum: u16,
    },
    /// Temporarily make a group that is created with this id begin a restore. Send it to each node, for the group's
    /// catalog.
    ExpectRestore {
        /// The group.
        group: GroupId,
        /// Where the group begins.
        beginning: Beginning,
        /// How long the node expects the restore; 0 ends that.
        hold_ms: u32,
    },
    /// List a replica's holes, from this index on.
    Holes(u64),
    /// Let this node's copy of the group go for a while, whatever entries only it has. Send it to each replica.
    AcceptLoss(NodeId),
}

/// A node's response to an [`AdminRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminReply {
    /// The request succeeded.
    Done,
    /// The node is not ready, or is not the leader: retry the request.
    Retry {
        /// The reason.
        reason: String,
    },
    /// The request was proposed, and its outcome is unknown.
    Unknown,
    /// A request with the same idempotency token has created the group.
    Created {
        /// The group's uid.
        uid: u128,
        /// The group's first [version](crate::placement::GroupLayout::version), if it was created on specific nodes.
        version: u64,
    },
    /// The group exists already.
    Exists {
        /// Whether the node is certain that the group was not created with this request's idempotency token.
        is_foreign: bool,
    },
    /// The requested list of nodes.
    Nodes(Vec<NodeId>),
    /// The first of the requested holes.
    Holes(Vec<Hole>),
}

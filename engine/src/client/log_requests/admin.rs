//! The steps of admin commands that must be safe to repeat, or that guard against concurrent commands.
//!
//! Both types are sent in postcard's encoding: new variants go last, and fields stay.

use serde::{Deserialize, Serialize};

use crate::api::keep::Keep;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::Replicas;

/// A step of an admin command. The response is an [`AdminReply`], or a refusal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminRequest {
    /// Create a group, unless a request with the same token has; sent to the leader of the group's directory.
    Create {
        /// The group.
        group: GroupId,
        /// How many voters choose a value; 0 means a majority.
        phase_2: u16,
        /// Its nodes; `None` for all.
        replicas: Option<Replicas>,
        /// A random number, the same in all retries.
        token: u64,
        /// How long the node may take.
        wait_ms: u32,
    },
    /// Set how long a group's log keeps its entries, only if the group has this uid; sent to the group's leader.
    Keep {
        /// The uid.
        uid: u128,
        /// How long.
        keep: Keep,
    },
    /// Give a node no vote and no replica for a while; sent to each shard.
    Fence {
        /// The node.
        node: NodeId,
        /// A random number that tells this fence from those of other commands.
        token: u64,
        /// For how long; 0 lifts the fence.
        hold_ms: u32,
    },
    /// Forget a node that is fenced with this token; sent to shard 0.
    Forget {
        /// The node.
        node: NodeId,
        /// The fence's token.
        token: u64,
    },
    /// List the forgotten nodes.
    Forgotten,
}

/// A node's response to an [`AdminRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminReply {
    /// It is done.
    Done,
    /// The node cannot answer yet, or does not lead: send the request again.
    Retry {
        /// Why.
        reason: String,
    },
    /// The request was proposed, and its outcome is unknown.
    Unknown,
    /// A request with this token has created the group.
    Created {
        /// The group's uid.
        uid: u128,
        /// Its first [version](crate::placement::GroupLayout::version), if it was created on chosen nodes.
        version: u64,
    },
    /// The group exists already.
    Exists {
        /// Whether the node knows that no request with this token has created it.
        is_foreign: bool,
    },
    /// The nodes that were asked for.
    Nodes(Vec<NodeId>),
}

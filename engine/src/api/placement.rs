//! Replica placement: which nodes host a group.
//!
//! A group has a replica on every node until it is *placed*. From then on only the assigned nodes have a replica, and
//! all of them vote. Send a command ([`PlacementCommand`]) with [`Handle::place_replicas`](crate::Handle::place_replicas) or
//! [`Client::place_replicas`](crate::client::Client::place_replicas). Once it is accepted, the cluster completes it on its own, even if
//! nodes crash. A [`Layout`] shows the progress, and [`plan`] computes the replica moves that balance a layout.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use synod::placement::{PlacementCommand, Replicas};
//! let mut client = synod::client::Connector::read("cluster.toml".as_ref())?.client();
//! client.place_replicas(&PlacementCommand::Create { group: 100, replicas: Replicas::Copies(3), phase_2: 0 })?;
//! client.place_replicas(&PlacementCommand::Place { group: 100, replicas: Replicas::Nodes(vec![4, 5, 6]), force: false })?;
//! # Ok(())
//! # }
//! ```

mod balance;
pub(crate) mod choice;
pub(crate) mod room;

use serde::{Deserialize, Serialize};

use crate::api::outcome::{GroupId, NodeId, Rejection};
pub use balance::{Load, Plan, plan};
use room::RoomMap;

// Wire format: add new variants at the end, and do not change fields (`formats_test.rs`).

/// Where a group's replicas should be.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Replicas {
    /// On this many nodes, in distinct zones. Prefers the group's current nodes, then those with the fewest groups.
    Copies(usize),
    /// One replica in each of these zones. Repeat a zone to get several replicas there.
    Zones(Vec<String>),
    /// On exactly these nodes. The first is the preferred leader.
    Nodes(Vec<NodeId>),
}

impl Replicas {
    pub(crate) fn copies(&self) -> usize {
        match self {
            Self::Copies(copies) => *copies,
            Self::Zones(zones) => zones.len(),
            Self::Nodes(nodes) => nodes.len(),
        }
    }

    pub(crate) fn policy(&self) -> Policy {
        match self {
            Self::Copies(_) => Policy::Free,
            Self::Zones(_) => Policy::Zones,
            Self::Nodes(_) => Policy::Pinned,
        }
    }
}

/// How the balancer may move a group's replicas. Derived from the requested [`Replicas`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Policy {
    /// A replica may move to any zone that has no other replica of the group.
    Free,
    /// A replica stays in its zone.
    Zones,
    /// A replica moves only if its node is drained (marked to host no replicas).
    Pinned,
}

/// A placement command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PlacementCommand {
    /// Creates a group on some of the nodes.
    Create {
        /// The group id, which must be above those of the static groups.
        group: GroupId,
        /// Where to put the replicas.
        replicas: Replicas,
        /// The phase 2 quorum; 0 means a majority.
        phase_2: u16,
    },
    /// Moves a group's replicas. The other nodes delete theirs once the new nodes have caught up and vote.
    Place {
        /// The group.
        group: GroupId,
        /// Where to put the replicas.
        replicas: Replicas,
        /// Overrides a move in progress, for example because its target node has failed.
        force: bool,
    },
    /// Executes one step of a [`Plan`]. The group keeps its [`Policy`].
    Move(Move),
    /// Marks a node as drained, or clears the mark. A drained node gets no new replicas, and a [`Plan`] empties it.
    Drain {
        /// The catalog's number. Send the command to each catalog: see [`Layout::directories`].
        directory: u64,
        /// The node.
        node: NodeId,
        /// False clears the mark.
        drained: bool,
    },
    /// Drains a node only if all drained nodes are listed in `drained`. Of two concurrent drains, the second is thus
    /// rejected until its plan accounts for the first. Send this to catalog 0, then [`PlacementCommand::Drain`] to the others.
    DrainBeside {
        /// The catalog's number.
        directory: u64,
        /// The node.
        node: NodeId,
        /// The nodes that the plan assumes to be drained.
        drained: Vec<NodeId>,
    },
}

impl PlacementCommand {
    /// The key that selects the responsible catalog: a group id or a catalog number.
    pub(crate) fn key(&self) -> GroupId {
        match self {
            Self::Create { group, .. } | Self::Place { group, .. } | Self::Move(Move { group, .. }) => *group,
            Self::Drain { directory, .. } | Self::DrainBeside { directory, .. } => *directory,
        }
    }
}

/// A replica move. It applies only if the group's placement is still at `version`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Move {
    /// The group.
    pub group: GroupId,
    /// The expected [`GroupLayout::version`].
    pub version: u64,
    /// The new nodes. The first is the preferred leader.
    pub nodes: Vec<NodeId>,
}

/// Why a placement command failed. Only after [`PlacementError::Unknown`] may it have taken effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlacementError {
    /// The node rejected the command. A `NotLeader` rejection names the leader of the group's catalog.
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// The command cannot be satisfied; the text explains why and suggests an alternative.
    #[error("{0}")]
    Refused(String),
    /// The command was proposed, but its outcome is unknown.
    #[error("the order was proposed, but its outcome is unknown: see `synod status --placement`")]
    Unknown,
}

/// The outcome of a placement command: the new [`GroupLayout::version`].
pub type PlacementOutcome = Result<u64, PlacementError>;

/// One node's view of the placement of all groups.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Layout {
    /// The number of [catalogs](crate::admin::catalog_group).
    #[doc(alias = "catalogs")]
    pub directories: u64,
    /// All nodes, sorted by id.
    pub nodes: Vec<NodeLayout>,
    /// The groups, sorted by id.
    pub groups: Vec<GroupLayout>,
    /// It follows the layout on the wire, for clients that ask for it.
    #[serde(skip)]
    pub(crate) room: RoomMap,
}

/// A node's properties that matter for placement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeLayout {
    /// The node id.
    pub node: NodeId,
    /// The node's configured `zone`. A node without one counts as its own zone.
    pub zone: Option<String>,
    /// The node's configured `capacity`; 0 if unknown.
    pub capacity: u16,
    /// Whether the node is a witness, which stores no entries and gets replicas only when named explicitly.
    pub witness: bool,
    /// Whether the node is reachable and its release supports placement. Only a catalog's voters know this for every
    /// node; the others assume that a node they do not communicate with is up.
    pub up: bool,
    /// Whether the node's disk is full.
    pub full: bool,
    /// Whether the node is drained: it should host no replicas.
    pub drained: bool,
}

/// The placement of one group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupLayout {
    /// The group id.
    pub group: GroupId,
    /// Increases with each placement command for the group.
    pub version: u64,
    /// `None` if the group was never placed on specific nodes: every node then has a replica.
    pub policy: Option<Policy>,
    /// The assigned nodes; empty if the group is dropped. If no nodes were ever assigned: its voters, if known.
    pub nodes: Vec<NodeId>,
    /// Previously assigned nodes, which keep their replicas until the move completes.
    pub leaving: Vec<NodeId>,
    /// Whether the group's last placement command is still in progress.
    pub moving: bool,
}

impl NodeLayout {
    /// The marginal cost of one more replica or leadership on a node that has `count`: the increase in count² /
    /// capacity. The sum over all nodes is minimal when counts are proportional to capacities.
    fn cost(&self, count: usize) -> u64 {
        ((2 * count as u64 + 1) << 24) / u64::from(self.capacity.max(1))
    }

    /// The reason why the node cannot take new replicas, if any.
    pub fn obstacle(&self) -> Option<&'static str> {
        if self.drained {
            Some("is drained")
        } else if !self.up {
            Some("cannot be reached")
        } else if self.full {
            Some("has a full disk, or the maximum number of groups for its `segment_mib`")
        } else {
            None
        }
    }

    fn is_eligible(&self) -> bool {
        !self.witness && self.obstacle().is_none()
    }

    /// Whether the two nodes are in the same failure domain.
    pub fn shares_zone(&self, other: &Self) -> bool {
        self.node == other.node || (self.zone.is_some() && self.zone == other.zone)
    }
}

impl GroupLayout {
    /// Whether the group is dropped or being dropped.
    pub fn is_dropped(&self) -> bool {
        self.policy.is_some() && self.nodes.is_empty()
    }

    /// Whether a node should have a replica now.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.policy.is_none() || self.nodes.contains(&node) || self.leaving.contains(&node)
    }
}

impl Layout {
    /// Looks up a node by id.
    pub fn node(&self, node: NodeId) -> Option<&NodeLayout> {
        self.nodes.binary_search_by_key(&node, |listed| listed.node).ok().map(|at| &self.nodes[at])
    }

    /// Looks up a group by id.
    pub fn group(&self, group: GroupId) -> Option<&GroupLayout> {
        self.groups.binary_search_by_key(&group, |listed| listed.group).ok().map(|at| &self.groups[at])
    }

    /// Assembles a layout from pages. `part(catalog, from)` returns the catalog's next page, starting at group `from`.
    pub(crate) fn gather<E>(mut part: impl FnMut(u64, GroupId) -> Result<Self, E>) -> Result<Self, E> {
        let mut all = Self { directories: 1, ..Self::default() };
        let mut directory = 0;
        let mut from = 0;
        while directory < all.directories {
            let page = part(directory, from)?;
            let next = page.next_page(from);
            let Self { directories, mut nodes, groups, room } = page;
            all.room.merge(room);
            for node in &mut nodes {
                let Some(known) = all.node(node.node) else { continue };
                // A drain may not have reached all catalogs, and some may not know the zone of an unreachable node.
                node.drained |= known.drained;
                node.capacity = node.capacity.max(known.capacity);
                node.zone = node.zone.take().or_else(|| known.zone.clone());
            }
            match next {
                Some(next) => from = next,
                None => {
                    directory += 1;
                    from = 0;
                }
            }
            all.directories = directories;
            all.nodes = nodes;
            all.groups.extend(groups);
        }
        all.groups.sort_unstable_by_key(|listed| listed.group);
        Ok(all)
    }

    /// Where a catalog's listing continues after this page, which started at group `from`.
    pub(crate) fn next_page(&self, from: GroupId) -> Option<GroupId> {
        self.groups.last().and_then(|last| last.group.checked_add(1)).filter(|next| *next > from)
    }
}

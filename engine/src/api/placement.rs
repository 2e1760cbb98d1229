//! Which nodes hold a group.
//!
//! A group has a replica on every node until it is *placed*. From then on only the nodes chosen for it have one, and all of
//! them vote. Give an [`Order`] with [`Handle::place`](crate::Handle::place) or [`Client::place`](crate::client::Client::place).
//! Once it is accepted, the cluster carries it out by itself, whoever crashes. A [`Layout`] shows how far that is, and [`plan`]
//! finds the moves that balance one.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use synod::placement::{Order, Replicas};
//! let mut client = synod::client::Connector::read("cluster.toml".as_ref())?.client();
//! client.place(&Order::Create { group: 100, replicas: Replicas::Copies(3), phase_2: 0 })?;
//! client.place(&Order::Place { group: 100, replicas: Replicas::Nodes(vec![4, 5, 6]), force: false })?;
//! # Ok(())
//! # }
//! ```

mod balance;
pub(crate) mod choice;

use serde::{Deserialize, Serialize};

use crate::api::outcome::{GroupId, NodeId, Rejection};
pub use balance::{Load, Plan, plan};

// These types are sent as they are: new variants go last, and fields stay (`formats_test.rs`).

/// Where a group's replicas should be.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Replicas {
    /// On this many nodes, each in another zone: those that have the group already, then those with the fewest groups.
    Copies(usize),
    /// One in each of these zones. Name a zone twice for two.
    Zones(Vec<String>),
    /// On exactly these nodes. The first one leads when it can.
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

/// What balancing may do with a group. It follows from the [`Replicas`] that were asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Policy {
    /// A replica may go to any zone that has no other.
    Free,
    /// A replica stays in its zone.
    Zones,
    /// A replica moves only if its node is drained.
    Pinned,
}

/// A change to where groups are.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Order {
    /// Creates a group on some of the nodes.
    Create {
        /// Its number, which must be above those of the config.
        group: GroupId,
        /// Where.
        replicas: Replicas,
        /// How many voters choose a value; 0 means a majority.
        phase_2: u16,
    },
    /// Moves a group. All other nodes delete it once the chosen ones have it and vote.
    Place {
        /// The group.
        group: GroupId,
        /// Where.
        replicas: Replicas,
        /// Replace a move that is under way, for example because its new node is lost.
        force: bool,
    },
    /// Carries out a step of a [`Plan`]. The group keeps its [`Policy`].
    Move(Move),
    /// Closes a node to new replicas, or opens it again. A [`Plan`] takes all replicas off such a node.
    Drain {
        /// Each directory has to be told: see [`Layout::directories`].
        directory: u64,
        /// The node.
        node: NodeId,
        /// False opens it again.
        drained: bool,
    },
    /// Drains a node only if no node but these is drained. So of two concurrent drains, the second is refused until it has
    /// been planned with the first. Give this to directory 0, and then [`Order::Drain`] to the others.
    DrainBeside {
        /// The directory.
        directory: u64,
        /// The node.
        node: NodeId,
        /// The nodes that the plan takes for drained.
        drained: Vec<NodeId>,
    },
}

impl Order {
    /// A number that leads to the directory that decides.
    pub(crate) fn key(&self) -> GroupId {
        match self {
            Self::Create { group, .. } | Self::Place { group, .. } | Self::Move(Move { group, .. }) => *group,
            Self::Drain { directory, .. } | Self::DrainBeside { directory, .. } => *directory,
        }
    }
}

/// Other nodes for a group, provided that nobody has placed it in the meantime.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Move {
    /// The group.
    pub group: GroupId,
    /// The [`GroupLayout::version`] that this starts from.
    pub version: u64,
    /// Its new nodes. The first one leads when it can.
    pub nodes: Vec<NodeId>,
}

/// Why an order was not accepted. Only [`PlacementError::Unknown`] leaves open whether it was.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlacementError {
    /// The node does not take the order. The leader that it names is that of the group's directory.
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// It cannot be done; the text says what can.
    #[error("{0}")]
    Refused(String),
    /// The order was proposed, but its outcome is not known.
    #[error("the order was proposed, but its outcome is unknown: see `synod status --placement`")]
    Unknown,
}

/// The outcome of an order: the [`GroupLayout::version`] that it made.
pub type PlacementOutcome = Result<u64, PlacementError>;

/// Where the groups are, as one node knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Layout {
    /// How many [directories](crate::directory_group) there are.
    pub directories: u64,
    /// All nodes, by number.
    pub nodes: Vec<NodeLayout>,
    /// The groups, by number.
    pub groups: Vec<GroupLayout>,
}

/// A node, as a place for replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeLayout {
    /// Its number.
    pub node: NodeId,
    /// The `zone` of its config. A node without one is a zone by itself.
    pub zone: Option<String>,
    /// The `capacity` of its config; 0 if that is not known.
    pub capacity: u16,
    /// It keeps no entries, and gets replicas only if it is named.
    pub witness: bool,
    /// It can be reached, and its release can place groups. Only a directory's voters know that of every node: others take
    /// a node for up if they have nothing to do with it.
    pub up: bool,
    /// Its disk is full.
    pub full: bool,
    /// It should have no replicas.
    pub drained: bool,
}

/// Where one group is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupLayout {
    /// Its number.
    pub group: GroupId,
    /// Grows with each order for it.
    pub version: u64,
    /// `None` if it was never placed: then every node has a replica.
    pub policy: Option<Policy>,
    /// The nodes chosen for it; none if it is dropped. If it was never placed: its voters, or none if they are not known.
    pub nodes: Vec<NodeId>,
    /// Nodes chosen earlier, which keep their replicas until the move is done.
    pub leaving: Vec<NodeId>,
    /// The last order is not carried out yet.
    pub moving: bool,
}

impl NodeLayout {
    /// What one more replica or leadership costs a node that has `count`: how much count² / capacity grows. The sum of those is
    /// least when counts are in proportion to capacities.
    fn cost(&self, count: usize) -> u64 {
        ((2 * count as u64 + 1) << 24) / u64::from(self.capacity.max(1))
    }

    /// Why it gets no new replica, if so.
    pub fn obstacle(&self) -> Option<&'static str> {
        let obstacles = [
            (self.drained, "is drained"),
            (!self.up, "cannot be reached"),
            (self.full, "has a full disk, or all the groups that its `segment_mib` allows"),
        ];
        obstacles.into_iter().find_map(|(holds, text)| holds.then_some(text))
    }

    fn is_eligible(&self) -> bool {
        !self.witness && self.obstacle().is_none()
    }

    /// Whether the two may fail together.
    pub fn shares_zone(&self, other: &Self) -> bool {
        self.node == other.node || self.zone.is_some() && self.zone == other.zone
    }
}

impl GroupLayout {
    /// Whether it is dropped, or is being dropped.
    pub fn is_dropped(&self) -> bool {
        self.policy.is_some() && self.nodes.is_empty()
    }

    /// Whether a node should have a replica now.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.policy.is_none() || self.nodes.contains(&node) || self.leaving.contains(&node)
    }
}

impl Layout {
    /// The node with this number.
    pub fn node(&self, node: NodeId) -> Option<&NodeLayout> {
        self.nodes.binary_search_by_key(&node, |of| of.node).ok().map(|at| &self.nodes[at])
    }

    /// The group with this number.
    pub fn group(&self, group: GroupId) -> Option<&GroupLayout> {
        self.groups.binary_search_by_key(&group, |of| of.group).ok().map(|at| &self.groups[at])
    }

    /// Puts a layout together. `part` gives the next groups of a directory, from a number on.
    pub(crate) fn gather<E>(mut part: impl FnMut(u64, GroupId) -> Result<Self, E>) -> Result<Self, E> {
        let mut all = Self { directories: 1, ..Self::default() };
        let (mut directory, mut from) = (0, 0);
        while directory < all.directories {
            let Self { directories, mut nodes, groups } = part(directory, from)?;
            for node in &mut nodes {
                let Some(known) = all.node(node.node) else { continue };
                // A drain may not have reached all directories, and not all know the zone of a node that is away.
                node.drained |= known.drained;
                node.capacity = node.capacity.max(known.capacity);
                node.zone = node.zone.take().or_else(|| known.zone.clone());
            }
            let next = groups.last().and_then(|last| last.group.checked_add(1)).filter(|next| *next > from);
            (directory, from) = next.map_or((directory + 1, 0), |next| (directory, next));
            (all.directories, all.nodes) = (directories, nodes);
            all.groups.extend(groups);
        }
        all.groups.sort_unstable_by_key(|of| of.group);
        Ok(all)
    }
}

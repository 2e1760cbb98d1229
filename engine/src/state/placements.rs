//! Replica placement: which nodes hold which groups. A catalog has this state once a group has been placed on nodes.
//!
//! Invariants:
//! - A node keeps its replica until the group's leader reports that the latest assignment is complete.
//! - A node that gets a group back starts a new *replica incarnation*, with a different replica id. So the deleted
//!   replica counts as a lost log, even to nodes with a stale catalog or configuration.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synod_core::ReplicaId;
use synod_core::replica::VOTERS_MAX;

use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::Policy;
use crate::api::roster::RosterEntry;
use crate::state::kind::KindFields;
use crate::state::varint;

/// Marks a batch header as a fragment of a placement command, in the highest byte of its session field.
const PIECE_TAG: u8 = 0xd0;
const PIECE_BYTES: usize = 14;
/// The maximum number of fragments of a placement command.
const PIECES_MAX: usize = 16;
/// Flags a command's last fragment. The same byte holds the fragment's number, or, in the last one, its length.
const FLAG_LAST: u8 = 0x80;
/// Flags a fragment that is a whole command.
const FLAG_WHOLE: u8 = 0x40;

/// A group's replica id in this WAL. The replica incarnation changes when a node gets a group back; the first is 0.
pub(crate) fn replica_in(log: ReplicaId, incarnation: u64) -> ReplicaId {
    ReplicaId(log.0 ^ u128::from(incarnation) << 32)
}

/// A placement command in a log. Add new variants at the end: the order is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Updates a node's replica id and zone.
    Node { node: NodeId, replica: u128, zone: Option<String> },
    /// Marks a node as drained, so that it gets no replicas, or clears the mark.
    Drain { node: NodeId, drained: bool },
    /// Creates a group with these nodes as its initial members.
    Create { id: GroupId, phase_2: u16, policy: Policy, nodes: Vec<NodeId> },
    /// Assigns a group to other nodes, if its assignment still has this version. An empty list drops the group.
    Set { id: GroupId, version: u64, policy: Policy, nodes: Vec<NodeId> },
    /// Completes a replica move: the nodes of this assignment version are the group's voters, and have its log.
    Settle { id: GroupId, version: u64 },
    /// A command in the group's own log: from here on, its voters change only towards this assignment version.
    Follow { version: u64 },
    /// After a disaster repair: replicates every existing group on all nodes again.
    Reset,
}

impl Command {
    /// Splits the command across batch headers, because witnesses store only the header of a batch.
    pub(crate) fn pieces(&self) -> Vec<Piece> {
        let mut bytes = varint::encode(self);
        let is_only = bytes.len() <= PIECE_BYTES;
        if !is_only {
            bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        }
        let count = bytes.len().div_ceil(PIECE_BYTES);
        assert!(count <= PIECES_MAX, "zones and lists of nodes are checked before");
        let piece = |(number, part): (usize, &[u8])| {
            let mut piece = [0; 16];
            let end = if is_only { FLAG_LAST | FLAG_WHOLE } else { FLAG_LAST };
            piece[0] = PIECE_TAG;
            piece[1] = if number + 1 == count { end | part.len() as u8 } else { number as u8 };
            piece[2..2 + part.len()].copy_from_slice(part);
            Piece(piece)
        };
        bytes.chunks(PIECE_BYTES).enumerate().map(piece).collect()
    }
}

/// A fragment of a [`Command`] that fits in the [`KindFields`] of a batch header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Piece([u8; 16]);

impl Piece {
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        let bytes = (u128::from(client) << 64 | u128::from(sequence)).to_be_bytes();
        (bytes[0] == PIECE_TAG).then_some(Self(bytes))
    }

    pub(crate) fn kind_fields(self) -> KindFields {
        let number = u128::from_be_bytes(self.0);
        KindFields { client: (number >> 64) as u64, sequence: number as u64 }
    }
}

/// A node that holds a replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) node: NodeId,
    /// The replica incarnation: the assignment version that added the node, or 0 for an initial member.
    pub(crate) incarnation: u64,
}

/// The progress of moving a group's replicas to its assigned nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Stage {
    Settled,
    Moving,
    /// The group's first replica move is in progress: all nodes still have a replica.
    Everywhere,
}

/// The nodes assigned to one group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    /// The slot of the command that made this assignment.
    pub(crate) version: u64,
    pub(crate) policy: Policy,
    pub(crate) stage: Stage,
    /// The target voters. The first is the preferred leader.
    pub(crate) wanted: Vec<Holder>,
    pub(crate) leaving: Vec<Holder>,
}

impl Assignment {
    pub(crate) fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.wanted.iter().chain(&self.leaving)
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.wanted.iter().map(|holder| holder.node).collect()
    }

    /// Whether `node` is one of the target voters. A node that is only leaving still has a replica, but is not wanted.
    pub(crate) fn wants(&self, node: NodeId) -> bool {
        self.wanted.iter().any(|holder| holder.node == node)
    }

    /// A node's replica incarnation, if it has a replica.
    pub(crate) fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        match self.holders().find(|holder| holder.node == node) {
            Some(holder) => Some(holder.incarnation),
            None if self.stage == Stage::Everywhere => Some(0),
            None => None,
        }
    }

    pub(crate) fn roster_entry(&self, node: NodeId) -> RosterEntry {
        self.incarnation_of(node).map_or(RosterEntry::removed(self.version), RosterEntry::added)
    }

    /// Sets the target voters, for the command in slot `version`.
    pub(super) fn set(&mut self, version: u64, nodes: &[NodeId]) {
        let holder = |node: &NodeId| Holder { node: *node, incarnation: self.incarnation_of(*node).unwrap_or(version) };
        let wanted = nodes.iter().map(holder).collect();
        self.leaving = self.holders().filter(|holder| !nodes.contains(&holder.node)).copied().collect();
        self.version = version;
        self.wanted = wanted;
        if self.stage == Stage::Settled {
            self.stage = Stage::Moving;
        }
    }
}

/// Whether `nodes` is a valid voter set: no duplicates, and not too many.
pub(super) fn is_voter_set(nodes: &[NodeId]) -> bool {
    nodes.len() <= VOTERS_MAX && nodes.iter().enumerate().all(|(position, node)| !nodes[..position].contains(node))
}

/// A catalog's record of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct KnownNode {
    /// The replica id that the node has as an initial member of new groups.
    pub(crate) replica: u128,
    pub(crate) zone: Option<String>,
    pub(crate) drained: bool,
}

/// Which nodes hold which groups: the state built by a log's placement [`Command`]s.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Placements {
    pub(crate) nodes: BTreeMap<NodeId, KnownNode>,
    /// Each group's assigned nodes. A dropped static group stays here, with no nodes.
    pub(crate) groups: BTreeMap<GroupId, Assignment>,
    /// The group that the last placement command was about.
    pub(crate) last: GroupId,
    /// The assignment version that the group's voters are changing towards: see [`Command::Follow`].
    pub(crate) followed: u64,
    /// The fragments received so far of an incomplete placement command.
    begun: Vec<u8>,
}

impl Placements {
    /// Adds a command's next fragment, and returns the command once complete. One with a missing fragment is ignored.
    pub(super) fn join(&mut self, Piece([_, mark, part @ ..]): Piece) -> Option<Command> {
        let mut bytes = std::mem::take(&mut self.begun);
        let number = usize::from(mark & !(FLAG_LAST | FLAG_WHOLE));
        if mark & FLAG_LAST == 0 {
            bytes.truncate(number.min(PIECES_MAX - 1) * PIECE_BYTES);
            bytes.extend(part);
            self.begun = bytes;
            return None;
        }
        if mark & FLAG_WHOLE != 0 {
            return varint::decode(part.get(..number)?);
        }
        bytes.extend(part.get(..number)?);
        let (command, crc) = bytes.split_last_chunk()?;
        // The checksum detects a missing fragment, or fragments of different commands.
        if crc32c::crc32c(command) != u32::from_le_bytes(*crc) {
            return None;
        }
        varint::decode(command)
    }

    /// Validates decoded state: whether commands up to `slot` could have produced it.
    pub(super) fn is_valid(&self, slot: u64) -> bool {
        let is_valid = |assignment: &Assignment| {
            assignment.version <= slot
                && is_voter_set(&assignment.nodes())
                && assignment.holders().all(|holder| holder.incarnation <= assignment.version)
        };
        self.begun.len() <= PIECES_MAX * PIECE_BYTES && self.groups.values().all(is_valid)
    }
}

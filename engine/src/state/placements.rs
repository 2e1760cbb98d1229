//! Which nodes hold which groups: the part of a directory that exists once a group was placed on nodes.
//!
//! Invariants:
//! - A node keeps its replica until the group's leader has reported that the newest order is carried out.
//! - A node that gets a group back begins another *stay*, and is another replica in it. So what it has deleted counts as a
//!   lost log, whoever has an old directory or an old configuration.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synod_core::ReplicaId;
use synod_core::planted::{AnyBug, is_any};
use synod_core::replica::VOTERS_MAX;

use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::Policy;
use crate::state::compact;

/// The highest byte of the session of a [`Piece`].
const PIECE: u8 = 0xd0;
const PIECE_BYTES: usize = 14;
/// No command is longer.
const PIECES_MAX: usize = 16;
/// Marks the last piece, in the byte that has the piece's number, or the last one's length.
const LAST: u8 = 0x80;
/// Marks a piece that is a whole command.
const ONLY: u8 = 0x40;

/// The replica that a log is in a group during a stay. Stay 0 began with the group.
pub(crate) fn replica_in(log: ReplicaId, stay: u64) -> ReplicaId {
    if is_any(AnyBug::StaysAreOneReplica) { log } else { ReplicaId(log.0 ^ u128::from(stay) << 32) }
}

/// An entry of a log about placement. New variants go last.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// What a node is now.
    Node { node: NodeId, replica: u128, zone: Option<String> },
    /// Closes a node to replicas, or opens it.
    Drain { node: NodeId, drained: bool },
    /// Creates a group whose founders are these nodes' replicas.
    Make { id: GroupId, phase_2: u16, policy: Policy, nodes: Vec<NodeId> },
    /// Chooses other nodes for a group that still has this version. None drops it.
    Set { id: GroupId, version: u64, policy: Policy, nodes: Vec<NodeId> },
    /// The nodes of this version are the group's voters, and have its log.
    Settle { id: GroupId, version: u64 },
    /// In the group's own log: from here on, its voters change only towards this version.
    Follow { version: u64 },
    /// After a repair: every group that exists is on all nodes again.
    Reset,
}

impl Command {
    /// The session and sequence of the batches that carry it. Witnesses keep nothing else of a batch.
    pub(crate) fn pieces(&self) -> Vec<Piece> {
        let mut bytes = compact::encode(self);
        let is_only = bytes.len() <= PIECE_BYTES;
        if !is_only {
            bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        }
        let count = bytes.len().div_ceil(PIECE_BYTES);
        assert!(count <= PIECES_MAX, "zones and lists of nodes are checked before");
        let piece = |(number, part): (usize, &[u8])| {
            let mut piece = [0; 16];
            let end = if is_only { LAST | ONLY } else { LAST };
            (piece[0], piece[1]) = (PIECE, if number + 1 == count { end | part.len() as u8 } else { number as u8 });
            piece[2..2 + part.len()].copy_from_slice(part);
            Piece(piece)
        };
        bytes.chunks(PIECE_BYTES).enumerate().map(piece).collect()
    }
}

/// As much of a [`Command`] as fits into the header of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Piece([u8; 16]);

impl Piece {
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        let bytes = (u128::from(client) << 64 | u128::from(sequence)).to_be_bytes();
        (bytes[0] == PIECE).then_some(Self(bytes))
    }

    pub(crate) fn header(self) -> (u64, u64) {
        let number = u128::from_be_bytes(self.0);
        ((number >> 64) as u64, number as u64)
    }
}

/// A node that holds a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) node: NodeId,
    /// The version that brought the group there; 0 if it was there from its beginning.
    pub(crate) stay: u64,
}

/// How far an [`Assignment`] is carried out.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Stage {
    Settled,
    Moving,
    /// The group's first move: all nodes still have a replica.
    Everywhere,
}

/// The nodes of one group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    /// The slot of the order.
    pub(crate) version: u64,
    pub(crate) policy: Policy,
    pub(crate) stage: Stage,
    /// Who should vote; the first should lead.
    pub(crate) wanted: Vec<Holder>,
    pub(crate) leaving: Vec<Holder>,
}

impl Assignment {
    pub(crate) fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.wanted.iter().chain(&self.leaving)
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.wanted.iter().map(|of| of.node).collect()
    }

    pub(crate) fn wants(&self, node: NodeId) -> bool {
        self.wanted.iter().any(|of| of.node == node)
    }

    /// A node's stay, if it has a replica.
    pub(crate) fn stay_of(&self, node: NodeId) -> Option<u64> {
        self.holders().find(|of| of.node == node).map(|of| of.stay).or((self.stage == Stage::Everywhere).then_some(0))
    }

    /// Other nodes are wanted, by the order in the slot `version`.
    pub(super) fn set(&mut self, version: u64, nodes: &[NodeId]) {
        let holder = |node: &NodeId| Holder { node: *node, stay: self.stay_of(*node).unwrap_or(version) };
        let wanted = nodes.iter().map(holder).collect();
        self.leaving = self.holders().filter(|of| !nodes.contains(&of.node)).copied().collect();
        (self.version, self.wanted) = (version, wanted);
        if self.stage == Stage::Settled {
            self.stage = Stage::Moving;
        }
    }
}

/// Whether a group can have these voters.
pub(super) fn are_voters(nodes: &[NodeId]) -> bool {
    nodes.len() <= VOTERS_MAX && nodes.iter().enumerate().all(|(at, node)| !nodes[..at].contains(node))
}

/// What a directory knows about a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct KnownNode {
    /// The log that founds new groups there.
    pub(crate) replica: u128,
    pub(crate) zone: Option<String>,
    pub(crate) drained: bool,
}

/// The effects of a log's [`Command`]s.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Placements {
    pub(crate) nodes: BTreeMap<NodeId, KnownNode>,
    /// A dropped group of the config stays here, without nodes.
    pub(crate) groups: BTreeMap<GroupId, Assignment>,
    /// The group that the last command was about.
    pub(crate) last: GroupId,
    /// See [`Command::Follow`].
    pub(crate) followed: u64,
    /// The first pieces of a command.
    begun: Vec<u8>,
}

impl Placements {
    /// Takes the next piece, and gives the command that it completes. One that lacks a piece has no effect.
    pub(super) fn join(&mut self, Piece([_, mark, part @ ..]): Piece) -> Option<Command> {
        let mut bytes = std::mem::take(&mut self.begun);
        let number = usize::from(mark & !(LAST | ONLY));
        if mark & LAST == 0 {
            bytes.truncate(number.min(PIECES_MAX - 1) * PIECE_BYTES);
            bytes.extend(part);
            self.begun = bytes;
            return None;
        }
        if mark & ONLY != 0 {
            return compact::decode(part.get(..number)?);
        }
        bytes.extend(part.get(..number)?);
        let (command, crc) = bytes.split_last_chunk()?;
        (crc32c::crc32c(command) == u32::from_le_bytes(*crc)).then(|| compact::decode(command))?
    }

    /// Whether the commands up to a slot can have led to this.
    pub(super) fn is_possible(&self, slot: u64) -> bool {
        let is_possible = |of: &Assignment| {
            of.version <= slot && are_voters(&of.nodes()) && of.holders().all(|holder| holder.stay <= of.version)
        };
        self.begun.len() <= PIECES_MAX * PIECE_BYTES && self.groups.values().all(is_possible)
    }
}

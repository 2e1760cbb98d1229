//! Which replica moves fit: each node's free bytes, less those that are on their way to it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::api::limits::MIB;
use crate::api::outcome::{GroupId, NodeId};

/// The bytes that a replica needs, or that a shard has free.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Bytes {
    /// Of `wal_mib_max`, by entries that stay until they are trimmed. A WAL that needs room frees all others by itself.
    pub(crate) wal: u64,
    pub(crate) disk: u64,
}

impl Bytes {
    pub(crate) const UNLIMITED: Self = Self { wal: u64::MAX, disk: u64::MAX };

    /// This size and the `free` one at the first limit that it exceeds, if any.
    pub(crate) fn excess_over(self, free: Self) -> Option<(u64, u64)> {
        [(self.wal, free.wal), (self.disk, free.disk)].into_iter().find(|(needed, free)| needed > free)
    }

    /// Combines two sizes, limit by limit.
    pub(crate) fn zip(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self { wal: combine(self.wal, other.wal), disk: combine(self.disk, other.disk) }
    }
}

/// The size of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaSize {
    pub(crate) group: GroupId,
    pub(crate) bytes: Bytes,
    /// Its group is not moving, so it has all that it will get.
    pub(crate) is_settled: bool,
}

/// A shard's last measurement, for the other shards of its node.
#[derive(Debug)]
pub(crate) struct ShardSpace {
    /// For a new replica.
    pub(crate) free: Bytes,
    pub(crate) replicas: Vec<ReplicaSize>,
}

/// What a new replica of a group needs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Footprint {
    /// Selects the group's shard on each node.
    pub(crate) key: u64,
    pub(crate) bytes: Bytes,
}

/// A node or a group that is not listed sets no limit: release 0.1.3 reports nothing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RoomMap {
    /// By node and shard.
    pub(crate) free: BTreeMap<NodeId, Vec<Bytes>>,
    pub(crate) groups: BTreeMap<GroupId, Footprint>,
}

/// Layouts are equal if they place the groups alike.
impl PartialEq for RoomMap {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for RoomMap {}

/// Why a node has no room for a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortage {
    node: NodeId,
    needed: Bytes,
    free: Bytes,
}

impl Shortage {
    /// The bytes that are missing.
    pub(crate) fn size(&self) -> u64 {
        let Bytes { wal, disk } = self.needed.zip(self.free, u64::saturating_sub);
        wal.max(disk)
    }
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { node, needed, free } = *self;
        let (needed, free, limit, remedy) = if needed.wal > free.wal {
            (needed.wal, free.wal, "within `wal_mib_max`", "raise that limit")
        } else {
            (needed.disk, free.disk, "on its disk", "free disk space")
        };
        write!(
            f,
            "a replica needs {} MiB, and node {node} has room for {} MiB {limit}, after the moves to it: trim logs, \
             {remedy}, or add a node",
            needed.div_ceil(MIB),
            free / MIB
        )
    }
}

impl RoomMap {
    pub(crate) fn is_empty(&self) -> bool {
        self.free.is_empty()
    }

    /// Why a node cannot take a new replica of a group, if it cannot.
    pub(crate) fn shortage(&self, group: GroupId, node: NodeId) -> Option<Shortage> {
        let Footprint { key, bytes: needed } = *self.groups.get(&group)?;
        let shards = self.free.get(&node)?;
        let free = shards[key.checked_rem(shards.len() as u64)? as usize];
        needed.excess_over(free).map(|_| Shortage { node, needed, free })
    }

    /// Counts a group's new replica on a node.
    pub(crate) fn book(&mut self, group: GroupId, node: NodeId) {
        self.change(self.groups.get(&group).copied(), node, u64::saturating_sub);
    }

    /// Takes back [`Self::book`].
    pub(crate) fn cancel(&mut self, group: GroupId, node: NodeId) {
        self.change(self.groups.get(&group).copied(), node, u64::saturating_add);
    }

    /// Counts bytes that are on their way to a node.
    pub(crate) fn expect(&mut self, rest: Footprint, node: NodeId) {
        self.change(Some(rest), node, u64::saturating_sub);
    }

    /// A node's shards are taken to share one disk.
    fn change(&mut self, footprint: Option<Footprint>, node: NodeId, apply: fn(u64, u64) -> u64) {
        let (Some(Footprint { key, bytes }), Some(shards)) = (footprint, self.free.get_mut(&node)) else { return };
        let own = key.checked_rem(shards.len() as u64);
        for (shard, free) in (0..).zip(shards) {
            *free = free.zip(Bytes { wal: if Some(shard) == own { bytes.wal } else { 0 }, ..bytes }, apply);
        }
    }

    /// Adds another catalog's view. Each knows only its own moves, so the lower figure counts.
    pub(super) fn merge(&mut self, other: Self) {
        self.groups.extend(other.groups);
        for (node, mut shards) in other.free {
            for (free, known) in shards.iter_mut().zip(self.free.get(&node).into_iter().flatten()) {
                *free = free.zip(*known, u64::min);
            }
            self.free.insert(node, shards);
        }
    }
}

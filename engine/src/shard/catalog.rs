//! Which groups exist and where: follows the replicated catalogs, migrates groups between shards, and moves replicas
//! between nodes.

pub(crate) mod dynamic_groups;
pub(crate) mod migration;
pub(crate) mod placement;
pub(crate) mod receipts;
pub(crate) mod steps;

use crate::api::outcome::{GroupId, NodeId};
use dynamic_groups::MadeGroups;
use migration::Moves;
use migration::Note;
use placement::Placing;
use receipts::Receipts;
use synod_core::Slot;

pub(crate) struct Catalog {
    made: MadeGroups,
    moves: Moves,
    placing: Placing,
}

impl Catalog {
    pub(crate) fn new(made: MadeGroups) -> Self {
        Self { made, moves: Moves::default(), placing: Placing::default() }
    }

    /// Sets how the node persists a group's migration.
    pub(crate) fn persist_migrations_by(&mut self, note: Note) {
        self.moves.note = Some(note);
    }

    /// The readers' cursors that the driver must set or drop, after replicas have moved.
    pub(crate) fn take_readers(&mut self) -> impl Iterator<Item = (GroupId, String, Option<u64>)> {
        self.placing.readers.drain(..)
    }

    pub(crate) fn receipts(&self) -> &Receipts {
        &self.made.receipts
    }

    /// Schedules a catalog, which has applied a change, to be followed in this turn.
    pub(crate) fn note_catalog_changed(&mut self, number: u64) {
        self.made.note_applied(number);
    }

    pub(crate) fn note_durable(&mut self, frame: u64) {
        self.made.note_durable(frame);
    }

    /// Sets the number of other nodes that new replicas know.
    pub(crate) fn set_nodes(&mut self, nodes: usize) {
        self.made.maker.peers = nodes;
    }

    /// Whether an admin command for this group is in progress.
    pub(crate) fn has_command_for(&self, id: GroupId) -> bool {
        self.made.has_order_for(id) || self.placing.has_order_for(id)
    }

    /// Whether an admin command in progress gives this node a replica.
    pub(crate) fn has_command_naming(&self, node: NodeId) -> bool {
        self.placing.has_order_naming(node)
    }

    /// Whether work is in progress that needs the shard's clock.
    pub(crate) fn is_busy(&self) -> bool {
        self.made.is_any_order() || self.moves.is_any() || self.placing.is_any()
    }

    pub(crate) fn abandon(&mut self) {
        self.placing = Placing::default();
    }

    /// Remembers which request created a group, so that a retry is recognized.
    pub(crate) fn record_creation(&mut self, id: GroupId, slot: Slot, crc: u32) {
        self.made.receipts.record(id, slot, crc);
    }
}

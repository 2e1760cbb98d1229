//! Which groups exist and where: follows the replicated catalogs, migrates groups between shards, and moves replicas
//! between nodes.

pub(crate) mod dynamic_groups;
pub(crate) mod migration;
pub(crate) mod placement;
pub(crate) mod receipts;
pub(crate) mod steps;

use crate::api::outcome::{GroupId, NodeId};
use dynamic_groups::DynamicGroups;
use migration::MetaWriter;
use migration::Migrations;
use placement::PlacementState;
use receipts::Receipts;
use synod_core::Slot;

pub(crate) struct Catalog {
    dynamic: DynamicGroups,
    migrations: Migrations,
    placing: PlacementState,
}

impl Catalog {
    pub(crate) fn new(made: DynamicGroups) -> Self {
        Self { dynamic: made, migrations: Migrations::default(), placing: PlacementState::default() }
    }

    /// Sets how the node persists a group's migration.
    pub(crate) fn persist_migrations_by(&mut self, note: MetaWriter) {
        self.migrations.write_meta = Some(note);
    }

    /// The readers' cursors that the driver must set or drop, after replicas have moved.
    pub(crate) fn take_readers(&mut self) -> impl Iterator<Item = (GroupId, String, Option<u64>)> {
        self.placing.readers.drain(..)
    }

    pub(crate) fn receipts(&self) -> &Receipts {
        &self.dynamic.receipts
    }

    /// Schedules a catalog, which has applied a change, to be followed in this turn.
    pub(crate) fn note_catalog_changed(&mut self, number: u64) {
        self.dynamic.on_catalog_changed(number);
    }

    pub(crate) fn note_durable(&mut self, frame: u64) {
        self.dynamic.on_durable(frame);
    }

    /// Sets the number of other nodes that new replicas know.
    pub(crate) fn set_nodes(&mut self, nodes: usize) {
        self.dynamic.factory.peers = nodes;
    }

    /// Whether an admin command for this group is in progress.
    pub(crate) fn has_command_for(&self, id: GroupId) -> bool {
        self.dynamic.has_command_for(id) || self.placing.has_command_for(id)
    }

    /// Whether an admin command in progress gives this node a replica.
    pub(crate) fn has_command_naming(&self, node: NodeId) -> bool {
        self.placing.has_command_naming(node)
    }

    /// Whether work is in progress that needs the shard's clock.
    pub(crate) fn is_busy(&self) -> bool {
        self.dynamic.is_busy() || self.migrations.is_busy() || self.placing.is_busy()
    }

    pub(crate) fn abandon(&mut self) {
        self.placing = PlacementState::default();
    }

    /// Remembers which request created a group, so that a retry is recognized.
    pub(crate) fn record_creation(&mut self, id: GroupId, slot: Slot, crc: u32) {
        self.dynamic.receipts.record(id, slot, crc);
    }
}

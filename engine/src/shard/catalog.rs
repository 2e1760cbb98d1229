//! Which groups exist and where: follows the replicated catalogs, migrates groups between shards, and moves replicas
//! between nodes.
//!
//! Invariants (each module states its own in detail):
//! - A node runs at most one group per id, and that group votes on at most one of the node's shards.
//! - Recovery finds all of a replica's votes or none: its creation is recorded before its first vote, and its deletion
//!   is durable before any of its records are reclaimed.
//! - Only a catalog's leader proposes changes. Each node then reconciles its replicas with its own copy of the catalog.

pub(crate) mod dynamic_groups;
mod expected_restores;
pub(crate) mod handle_commands;
mod initial_members;
pub(crate) mod lookups;
pub(crate) mod machines;
pub(crate) mod migration;
pub(crate) mod openings;
pub(crate) mod placement;
pub(crate) mod receipts;
pub(crate) mod start_reads;
pub(crate) mod steps;
mod unreconciled;

use synod_core::Slot;

use crate::api::outcome::{GroupId, NodeId};
use crate::shard::context::Context;
use crate::shard::context::due::Part;
use dynamic_groups::DynamicGroups;
use expected_restores::ExpectedRestores;
use handle_commands::HandleCommands;
use lookups::Lookups;
use migration::{MetaWriter, Migrations, ShardMail};
use openings::Openings;
use placement::PlacementState;
use receipts::Receipts;
use start_reads::StartReads;

/// A shard's progress in following its catalogs (replicated lists of groups: see [`crate::state::catalog`]).
pub(crate) struct Catalog {
    dynamic: DynamicGroups,
    migrations: Migrations,
    placing: PlacementState,
    pub(crate) handle_commands: HandleCommands,
    pub(crate) lookups: Lookups,
    pub(crate) openings: Openings,
    pub(crate) mail: ShardMail,
    pub(crate) expected_restores: ExpectedRestores,
    pub(crate) start_reads: StartReads,
}

impl Catalog {
    pub(crate) fn new(dynamic: DynamicGroups) -> Self {
        Self {
            dynamic,
            migrations: Migrations::default(),
            placing: PlacementState::default(),
            handle_commands: HandleCommands::default(),
            lookups: Lookups::default(),
            openings: Openings::default(),
            mail: ShardMail::default(),
            expected_restores: ExpectedRestores::default(),
            start_reads: StartReads::default(),
        }
    }

    /// Sets how the node persists a group's migration.
    pub(crate) fn set_meta_writer(&mut self, write_meta: MetaWriter) {
        self.migrations.write_meta = Some(write_meta);
    }

    /// The readers' cursors that the driver must set or drop, after replicas have moved.
    pub(crate) fn cursor_updates(&mut self) -> &mut Vec<(GroupId, u128, String, Option<u64>)> {
        &mut self.placing.cursor_updates
    }

    /// Whether this node's replica of a group waits for its state machine to be opened.
    pub(crate) fn is_opening(&self, id: GroupId) -> bool {
        self.openings.contains(id)
    }

    pub(crate) fn receipts(&self) -> &Receipts {
        &self.dynamic.receipts
    }

    /// Schedules a catalog, which has applied a change, to be reconciled in this turn.
    pub(crate) fn on_catalog_changed(&mut self, number: u64) {
        self.dynamic.unreconciled.schedule(number, unreconciled::ALL);
    }

    /// Like [`Self::on_catalog_changed`], for a change to the one group that was created in `slot`.
    pub(crate) fn on_group_changed(&mut self, number: u64, slot: Slot) {
        self.dynamic.unreconciled.schedule(number, slot..=slot);
    }

    /// Once the WAL frame with a group's drop is durable, its state machine may go, and segments may be reclaimed again.
    pub(crate) fn on_durable(&mut self, frame: u64, cx: &Context) {
        if !self.dynamic.lingering.is_empty() {
            cx.due.mark(Part::Catalog);
        }
        self.dynamic.deleting.take_if(|deleting| *deleting <= frame);
    }

    /// Sets the number of other nodes that new replicas know.
    pub(crate) fn set_node_count(&mut self, nodes: usize) {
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

    /// Whether the [part](super::context::due) has work for a turn.
    pub(crate) fn has_turn_work(&self) -> bool {
        self.dynamic.unreconciled.is_due()
            || self.placing.has_turn_work()
            || self.openings.has_opened()
            || !self.lookups.is_empty()
            || !self.handle_commands.is_empty()
    }

    /// Whether catalog work is in progress that needs timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        self.dynamic.is_busy()
            || self.migrations.is_busy()
            || self.placing.is_busy()
            || !self.lookups.is_empty()
            || !self.handle_commands.is_empty()
    }

    /// Drops the commands and lookups in flight, so that their callers see that no response will come.
    pub(crate) fn abandon(&mut self) {
        self.placing = PlacementState::default();
        self.lookups = Lookups::default();
        self.handle_commands = HandleCommands::default();
    }

    /// Remembers which request created a group, so that a retry is recognized.
    pub(crate) fn record_creation(&mut self, id: GroupId, slot: Slot, crc: u32) {
        self.dynamic.receipts.record(id, slot, crc);
    }
}

//! Returns a group to a *stranded* replica: one that cannot migrate, because the repair of its records has stalled.
//!
//! On the shard that the other replicas have left, it has no vote, and learns of no truncation, reader or archive that
//! releases its damaged entries. So it asks the catalog to assign the group to that shard again.
//!
//! Invariant: a return is not undone for another stranded replica. The group would never stop migrating between them.

use std::collections::BTreeMap;

use synod_core::Slot;

use crate::api::outcome::GroupId;
use crate::codec::wire::placement::StrandedReplica;
use crate::shard::group::Group;
use crate::state::catalog::{CatalogCommand, ShardAssignment, TargetShard};

/// The last return that was requested for each group.
#[derive(Default)]
pub(super) struct Returns {
    targets: BTreeMap<GroupId, TargetShard>,
}

impl Returns {
    /// The command that returns a group to its stranded replica, if that is possible.
    pub(super) fn command_for(
        &mut self,
        StrandedReplica { id, created_slot, shard, shards }: StrandedReplica,
        catalog: &Group,
    ) -> Option<CatalogCommand> {
        let catalog = &catalog.apply.catalog;
        let made = Slot(created_slot);
        let ShardAssignment { on: current, .. } = catalog.placed().find(|of| (of.id, of.made) == (id, made))?;
        let is_placed = catalog.assignment(id).is_some();
        // Such a group belongs at its home, whatever its assignment.
        let needs_home = is_placed && made == Slot::ZERO;
        let on = TargetShard::new(shard.into(), shards.into(), is_placed);
        let has_returned = self.targets.get(&id) == Some(&current);
        if needs_home || has_returned || on == current {
            return None;
        }
        self.targets.insert(id, on);
        Some(CatalogCommand::migrate(id, made, on))
    }
}

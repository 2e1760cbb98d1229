//! Derives from a catalog's shard assignments each group's sharding key, and the migrations that are due on this node.

use synod_core::Slot;

use super::{MigrationBody, MigrationMessage, migration_message};
use crate::api::shard_table::ShardingKeys;
use crate::shard::catalog::placement::publisher::is_replaying;
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::state::catalog::ShardAssignment;

/// The consequences of one catalog's assignments.
#[derive(Default)]
pub(super) struct Assigned {
    pub(super) keys: ShardingKeys,
    /// The messages that start migrations, each with the group's current shard.
    pub(super) starts: Vec<(usize, MigrationMessage)>,
}

pub(super) fn evaluate(catalog: &Group, cx: &Context, catch_up: &CatchUp) -> Assigned {
    let mut assigned = Assigned::default();
    for ShardAssignment { id, made: created_slot, .. } in catalog.apply.catalog.placed() {
        let home = cx.shard_map.home(id);
        let placement = catalog.apply.catalog.assignment(id);
        // `None` while the group must stay as it is.
        let key = if placement.is_some() && is_replaying(catalog, catch_up) {
            None
        } else {
            Some(catalog.apply.catalog.key_of(id, created_slot, home))
        };
        let published = key.unwrap_or_else(|| cx.shard_table.key(id));
        if published != home {
            assigned.keys.insert(id, published);
        }

        let Some(key) = key else { continue };
        let from = cx.shard_table.away(id).map_or(cx.shard_map.shard_of(home), |away| away.shard);
        // A static group that migrated before it was placed takes up its placement only at home.
        let is_elsewhere = placement.is_some_and(|placement| placement.incarnation_of(cx.node).is_none());
        if is_elsewhere && created_slot > Slot::ZERO {
            continue;
        }
        let to = cx.shard_map.shard_of(key);
        let is_known = (created_slot == Slot::ZERO) == (id <= cx.shard_map.groups);
        if from != to && is_known {
            assigned.starts.push((from, migration_message(id, 0, MigrationBody::Start { created_slot, to }, cx)));
        }
    }
    assigned
}

//! Derives from a catalog's shard assignments each group's sharding key, and the migrations that are due on this node.
//!
//! Releases up to 252f41d have no keys. They ignore an assignment that was made for another shard count or before its
//! group was placed, and among nodes with different counts they reach a group only at its home. While such a node is
//! connected, this node does the same.

use synod_core::Slot;

use super::{MigrationBody, MigrationMessage, migration_message};
use crate::api::shard_table::ShardingKeys;
use crate::shard::catalog::placement::publisher::is_replaying;
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::state::catalog::{CatalogCommand, ShardAssignment, TargetShard};

/// The consequences of one catalog's assignments.
#[derive(Default)]
pub(super) struct Assigned {
    pub(super) keys: ShardingKeys,
    /// The messages that start migrations, each with the group's current shard.
    pub(super) starts: Vec<(usize, MigrationMessage)>,
}

pub(super) fn evaluate(catalog: &Group, cx: &Context, peers: &Peers, catch_up: &CatchUp) -> Assigned {
    let mut assigned = Assigned::default();
    let lacks_keys = peers.lacks_sharding_keys();
    for ShardAssignment { id, made: created_slot, on } in catalog.apply.catalog.placed() {
        let home = cx.shard_map.home(id);
        let placement = catalog.apply.catalog.assignment(id);
        let needs_keys = needs_keys(on, placement.is_some(), cx);
        // `None` while the group must stay as it is.
        let key = match lacks_keys {
            _ if placement.is_some() && is_replaying(catalog, catch_up) => None,
            None if needs_keys => None,
            Some(true) if needs_keys => Some(home),
            _ => Some(catalog.apply.catalog.key_of(id, created_slot, home)),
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

/// Whether the releases without keys ignore an assignment.
fn needs_keys(on: TargetShard, is_placed: bool, cx: &Context) -> bool {
    on.shards() != cx.shards || (is_placed && !on.is_for_placed())
}

/// Whether some nodes can reach a group only at its home: shard counts differ while a node runs an earlier release.
pub(crate) fn needs_homes(peers: &Peers) -> bool {
    peers.other_shard_counts().next().is_some() && peers.lacks_sharding_keys() == Some(true)
}

/// The commands that return to their homes the groups which an earlier release would look for there. They go through the
/// catalog's log, so that nodes without a connection to that release comply too.
pub(super) fn recalls(catalog: &Group, cx: &Context, peers: &Peers) -> Vec<CatalogCommand> {
    if peers.lacks_sharding_keys() != Some(true) {
        return Vec::new();
    }
    let recalls_all = needs_homes(peers);
    let recalls_placed = peers.without_roster().next().is_some();
    let mut commands = Vec::new();
    for ShardAssignment { id, made, on: current } in catalog.apply.catalog.placed() {
        let on = current.recalled(cx.shard_map.home(id));
        let is_placed = catalog.apply.catalog.assignment(id).is_some();
        let is_ignored = needs_keys(current, is_placed, cx) || (recalls_placed && current.is_for_placed());
        if on != current && (recalls_all || is_ignored) {
            commands.push(CatalogCommand::migrate(id, made, on));
        }
    }
    commands
}

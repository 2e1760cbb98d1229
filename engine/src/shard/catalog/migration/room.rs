//! Checks that a migrating group fits into the target shard's WAL.
//!
//! Only the entries that a group keeps until they are trimmed count. A WAL that needs room frees all others by itself.

use super::Migrations;
use crate::api::keep::Retention;
use crate::api::limits::MIB;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;
use crate::shard::storage::retention::retention_policy;

/// The bytes that a group would occupy in the target's WAL for good.
pub(super) fn needed_bytes(group: &Group, cx: &Context, storage: &Storage) -> u64 {
    match retention_policy(group, cx) {
        Some(Retention::UntilTrimmed) => storage.untrimmed_bytes(group),
        Some(Retention::Window) | None => 0,
    }
}

/// Compares a group's size with the room that shard `to` has published.
pub(crate) fn check(group: &Group, to: usize, cx: &Context, storage: &Storage) -> Result<(), String> {
    let (needed, room) = (needed_bytes(group, cx, storage), cx.shard_table.room(to));
    if to == cx.shard || needed <= room {
        return Ok(());
    }
    Err(format!(
        "group {} keeps {} MiB, but the WAL of shard {to} has room for {} MiB: trim a log, choose another shard, or \
         raise `wal_mib_max`",
        group.ids.id,
        needed.div_ceil(MIB),
        room / MIB
    ))
}

impl Migrations {
    /// This shard's room, without that of the groups which are arriving. Also publishes it for the other shards.
    pub(super) fn measure_room(&self, cx: &Context, groups: &Groups, storage: &Storage) -> u64 {
        let promised = self.arriving.values().map(|arriving| arriving.needed_bytes).sum();
        let room = storage.room_until_trimmed(cx, groups).saturating_sub(promised);
        cx.shard_table.publish_room(cx.shard, room);
        room
    }
}

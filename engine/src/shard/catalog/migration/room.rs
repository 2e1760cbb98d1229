//! Checks that a migrating group fits into the target shard's WAL.
//!
//! Only the entries that a group keeps until they are trimmed count. A WAL that needs room frees all others by itself.

use super::{CHECK_NS, Migrations, RETRY_NS};
use crate::api::limits::MIB;
use crate::api::outcome::GroupId;
use crate::api::shard_table::Reservation;
use crate::shard::catalog::Catalog;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;

/// Covers the command's way through the catalog.
const RESERVATION_NS: u64 = 5_000_000_000;

/// Checks a migration before it is ordered. Concurrent commands must not all count on the same room: each node would
/// admit another of their groups, and replicas on different shards cannot reach each other.
pub(crate) fn reserve(group: &Group, to: usize, cx: &Context, storage: &Storage) -> Result<(), String> {
    let bytes = storage.replica_bytes(group, cx).wal;
    if to == cx.shard || bytes == 0 {
        return Ok(());
    }
    let reservation = Reservation { shard: to, bytes, until_ns: cx.now_ns + RESERVATION_NS };
    cx.shard_table.reserve(group.ids.id, reservation, cx.now_ns).map_err(|room| refusal(group, bytes, to, room))
}

/// Checks a migration before it starts.
pub(super) fn check(group: &Group, to: usize, cx: &Context, storage: &Storage) -> Result<(), String> {
    let needed = storage.replica_bytes(group, cx).wal;
    let room = cx.shard_table.room(to);
    if needed <= room { Ok(()) } else { Err(refusal(group, needed, to, room)) }
}

fn refusal(group: &Group, needed: u64, to: usize, room: u64) -> String {
    format!(
        "group {} keeps {} MiB, but the WAL of shard {to} has room for {} MiB: trim a log, choose another shard, or \
         raise `wal_mib_max`",
        group.ids.id,
        needed.div_ceil(MIB),
        room / MIB
    )
}

/// The last migration that could not start.
pub(super) struct Blocked {
    reason: String,
    at_ns: u64,
}

impl Catalog {
    /// For the operator: why a migration waits, if its last attempt has failed.
    pub(crate) fn migration_obstacle(&self, cx: &Context) -> Option<String> {
        self.migrations.obstacle(cx)
    }
}

impl Migrations {
    pub(super) fn postpone(&mut self, group: GroupId, reason: String, cx: &Context) {
        tracing::warn!(group, reason, "the group cannot migrate yet");
        self.retry_ns.insert(group, cx.now_ns + RETRY_NS);
        self.blocked = Some(Blocked { reason, at_ns: cx.now_ns });
    }

    fn obstacle(&self, cx: &Context) -> Option<String> {
        let Blocked { reason, at_ns } = self.blocked.as_ref()?;
        let is_current = cx.now_ns < at_ns + RETRY_NS + 2 * CHECK_NS;
        is_current.then(|| format!("a replica cannot follow its group to another shard: {reason}"))
    }

    /// This shard's room, without that of the groups which are arriving. Also publishes it for the other shards.
    pub(in crate::shard::catalog) fn measure_room(&self, cx: &Context, groups: &Groups, storage: &Storage) -> u64 {
        let promised = self.arriving.values().map(|arriving| arriving.needed_bytes).sum();
        let room = storage.space.room_for_new_group(cx, groups, &storage.wal).saturating_sub(promised);
        cx.shard_table.publish_room(cx.shard, room);
        room
    }
}

//! A starting node reads its catalogs before it campaigns in a placed group.
//!
//! The group may have been abandoned while the node was down. Voters that return together would otherwise elect a
//! leader, and acknowledge entries until they learn of the drop.
//!
//! Invariant: the wait is bounded, so that the groups outlive the quorum of their catalog. Only a forgotten node waits
//! for good: no catalog responds to it, and it has no vote in any group that still exists.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use synod_core::Slot;

use super::placement::replicas::is_on_roster;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::reads::Reads;
use crate::shard::reads::read_index::IndexReadReply;

/// How long after its start a node waits for a catalog.
const WAIT_NS: u64 = 5_000_000_000;
/// The time for a shard to delete the replicas whose drops it has learned.
const SPREAD_NS: u64 = 200_000_000;

struct StartRead {
    catalog: u64,
    is_read: Arc<AtomicBool>,
    /// The last tick at which the read had not ended, or a drop had not reached its shard.
    pending_ns: u64,
}

/// The reads of this shard's catalogs that still delay elections.
#[derive(Default)]
pub(crate) struct StartReads(Vec<StartRead>);

impl StartReads {
    /// Starts a linearizable read of each catalog that has placed a group.
    pub(crate) fn start(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers, reads: &mut Reads) {
        for idx in groups.catalogs() {
            if groups[idx].apply.catalog.placements().is_none() || peers.is_empty() {
                continue;
            }
            let is_read = Arc::<AtomicBool>::default();
            let flag = Arc::clone(&is_read);
            let reply = IndexReadReply::Callback(Box::new(move |_| flag.store(true, Ordering::Relaxed)));
            if reads.start_own_read(idx, cx.now_ns + WAIT_NS, reply, cx, groups, peers) {
                let catalog = groups[idx].ids.home;
                cx.shard_table.set_catalog_unread(catalog, true);
                self.0.push(StartRead { catalog, is_read, pending_ns: cx.now_ns });
            }
        }
    }

    /// Tells all shards of the reads that have ended.
    pub(super) fn tick(&mut self, cx: &Context, groups: &Groups) {
        self.0.retain_mut(|read| {
            if !read.is_read.load(Ordering::Relaxed) || has_dropped_group_apart(read.catalog, cx, groups) {
                read.pending_ns = cx.now_ns;
            }
            let has_ended = cx.now_ns >= (read.pending_ns + SPREAD_NS).min(cx.counters.started_ns + WAIT_NS);
            if has_ended {
                cx.shard_table.set_catalog_unread(read.catalog, false);
            }
            !has_ended
        });
    }
}

/// Whether another shard has yet to remove a replica of a group that this catalog has dropped.
fn has_dropped_group_apart(number: u64, cx: &Context, groups: &Groups) -> bool {
    let catalog = &groups[groups.catalog(number).expect("the catalog is on this shard")].apply.catalog;
    for (id, to) in cx.shard_table.migrated_dynamic_groups() {
        if cx.shard_map.catalog(id) == number && catalog.get(to.created_slot).is_none() {
            return true;
        }
    }
    let Some(placements) = catalog.placements() else { return false };
    placements.groups.range(..=cx.shard_map.groups).any(|(id, assignment)| {
        let is_gone = assignment.wanted.is_empty() && assignment.incarnation_of(cx.node).is_none();
        let is_held = || cx.shard_table.roster_entry((*id, Slot::ZERO)).unwrap_or_default().incarnation().is_some();
        is_gone && !cx.shard_map.is_with_catalog(*id) && is_held()
    })
}

/// Whether a replica must not campaign yet, because its node has yet to learn whether the group still exists.
pub(crate) fn awaits_catalog(group: &Group, cx: &Context) -> bool {
    let is_starting = cx.now_ns < cx.counters.started_ns + WAIT_NS;
    let is_unread = cx.shard_table.is_forgotten() || (is_starting && cx.shard_table.is_catalog_unread(group.ids.id));
    is_unread && group.kind.is_user_group() && (group.is_placed() || is_on_roster(group, cx))
}

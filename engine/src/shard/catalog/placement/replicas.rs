//! Creates and deletes this node's replicas of placed groups to match its catalogs.
//!
//! Invariant: the WAL records the catalog's applied slot before a new replica's first record, and durably before an old
//! replica is deleted. Recovery therefore finds all of a replica's votes or none. For a group that is apart from its
//! catalog, the [roster](crate::api::roster) does the same.

use synod_core::Slot;

use crate::api::outcome::GroupId;
use crate::api::roster::RosterEntry;
use crate::codec::wire::placement::PlacementMessage;
use crate::shard::catalog::Catalog;
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupKind};
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::Assignment;

/// Whether a replica is in the roster, and so is placed even if the shard has not learned its assignment yet.
pub(crate) fn is_on_roster(group: &Group, cx: &Context) -> bool {
    let slot = if let GroupKind::Dynamic(slot) = group.kind { slot } else { Slot::ZERO };
    cx.shard_table.roster_entry((group.ids.id, slot)).is_some()
}

/// Whether a shard may act on an assignment.
pub(super) enum Clearance {
    Now,
    Later,
    /// Another shard is responsible, or a later assignment has already taken effect.
    Never,
}

impl Catalog {
    /// Checks that this shard hosts the group, and brings the roster up to date if the group needs it.
    pub(super) fn request_clearance(
        &mut self,
        id: GroupId,
        slot: Slot,
        assignment: &Assignment,
        cx: &Context,
        storage: &mut Storage,
    ) -> Clearance {
        let away = cx.shard_table.away(id);
        let entry = cx.shard_table.roster_entry((id, slot));
        // An earlier group with this id may still be on another shard.
        if self.migrations.is_migrating(id) || away.is_some_and(|to| to.created_slot != slot) {
            return Clearance::Later;
        }
        if away.map_or(cx.shard_map.shard(id), |to| to.shard) != cx.shard {
            return Clearance::Never;
        }
        // The group migrated before it was placed, so its replica is an initial one. A static group first returns home.
        if away.is_some() && entry.is_none() {
            if slot == Slot::ZERO {
                return Clearance::Never;
            }
            self.placing.roster_writer.request((id, slot), RosterEntry::migrated(0), cx);
            return Clearance::Later;
        }
        let current = entry.unwrap_or_default();
        let next = assignment.roster_entry(cx.node);
        let needs_no_roster = entry.is_none() && cx.shard_map.is_with_catalog(id);
        if needs_no_roster || next.incarnation() == current.incarnation() {
            Clearance::Now
        } else if next.supersedes(current) {
            self.placing.roster_writer.request_change((id, slot), next, cx, storage);
            Clearance::Later
        } else {
            Clearance::Never
        }
    }

    /// Whether a replica can be deleted now. The first call persists the catalog slot that removes it.
    pub(super) fn may_evict(&mut self, idx: GroupIdx, groups: &Groups, storage: &mut Storage) -> bool {
        let is_removal_durable = match groups.catalog_of(groups[idx].ids.id) {
            Some((catalog_idx, _)) => {
                let frame = self
                    .placing
                    .evicting
                    .entry(idx)
                    .or_insert_with(|| storage.wal.persist_applied_slot(&groups[catalog_idx]));
                storage.wal.is_durable(*frame)
            }
            // The catalog is on another shard, so the roster has recorded the removal.
            None => true,
        };
        !groups[idx].is_machine_in_use() && is_removal_durable
    }

    /// Clears the placement state of a deleted replica, and notifies the peers.
    pub(crate) fn forget_placement(&mut self, idx: GroupIdx, groups: &Groups, peers: &mut Peers) {
        self.placing.evicting.remove(&idx);
        let group = &groups[idx];
        if group.incarnation > 0 {
            peers.broadcast_placement(&PlacementMessage::Stays(vec![(group.ids.uid, 0)]));
        }
    }
}

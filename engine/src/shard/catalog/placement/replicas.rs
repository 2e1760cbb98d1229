//! Creates and deletes this node's replicas of placed groups to match its catalogs.
//!
//! Invariant: the WAL records the catalog's applied slot before a new replica's first record, and durably before an old
//! replica is deleted. Recovery therefore finds all of a replica's votes or none.

use crate::codec::wire::placement::PlacementMessage;
use crate::shard::catalog::Catalog;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;

impl Catalog {
    /// Whether a replica can be deleted now. The first call persists the catalog slot that removes it.
    pub(super) fn may_evict(
        &mut self,
        catalog_idx: GroupIdx,
        idx: GroupIdx,
        groups: &Groups,
        storage: &mut Storage,
    ) -> bool {
        let persist = || storage.persist_catalog_slot(&groups[catalog_idx]);
        let frame = *self.placing.evicting.entry(idx).or_insert_with(persist);
        !groups[idx].is_machine_in_use() && storage.is_durable(frame)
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

//! Creates and deletes this node's replicas of placed groups to match its catalogs.
//!
//! Invariant: the WAL records the catalog's applied slot before a new replica's first record, and durably before an old
//! replica is deleted. Recovery therefore finds all of a replica's votes or none.

use crate::codec::wire::placement::PlacementMessage;
use crate::shard::catalog::Catalog;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;

impl Catalog {
    pub(super) fn may_evict(
        &mut self,
        directory: GroupIdx,
        at: GroupIdx,
        groups: &Groups,
        storage: &mut Storage,
    ) -> bool {
        let frame =
            self.placing.leaving.get(&at).copied().unwrap_or_else(|| storage.record_directory(&groups[directory]));
        self.placing.leaving.insert(at, frame);
        // A state machine that is returned after the eviction would delete the next incarnation's data.
        let group = &groups[at];
        !group.checkpoints.is_under_way() && !group.is_machine_lent() && storage.is_durable(frame)
    }

    /// Clears the placement state of a deleted replica, and notifies the peers.
    pub(crate) fn forget_placement(&mut self, at: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        self.placing.leaving.remove(&at);
        let group = &groups[at];
        if group.stay > 0 {
            peers.tell_all(&PlacementMessage::Stays(vec![(group.names.uid, 0)]), cx);
        }
    }
}

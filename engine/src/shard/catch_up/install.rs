//! Restores state machines from installed checkpoints, and tracks the missing entries that peers have trimmed.

use std::collections::BTreeSet;

use super::CatchUp;
use crate::checkpoint::StoreOp;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// How long a replica keeps requesting entries that some peers lack, before it installs a peer's apply state.
pub(super) const ENTRY_FETCH_TIMEOUT_NS: u64 = 5_000_000_000;

/// Entries that a replica lacks, and the peers that report having trimmed them.
#[derive(Default, Debug)]
pub(crate) struct MissingEntries {
    /// The first missing index.
    pub(super) from: u64,
    /// When a peer first reported the first missing entry as trimmed.
    pub(super) since_ns: u64,
    /// The peers that have trimmed `from`.
    pub(super) trimmed_by: BTreeSet<PeerIdx>,
    /// The lowest first index in the logs of the peers in `trimmed_by`.
    pub(super) lowest_first_index: u64,
}

impl MissingEntries {
    /// Records that a peer's log begins at `first_index`, after the entry `from`. Returns whether that is news.
    pub(super) fn on_trimmed(&mut self, from: u64, peer: PeerIdx, first_index: u64, now_ns: u64) -> bool {
        if self.from != from {
            *self = Self { from, since_ns: now_ns, trimmed_by: BTreeSet::new(), lowest_first_index: u64::MAX };
        }
        self.lowest_first_index = self.lowest_first_index.min(first_index);
        self.trimmed_by.insert(peer)
    }

    /// Whether another of the `replicas` may still send the entries in time. After a restart, a peer that has not
    /// connected yet may be about to.
    pub(super) fn may_arrive(&self, replicas: &[PeerIdx], peers: &Peers, now_ns: u64) -> bool {
        let may_respond = |peer: PeerIdx| peers[peer].connection.is_some() || !peers[peer].liveness.has_connected;
        now_ns < self.since_ns + ENTRY_FETCH_TIMEOUT_NS
            && replicas.iter().any(|peer| may_respond(*peer) && !self.trimmed_by.contains(peer))
    }
}

impl CatchUp {
    /// Called when a WAL frame is durable, which may hold the record of an installed checkpoint.
    pub(crate) fn restore_installed(&mut self, groups: &mut Groups) {
        for idx in std::mem::take(&mut self.installed) {
            self.restore_state_machine(idx, groups);
            if groups[idx].checkpoints.restore.is_some() {
                self.installed.push(idx);
            }
        }
    }

    /// Restores a group's newest checkpoint, once the group's records so far are durable.
    pub(crate) fn begin_restore(&mut self, idx: GroupIdx, groups: &mut Groups) {
        let group = &mut groups[idx];
        group.checkpoints.restore = Some(group.records.appended);
        self.installed.push(idx);
        self.restore_state_machine(idx, groups);
    }

    /// Sends the state machine to the checkpoint store to be restored, once the checkpoint's WAL record is durable.
    pub(crate) fn restore_state_machine(&mut self, idx: GroupIdx, groups: &mut Groups) {
        let group = &mut groups[idx];
        let is_durable = |seq| group.records.durable >= seq;
        if group.checkpoints.restore.is_some_and(is_durable)
            && !group.is_machine_busy()
            && let Some(machine) = group.delivery.take_machine()
        {
            debug_assert!(!group.checkpoints.restoring, "the store holds the state machine during a restore");
            group.checkpoints.restore = None;
            group.checkpoints.restoring = true;
            let uid = group.ids.uid;
            let slot = group.checkpoints.slot().0;
            self.checkpoints.ops.push(StoreOp::Restore { group: idx, uid, slot, machine });
            self.cancel_queued_checkpoint(idx, groups);
        }
    }
}

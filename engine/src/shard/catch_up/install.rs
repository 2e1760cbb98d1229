//! Restores state machines from installed checkpoints, and tracks the missing entries that peers have trimmed.

use std::collections::BTreeMap;

use super::CatchUp;
use super::learners::{learn_request, sources};
use crate::checkpoint::StoreOp;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// How long a replica keeps requesting entries that some peers lack, before it installs a peer's apply state.
const ENTRY_FETCH_TIMEOUT_NS: u64 = 5_000_000_000;

/// Entries that a replica lacks, and the peers that report having trimmed them.
#[derive(Default, Debug)]
pub(crate) struct MissingEntries {
    /// The first missing index.
    pub(super) from: u64,
    /// When a peer first reported the first missing entry as trimmed.
    since_ns: u64,
    /// The peers that have trimmed `from`, and where their logs begin.
    first_indexes: BTreeMap<PeerIdx, u64>,
}

impl MissingEntries {
    /// Records that a peer's log begins at `first_index`, after the entry `from`. Returns whether that is news.
    pub(super) fn on_trimmed(&mut self, from: u64, peer: PeerIdx, first_index: u64, now_ns: u64) -> bool {
        if self.from != from {
            *self = Self { from, since_ns: now_ns, first_indexes: BTreeMap::new() };
        }
        self.first_indexes.insert(peer, first_index).is_none()
    }

    pub(super) fn is_trimmed_by(&self, peer: PeerIdx) -> bool {
        self.first_indexes.contains_key(&peer)
    }

    /// Asks the learners that may still have the entries. A voter's own requests go only to voters.
    pub(super) fn ask_learners(&self, group: &Group, peers: &mut Peers) {
        let request = learn_request(group, group.replica.log().chosen().next(), 0);
        for peer in sources(group, peers) {
            let is_learner = peers.member_id_of(group, peer).learner_peer().is_some();
            if group.replica.votes() && is_learner && !self.is_trimmed_by(peer) {
                peers.send_message(group, peers.member_id_of(group, peer), &request);
            }
        }
    }

    /// Whether another replica may still send the entries in time. After a restart, a peer that has not connected yet
    /// may be about to.
    pub(super) fn may_arrive(&self, group: &Group, peers: &Peers, now_ns: u64) -> bool {
        let may_respond = |peer: PeerIdx| peers[peer].connection.is_some() || !peers[peer].liveness.has_connected;
        now_ns < self.since_ns + ENTRY_FETCH_TIMEOUT_NS
            && peers.replica_peers(group).into_iter().any(|peer| may_respond(peer) && !self.is_trimmed_by(peer))
    }

    /// Whether a peer that has reported a log from before `first_index` may still send its state in time.
    pub(super) fn may_get_longer_log(&self, first_index: u64, now_ns: u64) -> bool {
        now_ns < self.since_ns + 2 * ENTRY_FETCH_TIMEOUT_NS
            && self.first_indexes.values().any(|first| *first < first_index)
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

//! On-demand checkpoints, for state machines that persist their own state. The log is trimmed past the newest
//! checkpoint, so a lagging replica triggers a new one.
//!
//! Invariants:
//! - A replica that has the group's state can take a checkpoint without a quorum.
//! - A checkpoint is deleted only when a restart would not need it.

use super::CatchUp;
use super::checkpoints::{SERVED_NS, retain_for_peer};
use super::serve::offer_newest;
use crate::checkpoint::StoreOp;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

impl CatchUp {
    /// Returns whether the newest checkpoint can serve a peer: it `is_recent` enough, and the log continues from it.
    /// Otherwise queues a new checkpoint.
    pub(super) fn demand_checkpoint(
        &mut self,
        idx: GroupIdx,
        peer: PeerIdx,
        is_recent: bool,
        cx: &Context,
        groups: &mut Groups,
    ) -> bool {
        let group = &mut groups[idx];
        let checkpoints = &group.checkpoints;
        let is_log_trimmed_past =
            group.role.checkpoints_on_demand() && checkpoints.slot() < group.retention.reclaimed_to;
        if is_recent && !is_log_trimmed_past {
            return true;
        }
        if group.role.checkpoints_on_demand() && !checkpoints.writing {
            mark(Mark::CheckpointDemanded);
            // Retain the log after the new checkpoint while it is being written.
            let slot = group.apply.entry_boundary();
            retain_for_peer(group, peer, slot, cx);
        }
        self.schedule_checkpoint(&mut groups[idx], cx);
        false
    }

    /// Deletes a group's on-demand checkpoints once they have been unused for [`SERVED_NS`].
    pub(super) fn drop_unused_checkpoints(&mut self, group: &mut Group, cx: &Context) {
        let checkpoints = &group.checkpoints;
        let is_unused = !checkpoints.is_in_progress()
            && checkpoints.served.is_empty()
            && !checkpoints.retained.iter().any(|kept| checkpoints.streams.retains(kept.slot(), cx))
            && checkpoints.durable_ns + SERVED_NS <= cx.now_ns;
        if !group.role.checkpoints_on_demand() || checkpoints.retained.is_empty() || !is_unused {
            return;
        }
        // A restart needs the checkpoint until the state machine has persisted all entries that it covers.
        if group.durable_index() >= checkpoints.index() {
            let uid = group.ids.uid;
            let unused = group.checkpoints.retained.drain(..).map(|kept| StoreOp::Remove { uid, slot: kept.slot().0 });
            self.checkpoints.ops.extend(unused);
        }
    }
}

/// Offers a new checkpoint to the waiting peers at once. By their next retry a short log may have been trimmed past
/// it, and likewise past every later checkpoint.
pub(super) fn offer_demanded_checkpoint(group: &mut Group, cx: &Context, peers: &mut Peers) {
    if group.role.checkpoints_on_demand() {
        let waiting: Vec<PeerIdx> = group.checkpoints.served.keys().copied().collect();
        for peer in waiting {
            offer_newest(group, peer, cx, peers);
        }
    }
}

/// Whether to checkpoint a state machine that is ahead of its log, as after a crash. Waiting for the log could
/// deadlock: the group may have no quorum without the peer that needs the checkpoint.
pub(super) fn may_checkpoint_ahead(group: &Group) -> bool {
    group.role.checkpoints_on_demand() && group.delivery.machine_next > group.apply.next_index
}

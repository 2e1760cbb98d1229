//! On-demand checkpoints, for state machines that persist their own state. The log is trimmed past the newest
//! checkpoint, so a lagging replica triggers a new one.
//!
//! Invariants:
//! - A replica that has the group's state can take a checkpoint without a quorum.
//! - A checkpoint is deleted only when a restart would not need it.

use synod_core::planted::{AnyBug, is_any};

use super::SERVED_NS;
use crate::checkpoint::StoreOp;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Returns whether the newest checkpoint can serve a peer: it `reaches` far enough, and the log continues from it.
    /// Otherwise queues a new checkpoint.
    pub(in crate::shard) fn demand_checkpoint(&mut self, at: GroupIdx, peer: usize, reaches: bool) -> bool {
        let group = &self.groups[at];
        let of = &group.checkpoints;
        if reaches && !(of.on_demand && of.slot() < group.gone) {
            return true;
        }
        if of.on_demand && !of.writing {
            mark(Mark::CheckpointDemanded);
            // Retain the log after the new checkpoint while it is being written.
            self.note_served(at, peer, group.apply.settled_slot());
        }
        self.want_checkpoint(at);
        false
    }

    /// Offers a new checkpoint to the waiting peers at once. By their next retry a short log may have been trimmed past
    /// it, and likewise past every later checkpoint.
    pub(super) fn offer_demanded_checkpoint(&mut self, at: GroupIdx) {
        let of = &self.groups[at].checkpoints;
        if of.on_demand {
            Vec::from_iter(of.served.keys().copied()).into_iter().for_each(|peer| self.offer_newest(at, peer));
        }
    }

    /// Whether to checkpoint a state machine that is ahead of its log, as after a crash. Waiting for the log could
    /// deadlock: the group may have no quorum without the peer that needs the checkpoint.
    pub(super) fn may_checkpoint_ahead(&self, at: GroupIdx) -> bool {
        let group = &self.groups[at];
        group.checkpoints.on_demand
            && group.machine_next > group.apply.next_index
            && !is_any(AnyBug::CheckpointsWaitForTheLog)
            && self.sharers(at).into_iter().all(|peer| self.is_upgraded(peer) != Some(false))
    }

    /// Deletes a group's on-demand checkpoints once they have been unused for [`SERVED_NS`].
    pub(super) fn drop_unused_checkpoints(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        let of = &group.checkpoints;
        let is_unused = !of.is_under_way() && of.served.is_empty() && of.kept_ns + SERVED_NS <= self.now_ns;
        if !of.on_demand || of.kept.is_empty() || !is_unused {
            return;
        }
        if group.durable_index() >= of.index() || is_any(AnyBug::CheckpointsGoBeforeTheMachineSyncs) {
            let uid = group.names.uid;
            let unused = group.checkpoints.kept.drain(..).map(|kept| StoreOp::Remove { uid, slot: kept.slot().0 });
            self.checkpoints.ops.extend(unused);
        }
    }
}

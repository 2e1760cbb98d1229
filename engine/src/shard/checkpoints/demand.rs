//! Checkpoints on demand, of machines that are durable by themselves. The log is trimmed past the newest checkpoint, so a replica
//! that needs one has it taken.
//!
//! Invariants: a replica that has the group's state can take a checkpoint without the help of a quorum; a checkpoint is deleted
//! only when a restart would not need it.

use synod_core::planted::{AnyBug, is_any};

use super::SERVED_NS;
use crate::checkpoint::StoreOp;
use crate::marks::{Mark, mark};
use crate::shard::Shard;

impl Shard {
    /// A peer needs a checkpoint. Returns whether the newest will do: it `reaches` as far as the peer needs, and the log goes on
    /// from it. If not, another is taken.
    pub(in crate::shard) fn demand_checkpoint(&mut self, at: u32, peer: usize, reaches: bool) -> bool {
        let group = &self.groups[at as usize];
        let of = &group.checkpoints;
        if reaches && !(of.on_demand && of.slot() < group.gone) {
            return true;
        }
        if of.on_demand && !of.writing {
            mark(Mark::CheckpointDemanded);
            // The log after it must still be there when it is written.
            self.note_served(at, peer, group.apply.settled_slot());
        }
        self.want_checkpoint(at);
        false
    }

    /// Offers a new checkpoint to the peers that wait. By the time they ask again, a short log may have been trimmed past it, and
    /// so past each later one.
    pub(super) fn offer_demanded_checkpoint(&mut self, at: u32) {
        let of = &self.groups[at as usize].checkpoints;
        if of.on_demand {
            Vec::from_iter(of.served.keys().copied()).into_iter().for_each(|peer| self.offer_newest(at, peer));
        }
    }

    /// Whether a machine is ahead of its log, as after a crash, and its checkpoint cannot wait for the log. The group may have no
    /// quorum without the peer that needs it.
    pub(super) fn may_checkpoint_ahead(&self, at: u32) -> bool {
        let group = &self.groups[at as usize];
        group.checkpoints.on_demand
            && group.machine_next > group.apply.next_index
            && !is_any(AnyBug::CheckpointsWaitForTheLog)
            && self.sharers(at).into_iter().all(|peer| self.is_upgraded(peer) != Some(false))
    }

    /// Deletes a group's checkpoints once nobody has used them for a while.
    pub(super) fn drop_unused_checkpoints(&mut self, at: u32) {
        let group = &mut self.groups[at as usize];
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

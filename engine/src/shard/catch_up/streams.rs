//! Checkpoints that clients download, and the first checkpoint of a restored group: a client uploads it to the leader,
//! and the other replicas fetch it as usual.
//!
//! Invariant: a restored group takes entries only after a majority of its data voters has offered the checkpoint.

use super::CatchUp;
use super::fetch::send_checkpoint;
use super::serve::offer_newest;
use crate::checkpoint::StoreOp;
use crate::checkpoint::streams::{StreamOp, StreamReply};
use crate::codec::checkpoints::CheckpointMessage;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;

/// Clients' operations in flight at a shard's store.
const OPERATIONS_MAX: usize = 64;

impl Group {
    /// Whether this replica still lacks the checkpoint from which the group has begun.
    pub(crate) fn awaits_upload(&self) -> bool {
        self.is_loading() && self.restored_index() + 1 < self.apply.next_index
    }

    /// Whether this replica has that checkpoint, and its state machine has failed to restore it.
    pub(crate) fn has_rejected_upload(&self) -> bool {
        let is_restored = self.delivery.machine_next >= self.apply.next_index;
        self.is_loading() && !self.awaits_upload() && !self.checkpoints.is_restore_pending() && !is_restored
    }

    pub(super) fn record_offer(&mut self, node: u64, index: u64) {
        let is_first_checkpoint = self.is_loading() && index + 1 >= self.apply.next_index;
        if is_first_checkpoint && !self.checkpoints.streams.holders.contains(&node) {
            self.checkpoints.streams.holders.push(node);
        }
    }

    /// Offers the leader's first checkpoint to the other voters, and asks them for theirs. Returns whether a majority
    /// has one.
    pub(crate) fn spread_first_checkpoint(&mut self, cx: &Context, peers: &mut Peers) -> bool {
        let voters = self.replica.configuration().voters.iter().filter(|voter| !voter.is_witness());
        let (holding, lacking): (Vec<_>, Vec<_>) = voters
            .map(|voter| (voter.node, voter.member))
            .partition(|(node, _)| *node == cx.node || self.checkpoints.streams.holders.contains(node));
        for (_, member) in &lacking {
            if let Some(peer) = peers.peer_of(self, *member).filter(|peer| peers[*peer].is_up()) {
                offer_newest(self, peer, cx, peers);
                send_checkpoint(self, peer, &CheckpointMessage::Want { index: self.apply.next_index - 1 }, peers);
            }
        }
        holding.len() > lacking.len()
    }
}

impl CatchUp {
    pub(crate) fn has_stream_room(&self) -> bool {
        self.checkpoints.transfers.streams < OPERATIONS_MAX
    }

    pub(crate) fn start_stream(&mut self, op: StreamOp, reply: StreamReply) {
        self.checkpoints.transfers.streams += 1;
        self.checkpoints.ops.push(StoreOp::Stream(op, reply));
    }
}

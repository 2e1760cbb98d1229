//! Keeps a lagging replica with the one peer that takes a checkpoint for it.
//!
//! A replica asks its peers in turn for the slots that it lacks, and each peer that has trimmed them would take a checkpoint
//! on demand. So such a peer says that it is preparing one, and the replica then asks no other.
//!
//! Invariant: this only delays requests to the other peers. The wait ends if the peer falls silent, or takes too long.

use super::CatchUp;
use super::fetch::send_checkpoint;
use crate::codec::checkpoints::{CheckpointMessage, PREPARING_VERSION};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// How long the first peer may take, in case its checkpoint hangs. Each further peer gets twice as long.
const PATIENCE_NS: u64 = 60_000_000_000;
/// After this many requests without a response, the peer no longer counts as preparing.
const UNANSWERED_MAX: u8 = 3;

/// The peer that has said that it is preparing a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Preparer {
    peer: PeerIdx,
    since_ns: u64,
    patience_ns: u64,
    unanswered: u8,
}

impl Preparer {
    fn is_overdue(&self, now_ns: u64) -> bool {
        now_ns - self.since_ns >= self.patience_ns
    }

    fn is_awaited(&self, now_ns: u64) -> bool {
        !self.is_overdue(now_ns) && self.unanswered < UNANSWERED_MAX
    }
}

/// Tells a peer that waits for an on-demand checkpoint that one is coming, unless the last attempt has failed.
pub(super) fn announce_checkpoint(group: &Group, peer: PeerIdx, peers: &mut Peers) {
    let checkpoints = &group.checkpoints;
    let is_coming = (checkpoints.queued || checkpoints.writing) && checkpoints.not_before_ns <= checkpoints.durable_ns;
    // Two new replicas would wait for each other.
    let is_coming = is_coming && !group.awaits_restore() && !checkpoints.needs_fetch;
    if group.role.checkpoints_on_demand() && is_coming && peers[peer].version >= PREPARING_VERSION {
        send_checkpoint(group, peer, &CheckpointMessage::Preparing, peers);
    }
}

impl CatchUp {
    pub(super) fn on_preparing(&mut self, group: &Group, peer: PeerIdx, cx: &Context) {
        let state = &mut self.learning[group.idx];
        // A learner must go on asking, or the peer would not retain the checkpoint for it.
        state.timeouts = 0;
        let patience_ns = match &mut state.preparer {
            Some(known) if known.peer == peer && known.unanswered < UNANSWERED_MAX => return known.unanswered = 0,
            Some(known) if known.is_awaited(cx.now_ns) => return,
            Some(known) if known.is_overdue(cx.now_ns) => known.patience_ns.saturating_mul(2),
            Some(_) | None => PATIENCE_NS,
        };
        state.preparer = Some(Preparer { peer, since_ns: cx.now_ns, patience_ns, unanswered: 0 });
    }

    /// Ends a complete fetch. The next requests go to its peer: only that one has retained the log after the checkpoint.
    pub(super) fn finish_fetch(&mut self, idx: GroupIdx, cx: &Context) {
        let sender = |peer| Preparer { peer, since_ns: cx.now_ns, patience_ns: PATIENCE_NS, unanswered: 0 };
        if self.learning[idx].preparer.is_some() {
            self.learning[idx].preparer = self.fetch_source(idx).map(sender);
        }
        self.cancel_fetch(idx);
    }

    /// The peer that must get a replica's next request for slots or for a checkpoint, if any.
    pub(super) fn checkpoint_source(&self, group: &Group, cx: &Context, peers: &Peers) -> Option<PeerIdx> {
        let sender = if group.role.checkpoints_on_demand() { self.fetch_source(group.idx) } else { None };
        let preparer = self.learning[group.idx].preparer.filter(|preparer| preparer.is_awaited(cx.now_ns));
        sender.or(preparer.map(|preparer| preparer.peer)).filter(|peer| peers[*peer].connection.is_some())
    }

    /// Like [`Self::checkpoint_source`], for a request that is sent now.
    pub(super) fn ask_checkpoint_source(&mut self, group: &Group, cx: &Context, peers: &Peers) -> Option<PeerIdx> {
        let source = self.checkpoint_source(group, cx, peers);
        if let Some(preparer) = &mut self.learning[group.idx].preparer {
            preparer.unanswered = preparer.unanswered.saturating_add(1);
        }
        source
    }
}

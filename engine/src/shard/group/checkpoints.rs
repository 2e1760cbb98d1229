//! A group's checkpoints, and the peers and clients for which they are retained.

use std::collections::{BTreeMap, VecDeque};

use synod_core::{RecordSeq, Slot};

use crate::api::error::Error;
use crate::checkpoint::CheckpointInfo;
use crate::shard::context::Context;
use crate::state::peer_idx::PeerIdx;

/// Receives the last index that a requested checkpoint covers, or an error.
pub(crate) type CheckpointReply = Box<dyn FnOnce(Result<u64, Error>) + Send>;

/// Retention for a peer that is catching up from a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerRetention {
    /// The slot of the checkpoint being fetched; afterwards, the slot before the first that the peer requests.
    pub(crate) slot: Slot,
    pub(crate) until_ns: u64,
}

/// The state with which a replica opens.
#[derive(Default)]
pub(crate) struct Restored {
    /// The newest intact checkpoint.
    pub(crate) newest: Option<CheckpointInfo>,
    /// The index to which the state machine was restored, or 0.
    pub(crate) index: u64,
}

/// A group's checkpoints and the operations in progress on them.
#[derive(Default)]
#[repr(C, align(64))]
pub(crate) struct GroupCheckpoints {
    // The fields used for every slot come first, in one cache line.
    /// The checkpoint store holds the state machine and is restoring it.
    pub(crate) restoring: bool,
    /// Entries and bytes applied since the last checkpoint.
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
    /// Jitter for all thresholds, in thousandths, so that equally loaded groups do not all write at once.
    pub(crate) scale: u64,
    /// Once this record is durable, restore the state machine from the newest checkpoint.
    pub(crate) restore: Option<RecordSeq>,

    /// The complete, durable checkpoints, newest last.
    pub(crate) retained: VecDeque<CheckpointInfo>,
    pub(crate) writing: bool,
    /// The group is in the shard's `due` queue.
    pub(crate) queued: bool,
    pub(crate) waiters: Vec<CheckpointReply>,
    /// How many of the first callers in `waiters` predate the checkpoint being written.
    pub(crate) covered_waiters: usize,
    pub(crate) taken_ns: u64,
    /// When the newest checkpoint became durable.
    pub(crate) durable_ns: u64,
    pub(crate) not_before_ns: u64,
    /// The checkpoint and log retained for each peer that is catching up, by peer index.
    pub(crate) served: BTreeMap<PeerIdx, PeerRetention>,
    /// The state machine needs trimmed entries that no local checkpoint covers: a peer must provide a checkpoint.
    pub(crate) needs_fetch: bool,
    pub(crate) streams: GroupStreams,
}

impl std::fmt::Debug for GroupCheckpoints {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kept: Vec<u64> = self.retained.iter().map(|kept| kept.slot().0).collect();
        let Self { writing, restoring, restore, needs_fetch, .. } = self;
        write!(f, "checkpoints {kept:?} writing {writing} away {restoring} restore {restore:?} lacks {needs_fetch}")
    }
}

impl GroupCheckpoints {
    pub(crate) fn new(uid: u128, newest: Option<CheckpointInfo>) -> Self {
        // Any uniform hash will do.
        let scale = 750 + (uid.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as u64 % 500;
        Self { retained: newest.into_iter().collect(), scale, ..Self::default() }
    }

    /// Whether a checkpoint is being written or restored.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.writing || self.is_restore_pending()
    }

    /// Whether the state machine is being restored, or is about to be.
    pub(crate) fn is_restore_pending(&self) -> bool {
        self.restoring || self.restore.is_some()
    }

    pub(crate) fn newest(&self) -> Option<&CheckpointInfo> {
        self.retained.back()
    }

    /// The checkpoint that a peer is fetching or catching up from.
    pub(crate) fn served_to(&self, peer: PeerIdx, now_ns: u64) -> Option<&CheckpointInfo> {
        let served = self.served.get(&peer).filter(|served| served.until_ns > now_ns)?;
        self.retained.iter().find(|kept| kept.slot() == served.slot)
    }

    /// The slot after which the log is retained for peers that are catching up from a checkpoint.
    pub(crate) fn served_from(&self, now_ns: u64) -> Option<Slot> {
        self.served.values().filter(|served| served.until_ns > now_ns).map(|served| served.slot).min()
    }

    /// The last slot that a checkpoint covers.
    pub(crate) fn slot(&self) -> Slot {
        self.newest().map_or(Slot::ZERO, CheckpointInfo::slot)
    }

    /// The last index that a checkpoint covers.
    pub(crate) fn index(&self) -> u64 {
        self.newest().map_or(0, CheckpointInfo::index)
    }

    /// Applies the group's jitter to a threshold.
    pub(crate) fn scaled(&self, threshold: u64) -> u64 {
        (threshold / 1000).saturating_mul(self.scale).saturating_add(threshold % 1000 * self.scale / 1000)
    }
}

/// A checkpoint is retained for this long after a client's last request. A client may wait for a slow bucket.
const DOWNLOAD_NS: u64 = 60_000_000_000;

/// A checkpoint that a client downloads, and the end of its retention.
struct Download {
    slot: Slot,
    until_ns: u64,
}

#[derive(Default)]
pub(crate) struct GroupStreams {
    downloads: Vec<Download>,
    /// The nodes that have offered the first checkpoint.
    pub(crate) holders: Vec<u64>,
    /// Why the state machine has rejected the first checkpoint, until a caller has heard it.
    pub(crate) rejection: Option<String>,
}

impl GroupStreams {
    pub(crate) fn retain(&mut self, slot: Slot, cx: &Context) {
        self.downloads.retain(|download| download.slot != slot && download.until_ns > cx.now_ns);
        self.downloads.push(Download { slot, until_ns: cx.now_ns + DOWNLOAD_NS });
    }

    pub(crate) fn release(&mut self, slot: Slot) {
        self.downloads.retain(|download| download.slot != slot);
    }

    pub(crate) fn retains(&self, slot: Slot, cx: &Context) -> bool {
        self.downloads.iter().any(|download| download.slot == slot && download.until_ns > cx.now_ns)
    }
}

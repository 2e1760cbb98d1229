//! The read path: log entries for tailing readers, and ReadIndex for linearizable reads.
//!
//! Invariants:
//! - Readers see only entries that are chosen and have taken effect.
//! - Waiting reads are bounded in number, and each has a deadline unless it waits for memory.

pub(crate) mod entries;
pub(crate) mod hints;
mod pacing;
pub(crate) mod postponed;
pub(crate) mod read_index;
pub(crate) mod steps;

use super::clients::replies::ReadRequest;
use super::groups::column::Column;
use crate::state::group_idx::GroupIdx;
use entries::WaitingReads;
use hints::HintSubscriptions;
use postponed::PostponedReads;
use read_index::{IndexRead, IndexReads};

/// A shard's state for the read path.
#[derive(Default)]
pub(crate) struct Reads {
    groups: Column<GroupReads>,
    hints: HintSubscriptions,
    tailing: WaitingReads,
    postponed: PostponedReads,
    read_index: IndexReads,
}

/// The reads that wait in a group.
#[derive(Default)]
pub(crate) struct GroupReads {
    /// Tailing reads that wait for new entries.
    waiters: Vec<ReadRequest>,
    /// Linearizable reads that wait for leadership confirmation or for their read index.
    index_reads: Vec<IndexRead>,
}

impl Reads {
    /// Whether any tailing read or index read waits in the group.
    pub(crate) fn wait_in(&self, idx: GroupIdx) -> bool {
        !self.groups[idx].waiters.is_empty() || !self.groups[idx].index_reads.is_empty()
    }

    pub(crate) fn expire_hint_subscriptions(&mut self, now_ns: u64) {
        self.hints.expire(now_ns);
    }

    /// Whether any read is waiting, and so needs timer ticks for its timeout.
    pub(crate) fn is_busy(&self) -> bool {
        self.read_index.waiting > 0 || !self.tailing.waiting.is_empty() || !self.postponed.is_empty()
    }

    /// Whether the [part](super::context::due) has work for a turn.
    pub(crate) fn has_turn_work(&self) -> bool {
        self.read_index.waiting > 0 || !self.postponed.is_empty()
    }

    /// Whether a read that waits for memory can be served now.
    pub(crate) fn may_resume(&self) -> bool {
        self.postponed.may_resume()
    }

    /// For the simulator's queue checks: the number of reads that wait for a read index, and for entries.
    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn sizes(&self) -> [usize; 2] {
        [self.read_index.waiting, self.tailing.waiters]
    }
}

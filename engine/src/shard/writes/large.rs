//! Large entries, which are proposed in parts. [`reassembly`](crate::shard::apply::reassembly) joins the parts again.
//!
//! An entry's parts occupy consecutive slots, so the group's later proposals wait until all parts are proposed. Other
//! groups do not wait: a group has only a few parts in flight, and parts get only a small share of each WAL frame.
//! Parts are evicted from memory like any value.
//!
//! Invariants:
//! - If the last part of an entry is never proposed, the entry never takes effect, and its proposer gets an error.
//! - All parts of an entry are proposed in order, at one ballot.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use synod_core::Ballot;

use super::Writes;
use crate::api::outcome::Overload;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;
use crate::state::large::{LargeBudget, LargePermit, SplitLimits};

/// A large entry that waits in a group's queue until all its parts are proposed.
#[derive(Debug)]
pub(crate) struct LargeEntry {
    pub(super) bytes: Rc<Vec<u8>>,
    pub(super) part_bytes: usize,
    /// The number of the large entry's next part.
    pub(super) next: u16,
    /// The ballot at which the large entry's earlier parts were proposed.
    pub(super) origin: Option<Ballot>,
    pub(super) _permit: Option<LargePermit>,
    pub(super) reservation: Reservation,
}

/// The WAL space of a large entry's remaining parts, which no other proposal may take.
#[derive(Debug)]
pub(super) struct Reservation {
    bytes: usize,
    /// The sum over the shard's reservations. Its reference count is their number.
    total: Rc<Cell<usize>>,
}

impl Reservation {
    pub(super) fn spend(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.total.update(|total| total - bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.spend(self.bytes);
    }
}

impl LargeEntry {
    /// The bytes charged to the queue: the size of one part of the large entry.
    pub(crate) fn weight(&self) -> usize {
        self.part_bytes.min(self.bytes.len())
    }

    /// Whether any part of the large entry was proposed.
    pub(crate) fn is_partly_proposed(&self) -> bool {
        self.origin.is_some()
    }

    /// The number of parts that the large entry is split into.
    pub(crate) fn count(&self) -> u16 {
        self.bytes.len().div_ceil(self.part_bytes) as u16
    }

    /// The byte range of the large entry's next part.
    pub(crate) fn range(&self) -> Range<usize> {
        let start = usize::from(self.next) * self.part_bytes;
        start..(start + self.part_bytes).min(self.bytes.len())
    }
}

/// The large entries of a shard.
#[derive(Debug, Default)]
pub(crate) struct LargeEntries {
    pub(crate) split_limits: SplitLimits,
    /// The memory budget for large entries, shared by all shards of the node.
    pub(crate) budget: LargeBudget,
    /// Shared with each [`Reservation`].
    reserved: Rc<Cell<usize>>,
    /// The groups whose log may end with the first parts of an entry that was given up.
    pub(super) cut_short: BTreeSet<GroupIdx>,
}

impl LargeEntries {
    pub(crate) fn new(split_limits: SplitLimits) -> Self {
        Self { split_limits, ..Self::default() }
    }

    /// The number of large entries that are not fully proposed yet.
    pub(crate) fn waiting(&self) -> usize {
        Rc::strong_count(&self.reserved) - 1
    }

    pub(super) fn reserve(&self, bytes: usize) -> Reservation {
        self.reserved.update(|total| total + bytes);
        Reservation { bytes, total: Rc::clone(&self.reserved) }
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved.get()
    }
}

impl Writes {
    /// Whether the first queued batch is a large entry that was started in an earlier epoch.
    pub(super) fn is_large_stale(&self, group: &Group) -> bool {
        let large = self.queues[group.idx].open.front().and_then(|batch| batch.large.as_ref());
        large.is_some_and(|large| large.origin.is_some_and(|origin| group.replica.epoch() != Some(origin)))
    }

    /// Aborts large entries that were started in an earlier epoch, and so can never take effect. Also rejects all
    /// batches queued behind them, to preserve the order of proposals.
    pub(crate) fn abort_stale_large(&mut self, groups: &Groups) {
        if self.large.waiting() == 0 {
            return;
        }
        let stale: Vec<GroupIdx> =
            self.proposals.dirty.iter().copied().filter(|idx| self.is_large_stale(&groups[*idx])).collect();
        for idx in stale {
            let rejection = self.overloaded(Overload::Group);
            self.reject_open(idx, rejection);
        }
    }
}

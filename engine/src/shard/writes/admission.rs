//! Admission control: limits the bytes and the queueing time of proposals, and computes the retry hint for rejections.
//!
//! Invariants:
//! - A rejected entry was never proposed.
//! - Rejecting a proposal from a `Proposer` closes that `Proposer`, so its entries never commit with a gap.

use super::Writes;
use super::batches::OpenBatch;
use super::proposals::GroupProposals;
use super::scheduler::pace::BACKLOG_NS;
use crate::api::limits::{GROUP_QUEUE_BYTES_MAX, SHARD_QUEUE_BYTES_MAX};
use crate::api::outcome::{GroupId, Overload, ProposeError, Rejection};
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupKind};
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;

/// Upper bound on the retry-after hint.
const RETRY_MS_MAX: u64 = 1000;
/// How long shedding outlasts its cause.
const SHEDDING_NS: u64 = 1_000_000_000;

/// Admission limits, and the current commit latency.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admission {
    /// A proposal that is still queued after this long is rejected.
    queue_ns_max: u64,
    /// Proposals are merged into one batch only up to this many entries.
    pub(super) batch_entries_max: usize,
    /// Moving average of the time from proposing a slot to applying it.
    slot_latency_ns: u64,
    /// Until then the load exceeds what commits, and the queues are kept short.
    sheds_until_ns: u64,
}

impl Admission {
    pub(crate) fn new(queue_ns_max: u64, batch_entries_max: usize) -> Self {
        Self { queue_ns_max, batch_entries_max, slot_latency_ns: 0, sheds_until_ns: 0 }
    }

    fn short_queue_ns(&self) -> u64 {
        self.queue_ns_max / 4
    }

    pub(super) fn record_slot_latency(&mut self, took_ns: u64) {
        self.slot_latency_ns = self.slot_latency_ns - self.slot_latency_ns / 8 + took_ns / 8;
    }

    pub(super) fn has_timed_out(&self, since_ns: u64, now_ns: u64) -> bool {
        now_ns.saturating_sub(since_ns) > self.queue_ns_max
    }
}

/// Whether a group may have `group_bytes` of the `shard_bytes` in a queue. The longer the group's queue, the more it
/// must leave free, so backpressure reaches the groups that cause it, and not their neighbours.
pub(super) fn has_queue_memory(group_bytes: usize, shard_bytes: usize, cx: &Context) -> bool {
    let left_free = group_bytes / 4;
    shard_bytes + left_free <= cx.config.buffer_share(SHARD_QUEUE_BYTES_MAX)
}

impl Writes {
    /// Checks whether a proposal of `bytes`, submitted at `submitted_ns`, may join the group's queue.
    pub(crate) fn admit(
        &self,
        group: &Group,
        bytes: usize,
        submitted_ns: u64,
        cx: &Context,
        peers: &Peers,
        storage: &Storage,
    ) -> Result<(), Rejection> {
        if cx.stopping {
            Err(Rejection::Stopping)
        } else if group.dropping {
            Err(Rejection::GroupDropped)
        } else if group.replica.epoch().is_none() {
            Err(group.follower_rejection(cx, peers))
        } else if self.admission.has_timed_out(submitted_ns, cx.now_ns) {
            Err(self.overloaded(Overload::Wait))
        } else {
            match self.overload(group, bytes, cx, peers, storage) {
                Some(limit) => Err(self.overloaded(limit)),
                None => Ok(()),
            }
        }
    }

    /// Whether independent calls must be proposed one by one: `before_propose` may reject only some of them, or they
    /// exceed a batch.
    pub(crate) fn separates(&self, group: GroupId, calls: usize, groups: &Groups) -> bool {
        let rewrites = || groups.find(group).is_some_and(|idx| groups[idx].delivery.rewrites_proposals);
        calls > 1 && (calls > self.admission.batch_entries_max || rewrites())
    }

    /// Like [`Self::admit`], for a command that may free space. Otherwise a full shard could never recover.
    ///
    /// Such a command passes the limits of the WAL and of its index. It passes a full disk if it is a catalog's, or
    /// [releases entries](crate::state::kind::releases_entries). The latter also passes a drop that waits for an archive.
    pub(crate) fn admit_command(
        &self,
        group: &Group,
        releases_entries: bool,
        cx: &Context,
        peers: &Peers,
        storage: &Storage,
    ) -> Result<(), Rejection> {
        let uses_reserve = group.kind == GroupKind::Catalog || releases_entries;
        match self.admit(group, 0, cx.now_ns, cx, peers, storage) {
            Err(Rejection::Overloaded { what: Overload::Log | Overload::Index, .. }) => Ok(()),
            Err(Rejection::Overloaded { what: Overload::Disk, .. }) if uses_reserve => Ok(()),
            // The drop waits for the archive's progress.
            Err(Rejection::GroupDropped)
                if releases_entries && group.apply.backup().claim().is_some() && group.replica.epoch().is_some() =>
            {
                Ok(())
            }
            admitted => admitted,
        }
    }

    /// The limit that `bytes` more in the group's queue would exceed.
    fn overload(
        &self,
        group: &Group,
        bytes: usize,
        cx: &Context,
        peers: &Peers,
        storage: &Storage,
    ) -> Option<Overload> {
        let group_bytes = self.queues[group.idx].open_bytes + bytes;
        if group_bytes > GROUP_QUEUE_BYTES_MAX {
            Some(Overload::Group)
        } else if !has_queue_memory(group_bytes, self.proposals.dirty_bytes + bytes, cx) || storage.wal.memory_full() {
            Some(Overload::Memory)
        } else if group.delivery.queue().is_some_and(|queue| queue.is_backlogged()) {
            Some(Overload::Machine)
        } else {
            storage
                .space
                .overload_for(group, self.admitted_bytes(), cx, &storage.wal)
                .or_else(|| storage.space.voters_overload(group, peers))
                .or_else(|| (bytes > 0 && self.would_wait_too_long(group, cx)).then_some(Overload::Wait))
        }
    }

    /// Whether the shard sheds load, and this group is part of a backlog that is long enough to keep the disks busy.
    #[inline]
    fn would_wait_too_long(&self, group: &Group, cx: &Context) -> bool {
        let is_waiting = |oldest: &OpenBatch| cx.now_ns >= oldest.opened_ns + BACKLOG_NS;
        cx.now_ns < self.admission.sheds_until_ns
            && self.queues[group.idx].open.front().is_some_and(is_waiting)
            && self.scheduler.pace.backlog_ns(self.queued_bytes()) > Some(self.admission.short_queue_ns())
    }

    /// Begins to shed load when proposals are bound to time out, so a caller whose window merely fills the queues is never
    /// refused. Goes on while the short queue fills up.
    fn watch_backlog(&mut self, has_timeouts: bool, cx: &Context) {
        let Some(backlog_ns) = self.scheduler.pace.backlog_ns(self.queued_bytes()) else { return };
        let admission = &mut self.admission;
        let is_shedding = cx.now_ns < admission.sheds_until_ns;
        let limit_ns = if is_shedding { admission.short_queue_ns() / 8 * 7 } else { admission.queue_ns_max };
        if has_timeouts || backlog_ns > limit_ns {
            admission.sheds_until_ns = cx.now_ns + SHEDDING_NS;
        }
    }

    /// The bytes that are admitted, and not yet in the WAL.
    pub(crate) fn admitted_bytes(&self) -> usize {
        self.queued_bytes() + self.large.reserved_bytes()
    }

    /// An overload rejection. Its retry hint is the current commit latency for a full queue, and otherwise the interval
    /// at which the shard checks for space.
    pub(super) fn overloaded(&self, what: Overload) -> Rejection {
        let retry_after_ms = match what {
            Overload::Group | Overload::Memory | Overload::Wait | Overload::Machine => {
                self.admission.slot_latency_ns.div_ceil(1_000_000).clamp(1, RETRY_MS_MAX) as u32
            }
            other => other.retry_after_ms(),
        };
        Rejection::Overloaded { what, retry_after_ms }
    }

    /// Rejects batches that have been queued for too long, and all later batches of the same group.
    pub(crate) fn expire_queues(&mut self, cx: &Context) {
        let is_expired = |idx: &GroupIdx| {
            // A large entry does not time out once its first part is proposed.
            let mut open = self.queues[*idx].open.iter();
            open.find(|batch| !batch.has_begun() && !batch.is_required)
                .is_some_and(|batch| self.admission.has_timed_out(batch.opened_ns, cx.now_ns))
        };
        let expired: Vec<GroupIdx> = self.proposals.dirty.iter().copied().filter(is_expired).collect();
        self.watch_backlog(!expired.is_empty(), cx);
        for idx in expired {
            mark(Mark::QueueExpired);
            let rejection = self.overloaded(Overload::Wait);
            let begun = self.queues[idx].open.front().is_some_and(OpenBatch::has_begun);
            let first_rejected = if begun { 1 } else { 0 };
            self.reject_from(idx, first_rejected, rejection);
        }
    }

    /// Makes a new leader's only queued batch [required](OpenBatch::is_required).
    pub(crate) fn require_first_batch(&mut self, idx: GroupIdx) {
        let open = &mut self.queues[idx].open;
        debug_assert_eq!(open.len(), 1, "a follower queues no batch");
        open[0].is_required = true;
    }

    /// Rejects all queued batches of a group, except a required one for an overload. A partly proposed large entry fails
    /// too: it never takes effect without its last part.
    pub(crate) fn reject_open(&mut self, idx: GroupIdx, rejection: Rejection) {
        self.reject_from(idx, 0, rejection);
    }

    fn reject_from(&mut self, idx: GroupIdx, from: usize, rejection: Rejection) {
        let GroupProposals { open, open_bytes, .. } = &mut self.queues[idx];
        debug_assert!(!open.iter().skip(1).any(OpenBatch::has_begun), "only the first batch can be partly proposed");
        let is_overload = matches!(rejection, Rejection::Overloaded { .. });
        let keeps_first = is_overload && open.front().is_some_and(|batch| batch.is_required);
        let from = if keeps_first { from.max(1) } else { from };
        let rejected = open.edit(|open| open.split_off(from));
        let weight: usize = rejected.iter().map(OpenBatch::weight).sum();
        *open_bytes -= weight;
        self.proposals.dirty_bytes -= weight;
        debug_assert_eq!(*open_bytes, open.iter().map(OpenBatch::weight).sum::<usize>());
        assert!(*open_bytes <= self.proposals.dirty_bytes);
        for batch in rejected {
            let error = if batch.has_begun() {
                mark(Mark::LargeCutShort);
                self.large.cut_short.insert(idx);
                ProposeError::Superseded
            } else {
                mark(Mark::OpenRejected);
                ProposeError::Rejected(rejection)
            };
            for run in batch.runs {
                if let Some(handle) = run.handle {
                    self.close_proposer(handle);
                }
                self.fail_queued(idx, run, error);
            }
        }
    }
}

//! Admission control: limits the bytes and the queueing time of proposals, and computes the retry hint for rejections.
//!
//! Invariants:
//! - A rejected entry was never proposed.
//! - Rejecting a proposal from a `Proposer` closes that `Proposer`, so its entries never commit with a gap.

use super::Shard;
use super::group::{GroupKind, OpenBatch};
use crate::api::limits::{GROUP_QUEUE_BYTES_MAX, SHARD_QUEUE_BYTES_MAX};
use crate::api::outcome::{Overload, ProposeError, Rejection};
use crate::marks::{Mark, mark};
use crate::state::directory::Order;
use crate::state::group_idx::GroupIdx;
use crate::state::sessions::command::Command;

/// Upper bound on the retry-after hint.
const RETRY_MS_MAX: u64 = 1000;

/// Admission limits, and the current commit latency.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admission {
    /// A proposal that is still queued after this long is rejected.
    queue_ns_max: u64,
    /// Proposals are merged into one batch only up to this many entries.
    pub(super) batch_entries_max: usize,
    /// Moving average of the time from proposing a slot to applying it.
    slot_ns: u64,
}

impl Admission {
    pub(crate) fn new(queue_ns_max: u64, batch_entries_max: usize) -> Self {
        Self { queue_ns_max, batch_entries_max, slot_ns: 0 }
    }

    pub(super) fn note_slot(&mut self, took_ns: u64) {
        self.slot_ns = self.slot_ns - self.slot_ns / 8 + took_ns / 8;
    }

    pub(super) fn is_late(&self, since_ns: u64, now_ns: u64) -> bool {
        now_ns.saturating_sub(since_ns) > self.queue_ns_max
    }
}

/// Whether a batch with this session and sequence is a command that may free space in a full WAL.
pub(super) fn frees_space((session, sequence): (u64, u64)) -> bool {
    matches!(Order::of(session, sequence), Some(Order::End { .. } | Order::Forget { .. } | Order::Piece(_)))
        || Command::of(session, sequence).is_some_and(|command| !matches!(command, Command::Open { .. }))
}

impl Shard {
    /// Checks whether a proposal of `bytes`, submitted at `submitted_ns`, may join the group's queue.
    pub(super) fn admit(&self, at: GroupIdx, bytes: usize, submitted_ns: u64) -> Result<(), Rejection> {
        let group = &self.groups[at];
        if self.stopping {
            Err(Rejection::Stopping)
        } else if group.ending {
            Err(Rejection::GroupDropped)
        } else if group.replica.epoch().is_none() {
            Err(Rejection::NotLeader { leader: self.leader_of(at) })
        } else {
            self.overload(at, bytes, submitted_ns).map_or(Ok(()), |what| Err(self.overloaded(what)))
        }
    }

    /// Like [`Shard::admit`], for a [command that may free space](frees_space). A full disk admits only catalog
    /// commands.
    pub(super) fn admit_command(&self, at: GroupIdx) -> Result<(), Rejection> {
        let is_directory = self.groups[at].kind == GroupKind::Directory;
        match self.admit(at, 0, self.now_ns) {
            Err(Rejection::Overloaded { what: Overload::Log | Overload::Index, .. }) => Ok(()),
            Err(Rejection::Overloaded { what: Overload::Disk, .. }) if is_directory => Ok(()),
            admitted => admitted,
        }
    }

    fn overload(&self, at: GroupIdx, bytes: usize, submitted_ns: u64) -> Option<Overload> {
        if self.admission.is_late(submitted_ns, self.now_ns) {
            Some(Overload::Wait)
        } else if self.groups[at].open_bytes + bytes > GROUP_QUEUE_BYTES_MAX {
            Some(Overload::Group)
        } else if self.proposals.dirty_bytes + bytes > SHARD_QUEUE_BYTES_MAX || self.memory_full() {
            Some(Overload::Memory)
        } else if self.groups[at].queue.as_ref().is_some_and(|queue| queue.is_backlogged()) {
            Some(Overload::Machine)
        } else {
            self.lack_of_room(at).or_else(|| self.voters_are_full(at).then_some(Overload::Disk))
        }
    }

    /// The storage limit (disk, WAL size or index size) that keeps the group's log from growing, if any.
    pub(super) fn lack_of_room(&self, at: GroupIdx) -> Option<Overload> {
        if self.writer.starved().is_some() {
            mark(Mark::DiskFull);
            Some(Overload::Disk)
        } else if self.writer.bytes_over_limit() || self.is_out_of_space(at) {
            mark(Mark::LogOverLimit);
            Some(Overload::Log)
        } else if self.index_bytes() > 2 * self.retention.index_bytes_max {
            Some(Overload::Index)
        } else {
            None
        }
    }

    /// An overload rejection. Its retry hint is the current commit latency for a full queue, and otherwise the interval
    /// at which the shard checks for space.
    pub(super) fn overloaded(&self, what: Overload) -> Rejection {
        let retry_after_ms = match what {
            Overload::Group | Overload::Memory | Overload::Wait | Overload::Machine => {
                self.admission.slot_ns.div_ceil(1_000_000).clamp(1, RETRY_MS_MAX) as u32
            }
            other => other.retry_after_ms(),
        };
        Rejection::Overloaded { what, retry_after_ms }
    }

    /// Rejects batches that have been queued for too long, and all later batches of the same group.
    pub(super) fn expire_queues(&mut self) {
        let late = |at: &GroupIdx| {
            // A large entry does not time out once its first part is proposed.
            let mut open = self.groups[*at].open.iter();
            open.find(|batch| !batch.has_begun())
                .is_some_and(|batch| self.admission.is_late(batch.opened_ns, self.now_ns))
        };
        let late: Vec<GroupIdx> = self.proposals.dirty.iter().copied().filter(late).collect();
        for at in late {
            mark(Mark::QueueExpired);
            let rejection = self.overloaded(Overload::Wait);
            let begun = self.groups[at].open.front().is_some_and(OpenBatch::has_begun);
            self.reject_from(at, usize::from(begun), rejection);
        }
    }

    /// Rejects all queued batches of a group. A partly proposed large entry fails too: it never takes effect without
    /// its last part.
    pub(super) fn reject_open(&mut self, at: GroupIdx, rejection: Rejection) {
        self.reject_from(at, 0, rejection);
    }

    fn reject_from(&mut self, at: GroupIdx, from: usize, rejection: Rejection) {
        let group = &mut self.groups[at];
        debug_assert!(
            !group.open.iter().skip(1).any(OpenBatch::has_begun),
            "only the first batch can be partly proposed"
        );
        let refused: Vec<OpenBatch> = group.open.drain(from..).collect();
        let weight: usize = refused.iter().map(OpenBatch::weight).sum();
        group.open_bytes -= weight;
        self.proposals.dirty_bytes -= weight;
        debug_assert_eq!(group.open_bytes, group.open.iter().map(OpenBatch::weight).sum::<usize>());
        assert!(group.open_bytes <= self.proposals.dirty_bytes);
        for batch in refused {
            let error = if batch.has_begun() {
                mark(Mark::LargeCutShort);
                ProposeError::Superseded
            } else {
                mark(Mark::OpenRejected);
                ProposeError::Rejected(rejection)
            };
            for run in batch.runs {
                if let Some(handle) = run.handle {
                    self.close_handle(handle);
                }
                self.note_failure(at, run, error);
            }
        }
    }
}

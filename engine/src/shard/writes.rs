//! The write path: admission control, batching, forwarding to the leader, sessions, and the outcomes of proposals.
//!
//! A proposal passes [`admission`], joins an open batch ([`proposals`]), is closed into a slot ([`slots`]), and gets
//! its outcome once that slot is applied ([`outcomes`]).
//!
//! Invariants:
//! - Every admitted proposal gets exactly one outcome, unless the shard stops first.
//! - A rejected proposal never takes effect.
//! - Queued bytes are bounded per group and per shard.

pub(crate) mod admission;
pub(crate) mod batches;
pub(crate) mod deferred;
pub(crate) mod forwarding;
pub(crate) mod large;
pub(crate) mod outcomes;
pub(crate) mod proposals;
mod request_expiry;
pub(crate) mod rewrite;
pub(crate) mod scheduler;
pub(crate) mod sessions;
mod slots;
pub(crate) mod steps;

use super::context::Context;
use super::group::Group;
use super::groups::column::Column;
use crate::metrics::RecordWeighted;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::is_command;
use crate::state::large::{LargeBudget, SplitLimits};
use crate::state::payload::BatchHeader;
use admission::Admission;
use deferred::DeferredRequests;
use forwarding::Forwarding;
use large::LargeEntries;
use proposals::{GroupProposals, Proposals};
use scheduler::Scheduler;
use sessions::Expiry;

/// A shard's state for the write path.
pub(crate) struct Writes {
    queues: Column<GroupProposals>,
    proposals: Proposals,
    pub(crate) scheduler: Scheduler,
    deferred: DeferredRequests,
    pub(crate) forwarding: Forwarding,
    reasons: rewrite::Reasons,
    large: LargeEntries,
    admission: Admission,
    pub(crate) expiry: Expiry,
}

impl std::ops::Index<GroupIdx> for Writes {
    type Output = GroupProposals;

    #[inline(always)]
    fn index(&self, idx: GroupIdx) -> &GroupProposals {
        &self.queues[idx]
    }
}

impl Writes {
    pub(crate) fn new(admission: Admission, split_limits: SplitLimits, expiry: Expiry) -> Self {
        Self {
            admission,
            large: LargeEntries::new(split_limits),
            expiry,
            queues: Column::default(),
            proposals: Proposals::default(),
            scheduler: Scheduler::default(),
            deferred: DeferredRequests::default(),
            forwarding: Forwarding::default(),
            reasons: rewrite::Reasons::default(),
        }
    }

    #[inline(always)]
    pub(crate) fn proposals_of(&mut self, idx: GroupIdx) -> &mut GroupProposals {
        &mut self.queues[idx]
    }

    /// The memory for large entries, which all shards of the node share.
    pub(crate) fn large_budget(&self) -> &LargeBudget {
        &self.large.budget
    }

    pub(crate) fn share_large_budget(&mut self, budget: LargeBudget) {
        self.large.budget = budget;
    }

    /// The groups that have an open batch.
    pub(crate) fn queued_groups(&self) -> impl Iterator<Item = GroupIdx> {
        self.proposals.dirty.iter().copied()
    }

    /// How many outcomes wait to be delivered.
    pub(crate) fn completions(&self) -> usize {
        self.proposals.completions.len()
    }

    /// Whether this event loop turn has committed a proposal of this shard.
    pub(crate) fn has_completed(&self) -> bool {
        self.proposals.completed > 0
    }

    /// Records how long it took, from the start of the turn to `now_ns`, to deliver this turn's outcomes.
    pub(crate) fn record_completed(&mut self, now_ns: u64, cx: &mut Context) {
        let completed = std::mem::take(&mut self.proposals.completed);
        if completed > 0 {
            cx.phases.complete.record_weighted(now_ns.saturating_sub(cx.now_ns), completed);
        }
    }

    /// A batch enters the WAL, whichever node leads its group.
    #[inline]
    pub(crate) fn on_accepted(&mut self, group: &Group, batch: BatchHeader, now_ns: u64) {
        if !is_command(batch.client) {
            self.scheduler.sharing.on_accepted(group, batch.bytes as usize, now_ns);
        }
    }

    /// Whether submitted entries are ready to be forwarded to their leaders.
    pub(crate) fn wants_turn(&self, now_ns: u64) -> bool {
        self.forwarding.wants_turn() && self.scheduler.awaited_proposals(now_ns) == 0
    }

    /// Whether writes are in progress that need timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        self.proposals.dirty_bytes > 0
            || !self.proposals.deferring.is_empty()
            || self.large.waiting() > 0
            || self.deferred.has_requests()
            || self.forwarding.is_busy()
            || self.forwarding.is_relaying()
    }

    pub(crate) fn has_slots_in_flight(&self) -> bool {
        self.proposals.slots > 0
    }

    /// Drops all proposals and undelivered outcomes, and fails all submissions, because the shard stops.
    pub(crate) fn abandon(&mut self) {
        self.queues = Column::default();
        self.proposals.completions.clear();
        self.proposals.deferring.clear();
        self.deferred = DeferredRequests::default();
        self.forwarding.fail_all();
    }

    /// For the simulator's queue checks: bytes in submissions, queued large entries, closed `Proposer`s.
    #[cfg(feature = "simulation")]
    pub(crate) fn sizes(&self) -> [usize; 3] {
        [self.forwarding.bytes(), self.large.waiting(), self.proposals.closed_proposers.len()]
    }
}

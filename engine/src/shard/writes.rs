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
pub(crate) mod deferred;
pub(crate) mod forwarding;
pub(crate) mod large;
pub(crate) mod outcomes;
pub(crate) mod pacing;
pub(crate) mod proposals;
pub(crate) mod rewrite;
pub(crate) mod sessions;
mod sharing;
mod slots;
pub(crate) mod steps;
mod window;

use super::context::Context;
use super::group::Group;
use crate::metrics::RecordWeighted;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::is_command;
use crate::state::large::{LargeBudget, SplitLimits};
use crate::state::payload::BatchHeader;
use admission::Admission;
use deferred::DeferredRequests;
use forwarding::Forwarding;
use large::LargeEntries;
use pacing::Pacing;
use proposals::Proposals;
use sessions::Expiry;

/// A shard's state for the write path.
pub(crate) struct Writes {
    proposals: Proposals,
    deferred: DeferredRequests,
    forwarding: Forwarding,
    reasons: rewrite::Reasons,
    large: LargeEntries,
    admission: Admission,
    expiry: Expiry,
}

impl Writes {
    pub(crate) fn new(admission: Admission, split_limits: SplitLimits, expiry: Expiry) -> Self {
        Self {
            admission,
            large: LargeEntries::new(split_limits),
            expiry,
            proposals: Proposals::default(),
            deferred: DeferredRequests::default(),
            forwarding: Forwarding::default(),
            reasons: rewrite::Reasons::default(),
        }
    }

    pub(crate) fn forwarding(&mut self) -> &mut Forwarding {
        &mut self.forwarding
    }

    /// The timers of sessions and request ids.
    pub(crate) fn expiry(&mut self) -> &mut Expiry {
        &mut self.expiry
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

    pub(crate) fn pacing(&mut self) -> &mut Pacing {
        &mut self.proposals.pacing
    }

    /// A batch enters the WAL, whichever node leads its group.
    #[inline]
    pub(crate) fn on_accepted(&mut self, group: &mut Group, batch: BatchHeader, now_ns: u64) {
        if !is_command(batch.client) && self.proposals.sharing.on_accepted(group, batch.bytes as usize, now_ns) {
            self.proposals.pacing.on_light_slot(now_ns);
        }
    }

    /// Whether submitted entries are ready to be forwarded to their leaders.
    pub(crate) fn wants_turn(&self, now_ns: u64) -> bool {
        self.forwarding.wants_turn() && self.awaited_proposals(now_ns) == 0
    }

    /// When a batch that waits only for the spacing of slots is due.
    pub(crate) fn next_slot_ns(&self, now_ns: u64) -> u64 {
        let Proposals { window, sharing, .. } = &self.proposals;
        window.next_slot_ns(now_ns).into_iter().chain(sharing.next_slot_ns(now_ns)).min().unwrap_or(u64::MAX)
    }

    pub(crate) fn has_open_batches(&self) -> bool {
        !self.proposals.dirty.is_empty()
    }

    /// Whether the next turn may respond to a proposal, a submission or a log call.
    pub(crate) fn has_outcomes_ahead(&self) -> bool {
        self.has_slots_in_flight() || self.completions() > 0 || self.forwarding.wants_turn()
    }

    /// Whether writes other than open batches are in progress that need timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        !self.proposals.deferring.is_empty()
            || self.large.waiting() > 0
            || self.deferred.has_requests()
            || self.forwarding.is_busy()
            || self.forwarding.is_relaying()
    }

    pub(crate) fn has_slots_in_flight(&self) -> bool {
        self.proposals.slots > 0
    }

    /// Drops all undelivered outcomes and deferred requests, and fails all submissions, because the shard stops.
    pub(crate) fn abandon(&mut self) {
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

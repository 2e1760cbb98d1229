//! Decides the outcomes of proposals whose slots are applied, and queues the outcomes for delivery.
//!
//! Invariants:
//! - A group's outcomes are delivered in the order in which they were queued.
//! - A proposal succeeds only if the value chosen in its slot has the ballot at which it was proposed.

use synod_core::{Ballot, Slot};

use super::Writes;
use super::batches::{ProposalReply, ProposalRun};
use super::proposals::{Completion, DeferredOutcome, GroupProposals};
use crate::api::outcome::{Committed, Outcome, ProposeError, Rejection};
use crate::marks::{Mark, mark};
use crate::shard::apply::Applier;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::apply::Effect;
use crate::state::group_idx::GroupIdx;

impl Writes {
    /// Decides the proposals up to an applied slot. `origin` is the ballot that first proposed the slot's value.
    #[inline(always)]
    pub(crate) fn resolve_slot(
        &mut self,
        group: &mut Group,
        slot: Slot,
        origin: Ballot,
        effect: Effect,
        cx: &mut Context,
        applier: &mut Applier,
    ) {
        let idx = group.idx;
        let now_ns = cx.now_ns;
        let session_prefix = group.kind.session_id_prefix();
        while let in_flight = &mut self.queues[idx].in_flight
            && let Some(batch) = in_flight.get_mut(0).filter(|batch| batch.slot <= slot)
        {
            applier.charge_backlog(group, batch.bytes, batch.runs.len());
            self.proposals.slots -= 1;
            self.proposals.slot_bytes -= batch.bytes;
            debug_assert!(self.proposals.slots > 0 || self.proposals.slot_bytes == 0);
            if let Some((times, entries)) = self.proposals.times.add(batch.times, u64::from(batch.entries)) {
                times.record(&mut cx.phases, now_ns, entries);
            }
            self.scheduler.on_slot_applied(batch, now_ns);
            self.admission.record_slot_latency(now_ns.saturating_sub(batch.times.closed));
            // Another leader's value in the slot means that this batch has not taken effect there.
            let is_ours = origin == batch.origin && batch.slot == slot;
            let mut first = match effect {
                Effect::Entries { first_index } => first_index,
                _ => 0,
            };
            let runs = std::mem::take(&mut batch.runs);
            in_flight.pop_front();
            // The runs are in the order of their entries, so each proposer gets the indexes of its own.
            for run in runs {
                let count = run.count;
                let outcome = match effect {
                    _ if !is_ours => Err(ProposeError::Superseded),
                    Effect::Entries { .. } => Ok(Committed { slot: slot.0, first_index: first, count }),
                    Effect::Duplicate(Some((slot, first_index))) => Ok(Committed { slot: slot.0, first_index, count }),
                    Effect::Duplicate(None) => Err(ProposeError::Duplicate),
                    Effect::OutOfSession => Err(ProposeError::OutOfSession),
                    Effect::Refused => Err(Rejection::Refused.into()),
                    Effect::UnknownSession => Err(ProposeError::SessionExpired),
                    // A session's id is derived from the slot that opened it.
                    Effect::Command => Ok(Committed { slot: slot.0 ^ session_prefix, first_index: 0, count: 0 }),
                    Effect::Void | Effect::Part | Effect::Nothing => Err(ProposeError::Superseded),
                };
                first += u64::from(count);
                self.queue_outcome(idx, run, outcome, group, applier);
            }
        }
    }

    /// Completes the latency histograms, after the last slot of a turn.
    pub(crate) fn record_slot_times(&mut self, cx: &mut Context) {
        if let Some((times, entries)) = self.proposals.times.take() {
            times.record(&mut cx.phases, cx.now_ns, entries);
        }
    }

    /// Queues a proposer's outcome for delivery in this turn, or defers it until the state machine has caught up.
    #[inline(always)]
    pub(crate) fn queue_outcome(
        &mut self,
        idx: GroupIdx,
        run: ProposalRun,
        outcome: Outcome,
        group: &Group,
        applier: &Applier,
    ) {
        let last_index = group.apply.next_index - 1;
        // No outcome overtakes a deferred one of its group.
        if self.queues[idx].deferred_outcomes.is_empty() && !applier.awaits_machine(group, last_index) {
            self.proposals.completions.push(Completion { run, idx, outcome });
            return;
        }
        mark(Mark::OutcomeHeld);
        if self.queues[idx].deferred_outcomes.is_empty() {
            self.proposals.deferring.push(idx);
        }
        self.queues[idx].deferred_outcomes.push_back(DeferredOutcome { index: last_index, run, outcome });
    }

    /// Fails entries that were never proposed, while earlier ones may still be in flight.
    pub(super) fn fail_queued(&mut self, idx: GroupIdx, run: ProposalRun, error: ProposeError) {
        let GroupProposals { open, in_flight, .. } = &mut self.queues[idx];
        let earlier =
            open.back_mut().map(|batch| &mut batch.runs).or(in_flight.back_mut().map(|batch| &mut batch.runs));
        // A producer gets its outcomes in order, so its failure waits in the last batch before it.
        match (&run.reply, earlier) {
            (&ProposalReply::Local(producer), Some(runs)) => {
                runs.push(ProposalRun { reply: ProposalReply::FailedLocal(producer, Box::new(error)), ..run });
            }
            (ProposalReply::FailedLocal(..), Some(runs)) => runs.push(run),
            _ => self.queue_failure(idx, run, error),
        }
    }

    /// Queues a proposer's failure behind the group's deferred outcomes.
    pub(super) fn queue_failure(&mut self, idx: GroupIdx, run: ProposalRun, error: ProposeError) {
        let deferred = &mut self.queues[idx].deferred_outcomes;
        match deferred.back() {
            Some(&DeferredOutcome { index, .. }) => {
                deferred.push_back(DeferredOutcome { index, run, outcome: Err(error) })
            }
            None => self.proposals.completions.push(Completion { run, idx, outcome: Err(error) }),
        }
    }

    /// Releases the deferred outcomes of state machines that have caught up.
    pub(crate) fn release_deferred_outcomes(&mut self, groups: &Groups, applier: &Applier) {
        if self.proposals.deferring.is_empty() {
            return;
        }
        self.proposals.deferring.retain(|idx| {
            let outcomes = &self.queues[*idx].deferred_outcomes;
            let count = outcomes.partition_point(|deferred| !applier.awaits_machine(&groups[*idx], deferred.index));
            let outcomes = &mut self.queues[*idx].deferred_outcomes;
            self.proposals.completions.extend(outcomes.drain(..count).map(|deferred| deferred.release(*idx)));
            !outcomes.is_empty()
        });
    }

    /// Releases the deferred outcomes of a removed group, and drops the group from all lists and timers.
    pub(crate) fn forget_proposals(&mut self, idx: GroupIdx) {
        self.proposals.dirty.retain(|other| *other != idx);
        self.expiry.forget(idx);
        self.forwarding.upkeep.forget(idx);
        self.proposals.deferring.retain(|other| *other != idx);
        let outcomes = std::mem::take(&mut self.queues[idx].deferred_outcomes);
        self.proposals.completions.extend(outcomes.into_iter().map(|deferred| deferred.release(idx)));
        assert!(self.queues[idx].is_empty(), "a removed group's proposals have failed");
        self.queues.reset(idx);
    }
}

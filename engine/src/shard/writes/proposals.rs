//! The queues of proposals: each group's open and in-flight batches, and the shard's totals over them.
//!
//! Invariants:
//! - A group with open batches is in `dirty`, and `dirty_bytes` is the sum of all groups' `open_bytes`.
//! - `slots` and `slot_bytes` count exactly the slots in all groups' `in_flight` queues.
//! - A batch with a session has a single proposer.

use std::collections::VecDeque;
use std::mem::offset_of;

use synod_core::{Ballot, Queue, Slot};

use super::Writes;
use super::batches::{InFlightBatch, OpenBatch, ProposalReply, ProposalRun, ProposalRuns};
use super::slots::compressor::{Backoff, Compressor};
use crate::api::batch::Entries;
use crate::api::limits::PREFIX_SHIFT;
use crate::api::outcome::{Epoch, Outcome, ProposeError, Rejection};
use crate::codec::wire::Ack;
use crate::marks::{Mark, mark};
use crate::metrics::{RecordWeighted, Repeats, SlotTimes};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::groups::prefetch::{PrefetchFor, fetch_bytes};
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::{BatchKind, KindFields};
use crate::state::requests::block::OpenBlock;

/// How many closed `Proposer`s a shard remembers.
pub(crate) const CLOSED_PROPOSERS_MAX: usize = 4096;

/// An outcome that is ready for its proposer.
pub(super) struct Completion {
    pub(super) run: ProposalRun,
    pub(super) idx: GroupIdx,
    pub(super) outcome: Outcome,
}

/// An outcome that waits until the state machine has applied the entry at `index`.
pub(super) struct DeferredOutcome {
    pub(super) index: u64,
    pub(super) run: ProposalRun,
    pub(super) outcome: Outcome,
}

impl DeferredOutcome {
    #[inline]
    pub(super) fn release(self, idx: GroupIdx) -> Completion {
        Completion { run: self.run, idx, outcome: self.outcome }
    }
}

/// A shard's proposals, from admission until their outcome is delivered.
#[derive(Default)]
pub(crate) struct Proposals {
    /// Groups with open batches, and the total bytes of those batches.
    pub(super) dirty: Vec<GroupIdx>,
    pub(super) dirty_bytes: usize,
    /// A pass visits this many leading groups of `dirty` first, which were bulk groups in the last one. The others
    /// follow in the cyclic order of the table of groups, from the position `cursor`.
    pub(super) bulk_groups: usize,
    pub(super) cursor: usize,
    /// Recycled buffers for open batches, and how many were lent. Callers' own buffers only make up for those.
    spare_entries: Vec<Entries>,
    pub(super) lent_entries: usize,
    /// Slots that this node has proposed and not yet applied, and their bytes.
    pub(super) slots: usize,
    pub(super) slot_bytes: usize,
    pub(super) compressor: Compressor,
    /// The times of applied slots that are not in the histograms yet.
    pub(super) times: Repeats<SlotTimes>,
    /// Outcomes awaiting delivery.
    pub(super) completions: Vec<Completion>,
    /// Entries reported as committed in this event loop turn.
    pub(super) completed: u64,
    /// `Proposer`s closed by a rejection, oldest first. The rejection notifies the owner, so the list only has to cover
    /// proposals already in the mailbox.
    pub(super) closed_proposers: VecDeque<u64>,
    /// Groups with outcomes deferred until the state machine catches up. May include groups that have none left.
    pub(super) deferring: Vec<GroupIdx>,
}

/// A group's proposals, from the open batch to the outcome.
#[derive(Default)]
#[repr(C)]
pub(crate) struct GroupProposals {
    pub(super) in_flight: Queue<InFlightBatch>,
    /// Outcomes deferred until the state machine has applied their indexes.
    pub(super) deferred_outcomes: VecDeque<DeferredOutcome>,
    pub(super) backoff: Backoff,
    /// In the shard's list of groups with open batches.
    pub(super) dirty: bool,
    pub(crate) open_bytes: usize,
    pub(super) open: Queue<OpenBatch>,
}

impl GroupProposals {
    /// Whether no proposer waits for an outcome.
    pub(crate) fn is_empty(&self) -> bool {
        self.in_flight.is_empty() && !self.has_waiting()
    }

    /// Whether proposals wait for a slot, or for the delivery of their outcome.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.open.is_empty() || !self.deferred_outcomes.is_empty()
    }

    /// The batches that are not proposed yet, oldest first.
    pub(crate) fn open(&self) -> &Queue<OpenBatch> {
        &self.open
    }

    /// The batches that are proposed but not yet applied, in slot order.
    pub(crate) fn in_flight(&self) -> &Queue<InFlightBatch> {
        &self.in_flight
    }

    /// Whether the group has batches left after a pass, and so stays in the shard's list of such groups.
    pub(super) fn stays_dirty(&mut self) -> bool {
        self.dirty = !self.open.is_empty();
        debug_assert!(self.dirty || self.open_bytes == 0);
        self.dirty
    }

    /// Records, for the latency metrics, when the `needed` followers have acknowledged a batch.
    pub(crate) fn record_ack_time(&mut self, ack: &Ack, needed: usize, now_ns: u64) {
        let unacknowledged = self.in_flight.iter_mut().filter(|batch| batch.times.acknowledged == 0);
        for batch in unacknowledged.take_while(|batch| batch.slot <= ack.up_to && batch.origin == ack.ballot) {
            batch.acks += 1;
            if batch.acks as usize >= needed {
                batch.times.acknowledged = now_ns;
                batch.times.remote_wal = u64::from(ack.wal_us) * 1000;
            }
        }
    }

    /// Records, for the latency metrics, that the batches closed by `submitted_ns` are durable here.
    pub(crate) fn record_durable_time(&mut self, submitted_ns: u64, now_ns: u64) {
        for batch in self.in_flight.iter_mut().take_while(|batch| batch.times.closed <= submitted_ns) {
            if batch.times.durable == 0 {
                batch.times.durable = now_ns;
            }
        }
    }

    /// Records, for the latency metrics, when batches were chosen.
    pub(crate) fn record_chosen_time(&mut self, up_to: Slot, now_ns: u64) {
        for batch in self.in_flight.iter_mut().take_while(|batch| batch.slot <= up_to) {
            if batch.times.chosen == 0 {
                batch.times.chosen = now_ns;
            }
        }
    }
}

impl Group {
    /// Whether these entries are already committed in their session. A retry must learn their position, even if
    /// `before_propose` would now reject them.
    pub(super) fn is_repeated(&self, kind_fields: Option<KindFields>, entries: usize) -> bool {
        let sessions = &self.apply.sessions;
        self.convert_session_id(kind_fields)
            .is_some_and(|fields| sessions.has_committed(fields.session(), fields.first_sequence(), entries))
    }
}

impl Writes {
    /// Like [`Groups::prefetch`], for the group's batches.
    #[inline(always)]
    pub(crate) fn prefetch(&self, work: PrefetchFor, idx: GroupIdx) {
        let voted = size_of::<Queue<InFlightBatch>>() - size_of::<InFlightBatch>() + offset_of!(InFlightBatch, entries);
        self.queues.prefetch(idx, if matches!(work, PrefetchFor::Vote) { voted } else { size_of::<GroupProposals>() });
    }

    /// Registers the entries of a slot whose proposers wait for state machine responses. `first` is the slot's first
    /// index.
    pub(crate) fn expect_responses(&self, group: &Group, slot: Slot, origin: Ballot, first: u64) {
        let oldest = self.queues[group.idx].in_flight.front();
        let Some(batch) = oldest.filter(|batch| batch.slot == slot && batch.origin == origin) else { return };
        let mut index = first;
        for run in &batch.runs {
            if matches!(
                run.reply,
                ProposalReply::Executed(_) | ProposalReply::ExecutedBatch(_) | ProposalReply::Requests(_)
            ) {
                group.delivery.responses.expect(index, run.count);
            }
            index += u64::from(run.count);
        }
    }

    /// An open batch with room for `entries` more entries totalling `bytes`. Opens a new batch if the last one is full
    /// or cannot be shared.
    pub(super) fn batch_for(&mut self, idx: GroupIdx, entries: usize, bytes: usize, cx: &Context) -> &mut OpenBatch {
        let fits = |batch: &OpenBatch| {
            batch.kind_fields.is_none()
                && batch.large.is_none()
                && batch.entries.has_room(entries, bytes, self.admission.batch_entries_max)
                && batch.entries.bytes.len() < self.scheduler.batch_bytes_max(cx.now_ns)
        };
        if !self.queues[idx].open.back().is_some_and(fits) {
            let entries = self.spare_entries();
            self.queues[idx].open.push_back(OpenBatch { entries, opened_ns: cx.now_ns, ..OpenBatch::default() });
        }
        self.queues[idx].open.back_mut().expect("a batch is open")
    }

    /// Adds admitted requests to the group's last open batch if that has requests and room, or else to a new one.
    pub(super) fn queue_requests(
        &mut self,
        idx: GroupIdx,
        entries: Entries,
        block: OpenBlock,
        run: ProposalRun,
        cx: &mut Context,
    ) {
        let bytes = entries.body_bytes() - 4;
        cx.phases.queue.record_weighted(cx.now_ns.saturating_sub(run.submitted_ns), u64::from(run.count));
        let entries_max = self.admission.batch_entries_max;
        let bytes_max = self.scheduler.batch_bytes_max(cx.now_ns);
        let open = &mut self.queues[idx].open;
        if let Some(OpenBatch { entries: earlier, requests: Some(earlier_block), runs, .. }) = open.back_mut()
            && earlier.has_room(entries.len(), entries.bytes.len() + earlier_block.bytes() + block.bytes(), entries_max)
            && earlier.bytes.len() < bytes_max
        {
            earlier.append(&entries);
            earlier_block.append(&block);
            runs.push(run);
        } else {
            let kind_fields = Some(BatchKind::SharedRequests.kind_fields());
            let requests = Some(Box::new(block));
            open.push_back(OpenBatch {
                entries,
                runs: [run].into(),
                kind_fields,
                opened_ns: cx.now_ns,
                large: None,
                requests,
                is_required: false,
            });
        }
        self.add_queued_bytes(idx, bytes);
    }

    /// Accounts for `bytes` that were added to the group's open batches.
    pub(super) fn add_queued_bytes(&mut self, idx: GroupIdx, bytes: usize) {
        let queue = &mut self.queues[idx];
        debug_assert!(!queue.open.is_empty());
        queue.open_bytes += bytes;
        self.proposals.dirty_bytes += bytes;
        if !std::mem::replace(&mut queue.dirty, true) {
            self.proposals.dirty.push(idx);
        }
    }

    /// Records a batch that the group's replica is about to propose in its next slot.
    #[inline(always)]
    pub(super) fn add_in_flight(
        &mut self,
        group: &Group,
        runs: ProposalRuns,
        entries: u32,
        bytes: usize,
        rank: Option<u64>,
        times: SlotTimes,
    ) {
        let origin = group.replica.epoch().expect("only a leader proposes");
        let slot = group.replica.log().last().next();
        self.proposals.slots += 1;
        self.proposals.slot_bytes += bytes;
        self.scheduler.on_slot_proposed(times.closed);
        let ticket = self.scheduler.sharing.on_proposed(group.idx, rank, bytes, times.closed);
        let place = self.scheduler.pace.on_proposed(bytes, rank.is_some(), times.closed);
        let in_flight = &mut self.queues[group.idx].in_flight;
        in_flight.push_back(InFlightBatch { slot, origin, runs, entries, bytes, acks: 0, times, ticket, place });
        debug_assert!(in_flight.len() <= self.proposals.slots);
    }

    /// Whether a `Proposer` may still propose: its epoch is current, and it has had no rejection. Closes it otherwise.
    pub(crate) fn proposer_is_open(&mut self, handle: u64, idx: GroupIdx, epoch: Epoch, groups: &Groups) -> bool {
        // The next group with the id may be led at the same epoch.
        let is_same_group = (handle ^ groups[idx].kind.session_id_prefix()) >> PREFIX_SHIFT == 0;
        let open =
            groups[idx].epoch() == Some(epoch) && is_same_group && !self.proposals.closed_proposers.contains(&handle);
        if !open {
            mark(Mark::HandleRefused);
            self.close_proposer(handle);
        }
        open
    }

    /// Closes a `Proposer` after a rejection, so that its later proposals are rejected too.
    pub(crate) fn close_proposer(&mut self, handle: u64) {
        if self.proposals.closed_proposers.len() == CLOSED_PROPOSERS_MAX {
            self.proposals.closed_proposers.pop_front();
        }
        if !self.proposals.closed_proposers.contains(&handle) {
            self.proposals.closed_proposers.push_back(handle);
            assert!(self.proposals.closed_proposers.len() <= CLOSED_PROPOSERS_MAX);
        }
    }

    /// Whether no proposal is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        !self.forwarding.is_busy() && self.queues.values().all(GroupProposals::is_empty)
    }

    /// When the next WAL frame may start; `u64::MAX` if that takes another event.
    pub(crate) fn next_frame_ns(&self, storage: &Storage, now_ns: u64) -> u64 {
        self.scheduler.next_frame_ns(self.proposals.dirty_bytes, storage, now_ns)
    }

    /// The time until which new proposals are delayed for batching, unless an event ends the delay first.
    pub(crate) fn delays_proposals(&self, now_ns: u64) -> Option<u64> {
        self.scheduler.delays_proposals(self.proposals.dirty_bytes, now_ns)
    }

    /// Fails a group's proposals when this node stops leading it. Proposed slots have an unknown outcome; queued
    /// batches are rejected.
    pub(crate) fn fail_in_flight(&mut self, idx: GroupIdx, groups: &Groups) {
        self.scheduler.on_leadership_lost();
        for batch in self.queues[idx].in_flight.edit(std::mem::take) {
            self.proposals.slots -= 1;
            self.proposals.slot_bytes -= batch.bytes;
            mark(Mark::FlightUnknown);
            // The next leader may still choose the slot, so this is no rejection.
            let error = ProposeError::Unknown;
            for run in batch.runs {
                self.queue_failure(idx, run, error);
            }
        }
        assert!(self.proposals.slots > 0 || self.proposals.slot_bytes == 0);
        let group = &groups[idx];
        let rejection =
            if group.dropping { Rejection::GroupDropped } else { Rejection::NotLeader { leader: group.leader_node() } };
        self.reject_open(idx, rejection);
    }

    /// The bytes in all open batches.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.proposals.dirty_bytes
    }

    /// An empty buffer for a batch, which [`Self::recycle`] takes back.
    #[inline]
    pub(super) fn spare_entries(&mut self) -> Entries {
        self.proposals.lent_entries += 1;
        let spares = &mut self.proposals.spare_entries;
        // With many groups, the buffers have left the CPU's cache by now.
        if let Some(later) = spares.iter().nth_back(4) {
            fetch_bytes(&later.bytes);
        }
        spares.pop().unwrap_or_default()
    }

    /// Keeps a buffer for the next open batch.
    pub(crate) fn recycle(&mut self, mut spare: Entries) {
        if let Some(lent) = self.proposals.lent_entries.checked_sub(1) {
            spare.clear();
            self.proposals.spare_entries.push(spare);
            self.proposals.lent_entries = lent;
        }
    }
}

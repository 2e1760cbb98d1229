//! The write path: proposals collect in a group's open batches, batches are closed into slots, and slots fill WAL
//! frames.
//!
//! Invariants:
//! - A group with open batches is in `dirty`, and `dirty_bytes` is the sum of all groups' `open_bytes`.
//! - `slots` and `slot_bytes` count exactly the slots in all groups' `pending` queues.
//! - A batch with a session has a single proposer.

use std::collections::VecDeque;
use std::rc::Rc;

use synod_core::Slot;
use synod_core::planted::{Bug, is};
use synod_wal::index::Place as IndexPlace;
use synod_wal::record::body_crc;

use super::Shard;
use super::admission::frees_space;
use super::frames::{Flying, Held};
use super::group::{OpenBatch, Pending, Reply, Run};
use super::prefetch::Work;
use super::refill::Refill;
use super::rounds::Rounds;
use super::transfer::Transfer;
use crate::api::batch::Entries;
use crate::api::limits::PARTS_PER_FRAME_MAX;
use crate::api::outcome::{Epoch, Outcome, ProposeError, Rejection};
use crate::marks::{Mark, mark};
use crate::metrics::{RecordWeighted, SlotTimes};
use crate::state::anchors::padding;
use crate::state::group_idx::GroupIdx;
use crate::state::large::Cutting;
use crate::state::payload::{BatchHeader, Payload, Place};
use crate::state::sessions::command::is_command;

/// Bounds a WAL frame, so that with thousands of busy groups followers process one frame while the leader fills the
/// next.
const SLOTS_PER_FRAME_MAX: usize = 1024;
/// Limit on one group's slots per WAL frame, when sessions prevent merging its batches.
const SESSION_SLOTS_PER_FRAME_MAX: usize = 8;
/// How many closed `Proposer`s a shard remembers.
pub(super) const CLOSED_HANDLES_MAX: usize = 4096;

/// A shard's proposals, from admission until their outcome is delivered.
#[derive(Default)]
pub(crate) struct Proposals {
    /// Groups with open batches, and the total bytes of those batches.
    pub(super) dirty: Vec<GroupIdx>,
    pub(super) dirty_bytes: usize,
    /// Recycled buffers.
    pub(super) spare_entries: Vec<Entries>,
    /// Slots that this node has proposed and not yet applied, and their bytes.
    pub(super) slots: usize,
    pub(super) slot_bytes: usize,
    pub(super) rounds: Rounds,
    pub(super) refill: Refill,
    /// Outcomes awaiting delivery.
    pub(super) completions: Vec<(Run, GroupIdx, Outcome)>,
    /// Entries reported as committed in this turn.
    pub(super) completed: u64,
    /// `Proposer`s closed by a rejection, oldest first. The rejection notifies the owner, so the list only has to cover
    /// proposals already in the mailbox.
    pub(super) closed_handles: VecDeque<u64>,
}

impl Shard {
    /// Adds one proposer's entries to the group's open batch. No entry may be large enough to need splitting.
    pub(crate) fn propose(
        &mut self,
        at: GroupIdx,
        entries: &Entries,
        session: Option<(u64, u64)>,
        run: Run,
    ) -> Result<(), (Run, Rejection)> {
        let uses_reserve = session.is_some_and(frees_space);
        let admitted =
            if uses_reserve { self.admit_command(at) } else { self.admit(at, entries.body_bytes(), run.submitted_ns) };
        if let Err(rejection) = admitted {
            return Err((run, rejection));
        }
        let session = self.session_here(at, session);
        let (now_ns, bytes) = (self.now_ns, entries.body_bytes() - 4);
        self.phases.queue.record_weighted(now_ns.saturating_sub(run.submitted_ns), u64::from(run.count));
        let size = (entries.ends.len(), entries.bytes.len());
        let batch = self.batch_for(at, size, session);
        debug_assert!(batch.large.is_none() && (session.is_none() || batch.runs.is_empty()));
        batch.entries.append(entries);
        batch.runs.push(run);
        self.note_dirty(at, bytes);
        Ok(())
    }

    /// The open batch to append to, given the number of new entries and their bytes.
    fn batch_for(&mut self, at: GroupIdx, size: (usize, usize), session: Option<(u64, u64)>) -> &mut OpenBatch {
        let entries_max = self.admission.batch_entries_max;
        let batch = self.groups[at].batch_for(size, entries_max, session, self.now_ns);
        if batch.entries.is_empty()
            && let Some(spare) = self.proposals.spare_entries.pop()
        {
            batch.entries = spare;
        }
        batch
    }

    /// Proposes one entry from a producer on this shard.
    pub(crate) fn propose_one(&mut self, at: GroupIdx, entry: &[u8], producer: u32, tag: u64) -> Result<(), Rejection> {
        let now_ns = self.now_ns;
        let Cutting { entry_bytes_max, part_bytes } = self.large.cutting;
        self.admit(at, if entry.len() > entry_bytes_max { part_bytes } else { entry.len() + 4 }, now_ns)?;
        let entry = &*self.prepare_one(at, entry)?;
        if entry.len() > entry_bytes_max {
            let entries = Entries::one(entry).map_err(|_| Rejection::TooLarge)?;
            let permit = self.large.budget.admit(&entries)?;
            let run = Run { reply: Reply::Local(producer), tag, count: 1, submitted_ns: now_ns, handle: None };
            return self.propose_large(at, entries, None, run, permit).map_err(|(_, rejection)| rejection);
        }
        let batch = self.batch_for(at, (1, entry.len()), None);
        batch.entries.append_one(entry);
        match batch.runs.last_mut() {
            Some(Run { reply: Reply::Local(of), tag: first, count, submitted_ns, handle: None })
                if *of == producer && *first + u64::from(*count) == tag && *submitted_ns == now_ns =>
            {
                *count += 1;
            }
            _ => batch.runs.push(Run {
                reply: Reply::Local(producer),
                tag,
                count: 1,
                submitted_ns: now_ns,
                handle: None,
            }),
        }
        self.note_dirty(at, entry.len() + 4);
        Ok(())
    }

    pub(super) fn note_dirty(&mut self, at: GroupIdx, bytes: usize) {
        let group = &mut self.groups[at];
        debug_assert!(!group.open.is_empty());
        group.open_bytes += bytes;
        self.proposals.dirty_bytes += bytes;
        if !group.dirty {
            group.dirty = true;
            self.proposals.dirty.push(at);
        }
    }

    /// The epoch at which this node accepts proposals for the group.
    pub(crate) fn epoch_of(&self, at: GroupIdx) -> Option<Epoch> {
        self.groups[at].replica.epoch().map(Epoch)
    }

    /// Whether a `Proposer` may still propose: its epoch is current, and it has had no rejection. Closes it otherwise.
    pub(crate) fn handle_is_open(&mut self, handle: u64, at: GroupIdx, epoch: Epoch) -> bool {
        let open = self.epoch_of(at) == Some(epoch) && !self.proposals.closed_handles.contains(&handle)
            || is(Bug::HandlesStayOpen);
        if !open {
            mark(Mark::HandleRefused);
            self.close_handle(handle);
        }
        open
    }

    /// Closes a `Proposer` after a rejection, so that its later proposals are rejected too.
    pub(crate) fn close_handle(&mut self, handle: u64) {
        if self.proposals.closed_handles.len() == CLOSED_HANDLES_MAX {
            self.proposals.closed_handles.pop_front();
        }
        if !self.proposals.closed_handles.contains(&handle) {
            self.proposals.closed_handles.push_back(handle);
            assert!(self.proposals.closed_handles.len() <= CLOSED_HANDLES_MAX);
        }
    }

    /// Whether no proposal is in flight.
    pub(super) fn is_idle(&self) -> bool {
        !self.forwarding.is_busy() && !self.groups.iter().any(|group| group.under_way().proposals)
    }

    /// Whether proposals are waiting for a WAL frame, or submissions are waiting to be sent.
    pub(crate) fn has_open_batches(&self) -> bool {
        !self.proposals.dirty.is_empty() || self.forwarding.wants_turn()
    }

    /// The time until which new proposals are delayed for batching, unless an event ends the delay first.
    pub(crate) fn delays_proposals(&self, now_ns: u64) -> Option<u64> {
        let refill = self.proposals.refill.wait(now_ns).map(|(until_ns, _)| until_ns);
        refill.or_else(|| self.proposals.rounds.delay(self.proposals.dirty_bytes, now_ns))
    }

    /// How many more proposals and submissions would end the batching delay; 0 if no number would.
    pub(crate) fn awaited_proposals(&self, now_ns: u64) -> u32 {
        self.proposals.refill.wait(now_ns).map_or(0, |(_, missing)| missing)
    }

    /// Closes open batches into slots and starts WAL frames, as far as the WAL allows. The WAL thus paces batching: one
    /// slot per group and frame, with no delay timer.
    pub(super) fn start_frames(&mut self) {
        loop {
            let pending = self.frames.bytes_filling() + self.proposals.dirty_bytes;
            if (pending == 0 && self.frames.filling.is_empty()) || !self.writer.may_start_frame(pending) {
                return;
            }
            let delays = self.delays_proposals(self.now_ns).is_some();
            if delays && self.frames.filling.is_empty() {
                mark(Mark::RoundAwaited);
                return;
            }
            let is_first = self.proposals.slots == 0;
            if self.frames.filling.len() < 2 && !delays {
                self.close_batches();
            }
            if self.formats.has_failed() {
                return;
            }
            let Some(filling) = self.frames.filling.pop_front() else { return };
            // No earlier slots await votes, so blocking the thread on this write delays nothing.
            let alone = (is_first || self.proposals.slots <= 1) && self.frames.filling.is_empty();
            self.own_log.quiet_since = (self.now_ns, filling.mark);
            let frame = Rc::clone(&filling.frame);
            let used = frame.with_bytes(<[u8]>::len) as u64;
            let (sequence, generation, offset) = self.writer.append(Rc::clone(&frame), alone, &mut self.disk_ops);
            self.prefetch_places(&filling.held);
            let counts = |held: &&Held| held.counts && held.slot > self.groups[held.group].counted;
            let values = filling.held.iter().filter(counts).count();
            let padding = padding(frame.sealed_bytes().len() as u64, used, values);
            let mut cached: Vec<(GroupIdx, Slot)> = Vec::with_capacity(filling.held.len());
            for Held { group, slot, ballot, span, counts } in &filling.held {
                let place = IndexPlace {
                    generation,
                    offset: offset + u64::from(span.start),
                    bytes: span.end - span.start,
                    ballot: ballot.pack(),
                };
                let of = &mut self.groups[*group];
                self.index.insert(of.names.uid, slot.0, place);
                if *counts && *slot > of.counted {
                    (of.counted, of.written) = (*slot, of.written + u64::from(place.bytes) + padding);
                }
                // A removed or still arriving group has no values in memory.
                if !self.is_gone(*group) {
                    cached.push((*group, *slot));
                }
            }
            self.cached.push_back(cached);
            let now_us = self.now_us();
            for (peer, part) in filling.sends {
                if !self.peers[peer as usize].push_bulk(part, now_us) {
                    // Rare: the peer is disconnected or its outbox is full. Pause replication until it reconnects.
                    for Held { group, .. } in &filling.held {
                        let member = self.address(*group, peer as usize);
                        self.groups[*group].replica.disconnected(member);
                    }
                }
            }
            self.note_places(&filling.tracked, (generation, offset), sequence);
            self.frames.flying.push_back(Flying {
                id: filling.id,
                sequence,
                submitted_ns: self.now_ns,
                waits: filling.waits,
            });
        }
    }

    fn close_batches(&mut self) {
        let dirty = std::mem::take(&mut self.proposals.dirty);
        let mut again = Vec::new();
        let mut parts = 0;
        let has_reserve = self.writer.has_reserve();
        let slots_max = self.proposals.slots + SLOTS_PER_FRAME_MAX;
        let waits = |&(step, at): &(usize, &GroupIdx)| {
            if self.proposals.slots >= slots_max {
                return true;
            }
            self.prefetch(Work::Close, step, |step| dirty.get(step).copied());
            let part_waits = parts >= PARTS_PER_FRAME_MAX || self.part_waits(*at);
            let quorum_is_leaving = self.quorum_is_leaving(*at);
            let group = &mut self.groups[*at];
            let Some(batch) = group.open.front() else {
                debug_assert_eq!(group.open_bytes, 0);
                group.dirty = false;
                return false;
            };
            if !has_reserve && group.kind.is_visible() {
                mark(Mark::ReserveKept);
                return true;
            }
            let (bytes, is_large) = (batch.next_bytes(), batch.large.is_some());
            if group.transfer.as_ref().is_some_and(Transfer::holds) && !batch.has_begun() || quorum_is_leaving {
                return true;
            }
            if !group.replica.can_propose() || !self.frames.fits(bytes) {
                if group.replica.can_propose() {
                    mark(Mark::FrameFull);
                }
                return true;
            }
            if self.proposals.slot_bytes + bytes > self.memory.window_bytes && self.proposals.slots > 0 {
                mark(Mark::ShardWindowFull);
                return true;
            }
            if is_large {
                if part_waits {
                    mark(Mark::PartWaits);
                    return true;
                }
                parts += 1;
                self.close_part(*at);
            } else {
                let batch = group.open.pop_front().expect("the queue is not empty");
                let session = batch.session;
                self.close_batch(*at, batch);
                self.close_neighbours(*at, session);
            }
            let group = &mut self.groups[*at];
            group.dirty = !group.open.is_empty();
            if group.dirty {
                // Round-robin: requeue behind the groups that got no slot.
                again.push(*at);
            }
            false
        };
        let mut dirty: Vec<GroupIdx> = dirty.iter().enumerate().filter(waits).map(|(_, at)| *at).collect();
        dirty.append(&mut again);
        dirty.append(&mut self.proposals.dirty);
        self.proposals.dirty = dirty;
        debug_assert!(!self.proposals.dirty.is_empty() || self.proposals.dirty_bytes == 0);
    }

    /// A session's batch needs a slot of its own. Closes the adjacent batches into the same WAL frame, so that a
    /// group's sessions do not cost a frame each.
    fn close_neighbours(&mut self, at: GroupIdx, mut previous: Option<(u64, u64)>) {
        let is_users = |session: Option<(u64, u64)>| session.is_some_and(|(id, _)| !is_command(id));
        for _ in 1..SESSION_SLOTS_PER_FRAME_MAX {
            let group = &mut self.groups[at];
            let Some(next) = group.open.front().filter(|next| is_users(previous) || is_users(next.session)) else {
                return;
            };
            let bytes = next.next_bytes();
            let fits = self.frames.fits(bytes) && self.proposals.slot_bytes + bytes <= self.memory.window_bytes;
            if next.large.is_some() || !fits || !group.replica.can_propose() {
                return;
            }
            let batch = group.open.pop_front().expect("the queue is not empty");
            previous = batch.session;
            self.close_batch(at, batch);
        }
    }

    fn close_batch(&mut self, at: GroupIdx, batch: OpenBatch) {
        debug_assert!(batch.large.is_none() && !batch.runs.is_empty());
        let OpenBatch { entries, runs, session, opened_ns, large: _ } = batch;
        let group = &mut self.groups[at];
        group.open_bytes -= entries.body_bytes() - 4;
        self.proposals.dirty_bytes -= entries.body_bytes() - 4;
        let (client, sequence) = session.unwrap_or((0, 0));
        let crc = entries.with_parts(body_crc);
        let count = entries.len() as u32;
        let header =
            BatchHeader { entries: count, bytes: entries.body_bytes() as u32, crc, client, sequence, part: None };
        let local: u64 = runs.iter().filter(|r| matches!(r.reply, Reply::Local(_))).map(|r| u64::from(r.count)).sum();
        if local > 0 {
            // Local producers append directly to the batch, so their queueing time is 0.
            self.phases.queue.record_weighted(0, local);
        }
        let origin = group.replica.epoch().expect("only a leader proposes");
        let slot = group.replica.log().last().next();
        let times = SlotTimes { opened: opened_ns, closed: self.now_ns, ..SlotTimes::default() };
        let bytes = entries.body_bytes();
        self.proposals.slots += 1;
        self.proposals.slot_bytes += bytes;
        self.proposals.rounds.add(self.now_ns);
        group.pending.push_back(Pending { slot, origin, runs, entries: count, bytes, acks: 0, times });
        let payload = Payload::new(header, Place::Closed(entries));
        self.act(at, &[], |r, out| {
            r.propose(payload, out);
        });
    }

    /// Fails a group's proposals when this node stops leading it. Proposed slots have an unknown outcome; queued
    /// batches are rejected.
    pub(super) fn fail_in_flight(&mut self, at: GroupIdx) {
        self.proposals.rounds.give_up();
        for pending in std::mem::take(&mut self.groups[at].pending) {
            self.proposals.slots -= 1;
            self.proposals.slot_bytes -= pending.bytes;
            mark(Mark::FlightUnknown);
            let error = if is(Bug::UnknownIsToldRefused) {
                ProposeError::Rejected(Rejection::Stopping)
            } else {
                ProposeError::Unknown
            };
            pending.runs.into_iter().for_each(|run| self.note_failure(at, run, error));
        }
        assert!(self.proposals.slots > 0 || self.proposals.slot_bytes == 0);
        let ending = self.groups[at].ending;
        let leader = self.leader_of(at);
        self.reject_open(at, if ending { Rejection::GroupDropped } else { Rejection::NotLeader { leader } });
    }
}

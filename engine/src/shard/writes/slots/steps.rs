//! The steps that close batches into slots, and start WAL frames.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::rc::Rc;

use synod_wal::record::{RECORD_HEADER_BYTES, body_crc};

use super::{LIGHT_SLOTS_PER_FRAME_MAX, Pass, SLOTS_PER_FRAME_MAX};
use crate::api::limits::PARTS_PER_FRAME_MAX;
use crate::marks::{Mark, mark};
use crate::metrics::{RecordWeighted, SlotTimes};
use crate::shard::Shard;
use crate::shard::groups::prefetch::{FAR, NEAR, PrefetchFor, fetch_bytes};
use crate::shard::leadership::transfer::LeaderTransfer;
use crate::shard::storage::wal::ledger::{Grant, Purpose};
use crate::shard::writes::Writes;
use crate::shard::writes::batches::{OpenBatch, ProposalReply};
use crate::shard::writes::proposals::Proposals;
use crate::shard::writes::scheduler::Step;
use crate::shard::writes::scheduler::sharing::is_light;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::{KindFields, is_command, releases_entries};
use crate::state::large::PartOf;
use crate::state::payload::{BatchHeader, PayloadLocation};

/// Bulk groups by rank, the lowest first.
type Ranked = BinaryHeap<Reverse<(u64, GroupIdx)>>;

/// Why a group proposes no slot in a pass.
enum Waits {
    ForGroup,
    /// Other groups have used up the frame.
    ForFrame,
}

impl Shard {
    /// Closes open batches into slots and starts WAL frames, as the scheduler decides.
    pub(crate) fn start_wal_frames(&mut self) {
        loop {
            let Writes { queues, proposals, scheduler, .. } = &mut self.writes;
            // Each pass leaves the bulk groups first, and new groups join at the end.
            let has_light = || proposals.dirty.last().is_some_and(|idx| is_light(&self.groups[*idx], &queues[*idx]));
            let is_first = proposals.slots == 0;
            let step = scheduler.next_step(proposals.dirty_bytes, has_light, &self.storage, self.cx.now_ns);
            let starts_frame = matches!(step, Step::Fill { .. } | Step::Write);
            let overtakes = match step {
                Step::Wait => return,
                Step::SendAhead { takes_bulk } => self.close_batches(takes_bulk).slots > 0,
                Step::Fill { overtakes } => {
                    let takes_bulk = true;
                    let pass = self.close_batches(takes_bulk);
                    overtakes && pass.light_slots > 0
                }
                Step::Write => false,
            };
            if self.storage.wal.format_failed() {
                return;
            }
            if overtakes {
                mark(Mark::AcceptsOvertake);
                self.storage.wal.send_accepts_ahead(&mut self.groups, &mut self.peers);
            }
            if starts_frame {
                let open = self.storage.wal.frames().open();
                if open == 0 || !self.storage.wal.make_room_for_frame() {
                    return;
                }
                // No earlier slots await votes, so blocking the thread on this write delays nothing.
                let alone =
                    (is_first || self.writes.proposals.slots <= 1) && open == 1 && self.writes.scheduler.may_block();
                let bytes = self.storage.submit_frame(alone, &self.cx, &mut self.groups, &mut self.peers);
                self.writes.scheduler.on_frame_started(bytes, self.cx.now_ns);
            }
        }
    }

    /// The grant for entries, or else for the commands that may free space.
    fn grant_slot(&self) -> Option<Grant> {
        let wal = &self.storage.wal;
        // The next leader would write them again.
        let unchosen = || self.writes.proposals.slot_bytes as u64;
        let is_contended = self.writes.scheduler.sharing.is_contended(self.cx.now_ns);
        wal.grant(Purpose::Proposal { is_contended }, unchosen).or_else(|| wal.grant(Purpose::Control, || 0))
    }

    fn begin_pass(&self) -> Pass {
        let frames = self.storage.wal.frames();
        Pass {
            slots: 0,
            light_slots: 0,
            parts: 0,
            first_without_room: None,
            local_entries: 0,
            grant: self.grant_slot(),
            inherited_frame: (frames.open() > 0).then(|| frames.newest()),
            compresses: self.cx.config.compression,
        }
    }

    /// Fills a WAL frame: first from the light groups in turn, then, if it `takes_bulk`, from the bulk groups.
    fn close_batches(&mut self, takes_bulk: bool) -> Pass {
        self.writes.scheduler.window.begin_pass(&self.peers, self.cx.now_ns);
        let mut pass = self.begin_pass();
        let Proposals { dirty, bulk_groups, cursor, .. } = &mut self.writes.proposals;
        let mut dirty = std::mem::take(dirty);
        // In the order of the table, all replicas then pass through their memory in order, and so do the callers.
        let others = dirty.get_mut(*bulk_groups..).unwrap_or_default();
        others.sort_by_key(|idx| idx.position().wrapping_sub(*cursor));
        self.storage.wal.expect_records(others.len().min(SLOTS_PER_FRAME_MAX) * RECORD_HEADER_BYTES);
        let mut bulk = Vec::new();
        let mut light = Vec::new();
        for (step, &idx) in dirty.iter().enumerate() {
            if pass.slots >= SLOTS_PER_FRAME_MAX {
                pass.first_without_room.get_or_insert(idx);
                light.extend_from_slice(&dirty[step..]);
                break;
            }
            self.prefetch(PrefetchFor::Close, dirty.get(step + FAR).copied());
            let near = dirty.get(step + NEAR).and_then(|idx| self.writes.queues[*idx].open.front());
            if let Some(batch) = near {
                fetch_bytes(&batch.entries.bytes);
            }
            if let Some(rank) =
                self.writes.scheduler.sharing.bulk_rank(&self.groups[idx], &self.writes.queues[idx], self.cx.now_ns)
            {
                bulk.push(Reverse((rank, idx)));
                continue;
            }
            self.close_light(idx, &mut pass);
            if self.writes.queues[idx].stays_dirty() {
                light.push(idx);
            }
        }
        pass.light_slots = pass.slots;
        self.storage.wal.expect_records(0);
        dirty.clear();
        dirty.extend(bulk.iter().map(|Reverse((_, idx))| *idx));
        if takes_bulk {
            self.close_bulk(bulk.into(), &mut pass);
            if pass.slots > 0 {
                self.writes.scheduler.on_frames_filled(self.storage.wal.frames().open());
            }
        }
        if pass.local_entries > 0 {
            // Local producers append directly to the batch, so their queueing time is 0.
            self.cx.phases.queue.record_weighted(0, pass.local_entries);
        }
        dirty.retain(|idx| self.writes.queues[*idx].stays_dirty());
        let proposals = &mut self.writes.proposals;
        proposals.bulk_groups = dirty.len();
        proposals.cursor = pass.first_without_room.map_or(proposals.cursor, GroupIdx::position);
        dirty.extend(light.into_iter().chain(proposals.dirty.drain(..)));
        if dirty.is_empty() {
            // Rejected batches never return theirs.
            proposals.lent_entries = 0;
        }
        proposals.dirty = dirty;
        debug_assert!(!proposals.dirty.is_empty() || proposals.dirty_bytes == 0);
        pass
    }

    /// Closes a light group's batches, as far as they have room.
    fn close_light(&mut self, idx: GroupIdx, pass: &mut Pass) {
        for closed in 0..LIGHT_SLOTS_PER_FRAME_MAX {
            let has_room = match self.next_slot_bytes(idx, pass) {
                // Other leaders may fill every frame, so light groups may open one of their own.
                Ok(bytes) => {
                    self.has_room(bytes, pass.inherited_frame == Some(self.storage.wal.frames().newest()))
                        && self.writes.scheduler.pace.admits(false, self.cx.now_ns)
                }
                Err(Waits::ForFrame) => false,
                Err(Waits::ForGroup) => return,
            };
            if !has_room {
                if closed == 0 {
                    pass.first_without_room.get_or_insert(idx);
                }
                return;
            }
            self.close_next(idx, None, pass);
        }
    }

    /// Closes the batches of bulk groups by rank. No batch passes one that lacks room, which could otherwise starve.
    fn close_bulk(&mut self, mut ranked: Ranked, pass: &mut Pass) {
        let now_ns = self.cx.now_ns;
        while let Some(Reverse((rank, idx))) = ranked.pop() {
            let Ok(bytes) = self.next_slot_bytes(idx, pass) else { continue };
            if !self.writes.scheduler.sharing.admits(&self.writes.queues[idx], now_ns) {
                if self.writes.scheduler.sharing.holds_bulk(now_ns) {
                    return;
                }
                continue;
            }
            // Light groups may fill every frame, so the first bulk slot always has room.
            let is_first = pass.slots == pass.light_slots;
            let is_frame_full = !is_first && pass.slots >= SLOTS_PER_FRAME_MAX;
            if is_frame_full || !self.has_room(bytes, is_first) || !self.writes.scheduler.pace.admits(true, now_ns) {
                return;
            }
            let parts = pass.parts;
            self.close_next(idx, Some(rank), pass);
            // A large entry gets one part into each frame.
            if pass.parts == parts {
                let rank = self.writes.scheduler.sharing.bulk_rank(&self.groups[idx], &self.writes.queues[idx], now_ns);
                if let Some(rank) = rank {
                    ranked.push(Reverse((rank, idx)));
                }
            }
        }
    }

    /// The size of the group's next slot.
    #[inline(always)]
    fn next_slot_bytes(&mut self, idx: GroupIdx, pass: &Pass) -> Result<usize, Waits> {
        let queue = &self.writes.queues[idx];
        let batch = queue.open.front().ok_or(Waits::ForGroup)?;
        let group = &self.groups[idx];
        let frees_space =
            || !group.kind.is_user_group() || batch.kind_fields.is_some_and(|fields| releases_entries(fields.client));
        if pass.grant.as_ref().is_none_or(|grant| grant.is_control() && !frees_space()) {
            mark(Mark::ReserveKept);
            return Err(Waits::ForGroup);
        }
        let awaits_transfer =
            self.leadership.transfer(idx).is_some_and(LeaderTransfer::pauses_proposals) && !batch.has_begun();
        if awaits_transfer
            || self.leadership.quorum_is_leaving(group, &self.cx, &self.peers)
            || !group.replica.can_propose()
        {
            return Err(Waits::ForGroup);
        }
        let is_part = batch.large.is_some();
        let slot_bytes = self.writes.proposals.slot_bytes;
        let waits = if is_part && pass.parts >= PARTS_PER_FRAME_MAX {
            Waits::ForFrame
        } else if (is_part && self.writes.is_large_stale(group))
            || !self.writes.scheduler.window.admits(group, queue, slot_bytes, &self.peers, self.cx.now_ns)
        {
            Waits::ForGroup
        } else {
            return Ok(batch.next_bytes());
        };
        if is_part {
            mark(Mark::PartWaits);
        }
        Err(waits)
    }

    /// Whether the shard has room for a slot of `bytes`. If it `may_spill`, the slot can open the next WAL frame.
    fn has_room(&self, bytes: usize, may_spill: bool) -> bool {
        let Proposals { slots, slot_bytes, .. } = self.writes.proposals;
        if !may_spill && !self.storage.wal.frames().fits(bytes) {
            mark(Mark::FrameFull);
            return false;
        }
        let fits = slot_bytes + bytes <= self.storage.wal.memory().window_bytes || slots == 0;
        if !fits {
            mark(Mark::ShardWindowFull);
        }
        fits
    }

    fn close_next(&mut self, idx: GroupIdx, rank: Option<u64>, pass: &mut Pass) {
        pass.slots += 1;
        if self.writes.queues[idx].open[0].large.is_some() {
            pass.parts += 1;
            self.close_part(idx, rank, pass);
        } else {
            self.close_batch(idx, rank, pass);
        }
        // A whole frame may exceed the margin that a grant leaves.
        if self.storage.wal.may_get_no_segment() {
            pass.grant = self.grant_slot();
        }
    }

    /// Proposes a group's first open batch in its next slot.
    fn close_batch(&mut self, idx: GroupIdx, rank: Option<u64>, pass: &mut Pass) {
        let queue = &mut self.writes.queues[idx];
        let batch = queue.open.pop_front().expect("the queue is not empty");
        debug_assert!(batch.large.is_none() && !batch.runs.is_empty());
        let OpenBatch { entries, runs, kind_fields, opened_ns, large: _, requests, is_required: _ } = batch;
        let group = &mut self.groups[idx];
        let count = entries.len() as u32;
        let bytes = entries.body_bytes();
        queue.open_bytes -= bytes - 4;
        self.writes.proposals.dirty_bytes -= bytes - 4;
        let KindFields { client, sequence } = kind_fields.unwrap_or(KindFields::PLAIN);
        let compressed = if pass.compresses && !is_command(client) {
            self.writes.proposals.compressor.compress(&entries, &mut queue.backoff)
        } else {
            None
        };
        let mut location = match compressed {
            Some((buffer, bytes)) => {
                self.writes.recycle(entries);
                PayloadLocation::Shared(buffer, 0..bytes)
            }
            None => PayloadLocation::Closed(entries),
        };
        if let Some(block) = requests {
            if block.has_several() {
                mark(Mark::RequestsShareSlot);
            }
            let body = location.with_parts(&[], |parts| block.before(parts));
            let range = 0..body.len();
            location = PayloadLocation::Shared(Rc::new(body), range);
        }
        let (bytes, crc) =
            location.with_parts(&[], |parts| (parts.iter().map(|part| part.len()).sum::<usize>(), body_crc(parts)));
        let header = BatchHeader { entries: count, bytes: bytes as u32, crc, client, sequence, part: None };
        let local_runs = runs.iter().filter(|run| matches!(run.reply, ProposalReply::Local(_)));
        pass.local_entries += local_runs.map(|run| u64::from(run.count)).sum::<u64>();
        let times = SlotTimes { opened: opened_ns, closed: self.cx.now_ns, ..SlotTimes::default() };
        self.writes.add_in_flight(group, runs, count, bytes, rank, times);
        self.propose_slot(pass.grant(), idx, header, location);
    }

    /// Proposes the next part of the large entry at the head of a group's queue.
    #[cold]
    fn close_part(&mut self, idx: GroupIdx, rank: Option<u64>, pass: &Pass) {
        let group = &mut self.groups[idx];
        let origin = group.replica.epoch().expect("only a leader proposes");
        let batch = self.writes.queues[idx].open.get_mut(0).expect("a large entry is first in the queue");
        let large = batch.large.as_mut().expect("a large entry is first in the queue");
        let part = PartOf { number: large.next, count: large.count() };
        let range = large.range();
        assert!(part.number < part.count && !range.is_empty());
        assert_eq!(large.origin, (part.number > 0).then_some(origin), "all parts have one ballot");
        large.next += 1;
        large.reservation.spend(range.len());
        large.origin = Some(origin);
        let KindFields { client, sequence } = batch.kind_fields.unwrap_or(KindFields::PLAIN);
        let bytes = range.len();
        let crc = body_crc(&[&large.bytes[range.clone()]]);
        let header = BatchHeader { entries: 1, bytes: bytes as u32, crc, client, sequence, part: Some(part) };
        let location = PayloadLocation::Shared(Rc::clone(&large.bytes), range);
        let opened = batch.opened_ns;
        let mut runs = Default::default();
        if part.is_last() {
            runs = std::mem::take(&mut batch.runs);
            let weight = large.weight();
            self.writes.queues[idx].open.pop_front();
            self.writes.queues[idx].open_bytes -= weight;
            self.writes.proposals.dirty_bytes -= weight;
        }
        let times = SlotTimes { opened, closed: self.cx.now_ns, ..SlotTimes::default() };
        // The entry takes effect with its last part, so only that part counts it and has its proposer.
        let entries = if part.is_last() { 1 } else { 0 };
        self.writes.add_in_flight(group, runs, entries, bytes, rank, times);
        self.propose_slot(pass.grant(), idx, header, location);
    }
}

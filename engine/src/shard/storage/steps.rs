//! Storage steps that involve other components: pins and cursors, completed disk reads, the retention scan, and trim
//! requests.

use synod_core::Slot;
use synod_wal::ops::DiskError;
use synod_wal::record::RecordHeader;

use super::closing::groups_to_copy;
use super::closing::{Closing, ROUNDS_MAX};
use super::copies::{request_holdings, send_holdings};
use super::cursor_sharing;
use super::pins::CursorStep;
use super::repair::serve::on_copies_read;
use super::retention::{BlockingGroup, TrimBlocker};
use super::trim_requests::{TRIM_REQUESTS_MAX, TrimRequest};
use super::wal::batches::{entries_of, expansion_of};
use super::wal::disk_reads::{ReadPurpose, is_damage};
use super::wal::ledger::Purpose;
use super::wal::records::split_value_record;
use crate::api::binding::Binding;
use crate::api::error::{Error, ErrorKind};
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::codec::wire::{append_record, kind};
use crate::data_dir::cursors::CursorsByGroup;
use crate::data_dir::pins::StoredPin;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catalog::placement::layout::redirect;
use crate::shard::catch_up::serve::{on_base_state_read, on_learn_read};
use crate::shard::clients::replies::ReplyTo;
use crate::shard::reads::entries::{on_part_read, response_to};
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Sets or renews the pin `name`, given as (index, time to live in ns); `None` removes it.
    pub(crate) fn pin(&mut self, id: GroupId, name: String, pin: Option<(u64, u64)>) -> Result<(), Error> {
        let idx = self.groups.find(id).ok_or(ReadError::UnknownGroup(id))?;
        self.groups[idx].set_pin(name, pin, &self.cx)
    }

    /// Performs one step of updating a reader's cursor, and returns the group's uid.
    pub(crate) fn update_cursor(
        &mut self,
        id: GroupId,
        binding: &Binding,
        name: String,
        step: CursorStep,
    ) -> Result<u128, Error> {
        let Self { cx, groups, peers, catalog, .. } = self;
        // The reader cursors of a group that has moved to other nodes must remain deletable.
        let deletes = matches!(step, CursorStep::Drop | CursorStep::End);
        if deletes && groups.find(id).is_none() && redirect(id, cx, groups, peers).is_some() {
            return Ok(0);
        }
        let idx = groups.find(id).ok_or_else(|| catalog.absent_read_error(id, cx, groups, peers))?;
        if cx.is_witness() {
            return Err(ReadError::Witness.into());
        }
        if !binding.bind(groups[idx].ids.uid) {
            return Err(Error::new(
                ErrorKind::NotFound,
                format!("{} any more: a new group has its id", ReadError::UnknownGroup(id)),
            ));
        }
        let group = &mut groups[idx];
        group.step_cursor(name.clone(), step)?;
        match step {
            CursorStep::Hold(_) => {}
            CursorStep::End => cursor_sharing::end_reader(group, &name, cx, peers),
            CursorStep::Drop => cursor_sharing::publish(group, &name, None, cx, peers),
            // A drop may have deleted the cursor since its `Hold` step.
            CursorStep::Advance(_) | CursorStep::AdvanceAll(_) if !group.has_own_cursor(&name) => {}
            CursorStep::Advance(index) => cursor_sharing::publish(group, &name, Some(index), cx, peers),
            CursorStep::AdvanceAll(index) => cursor_sharing::publish_for_all(group, &name, index, cx, peers),
        }
        Ok(group.ids.uid)
    }

    /// Restores the persisted shared cursors, before the shard starts.
    pub(crate) fn restore_shared_cursors(&mut self, stored: CursorsByGroup) {
        for ((_, uid), cursors) in stored {
            if let Some(idx) = self.groups.find_uid(uid) {
                let pins = &mut self.groups[idx].retention.pins;
                pins.by_name.retain(|name, pin| pin.until_ns.is_some() || !cursors.is_void(name));
                pins.shared = cursors;
                self.groups[idx].follow_shared_cursors();
                self.reopen_late_start(idx);
            }
        }
    }

    /// Restores persisted pins and cursors, before the shard starts.
    pub(crate) fn restore_pins(&mut self, pins: Vec<StoredPin>) {
        for pin in pins {
            let Some(idx) = self.groups.find(pin.group) else { continue };
            let group = &mut self.groups[idx];
            if pin.is_cursor() {
                // Skip cursors of an earlier group with the same id.
                if pin.is_of(group.ids.uid) {
                    group.restore_cursor(pin.name, pin.index);
                }
                continue;
            }
            // The reader may have advanced the pin after it was persisted.
            let index = pin.index.max(group.first_index());
            if let Err(reason) = group.set_pin(pin.name, Some((index, pin.age_ns)), &self.cx) {
                tracing::error!(group = pin.group, %reason, "failed to restore a reader's pin after the restart");
            }
        }
    }

    /// Passes the result of a disk read to the component that requested it.
    pub(crate) fn on_read(&mut self, purpose: ReadPurpose, result: Vec<Result<Vec<u8>, DiskError>>) {
        let Self { cx, groups, peers, clients, storage, catalog, .. } = self;
        let has_damage = result.iter().any(|record| record.as_ref().is_err_and(is_damage));
        match purpose {
            // The damaged slots have left the index, so the next attempt ends before them, or waits for their repair.
            ReadPurpose::Entries { group, request, .. } if has_damage => self.read_at(group, request),
            ReadPurpose::Part { .. } if has_damage => storage.repairs.await_repair(purpose),
            ReadPurpose::Doubtful { peer, .. } => {
                for (header, body) in result.iter().flatten().filter_map(|record| split_value_record(record)) {
                    let mut record = Vec::new();
                    append_record(&mut record, &RecordHeader { kind: kind::DOUBTFUL, ..header }, &[body]);
                    peers.send_records(peer, record);
                }
            }
            ReadPurpose::Copies { group, peer } => on_copies_read(&groups[group], peer, &result, peers),
            // Compaction may be copying the same values without their indexes.
            ReadPurpose::Unindexed { .. } if storage.compaction.is_active() => {}
            ReadPurpose::Unindexed { group } => {
                storage.repairs.on_unindexed_read(cx.node, &result, &groups[group], &mut storage.wal)
            }
            ReadPurpose::Scrub => storage.scrub.on_scrub_read(cx, groups, &mut storage.wal),
            ReadPurpose::Reread { group } => {
                for (header, body) in result.iter().flatten().filter_map(|record| split_value_record(record)) {
                    storage.repairs.offer_copy(group, &header, body, &groups[group], &mut storage.wal);
                }
            }
            ReadPurpose::Learn { group, peer, cached } => on_learn_read(&groups[group], peer, result, cached, peers),
            ReadPurpose::Entries { group, request, skip } => {
                groups[group].records.expansion = expansion_of(&result);
                let response = entries_of(&result, skip, request.bytes_max)
                    .map(|entries| response_to(&request, entries, &groups[group]));
                clients.send_response(request.reply, response, cx);
            }
            ReadPurpose::Ahead { locations } => storage.wal.on_read_ahead(&locations, result, cx.now_ns),
            ReadPurpose::StateMachine { group, slots } => self.on_replay_read(group, &slots, result),
            ReadPurpose::Reassembly { number, .. } => self.on_reassembly_read(number, result),
            ReadPurpose::Migration { group } => catalog.on_departure_read(group, result, cx, groups),
            ReadPurpose::Compaction => storage.compaction.on_compaction_read(result, cx, groups, &mut storage.wal),
            ReadPurpose::BaseState { group, peer, or_newest } => {
                on_base_state_read(&groups[group], peer, or_newest, result, peers)
            }
            ReadPurpose::Part { slot, response, reply, .. } => on_part_read(slot, response, reply, result, cx, clients),
        }
    }

    /// On a full disk, periodically reclaims segments and retries preallocation.
    pub(crate) fn retry_preallocation(&mut self) {
        if self.storage.space.take_preallocation_retry(&self.cx, &self.storage.wal) {
            self.reclaim_segments();
            self.storage.wal.retry_prepare();
        }
    }

    /// Runs the retention scan if it is due: reclaims segments, and starts the work that unblocks more.
    pub(crate) fn scan_retention(&mut self) {
        let Self { cx, groups, storage, .. } = self;
        let may_compact_again = storage.compaction.resumed_since(storage.scan.last_ns(), cx.now_ns);
        let durable = storage.wal.writer().durable_through();
        if !storage.scan.take(durable, storage.summaries.is_empty(), may_compact_again, cx, groups) {
            return;
        }
        self.reclaim_segments();
        let is_over_budget = self.storage.is_over_budget(&self.groups);
        self.storage.space.measure_space(
            is_over_budget,
            self.writes.admitted_bytes(),
            &self.cx,
            &self.groups,
            &self.storage.wal,
        );
        self.unblock_oldest_segment();
    }

    /// Advances compaction between ticks, and continues with the next segment at once. At one segment per maintenance
    /// tick, other leaders' values could keep the WAL at its limit, and the groups led here would never commit.
    pub(crate) fn step_urgent_compaction(&mut self) {
        self.storage.compaction.step_compaction(
            self.catalog.is_migrating(),
            &self.cx,
            &mut self.groups,
            &mut self.storage.wal,
            &mut self.storage.scan,
        );
        // A full disk keeps its pace: its groups get other leaders, and each freed segment could cause new elections.
        let has_disk = !self.storage.wal.is_disk_full();
        if has_disk && !self.storage.compaction.is_active() {
            self.scan_retention();
            self.storage.compaction.step_compaction(
                self.catalog.is_migrating(),
                &self.cx,
                &mut self.groups,
                &mut self.storage.wal,
                &mut self.storage.scan,
            );
        }
    }

    /// Unblocks the oldest segment of a WAL over budget: renews summaries, requests checkpoints, re-appends unchosen
    /// values, and compacts the remaining live records.
    fn unblock_oldest_segment(&mut self) {
        let Self { cx, groups, storage, .. } = self;
        let Some(oldest) = storage.wal.writer().oldest().filter(|oldest| oldest.sealed) else { return };
        if !storage.is_over_budget(groups) {
            return;
        }
        let window = storage.space.retention_window(groups, &storage.wal);
        let mut request_holders = Vec::new();
        let mut blockers = Vec::new();
        for (idx, group) in groups.indexed() {
            match storage.segment_blocker(group, oldest.generation, window, cx) {
                Some(TrimBlocker::Requests) => request_holders.push(idx),
                Some(blocker) => blockers.push(BlockingGroup { idx, blocker }),
                None => {}
            }
        }
        let is_awaited =
            storage.is_trim_requested(oldest.generation, groups) || storage.repairs.is_purging_damage(&storage.wal);
        if blockers.is_empty() {
            // Pages come last, since their requests may expire while the segment is needed for other reasons.
            return storage.pages.renew_pages(oldest, request_holders.into_iter(), is_awaited, groups, &storage.wal);
        }
        storage.summaries.renew_summaries(oldest, &blockers, is_awaited, groups, &mut storage.wal);
        if !storage.space.is_over_disk_budget(&storage.wal) && !is_awaited {
            return;
        }
        let mut retaining = Vec::new();
        for BlockingGroup { idx, blocker } in &blockers {
            match blocker {
                TrimBlocker::StateMachine if self.groups[*idx].role.checkpoints_periodically() => {
                    self.catch_up.schedule_checkpoint(&mut self.groups[*idx], &self.cx);
                    // A checkpoint may need the space that compaction frees.
                    if self.storage.wal.is_disk_full() {
                        retaining.push(*idx);
                    }
                }
                // A leader would tell what the voters need, but a full disk may have no room for an election.
                TrimBlocker::Voter if self.storage.wal.is_disk_full() && self.groups[*idx].role.has_machine() => {
                    for peer in self.peers.replica_peers(&self.groups[*idx]) {
                        request_holdings(&self.groups[*idx], peer, &mut self.peers);
                    }
                    retaining.push(*idx);
                }
                TrimBlocker::Unchosen => self.rewrite_unchosen(*idx, oldest.generation),
                TrimBlocker::Summary | TrimBlocker::Requests => {}
                TrimBlocker::StateMachine
                | TrimBlocker::Voter
                | TrimBlocker::Reader
                | TrimBlocker::Archive
                | TrimBlocker::Retention => retaining.push(*idx),
            }
        }
        // Copies free the segment only if no group blocks it for another reason.
        let copies_suffice = !retaining.is_empty() && retaining.len() == blockers.len();
        if copies_suffice && !self.catalog.is_migrating() {
            self.storage.start_compaction(oldest, &retaining, window, &self.cx, &self.groups);
        }
        if blockers.iter().any(|group| group.blocker == TrimBlocker::Summary) && !self.catalog.is_migrating() {
            self.storage.move_unfinished_entries(oldest, &self.cx, &self.groups);
        }
        // Missing summaries will be written soon.
        if blockers.iter().any(|group| group.blocker != TrimBlocker::Summary) {
            self.storage.report_log_full(&self.cx, &self.groups);
        }
    }

    /// Re-appends a group's unchosen values that are in the oldest segment, once per segment.
    fn rewrite_unchosen(&mut self, idx: GroupIdx, generation: u64) {
        let group = &mut self.groups[idx];
        let storage = &self.storage;
        let index = storage.wal.index();
        let is_old =
            |slot: &Slot| index.get(group.ids.uid, slot.0).is_some_and(|location| location.generation <= generation);
        let log = group.replica.log();
        let old: Vec<Slot> = (log.chosen().0 + 1..=log.last().0).map(Slot).filter(is_old).collect();
        // The WAL index does not yet reflect records in flight, which may be a value's newest location.
        let in_flight = !group.records.are_durable();
        if group.retention.rewritten_for == generation || old.is_empty() || in_flight {
            return;
        }
        let Some(grant) = storage.wal.grant(Purpose::Compaction, || storage.wal.unchosen_bytes(group)) else { return };
        mark(Mark::UnchosenRewritten);
        group.retention.rewritten_for = generation;
        self.step_granted(&grant, idx, &[], |replica, out| {
            for slot in old {
                replica.append_again(slot, out);
            }
        });
    }

    /// Advances the [closing](super::closing) of the WAL. Returns whether it is complete.
    pub(crate) fn close_wal(&mut self) -> bool {
        loop {
            self.storage.closing = match self.storage.closing {
                Closing::Open => Closing::Votes,
                _ if self.storage.pages.has_pages_to_write(&self.storage.wal) => return false,
                _ if !self.storage.wal.frames().is_idle()
                    || !self.storage.summaries.are_interim_summaries_durable(&self.storage.wal) =>
                {
                    return false;
                }
                Closing::Votes => {
                    for (idx, grant) in groups_to_copy(&self.groups, &self.storage.wal) {
                        self.step_granted(&grant, idx, &[], |replica, out| {
                            for slot in replica.log().chosen().0 + 1..=replica.log().last().0 {
                                replica.append_again(Slot(slot), out);
                            }
                        });
                    }
                    Closing::Summaries { after: None, rounds: 0 }
                }
                Closing::Summaries { after, rounds }
                    if after != Some(self.storage.wal.essential_end()) && rounds < ROUNDS_MAX =>
                {
                    self.storage.summaries.queue_interim_summaries(&self.groups, &self.storage.wal);
                    Closing::Summaries { after: Some(self.storage.wal.essential_end()), rounds: rounds + 1 }
                }
                Closing::Summaries { .. } => return true,
            };
        }
    }

    /// Reclaims the oldest segments, unless a group is being deleted or migrated: recovery still needs its records.
    pub(crate) fn reclaim_segments(&mut self) {
        if !self.catalog.needs_old_segments() {
            self.storage.reclaim_segments(&self.cx, &mut self.groups);
        }
    }

    /// Trims a group's log before an index, and responds with the new first index. On timeout it responds with the
    /// blocking reason; partial progress is kept.
    pub(crate) fn trim(&mut self, id: GroupId, before: u64, until_ns: u64, reply: ReplyTo<Result<u64, Error>>) {
        match self.storage.check_trim(id, before, &self.groups) {
            Err(reason) => self.clients.send_response(reply, Err(reason), &mut self.cx),
            Ok(idx) => {
                mark(Mark::TrimOrdered);
                let trimmed = &mut self.groups[idx].retention.trim_index;
                *trimmed = before.max(*trimmed);
                for peer in self.peers.replica_peers(&self.groups[idx]) {
                    send_holdings(&self.groups[idx], peer, &mut self.peers);
                }
                assert!(self.storage.trim_requests.len() < TRIM_REQUESTS_MAX, "the limit was just checked");
                let oldest = self.storage.wal.oldest_generation();
                self.storage.trim_requests.push(TrimRequest {
                    idx,
                    before,
                    until_ns,
                    oldest,
                    is_exhausted: false,
                    reply,
                });
                self.storage.repairs.release_remains(idx);
                self.storage.wal.record_trims();
                self.storage.scan.schedule();
                self.storage.step_trims(&mut self.cx, &self.groups, &mut self.clients);
            }
        }
    }
}

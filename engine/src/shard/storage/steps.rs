//! Steps that drive a replica or span many parts: reclaiming segments, and completed reads.

use synod_core::Slot;
use synod_wal::ops::DiskError;

use super::pins::{CursorStep, PINS_MAX, Pin, too_many_pins};
use super::retention::{LastScan, SCAN_IDLE_FACTOR, SCAN_NS_PER_GROUP, TrimBlocker};
use super::spare_segments::RETRY_PREALLOCATION_NS;
use super::trim_requests::{TRIM_REQUESTS_MAX, TrimRequest};
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::client::log_requests::{READER_NAME_BYTES_MAX, check_reader_name};
use crate::data_dir::pins::StoredPin;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catalog::placement::layout::redirect;
use crate::shard::catch_up::serve::{on_base_state_read, on_learn_read};
use crate::shard::reads::entries::{decode_entries, on_part_read};
use crate::shard::request::{ReadPurpose, ReplyTo};
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Delivers the deferred announcements once votes may be sent.
    pub(crate) fn deliver_announcements(&mut self) {
        if self.storage.own_log.deferred.is_empty() || !self.storage.may_vote(&self.cx, &self.peers) {
            return;
        }
        for (uid, (connection, message)) in std::mem::take(&mut self.storage.own_log.deferred) {
            let peer = self.peers.peer_by_connection(connection);
            if let Some((idx, peer)) = self.groups.find_uid(uid).zip(peer) {
                let member = self.peers.member_id_of(&self.groups[idx], peer);
                self.step_replica(idx, &[], |r, out| r.receive(member, message, out));
            }
        }
    }

    /// Sets or renews the pin `name`, given as (index, time to live in ns); `None` removes it.
    pub(crate) fn pin(&mut self, id: GroupId, name: String, index: Option<(u64, u64)>) -> Result<(), String> {
        let now_ns = self.cx.now_ns;
        let idx = self.groups.find(id).ok_or_else(|| format!("there is no group {id} on this node"))?;
        let group = &mut self.groups[idx];
        let first_index = group.first_index();
        let pins = &mut group.retention.pins.by_name;
        let Some((index, age_ns)) = index else {
            pins.remove(&name);
            return Ok(());
        };
        if index < first_index {
            return Err(format!("the log of group {id} was trimmed: it begins at index {first_index}"));
        }
        if pins.get(&name).is_some_and(|pin| pin.until_ns.is_none()) {
            return Err(format!("{name:?} is a reader with a permanent cursor: pin the log under another name"));
        }
        if name.len() > READER_NAME_BYTES_MAX || (pins.len() == PINS_MAX && !pins.contains_key(&name)) {
            return Err(too_many_pins());
        }
        pins.insert(
            name,
            Pin { index, until_ns: Some(now_ns.saturating_add(age_ns)), is_durable: true, is_hold: false },
        );
        Ok(())
    }

    /// Performs one step of a cursor update, and returns the group's uid.
    pub(crate) fn update_cursor(&mut self, id: GroupId, name: String, step: CursorStep) -> Result<u128, String> {
        // The cursors of a group that has moved to other nodes must remain deletable.
        if step == CursorStep::Drop
            && self.groups.find(id).is_none()
            && redirect(id, &self.cx, &self.groups, &self.peers).is_some()
        {
            return Ok(0);
        }
        let idx = self
            .groups
            .find(id)
            .ok_or_else(|| self.catalog.absent_read_error(id, &self.cx, &self.groups, &self.peers).to_string())?;
        if self.cx.is_witness() {
            return Err(ReadError::Witness.to_string());
        }
        let group = &mut self.groups[idx];
        let pins = &mut group.retention.pins.by_name;
        match (step, pins.get_mut(&name)) {
            (_, Some(Pin { until_ns: Some(_), .. })) => {
                return Err(format!(
                    "a program has pinned the log of group {id} under the name {name:?}: choose another for a reader"
                ));
            }
            (CursorStep::Drop, _) => drop(pins.remove(&name)),
            (CursorStep::Advance(index), Some(pin)) => (pin.index, pin.is_durable) = (index, true),
            // The cursor was deleted between the two steps.
            (CursorStep::Advance(_), None) => {}
            (CursorStep::Hold(index), Some(pin)) => pin.index = pin.index.min(index),
            (CursorStep::Hold(index), None) => {
                check_reader_name(&name)?;
                if pins.len() == PINS_MAX {
                    return Err(too_many_pins());
                }
                pins.insert(name, Pin { index, until_ns: None, is_durable: false, is_hold: false });
            }
        }
        Ok(group.ids.uid)
    }

    /// Restores persisted pins and cursors, before the shard starts.
    pub(crate) fn restore_pins(&mut self, pins: Vec<StoredPin>) {
        for pin in pins {
            let Some(idx) = self.groups.find(pin.group) else { continue };
            if pin.is_cursor() {
                let group = &mut self.groups[idx];
                // Skip cursors of an earlier group with the same id.
                if pin.is_of(group.ids.uid) {
                    group
                        .retention
                        .pins
                        .by_name
                        .insert(pin.name, Pin { index: pin.index, until_ns: None, is_durable: true, is_hold: false });
                }
                continue;
            }
            let StoredPin { group, name, index, age_ns } = pin;
            // The reader may have advanced the pin after it was persisted.
            let index = index.max(self.groups[idx].first_index());
            if let Err(reason) = self.pin(group, name, Some((index, age_ns))) {
                tracing::error!(group, reason, "failed to restore a reader's pin after the restart");
            }
        }
    }

    pub(crate) fn on_read(&mut self, purpose: ReadPurpose, result: Vec<Result<Vec<u8>, DiskError>>) {
        match purpose {
            ReadPurpose::Learn { group, peer } => {
                on_learn_read(&self.groups[group], peer, result, &self.cx, &mut self.peers)
            }
            ReadPurpose::Entries { group, request, firsts } => {
                let next_index = self.groups[group].apply.next_index;
                let answer = decode_entries(result, &firsts, &request, next_index);
                self.clients.send_response(request.reply, answer, &mut self.cx);
            }
            ReadPurpose::StateMachine { group, slots } => self.on_replay_read(group, &slots, result),
            ReadPurpose::Reassembly { number, .. } => self.on_reassembly_read(number, result),
            ReadPurpose::Migration { group } => {
                self.catalog.on_departure_read(group, result, &mut self.cx, &self.groups)
            }
            ReadPurpose::Compaction => self.storage.on_compaction_read(result, &self.cx, &self.groups),
            ReadPurpose::BaseState { group, peer } => {
                on_base_state_read(&self.groups[group], peer, result, &self.cx, &mut self.peers)
            }
            ReadPurpose::Part { slot, answer, reply, .. } => {
                on_part_read(slot, answer, reply, result, &mut self.cx, &mut self.clients)
            }
        }
    }

    /// On a full disk, periodically reclaims segments and retries preallocation.
    pub(crate) fn retry_preallocation(&mut self) {
        if self.storage.writer.out_of_space().is_some() && self.cx.now_ns >= self.storage.spares.retry_ns {
            self.storage.spares.retry_ns = self.cx.now_ns + RETRY_PREALLOCATION_NS;
            self.reclaim_segments();
            self.storage.writer.retry_prepare(&mut self.storage.disk_ops);
        }
    }

    /// Runs the retention scan if it is due: reclaims segments, and starts the work that unblocks more.
    pub(crate) fn scan_retention(&mut self) {
        let LastScan { at_ns, durable: before, last_summary_frame: anchored } = self.storage.retention.last_scan;
        let durable = self.storage.writer.durable_through();
        let has_changed =
            before < anchored && anchored <= durable || self.storage.compaction.resumed_since(at_ns, self.cx.now_ns);
        let times = if has_changed {
            1
        } else if before < durable {
            SCAN_IDLE_FACTOR
        } else {
            SCAN_IDLE_FACTOR * SCAN_IDLE_FACTOR
        };
        if self.cx.now_ns < at_ns + SCAN_NS_PER_GROUP * times * self.groups.len() as u64 {
            return;
        }
        self.storage.retention.last_scan = LastScan { at_ns: self.cx.now_ns, durable, last_summary_frame: anchored };
        self.reclaim_segments();
        self.storage.renew_summaries(&self.cx, &self.groups);
        self.storage.measure_space(self.writes.queued_bytes(), &self.cx, &self.groups);
        self.unblock_oldest_segment();
    }

    /// Unblocks the oldest segment of a WAL over budget: requests checkpoints, re-appends unchosen values, and compacts
    /// the remaining live records.
    fn unblock_oldest_segment(&mut self) {
        let Some(oldest) = self.storage.writer.oldest().filter(|oldest| oldest.sealed) else { return };
        if !self.storage.is_over_disk_budget() && !self.storage.is_trim_requested(oldest.generation, &self.groups) {
            return;
        }
        let window = self.storage.retention_window(&self.groups);
        let keeps: Vec<(GroupIdx, TrimBlocker)> = self
            .groups
            .indexes()
            .filter_map(|idx| {
                Some((idx, self.storage.segment_blocker(&self.groups[idx], oldest.generation, window, &self.cx)?))
            })
            .collect();
        self.storage.report_log_full(&keeps, &self.cx, &self.groups);
        let mut retaining = Vec::new();
        for (idx, keeps) in &keeps {
            match keeps {
                TrimBlocker::StateMachine if self.groups[*idx].checkpoints.is_periodic() => {
                    self.catch_up.schedule_checkpoint(*idx, &self.cx, &mut self.groups)
                }
                TrimBlocker::Unchosen => self.rewrite_unchosen(*idx, oldest.generation),
                TrimBlocker::Summary => {}
                TrimBlocker::StateMachine | TrimBlocker::Voter | TrimBlocker::Reader | TrimBlocker::Retention => {
                    retaining.push(*idx)
                }
            }
        }
        if !retaining.is_empty() && retaining.len() == keeps.len() && !self.catalog.is_migrating() {
            self.storage.start_compaction(oldest, &retaining, window, &self.cx, &self.groups);
        }
    }

    fn rewrite_unchosen(&mut self, idx: GroupIdx, generation: u64) {
        let group = &mut self.groups[idx];
        let moved = |slot: Slot| {
            self.storage.index.get(group.ids.uid, slot.0).is_none_or(|place| place.generation > generation)
        };
        let log = group.replica.log();
        let old: Vec<Slot> = (log.chosen().0 + 1..=log.last().0).map(Slot).filter(|slot| !moved(*slot)).collect();
        // The index does not yet reflect records in flight, which may be a value's newest location.
        let in_flight = group.records.durable != group.records.appended;
        if group.retention.rewritten_for == generation
            || old.is_empty()
            || in_flight
            || self.storage.writer.out_of_space().is_some()
        {
            return;
        }
        mark(Mark::UnchosenRewritten);
        group.retention.rewritten_for = generation;
        self.step_replica(idx, &[], |r, out| old.into_iter().for_each(|slot| r.append_again(slot, out)));
    }

    /// Reclaims the oldest segments, unless a group is being deleted or migrated: recovery still needs its records.
    pub(crate) fn reclaim_segments(&mut self) {
        if !self.catalog.needs_old_segments() {
            self.storage.reclaim_segments(&self.cx, &mut self.groups);
        }
    }

    /// Trims a group's log before an index, and responds with the new first index. On timeout it responds with the
    /// blocking reason; partial progress is kept.
    pub(crate) fn trim(&mut self, id: GroupId, before: u64, until_ns: u64, reply: ReplyTo<Result<u64, String>>) {
        match self.storage.check_trim(id, before, &self.groups) {
            Err(reason) => self.clients.send_response(reply, Err(reason), &mut self.cx),
            Ok(idx) => {
                mark(Mark::TrimOrdered);
                let trimmed = &mut self.groups[idx].retention.trim_index;
                *trimmed = before.max(*trimmed);
                assert!(self.storage.trim_requests.len() < TRIM_REQUESTS_MAX);
                self.storage.trim_requests.push(TrimRequest { idx, before, until_ns, reply });
                self.storage.schedule_retention_scan();
                self.storage.step_trims(&mut self.cx, &self.groups, &mut self.clients);
            }
        }
    }
}

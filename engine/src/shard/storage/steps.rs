//! Steps that drive a replica or span many parts: reclaiming segments, and completed reads.

use synod_core::Slot;
use synod_wal::ops::DiskError;

use super::pins::{PINS_MAX, Pin, PlaceStep, too_many};
use super::retention::{Keeps, LOOK_IDLE_TIMES, LOOK_NS, Looked};
use super::spare_segments::RETRY_PREPARE_NS;
use super::trim_requests::{ORDERS_MAX, TrimOrder};
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::client::log_requests::{READER_NAME_BYTES_MAX, check_reader_name};
use crate::data_dir::pins::NotedPin;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catalog::placement::layout::elsewhere;
use crate::shard::catch_up::serve::{on_begin_read, on_learn_read};
use crate::shard::reads::entries::{collect, on_part_read};
use crate::shard::request::{Purpose, ReplyTo};
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Delivers the deferred announcements once votes may be sent.
    pub(crate) fn take_announcements(&mut self) {
        if self.storage.own_log.deferred.is_empty() || !self.storage.may_vote(&self.cx, &self.peers) {
            return;
        }
        for (uid, (connection, message)) in std::mem::take(&mut self.storage.own_log.deferred) {
            let peer = self.peers.peer_with(connection);
            if let Some((at, peer)) = self.groups.find_uid(uid).zip(peer) {
                let member = self.peers.address(&self.groups[at], peer);
                self.act(at, &[], |r, out| r.receive(member, message, out));
            }
        }
    }

    /// Sets or renews the pin `name`, given as (index, time to live in ns); `None` removes it.
    pub(crate) fn pin(&mut self, id: GroupId, name: String, index: Option<(u64, u64)>) -> Result<(), String> {
        let now_ns = self.cx.now_ns;
        let at = self.groups.find(id).ok_or_else(|| format!("there is no group {id} on this node"))?;
        let group = &mut self.groups[at];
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
            return Err(too_many());
        }
        pins.insert(name, Pin { index, until_ns: Some(now_ns.saturating_add(age_ns)), is_noted: true, is_hold: false });
        Ok(())
    }

    /// Performs one step of a cursor update, and returns the group's uid.
    pub(crate) fn place_reader(&mut self, id: GroupId, name: String, step: PlaceStep) -> Result<u128, String> {
        // The cursors of a group that has moved to other nodes must remain deletable.
        if step == PlaceStep::Drop
            && self.groups.find(id).is_none()
            && elsewhere(id, &self.cx, &self.groups, &self.peers).is_some()
        {
            return Ok(0);
        }
        let at = self
            .groups
            .find(id)
            .ok_or_else(|| self.catalog.not_readable_here(id, &self.cx, &self.groups, &self.peers).to_string())?;
        if self.cx.is_witness() {
            return Err(ReadError::Witness.to_string());
        }
        let group = &mut self.groups[at];
        let pins = &mut group.retention.pins.by_name;
        match (step, pins.get_mut(&name)) {
            (_, Some(Pin { until_ns: Some(_), .. })) => {
                return Err(format!(
                    "a program has pinned the log of group {id} under the name {name:?}: choose another for a reader"
                ));
            }
            (PlaceStep::Drop, _) => drop(pins.remove(&name)),
            (PlaceStep::MoveOn(index), Some(pin)) => (pin.index, pin.is_noted) = (index, true),
            // The cursor was deleted between the two steps.
            (PlaceStep::MoveOn(_), None) => {}
            (PlaceStep::Hold(index), Some(pin)) => pin.index = pin.index.min(index),
            (PlaceStep::Hold(index), None) => {
                check_reader_name(&name)?;
                if pins.len() == PINS_MAX {
                    return Err(too_many());
                }
                pins.insert(name, Pin { index, until_ns: None, is_noted: false, is_hold: false });
            }
        }
        Ok(group.names.uid)
    }

    /// Restores persisted pins and cursors, before the shard starts.
    pub(crate) fn pin_again(&mut self, pins: Vec<NotedPin>) {
        for pin in pins {
            let Some(at) = self.groups.find(pin.group) else { continue };
            if pin.is_place() {
                let group = &mut self.groups[at];
                // Skip cursors of an earlier group with the same id.
                if pin.is_of(group.names.uid) {
                    group
                        .retention
                        .pins
                        .by_name
                        .insert(pin.name, Pin { index: pin.index, until_ns: None, is_noted: true, is_hold: false });
                }
                continue;
            }
            let NotedPin { group, name, index, age_ns } = pin;
            // The reader may have advanced the pin after it was persisted.
            let index = index.max(self.groups[at].first_index());
            if let Err(reason) = self.pin(group, name, Some((index, age_ns))) {
                tracing::error!(group, reason, "failed to restore a reader's pin after the restart");
            }
        }
    }

    pub(crate) fn on_read(&mut self, purpose: Purpose, result: Vec<Result<Vec<u8>, DiskError>>) {
        match purpose {
            Purpose::Learn { group, peer } => {
                on_learn_read(&self.groups[group], peer, result, &self.cx, &mut self.peers)
            }
            Purpose::Entries { group, request, firsts } => {
                let next_index = self.groups[group].apply.next_index;
                let answer = collect(result, &firsts, &request, next_index);
                self.clients.answer(request.reply, answer, &mut self.cx);
            }
            Purpose::Machine { group, slots } => self.on_machine_read(group, &slots, result),
            Purpose::Gather { number, .. } => self.on_gather_read(number, result),
            Purpose::Leave { group } => self.catalog.on_leaving_read(group, result, &mut self.cx, &self.groups),
            Purpose::Clean => self.storage.on_clean_read(result, &self.cx, &self.groups),
            Purpose::Begin { group, peer } => {
                on_begin_read(&self.groups[group], peer, result, &self.cx, &mut self.peers)
            }
            Purpose::Part { slot, answer, reply, .. } => {
                on_part_read(slot, answer, reply, result, &mut self.cx, &mut self.clients)
            }
        }
    }

    /// On a full disk, periodically reclaims segments and retries preallocation.
    pub(crate) fn retry_prepare(&mut self) {
        if self.storage.writer.starved().is_some() && self.cx.now_ns >= self.storage.stock.retry_ns {
            self.storage.stock.retry_ns = self.cx.now_ns + RETRY_PREPARE_NS;
            self.release_segments();
            self.storage.writer.retry_prepare(&mut self.storage.disk_ops);
        }
    }

    /// Runs the retention scan if it is due: reclaims segments, and starts the work that unblocks more.
    pub(crate) fn look_through_log(&mut self) {
        let Looked { at_ns, durable: before, anchored } = self.storage.retention.looked;
        let durable = self.storage.writer.durable_through();
        let has_changed =
            before < anchored && anchored <= durable || self.storage.cleaning.has_rested(at_ns, self.cx.now_ns);
        let times = if has_changed {
            1
        } else if before < durable {
            LOOK_IDLE_TIMES
        } else {
            LOOK_IDLE_TIMES * LOOK_IDLE_TIMES
        };
        if self.cx.now_ns < at_ns + LOOK_NS * times * self.groups.len() as u64 {
            return;
        }
        self.storage.retention.looked = Looked { at_ns: self.cx.now_ns, durable, anchored };
        self.release_segments();
        self.storage.renew_summaries(&self.cx, &self.groups);
        self.storage.measure_space(self.writes.queued_bytes(), &self.cx, &self.groups);
        self.unpin_oldest();
    }

    /// Unblocks the oldest segment of a WAL over budget: requests checkpoints, re-appends unchosen values, and compacts
    /// the remaining live records.
    fn unpin_oldest(&mut self) {
        let Some(oldest) = self.storage.writer.oldest().filter(|oldest| oldest.sealed) else { return };
        if !self.storage.wants_disk_back() && !self.storage.trim_is_ordered(oldest.generation, &self.groups) {
            return;
        }
        let window = self.storage.window(&self.groups);
        let keeps: Vec<(GroupIdx, Keeps)> = self
            .groups
            .indexes()
            .filter_map(|at| Some((at, self.storage.keeps(&self.groups[at], oldest.generation, window, &self.cx)?)))
            .collect();
        self.storage.tell_what_keeps(&keeps, &self.cx, &self.groups);
        let mut retaining = Vec::new();
        for (at, keeps) in &keeps {
            match keeps {
                Keeps::Machine if self.groups[*at].checkpoints.is_periodic() => {
                    self.catch_up.want_checkpoint(*at, &self.cx, &mut self.groups)
                }
                Keeps::Unchosen => self.rewrite_unchosen(*at, oldest.generation),
                Keeps::Summary => {}
                Keeps::Machine | Keeps::Voter | Keeps::Reader | Keeps::Promise => retaining.push(*at),
            }
        }
        if !retaining.is_empty() && retaining.len() == keeps.len() && !self.catalog.is_migrating() {
            self.storage.begin_cleaning(oldest, &retaining, window, &self.cx, &self.groups);
        }
    }

    fn rewrite_unchosen(&mut self, at: GroupIdx, generation: u64) {
        let group = &mut self.groups[at];
        let moved = |slot: Slot| {
            self.storage.index.get(group.names.uid, slot.0).is_none_or(|place| place.generation > generation)
        };
        let log = group.replica.log();
        let old: Vec<Slot> = (log.chosen().0 + 1..=log.last().0).map(Slot).filter(|slot| !moved(*slot)).collect();
        // The index does not yet reflect records in flight, which may be a value's newest location.
        let in_flight = group.records.durable != group.records.appended;
        if group.retention.rewritten_for == generation
            || old.is_empty()
            || in_flight
            || self.storage.writer.starved().is_some()
        {
            return;
        }
        mark(Mark::UnchosenRewritten);
        group.retention.rewritten_for = generation;
        self.act(at, &[], |r, out| old.into_iter().for_each(|slot| r.append_again(slot, out)));
    }

    /// Reclaims the oldest segments, unless a group is being deleted or migrated: recovery still needs its records.
    pub(crate) fn release_segments(&mut self) {
        if !self.catalog.needs_old_segments() {
            self.storage.reclaim_segments(&self.cx, &mut self.groups);
        }
    }

    /// Trims a group's log before an index, and responds with the new first index. On timeout it responds with the
    /// blocking reason; partial progress is kept.
    pub(crate) fn trim(&mut self, id: GroupId, before: u64, until_ns: u64, reply: ReplyTo<Result<u64, String>>) {
        match self.storage.check_trim(id, before, &self.groups) {
            Err(reason) => self.clients.answer(reply, Err(reason), &mut self.cx),
            Ok(at) => {
                mark(Mark::TrimOrdered);
                let trimmed = &mut self.groups[at].retention.trimmed;
                *trimmed = before.max(*trimmed);
                assert!(self.storage.trim_orders.len() < ORDERS_MAX);
                self.storage.trim_orders.push(TrimOrder { at, before, until_ns, reply });
                self.storage.look_soon();
                self.storage.step_trims(&mut self.cx, &self.groups, &mut self.clients);
            }
        }
    }
}

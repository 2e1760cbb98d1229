//! Steps that drive a replica or span many parts: applying chosen slots.

use synod_core::{Body, Slot, Value};
use synod_wal::ops::DiskError;

use super::job::ApplyDone;
use super::reassembly::{Gather, Goal, Step, part_of};
use crate::api::limits::{GATHER_PARTS_PER_TURN, GATHERS_MAX};
use crate::api::outcome::Committed;
use crate::api::reads::ReadError;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catch_up::divergence::note_chain;
use crate::shard::group::GroupKind;
use crate::shard::groups::prefetch::Work;
use crate::shard::storage::records::read_back;
use crate::state::apply::Effect;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::placements::Piece;
use crate::state::requests::{RequestKey, Standing};

impl Shard {
    pub(crate) fn on_chosen(&mut self, at: GroupIdx, up_to: Slot) {
        let group = &mut self.groups[at];
        group.proposals.time_chosen(up_to, self.cx.now_ns);
        if !group.delivery.chosen {
            group.delivery.chosen = true;
            self.applier.chosen.push(at);
        }
        self.leadership.beat(at, &mut self.groups);
    }

    pub(crate) fn apply_chosen(&mut self) {
        for step in 0.. {
            self.groups
                .prefetch(Work::Apply, step, |later| self.applier.chosen.iter().rev().nth(later - step).copied());
            let Some(at) = self.applier.chosen.pop() else { return };
            self.groups[at].delivery.chosen = false;
            let chosen = self.groups[at].replica.log().chosen();
            while self.groups[at].apply.slot < chosen {
                self.apply_next(at);
                if self.cx.has_failed() {
                    return;
                }
            }
            self.wake_readers(at);
            self.reads.hint_interested(at, &self.cx, &self.groups, &mut self.peers);
        }
    }

    fn apply_next(&mut self, at: GroupIdx) {
        let now_ns = self.cx.now_ns;
        let group = &mut self.groups[at];
        let slot = group.apply.slot.next();
        debug_assert!(slot <= group.replica.log().chosen(), "only chosen slots are applied");
        let entry = group.replica.log().get(slot).expect("unapplied chosen slots are in memory");
        let value: Value<Payload> = entry.value.clone();
        let made = group.apply.directory.len();
        let request = match &value.body {
            Body::Batch(batch) => RequestKey::of(batch.header().client, batch.header().sequence),
            _ => None,
        };
        let standing = request.map(|key| group.apply.standing(key));
        let effect = group.apply.apply(slot, &value);
        match effect {
            Effect::Void => mark(Mark::BatchVoid),
            Effect::Duplicate(_) => mark(Mark::BatchDuplicate),
            Effect::Sessions if group.kind == GroupKind::Directory => {
                // A placement command affects one group, so avoid rescanning a catalog that may have very many.
                let is_piece = matches!(&value.body, Body::Batch(of) if Piece::of(of.header().client, 0).is_some());
                if !is_piece || group.apply.directory.len() < made {
                    self.catalog.note_catalog_changed(group.names.home);
                }
                if let (Some(created), Body::Batch(batch)) = (group.apply.directory.get(slot), &value.body) {
                    self.catalog.record_creation(created.id, slot, batch.header().crc);
                }
                self.catalog.note_placements(at, false, &self.cx, &self.groups, &mut self.peers);
            }
            Effect::Sessions => {
                self.writes.expiry().note_session(at, slot, now_ns);
                if let Some(requests) = &group.apply.requests {
                    group.delivery.answers.release(0..requests.oldest().map_or(u64::MAX, |(_, index)| index));
                }
            }
            Effect::Entries { .. } if request.is_some() => {
                self.writes.expiry().note_request(at, slot, now_ns);
                if let Some(Standing::Follows(index)) = standing {
                    group.delivery.answers.release(index..index + 1);
                }
            }
            Effect::UnknownSession => mark(Mark::SessionUnknown),
            _ => {}
        }
        let group = &mut self.groups[at];
        if value.is_stub() {
            // A witness stores no payloads and has no state machine.
        } else if let (Effect::Entries { first_index }, Body::Batch(payload)) = (effect, &value.body) {
            let header = payload.header();
            group.indexes.push(slot, header.slots(), first_index);
            group.expect_answers(slot, value.origin, first_index);
            let committed = Committed { slot: slot.0, first_index, count: header.entries };
            let watcher = if header.client == 0 {
                None
            } else {
                self.writes.watch_batch(&self.groups[at], header, committed, &self.cx)
            };
            if header.part.is_some() {
                if self.groups[at].delivery.machine_next == first_index {
                    self.applier.feed_machine(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
                }
            } else if self.applier.may_hand_over(at, &self.groups) {
                payload.with_body(|body| {
                    self.applier.hand_over(at, slot, first_index, body, &mut self.cx, &mut self.groups)
                });
                if self.cx.has_failed() {
                    return;
                }
            }
            self.catch_up.note_applied(
                at,
                u64::from(header.entries),
                u64::from(header.bytes),
                &self.cx,
                &mut self.groups,
            );
            watcher
                .into_iter()
                .for_each(|run| self.writes.note_outcome(at, run, Ok(committed), &mut self.groups, &self.applier));
        } else if let (Effect::Part, Body::Batch(payload)) = (effect, &value.body) {
            self.catch_up.note_applied(at, 0, u64::from(payload.header().bytes), &self.cx, &mut self.groups);
        }
        note_chain(&mut self.groups[at], &mut self.cx, &mut self.peers);
        self.writes.resolve_slot(at, (slot, value.origin), effect, &mut self.cx, &mut self.groups, &mut self.applier);
    }

    /// Takes back a state machine from a finished job.
    pub(crate) fn on_applied_job(&mut self, ApplyDone { at, machine, result }: ApplyDone) {
        assert!(self.applier.feeding.loans > 0, "a job finishes once");
        assert!(self.groups[at].delivery.machine.is_none(), "a state machine has one owner");
        self.applier.feeding.loans -= 1;
        self.applier.feeding.ended += 1;
        let number = self.applier.feeding.ended;
        self.applier.feeding.bytes -= self.applier.queue_of(at, &mut self.groups).end_loan(number);
        self.groups[at].delivery.machine = Some(machine);
        match result {
            Err(reason) => return self.cx.fail(reason),
            Ok(None) => {}
            Ok(Some((state, view))) => {
                self.catch_up.write_view(at, state, view, &mut self.cx, &mut self.groups, &mut self.storage)
            }
        }
        self.groups[at].note_machine_progress();
        self.catch_up.restore_machines(at, &mut self.groups);
        self.applier.feed_starved(&mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
    }

    /// Advances the reassemblies. Called once per turn.
    pub(crate) fn step_gathers(&mut self) {
        let (mut place, mut parts) = (0, GATHER_PARTS_PER_TURN);
        self.applier.reassembly.goes_on = false;
        while place < GATHERS_MAX
            && let Some(mut gather) = self.applier.reassembly.gathers.remove(place)
        {
            let step = self.applier.step_gather(&mut gather, &mut parts, &self.groups, &mut self.storage);
            match step {
                Step::Waits => {
                    self.applier.reassembly.gathers.insert(place, gather);
                    place += 1;
                }
                Step::Done => self.applier.gathered(
                    gather,
                    &mut self.cx,
                    &mut self.groups,
                    &mut self.clients,
                    &self.peers,
                    &mut self.storage,
                ),
                Step::Gone => self.give_up(gather, None),
                Step::Lost => {
                    self.give_up(gather, Some("a part of a large entry is missing from the WAL index".into()))
                }
            }
            if self.cx.has_failed() {
                return;
            }
        }
    }

    /// Appends parts that were read from the WAL.
    pub(crate) fn on_gather_read(&mut self, number: u64, result: Vec<Result<Vec<u8>, DiskError>>) {
        let Some(place) = self.applier.reassembly.gathers.iter().position(|gather| gather.number == number) else {
            return;
        };
        let gather = &mut self.applier.reassembly.gathers[place];
        assert!(gather.reading);
        gather.reading = false;
        for record in result {
            let part = record.map_err(|error| error.to_string()).and_then(|record| {
                part_of(&record, gather.next).map(<[u8]>::to_vec).ok_or("a record does not match the WAL index".into())
            });
            match part {
                Ok(part) => {
                    gather.bytes.extend_from_slice(&part);
                    gather.next = gather.next.next();
                }
                Err(reason) => {
                    let gather = self.applier.reassembly.gathers.remove(place).expect("the position is valid");
                    return self.give_up(gather, Some(reason));
                }
            }
        }
    }

    /// Aborts a reassembly. Without a `reason`, the entry was trimmed or replaced by a checkpoint.
    pub(crate) fn give_up(&mut self, gather: Gather, reason: Option<String>) {
        let at = gather.group;
        let group = &mut self.groups[at];
        match (gather.goal, reason) {
            (Goal::Machine, Some(reason)) => {
                self.cx.fail(format!("group {} cannot be replayed: {reason}", group.names.id));
            }
            (Goal::Machine, None) => {
                // The state machine has restored, or will restore, a checkpoint that covers the entry.
                (group.delivery.feeding, group.delivery.gathers_from) = (false, None);
                self.applier.feed_machine(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
            }
            (Goal::Reader(request), Some(reason)) => {
                self.clients.answer(request.reply, Err(ReadError::Disk(reason)), &mut self.cx)
            }
            (Goal::Reader(request), None) => {
                let first_index = group.first_index();
                self.clients.answer(request.reply, Err(ReadError::Trimmed { first_index }), &mut self.cx);
            }
        }
    }

    pub(crate) fn on_machine_read(
        &mut self,
        at: GroupIdx,
        slots: &[(Slot, u64)],
        result: Vec<Result<Vec<u8>, DiskError>>,
    ) {
        let group = &mut self.groups[at];
        group.delivery.feeding = false;
        let id = group.names.id;
        for (record, (slot, first)) in result.into_iter().zip(slots) {
            let record = match record {
                Ok(record) => record,
                Err(error) => return self.cx.fail(format!("group {id} cannot be replayed: {error}")),
            };
            let (_, body) = read_back(&record).expect("the index points at values");
            self.applier.hand_over(at, *slot, *first, body, &mut self.cx, &mut self.groups);
        }
        self.applier.feed_machine(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
    }
}

//! Writes a repaired shard's WAL: each group's chosen values, as `Learned` records under its new uid, followed by its
//! forced configuration and promise. A [prefix](super::prefix) is written as compaction would: as bases and copies.
//!
//! Later segments begin with a summary of every group written before them, so that earlier ones can be trimmed.

use std::path::Path;

use synod_core::{Ballot, Body, Record, Slot, Value};
use synod_wal::disk::{BlockingDisk, DiskConfig, SyncMode};
use synod_wal::record::{RecordHeader, body_crc};

use super::RepairError;
use super::plan::Plan;
use super::survey::{FoundGroup, value_in};
use crate::api::batch::Entries;
use crate::api::groups::{catalog_number, name_of};
use crate::api::limits::{MIB, SUMMARY_SPACING};
use crate::api::outcome::GroupId;
use crate::codec::persist::{Summary, base_record, kept_header, page_record, record_header};
use crate::start::new_log::NewLog;
use crate::state::apply::ApplyState;
use crate::state::configuration;
use crate::state::kind::KindFields;
use crate::state::payload::{BatchHeader, Payload, PayloadLocation};
use crate::state::placements::Command;

fn failed(error: impl ToString) -> RepairError {
    RepairError::Refused(error.to_string())
}

/// The command that resets replica placement, since the new cluster has one node.
fn reset() -> Payload {
    let KindFields { client, sequence } = Command::Reset.pieces()[0].kind_fields();
    let body = Entries::one(b"").expect("nothing fits everywhere").parts(&mut Vec::new()).concat();
    let bytes = body.len() as u32;
    let crc = body_crc(&[&body]);
    Payload::new(
        BatchHeader { entries: 1, bytes, crc, client, sequence, part: None },
        PayloadLocation::Owned(body.into()),
    )
}

/// A value whose body fails its checksum. It stands for a lost one, so that the node treats the slot as damaged.
fn lost_value() -> Value<Payload> {
    let body = Entries::one(b"").expect("nothing fits everywhere").parts(&mut Vec::new()).concat();
    let bytes = body.len() as u32;
    let crc = !body_crc(&[&body]);
    let header = BatchHeader { entries: 1, bytes, crc, client: 0, sequence: 0, part: None };
    Value { origin: Ballot::ZERO, body: Body::Batch(Payload::new(header, PayloadLocation::Owned(body.into()))) }
}

/// Whether this is a [`lost_value`].
pub(super) fn is_placeholder(value: &Value<Payload>) -> bool {
    value.origin == Ballot::ZERO && is_damaged(value)
}

fn is_damaged(value: &Value<Payload>) -> bool {
    matches!(&value.body, Body::Batch(batch) if batch.with_body(|body| body_crc(&[body])) != batch.header().crc)
}

fn learned_header(uid: u128, slot: Slot, value: &Value<Payload>) -> RecordHeader {
    record_header(uid, Slot::ZERO, &Record::Learned { slot, value: value.clone() })
}

/// A group that was written to the repaired WAL, or is being written.
struct Written {
    uid: u128,
    promised: Ballot,
    state: ApplyState,
}

pub(crate) struct ShardWriter {
    log: NewLog,
    groups: Vec<Written>,
    /// A damaged value has been written since the last summary.
    follows_damage: bool,
}

impl ShardWriter {
    pub(crate) fn create(dir: &Path, shard: usize, replica: u128, segment_bytes: u64) -> Result<Self, RepairError> {
        let disk = DiskConfig { directory: dir.to_owned(), segment_bytes, sync: SyncMode::Durable };
        let disk = BlockingDisk::new(disk).map_err(failed)?;
        let log = NewLog::create(Box::new(disk), shard, replica, segment_bytes).map_err(failed)?;
        Ok(Self { log, groups: Vec::new(), follows_damage: false })
    }

    /// Appends a record of the current group.
    pub(crate) fn push(&mut self, header: &RecordHeader, body: &[u8]) -> Result<(), RepairError> {
        if !self.log.has_room(body.len()) {
            // Group summaries cover only the preceding records, so they exclude the record being appended.
            let summary = |Written { uid, promised, state }: &Written| {
                let promised = *promised;
                let chosen = state.slot;
                let apply = state.at_entry_boundary();
                Summary { promised, chosen, apply, arrival: 0, stay: 0, accepted: Vec::new(), holes: None }.encode(*uid)
            };
            self.log.flush_and_summarize(self.groups.iter().map(summary)).map_err(failed)?;
        }
        self.log.push(header, body).map_err(failed)
    }

    fn group(&mut self) -> &mut Written {
        self.groups.last_mut().expect("a group is begun first")
    }

    /// Writes a chosen value into the next slot of the group.
    fn learn(&mut self, value: &Value<Payload>) -> Result<(), RepairError> {
        let Written { uid, state, .. } = self.group();
        let uid = *uid;
        let slot = state.slot.next();
        self.push_value(&learned_header(uid, slot, value), value)?;
        self.group().state.apply(slot, value);
        // A trim and a new replica can begin the log only at a summary.
        if is_damaged(value) {
            self.follows_damage = true;
        }
        if self.follows_damage && self.group().state.entry_boundary() == slot {
            self.follows_damage = false;
            let state = self.group().state.clone();
            self.begin_at(uid, state)?;
        }
        Ok(())
    }

    fn push_value(&mut self, header: &RecordHeader, value: &Value<Payload>) -> Result<(), RepairError> {
        match &value.body {
            Body::Batch(payload) => payload.with_body(|body| self.push(header, body)),
            Body::Configuration(configuration) => self.push(header, &configuration::encode(configuration)),
            Body::Noop | Body::EpochStart => self.push(header, &[]),
        }
    }

    /// Writes a summary, so that the group's log can begin after `state`.
    fn begin_at(&mut self, uid: u128, state: ApplyState) -> Result<(), RepairError> {
        let promised = Ballot::ZERO;
        let chosen = state.slot;
        let apply = state.clone();
        let (header, body) =
            Summary { promised, chosen, apply, arrival: 0, stay: 0, accepted: Vec::new(), holes: None }.encode(uid);
        self.push(&header, &body)?;
        self.group().state = state;
        Ok(())
    }

    /// Writes a group under its new uid: the chosen prefix, whose records `read` finds, then the values that the plan
    /// adds.
    pub(crate) fn copy(
        &mut self,
        id: GroupId,
        uid: u128,
        found: &FoundGroup,
        read: impl FnMut(Slot) -> Option<Result<(RecordHeader, Vec<u8>), RepairError>>,
        plan: &Plan<Payload>,
    ) -> Result<ApplyState, RepairError> {
        self.groups.push(Written { uid, promised: Ballot::ZERO, state: ApplyState::default() });
        let mut state = found.apply.clone();
        let mut added = plan.kept.clone();
        for value in &added {
            state.apply(state.slot.next(), value);
        }
        let reset = [Body::EpochStart, Body::Batch(reset())].map(|body| Value { origin: plan.ballot, body });
        let is_placed = state.catalog.placements().is_some();
        if is_placed && catalog_number(id).is_some() {
            // A node that joins must not replay the assignments that are now void: it would delete its replicas.
            for value in &reset {
                state.apply(state.slot.next(), value);
            }
            self.begin_at(uid, state)?;
            added.clear();
        } else {
            self.copy_chosen(id, uid, found, read)?;
            if is_placed {
                added.extend(reset);
            }
        }
        added.push(Value { origin: plan.ballot, body: Body::Configuration(Box::new(plan.forced.clone())) });
        for value in &added {
            self.learn(value)?;
        }
        let chosen = self.group().state.slot;
        self.push(&record_header(uid, chosen, &Record::Promise { ballot: plan.ballot }), &[])?;
        let group = self.group();
        group.promised = plan.ballot;
        Ok(group.state.clone())
    }

    fn copy_chosen(
        &mut self,
        id: GroupId,
        uid: u128,
        found: &FoundGroup,
        mut read: impl FnMut(Slot) -> Option<Result<(RecordHeader, Vec<u8>), RepairError>>,
    ) -> Result<(), RepairError> {
        let mut value_of = |slot: u64| {
            if found.prefix.holes.iter().any(|hole| hole.contains(&Slot(slot))) {
                return Ok(lost_value());
            }
            let record =
                read(Slot(slot)).ok_or_else(|| failed(format!("slot {slot} of {} is missing", name_of(id))))?;
            let (header, body) = record?;
            value_in(&header, &body, Slot(slot))
        };
        let gone = found.evidence.gone;
        let base = &found.base;
        if base.slot > Slot::ZERO {
            self.begin_at(uid, base.clone())?;
        }
        if base.slot > gone {
            self.copy_prefix(uid, found, &mut value_of)?;
            // Damage in the prefix then hides no later slot.
            self.begin_at(uid, base.clone())?;
        }
        for page in found.requests.pages(base.request_span()) {
            let (header, body) = page_record(uid, &page);
            self.push(&header, &body)?;
        }
        for slot in gone.max(base.slot).0 + 1..=found.evidence.chosen.0 {
            self.learn(&value_of(slot)?)?;
        }
        if self.group().state != found.apply {
            return Err(RepairError::Refused(format!(
                "replaying the slots of {} gives a different state than recovery did",
                name_of(id)
            )));
        }
        Ok(())
    }

    /// Writes the slots before the group's base, each with its index. Where the apply state is known, it is written on both
    /// sides of damage, for trims, and about once per MiB, which bounds what later damage can hide.
    fn copy_prefix(
        &mut self,
        uid: u128,
        found: &FoundGroup,
        mut value_of: impl FnMut(u64) -> Result<Value<Payload>, RepairError>,
    ) -> Result<(), RepairError> {
        let gone = found.evidence.gone;
        let mut starts = found.prefix.starts.iter().peekable();
        let mut readable = found.prefix.readable.iter().peekable();
        if starts.peek().is_none_or(|start| start.slot > gone) {
            let (header, body) = base_record(uid, &ApplyState::unknown(gone, found.first_index()), false);
            self.push(&header, &body)?;
        }
        let mut state = None;
        let mut bytes_until_base = 0;
        for slot in (gone.0 + 1..=found.base.slot.0).map(Slot) {
            if let Some(start) = starts.next_if(|start| start.slot.next() == slot) {
                state = Some(start.clone());
                bytes_until_base = 0;
            }
            let value = value_of(slot.0)?;
            if let Some(state) = &state
                && state.entry_boundary() == state.slot
                && (bytes_until_base == 0 || is_damaged(&value))
            {
                let (header, body) = base_record(uid, state, true);
                self.push(&header, &body)?;
                bytes_until_base = MIB.max(SUMMARY_SPACING * body.len() as u64);
            }
            let entries = readable.next_if(|(first, slots, _)| first.0 + slots - 1 == slot.0);
            let header = kept_header(&learned_header(uid, slot, &value), entries.map_or(0, |(_, _, index)| *index));
            self.push_value(&header, &value)?;
            bytes_until_base =
                if is_damaged(&value) { 0 } else { bytes_until_base.saturating_sub(header.record_bytes() as u64) };
            if is_placeholder(&value) {
                state = None;
            } else if let Some(state) = &mut state {
                state.apply(slot, &value);
            }
        }
        Ok(())
    }

    /// Ends the open WAL frame.
    #[cfg(test)]
    pub(super) fn end_frame(&mut self) {
        self.log.flush().expect("the disk works");
    }

    /// Makes everything durable.
    pub(crate) fn finish(self) -> Result<(), RepairError> {
        self.log.finish().map_err(failed)
    }
}

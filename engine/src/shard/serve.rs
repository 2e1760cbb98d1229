//! Serves committed entries to lagging replicas, to readers, and to state machines that replay the log.
//!
//! Invariants:
//! - Slots above the log's floor are read from memory, because they may not be on disk yet.
//! - `reads.waiters` counts the waiting reads of all groups, and is at most `LOG_READS_MAX`.

use synod_core::planted::{Bug, is};
use synod_core::{Body, Slot, Value};
use synod_wal::ops::{DiskError, DiskOp, RecordPlace};

use super::group::Group;
use super::links::Part;
use super::reads::{Purpose, ReadRequest};
use super::{Shard, read_back};
use crate::api::batch::{Batch, Entries};
use crate::api::limits::{LEARN_BYTES, LEARN_BYTES_MAX, LOG_READS_MAX, READ_BYTES_MAX};
use crate::api::outcome::GroupId;
use crate::api::reads::{CommittedEntries, ReadError};
use crate::client::protocol::{GroupInfoV1, ReplyV1};
use crate::codec::wire::{self, value_with};
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;
use crate::state::payload::{Payload, Place};

impl Shard {
    /// Sends a peer about `bytes` of chosen values starting at `from`: from memory, or from the WAL if evicted.
    pub(super) fn serve_learn(&mut self, at: GroupIdx, peer: u16, from: Slot, bytes: usize) {
        if from <= self.groups[at].replica.log().chosen() {
            self.want_cache();
        }
        let bytes_max = bytes.clamp(LEARN_BYTES, LEARN_BYTES_MAX);
        self.note_learner(at, peer as usize, from);
        let group = &self.groups[at];
        let log = group.replica.log();
        if from <= log.floor() {
            let places = self.index.range(group.names.uid, from.0, bytes_max as u64);
            let places: Vec<RecordPlace> = places
                .take_while({
                    let mut next = from.0;
                    move |(slot, _)| {
                        next += 1;
                        // Slots above the floor may not be on disk yet.
                        *slot + 1 == next && *slot <= log.floor().0
                    }
                })
                .map(|(_, place)| place.record())
                .collect();
            if places.is_empty() {
                self.offer_or_state(at, peer, from.0);
                return;
            }
            mark(Mark::LearnFromLog);
            self.read_disk(places, Purpose::Learn { group: at, peer });
            return;
        }
        mark(Mark::LearnFromMemory);
        let mut through = from;
        let mut bytes = 0;
        let last = if is(Bug::UnchosenIsServed) { log.last() } else { log.chosen() };
        for slot in (from.0..=last.0).map(Slot) {
            bytes += log.get(slot).map_or(0, |e| value_bytes(&e.value.body));
            if bytes > bytes_max && slot > from {
                break;
            }
            through = slot;
        }
        let mut records = Vec::new();
        for slot in (from.0..=through.0).map(Slot) {
            let value = self.kept_by(at, peer, &log.get(slot).expect("slots above the floor are in memory").value);
            wire::append_learned(&mut records, group.names.uid, slot, through, log.chosen(), &value);
        }
        self.send_records(peer, records);
    }

    /// The value to send to a peer: a witness gets no payload.
    fn kept_by(&self, at: GroupIdx, peer: u16, value: &Value<Payload>) -> Value<Payload> {
        if self.replica_of(at, peer as usize).is_witness() { value.stub() } else { value.clone() }
    }

    fn send_records(&mut self, peer: u16, records: Vec<u8>) {
        let now_us = self.now_ns / 1000;
        // Safe to drop if the outbox is full: the replica retries.
        self.peers[peer as usize].push_bulk(Part::Owned(records), now_us);
    }

    pub(super) fn read_disk(&mut self, places: Vec<RecordPlace>, purpose: Purpose) {
        self.reads.last += 1;
        let request = self.reads.last;
        self.reads.under_way.insert(request, purpose);
        self.disk_ops.push(DiskOp::Read { request, places });
    }

    pub(super) fn on_read(&mut self, purpose: Purpose, result: Vec<Result<Vec<u8>, DiskError>>) {
        match purpose {
            Purpose::Learn { group, peer } => self.on_learn_read(group, peer, result),
            Purpose::Entries { group, request, firsts } => {
                let next_index = self.groups[group].apply.next_index;
                let answer = collect(result, &firsts, &request, next_index);
                self.answer(request.reply, answer);
            }
            Purpose::Machine { group, slots } => self.on_machine_read(group, &slots, result),
            Purpose::Gather { number, .. } => self.on_gather_read(number, result),
            Purpose::Leave { group } => self.on_leaving_read(group, result),
            Purpose::Clean => self.on_clean_read(result),
            Purpose::Begin { group, peer } => self.on_begin_read(group, peer, result),
            Purpose::Part { slot, answer, reply, .. } => self.on_part_read(slot, answer, reply, result),
        }
    }

    fn on_learn_read(&mut self, at: GroupIdx, peer: u16, result: Vec<Result<Vec<u8>, DiskError>>) {
        let uid = self.groups[at].names.uid;
        let mut values = Vec::new();
        for record in result {
            let record = match record {
                Ok(record) => record,
                Err(error) => {
                    tracing::error!(%error, "cannot read a chosen value from the WAL");
                    break;
                }
            };
            let Some((header, body)) = read_back(&record).filter(|(header, _)| header.uid == uid) else { break };
            let Ok(value) = value_with(&header, body, Place::Owned(body.into())) else { break };
            values.push((Slot(header.numbers[0]), self.kept_by(at, peer, &value)));
        }
        let Some(through) = values.last().map(|(slot, _)| *slot) else { return };
        let mut records = Vec::new();
        let chosen = self.groups[at].replica.log().chosen();
        for (slot, value) in values {
            wire::append_learned(&mut records, uid, slot, through, chosen, &value);
        }
        self.send_records(peer, records);
    }

    // ---- readers ----

    /// Reads committed entries, or waits for them.
    pub(crate) fn read(&mut self, id: GroupId, mut request: ReadRequest) {
        request.bytes_max = request.bytes_max.min(READ_BYTES_MAX);
        let Some(at) = self.groups.find(id) else {
            let error = self.not_readable_here(id);
            self.answer(request.reply, Err(error));
            return;
        };
        if self.is_witness() {
            return self.answer(request.reply, Err(ReadError::Witness));
        }
        self.read_at(at, request);
    }

    fn read_at(&mut self, at: GroupIdx, request: ReadRequest) {
        self.want_cache();
        let group = &mut self.groups[at];
        let next_index = group.apply.next_index;
        group.unread.next = group.unread.next.max(request.from_index.min(next_index));
        if request.from_index >= next_index {
            if request.wait_until_ns > self.now_ns && !self.stopping && !request.asker.is_gone() {
                if self.reads.waiters >= LOG_READS_MAX {
                    return self.answer(request.reply, Err(ReadError::Overloaded));
                }
                self.reads.waiters += 1;
                group.waiters.push(request);
                debug_assert!(group.waiters.len() <= self.reads.waiters);
                self.reads.waiting.push(at);
                self.show_interest(at);
            } else {
                let first_index = request.from_index;
                let none = CommittedEntries { first_index, next_index, ..CommittedEntries::default() };
                self.answer(request.reply, Ok(none));
            }
            return;
        }
        let first_index = group.first_index();
        if request.from_index < first_index {
            self.answer(request.reply, Err(ReadError::Trimmed { first_index }));
            return;
        }
        let start = group.indexes.partition_point(|(_, first)| *first <= request.from_index) - 1;
        let (slot, index) = group.indexes[start];
        let slots = group.indexes.slots(slot);
        if slots > 1 && request.whole {
            return self.gather_for_reader(at, start, request);
        }
        if slots > 1 {
            let parts = slots as u32;
            let large = CommittedEntries { first_index: index, next_index, parts, ..CommittedEntries::default() };
            return self.answer(request.reply, Ok(large));
        }
        if slot > group.replica.log().floor() {
            let answer = read_memory(group, start, &request);
            self.answer(request.reply, Ok(answer));
            return;
        }
        let (slots, places) = self.places_from(at, start, request.bytes_max);
        let firsts = slots.iter().map(|(_, first)| *first).collect();
        self.read_disk(places, Purpose::Entries { group: at, request, firsts });
    }

    /// The evicted slots from position `start` in the group's `indexes`, up to about `bytes_max`, and their WAL
    /// locations. Stops at a large entry, and at the floor, above which slots may not be on disk yet.
    fn places_from(&self, at: GroupIdx, start: usize, bytes_max: usize) -> (Vec<(Slot, u64)>, Vec<RecordPlace>) {
        let group = &self.groups[at];
        let mut bytes = 0;
        let mut slots = Vec::new();
        let mut places = Vec::new();
        for (slot, first) in group.indexes.range(start..) {
            if *slot > group.replica.log().floor() || group.indexes.slots(*slot) > 1 {
                break;
            }
            let Some(place) = self.index.get(group.names.uid, slot.0) else { break };
            bytes += place.bytes as usize;
            if bytes > bytes_max && !slots.is_empty() {
                break;
            }
            slots.push((*slot, *first));
            places.push(place.record());
        }
        (slots, places)
    }

    pub(super) fn wake_readers(&mut self, at: GroupIdx) {
        if !self.groups[at].waiters.is_empty() {
            for request in self.take_waiters(at) {
                self.read_at(at, request);
            }
        }
    }

    /// Takes the reads that are waiting for a group's new entries.
    pub(super) fn take_waiters(&mut self, at: GroupIdx) -> Vec<ReadRequest> {
        let waiters = std::mem::take(&mut self.groups[at].waiters);
        assert!(waiters.len() <= self.reads.waiters);
        self.reads.waiters -= waiters.len();
        waiters
    }

    /// Fails the readers of a removed group, and cancels its disk reads.
    pub(super) fn forget_reads(&mut self, at: GroupIdx, waiters: Vec<ReadRequest>, error: &ReadError) {
        let of = |purpose: &Purpose| match purpose {
            Purpose::Learn { group, .. } | Purpose::Entries { group, .. } | Purpose::Machine { group, .. } => {
                Some(*group)
            }
            Purpose::Gather { group, .. } | Purpose::Part { group, .. } | Purpose::Leave { group } => Some(*group),
            Purpose::Begin { group, .. } => Some(*group),
            Purpose::Clean => None,
        };
        let over = self.reads.under_way.extract_if(|_, purpose| of(purpose) == Some(at)).map(|(_, purpose)| purpose);
        let mut parts = Vec::new();
        let over = over.filter_map(|purpose| match purpose {
            Purpose::Entries { request, .. } => Some(request),
            Purpose::Part { reply, .. } => {
                parts.push(reply);
                None
            }
            Purpose::Learn { .. } | Purpose::Machine { .. } | Purpose::Gather { .. } => None,
            Purpose::Leave { .. } | Purpose::Begin { .. } | Purpose::Clean => None,
        });
        let over: Vec<ReadRequest> = over.chain(waiters).collect();
        for reply in parts {
            self.answer(reply, ReplyV1::Failed { text: error.to_string() });
        }
        over.into_iter().for_each(|request| self.answer(request.reply, Err(error.clone())));
    }

    /// Completes waiting reads that have timed out or whose caller is gone. Visits only groups with readers.
    pub(super) fn expire_reads(&mut self) {
        let mut waiting = std::mem::take(&mut self.reads.waiting);
        waiting.sort_unstable();
        waiting.dedup();
        for at in waiting {
            let now_ns = self.now_ns;
            let waiters = &self.groups[at].waiters;
            if waiters.iter().any(|r| r.wait_until_ns <= now_ns || r.asker.is_gone()) {
                self.wake_readers(at);
            } else if !waiters.is_empty() {
                self.reads.waiting.push(at);
            }
        }
    }

    // ---- state machines ----

    /// Replays the log to the state machine until it has caught up with the group's applied index.
    pub(super) fn feed_machine(&mut self, at: GroupIdx) {
        let group = &self.groups[at];
        // With apply threads, a frozen group must keep replaying: outcomes are waiting for its state machine.
        let is_paused = group.still && !self.feeding.has_threads();
        let waits = group.feeding || group.checkpoints.restore.is_some() || group.checkpoints.away || is_paused;
        let has_all = group.machine_next >= group.apply.next_index;
        if !group.has_machine() || waits || has_all || self.fatal.is_some() || !self.may_hand_over(at) {
            return;
        }
        let group = &mut self.groups[at];
        if group.machine_next < group.first_index() {
            let (id, next, first) = (group.names.id, group.machine_next, group.first_index());
            if group.checkpoints.taken && !self.peers.is_empty() {
                mark(Mark::CheckpointLacks);
                tracing::error!(
                    group = id,
                    next,
                    first,
                    "entries that the state machine needs were trimmed, and there is no intact checkpoint: \
                     requesting one from the other nodes"
                );
                group.checkpoints.lacks = true;
            } else {
                self.fatal = Some(format!(
                    "the state machine of group {id} needs index {next}, but the log begins at {first}: restore its data \
                     from a backup that holds index {} or later",
                    first - 1
                ));
            }
            return;
        }
        let start = group.indexes.partition_point(|(_, first)| *first <= group.machine_next) - 1;
        let (slot, _) = group.indexes[start];
        if group.indexes.slots(slot) > 1 {
            return self.gather_for_machine(at, start);
        }
        if slot > group.replica.log().floor() {
            mark(Mark::MachineFromMemory);
            self.feed_from_memory(at, start);
            return;
        }
        mark(Mark::MachineFromLog);
        group.feeding = true;
        let (slots, places) = self.places_from(at, start, READ_BYTES_MAX);
        self.read_disk(places, Purpose::Machine { group: at, slots });
    }

    fn feed_from_memory(&mut self, at: GroupIdx, start: usize) {
        for place in start..self.groups[at].indexes.len() {
            if !self.may_hand_over(at) {
                return;
            }
            let group = &self.groups[at];
            let (slot, first) = group.indexes[place];
            if group.indexes.slots(slot) > 1 {
                return self.gather_for_machine(at, place);
            }
            let value = group.replica.log().get(slot).expect("slots above the floor are in memory").value.clone();
            let Body::Batch(payload) = &value.body else { unreachable!("only batches have indexes") };
            payload.with_body(|body| self.hand_over(at, slot, first, body));
        }
    }

    fn on_machine_read(&mut self, at: GroupIdx, slots: &[(Slot, u64)], result: Vec<Result<Vec<u8>, DiskError>>) {
        let group = &mut self.groups[at];
        group.feeding = false;
        let id = group.names.id;
        for (record, (slot, first)) in result.into_iter().zip(slots) {
            let record = match record {
                Ok(record) => record,
                Err(error) => return self.fail(format!("group {id} cannot be replayed: {error}")),
            };
            let (_, body) = read_back(&record).expect("the index points at values");
            self.hand_over(at, *slot, *first, body);
        }
        self.feed_machine(at);
    }

    /// This node's view of one group.
    pub(crate) fn group_info(&self, at: GroupIdx) -> GroupInfoV1 {
        let group = &self.groups[at];
        let (pinned_index, pins, pin_seconds) = self.pinned(at);
        let quorums = group.replica.quorums();
        GroupInfoV1 {
            phase_1: quorums.phase_1 as u32,
            phase_2: quorums.phase_2 as u32,
            group: group.names.id,
            leader: self.leader_of(at).unwrap_or(0),
            epoch: self.epoch_of(at).map_or(0, |e| e.number()),
            chosen_slot: group.replica.log().chosen().0,
            applied_slot: group.apply.slot.0,
            next_index: group.apply.next_index,
            first_index: group.first_index(),
            chain: group.apply.chain,
            elections: group.elections,
            configuration: group.replica.configuration().version,
            votes: group.replica.votes(),
            witness: group.replica.is_witness(),
            lease: self.holds_lease(at),
            checkpoint_index: group.checkpoints.index(),
            pinned_index,
            pins,
            pin_seconds,
            log_bytes: self.writer.bytes_live(),
            log_bytes_max: self.writer.bytes_max(),
            shard: self.shard.0 as u32,
        }
    }
}

fn value_bytes(body: &Body<Payload>) -> usize {
    match body {
        Body::Batch(payload) => payload.header().bytes as usize,
        Body::Noop | Body::EpochStart | Body::Configuration(_) => 0,
    }
}

/// Reads entries from memory, from position `start` in the group's `indexes`: at least one batch, and more while they
/// fit.
fn read_memory(group: &Group, start: usize, request: &ReadRequest) -> CommittedEntries {
    let mut entries = Entries::new();
    for (slot, first) in group.indexes.range(start..).take_while(|(slot, _)| group.indexes.slots(*slot) == 1) {
        let Some(entry) = group.replica.log().get(*slot) else { break };
        let Body::Batch(payload) = &entry.value.body else { unreachable!("only batches have indexes") };
        if !entries.is_empty() && entries.body_bytes() + payload.header().bytes as usize > request.bytes_max {
            break;
        }
        let skip = request.from_index.saturating_sub(*first) as usize;
        payload.with_body(|body| {
            let batch = Batch::decode(body).expect("batches are validated on arrival");
            batch.iter().skip(skip).for_each(|entry| entries.append_one(entry));
        });
    }
    CommittedEntries { first_index: request.from_index, entries, next_index: group.apply.next_index, parts: 0 }
}

/// Decodes entries from WAL records.
fn collect(
    result: Vec<Result<Vec<u8>, DiskError>>,
    firsts: &[u64],
    request: &ReadRequest,
    next_index: u64,
) -> Result<CommittedEntries, ReadError> {
    let mut entries = Entries::new();
    for (record, first) in result.into_iter().zip(firsts) {
        let record = record.map_err(|error| ReadError::Disk(error.to_string()))?;
        let batch = read_back(&record).and_then(|(_, body)| Batch::decode(body).ok());
        let batch = batch.ok_or_else(|| ReadError::Disk("a record does not match the WAL index".into()))?;
        let skip = request.from_index.saturating_sub(*first) as usize;
        batch.iter().skip(skip).for_each(|entry| entries.append_one(entry));
    }
    Ok(CommittedEntries { first_index: request.from_index, entries, next_index, parts: 0 })
}

impl From<Result<CommittedEntries, ReadError>> for ReplyV1 {
    fn from(answer: Result<CommittedEntries, ReadError>) -> Self {
        match answer {
            Ok(CommittedEntries { first_index, next_index, parts, .. }) if parts > 0 => {
                Self::InParts { index: first_index, parts, next_index }
            }
            Ok(CommittedEntries { first_index, entries, next_index, .. }) => {
                Self::Entries { first_index, next_index, ends: entries.ends.into_vec(), bytes: entries.bytes }
            }
            Err(ReadError::Trimmed { first_index }) => Self::Trimmed { first_index },
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

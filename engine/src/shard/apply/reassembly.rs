//! Reassembles a large entry from its parts, for a state machine or a reader, a bounded number of parts per turn.

use std::collections::VecDeque;

use synod_core::{Body, Slot};
use synod_wal::ops::RecordPlace;

use super::Applier;
use crate::api::batch::Entries;
use crate::api::limits::{GATHER_PARTS_PER_TURN, LARGE_READS_MAX};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::codec::wire::record_slot;
use crate::marks::{Mark, mark};
use crate::shard::clients::Clients;
use crate::shard::clients::replies::ReadRequest;
use crate::shard::context::Context;
use crate::shard::group::apply_job::Delivery;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::shard::storage::wal::records::split_value_record;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::PART;

/// A large entry that is being reassembled.
pub(crate) struct ReassemblyJob {
    pub(super) number: u64,
    pub(super) group: GroupIdx,
    pub(super) index: u64,
    first: Slot,
    last: Slot,
    /// The slot of the large entry's next part.
    pub(super) next: Slot,
    pub(super) bytes: Vec<u8>,
    /// A disk read is in flight.
    pub(super) reading: bool,
    pub(super) consumer: ReassemblyConsumer,
}

/// The consumer of a reassembled large entry.
pub(crate) enum ReassemblyConsumer {
    Machine,
    Reader(ReadRequest),
}

/// The result of one reassembly step.
pub(crate) enum ReassemblyStep {
    Pending,
    Done,
    /// The large entry was trimmed, or a checkpoint was restored over it.
    Trimmed,
    /// A part of the large entry is missing from the WAL index.
    Missing,
}

/// Large entries that are being reassembled from their parts.
#[derive(Default)]
pub(crate) struct Reassembly {
    /// Only the first `GATHERS_MAX` reassemblies make progress; the rest wait.
    pub(super) jobs: VecDeque<ReassemblyJob>,
    next_job: u64,
    /// The last turn stopped at [`GATHER_PARTS_PER_TURN`], so the next one has work even without an event.
    pub(super) has_more_work: bool,
}

impl Reassembly {
    /// The number of reassemblies, running or queued.
    pub(crate) fn jobs(&self) -> usize {
        self.jobs.len()
    }

    /// Whether the next turn can continue a reassembly without waiting for an event.
    pub(crate) fn has_more_work(&self) -> bool {
        self.has_more_work
    }
}

/// The payload of a WAL record, if the record is the large entry's part in `slot`.
pub(crate) fn part_payload(record: &[u8], slot: Slot) -> Option<&[u8]> {
    let (header, body) = split_value_record(record)?;
    (header.flags == PART && record_slot(&header) == slot).then_some(body)
}

impl Applier {
    /// Starts reassembling the large entry at `position` in the group's `indexes`, for the state machine.
    pub(super) fn reassemble_for_machine(&mut self, idx: GroupIdx, position: usize, groups: &mut Groups) {
        let group = &mut groups[idx];
        assert!(!group.delivery.replaying, "a group has one replay at a time");
        group.delivery.replaying = true;
        group.delivery.reassembling_from = Some(group.indexes.at(position).0);
        self.start_reassembly(idx, position, ReassemblyConsumer::Machine, groups);
    }

    /// Like [`Self::reassemble_for_machine`], for a reader.
    pub(crate) fn reassemble_for_reader(
        &mut self,
        idx: GroupIdx,
        position: usize,
        request: ReadRequest,
        cx: &mut Context,
        groups: &Groups,
        clients: &mut Clients,
    ) {
        let is_reader = |job: &&ReassemblyJob| matches!(job.consumer, ReassemblyConsumer::Reader(_));
        if self.reassembly.jobs.iter().filter(is_reader).count() >= LARGE_READS_MAX {
            return clients.send_response(request.reply, Err(ReadError::Overloaded), cx);
        }
        mark(Mark::LargeRead);
        self.start_reassembly(idx, position, ReassemblyConsumer::Reader(request), groups);
    }

    fn start_reassembly(&mut self, idx: GroupIdx, position: usize, consumer: ReassemblyConsumer, groups: &Groups) {
        let group = &groups[idx];
        let (first, index) = group.indexes.at(position);
        let last = Slot(first.0 + group.indexes.slots(first) - 1);
        debug_assert!(first < last, "a large entry has several parts");
        let number = self.reassembly.next_job;
        self.reassembly.next_job += 1;
        let job = ReassemblyJob {
            number,
            group: idx,
            index,
            first,
            last,
            next: first,
            bytes: Vec::new(),
            reading: false,
            consumer,
        };
        self.reassembly.jobs.push_back(job);
    }

    /// Appends a large entry's parts from memory, at most `parts_left` of them, or starts a WAL read for the next ones.
    pub(super) fn step_reassembly(
        &mut self,
        job: &mut ReassemblyJob,
        parts_left: &mut usize,
        groups: &Groups,
        storage: &mut Storage,
    ) -> ReassemblyStep {
        let group = &groups[job.group];
        let position = group.indexes.partition_point(|(slot, _)| *slot < job.first);
        if group.indexes.get(position) != Some((job.first, job.index)) {
            return if job.reading { ReassemblyStep::Pending } else { ReassemblyStep::Trimmed };
        }
        while !job.reading && job.next <= job.last {
            if *parts_left == 0 {
                self.reassembly.has_more_work = true;
                return ReassemblyStep::Pending;
            }
            let log = group.replica.log();
            if job.next > log.floor() {
                let entry = log.get(job.next).expect("chosen slots above the floor are in memory");
                let Body::Batch(payload) = &entry.value.body else { unreachable!("parts are batches") };
                payload.with_body(|body| job.bytes.extend_from_slice(body));
                job.next = job.next.next();
                *parts_left -= 1;
                continue;
            }
            // Slots above the log's floor (the last slot evicted from memory) may not be on disk yet.
            let end = job.last.min(log.floor()).min(Slot(job.next.0 + GATHER_PARTS_PER_TURN as u64 - 1));
            let locate = |slot| Some(storage.wal.index().get(group.ids.uid, slot)?.record());
            let Some(locations) = (job.next.0..=end.0).map(locate).collect::<Option<Vec<RecordPlace>>>() else {
                return ReassemblyStep::Missing;
            };
            mark(Mark::LargeFromLog);
            job.reading = true;
            storage.wal.read_disk(locations, ReadPurpose::Reassembly { group: job.group, number: job.number });
            return ReassemblyStep::Pending;
        }
        if job.reading { ReassemblyStep::Pending } else { ReassemblyStep::Done }
    }

    /// Delivers a reassembled large entry to its state machine or reader.
    pub(super) fn on_reassembled(
        &mut self,
        job: ReassemblyJob,
        cx: &mut Context,
        groups: &mut Groups,
        clients: &mut Clients,
        peers: &Peers,
        storage: &mut Storage,
    ) {
        assert!(!job.reading && job.next > job.last, "only complete entries are delivered");
        let ReassemblyJob { group: idx, index, last, bytes, consumer, .. } = job;
        let group = &mut groups[idx];
        match consumer {
            ReassemblyConsumer::Machine => {
                debug_assert!(group.delivery.replaying && group.delivery.reassembling_from.is_some());
                mark(Mark::LargeHandedOver);
                group.delivery.replaying = false;
                group.delivery.reassembling_from = None;
                let needed_index = group.delivery.machine_next;
                let large = Some((bytes.len() as u32).to_le_bytes());
                let delivery = Delivery { slot: last, first_index: index, needed_index, large, bytes };
                self.deliver(group, delivery, cx);
                self.replay_to_machine(idx, cx, groups, peers, storage);
            }
            ReassemblyConsumer::Reader(request) => {
                let next_index = group.apply.next_index;
                let is_sealed = group.apply.control().is_sealed();
                let entries = Entries { ends: [bytes.len() as u32].into(), bytes };
                let response = CommittedEntries { first_index: index, entries, next_index, parts: 0, is_sealed };
                clients.send_response(request.reply, Ok(response), cx);
            }
        }
    }

    /// Cancels the reassemblies of a removed group, and fails their readers with `error`.
    pub(crate) fn cancel_reassemblies(
        &mut self,
        idx: GroupIdx,
        error: &ReadError,
        cx: &mut Context,
        clients: &mut Clients,
    ) {
        let jobs = std::mem::take(&mut self.reassembly.jobs).into_iter();
        let (cancelled, others): (VecDeque<_>, _) = jobs.partition(|job| job.group == idx);
        self.reassembly.jobs = others;
        for job in cancelled {
            if let ReassemblyConsumer::Reader(request) = job.consumer {
                clients.send_response(request.reply, Err(error.clone()), cx);
            }
        }
    }
}

//! Reads of WAL records that are in flight.

use std::collections::HashMap;
use std::io::{self, ErrorKind};

use synod_core::{Slot, Value};
use synod_wal::ops::{DiskError, DiskOp, RecordPlace, UNCACHED_READ};
use synod_wal::recover::is_lost;

use super::Wal;
use super::background::BackgroundReads;
use super::read_ahead::ReadAhead;
use crate::protocol::v1::ReplyV1;
use crate::shard::clients::ClientLiveness;
use crate::shard::clients::replies::{ReadRequest, ReplyTo};
use crate::shard::group::Group;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;

/// Why a disk read was issued.
pub(crate) enum ReadPurpose {
    /// Chosen values for a lagging replica. The response continues with the `cached` values.
    Learn { group: GroupIdx, peer: PeerIdx, cached: Vec<(Slot, Value<Payload>)> },
    /// Entries for a reader, which has not requested the first `skip` entries of the first batch.
    Entries { group: GroupIdx, request: ReadRequest, skip: usize },
    /// Entries that a reader is expected to request next.
    Ahead { locations: Vec<RecordPlace> },
    /// Entries for the group's state machine.
    StateMachine { group: GroupIdx, slots: Vec<(Slot, u64)> },
    /// Parts of a large entry being reassembled.
    Reassembly { group: GroupIdx, number: u64 },
    /// Records of a group that is migrating to another shard.
    Migration { group: GroupIdx },
    /// Live records of the oldest segment, for compaction.
    Compaction,
    /// The apply state at the start of a group's log, for a lagging replica.
    /// With `or_newest`, the newest state stands in for an unusable record.
    BaseState { group: GroupIdx, peer: PeerIdx, or_newest: bool },
    /// A value that may not be chosen, for a peer's repair.
    Doubtful { group: GroupIdx, peer: PeerIdx },
    /// Values for a peer's holes.
    Copies { group: GroupIdx, peer: PeerIdx },
    /// The values of a hole, to count their entries.
    Unindexed { group: GroupIdx },
    /// Records that are only verified.
    Scrub,
    /// A damaged record, in case the fault was transient.
    Reread { group: GroupIdx },
    /// One part of a large entry for a client. `response` still lacks the part's bytes.
    Part { group: GroupIdx, slot: Slot, response: ReplyV1, client: ClientLiveness, reply: ReplyTo<ReplyV1> },
}

impl ReadPurpose {
    pub(crate) fn group(&self) -> Option<GroupIdx> {
        match self {
            Self::Learn { group, .. }
            | Self::Entries { group, .. }
            | Self::StateMachine { group, .. }
            | Self::Reassembly { group, .. }
            | Self::Part { group, .. }
            | Self::Migration { group }
            | Self::Reread { group }
            | Self::Doubtful { group, .. }
            | Self::Copies { group, .. }
            | Self::Unindexed { group }
            | Self::BaseState { group, .. } => Some(*group),
            Self::Compaction | Self::Scrub | Self::Ahead { .. } => None,
        }
    }
}

/// A record whose read has shown damage.
pub(crate) struct FailedRead<'a> {
    pub(crate) location: RecordPlace,
    pub(crate) error: &'a DiskError,
}

/// Whether a failed read shows lost data, as opposed to a shortage of descriptors or memory.
pub(crate) fn is_damage(error: &DiskError) -> bool {
    matches!(error.kind, ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::NotFound)
        || error.errno.is_some_and(|errno| is_lost(&io::Error::from_raw_os_error(errno)))
}

#[derive(Default)]
pub(super) struct DiskReads {
    /// Disk reads in flight, by request id.
    pub(super) in_flight: HashMap<u64, ReadPurpose>,
    /// The locations that each of those reads asked for.
    locations: HashMap<u64, Vec<RecordPlace>>,
    /// The id of the last disk read.
    pub(super) last_request_id: u64,
    pub(super) ahead: Vec<ReadAhead>,
    background: BackgroundReads,
}

impl Wal {
    /// The purpose of a read that has completed, unless its group was removed meanwhile.
    pub(crate) fn finish_read(&mut self, request: u64) -> Option<ReadPurpose> {
        self.disk_reads.background.on_completed(request);
        self.disk_reads.in_flight.remove(&request)
    }

    /// The records that a read has newly found damaged.
    pub(crate) fn damaged_records<'a>(
        &mut self,
        request: u64,
        result: &'a [Result<Vec<u8>, DiskError>],
    ) -> Vec<FailedRead<'a>> {
        let mut damaged = Vec::new();
        let Some(locations) = self.disk_reads.locations.remove(&request) else { return damaged };
        for (location, record) in locations.into_iter().zip(result) {
            if let Err(error) = record
                && is_damage(error)
                && !matches!(self.disk_reads.in_flight.get(&request), Some(ReadPurpose::Reread { .. }))
            {
                damaged.push(FailedRead { location, error });
            }
        }
        damaged
    }

    /// The purposes of the reads in flight.
    pub(crate) fn reads(&self) -> impl ExactSizeIterator<Item = &ReadPurpose> {
        self.disk_reads.in_flight.values()
    }

    /// Drops the reads in flight, so that their callers see that no response will come.
    pub(crate) fn abandon_reads(&mut self) {
        self.disk_reads.in_flight.clear();
        self.disk_reads.ahead.clear();
    }

    /// Cancels the reads of a group that is removed.
    pub(crate) fn take_reads(&mut self, idx: GroupIdx) -> Vec<ReadPurpose> {
        let cancelled = self.disk_reads.in_flight.extract_if(|_, purpose| purpose.group() == Some(idx));
        cancelled.map(|(_, purpose)| purpose).collect()
    }

    /// Queues a read of the records at these locations.
    pub(crate) fn read_disk(&mut self, locations: Vec<RecordPlace>, purpose: ReadPurpose) {
        self.disk_reads.last_request_id += 1;
        let hint = if matches!(purpose, ReadPurpose::Scrub) { UNCACHED_READ } else { 0 };
        let request = self.disk_reads.last_request_id | hint;
        // Commits wait for the other reads, except those for catch-up, which the lagging replica throttles.
        let is_background = matches!(
            purpose,
            ReadPurpose::Entries { .. } | ReadPurpose::Ahead { .. } | ReadPurpose::Part { .. } | ReadPurpose::Scrub
        );
        self.disk_reads.in_flight.insert(request, purpose);
        self.disk_reads.locations.insert(request, locations.clone());
        if is_background {
            self.disk_reads.background.push(request, locations);
        } else {
            self.disk_ops.push(DiskOp::Read { request, places: locations });
        }
    }

    /// Passes the new operations to the disk, and then the background reads that are due.
    pub(crate) fn drain_disk_ops(&mut self, now_ns: u64, mut submit: impl FnMut(DiskOp)) {
        let oldest = self.oldest_generation();
        let mut pass = |op| {
            self.disk_reads.background.release_before(&op, &mut submit);
            submit(op);
        };
        while let Some(op) = self.superblock.next_released() {
            pass(op);
        }
        if !self.disk_ops.is_empty() {
            for op in self.disk_ops.drain(..) {
                if let Some(op) = self.superblock.admit(op, oldest) {
                    pass(op);
                }
            }
        }
        self.disk_reads.background.release(!self.frames.in_flight.is_empty(), now_ns, &mut submit);
    }

    /// When a background read is due.
    pub(crate) fn next_read_ns(&self) -> u64 {
        self.disk_reads.background.due_ns()
    }

    /// The evicted slots from position `start` in the group's `indexes`, up to about `bytes_max`, and their WAL
    /// locations. Stops at a large entry, and at the floor, above which slots may not be on disk yet.
    pub(crate) fn locations_from(
        &self,
        group: &Group,
        start: usize,
        bytes_max: usize,
    ) -> (Vec<(Slot, u64)>, Vec<RecordPlace>) {
        let bytes_max = bytes_max / usize::from(group.records.expansion.max(1));
        let mut slots = Vec::new();
        let mut locations = Vec::new();
        let mut bytes = 0;
        for (slot, first) in group.indexes.iter_from(start) {
            if slot > group.replica.log().floor() || group.indexes.slots(slot) > 1 {
                break;
            }
            let Some(location) = self.index.get(group.ids.uid, slot.0) else { break };
            bytes += location.bytes as usize;
            if bytes > bytes_max && !slots.is_empty() {
                break;
            }
            slots.push((slot, first));
            locations.push(location.record());
        }
        (slots, locations)
    }
}

//! Builds the responses to log reads, from memory or from WAL records, and tracks the readers that wait for entries.
//!
//! Invariants:
//! - Slots above the log's floor are read from memory, because they may not be on disk yet.
//! - `WaitingReads::waiters` counts the waiting reads of all groups, and is at most `LOG_READS_MAX`.

use smallvec::SmallVec;
use synod_core::{Body, Slot};
use synod_wal::ops::DiskError;

use super::Reads;
use crate::api::batch::Entries;
use crate::api::reads::{CommittedEntries, ReadError};
use crate::protocol::v1::ReplyV1;
use crate::shard::apply::reassembly::part_payload;
use crate::shard::clients::Clients;
use crate::shard::clients::replies::{ReadRequest, ReplyTo};
use crate::shard::clients::sending::UNCOUNTED_BYTES;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::storage::Storage;
use crate::shard::storage::wal::batches::append_stored;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::state::compression;
use crate::state::group_idx::GroupIdx;

/// A shard's tailing reads.
#[derive(Default)]
pub(crate) struct WaitingReads {
    /// Groups with waiting readers. Some may be listed more than once, or have none left.
    pub(super) waiting: Vec<GroupIdx>,
    /// The number of waiting readers.
    pub(super) waiters: usize,
}

impl Reads {
    /// Takes the reads that are waiting for a group's new entries.
    pub(crate) fn take_waiters(&mut self, idx: GroupIdx) -> Vec<ReadRequest> {
        let waiters = std::mem::take(&mut self.groups[idx].waiters);
        assert!(waiters.len() <= self.tailing.waiters);
        self.tailing.waiters -= waiters.len();
        waiters
    }

    /// Fails the readers of a removed group, and cancels its disk reads.
    pub(crate) fn forget_reads(
        &mut self,
        idx: GroupIdx,
        waiters: Vec<ReadRequest>,
        error: &ReadError,
        cx: &mut Context,
        clients: &mut Clients,
        storage: &mut Storage,
    ) {
        let mut requests = Vec::new();
        for purpose in storage.cancel_reads(idx) {
            match purpose {
                ReadPurpose::Entries { request, .. } => requests.push(request),
                ReadPurpose::Part { reply, .. } => {
                    clients.send_response(reply, ReplyV1::Failed { text: error.to_string() }, cx)
                }
                ReadPurpose::Learn { .. } | ReadPurpose::StateMachine { .. } | ReadPurpose::Reassembly { .. } => {}
                ReadPurpose::Migration { .. } | ReadPurpose::BaseState { .. } | ReadPurpose::Compaction => {}
                ReadPurpose::Ahead { .. }
                | ReadPurpose::Scrub
                | ReadPurpose::Reread { .. }
                | ReadPurpose::Doubtful { .. }
                | ReadPurpose::Unindexed { .. }
                | ReadPurpose::Copies { .. } => {}
            }
        }
        for request in requests.into_iter().chain(waiters) {
            clients.send_response(request.reply, Err(error.clone()), cx);
        }
        self.tailing.waiting.retain(|other| *other != idx);
    }
}

/// Responds with a part of a large entry that was read from the WAL.
pub(crate) fn on_part_read(
    slot: Slot,
    response: ReplyV1,
    reply: ReplyTo<ReplyV1>,
    result: Vec<Result<Vec<u8>, DiskError>>,
    cx: &mut Context,
    clients: &mut Clients,
) {
    let mismatch = || ReadError::Disk("a record does not match the WAL index".into());
    let body = match result.into_iter().next() {
        Some(Ok(record)) => part_payload(&record, slot).map(<[u8]>::to_vec).ok_or_else(mismatch),
        Some(Err(error)) => Err(ReadError::Disk(error.to_string())),
        None => Err(mismatch()),
    };
    let response = match (body, response) {
        (Ok(bytes), ReplyV1::Part { index, part, parts, next_index, .. }) => {
            ReplyV1::Part { index, part, parts, next_index, bytes }
        }
        (Ok(_), response) => response,
        (Err(error), _) => ReplyV1::Failed { text: error.to_string() },
    };
    clients.send_response(reply, response, cx);
}

/// Reads entries from memory, from position `start` in the group's `indexes`: at least one batch, and more while they
/// fit.
pub(super) fn read_memory(group: &Group, start: usize, request: &ReadRequest) -> Result<CommittedEntries, ReadError> {
    let slots = group.indexes.iter_from(start).take_while(|(slot, _)| group.indexes.slots(*slot) == 1);
    let mut batches = SmallVec::<_, 4>::new();
    let mut bytes = 0;
    for (slot, first) in slots {
        let Some(entry) = group.replica.log().get(slot) else { break };
        let Body::Batch(payload) = &entry.value.body else { unreachable!("only batches have indexes") };
        let batch_bytes = payload.with_body(compression::plain_bytes);
        if !batches.is_empty() && bytes + batch_bytes > request.bytes_max {
            break;
        }
        batches.push((payload, first));
        bytes += batch_bytes;
    }
    // A buffer that grows batch by batch would copy the entries twice.
    let mut entries = Entries::new();
    entries.bytes.reserve_exact(bytes);
    for (payload, first) in batches {
        let skip = request.from_index.saturating_sub(first) as usize;
        payload.with_body(|body| append_stored(&mut entries, body, skip))?;
    }
    Ok(response_to(request, entries, group))
}

/// Whether the entries from position `start` in the group's `indexes` to the log's end are in memory, and make a short
/// response.
pub(super) fn is_short_tail(group: &Group, start: usize) -> bool {
    let log = group.replica.log();
    let mut bytes = 0;
    for (slot, _) in group.indexes.iter_from(start) {
        if slot <= log.floor() {
            return false;
        }
        let Some(Body::Batch(payload)) = log.get(slot).map(|entry| &entry.value.body) else { return false };
        bytes += payload.with_body(compression::plain_bytes);
        if bytes > UNCOUNTED_BYTES {
            return false;
        }
    }
    true
}

/// The response to a read that found these entries.
pub(crate) fn response_to(request: &ReadRequest, entries: Entries, group: &Group) -> CommittedEntries {
    let next_index = group.apply.next_index;
    let is_sealed = group.apply.control().is_sealed();
    CommittedEntries { first_index: request.from_index, entries, next_index, parts: 0, is_sealed }
}

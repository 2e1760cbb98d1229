//! The source shard's side of a migration.

use synod_core::Slot;
use synod_wal::ops::{DiskError, RecordPlace};
use synod_wal::record::RecordHeader;

use super::{MigrationBody, RECORDS_BYTES_MAX, migration_message};
use crate::api::outcome::GroupId;
use crate::codec::persist::{READABLE_RUNS_MAX, base_of, base_record, kept_header, page_record, readable_record};
use crate::codec::wire::record_slot;
use crate::shard::catalog::Catalog;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::shard::storage::wal::records::{split_record, split_value_record};
use crate::state::group_idx::GroupIdx;
use crate::state::holes::UNINDEXED;

/// An outgoing migration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Departing {
    pub(super) idx: GroupIdx,
    pub(super) to: usize,
    pub(super) number: u64,
    pub(super) stage: DepartureStage,
    /// When the migration last made progress.
    pub(super) progress_ns: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DepartureStage {
    /// Waiting for the group's WAL writes and its state machine to finish.
    Draining,
    /// The checkpoint at this slot is being opened for the target shard.
    Exporting { slot: Slot },
    /// Records are being read, from slot `next` on.
    Reading { next: Slot },
    /// Waiting for the target to persist the last message.
    Waiting(Unsent),
    /// All of the group's records were sent to the target shard.
    Sent,
}

/// The beginnings of the parts of a group that are still to be sent, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unsent {
    slot: Slot,
    /// The index from which on requests are remembered.
    request: u64,
    /// The number of a run of indexes.
    run: usize,
}

impl Unsent {
    pub(super) fn from_slot(slot: Slot) -> Self {
        Self { slot, request: 0, run: 0 }
    }
}

impl Catalog {
    pub(super) fn take_departing(&mut self, id: GroupId, number: u64) -> Option<Departing> {
        if self.migrations.departing.get(&id)?.number != number {
            return None;
        }
        self.migrations.departing.remove(&id)
    }

    /// Sets the stage of an outgoing migration, and restarts its timeout.
    pub(super) fn set_stage(&mut self, id: GroupId, stage: DepartureStage, cx: &Context) {
        if let Some(departing) = self.migrations.departing.get_mut(&id) {
            departing.stage = stage;
            departing.progress_ns = cx.now_ns;
        }
    }

    /// The outgoing migration of the group at this index.
    pub(crate) fn departing_at(&self, idx: GroupIdx) -> Option<(GroupId, Departing)> {
        let (id, departing) = self.migrations.departing.iter().find(|(_, departing)| departing.idx == idx)?;
        Some((*id, *departing))
    }

    pub(super) fn send_to_new_shard(&mut self, id: GroupId, body: MigrationBody, cx: &Context) {
        let Departing { to, number, .. } = self.migrations.departing[&id];
        self.mail.post(to, migration_message(id, number, body, cx));
    }

    /// Sends the next records, now that the target shard has persisted the previous ones.
    pub(super) fn send_next_records(
        &mut self,
        id: GroupId,
        number: u64,
        cx: &Context,
        groups: &Groups,
        storage: &mut Storage,
    ) {
        let departing = self.migrations.departing.get(&id).filter(|departing| departing.number == number).copied();
        let Some(Departing { idx, stage: DepartureStage::Waiting(unsent), .. }) = departing else { return };
        let group = &groups[idx];
        let next = storage.wal.next_stored(group, unsent.slot);
        let reclaimed_to = groups[idx].retention.reclaimed_to;
        if next <= group.replica.log().last() {
            let locations = storage.wal.index().range(group.ids.uid, next.0, RECORDS_BYTES_MAX);
            let mut locations: Vec<RecordPlace> = locations.map(|(_, location)| location.record()).collect();
            if locations.is_empty() {
                return self.request_abort(id, format!("slot {next} is not in the WAL index"), cx);
            }
            // Include the apply state before the first record, for lagging replicas.
            if unsent.slot == reclaimed_to.next()
                && let Some(base) = group.anchor_at(reclaimed_to)
            {
                locations.insert(0, base.location);
            }
            self.set_stage(id, DepartureStage::Reading { next }, cx);
            storage.wal.read_disk(locations, ReadPurpose::Migration { group: idx });
            return;
        }
        // Recovery does not apply the copied slots again, so it finds their requests only in pages.
        let span = group.apply.request_span();
        if let Some(page) =
            group.requests.page(unsent.request.max(span.start)..span.end, storage.pages.page_requests_max(&storage.wal))
        {
            let records = vec![page_record(group.ids.uid, &page)];
            self.set_stage(id, DepartureStage::Waiting(Unsent { request: page.indexes.end, ..unsent }), cx);
            return self.send_to_new_shard(id, MigrationBody::Records { records, last: false }, cx);
        }
        let runs = group.indexes.iter_from(unsent.run).take(READABLE_RUNS_MAX);
        let runs: Vec<_> = runs.map(|(slot, index)| (slot, group.indexes.slots(slot), index)).collect();
        let records = vec![readable_record(group.ids.uid, reclaimed_to, &runs)];
        let run = unsent.run + runs.len();
        let last = run == group.indexes.len();
        let stage = if last { DepartureStage::Sent } else { DepartureStage::Waiting(Unsent { run, ..unsent }) };
        self.set_stage(id, stage, cx);
        self.send_to_new_shard(id, MigrationBody::Records { records, last }, cx);
    }

    /// Asks the target shard to abort the migration, unless the commit has begun.
    pub(super) fn request_abort(&mut self, id: GroupId, reason: String, cx: &Context) {
        tracing::error!(group = id, reason, "migration failed");
        self.send_to_new_shard(id, MigrationBody::Abort { reason }, cx);
    }

    /// Sends the records that were read from the WAL to the target shard.
    pub(crate) fn on_departure_read(
        &mut self,
        idx: GroupIdx,
        result: Vec<Result<Vec<u8>, DiskError>>,
        cx: &Context,
        groups: &Groups,
    ) {
        let Some((id, Departing { stage: DepartureStage::Reading { mut next }, .. })) = self.departing_at(idx) else {
            return;
        };
        let uid = groups[idx].ids.uid;
        let mut records: Vec<(RecordHeader, Vec<u8>)> = Vec::new();
        for record in result {
            let record = match record {
                Ok(record) => record,
                Err(error) => return self.request_abort(id, error.to_string(), cx),
            };
            if let Some((header, body)) = split_record(&record)
                && header.uid == uid
                && split_value_record(&record).is_none()
                && let Some((state, known)) = base_of(&header, body)
            {
                records.push(base_record(uid, &state, known));
                continue;
            }
            let found =
                split_value_record(&record).filter(|(header, _)| header.uid == uid && record_slot(header) == next);
            let Some((header, body)) = found else {
                return self.request_abort(id, format!("the record of slot {next} does not match the WAL index"), cx);
            };
            let is_in_hole = groups[idx].retention.holes.contains(next);
            records.push((if is_in_hole { kept_header(&header, UNINDEXED) } else { header }, body.to_vec()));
            next = next.next();
        }
        self.set_stage(id, DepartureStage::Waiting(Unsent::from_slot(next)), cx);
        self.send_to_new_shard(id, MigrationBody::Records { records, last: false }, cx);
    }
}

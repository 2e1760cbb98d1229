//! Closes a hole of which the replica has all values, but not their indexes.
//!
//! A value adds all of its entries to the log, or none. So if the values have just as many entries as the hole lacks,
//! each has taken effect, and counting gives the indexes without a replay.

use std::ops::Range;

use synod_core::Slot;
use synod_wal::ops::DiskError;
use synod_wal::record::RecordHeader;

use super::Repairs;
use crate::api::outcome::NodeId;
use crate::codec::persist::kept_header;
use crate::codec::wire::record_slot;
use crate::shard::group::Group;
use crate::shard::storage::wal::Wal;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::shard::storage::wal::records::split_value_record;
use crate::state::holes::entries_in;
use crate::state::kind::BatchKind;
use crate::state::payload::{BATCH, BatchHeader, PART};

/// The limit on the bytes that one attempt reads into memory.
const BYTES_MAX: u64 = 64 << 20;

/// Reads the values of each hole that lacks none.
pub(super) fn read_unindexed(group: &Group, wal: &mut Wal) {
    let mut budget = BYTES_MAX;
    for hole in group.retention.holes.iter() {
        let stored = hole.map(|slot| Some(wal.index().get(group.ids.uid, slot)?.record()));
        let Some(locations) = stored.collect::<Option<Vec<_>>>() else { continue };
        if let Some(left) = budget.checked_sub(locations.iter().map(|location| u64::from(location.bytes)).sum()) {
            budget = left;
            wal.read_disk(locations, ReadPurpose::Unindexed { group: group.idx });
        }
    }
}

impl Repairs {
    /// Completes [`read_unindexed`] for one hole. `node` is this node.
    pub(crate) fn on_unindexed_read(
        &mut self,
        node: NodeId,
        result: &[Result<Vec<u8>, DiskError>],
        group: &Group,
        wal: &mut Wal,
    ) {
        let records = result.iter().map(|record| split_value_record(record.as_ref().ok()?));
        let Some(records) = records.collect::<Option<Vec<_>>>() else { return };
        let headers = Vec::from_iter(records.iter().map(|(header, _)| *header));
        let Some(first_indexes) = missing_entries(&headers, group).and_then(|missing| count(&headers, missing)) else {
            return;
        };
        for ((header, body), first_index) in records.into_iter().zip(first_indexes) {
            self.offer_for_hole(node, &kept_header(&header, first_index), body, group, wal);
        }
    }
}

/// The entries of exactly these values; `None` unless they are a whole hole with known bounds.
fn missing_entries(headers: &[RecordHeader], group: &Group) -> Option<Range<u64>> {
    let first = record_slot(headers.first()?).0;
    let slots = first..first + headers.len() as u64;
    let is_own = |(header, slot): (&RecordHeader, u64)| header.uid == group.ids.uid && record_slot(header).0 == slot;
    let mut holes = group.retention.holes.iter().skip_while(|hole| hole.start < first);
    if !headers.iter().zip(slots.clone()).all(is_own) || holes.next()? != slots {
        return None;
    }
    // Two holes without an entry between them share a stand-in.
    let next_listed = group.indexes.get(group.indexes.partition_point(|(slot, _)| slot.0 < slots.end));
    if holes.next().is_some_and(|next| next_listed.is_none_or(|(slot, _)| Slot(next.start) < slot)) {
        return None;
    }
    let entries = entries_in(slots, &group.indexes, group.apply.next_index);
    // A restore skips from index 1 to that of its first entry.
    if entries.start == 1 && group.apply.has_backup() { None } else { Some(entries) }
}

/// The first index of each of these consecutive values, or 0; `None` unless their entries are exactly these.
fn count(headers: &[RecordHeader], entries: Range<u64>) -> Option<Vec<u64>> {
    let mut first_indexes = Vec::with_capacity(headers.len());
    let mut next_index = entries.start;
    let mut is_in_entry = false;
    for header in headers {
        let batch = matches!(header.flags, BATCH | PART).then(|| BatchHeader::of(header));
        is_in_entry = batch.and_then(|batch| batch.part).is_some_and(|part| !part.is_last());
        let added = match batch.map(|batch| (batch.kind(), batch.entries)) {
            Some((BatchKind::Command(_) | BatchKind::Log(_) | BatchKind::Backup(_) | BatchKind::Catalog(_), _))
            | None => 0,
            Some(_) if is_in_entry => 0,
            Some((_, entries)) => u64::from(entries),
        };
        first_indexes.push(if added > 0 { next_index } else { 0 });
        next_index += added;
    }
    // A large entry that ends after the hole is among `entries` too.
    (next_index == entries.end && !is_in_entry).then_some(first_indexes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_get_indexes_only_if_all_have_taken_effect() {
        let batch = |entries| RecordHeader { flags: BATCH, entries, ..RecordHeader::default() };
        let values = [batch(2), RecordHeader { flags: !(BATCH | PART), ..batch(0) }, batch(3)];
        assert_eq!(count(&values, 10..15), Some(vec![10, 0, 12]));
        assert_eq!([count(&values, 10..13), count(&values, 10..16)], [None, None]);
    }
}

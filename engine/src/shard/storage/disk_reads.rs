//! Reads of WAL records that are in flight.

use std::collections::HashMap;

use synod_core::Slot;
use synod_wal::ops::{DiskOp, RecordPlace};

use super::Storage;
use crate::shard::group::Group;
use crate::shard::request::Purpose;
use crate::state::group_idx::GroupIdx;

#[derive(Default)]
pub(crate) struct DiskReads {
    /// Disk reads in flight, by request id.
    pub(super) under_way: HashMap<u64, Purpose>,
    /// The id of the last disk read.
    pub(super) last: u64,
}

impl Storage {
    /// The purpose of a read that has completed, unless its group was removed meanwhile.
    pub(crate) fn finish_read(&mut self, request: u64) -> Option<Purpose> {
        self.disk_reads.under_way.remove(&request)
    }

    /// Cancels the reads for a group that is removed.
    pub(crate) fn cancel_reads(&mut self, at: GroupIdx) -> Vec<Purpose> {
        let cancelled = self.disk_reads.under_way.extract_if(|_, purpose| purpose.group() == Some(at));
        cancelled.map(|(_, purpose)| purpose).collect()
    }

    pub(crate) fn read_disk(&mut self, places: Vec<RecordPlace>, purpose: Purpose) {
        self.disk_reads.last += 1;
        let request = self.disk_reads.last;
        self.disk_reads.under_way.insert(request, purpose);
        self.disk_ops.push(DiskOp::Read { request, places });
    }

    /// The evicted slots from position `start` in the group's `indexes`, up to about `bytes_max`, and their WAL
    /// locations. Stops at a large entry, and at the floor, above which slots may not be on disk yet.
    pub(crate) fn places_from(
        &self,
        group: &Group,
        start: usize,
        bytes_max: usize,
    ) -> (Vec<(Slot, u64)>, Vec<RecordPlace>) {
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

    #[cfg(feature = "simulation")]
    pub(crate) fn reads_in_flight(&self) -> usize {
        self.disk_reads.under_way.len()
    }
}

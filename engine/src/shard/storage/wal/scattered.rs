//! Keeps small records that lie scattered among bulk records in memory, for [compaction](crate::shard::storage::compaction).
//!
//! A light group retains its entries for much longer than its bulk neighbours do, so compaction copies all of them.
//! Each would cost a disk read, which delays the commits behind it. The copies are adjacent, and so cheap to read again.
//!
//! Invariant: a record is found by its WAL location, whose bytes never change.

use std::collections::VecDeque;

use synod_wal::PAGE_BYTES;
use synod_wal::ops::RecordPlace;

use super::position::WalPosition;
use crate::marks::{Mark, mark};

/// The records and their locations take at most the cache's size divided by this.
const CACHE_DIVISOR: usize = 16;
/// A record is kept only after this many times its size in large records, so that copying costs little.
const BULK_PER_BYTE: usize = 16;
/// At most this many bytes of earlier large records count.
const BULK_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
struct KeptRecord {
    position: WalPosition,
    bytes: Box<[u8]>,
}

/// The memory that a kept record takes.
fn footprint(record: &[u8]) -> usize {
    record.len() + size_of::<KeptRecord>()
}

#[derive(Default, Debug)]
pub(super) struct ScatteredRecords {
    /// In WAL order.
    records: VecDeque<KeptRecord>,
    bytes: usize,
    /// The bytes of recent large records that no kept record has used up.
    bulk_bytes: usize,
}

impl ScatteredRecords {
    /// Considers a value's record at a WAL location. When memory is used up, the older records stay: compaction needs
    /// those first.
    #[inline]
    pub(super) fn offer(&mut self, position: WalPosition, record: &[u8], cache_bytes: usize) {
        if record.len() > PAGE_BYTES {
            self.bulk_bytes = (self.bulk_bytes + record.len()).min(BULK_BYTES_MAX);
        } else if let Some(rest) = self.bulk_bytes.checked_sub(BULK_PER_BYTE * record.len())
            && self.bytes + footprint(record) <= cache_bytes / CACHE_DIVISOR
        {
            debug_assert!(self.records.back().is_none_or(|last| last.position < position), "records come in WAL order");
            self.records.push_back(KeptRecord { position, bytes: record.into() });
            self.bulk_bytes = rest;
            self.bytes += footprint(record);
        }
    }

    pub(super) fn get(&self, location: &RecordPlace) -> Option<&[u8]> {
        let found = self.records.binary_search_by_key(&WalPosition::start_of(*location), |kept| kept.position);
        let record = &self.records[found.ok()?].bytes;
        mark(Mark::CompactedFromMemory);
        Some(record)
    }

    /// Drops the records of a reclaimed segment.
    pub(super) fn forget(&mut self, generation: u64) {
        let count = self.records.partition_point(|kept| kept.position.generation <= generation);
        self.bytes -= self.records.drain(..count).map(|kept| footprint(&kept.bytes)).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers a large record and 100 small ones in a segment, and returns how many of them are kept.
    fn kept(scattered: &mut ScatteredRecords, generation: u64, large_bytes: usize) -> usize {
        let cache_bytes = CACHE_DIVISOR * 150 * footprint(&[0; 128]);
        scattered.offer(WalPosition { generation, offset: 0 }, &vec![0; large_bytes], cache_bytes);
        for number in 1..=100 {
            scattered.offer(WalPosition { generation, offset: number.into() }, &[number; 128], cache_bytes);
        }
        let get = |number: u8| scattered.get(&RecordPlace { generation, offset: number.into(), bytes: 128 });
        (1..=100).filter(|number| get(*number).inspect(|record| assert_eq!(**record, [*number; 128])).is_some()).count()
    }

    #[test]
    fn small_records_are_kept_only_beside_large_ones_and_within_the_limit() {
        let scattered = &mut ScatteredRecords::default();
        let counts = [(1, PAGE_BYTES), (2, 64 << 10), (3, 1 << 20), (4, 1 << 20)]
            .map(|(generation, large_bytes)| kept(scattered, generation, large_bytes));
        assert_eq!(counts, [0, 32, 100, 18]);
        scattered.forget(2);
        assert_eq!(kept(scattered, 5, 1 << 20), 32);
    }
}

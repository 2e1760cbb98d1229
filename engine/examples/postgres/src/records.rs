//! Splits WAL into records, as PostgreSQL's `xlog_internal.h` and `xlogrecord.h` define them.

use bytes::Buf;

use crate::wal::Position;
use crate::{Error, Result};

const PAGE_BYTES: u64 = 8192;
const PAGE_HEADER_BYTES: u64 = 24;
const SEGMENT_HEADER_BYTES: u64 = 40;
/// A flag of a page's header.
const CONTINUES_RECORD: u16 = 1;
const RECORD_HEADER_BYTES: usize = 24;

pub(crate) enum Record {
    /// The bytes that `pg_control` has a copy of.
    Checkpoint(Vec<u8>),
    /// The end of the base backup that began at this position.
    BackupEnd(u64),
    /// The server has restarted with other limits.
    Limits(Limits),
    /// The server has restarted with `wal_level = minimal`, and so logs too little for a recovery.
    MinimalWal,
    Other,
}

/// The values of [`LIMITS`].
pub(crate) type Limits = [u32; 5];

/// The settings that a recovering server needs at least as high as its primary had them, and their defaults.
pub(crate) const LIMITS: [(&str, u32); 5] = [
    ("max_connections", 100),
    ("max_worker_processes", 8),
    ("max_wal_senders", 10),
    ("max_prepared_transactions", 0),
    ("max_locks_per_transaction", 64),
];

pub(crate) struct Records<F> {
    /// The end of the last complete record.
    pub(crate) position: Position,
    read_segment: F,
    /// The start and the bytes of the segment that was read last.
    segment: (Option<u64>, Vec<u8>),
}

impl<F: AsyncFnMut(Position) -> Result<Vec<u8>>> Records<F> {
    pub(crate) fn new(position: Position, read_segment: F) -> Self {
        Self { position, read_segment, segment: (None, Vec::new()) }
    }

    /// The next record, or `None` if the WAL ends before that record does.
    pub(crate) async fn next(&mut self) -> Result<Option<Record>> {
        let (mut lsn, mut record, segment_bytes) = (self.position.lsn, Vec::new(), self.position.segment_bytes.into());
        // A record begins with its length.
        let missing = |record: &[u8]| match record.first_chunk() {
            Some(length) => u64::from(u32::from_ne_bytes(*length)).saturating_sub(record.len() as u64),
            None => 4,
        };
        while missing(&record) > 0 {
            if lsn.is_multiple_of(PAGE_BYTES) {
                let Some(mut flags) = self.bytes(lsn + 2, 2).await? else { return Ok(None) };
                // After a crash, PostgreSQL abandons an incomplete record and continues on the next page.
                if flags.get_u16_ne() & CONTINUES_RECORD == 0 {
                    record.clear();
                }
                lsn += if lsn.is_multiple_of(segment_bytes) { SEGMENT_HEADER_BYTES } else { PAGE_HEADER_BYTES };
            }
            let count = missing(&record).min(PAGE_BYTES - lsn % PAGE_BYTES);
            let Some(part) = self.bytes(lsn, count).await? else { return Ok(None) };
            record.extend_from_slice(part);
            lsn += count;
        }
        let is_intact = |(header, body): &(&[u8], &[u8])| {
            crc32c::crc32c_append(crc32c::crc32c(body), &header[..20]) == (&header[20..]).get_u32_ne()
        };
        let parts = record.split_at_checked(RECORD_HEADER_BYTES).filter(is_intact);
        let (header, body) = parts.ok_or(Error::NoRecord(self.position.lsn))?;
        self.position.lsn = lsn.next_multiple_of(8);
        // Resource manager 0 is the WAL's own. The data of these records follows a tag and a length.
        let (manager, kind, mut data) = (header[17], header[16] >> 4, body.get(2..).unwrap_or_default());
        Ok(Some(match (manager, kind) {
            (0, 0 | 1) => Record::Checkpoint(data.to_vec()),
            // A segment switch: the rest is padding.
            (0, 4) => {
                self.position.lsn = lsn.next_multiple_of(segment_bytes);
                Record::Other
            }
            (0, 5) => Record::BackupEnd(data.get_u64_ne()),
            (0, 6) => {
                let limits = LIMITS.map(|_| data.get_u32_ne());
                let wal_level = data.get_u32_ne();
                if wal_level == 0 { Record::MinimalWal } else { Record::Limits(limits) }
            }
            _ => Record::Other,
        }))
    }

    async fn bytes(&mut self, lsn: u64, count: u64) -> Result<Option<&[u8]>> {
        let start = Position { lsn, ..self.position }.segment_start();
        if self.segment.0 != Some(start.lsn) {
            self.segment = (Some(start.lsn), (self.read_segment)(start).await?);
        }
        let offset = (lsn - start.lsn) as usize;
        Ok(self.segment.1.get(offset..offset + count as usize))
    }
}

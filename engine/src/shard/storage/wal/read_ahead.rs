//! Read-ahead for readers that are far behind: the disk reads the next entries while a reader handles its response.
//!
//! Invariants:
//! - Entries that were read ahead serve only a read of exactly the same WAL locations. A location's content never
//!   changes, so nothing needs invalidation when a log is trimmed or compacted, or a group leaves the shard.
//! - There are at most `READS_AHEAD_MAX` such reads, each of at most `READ_BYTES_MAX` bytes or one batch.

use synod_wal::ops::{DiskError, RecordPlace};

use super::Wal;
use super::batches::{entries_of, expansion_of};
use super::disk_reads::ReadPurpose;
use crate::api::batch::Entries;
use crate::api::limits::READ_BYTES_MAX;

/// Maximum reads ahead per shard. Further readers wait for the disk.
const READS_AHEAD_MAX: usize = 8;
/// Entries that no reader has requested within this time are dropped.
const EXPIRY_NS: u64 = 1_000_000_000;

/// WAL records that a reader is expected to request next.
pub(super) struct ReadAhead {
    locations: Vec<RecordPlace>,
    state: State,
}

enum State {
    InFlight { request: u64 },
    Ready { entries: Entries, expansion: u8, until_ns: u64 },
}

impl Wal {
    /// Starts to read the batches at these locations, unless too many reads ahead exist.
    pub(crate) fn read_ahead(&mut self, locations: Vec<RecordPlace>) {
        let ahead = &self.disk_reads.ahead;
        if locations.is_empty() || ahead.len() == READS_AHEAD_MAX || self.position_ahead(&locations).is_some() {
            return;
        }
        self.read_disk(locations.clone(), ReadPurpose::Ahead { locations: locations.clone() });
        let state = State::InFlight { request: self.disk_reads.last_request_id };
        self.disk_reads.ahead.push(ReadAhead { locations, state });
    }

    /// Takes the entries of the batches at these locations, if they have been read ahead.
    pub(crate) fn take_read_ahead(&mut self, locations: &[RecordPlace]) -> Option<(Entries, u8)> {
        let position = self.position_ahead(locations)?;
        let State::Ready { entries, expansion, .. } = &mut self.disk_reads.ahead[position].state else { return None };
        let read = (std::mem::take(entries), *expansion);
        self.disk_reads.ahead.swap_remove(position);
        Some(read)
    }

    /// Like [`Wal::read_disk`], but takes over a read ahead of the same locations that is in flight.
    pub(crate) fn read_disk_or_join(&mut self, locations: Vec<RecordPlace>, purpose: ReadPurpose) {
        if let Some(position) = self.position_ahead(&locations)
            && let State::InFlight { request } = self.disk_reads.ahead[position].state
        {
            self.disk_reads.ahead.swap_remove(position);
            self.disk_reads.in_flight.insert(request, purpose);
        } else {
            self.read_disk(locations, purpose);
        }
    }

    /// Keeps the result of a read ahead. A failure is dropped: the reader's own read will report the error.
    pub(crate) fn on_read_ahead(
        &mut self,
        locations: &[RecordPlace],
        result: Vec<Result<Vec<u8>, DiskError>>,
        now_ns: u64,
    ) {
        let Some(position) = self.position_ahead(locations) else { return };
        let expansion = expansion_of(&result);
        match entries_of(&result, 0, READ_BYTES_MAX) {
            Ok(entries) => {
                self.disk_reads.ahead[position].state =
                    State::Ready { entries, expansion, until_ns: now_ns + EXPIRY_NS }
            }
            Err(_) => {
                self.disk_reads.ahead.swap_remove(position);
            }
        }
    }

    /// Frees the entries that were read ahead for readers that have stopped.
    pub(crate) fn expire_reads_ahead(&mut self, now_ns: u64) {
        let is_expired = |ahead: &ReadAhead| matches!(ahead.state, State::Ready { until_ns, .. } if until_ns <= now_ns);
        self.disk_reads.ahead.retain(|ahead| !is_expired(ahead));
    }

    fn position_ahead(&self, locations: &[RecordPlace]) -> Option<usize> {
        self.disk_reads.ahead.iter().position(|ahead| ahead.locations == locations)
    }
}

#[cfg(test)]
mod tests {
    use synod_wal::ops::{DiskDone, DiskOp};
    use synod_wal::record::RecordHeader;

    use super::*;
    use crate::codec::wire::kind;
    use crate::shard::Shard;
    use crate::shard::tests::started_with;

    fn at(offset: u64) -> Vec<RecordPlace> {
        vec![RecordPlace { generation: 1, offset, bytes: 112 }]
    }

    /// The ids of the reads that were submitted since the last call.
    fn submitted(shard: &mut Shard) -> Vec<u64> {
        let id = |op| if let DiskOp::Read { request, .. } = op { Some(request) } else { None };
        let mut requests = Vec::new();
        shard.storage.wal.drain_disk_ops(0, |op| requests.extend(id(op)));
        requests
    }

    fn record() -> Result<Vec<u8>, DiskError> {
        let body = Entries::one(b"entry").unwrap().with_parts(|parts| parts.concat());
        let header = RecordHeader { kind: kind::ACCEPT, body_len: body.len() as u32, ..RecordHeader::default() };
        Ok([&header.encode()[..], &body].concat())
    }

    /// Completes the submitted reads, and returns their number.
    fn complete(shard: &mut Shard, record: &Result<Vec<u8>, DiskError>) -> usize {
        let done = |request| DiskDone::Read { request, result: vec![record.clone()] };
        submitted(shard).into_iter().map(|request| shard.on_disk(done(request)).unwrap()).count()
    }

    #[test]
    fn entries_serve_one_read_of_the_same_locations() {
        let mut shard = started_with(1);
        shard.storage.wal.read_ahead(at(4096));
        shard.storage.wal.read_ahead(at(4096));
        assert!(shard.storage.wal.take_read_ahead(&at(4096)).is_none(), "the read is in flight");
        assert_eq!(complete(&mut shard, &record()), 1);
        assert!(shard.storage.wal.take_read_ahead(&at(8192)).is_none());
        assert!(shard.storage.wal.take_read_ahead(&[at(4096), at(8192)].concat()).is_none());
        assert_eq!(shard.storage.wal.take_read_ahead(&at(4096)).unwrap().0.concatenated(), b"entry");
        assert!(shard.storage.wal.take_read_ahead(&at(4096)).is_none());
    }

    #[test]
    fn only_the_first_reader_joins_a_read_in_flight() {
        let mut shard = started_with(1);
        shard.storage.wal.read_ahead(at(4096));
        for _ in 0..2 {
            shard.storage.wal.read_disk_or_join(at(4096), ReadPurpose::Compaction);
        }
        let requests = submitted(&mut shard);
        assert_eq!(requests.len(), 2);
        for request in requests {
            assert!(matches!(shard.storage.wal.finish_read(request), Some(ReadPurpose::Compaction)));
        }
        assert!(shard.storage.wal.disk_reads.ahead.is_empty());
    }

    #[test]
    fn a_failed_read_is_dropped() {
        let mut shard = started_with(1);
        for failure in [Err(DiskError::invalid("read", "1.seg", "damaged")), Ok(vec![0; 112])] {
            shard.storage.wal.read_ahead(at(4096));
            assert_eq!(complete(&mut shard, &failure), 1);
            assert!(shard.storage.wal.disk_reads.ahead.is_empty());
        }
    }

    #[test]
    fn reads_are_bounded_and_expire() {
        let mut shard = started_with(1);
        shard.cx.started = true;
        for _ in 0..2 {
            (1..100).for_each(|page| shard.storage.wal.read_ahead(at(page * 4096)));
            assert_eq!(complete(&mut shard, &record()), READS_AHEAD_MAX);
            shard.tick();
            assert_eq!(shard.storage.wal.disk_reads.ahead.len(), READS_AHEAD_MAX);
            shard.cx.now_ns += EXPIRY_NS;
            shard.tick();
            assert!(shard.storage.wal.disk_reads.ahead.is_empty());
        }
    }
}

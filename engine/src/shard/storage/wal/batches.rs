//! Turns stored batches into entries for readers.
//!
//! Invariant: a read's limit applies to the decompressed bytes, although the WAL index knows only the stored ones.

use synod_wal::ops::DiskError;

use super::records::split_value_record;
use crate::api::batch::{Batch, Entries};
use crate::api::reads::ReadError;
use crate::state::compression;

/// The result of a read from the WAL.
pub(crate) type ReadRecords = [Result<Vec<u8>, DiskError>];

fn plain_sizes(records: &ReadRecords) -> impl Iterator<Item = usize> {
    let bodies = records.iter().map(|record| split_value_record(record.as_ref().ok()?));
    bodies.map(|found| found.map_or(0, |(_, body)| compression::plain_bytes(body)))
}

/// How many of the first batches fit into `bytes_max` when decompressed; at least one.
pub(crate) fn batches_within(records: &ReadRecords, bytes_max: usize) -> usize {
    let mut total = 0;
    let fits = |bytes: &usize| {
        total += bytes;
        total <= bytes_max
    };
    plain_sizes(records).take_while(fits).count().max(1).min(records.len())
}

/// Appends a stored batch's entries, except for the first `skip`.
pub(crate) fn append_stored(entries: &mut Entries, body: &[u8], skip: usize) -> Result<(), ReadError> {
    compression::plain(body)
        .and_then(|plain| Batch::decode(&plain).map(|batch| entries.append_batch(batch, skip)))
        .map_err(|error| ReadError::Disk(error.to_string()))
}

/// The entries of the [first batches](batches_within), except for the first `skip` entries.
pub(crate) fn entries_of(records: &ReadRecords, mut skip: usize, bytes_max: usize) -> Result<Entries, ReadError> {
    let records = &records[..batches_within(records, bytes_max)];
    let mut entries = Entries::new();
    entries.bytes.reserve_exact(plain_sizes(records).sum());
    for record in records {
        let record = record.as_ref().map_err(|error| ReadError::Disk(error.to_string()))?;
        let (_, body) = split_value_record(record)
            .ok_or_else(|| ReadError::Disk("a record does not match the WAL index".into()))?;
        append_stored(&mut entries, body, std::mem::take(&mut skip))?;
    }
    Ok(entries)
}

/// By how many times a read from the WAL grows in decompression.
pub(crate) fn expansion_of(records: &ReadRecords) -> u8 {
    let stored: usize = records.iter().flatten().map(Vec::len).sum();
    plain_sizes(records).sum::<usize>().div_ceil(stored.max(1)).try_into().unwrap_or(u8::MAX)
}

//! Distributes the records of the old WALs among the new ones.
//!
//! Invariant: all records of a group go into one WAL, in order and unchanged. The only additions are summaries at the
//! start of later segments, so that earlier segments can be trimmed.

use std::collections::HashMap;

use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use crate::shard::storage::recovery::Recoverer;
use crate::start::new_log::NewLog;

/// How many bytes are copied between two progress messages.
const PROGRESS_BYTES: u64 = 256 << 20;

/// A new WAL, and the groups that have records in it.
struct Target {
    log: NewLog,
    uids: Vec<u128>,
}

/// Writes all new WALs in one pass.
pub(crate) struct Copier<'a> {
    /// Each group's new shard, by group uid. Records of groups that no longer exist are skipped.
    shards: &'a HashMap<u128, usize>,
    targets: Vec<Target>,
    /// The state recovered from the records copied so far.
    so_far: Recoverer,
    bytes: u64,
}

impl<'a> Copier<'a> {
    pub(crate) fn new(shards: &'a HashMap<u128, usize>, logs: Vec<NewLog>) -> Self {
        let targets = logs.into_iter().map(|log| Target { log, uids: Vec::new() }).collect();
        Self { shards, targets, so_far: Recoverer::default(), bytes: 0 }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Copies the next record of an old WAL.
    pub(crate) fn take(&mut self, place: RecordPlace, header: &RecordHeader, body: &[u8]) -> Result<(), String> {
        let Some(shard) = self.shards.get(&header.uid) else { return Ok(()) };
        let Target { log, uids } = &mut self.targets[*shard];
        if !log.has_room(body.len()) {
            // Group summaries cover only the preceding records, so they exclude the record being copied.
            let summary = |uid: &u128| self.so_far.group(*uid).expect("it has records").summary().encode(*uid);
            log.flush_and_summarize(uids.iter().map(summary))?;
        }
        log.push(header, body)?;
        if self.so_far.group(header.uid).is_none() {
            uids.push(header.uid);
        }
        self.so_far.replay_unindexed(place, header, body);
        let before = self.bytes;
        self.bytes += header.record_bytes() as u64;
        if before / PROGRESS_BYTES != self.bytes / PROGRESS_BYTES {
            tracing::info!(mib = self.bytes >> 20, "records are being copied");
        }
        Ok(())
    }

    /// Makes everything durable.
    pub(crate) fn finish(self) -> Result<(), String> {
        for target in self.targets {
            target.log.finish()?;
        }
        Ok(())
    }
}

//! The entries that raft-rs reads, in memory like TiKV's entry cache. Their durable copy is in raft-engine.

use std::collections::VecDeque;

use harness::NODES;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

#[derive(Default)]
pub struct Store {
    /// The index and the term of the entry before the first.
    compacted: u64,
    compacted_term: u64,
    entries: VecDeque<Entry>,
}

impl Store {
    pub fn first(&self) -> u64 {
        self.compacted + 1
    }

    pub fn append(&mut self, entries: Vec<Entry>) {
        if let Some(entry) = entries.first() {
            self.entries.truncate((entry.index - self.first()) as usize);
            self.entries.extend(entries);
        }
    }

    /// Drops the entries before index `first`.
    pub fn compact(&mut self, first: u64) {
        if let Some(last) = self.entries.drain(..(first - self.first()) as usize).next_back() {
            (self.compacted, self.compacted_term) = (last.index, last.term);
        }
    }

    fn offset(&self, index: u64) -> Result<usize, StorageError> {
        index.checked_sub(self.first()).map(|offset| offset as usize).ok_or(StorageError::Compacted)
    }
}

impl Storage for Store {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(HardState::default(), ConfState::from((NODES, []))))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_bytes: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let (max_bytes, mut bytes) = (max_bytes.into().unwrap_or(u64::MAX), 0);
        let fits = |entry: &&Entry| {
            bytes += entry.data.len() as u64;
            bytes <= max_bytes || entry.index == low
        };
        Ok(self.entries.range(self.offset(low)?..self.offset(high)?).take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted {
            return Ok(self.compacted_term);
        }
        Ok(self.entries.get(self.offset(index)?).ok_or(StorageError::Unavailable)?.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.compacted + self.entries.len() as u64)
    }

    /// The leader keeps every entry that a follower lacks, so no snapshot is ever needed.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

//! A group's storage: reads come from memory, and writes also go to the WAL that all groups share.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use harness::{Wal, net};
use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::storage::{NoSnapshot, StopSign, Storage, StorageOp, StorageResult};
use serde::Serialize;

use crate::Entry;

/// The records of all groups that are not yet durable.
#[derive(Clone, Default)]
pub struct Records(Rc<RefCell<Vec<u8>>>);

impl Records {
    pub fn sync(&self, wal: &mut Wal) -> anyhow::Result<()> {
        let mut records = self.0.borrow_mut();
        wal.append(&records)?;
        records.clear();
        Ok(())
    }
}

/// The decided index needs no sync of its own, so it is only written along with entries.
#[derive(Serialize)]
enum Record<'a> {
    Entries { first: usize, decided: usize, entries: &'a [Entry] },
    Promise(Ballot),
    AcceptedRound(Ballot),
}

#[derive(Default)]
pub struct Store {
    group: usize,
    records: Records,
    /// The entries from index `compacted` on.
    log: VecDeque<Entry>,
    compacted: usize,
    decided: usize,
    promise: Option<Ballot>,
    accepted_round: Option<Ballot>,
}

impl Store {
    pub fn new(group: usize, records: Records) -> Self {
        Self { group, records, ..Self::default() }
    }

    fn write(&self, record: &Record) {
        net::frame(&mut self.records.0.borrow_mut(), self.group, |output| net::encode(output, record));
    }

    fn end(&self) -> usize {
        self.compacted + self.log.len()
    }
}

impl Storage<Entry> for Store {
    fn write_atomically(&mut self, ops: Vec<StorageOp<Entry>>) -> StorageResult<()> {
        ops.into_iter().try_for_each(|op| match op {
            StorageOp::AppendEntry(entry) => self.append_entry(entry),
            StorageOp::AppendEntries(entries) => self.append_entries(entries),
            StorageOp::AppendOnPrefix(first, entries) => self.append_on_prefix(first, entries),
            StorageOp::SetPromise(ballot) => self.set_promise(ballot),
            StorageOp::SetDecidedIndex(index) => self.set_decided_idx(index),
            StorageOp::SetAcceptedRound(ballot) => self.set_accepted_round(ballot),
            StorageOp::SetCompactedIdx(index) => self.set_compacted_idx(index),
            StorageOp::Trim(index) => self.trim(index),
            StorageOp::SetStopsign(sign) => self.set_stopsign(sign),
            StorageOp::SetSnapshot(snapshot) => self.set_snapshot(snapshot),
        })
    }

    fn append_entry(&mut self, entry: Entry) -> StorageResult<()> {
        self.append_entries(vec![entry])
    }

    fn append_entries(&mut self, entries: Vec<Entry>) -> StorageResult<()> {
        self.append_on_prefix(self.end(), entries)
    }

    fn append_on_prefix(&mut self, first: usize, entries: Vec<Entry>) -> StorageResult<()> {
        if first < self.end() || !entries.is_empty() {
            self.write(&Record::Entries { first, decided: self.decided, entries: &entries });
        }
        self.log.truncate(first - self.compacted);
        self.log.extend(entries);
        Ok(())
    }

    fn set_promise(&mut self, ballot: Ballot) -> StorageResult<()> {
        self.write(&Record::Promise(ballot));
        self.promise = Some(ballot);
        Ok(())
    }

    fn get_promise(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.promise)
    }

    fn set_accepted_round(&mut self, ballot: Ballot) -> StorageResult<()> {
        self.write(&Record::AcceptedRound(ballot));
        self.accepted_round = Some(ballot);
        Ok(())
    }

    fn get_accepted_round(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.accepted_round)
    }

    fn set_decided_idx(&mut self, index: usize) -> StorageResult<()> {
        self.decided = index;
        Ok(())
    }

    fn get_decided_idx(&self) -> StorageResult<usize> {
        Ok(self.decided)
    }

    fn get_entries(&self, from: usize, to: usize) -> StorageResult<Vec<Entry>> {
        if from < self.compacted || to < from || self.end() < to {
            return Ok(Vec::new());
        }
        Ok(self.log.range(from - self.compacted..to - self.compacted).cloned().collect())
    }

    fn get_suffix(&self, from: usize) -> StorageResult<Vec<Entry>> {
        self.get_entries(from, self.end())
    }

    fn get_log_len(&self) -> StorageResult<usize> {
        Ok(self.log.len())
    }

    fn trim(&mut self, index: usize) -> StorageResult<()> {
        self.log.drain(..(index - self.compacted).min(self.log.len()));
        self.set_compacted_idx(index)
    }

    fn set_compacted_idx(&mut self, index: usize) -> StorageResult<()> {
        self.compacted = index;
        Ok(())
    }

    fn get_compacted_idx(&self) -> StorageResult<usize> {
        Ok(self.compacted)
    }

    fn set_stopsign(&mut self, sign: Option<StopSign>) -> StorageResult<()> {
        sign.map_or(Ok(()), |_| Err("the benchmark never reconfigures".into()))
    }

    fn get_stopsign(&self) -> StorageResult<Option<StopSign>> {
        Ok(None)
    }

    fn set_snapshot(&mut self, _: Option<NoSnapshot>) -> StorageResult<()> {
        Ok(())
    }

    fn get_snapshot(&self) -> StorageResult<Option<NoSnapshot>> {
        Ok(None)
    }
}

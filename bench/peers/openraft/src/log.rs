//! A group's log: reads come from memory, and writes also go to the WAL that all groups share.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, MutexGuard};

use harness::{Wal, net};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::{LogState, RaftLogReader};
use serde::Serialize;

use crate::{Types, fail};

/// An encoded record, and the callback for when it is durable.
type Write = (Vec<u8>, IOFlushed<Types>);

#[derive(Serialize)]
enum Record<'a> {
    Entries(&'a [EntryOf<Types>]),
    Vote(&'a VoteOf<Types>),
    TruncateAfter(Option<LogIdOf<Types>>),
}

/// Starts the thread that writes the WAL.
pub fn start_writer(mut wal: Wal) -> Sender<Write> {
    let (writer, queue) = mpsc::channel::<Write>();
    std::thread::spawn(move || {
        for (mut records, callback) in &queue {
            // Group commit: one sync for everything that was queued during the last one.
            let mut callbacks = vec![callback];
            for (record, callback) in queue.try_iter() {
                records.extend_from_slice(&record);
                callbacks.push(callback);
            }
            wal.append(&records).unwrap_or_else(|error| fail(error));
            callbacks.into_iter().for_each(|callback| callback.io_completed(Ok(())));
        }
    });
    writer
}

#[derive(Default)]
struct Memory {
    /// The entries after `purged`.
    entries: VecDeque<EntryOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    vote: Option<VoteOf<Types>>,
}

impl Memory {
    /// How many of the entries are before `index`.
    fn count_before(&self, index: u64) -> usize {
        let first = self.purged.map_or(0, |id| id.index + 1);
        (index.saturating_sub(first) as usize).min(self.entries.len())
    }
}

#[derive(Clone)]
pub struct Log {
    group: usize,
    memory: Arc<Mutex<Memory>>,
    writer: Sender<Write>,
}

impl Log {
    pub fn new(group: usize, writer: Sender<Write>) -> Self {
        Self { group, memory: Arc::default(), writer }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().expect("no holder panics")
    }

    fn write(&self, record: &Record, callback: IOFlushed<Types>) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(256);
        net::frame(&mut bytes, self.group, |output| net::encode(output, record));
        self.writer.send((bytes, callback)).map_err(|_| io::Error::other("the WAL's writer has panicked"))
    }

    async fn write_and_wait(&self, record: Record<'_>) -> io::Result<()> {
        let (sender, durable) = Types::oneshot();
        self.write(&record, IOFlushed::signal(sender))?;
        durable.await.map_err(io::Error::other)?
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let memory = self.memory();
        let start = match range.start_bound() {
            Bound::Included(index) => memory.count_before(*index),
            Bound::Excluded(index) => memory.count_before(index + 1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => memory.count_before(index + 1),
            Bound::Excluded(index) => memory.count_before(*index),
            Bound::Unbounded => memory.entries.len(),
        };
        Ok(memory.entries.range(start..end.max(start)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.memory().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = self.memory();
        let last_log_id = memory.entries.back().map(|entry| entry.log_id).or(memory.purged);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.memory().vote = Some(*vote);
        self.write_and_wait(Record::Vote(vote)).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        self.write(&Record::Entries(&entries), callback)?;
        self.memory().entries.extend(entries);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let kept = last.map_or(0, |id| self.memory().count_before(id.index + 1));
        self.memory().entries.truncate(kept);
        self.write_and_wait(Record::TruncateAfter(last)).await
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut memory = self.memory();
        let count = memory.count_before(last.index + 1);
        memory.entries.drain(..count);
        memory.purged = Some(last);
        Ok(())
    }
}

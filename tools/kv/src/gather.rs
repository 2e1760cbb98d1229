//! Commands of many clients go to a group together: that costs little more than for one of them.
//!
//! The first of those clients sends the commands of all, and hands out the answers.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use synod::{Consistency, Entries, GroupId, Handle, ProposeError, ReadError};
use tokio::sync::oneshot::{Sender, channel};
use tokio::task::yield_now;

use crate::clock::Clock;
use crate::connection::READ_PATIENCE;
use crate::machine::Machine;
use crate::reads::{self, Reads};
use crate::reply::Protocol;
use crate::slots::SLOTS;

/// The replies to reads, and those that were not executed: a key is locked, or the replies are long.
pub(crate) type Read = Result<(Vec<u8>, Reads), ReadError>;

/// The answers to entries.
pub(crate) type Written = Result<Vec<Option<Vec<u8>>>, ProposeError>;

/// So many commands wait for no others: the shard can work on them while more are read.
pub(crate) const ENOUGH: usize = 64;
/// How many turns other clients get to add theirs.
const TURNS_MAX: usize = 8;
/// From how many waiting clients on a thread [naps](Gather::nap), and for how long.
const NAP_WRITERS: usize = 8;
const NAP: Duration = Duration::from_micros(150);
/// A shard must not nap. There, writes [linger](Gather::linger) if the last batch had so many clients, for at most that long,
/// while each comes within `LINGER_GAP` of the one before.
const LINGER_WRITERS: usize = 2;
const LINGER: Duration = Duration::from_micros(500);
const LINGER_GAP: Duration = Duration::from_micros(100);
/// The most entries that go to a group together, and the most bytes, but for a single one.
const BATCH_ENTRIES_MAX: usize = 1024;
pub(crate) const BATCH_BYTES_MAX: usize = 256 << 10;

/// Commands that are about to go to the groups.
pub(crate) struct Gather {
    handle: Handle,
    clock: Arc<Clock>,
    /// By the number of the group, for as many as a store can have.
    groups: Vec<OnceLock<Box<Mutex<Waiting>>>>,
    /// Clients that wait for a write.
    writers: AtomicUsize,
}

#[derive(Default)]
struct Waiting {
    reads: Vec<(Reads, Protocol, Sender<Read>)>,
    entries: Entries,
    bytes: usize,
    /// Whose the entries are, and how many.
    writers: Vec<(Sender<Written>, usize)>,
    /// How many there were in the last batch.
    last_writers: usize,
}

impl Gather {
    pub(crate) fn new(handle: Handle, clock: Arc<Clock>) -> Self {
        Self { handle, clock, groups: (0..=SLOTS).map(|_| OnceLock::new()).collect(), writers: AtomicUsize::new(0) }
    }

    /// Called before a thread waits for its sockets. While many clients wait for the disk, the next ones would too: so their
    /// commands gather in the sockets for a moment, instead of each waking the thread.
    pub(crate) fn nap(&self) {
        if self.writers.load(Ordering::Relaxed) >= NAP_WRITERS {
            std::thread::sleep(NAP);
        }
    }

    fn waiting(&self, group: GroupId) -> MutexGuard<'_, Waiting> {
        self.groups[group as usize].get_or_init(Box::default).lock().expect("nobody panics with it")
    }

    /// Executes reads, with others or alone. They see everything that was answered before.
    pub(crate) async fn read(&self, group: GroupId, reads: Reads, protocol: Protocol) -> Read {
        let (tell, told) = channel();
        let is_first = {
            let mut waiting = self.waiting(group);
            waiting.reads.push((reads, protocol, tell));
            waiting.reads.len() == 1
        };
        if is_first {
            self.send_reads(group).await;
        }
        told.await.unwrap_or(Err(ReadError::Stopping))
    }

    /// Executes entries of so many bytes with those of others, unless there is no room for them. They may
    /// linger until there are those of `wanted` clients.
    pub(crate) async fn write(
        &self,
        group: GroupId,
        entries: &Entries,
        bytes: usize,
        wanted: usize,
    ) -> Option<Written> {
        let (tell, told) = channel();
        let is_first = {
            let mut waiting = self.waiting(group);
            if waiting.entries.len() + entries.len() > BATCH_ENTRIES_MAX || waiting.bytes + bytes > BATCH_BYTES_MAX {
                return None;
            }
            entries.iter().for_each(|entry| waiting.entries.push(entry).expect("the log takes longer batches"));
            waiting.bytes += bytes;
            waiting.writers.push((tell, entries.len()));
            self.writers.fetch_add(1, Ordering::Relaxed);
            waiting.writers.len() == 1
        };
        if is_first {
            self.send_writes(group, wanted).await;
        }
        Some(told.await.unwrap_or(Err(ProposeError::Unknown)))
    }

    /// Gives all clients that are ready their turn, and again while that brings more.
    async fn let_others_join(&self, group: GroupId, count: fn(&Waiting) -> usize) {
        for _ in 0..TURNS_MAX {
            let before = count(&self.waiting(group));
            if before >= ENOUGH {
                return;
            }
            yield_now().await;
            if count(&self.waiting(group)) == before {
                return;
            }
        }
    }

    /// Waits while writes keep coming. Without this, a fast disk syncs for every few of them, which takes processor time from
    /// the clients. Everything else on the thread goes on meanwhile.
    async fn linger(&self, group: GroupId, wanted: usize) {
        if self.waiting(group).last_writers < LINGER_WRITERS {
            return;
        }
        let begin = Instant::now();
        let (mut seen, mut seen_at) = (0, begin);
        loop {
            let (writers, now) = (self.waiting(group).writers.len(), Instant::now());
            if writers > seen {
                (seen, seen_at) = (writers, now);
            }
            if writers >= wanted || now - seen_at > LINGER_GAP || now - begin > LINGER {
                return;
            }
            yield_now().await;
        }
    }

    async fn send_writes(&self, group: GroupId, wanted: usize) {
        self.let_others_join(group, |waiting| waiting.entries.len()).await;
        self.linger(group, wanted).await;
        let (entries, writers) = {
            let mut waiting = self.waiting(group);
            (waiting.bytes, waiting.last_writers) = (0, waiting.writers.len());
            (std::mem::take(&mut waiting.entries), std::mem::take(&mut waiting.writers))
        };
        let mut answers = self.handle.execute_batch(group, entries).await.map(|done| done.answers.into_iter());
        self.writers.fetch_sub(writers.len(), Ordering::Relaxed);
        for (tell, count) in writers {
            let _ = tell.send(answers.as_mut().map(|answers| answers.take(count).collect()).map_err(|error| *error));
        }
    }

    async fn send_reads(&self, group: GroupId) {
        self.let_others_join(group, |waiting| waiting.reads.iter().map(|(reads, ..)| reads.len()).sum()).await;
        let (mut asked, mut tells) = (Vec::new(), Vec::new());
        for (reads, protocol, tell) in std::mem::take(&mut self.waiting(group).reads) {
            asked.push((reads, protocol));
            tells.push(tell);
        }
        let now_ms = self.clock.now_ms();
        let read = move |machine: &Machine| reads::execute(machine, now_ms, asked);
        match self.handle.query(group, Consistency::Linearizable, READ_PATIENCE, read).await {
            Ok(all) => tells.into_iter().zip(all).for_each(|(tell, told)| drop(tell.send(Ok(told)))),
            Err(error) => tells.into_iter().for_each(|tell| drop(tell.send(Err(error.clone())))),
        }
    }
}

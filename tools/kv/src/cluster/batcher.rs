//! Batches the commands of many clients per group: a batch costs little more than a single command.
//!
//! The first client yields so that other ready clients can join, then submits the batch and distributes the replies.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use synod::{Entries, GroupId};
use tokio::sync::oneshot::{Sender, channel};
use tokio::task::yield_now;

use super::Cluster;
use super::read::{self, Progress};
use super::write::{self, BATCH_BYTES_MAX, Failure, WriteResult};
use crate::machine::reads::Reads;
use crate::resp::Error;
use crate::resp::reply::Protocol;
use crate::store::slots::SLOTS;

/// A batch of this size is sent at once, so that the shard can process it while more commands are read.
pub(super) const BATCH_COMMANDS_TARGET: usize = 64;
/// A batch waits at most `GAP` for each further expected client, and at most `DELAY_MAX` in total.
const GAP: Duration = Duration::from_micros(100);
const DELAY_MAX: Duration = Duration::from_micros(500);
/// The share of the active clients for which a batch waits.
const AWAITED_SHARE: f32 = 0.75;
const PEAK_DECAY: f32 = 0.98;
const BATCH_ENTRIES_MAX: usize = 1024;

/// Indexed by group id, up to the maximum number of groups.
pub(super) struct Batcher(Vec<OnceLock<Box<Mutex<Waiting>>>>);

#[derive(Default)]
struct Waiting {
    reads: Vec<(Reads, Protocol)>,
    readers: Vec<Sender<Result<Progress, Error>>>,
    entries: Entries,
    bytes: usize,
    /// Each client's response channel and number of entries, in order.
    writers: Vec<(Sender<Vec<WriteResult>>, usize)>,
    /// The number of clients whose writes are in flight.
    writers_in_flight: usize,
    /// The peak number of concurrent writers. Decays with each batch.
    writers_peak: f32,
}

impl Waiting {
    fn read_count(&self) -> Count {
        Count { commands: self.reads.iter().map(|(reads, _)| reads.len()).sum(), expects_more: false }
    }

    /// A batch waits for most of the active clients: otherwise a fast disk syncs every few writes, which takes CPU from
    /// the clients. A leader with followers does not wait, because its engine batches writes during each round trip.
    fn write_count(&self, has_followers: bool) -> Count {
        // Rounded down, so that an occasional second client delays one batch, and not every batch until the peak decays.
        let is_small = (self.writers.len() as f32) < self.writers_peak.floor() * AWAITED_SHARE;
        Count { commands: self.entries.len(), expects_more: is_small && !has_followers }
    }
}

struct Count {
    commands: usize,
    expects_more: bool,
}

impl Batcher {
    pub(super) fn new() -> Self {
        Self((0..=SLOTS).map(|_| OnceLock::new()).collect())
    }

    fn waiting(&self, group: GroupId) -> MutexGuard<'_, Waiting> {
        self.0[group as usize].get_or_init(Box::default).lock().expect("no holder panics")
    }

    /// Yields to other clients while they add commands, or more are expected. The thread does not sleep.
    async fn let_others_join(&self, group: GroupId, count: impl Fn(&Waiting) -> Count) {
        let begin = Instant::now();
        let mut seen = count(&self.waiting(group)).commands;
        let mut seen_at = begin;
        while seen < BATCH_COMMANDS_TARGET {
            yield_now().await;
            let Count { commands, expects_more } = count(&self.waiting(group));
            let now = Instant::now();
            if commands > seen {
                seen = commands;
                seen_at = now;
            } else if !expects_more {
                return;
            }
            if now - seen_at > GAP || now - begin > DELAY_MAX {
                return;
            }
        }
    }
}

/// Executes linearizable reads.
pub(super) async fn read(
    cluster: &Arc<Cluster>,
    group: GroupId,
    reads: Reads,
    protocol: Protocol,
) -> Result<Progress, Error> {
    let batcher = &cluster.batcher;
    let (respond, response) = channel();
    let is_first = {
        let mut waiting = batcher.waiting(group);
        waiting.reads.push((reads, protocol));
        waiting.readers.push(respond);
        waiting.readers.len() == 1
    };
    if is_first {
        batcher.let_others_join(group, Waiting::read_count).await;
        let (clients, readers) = {
            let mut waiting = batcher.waiting(group);
            (std::mem::take(&mut waiting.reads), std::mem::take(&mut waiting.readers))
        };
        match read::batch(cluster, group, clients, false).await {
            Ok(all) => {
                for (reader, progress) in readers.into_iter().zip(all) {
                    drop(reader.send(Ok(progress)));
                }
            }
            Err(error) => {
                for reader in readers {
                    drop(reader.send(Err(error.clone())));
                }
            }
        }
    }
    response.await.unwrap_or(Err(Error::new("CLUSTERDOWN the server stops")))
}

/// Commits `entries`, whose total size is `bytes`, and returns one result per entry.
pub(super) async fn write(cluster: &Arc<Cluster>, group: GroupId, entries: &Entries, bytes: usize) -> Vec<WriteResult> {
    let batcher = &cluster.batcher;
    let (respond, response) = channel();
    let writers = {
        let mut waiting = batcher.waiting(group);
        let fits =
            waiting.entries.len() + entries.len() <= BATCH_ENTRIES_MAX && waiting.bytes + bytes <= BATCH_BYTES_MAX;
        fits.then(|| {
            for entry in entries.iter() {
                waiting.entries.push(entry).expect("the batch is within the limit");
            }
            waiting.bytes += bytes;
            waiting.writers.push((respond, entries.len()));
            waiting.writers.len()
        })
    };
    match writers {
        None => return write::submit(cluster, group, entries).await,
        Some(1) => {
            let has_followers = cluster.topology.has_followers(group);
            batcher.let_others_join(group, |waiting| waiting.write_count(has_followers)).await;
            let (all, writers) = {
                let mut waiting = batcher.waiting(group);
                waiting.bytes = 0;
                waiting.writers_in_flight += waiting.writers.len();
                (std::mem::take(&mut waiting.entries), std::mem::take(&mut waiting.writers))
            };
            let mut results = write::submit(cluster, group, &all).await.into_iter();
            {
                let mut waiting = batcher.waiting(group);
                let busy = waiting.writers_in_flight + waiting.writers.len();
                waiting.writers_peak = (waiting.writers_peak * PEAK_DECAY).max(busy as f32);
                waiting.writers_in_flight -= writers.len();
            }
            for (writer, count) in writers {
                drop(writer.send(results.by_ref().take(count).collect()));
            }
        }
        Some(_) => {}
    }
    response.await.unwrap_or_else(|_| vec![Err(Failure::Unknown("the server stops".into())); entries.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(writers: usize, writers_peak: f32, has_followers: bool) -> bool {
        let writers = (0..writers).map(|_| (channel().0, 1)).collect();
        Waiting { writers, writers_peak, ..Waiting::default() }.write_count(has_followers).expects_more
    }

    #[test]
    fn a_batch_waits_for_three_quarters_of_the_active_clients() {
        assert!(waits(29, 40.0, false) && !waits(30, 40.0, false));
        assert!(!waits(1, 40.0, true), "the engine batches during round trips");
        assert!(waits(1, 2.0, false) && !waits(1, 2.0 * PEAK_DECAY, false), "the second client has not returned");
    }
}

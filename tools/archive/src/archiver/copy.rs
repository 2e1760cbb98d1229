//! Copies entries into data objects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use synod::backup::Source;
use synod::client::AsyncClient;

use super::{Key, log_ends};
use crate::bucket::Bucket;
use crate::chunks;
use crate::error::Result;
use crate::format::{Change, Record};
use crate::packer::Packer;

/// Each may hold a few MiB.
pub(super) const COPIES_IN_FLIGHT: usize = 32;
/// The time for a group's new entries, besides a few round trips. Slower reads are probably not from the cache.
const CACHE_TIMEOUT: Duration = Duration::from_millis(250);
/// With a slow store, no further read of new entries starts after this time.
const COPY_MAX: Duration = Duration::from_secs(2);
/// A group is busy with this many bytes in a round, if the whole round has the second number.
const BUSY_GROUP_BYTES: u64 = 64 << 10;
const BUSY_ROUND_BYTES: u64 = 2 << 20;
const BUSY_GROUPS_MAX: usize = 256;

/// The end of a group's last range in [`Copier::copy_cached`], and whether all of that range was copied.
#[derive(Clone, Copy)]
struct Reached {
    end: u64,
    is_whole: bool,
}

pub(super) struct Copier {
    client: AsyncClient,
    packer: Packer,
    records: Mutex<Vec<Record>>,
    reached: Mutex<BTreeMap<Key, Reached>>,
}

impl Copier {
    pub(super) fn new(bucket: &Bucket, client: &AsyncClient, sequence: u64) -> Self {
        Self {
            client: client.clone(),
            packer: Packer::new(bucket, sequence),
            records: Mutex::default(),
            reached: Mutex::default(),
        }
    }

    /// Returns the records, once their pieces are durable.
    pub(super) async fn finish(self) -> Result<Vec<Record>> {
        self.packer.finish().await?;
        Ok(self.records.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    fn record(&self, (group, uid): Key, change: Change) {
        lock(&self.records).push(Record { group, uid, change });
    }

    pub(super) fn source(&self, (group, uid): Key) -> Source {
        Source::new(&self.client, group, uid)
    }

    /// Takes over the busy groups of a round's copier, at the ends of their logs in the round's `states`.
    pub(super) fn continuing(self, last: &Self, states: &[Record]) -> Self {
        let mut bytes = BTreeMap::<Key, u64>::new();
        for Record { group, uid, change } in &*lock(&last.records) {
            if let Change::Entries { piece, .. } = change {
                *bytes.entry((*group, *uid)).or_default() += u64::from(piece.plain_bytes);
            }
        }
        let is_busy_round = bytes.values().sum::<u64>() >= BUSY_ROUND_BYTES;
        let reached = lock(&last.reached);
        let busy = log_ends(states).filter_map(|(key, end)| {
            let is_whole = reached.get(&key)?.is_whole;
            let is_busy = !is_whole || is_busy_round && bytes.get(&key) >= Some(&BUSY_GROUP_BYTES);
            is_busy.then_some((key, Reached { end, is_whole }))
        });
        Self { reached: Mutex::new(busy.take(BUSY_GROUPS_MAX).collect()), ..self }
    }

    pub(super) fn groups(&self) -> BTreeSet<Key> {
        lock(&self.reached).keys().copied().collect()
    }

    /// Copies the part of a range that follows the group's last range, as far as the nodes have it cached. The end of
    /// the range was `asked` for at that time, which gives the round trip.
    pub(super) async fn copy_cached(&self, key: Key, Range { start, end }: Range<u64>, asked: Instant) -> Result<()> {
        // After a timeout, the next entries have left the cache too: reading them would time out again.
        let after = |last: &Reached| if last.is_whole { last.end.max(start) } else { end };
        let mut rest = lock(&self.reached).get(&key).map_or(start, after)..end;
        let now = Instant::now();
        let deadline = now + CACHE_TIMEOUT + 4 * (now - asked).min(CACHE_TIMEOUT);
        let copied = self.copy(key, &mut rest, now + COPY_MAX, deadline).await;
        lock(&self.reached).insert(key, Reached { end, is_whole: rest.is_empty() });
        copied.map(drop)
    }

    /// Where a gap ends. A node names its log's first index, but may retain truncated entries before that for the archive.
    async fn first_readable(&self, key: Key, Range { start: mut lost, mut end }: Range<u64>) -> Result<u64> {
        let mut probe = end - 1;
        while lost < probe {
            match self.source(key).subscribe(probe).try_next().await {
                Ok(_) => end = probe,
                Err(error) => lost = error.first_index().map(|_| probe).ok_or(error)?,
            }
            probe = lost.midpoint(end);
        }
        Ok(end)
    }

    /// Copies a prefix of a range. No further read starts after `until`. A read is abandoned at `deadline`, plus the
    /// time spent in the packer. Returns whether a read was abandoned.
    pub(super) async fn copy(
        &self,
        key: Key,
        rest: &mut Range<u64>,
        until: Instant,
        mut deadline: Instant,
    ) -> Result<bool> {
        let is_busy = lock(&self.reached).contains_key(&key);
        let mut reads = self.source(key).subscribe(rest.start);
        while !rest.is_empty() {
            let entries = match tokio::time::timeout_at(deadline.into(), reads.try_next()).await {
                Ok(Ok(Some(read))) => read.entries,
                Ok(Ok(None)) | Err(_) => return Ok(true),
                Ok(Err(error)) => {
                    let hidden = rest.start..error.first_index().ok_or(error)?.min(rest.end);
                    let Ok(end) = tokio::time::timeout_at(deadline.into(), self.first_readable(key, hidden)).await
                    else {
                        return Ok(true);
                    };
                    self.record(key, Change::Gap(rest.start..end?));
                    break;
                }
            };
            let indexes = rest.start..rest.end.min(rest.start + entries.len() as u64);
            let plain = chunks::encode(&entries, indexes.clone().count());
            drop(entries);
            rest.start = indexes.end;
            let read_at = Instant::now();
            self.record(key, Change::Entries { indexes, piece: self.packer.add_as(plain, is_busy).await? });
            deadline += read_at.elapsed();
            if Instant::now() > until {
                break;
            }
        }
        Ok(false)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

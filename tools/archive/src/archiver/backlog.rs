//! Copies in the background the entries that the rounds have skipped.
//!
//! A busy node reads old entries more slowly than it commits new ones, so an archiver that read in order might never
//! catch up. The rounds therefore stay with the cached entries, and their records wait here until the holes are filled.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use synod::client::AsyncClient;
use tokio::task::JoinSet;

use super::Key;
use super::copy::Copier;
use crate::bucket::Bucket;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Change, Record};
use crate::state::{Group, State};
use crate::survey::Lost;

const COPIES_IN_FLIGHT: usize = 16;
/// A task starts no read after this time, so that its records reach a manifest.
const TASK_MAX: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// For a read that may return 64 MiB.
const LARGE_READ_TIMEOUT: Duration = Duration::from_secs(120);
/// About 20 MiB of records.
const WAITING_MAX: usize = 100_000;

pub(super) struct Backlog {
    /// With its own connections, so that the rounds do not queue behind slow reads.
    client: AsyncClient,
    /// Durable records that no manifest has taken, by their first indexes.
    waiting: BTreeMap<(Key, u64), Record>,
    task: JoinSet<Outcome>,
    /// The last group of the last task. The next task begins after it.
    turn: Key,
    failure: Option<Error>,
}

struct Outcome {
    records: Result<Vec<Record>>,
    last: Key,
    failure: Option<Error>,
}

struct Holes {
    key: Key,
    ranges: Vec<Range<u64>>,
    has_large_entries: bool,
}

fn indexes(record: &Record) -> Range<u64> {
    let (Change::Entries { indexes, .. } | Change::Gap(indexes)) = &record.change else {
        unreachable!("a copier's record")
    };
    indexes.clone()
}

impl Backlog {
    pub(super) fn new(client: &AsyncClient) -> Self {
        let client = client.with_timeout(LARGE_READ_TIMEOUT);
        Self { client, waiting: BTreeMap::new(), task: JoinSet::new(), turn: (0, 0), failure: None }
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    pub(super) fn failure(&self) -> Option<Error> {
        self.failure.clone()
    }

    pub(super) fn add(&mut self, records: Vec<Record>) {
        self.waiting
            .extend(records.into_iter().map(|record| (((record.group, record.uid), indexes(&record).start), record)));
    }

    /// Sleeps, but not beyond the task's end. Returns whether the task has brought records.
    pub(super) async fn wait(&mut self, duration: Duration) -> Result<bool> {
        if self.task.is_empty() {
            tokio::time::sleep(duration).await;
        }
        let Ok(Some(outcome)) = tokio::time::timeout(duration, self.task.join_next()).await else { return Ok(false) };
        let Outcome { records, last, failure } = outcome?;
        let before = self.waiting.len();
        self.turn = last;
        match records {
            Ok(records) => {
                self.add(records);
                self.failure = failure;
            }
            Err(error) => self.failure = Some(error),
        }
        Ok(self.waiting.len() > before)
    }

    /// The records that continue the archive; of a group that it lacks, all. None goes beyond its group's state, in the
    /// archive or with one of the round's `ends`: the point would lack the requests of those entries.
    pub(super) fn ready(&self, state: &State, ends: &BTreeMap<Key, u64>) -> Vec<Record> {
        let mut ready = Vec::new();
        // The records are sorted by group. `end` and `age` describe the ready records of the `current` group.
        let mut current: Key = (0, 0);
        let mut end = 0;
        let mut age = 0;
        for ((key, start), record) in &self.waiting {
            let (id, uid) = *key;
            if current != *key {
                current = *key;
                end = state.group(id, uid).map_or(u64::MAX, |group| group.entries.end);
                age = 0;
            }
            let archived = state.group(id, uid).map(|group| &group.state.bounds.next_index);
            if *start <= end && Some(&indexes(record).end) <= ends.get(key).max(archived) {
                end = indexes(record).end.max(end);
                if let Change::Entries { piece, .. } = record.change {
                    age = piece.object.sequence.max(age);
                }
                ready.push((age, record));
            }
        }
        // A restore reads in this order, so the pieces of one object should stay together.
        ready.sort_by_key(|(age, _)| *age);
        ready.into_iter().map(|(_, record)| record.clone()).collect()
    }

    /// Call after [`Self::ready`]'s records were offered. Those that were not taken are copied again.
    pub(super) fn start_due(&mut self, state: &State, lost: &Lost, bucket: &Bucket) {
        self.waiting.retain(|((id, uid), start), record| {
            let is_pruned =
                matches!(record.change, Change::Entries { piece, .. } if piece.object.sequence < state.position.floor);
            let is_early =
                |group: &Group| *start > group.entries.end || indexes(record).end > group.state.bounds.next_index;
            !is_pruned && state.group(*id, *uid).is_some_and(is_early)
        });
        if !self.task.is_empty() {
            return;
        }
        self.add_gaps(state, lost);
        let mut due =
            Vec::from_iter(state.groups.iter().filter(|(_, group)| !group.is_caught_up()).map(|(id, group)| {
                let key = (*id, group.uid);
                let mut next = group.entries.end;
                let end = group.state.bounds.next_index;
                let copied =
                    self.waiting.range((key, 0)..(key, end)).map(|(_, record)| indexes(record)).chain(Some(end..end));
                let before = copied.map(|copied| std::mem::replace(&mut next, copied.end)..copied.start);
                Holes {
                    key,
                    ranges: before.filter(|hole| !hole.is_empty()).collect(),
                    has_large_entries: group.state.has_large_entries,
                }
            }));
        due.sort_by_key(|holes| holes.key <= self.turn);
        if due.is_empty() {
            self.failure = None;
        } else {
            self.task.spawn(fill(due, Copier::new(bucket, &self.client, state.position.sequence)));
        }
    }

    /// Lets the archive continue after the entries that no replica has, unless they are copied already.
    fn add_gaps(&mut self, state: &State, lost: &Lost) {
        for (&key @ (id, uid), ranges) in lost {
            let Some(group) = state.group(id, uid) else { continue };
            for range in ranges {
                let gap = range.start.max(group.entries.end)..range.end.min(group.state.bounds.next_index);
                let before = self.waiting.range((key, 0)..(key, gap.end)).next_back();
                let gap = before.map_or(gap.start, |(_, record)| indexes(record).end.max(gap.start))..gap.end;
                if !gap.is_empty() {
                    self.waiting.insert((key, gap.start), Record { group: id, uid, change: Change::Gap(gap) });
                }
            }
        }
    }
}

async fn fill(due: Vec<Holes>, copier: Copier) -> Outcome {
    let until = Instant::now() + TASK_MAX;
    let large_read = &tokio::sync::Mutex::new(());
    let shared = &copier;
    let one = |Holes { key, ranges, has_large_entries }| async move {
        // Only one large entry is in memory.
        let _turn = if has_large_entries { Some(large_read.lock().await) } else { None };
        let deadline = Instant::now() + if has_large_entries { LARGE_READ_TIMEOUT } else { READ_TIMEOUT };
        for mut range in ranges {
            if shared.copy(key, &mut range, until, deadline).await.map_err(|error| error.in_group(key.0))? {
                let text = "no replica has sent the entries in time: see `synod status`";
                return Err(Error::new(ErrorKind::Cluster, text).in_group(key.0));
            } else if Instant::now() > until {
                break;
            }
        }
        Ok(())
    };
    let mut last = (0, 0);
    let started = due.into_iter().map_while(|holes| {
        (Instant::now() < until).then(|| {
            last = holes.key;
            one(holes)
        })
    });
    let results: Vec<_> = stream::iter(started).buffer_unordered(COPIES_IN_FLIGHT).collect().await;
    Outcome { records: copier.finish().await, last, failure: results.into_iter().find_map(Result::err) }
}

#[cfg(test)]
mod tests {
    use synod::config::Member;

    use super::*;
    use crate::tests::{Writer, in_memory};

    #[tokio::test]
    async fn entries_wait_for_a_state_that_covers_them() {
        // The client is never used.
        let members = vec![Member { node: 1, address: ([127, 0, 0, 1], 0).into() }];
        let client = AsyncClient::on_tokio(synod::Config::new(1, 1, "", members).cluster()).unwrap();
        let (archive, mut backlog) = (in_memory(), Backlog::new(&client));
        let mut writer = Writer::new(&archive).await;
        writer.archive(1..=1).await;
        backlog.add(writer.copy(2).await[1..].into());
        assert!(backlog.ready(&writer.0, &BTreeMap::new()).is_empty());
        backlog.start_due(&writer.0, &Lost::new(), &archive.bucket);
        assert_eq!(backlog.ready(&writer.0, &[((1, 7), 3)].into()).len(), 1);
    }
}

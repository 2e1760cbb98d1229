//! Archives checkpoints in the background, so that a large one does not delay the entries.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use synod::backup::Source;
use synod::client::AsyncClient;
use tokio::task::JoinSet;

use super::Key;
use crate::bucket::Bucket;
use crate::checkpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Change, Checkpoint, Record, Time};
use crate::packer::Packer;
use crate::state::{Group, State};

/// Each may hold about 10 MiB.
const DOWNLOADS_IN_FLIGHT: usize = 4;
/// A task starts no download after this time, so that its results reach a manifest.
const TASK_MAX: Duration = Duration::from_secs(10);
/// How long a leader may take to write a checkpoint, and to verify it.
const TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

type Outcomes = Vec<(Key, Result<Change>)>;

pub(super) struct Checkpoints {
    interval: Duration,
    task: JoinSet<Outcomes>,
    /// Stored checkpoints that no manifest has taken yet: the archived entries must reach them first.
    stored: Vec<Record>,
    failures: BTreeMap<Key, (Instant, Error)>,
}

impl Checkpoints {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, task: JoinSet::new(), stored: Vec::new(), failures: BTreeMap::new() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.task.is_empty() && self.stored.is_empty()
    }

    pub(super) fn failure(&self) -> Option<Error> {
        self.failures.values().next().map(|(_, error)| error.clone())
    }

    /// The records to offer to the next manifest.
    pub(super) fn finished(&mut self, state: &State, now: Time) -> Result<Vec<Record>> {
        for (key @ (group, uid), outcome) in self.task.try_join_next().transpose()?.into_iter().flatten() {
            self.failures.remove(&key);
            match outcome {
                Ok(change) => self.stored.push(Record { group, uid, change }),
                Err(error) => {
                    // Never fatal: the entries are still archived.
                    let kind = if error.kind() == ErrorKind::Store { ErrorKind::Store } else { ErrorKind::Cluster };
                    let error = Error::new(kind, format_args!("the checkpoint of group {group}: {error}"));
                    self.failures.insert(key, (Instant::now(), error));
                }
            }
        }
        self.failures
            .retain(|(id, uid), _| state.group(*id, *uid).is_some_and(|group| is_due(group, self.interval, now)));
        Ok(self.stored.clone())
    }

    /// Call after [`Self::finished`]'s records were offered.
    pub(super) fn start_due(&mut self, state: &State, now: Time, client: &AsyncClient, bucket: &Bucket) {
        self.stored.retain(|record| match (&record.change, state.group(record.group, record.uid)) {
            (Change::Checkpoint { checkpoint, .. }, Some(group)) => group.entries.end <= checkpoint.index,
            _ => false,
        });
        if !self.task.is_empty() {
            return;
        }
        let mut due = Vec::from_iter(state.groups.iter().filter(|(id, group)| {
            is_due(group, self.interval, now)
                && self.failures.get(&(**id, group.uid)).is_none_or(|(at, _)| at.elapsed() > RETRY_PAUSE)
                && !self.stored.iter().any(|record| record.group == **id)
        }));
        due.sort_by_key(|(id, group)| {
            (self.failures.contains_key(&(**id, group.uid)), group.restore_index().is_some(), group.base_time)
        });
        if !due.is_empty() {
            let due = due.into_iter().map(|(id, group)| ((*id, group.uid), group.checkpoint)).collect();
            self.task.spawn(store(due, client.with_timeout(TIMEOUT), bucket.clone(), state.position.sequence));
        }
    }
}

/// A checkpoint from the future was dated by a wrong clock.
fn is_due(group: &Group, interval: Duration, now: Time) -> bool {
    let is_old = || Duration::from_millis(now.0.abs_diff(group.base_time.0)) >= interval;
    group.state.takes_checkpoints && group.restore_index().is_none_or(|index| index < group.entries.end && is_old())
}

async fn store(due: Vec<(Key, Option<Checkpoint>)>, client: AsyncClient, bucket: Bucket, sequence: u64) -> Outcomes {
    let packer = &Packer::new(&bucket, sequence);
    let client = &client;
    let bucket = &bucket;
    let started = Instant::now();
    let one = |(key @ (id, uid), follows)| async move {
        let stored = async {
            let source = Source::new(client, id, uid);
            // A group without a leader must not take the long timeout.
            Source::new(&client.with_timeout(RETRY_PAUSE), id, uid).state(u64::MAX).await?;
            checkpoint::store(source.log().fetch_checkpoint().await?, follows, bucket, packer).await
        };
        (key, stored.await.map(|checkpoint| Change::Checkpoint { checkpoint, follows }))
    };
    let due = due.into_iter().map_while(move |group| (started.elapsed() < TASK_MAX).then_some(group));
    let outcomes: Outcomes = stream::iter(due).map(one).buffer_unordered(DOWNLOADS_IN_FLIGHT).collect().await;
    let durable = packer.finish().await;
    outcomes.into_iter().map(|(key, outcome)| (key, durable.clone().and(outcome))).collect()
}

//! The write path: submits entries to a group's log.
//!
//! [`Handle::submit`](synod::Handle::submit) forwards, retries and deduplicates entries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use synod::error::{Overload, Rejection};
use synod::{Entries, ExecutedBatch, GroupId, SubmitError};

use super::requests::{self, Query, lacks_group};
use super::{Cluster, LOCKED_PAUSE, LOCKED_TOO_LONG, RETRY_PAUSE, TIMEOUT, batcher};
use crate::machine::entry::ENTRY_BYTES_MAX;
use crate::machine::parked::PARKED_MARKER;
use crate::machine::{Machine, is_locked};
use crate::resp::Error;

/// The maximum size of a batch of entries for one group. A single entry may exceed it.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;
/// The maximum number of groups to which one client's pipeline has writes in flight.
const BATCHES_MAX: usize = 32;

pub(crate) const TOO_LONG: Error = Error::new("ERR the command is too long");
const NO_LEADER: Error = Error::new("CLUSTERDOWN no node leads the key's group now");

/// Why a write has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The entry has no effect.
    Rejected(Error),
    /// The entry may take effect, at most once.
    Unknown(String),
    /// The entry is committed, but its response was lost. The outcome is unknown: a key may have been locked.
    ReplyLost,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Rejected(error) => error,
            Failure::Unknown(why) => Self::coded("ERR the outcome is unknown:", why),
            Failure::ReplyLost => Self::new("ERR the outcome is unknown: the reply is lost"),
        }
    }
}

pub(crate) type WriteResult = Result<Vec<u8>, Failure>;

fn rejected(group: GroupId, rejection: Rejection) -> Failure {
    Failure::Rejected(match rejection {
        Rejection::NotLeader { .. } => NO_LEADER,
        Rejection::TooLarge => TOO_LONG,
        Rejection::UnknownGroup | Rejection::GroupDropped => lacks_group(group),
        other => Error::coded("TRYAGAIN", other),
    })
}

pub(crate) fn failure_of(group: GroupId, error: SubmitError) -> Failure {
    match error {
        SubmitError::Rejected(rejection) => rejected(group, rejection),
        SubmitError::Fenced | SubmitError::Sealed => Failure::Rejected(Error::coded("READONLY", error)),
        SubmitError::AnswerLost(_) => Failure::ReplyLost,
        _ => Failure::Unknown("no quorum has confirmed it in time".into()),
    }
}

/// Sets an entry's timestamp, and its flags for a full or remote group.
pub(super) fn stamp(cluster: &Cluster, group: GroupId, entry: Vec<u8>) -> Vec<u8> {
    let mut entry = Machine::at(entry, cluster.clock.now_ms());
    if cluster.topology.is_full(group) {
        Machine::mark_full(&mut entry);
    }
    if !cluster.topology.is_local(group) {
        Machine::mark_remote(&mut entry);
    }
    entry
}

/// Whether [`wait_writable`] would wait.
pub(crate) fn must_wait(cluster: &Cluster, entry: &[u8]) -> bool {
    !cluster.clock.is_ready() || cluster.holds.is_any() && cluster.holds.has_any_of(&Machine::keys_of(entry))
}

/// Waits until no hold covers the entry's keys and the cluster clock is ready.
pub(crate) async fn wait_writable(cluster: &Cluster, entry: &[u8], since: Instant) -> Result<(), Error> {
    if cluster.holds.is_any() {
        cluster.holds.wait(&cluster.runtime, &Machine::keys_of(entry)).await;
    }
    cluster.wait_clock(since).await
}

/// Commits [stamped](stamp) entries in order, each at most once.
pub(super) async fn submit(cluster: &Arc<Cluster>, group: GroupId, entries: &Entries) -> Vec<WriteResult> {
    let outcome = match entries.concatenated().len() > synod::limits::ENTRY_BYTES_MAX {
        true => Box::pin(submit_large(cluster, group, entries)).await,
        false => cluster.handle.submit_batch(group, entries.clone(), TIMEOUT).await,
    };
    let failure = match outcome {
        Ok(done) => {
            let mut results = Vec::with_capacity(entries.len());
            for (index, result) in (done.committed.first_index..).zip(done.answers) {
                results.push(match result {
                    Some(result) if result == PARKED_MARKER => Box::pin(fetch_parked(cluster, group, index)).await,
                    result => result.ok_or(Failure::ReplyLost),
                });
            }
            return results;
        }
        Err(error) => failure_of(group, error),
    };
    vec![Err(failure); entries.len()]
}

/// Waits for the node's memory budget for large entries, and allows extra time for the transfer.
async fn submit_large(cluster: &Cluster, group: GroupId, entries: &Entries) -> Result<ExecutedBatch, SubmitError> {
    let begin = Instant::now();
    loop {
        match cluster.handle.submit_batch(group, entries.clone(), 2 * TIMEOUT).await {
            Err(SubmitError::Rejected(Rejection::Overloaded { what: Overload::Large, retry_after_ms }))
                if begin.elapsed() < TIMEOUT =>
            {
                cluster.runtime.sleep(Duration::from_millis(retry_after_ms.into())).await;
            }
            outcome => return outcome,
        }
    }
}

async fn fetch_parked(cluster: &Arc<Cluster>, group: GroupId, index: u64) -> WriteResult {
    requests::query_any(cluster, group, Query::Parked { index }).await.or(Err(Failure::ReplyLost))
}

/// Commits one entry, at most once.
pub(super) async fn once(cluster: &Arc<Cluster>, group: GroupId, entry: Vec<u8>) -> WriteResult {
    if entry.len() > ENTRY_BYTES_MAX {
        return Err(Failure::Rejected(TOO_LONG));
    }
    let entries = Entries::one(&stamp(cluster, group, entry)).expect("the entry's size was checked");
    submit(cluster, group, &entries).await.pop().expect("each entry has a result")
}

/// Like [`once`], but retries while a transaction has locked a key.
pub(crate) async fn execute(cluster: &Arc<Cluster>, group: GroupId, entry: &[u8]) -> WriteResult {
    let begin = Instant::now();
    loop {
        match once(cluster, group, entry.to_vec()).await? {
            result if !is_locked(&result) => return Ok(result),
            _ if begin.elapsed() > TIMEOUT => return Err(Failure::Rejected(LOCKED_TOO_LONG)),
            _ => cluster.runtime.sleep(LOCKED_PAUSE).await,
        }
    }
}

/// Like [`execute`], for an entry whose reply must not be lost, such as a popped element. The group caches the reply,
/// in checkpoints too, and the entry is retried until the reply arrives, without a timeout.
pub(super) async fn execute_until_reply(cluster: &Arc<Cluster>, group: GroupId, mut entry: Vec<u8>) -> WriteResult {
    let _request_id = cluster.request_ids.assign(group, &mut entry);
    let mut unknown = None;
    loop {
        match execute(cluster, group, &entry).await {
            Err(Failure::Rejected(_)) if unknown.is_some() => {}
            Err(failure @ (Failure::Unknown(_) | Failure::ReplyLost)) => unknown = Some(failure),
            result => return result,
        }
        if !can_retry(cluster, group)
            && let Some(unknown) = unknown
        {
            return Err(unknown);
        }
        cluster.runtime.sleep(RETRY_PAUSE).await;
    }
}

pub(super) fn can_retry(cluster: &Cluster, group: GroupId) -> bool {
    !cluster.is_stopping() && !cluster.topology.is_gone(group)
}

struct Batch {
    group: GroupId,
    entries: Entries,
    bytes: usize,
}

/// One client's pipelined writes. There is one batch per group, since the engine preserves order only within a batch.
#[derive(Default)]
pub(crate) struct Pipeline {
    batches: Vec<Batch>,
    /// For each write, the index of its batch.
    order: Vec<u8>,
}

impl Pipeline {
    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn has_room(&self, group: GroupId, entry: &[u8]) -> bool {
        let batch = self.batches.iter().find(|batch| batch.group == group);
        batch.map_or(self.batches.len() < BATCHES_MAX, |batch| batch.bytes + entry.len() <= BATCH_BYTES_MAX)
    }

    /// Adds a write. The caller must check [`has_room`](Self::has_room) first.
    pub(crate) fn push(&mut self, cluster: &Cluster, group: GroupId, entry: Vec<u8>) -> Result<(), Error> {
        if entry.len() > ENTRY_BYTES_MAX {
            return Err(TOO_LONG);
        }
        let at = self.batches.iter().position(|batch| batch.group == group).unwrap_or_else(|| {
            self.batches.push(Batch { group, entries: Entries::new(), bytes: 0 });
            self.batches.len() - 1
        });
        self.batches[at].bytes += entry.len();
        self.batches[at].entries.push(&stamp(cluster, group, entry)).expect("the entry's size was checked");
        self.order.push(at as u8);
        Ok(())
    }

    /// Commits all writes, and passes their replies to `on_reply` in order.
    pub(crate) async fn flush(&mut self, cluster: &Arc<Cluster>, mut on_reply: impl FnMut(Result<Vec<u8>, Error>)) {
        if let [batch] = &self.batches[..] {
            for result in batch.commit(cluster).await {
                on_reply(result.map_err(Error::from));
            }
        } else {
            let commits: Vec<_> = self.batches.iter().map(|batch| batch.commit(cluster)).collect();
            let mut results: Vec<_> = join_all(commits).await.into_iter().map(Vec::into_iter).collect();
            let in_order = self.order.iter().filter_map(|at| results[usize::from(*at)].next());
            for result in in_order {
                on_reply(result.map_err(Error::from));
            }
        }
        self.batches.clear();
        self.order.clear();
    }
}

impl Batch {
    async fn commit(&self, cluster: &Arc<Cluster>) -> Vec<WriteResult> {
        let mut results = batcher::write(cluster, self.group, &self.entries, self.bytes).await;
        let was_locked = |result: &WriteResult| result.as_deref().is_ok_and(is_locked);
        // Only a trailing run of writes that hit a lock can be retried without reordering.
        let repeated = results.iter().rposition(|result| !was_locked(result)).map_or(0, |last| last + 1);
        for result in results[..repeated].iter_mut().filter(|result| was_locked(result)) {
            let error = Error::new("TRYAGAIN a transaction has locked the key, and later commands have taken effect");
            *result = Err(Failure::Rejected(error));
        }
        for (at, entry) in self.entries.iter().enumerate().skip(repeated) {
            results[at] = match at > repeated && results[at - 1].is_err() {
                true => Err(Failure::Rejected(LOCKED_TOO_LONG)),
                false => Box::pin(execute(cluster, self.group, entry)).await,
            };
        }
        results
    }
}

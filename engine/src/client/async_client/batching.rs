//! Merges concurrent submissions to a group into batches. Each request id costs the group a slot and a deduplication
//! entry, so the calls in a batch share one id.
//!
//! A group has a few *senders*. Each has its own client id, and one batch in flight. Full batches on a long link
//! get further senders.
//!
//! Invariant: a call moves to another batch only if no attempt of its previous batch can take effect.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout;

use super::routing::Router;
use super::submitting::{Answered, Submission, UNKNOWN_ANSWER_BYTES};
use super::{CallError, lock};
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, GroupId};
use crate::api::submit::RequestId;
use crate::client::ErrorKind;
use crate::client::flow::{Depth, MERGED_BYTES_MAX};
use crate::client::retry::{Deadline, GRACE, PAUSE};
use crate::protocol::submissions::Answer;
use crate::random::random_u128;

const SENDERS: usize = 4;
const SENDERS_MAX: usize = u64::BITS as usize;
/// The lower bound of the estimated size of a state machine's result.
const ANSWER_BYTES_MIN: usize = 2 << 10;
/// Limits the estimated total size of a batch's state machine results. A node has room for many times as much.
const EXPECTED_ANSWERS_BYTES_MAX: usize = 1 << 20;
/// The queues of idle groups are evicted once there are this many queues.
const GROUPS_MAX: usize = 1 << 16;

type Outcome = Result<Answered, CallError>;

pub(super) struct Batcher {
    router: Arc<Router>,
    queues: Mutex<HashMap<GroupId, Queue>>,
    /// A random base for client ids: each of a group's sender tasks changes the low bits.
    client: u128,
    /// Generates call numbers and batch sequence numbers.
    counter: AtomicU64,
}

struct Queue {
    /// The calls not yet in a batch, by number.
    calls: BTreeMap<u64, Call>,
    /// One bit for each running sender.
    senders: u64,
    depth: Depth,
    batch_bytes: usize,
    /// The estimated size of a state machine result: a decaying maximum. Limits the number of entries per batch.
    answer_bytes: usize,
}

struct Call {
    entries: Entries,
    deadline: Deadline,
    /// `None` once the caller has its outcome.
    respond: Option<oneshot::Sender<Outcome>>,
    _memory: OwnedSemaphorePermit,
}

impl Call {
    fn is_awaited(&self) -> bool {
        self.respond.as_ref().is_some_and(|respond| !respond.is_closed())
    }
}

/// Removes a call from its queue when its future is dropped.
struct Queued<'a> {
    batcher: &'a Batcher,
    group: GroupId,
    number: u64,
}

impl Queued<'_> {
    /// Dequeues the call; returns false if it was already taken into a batch.
    fn withdraw(&self) -> bool {
        lock(&self.batcher.queues).get_mut(&self.group).and_then(|queue| queue.calls.remove(&self.number)).is_some()
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Batcher {
    pub(super) fn new(router: Arc<Router>) -> Self {
        Self { router, queues: Mutex::default(), client: random_u128(), counter: AtomicU64::new(0) }
    }

    pub(super) async fn submit(
        self: &Arc<Self>,
        group: GroupId,
        entries: Entries,
        deadline: Deadline,
        memory: OwnedSemaphorePermit,
    ) -> Outcome {
        let (respond, mut outcome) = oneshot::channel();
        let queued = self.enqueue(group, Call { entries, deadline, respond: Some(respond), _memory: memory });
        let outcome = match timeout(deadline.left(), &mut outcome).await {
            Ok(outcome) => outcome.ok(),
            Err(_) if queued.withdraw() => return Err(CallError::timed_out(group)),
            // The sender task is about to time out too, and knows whether the batch may have taken effect.
            Err(_) => timeout(2 * GRACE, outcome).await.ok().and_then(Result::ok),
        };
        outcome.unwrap_or_else(|| Err(CallError::outcome_unknown(&CallError::timed_out(group))))
    }

    fn enqueue(self: &Arc<Self>, group: GroupId, call: Call) -> Queued<'_> {
        let mut queues = lock(&self.queues);
        if queues.len() >= GROUPS_MAX && !queues.contains_key(&group) {
            queues.retain(|_, queue| queue.senders != 0);
        }
        let queue = queues.entry(group).or_insert_with(Queue::new);
        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        queue.calls.insert(number, call);
        self.add_sender(group, queue, SENDERS);
        Queued { batcher: self, group, number }
    }

    /// Starts one of the first `count` senders, unless they all run.
    fn add_sender(self: &Arc<Self>, group: GroupId, queue: &mut Queue, count: usize) {
        let sender = queue.senders.trailing_ones() as usize;
        if sender < count {
            queue.senders |= 1 << sender;
            tokio::spawn(Arc::clone(self).send_batches(group, sender));
        }
    }

    fn with_queue<R>(&self, group: GroupId, act: impl FnOnce(&mut Queue) -> R) -> R {
        act(lock(&self.queues).get_mut(&group).expect("a queue stays while it has a sender"))
    }

    async fn send_batches(self: Arc<Self>, group: GroupId, sender: usize) {
        let take_batch = |queue: &mut Queue| {
            let calls = queue.take_batch(sender)?;
            if !queue.calls.is_empty() {
                self.add_sender(group, queue, queue.senders_max());
            }
            Some(calls)
        };
        while let Some(calls) = self.with_queue(group, take_batch) {
            let mut batches = vec![calls];
            while let Some(mut calls) = batches.pop() {
                calls.retain(Call::is_awaited);
                if !calls.is_empty() {
                    batches.extend(self.send_batch(group, sender, calls).await);
                }
            }
        }
    }

    /// Sends one batch. If it had no effect, returns the batches to send instead, in reverse order.
    async fn send_batch(&self, group: GroupId, sender: usize, mut calls: Vec<Call>) -> Vec<Vec<Call>> {
        let mut entries = Entries::new();
        calls.iter().for_each(|call| entries.append(&call.entries));
        let (answer_bytes, senders) = self.with_queue(group, |queue| (queue.answer_bytes, queue.senders.count_ones()));
        // Further senders fill a long link. Results may exceed a connection's outbox: a shard has eight times as much room.
        let answer_bytes = if sender < SENDERS { answer_bytes } else { answer_bytes / 8 };
        let submission = Submission::new(group, self.next_id(sender), entries, answer_bytes);
        let sent_at = Instant::now();
        // A batch in doubt cannot drop its late calls, so it is not sent again for each of them.
        let next_deadline = |calls: &[Call]| {
            let all = calls.iter().filter(|call| call.is_awaited()).map(|call| call.deadline);
            if submission.may_have_taken_effect() {
                all.max_by_key(|of| of.left())
            } else {
                all.min_by_key(|of| of.left())
            }
        };
        while let Some(deadline) = next_deadline(&calls) {
            let error = match submission.run(&self.router, deadline).await {
                Ok((Answered { committed, answers }, connection)) => {
                    self.with_queue(group, |queue| {
                        queue.observe(&answers);
                        queue.batch_bytes = connection.window.batch_bytes();
                        queue.depth.on_response(senders as usize - 1, sent_at.elapsed());
                    });
                    let mut answers = answers.into_iter();
                    finish(&mut calls, Some(committed), |call, own| {
                        Some(Ok(Answered {
                            committed: own?,
                            answers: answers.by_ref().take(call.entries.len()).collect(),
                        }))
                    });
                    break;
                }
                Err(error) => error,
            };
            // The node does not say which entry it rejected, so bisect the batch.
            if matches!(error.kind(), ErrorKind::Refused | ErrorKind::TooLarge) && calls.len() > 1 {
                return vec![calls.split_off(calls.len() / 2), calls];
            }
            // After a timeout, calls with more time left get another attempt.
            let is_final = !deadline.has_passed() && !deadline.is_too_close(Duration::MAX);
            let is_late =
                |other: Deadline| other.has_passed() || other.is_too_close(deadline.left().saturating_add(PAUSE));
            let error_at =
                |own: Option<_>| Err(if own.is_some() { CallError::answer_lost(own) } else { error.clone() });
            finish(&mut calls, error.committed(), |call, own| {
                (is_final || is_late(call.deadline)).then(|| error_at(own))
            });
            if !submission.may_have_taken_effect() {
                return vec![calls];
            }
        }
        Vec::new()
    }

    /// Sequence numbers increase per sender task. When they wrap, the task switches to a new client id.
    fn next_id(&self, sender: usize) -> RequestId {
        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        let variant = (number >> 32) * SENDERS_MAX as u64 + sender as u64;
        RequestId { client: self.client ^ u128::from(variant), sequence: number as u32 }
    }
}

impl Queue {
    fn new() -> Self {
        Self {
            calls: BTreeMap::new(),
            senders: 0,
            batch_bytes: MERGED_BYTES_MAX,
            depth: Depth::new(SENDERS..=SENDERS_MAX),
            answer_bytes: UNKNOWN_ANSWER_BYTES,
        }
    }

    /// Large results need the connection's whole window, so they get no further senders.
    fn senders_max(&self) -> usize {
        if self.answer_bytes == ANSWER_BYTES_MIN { self.depth.get() } else { SENDERS }
    }

    /// Takes a sender task's next batch. If no calls are queued, marks the task as stopped.
    fn take_batch(&mut self, sender: usize) -> Option<Vec<Call>> {
        let (mut calls, mut count, mut bytes) = (Vec::new(), 0, 0);
        while sender < self.senders_max()
            && let Some(next) = self.calls.first_entry()
        {
            (count, bytes) = (count + next.get().entries.len(), bytes + next.get().entries.body_bytes());
            if !calls.is_empty() && (bytes > self.batch_bytes || count * self.answer_bytes > EXPECTED_ANSWERS_BYTES_MAX)
            {
                break;
            }
            calls.push(next.remove());
        }
        self.senders &= !(u64::from(calls.is_empty()) << sender);
        (!calls.is_empty()).then_some(calls)
    }

    fn observe(&mut self, answers: &[Answer]) {
        let size = |answer: &Answer| match answer {
            Answer::Omitted => EXPECTED_ANSWERS_BYTES_MAX,
            answer => answer.bytes().len().min(EXPECTED_ANSWERS_BYTES_MAX),
        };
        self.answer_bytes = answers.iter().map(size).fold(ANSWER_BYTES_MIN.max(self.answer_bytes / 4 * 3), usize::max);
    }
}

/// Finishes the calls that `outcome` decides. It gets each call's own range of the batch's indexes, if those are known.
fn finish(
    calls: &mut [Call],
    mut rest: Option<Committed>,
    mut outcome: impl FnMut(&Call, Option<Committed>) -> Option<Outcome>,
) {
    for call in calls {
        let own = rest.map(|rest| Committed { count: call.entries.len() as u32, ..rest });
        rest = own.map(|own| Committed { first_index: own.first_index.saturating_add(own.count.into()), ..own });
        let _ = outcome(call, own).and_then(|outcome| call.respond.take()?.send(outcome).ok());
    }
}

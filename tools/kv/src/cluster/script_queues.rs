//! Queues of this node's pending scripts. Scripts with a common key share a queue: they run in sequence and commit as a
//! batch, instead of invalidating each other's snapshots.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard};

use tokio::sync::oneshot::Sender;

use crate::resp::reply::Protocol;
use crate::resp::strings::Strings;

pub(super) type QueueId = u64;

/// A pending script or other unlogged command.
pub(super) struct Job {
    pub(super) argv: Strings,
    pub(super) keys: Strings,
    pub(super) protocol: Protocol,
    pub(super) reply: Sender<Vec<u8>>,
}

#[derive(Default)]
pub(super) struct ScriptQueues(Mutex<State>);

#[derive(Default)]
struct State {
    last: QueueId,
    waiting: HashMap<QueueId, VecDeque<Job>>,
    /// Each key's queue, and the number of pending jobs that use the key.
    keys: HashMap<Vec<u8>, (QueueId, usize)>,
}

impl ScriptQueues {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }

    /// Enqueues a job. Returns the queue's id if it is new: the caller must then drain it with [`take`](Self::take).
    pub(super) fn add(&self, job: Job) -> Option<QueueId> {
        let state = &mut *self.state();
        let queues = job.keys.iter().filter_map(|key| Some(state.keys.get(key)?.0));
        let joined = queues.into_iter().find(|queue| state.waiting.contains_key(queue));
        state.last += 1;
        let queue = joined.unwrap_or(state.last);
        for key in &job.keys {
            let (key_queue, count) = state.keys.entry(key.clone()).or_default();
            *key_queue = queue;
            *count += 1;
        }
        state.waiting.entry(queue).or_default().push_back(job);
        joined.is_none().then_some(queue)
    }

    /// Appends the queue's jobs to `jobs`. If both are empty, deletes the queue and returns false.
    pub(super) fn take(&self, queue: QueueId, jobs: &mut VecDeque<Job>) -> bool {
        let mut state = self.state();
        jobs.append(state.waiting.get_mut(&queue).expect("only `take` deletes a queue"));
        if jobs.is_empty() {
            state.waiting.remove(&queue);
        }
        !jobs.is_empty()
    }

    pub(super) fn complete(&self, job: Job, reply: Vec<u8>) {
        let mut state = self.state();
        for key in &job.keys {
            let (_, count) = state.keys.get_mut(key).expect("`add` has counted the key");
            *count -= 1;
            if *count == 0 {
                state.keys.remove(key);
            }
        }
        let _ = job.reply.send(reply);
    }
}

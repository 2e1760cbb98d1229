//! State machine answers (the results of entries) for proposers that wait on this node.
//!
//! Invariants: an answer is computed only if a proposer awaits it or its request may be retried. An awaited answer is
//! kept until the proposer gets the outcome; answers cached for retries use bounded memory.

mod kept;

use std::borrow::Cow;
use std::sync::{Mutex, MutexGuard, PoisonError};

use smallvec::SmallVec;
use synod_core::Queue;

use self::kept::AnswerCache;
use crate::api::outcome::Committed;

/// The results of one request's entries. Most requests have one entry.
pub(crate) type RequestResponses = SmallVec<Option<Vec<u8>>, 1>;

/// One group's state machine results, by log index. Locked because a batch may be applied on several threads.
#[derive(Debug, Default)]
pub(crate) struct Answers(Mutex<AnswerState>);

#[derive(Debug, Default)]
struct AnswerState {
    awaited: Queue<Awaited>,
    kept: AnswerCache,
}

#[derive(Debug)]
struct Awaited {
    index: u64,
    answer: Option<Vec<u8>>,
}

/// The position of `index` in `all`. Fast path: the indexes are usually contiguous.
fn find(all: &mut Queue<Awaited>, index: u64) -> Option<usize> {
    let guess = index.checked_sub(all.front()?.index)? as usize;
    if all.get(guess).is_some_and(|awaited| awaited.index == index) {
        return Some(guess);
    }
    all.edit(|all| all.binary_search_by_key(&index, |awaited| awaited.index).ok())
}

#[inline(always)]
fn take(all: &mut Queue<Awaited>, index: u64) -> Option<Vec<u8>> {
    let awaited = match find(all, index)? {
        0 => all.pop_front(),
        position => all.edit(|all| all.remove(position)),
    };
    awaited?.answer
}

impl Answers {
    /// Registers a waiter for these entries. Must be called in ascending index order.
    pub(crate) fn expect(&self, first_index: u64, count: u32) {
        let all = &mut self.lock().awaited;
        for index in first_index..first_index + u64::from(count) {
            all.push_back(Awaited { index, answer: None });
        }
    }

    /// Computes and stores an entry's result if a proposer awaits it, or if it should be cached for retries.
    pub(crate) fn store(&self, index: u64, answer: impl FnOnce() -> Vec<u8>) {
        let is_wanted =
            |wanted: &mut AnswerState| find(&mut wanted.awaited, index).is_some() || wanted.kept.wants(index);
        if !is_wanted(&mut self.lock()) {
            return;
        }
        // Run the state machine's code without holding the lock.
        let answer = answer();
        let wanted = &mut *self.lock();
        match find(&mut wanted.awaited, index) {
            Some(at) => {
                wanted.kept.give(index, Cow::Borrowed(&answer));
                wanted.awaited[at].answer = Some(answer);
            }
            None => wanted.kept.give(index, Cow::Owned(answer)),
        }
    }

    /// Removes the waiter for the entry at `index` and returns the state machine's result, if any.
    pub(crate) fn take(&self, index: u64) -> Option<Vec<u8>> {
        take(&mut self.lock().awaited, index)
    }

    /// Like [`Answers::take`], for a range of entries.
    pub(crate) fn take_all<C: FromIterator<Option<Vec<u8>>>>(&self, committed: Committed) -> C {
        let indexes = committed.first_index..committed.first_index + u64::from(committed.count);
        let all = &mut self.lock().awaited;
        indexes.map(|index| take(all, index)).collect()
    }

    /// Starts caching the state machine's results for requests that are about to be applied: first index and entries.
    pub(crate) fn keep(&self, requests: impl Iterator<Item = (u64, usize)>) {
        let kept = &mut self.lock().kept;
        for (first_index, count) in requests {
            kept.expect(first_index, count);
        }
    }

    /// The cached state machine results of the applied request that starts at `first_index`.
    pub(crate) fn cached(&self, first_index: u64) -> Option<RequestResponses> {
        self.lock().kept.get(first_index).cloned()
    }

    /// Moves the cached results into new answers, which nobody awaits.
    pub(crate) fn take_cached(&self) -> Self {
        let kept = std::mem::take(&mut self.lock().kept);
        Self(Mutex::new(AnswerState { kept, ..AnswerState::default() }))
    }

    /// Evicts the request that starts at this index, which can no longer be retried.
    pub(crate) fn release(&self, first_index: u64) {
        self.lock().kept.release(first_index);
    }

    /// Likewise, for all requests that start before an index.
    pub(crate) fn release_before(&self, index: u64) {
        self.lock().kept.release_before(index);
    }

    /// Ignores poisoning: each update is a single step, so a panic leaves the answers consistent.
    fn lock(&self) -> MutexGuard<'_, AnswerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

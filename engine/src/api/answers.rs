//! What state machines answer to entries whose proposers wait on this node.
//!
//! Invariants: an answer is made only if someone waits for it, or if its request may be repeated. The first kind stays until the
//! proposer learns the outcome; the second takes a bounded number of bytes.

mod kept;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use self::kept::KeptAnswers;
use crate::api::outcome::Committed;

/// The answers of one group, by index. Behind a lock, since a machine may apply a batch on several threads.
#[derive(Debug, Default)]
pub(crate) struct Answers(Mutex<Wanted>);

#[derive(Debug, Default)]
struct Wanted {
    awaited: VecDeque<Awaited>,
    kept: KeptAnswers,
}

#[derive(Debug)]
struct Awaited {
    index: u64,
    answer: Option<Vec<u8>>,
}

/// Where an index is. Usually there is no gap before it.
fn find(all: &VecDeque<Awaited>, index: u64) -> Option<usize> {
    let guess = index.checked_sub(all.front()?.index)? as usize;
    if all.get(guess).is_some_and(|awaited| awaited.index == index) {
        return Some(guess);
    }
    all.binary_search_by_key(&index, |awaited| awaited.index).ok()
}

impl Answers {
    /// Someone waits for the answer to the entry at this index. Calls come in ascending order of index.
    pub(crate) fn expect(&self, index: u64) {
        self.lock().awaited.push_back(Awaited { index, answer: None });
    }

    /// Stores the answer to an entry, if it is wanted.
    pub(crate) fn give(&self, index: u64, answer: impl FnOnce() -> Vec<u8>) {
        let is_wanted = |wanted: &Wanted| find(&wanted.awaited, index).is_some() || wanted.kept.wants(index);
        if !is_wanted(&self.lock()) {
            return;
        }
        // Called without the lock, because it is the machine's code.
        let answer = answer();
        let wanted = &mut *self.lock();
        wanted.kept.give(index, &answer);
        if let Some(at) = find(&wanted.awaited, index) {
            wanted.awaited[at].answer = Some(answer);
        }
    }

    /// Ends the wait for the entry at this index and returns its answer, if there is one.
    pub(crate) fn take(&self, index: u64) -> Option<Vec<u8>> {
        let all = &mut self.lock().awaited;
        all.remove(find(all, index)?)?.answer
    }

    /// The same for all entries of a run.
    pub(crate) fn take_all(&self, committed: Committed) -> Vec<Option<Vec<u8>>> {
        let indexes = committed.first_index..committed.first_index + u64::from(committed.count);
        let all = &mut self.lock().awaited;
        indexes.map(|index| find(all, index).and_then(|at| all.remove(at)?.answer)).collect()
    }

    /// Keeps the answers to a request that the machine is about to apply.
    pub(crate) fn keep(&self, first_index: u64, count: usize) {
        self.lock().kept.expect(first_index, count);
    }

    /// The kept answers to the request at this index, which the machine has applied.
    pub(crate) fn recall(&self, first_index: u64) -> Option<Vec<Option<Vec<u8>>>> {
        self.lock().kept.get(first_index).map(<[_]>::to_vec)
    }

    /// The requests that begin at these indexes can no longer be repeated.
    pub(crate) fn release(&self, first_indexes: Range<u64>) {
        self.lock().kept.release(first_indexes);
    }

    /// Each change is a single step, so a thread that panics leaves the answers consistent.
    fn lock(&self) -> MutexGuard<'_, Wanted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! What state machines answer to entries whose proposers wait on this node.
//!
//! Invariants: an answer is made and kept only if someone waits for it, and it is kept until the proposer learns the outcome.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::api::outcome::Committed;

/// The answers of one group, by index. Behind a lock, since a machine may apply a batch on several threads.
#[derive(Debug, Default)]
pub(crate) struct Answers(Mutex<VecDeque<Awaited>>);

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
        self.lock().push_back(Awaited { index, answer: None });
    }

    /// Stores the answer to an entry, if someone waits for it.
    pub(crate) fn give(&self, index: u64, answer: impl FnOnce() -> Vec<u8>) {
        if find(&self.lock(), index).is_none() {
            return;
        }
        // Called without the lock, because it is the machine's code.
        let answer = answer();
        let mut all = self.lock();
        if let Some(at) = find(&all, index) {
            all[at].answer = Some(answer);
        }
    }

    /// Ends the wait for the entry at this index and returns its answer, if there is one.
    pub(crate) fn take(&self, index: u64) -> Option<Vec<u8>> {
        let mut all = self.lock();
        let at = find(&all, index)?;
        all.remove(at)?.answer
    }

    /// The same for all entries of a run.
    pub(crate) fn take_all(&self, committed: Committed) -> Vec<Option<Vec<u8>>> {
        let indexes = committed.first_index..committed.first_index + u64::from(committed.count);
        let mut all = self.lock();
        indexes.map(|index| find(&all, index).and_then(|at| all.remove(at)?.answer)).collect()
    }

    /// Each change is a single step, so a thread that panics leaves the answers consistent.
    fn lock(&self) -> MutexGuard<'_, VecDeque<Awaited>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
